//! The check that the entries of a `Ready` were not taken before its write.

use raft::eraftpb::MessageType;
use raft::{Ready, StateRole};

use crate::error::{Error, Reason, Result};
use crate::format::record::HardState;
use crate::log::group_state::GroupState;

/// The evidence that a `Ready` without entries originally had some.
#[derive(Default, PartialEq)]
pub(super) struct Expectations {
    must_sync: bool,
    becomes_leader: bool,
    /// The term and the index of the highest acknowledgement of entries.
    acknowledged: Option<(u64, u64)>,
}

impl Expectations {
    /// Returns `None` if there is nothing to check.
    pub(super) fn of(ready: &Ready) -> Option<Self> {
        let messages = ready.persisted_messages().iter();
        let acknowledgements =
            messages.filter(|m| m.get_msg_type() == MessageType::MsgAppendResponse && !m.reject);
        let expected = Expectations {
            must_sync: ready.must_sync(),
            becomes_leader: ready
                .ss()
                .is_some_and(|ss| ss.raft_state == StateRole::Leader),
            acknowledged: acknowledgements.map(|m| (m.term, m.index)).max(),
        };
        (expected != Expectations::default()).then_some(expected)
    }

    /// Fails if the evidence shows that entries are missing. `state` does not have the hard state
    /// of the `Ready` yet, and has its snapshot if `installed` is set.
    pub(super) fn check(
        &self,
        state: &GroupState,
        new: Option<&HardState>,
        installed: bool,
    ) -> Result<()> {
        let (old, last) = (&state.hard_state, state.last_index());
        let new = new.unwrap_or(old);
        // A later leader may have replaced the entries that were acknowledged in an earlier term.
        let acknowledged = self.acknowledged.filter(|(term, _)| *term >= new.term);
        let evidence = if acknowledged.is_some_and(|(_, index)| index > last) {
            "acknowledges later ones"
        } else if self.becomes_leader && state.terms.last_term() < new.term {
            "belongs to a new leader, which appends one"
        } else if self.must_sync && !installed && (new.term, new.vote) == (old.term, old.vote) {
            "needs a sync without a snapshot, a new term or a vote"
        } else {
            return Ok(());
        };
        Err(Error(Reason::IncompleteReady { last, evidence }))
    }
}
