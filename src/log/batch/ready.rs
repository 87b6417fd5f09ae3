//! The check that the entries of a `Ready` were not taken before its write.
//!
//! `Ready::take_entries` leaves a `Ready` without entries. If the caller wrote it and sent
//! its messages, the node would acknowledge entries that it has not stored. The other contents of
//! the `Ready` often reveal this mistake.

use raft::eraftpb::MessageType;
use raft::{Ready, StateRole};

use crate::error::{Error, Reason, Result};
use crate::format::record::HardState;
use crate::log::group_state::GroupState;

/// The evidence that a `Ready` without entries may originally have had some.
#[derive(Default, PartialEq)]
pub(super) struct Expectations {
    /// Whether raft asks for a sync, as it does for entries, a snapshot, a new term or a vote.
    must_sync: bool,
    /// Whether the node has just become the leader, and has therefore appended an empty entry.
    becomes_leader: bool,
    /// The highest acknowledgement among the messages of the `Ready`.
    acknowledgement: Option<Acknowledgement>,
}

/// A message that tells the leader of `term` that this node has the entries up to `index`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Acknowledgement {
    term: u64,
    index: u64,
}

impl Expectations {
    /// Collects the evidence from `ready`. Returns `None` if there is nothing to check.
    pub(super) fn of(ready: &Ready) -> Option<Self> {
        let acknowledgement = ready
            .persisted_messages()
            .iter()
            .filter(|message| message.get_msg_type() == MessageType::MsgAppendResponse)
            .filter(|response| !response.reject)
            .map(|response| Acknowledgement {
                term: response.term,
                index: response.index,
            })
            .max();
        let expectations = Expectations {
            must_sync: ready.must_sync(),
            becomes_leader: ready
                .ss()
                .is_some_and(|soft_state| soft_state.raft_state == StateRole::Leader),
            acknowledgement,
        };

        if expectations == Expectations::default() {
            return None;
        }
        Some(expectations)
    }

    /// Fails if the evidence shows that entries are missing.
    ///
    /// `state` is the group's state after the snapshot of the `Ready`, if it installs one, but
    /// before its `hard_state`.
    pub(super) fn check(
        &self,
        state: &GroupState,
        hard_state: Option<&HardState>,
        installs_snapshot: bool,
    ) -> Result<()> {
        let last = state.last_index();
        let old = &state.hard_state;
        let new = hard_state.unwrap_or(old);
        let same_term_and_vote = new.term == old.term && new.vote == old.vote;

        // An acknowledgement from an earlier term proves nothing, because a later leader may have
        // replaced those entries.
        let acknowledges_missing_entries = self
            .acknowledgement
            .is_some_and(|response| response.term >= new.term && response.index > last);

        // Each text completes the sentence "the Ready has no entries, but it ...".
        let evidence = if acknowledges_missing_entries {
            "acknowledges later ones"
        } else if self.becomes_leader && state.terms.last_term() < new.term {
            "belongs to a new leader, which appends one"
        } else if self.must_sync && !installs_snapshot && same_term_and_vote {
            "needs a sync without a snapshot, a new term or a vote"
        } else {
            return Ok(());
        };
        Err(Error(Reason::IncompleteReady { last, evidence }))
    }
}
