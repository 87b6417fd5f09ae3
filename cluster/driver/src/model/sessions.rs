//! Client sessions: a repeated command is applied once.
//!
//! A client that numbers its commands may repeat one whose outcome is unknown. The last number of
//! each client and the output of that command are part of the replicated state.
//!
//! Invariants:
//! 1. The sessions are a function of the applied entries; so is the choice of those to forget.
//! 2. A client has one command at a time: a number below its last one is stale and not applied.
//! 3. The last command of a forgotten session precedes those of all remembered ones. So a command
//!    that was first sent after the oldest of them cannot belong to a forgotten session. Other
//!    commands of unknown clients are refused.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};

use prost::Message;

use crate::model::request::{RequestError, RequestKey, Session};

/// The least recently used session beyond this number is forgotten.
pub(crate) const SESSIONS_MAX: usize = 10_000;
/// The maximum size of an output that is kept for a repetition of its command.
const OUTPUT_BYTES_MAX: usize = 4 << 10;

/// The context of a command's entry. For most commands it is empty. An entry with neither data nor
/// context is the first entry of a new leader, and does not reach the machine.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct CommandContext {
    #[prost(message, optional, tag = "1")]
    pub session: Option<Session>,
    /// Set for an empty command without a session or key.
    #[prost(bool, tag = "2")]
    pub empty: bool,
    /// Set if the node that forwarded the command looks for it in its log.
    #[prost(message, optional, tag = "3")]
    pub key: Option<RequestKey>,
}

/// The output of a command, if it is kept, or the reason why the command was not applied.
pub(crate) type CommandResult = Result<Option<Vec<u8>>, RequestError>;

/// The last command of a client.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct SessionRecord {
    #[prost(uint64, tag = "1")]
    pub client: u64,
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// The command's output. It is absent if it is too large, or if the machine had applied the
    /// command before a restart.
    #[prost(bytes = "vec", optional, tag = "4")]
    pub output: Option<Vec<u8>>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Sessions {
    by_client: HashMap<u64, SessionRecord>,
    /// Clients by the index of their last command.
    by_age: BTreeMap<u64, u64>,
}

impl Sessions {
    /// Returns the sessions by age, so that equal states have equal bytes.
    pub(crate) fn records(&self) -> Vec<SessionRecord> {
        self.by_age
            .values()
            .filter_map(|client| self.by_client.get(client).cloned())
            .collect()
    }

    /// Returns the result of a command that may have been applied, or `None` for a new one.
    pub(crate) fn earlier_result(&self, session: &Session) -> Option<CommandResult> {
        let Some(last) = self.by_client.get(&session.client) else {
            if self.may_have_forgotten(session) {
                return Some(Err(RequestError::SessionExpired));
            }
            return None;
        };

        match last.sequence.cmp(&session.sequence) {
            Ordering::Less => None,
            Ordering::Equal => Some(Ok(last.output.clone())),
            Ordering::Greater => Some(Err(RequestError::StaleSequence)),
        }
    }

    /// Returns whether an unknown session may be a forgotten one instead of a new one (invariant
    /// 3).
    fn may_have_forgotten(&self, session: &Session) -> bool {
        let earliest_index = session.since.saturating_add(1);
        let oldest_index = self.by_age.keys().next();
        self.by_client.len() >= SESSIONS_MAX
            && oldest_index.is_some_and(|oldest| earliest_index < *oldest)
    }

    /// Keeps the output of the command at `index`. Returns its record, unless a later one has
    /// replaced it.
    pub(crate) fn complete(&mut self, index: u64, output: &[u8]) -> Option<&SessionRecord> {
        let client = self.by_age.get(&index)?;
        let record = self.by_client.get_mut(client)?;
        record.output = (output.len() <= OUTPUT_BYTES_MAX).then(|| output.to_vec());
        Some(record)
    }

    /// Records a command. If that exceeds [`SESSIONS_MAX`], forgets the oldest session and returns
    /// its client.
    pub(crate) fn record(&mut self, record: SessionRecord) -> Option<u64> {
        let SessionRecord { client, index, .. } = record;
        if let Some(old) = self.by_client.insert(client, record) {
            self.by_age.remove(&old.index);
        }
        self.by_age.insert(index, client);

        if self.by_client.len() <= SESSIONS_MAX {
            return None;
        }

        let (_, oldest) = self.by_age.pop_first()?;
        self.by_client.remove(&oldest);
        Some(oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(client: u64, sequence: u64, index: u64) -> SessionRecord {
        SessionRecord {
            client,
            sequence,
            index,
            output: Some(vec![1]),
        }
    }

    #[test]
    fn repeated_command_gets_its_first_output() {
        let mut sessions = Sessions::default();
        sessions.record(record(7, 2, 10));
        let seen = |sequence| {
            sessions.earlier_result(&Session {
                client: 7,
                sequence,
                since: 1,
            })
        };

        assert_eq!(seen(2), Some(Ok(Some(vec![1]))));
        assert_eq!(seen(3), None);
        assert_eq!(seen(1), Some(Err(RequestError::StaleSequence)));
    }

    #[test]
    fn least_recently_used_session_is_forgotten() {
        let mut sessions = Sessions::default();
        for client in 0..SESSIONS_MAX as u64 {
            assert_eq!(sessions.record(record(client, 1, client + 1)), None);
        }

        // Client 0 sends another command, which makes client 1 the least recently used one.
        let later_index = 20_000;
        let new_client = 77_777;
        sessions.record(record(0, 2, later_index));
        assert_eq!(
            sessions.record(record(new_client, 1, later_index + 1)),
            Some(1)
        );
        assert_eq!(sessions.records().len(), SESSIONS_MAX);

        let mut restored = Sessions::default();
        for record in sessions.records() {
            restored.record(record);
        }
        assert_eq!(restored, sessions);
    }
}
