//! The pace at which a leader takes commands while a machine that it needs is overloaded.
//!
//! A refusal of all commands would stop the writes until the backlog is gone, which can take
//! minutes. So an [overloaded](crate::ready::backlog) member allows one command for every two
//! entries that it applies. The group then runs at half of that member's speed, and the backlog
//! shrinks at the same rate.

use crate::envelope::content::Report;

const APPLIED_PER_COMMAND: u64 = 2;

/// The commands that the machine of one member allows.
///
/// Invariant: while the member is overloaded and needed, the commands since the start of that time
/// are at most half of the entries that it has applied since.
#[derive(Default)]
pub(super) struct Throttle {
    /// The applied index in the member's last report.
    applied_index: u64,
    /// The index that the member has to apply before the next command, if it is overloaded.
    due_index: Option<u64>,
}

impl Throttle {
    pub(super) fn record(&mut self, report: Report) {
        self.applied_index = report.applied_index;
        if !report.is_overloaded {
            self.due_index = None;
        } else if self.due_index.is_none() {
            self.due_index = Some(self.applied_index.saturating_add(APPLIED_PER_COMMAND));
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.due_index.is_some_and(|due| self.applied_index < due)
    }

    /// Counts an appended command. A member that was not needed for it incurs no debt, or it would
    /// hold up all commands once it is needed.
    pub(super) fn count_command(&mut self) {
        if let Some(due) = &mut self.due_index {
            *due = self
                .applied_index
                .min(*due)
                .saturating_add(APPLIED_PER_COMMAND);
        }
    }
}
