//! The state machine.

use std::collections::BTreeMap;

use prost::Message as _;
use raft_rocks_grpc::node::{Context, MachineResult, RowMachine};

use crate::items::{self, CHANGES, ITEMS};
use crate::proto::command::Kind;
use crate::proto::request::Operation;
use crate::proto::{Command, ExpireSession, Outcome, Reply, Request, Session};
use crate::replies::{self, REPLIES};

/// The newest version of the commands.
pub const VERSION: u32 = 2;

/// The sessions by their ids.
const SESSIONS: &str = "sessions";
/// The row `version`, which is missing in version 1.
const SETTINGS: &str = "settings";

const NAME_BYTES_MAX: usize = 256;

/// The time to live of a session, and the log index from which it counts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Lease {
    /// The time to live, in milliseconds.
    pub ttl_ms: u64,
    /// The log index of the last renewal.
    pub renewed_at: u64,
}

/// The rows of the service, and the values that it derives from them.
///
/// Invariants:
/// 1. A lock's holder is a session that lists it, and each reply belongs to a session.
/// 2. `leases` and `enabled_version` are copies of rows.
pub struct Locks {
    /// The leases by their sessions, for the timers.
    pub leases: BTreeMap<u64, Lease>,
    enabled_version: u32,
    /// The newest version that this build knows.
    build_version: u32,
}

impl RowMachine for Locks {
    type Output = Reply;

    fn families(&self) -> Vec<&str> {
        vec![SESSIONS, SETTINGS, ITEMS, CHANGES, REPLIES]
    }

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        let Kind::Request(request) = self.decode(command)? else {
            return Ok(());
        };

        if !(1..=NAME_BYTES_MAX).contains(&request.name.len()) {
            return Err(format!("the name needs 1 to {NAME_BYTES_MAX} bytes").into());
        }
        if version_of(&request) > self.enabled_version {
            return Err("the operation needs a version that is not enabled yet".into());
        }
        Ok(())
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Reply> {
        // The leader has decoded the command, so an error here means that it has a later build.
        match self.decode(command)? {
            Kind::Open(open) => Ok(self.open(open.ttl_ms, context)),
            Kind::Renew(renew) => self.renew(renew.session, context),
            Kind::Expire(expire) => self.expire(expire, context),
            Kind::Request(request) => execute(&request, context),
            Kind::Enable(enable) => Ok(self.enable(enable.version, context)),
        }
    }

    fn reload(&mut self, context: &Context) -> MachineResult<()> {
        self.leases.clear();
        for row in context.stored()?.scan(SESSIONS, ..)? {
            let (id, session) = row?;
            let id = u64::from_be_bytes(id.as_ref().try_into()?);
            self.leases
                .insert(id, lease_of(&Session::decode(&*session)?));
        }

        self.enabled_version = match context.get(SETTINGS, "version")? {
            Some(row) => u32::from_be_bytes(row.as_slice().try_into()?),
            None => 1,
        };
        self.check_is_known(self.enabled_version)
    }
}

impl Locks {
    /// Returns an empty machine. With a `build_version` below [`VERSION`], it stands for an older
    /// build.
    pub fn new(build_version: u32) -> Self {
        Locks {
            leases: BTreeMap::new(),
            enabled_version: 1,
            build_version,
        }
    }

    /// Decodes a command, and fails unless this build knows it.
    fn decode(&self, command: &[u8]) -> MachineResult<Kind> {
        let kind = Command::decode(command)?.kind;
        let kind = kind.ok_or("this build does not know the command")?;

        match &kind {
            Kind::Request(request) => self.check_is_known(version_of(request))?,
            Kind::Enable(enable) => self.check_is_known(enable.version)?,
            _ => {}
        }
        Ok(kind)
    }

    fn check_is_known(&self, version: u32) -> MachineResult<()> {
        if version > self.build_version {
            return Err(format!("this build does not know version {version}; upgrade it").into());
        }
        Ok(())
    }

    fn enable(&mut self, version: u32, context: &mut Context) -> Reply {
        self.enabled_version = self.enabled_version.max(version);
        context.put(SETTINGS, "version", self.enabled_version.to_be_bytes());
        Reply::done(self.enabled_version.into())
    }

    /// Opens a session. Its id is the index of this command, which no other command has.
    fn open(&mut self, ttl_ms: u64, context: &mut Context) -> Reply {
        let id = context.index();
        let session = Session {
            ttl_ms,
            renewed_at: id,
            ..Session::default()
        };

        self.leases.insert(id, lease_of(&session));
        put_session(id, &session, context);
        Reply::done(id)
    }

    fn renew(&mut self, id: u64, context: &mut Context) -> MachineResult<Reply> {
        let Some(mut session) = get_session(id, context)? else {
            return Ok(Reply::refused(Outcome::Expired));
        };
        session.renewed_at = context.index();

        self.leases.insert(id, lease_of(&session));
        put_session(id, &session, context);
        Ok(Reply::done(id))
    }

    fn expire(&mut self, expire: ExpireSession, context: &mut Context) -> MachineResult<Reply> {
        let id = expire.session;
        let Some(session) = get_session(id, context)? else {
            return Ok(Reply::refused(Outcome::Expired));
        };

        // A renewal can enter the log between the timer's decision and its command.
        if session.renewed_at != expire.renewed_at {
            return Ok(Reply::refused(Outcome::Conflict));
        }

        for lock in &session.locks {
            items::delete(lock, context);
        }
        replies::forget_all(id, context);
        context.delete(SESSIONS, id.to_be_bytes());
        self.leases.remove(&id);
        Ok(Reply::done(id))
    }
}

/// Returns the first version that has the operation of a request.
fn version_of(request: &Request) -> u32 {
    match request.operation {
        Some(Operation::Acquire(_) | Operation::Release(_) | Operation::Add(_)) => 1,
        Some(Operation::Reset(_)) => 2,
        // The operation is missing, or stems from a later build.
        None => VERSION + 1,
    }
}

/// Runs a request of a session, unless it has run before.
fn execute(request: &Request, context: &mut Context) -> MachineResult<Reply> {
    let Some(mut session) = get_session(request.session, context)? else {
        return Ok(Reply::refused(Outcome::Expired));
    };
    if let Some(reply) = replies::find(request, &session, context)? {
        return Ok(reply);
    }

    let reply = items::operate(request, &mut session, context)?;
    replies::keep(request, &reply, &mut session, context);
    put_session(request.session, &session, context);
    Ok(reply)
}

fn get_session(id: u64, context: &Context) -> MachineResult<Option<Session>> {
    match context.get(SESSIONS, id.to_be_bytes())? {
        Some(row) => Ok(Some(Session::decode(&*row)?)),
        None => Ok(None),
    }
}

fn put_session(id: u64, session: &Session, context: &mut Context) {
    context.put(SESSIONS, id.to_be_bytes(), session.encode_to_vec());
}

fn lease_of(session: &Session) -> Lease {
    Lease {
        ttl_ms: session.ttl_ms,
        renewed_at: session.renewed_at,
    }
}
