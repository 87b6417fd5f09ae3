//! The part of a group's states that most writes change.

use super::keys::Meta;

/// The end of a log after a write that has kept the term, the vote and the term of the last entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The last index.
    pub last_index: u64,
    /// The commit index, which is at most the last index.
    pub commit: u64,
}

impl Progress {
    /// The state records that have one of the two indexes.
    pub(crate) const STATES: [Meta; 3] = [Meta::LastIndex, Meta::HardState, Meta::UncommitIndex];

    /// Returns whether neither index lies before that of `earlier`.
    pub(crate) fn follows(self, earlier: Progress) -> bool {
        self.last_index >= earlier.last_index && self.commit >= earlier.commit
    }
}
