//! The replies that a client may still ask for again.

use prost::Message as _;
use raft_rocks::rocksdb::PrefixRange;
use raft_rocks_grpc::node::{Context, MachineResult};

use crate::proto::{Outcome, Reply, Request, Session};

/// The replies by their session and their request's number.
pub const REPLIES: &str = "replies";

/// Returns the reply to a request that must not run again.
pub fn find(
    request: &Request,
    session: &Session,
    context: &Context,
) -> MachineResult<Option<Reply>> {
    // This is a late copy, whose reply is forgotten.
    if request.number < session.answered_below {
        return Ok(Some(Reply::refused(Outcome::Outdated)));
    }

    match context.get(REPLIES, key(request.session, request.number))? {
        Some(row) => Ok(Some(Reply::decode(&*row)?)),
        None => Ok(None),
    }
}

/// Keeps the reply to a request, and forgets those that its client has got.
pub fn keep(request: &Request, reply: &Reply, session: &mut Session, context: &mut Context) {
    let id = request.session;
    context.put(REPLIES, key(id, request.number), reply.encode_to_vec());

    if request.answered_below > session.answered_below {
        let answered = key(id, session.answered_below)..key(id, request.answered_below);
        context.delete_range(REPLIES, answered);
        session.answered_below = request.answered_below;
    }
}

/// Forgets the replies of a session that has expired.
pub fn forget_all(session: u64, context: &mut Context) {
    context.delete_range(REPLIES, PrefixRange(session.to_be_bytes()));
}

fn key(session: u64, number: u64) -> Vec<u8> {
    [session.to_be_bytes(), number.to_be_bytes()].concat()
}
