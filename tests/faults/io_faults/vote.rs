//! A node on a failing disk that receives requests for its vote.

use std::sync::mpsc;

use raft::eraftpb::{Message, MessageType};
use raft::{Config, RawNode};
use raft_rocks::{RaftMachineStorage, RaftStore, Result};

/// The term of the vote.
pub const TERM: u64 = 5;
const ME: u64 = 1;
/// The candidate that asks first, and should get the vote.
const FIRST: u64 = 2;
/// A rival candidate in the same term.
pub const SECOND: u64 = 3;

type Node = RawNode<RaftMachineStorage>;

fn node(storage: &RaftMachineStorage) -> Result<Node> {
    let mut config = Config::new(ME);
    config.applied = storage.applied_index();
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, storage.clone(), &logger).map_err(|error| match error {
        raft::Error::Store(raft::StorageError::Other(error)) => *error.downcast().unwrap(),
        other => panic!("{other}"),
    })
}

/// Passes the node a request for its vote in [`TERM`].
fn ask(node: &mut Node, candidate: u64) {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgRequestVote);
    message.from = candidate;
    message.to = ME;
    message.term = TERM;
    // The candidate's log is ahead of the node's, so only an earlier vote can cause a rejection.
    message.index = 100;
    message.log_term = TERM;
    node.step(message).unwrap();
}

/// Returns the number of messages that grant a vote.
fn grants(messages: &[Message]) -> usize {
    let granted = |message: &&Message| {
        message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject
    };
    messages.iter().filter(granted).count()
}

fn initialized(store: &RaftStore) -> Result<RaftMachineStorage> {
    let storage = store.group(0)?;
    storage.initialize_with_conf_state((vec![1, 2, 3], vec![]))?;
    Ok(storage)
}

/// Requests a vote for `candidate`, and returns the number of granted votes that were sent.
///
/// # Errors
///
/// The write failed.
pub fn vote_waiting(storage: &RaftMachineStorage, candidate: u64) -> Result<usize> {
    let mut node = node(storage)?;
    ask(&mut node, candidate);

    let mut ready = node.ready();
    let mut sent = grants(&ready.take_messages());
    storage.write_ready(&ready)?;
    sent += grants(&ready.take_persisted_messages());
    Ok(sent)
}

/// Requests a vote as [`vote_waiting`] does, but with a submitted write.
///
/// # Errors
///
/// The write failed.
fn vote_submitting(storage: &RaftMachineStorage, candidate: u64) -> Result<usize> {
    let mut node = node(storage)?;
    ask(&mut node, candidate);

    let mut ready = node.ready();
    let mut sent = grants(&ready.take_messages());
    let persisted = ready.take_persisted_messages();

    let (tell, told) = mpsc::channel();
    storage.submit_ready(&ready, move |result| tell.send(result).unwrap())?;
    node.advance_append_async(ready);
    told.recv().unwrap()?;
    sent += grants(&persisted);
    Ok(sent)
}

/// Requests a vote for [`FIRST`], then for both candidates, and returns lines for the report.
///
/// # Errors
/// The store failed before the first vote.
pub fn vote(store: &RaftStore, is_submitted: bool) -> Result<Vec<String>> {
    let storage = initialized(store)?;
    let voted = if is_submitted {
        vote_submitting(&storage, FIRST)
    } else {
        vote_waiting(&storage, FIRST)
    };

    let poisoned = u8::from(store.sync().is_err());
    let mut report = vec![match voted {
        Ok(sent) => format!("voted {sent}"),
        Err(e) => format!("vote-failed {poisoned} {e}"),
    }];

    // Continue like an application that ignores errors. The parent checks that these requests get
    // no vote after a failure.
    for candidate in [FIRST, SECOND] {
        if let Ok(sent) = vote_waiting(&storage, candidate) {
            report.push(format!("voted {sent}"));
        }
    }
    Ok(report)
}
