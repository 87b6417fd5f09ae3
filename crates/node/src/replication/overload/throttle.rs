//! The commands that the machine of one member allows.
//!
//! A refusal of all commands would stop the writes until a backlog is gone, which can take minutes.
//! So an [overloaded](crate::ready::backlog) member allows one command for every two entries that
//! it applies, and its backlog shrinks. For an election timeout after that, it allows two commands
//! for each entry. Without that limit, the first node to retry would refill the backlog alone.

use crate::envelope::content::Report;

/// The credit that a command takes.
const COMMAND_CREDIT: u64 = 2;
/// The credit for an entry that a member has applied during its overload.
const OVERLOADED_CREDIT: u64 = 1;
/// The credit for an entry that it has applied after that.
const RECOVERING_CREDIT: u64 = 4;

/// Invariant: while the member is overloaded and needed, the commands since the start of that time
/// are at most half of the entries that it has applied since.
#[derive(Default)]
pub(super) struct Throttle {
    applied_index: u64,
    is_overloaded: bool,
    /// The ticks for which the throttle stays engaged after the overload.
    recovery_ticks: usize,
    credit: u64,
}

impl Throttle {
    /// Returns whether the member limits the commands.
    pub(super) fn is_engaged(&self) -> bool {
        self.recovery_ticks > 0
    }

    pub(super) fn is_open(&self) -> bool {
        !self.is_engaged() || self.credit >= COMMAND_CREDIT
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.applied_index
    }

    pub(super) fn record(&mut self, report: Report, election_ticks: usize) {
        if !self.is_engaged() {
            self.applied_index = report.applied_index;
        }

        // A report that arrives late or twice earns nothing.
        let entries = report.applied_index.saturating_sub(self.applied_index);
        self.applied_index += entries;

        let is_overloaded = report.is_overloaded || report.is_backlog_full;
        let earned = |credit: u64| self.credit.saturating_add(entries.saturating_mul(credit));
        self.credit = match (self.is_overloaded, is_overloaded) {
            (false, true) => 0,
            (true, true) => earned(OVERLOADED_CREDIT),
            (_, false) => earned(RECOVERING_CREDIT),
        };

        self.is_overloaded = is_overloaded;
        if is_overloaded {
            self.recovery_ticks = election_ticks;
        }
    }

    pub(super) fn tick(&mut self) {
        if !self.is_overloaded {
            self.recovery_ticks = self.recovery_ticks.saturating_sub(1);
        }
    }

    /// Counts a command. A member that was not needed for it incurs no debt, or it would hold up
    /// all commands once it is needed.
    pub(super) fn count_command(&mut self) {
        self.credit = self.credit.saturating_sub(COMMAND_CREDIT);
    }
}
