//! The limits on the inputs that a node takes.

use parking_lot::Mutex;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::net::budget::Budget;

/// The size of each budget. It equals the default limit of a leader's uncommitted commands.
const BUDGET_BYTES: u32 = 16 << 20;

/// Each kind of input has a separate budget, so that no kind can crowd out another.
pub(crate) struct Intake {
    pub messages: Budget,
    pub commands: Budget,
    /// Queries and administration.
    pub other_requests: Budget,
    /// The calls of other processes, which are refused instead of waiting for this budget.
    pub remote_calls: Budget,
    /// The calls that let the commands in progress end before a stop.
    draining_calls: TaskTracker,
    /// The reason for which the node refuses commands while another cluster works, or may do so.
    pub rival: Mutex<Option<String>>,
}

impl Intake {
    pub(super) fn new() -> Self {
        Intake {
            messages: Budget::new(BUDGET_BYTES),
            commands: Budget::new(BUDGET_BYTES),
            other_requests: Budget::new(BUDGET_BYTES),
            remote_calls: Budget::new(BUDGET_BYTES),
            draining_calls: TaskTracker::new(),
            rival: Mutex::default(),
        }
    }

    /// Makes the node's thread refuse the commands that wait for admission, until the returned
    /// token is dropped. Several calls can drain at once, and each can be cancelled.
    pub(crate) fn begin_draining(&self) -> TaskTrackerToken {
        self.draining_calls.token()
    }

    /// Returns whether any call holds a token of [`begin_draining`](Self::begin_draining).
    pub(crate) fn is_draining(&self) -> bool {
        !self.draining_calls.is_empty()
    }
}
