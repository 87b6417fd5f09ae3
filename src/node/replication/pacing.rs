//! The pace of a transfer: how many messages may be in flight, and when they count as lost.
//!
//! A missing message may only be late, and each needless copy takes bandwidth from it. The rules
//! follow those of TCP: a slow start (RFC 5681), and a timeout that doubles (RFC 6298).

use std::ops::RangeInclusive;

/// The longest pause before a repetition, in election timeouts.
const PAUSE_ELECTIONS_MAX: usize = 4;

/// The limits of the unacknowledged messages between two nodes.
#[derive(Clone, Copy)]
pub(in crate::node) struct Window {
    pub bytes: u64,
    pub messages: usize,
}

/// Invariants:
/// 1. After a loss, one message may be in flight. Only a delivery allows a further one.
/// 2. Without a delivery, each pause is twice as long as the last, up to [`PAUSE_ELECTIONS_MAX`].
pub(in crate::node) struct Pacing {
    allowed_messages: usize,
    /// The number of ticks so far.
    now: usize,
    /// The tick of the last delivery or timeout.
    pause_start: usize,
    pause_ticks: usize,
    pause_ticks_min: usize,
    pause_ticks_max: usize,
}

impl Pacing {
    pub(in crate::node) fn new(pause_ticks_min: usize, election_ticks: usize) -> Self {
        Pacing {
            allowed_messages: 1,
            now: 0,
            pause_start: 0,
            pause_ticks: pause_ticks_min,
            pause_ticks_min,
            pause_ticks_max: PAUSE_ELECTIONS_MAX * election_ticks,
        }
    }

    pub(in crate::node) fn allowed_messages(&self) -> usize {
        self.allowed_messages
    }

    pub(in crate::node) fn now(&self) -> usize {
        self.now
    }

    /// Counts a tick in which a delivery is outstanding.
    pub(in crate::node) fn tick(&mut self) {
        self.now += 1;
    }

    /// Allows a further message, and adapts the pause to the time that this one has taken.
    ///
    /// `sent_tick` is `None` for a message that was given up for lost. The pause then stays,
    /// because it is unknown which copy has arrived (Karn's rule).
    pub(in crate::node) fn record_delivery(&mut self, sent_tick: Option<usize>) {
        self.allowed_messages = self.allowed_messages.saturating_add(1);

        let mut ticks = self.pause_ticks;
        if let Some(sent_tick) = sent_tick {
            // The pause shrinks only gradually, because the next message may be larger.
            let sufficient_ticks = self.pause_ticks_min + 2 * (self.now - sent_tick);
            ticks = sufficient_ticks.max(ticks / 2);
        }
        self.begin_pause(ticks);
    }

    pub(in crate::node) fn record_loss(&mut self) {
        self.allowed_messages = 1;
    }

    /// Returns whether the pause has passed without a delivery.
    pub(super) fn is_overdue(&self) -> bool {
        self.now - self.pause_start >= self.pause_ticks
    }

    /// Returns whether a repetition is due, and if so begins a longer pause.
    pub(in crate::node) fn take_timeout(&mut self) -> bool {
        let is_overdue = self.is_overdue();
        if is_overdue {
            self.begin_pause(2 * self.pause_ticks);
        }
        is_overdue
    }

    /// Shortens the current pause, because only `missing` of the `total` messages of a window can
    /// still be on the link. `total` is not zero.
    pub(in crate::node) fn shorten_pause(&mut self, missing: usize, total: usize) {
        let queue_ticks = self.pause_ticks.saturating_sub(self.pause_ticks_min);
        self.pause_ticks = self.pause_ticks_min + (queue_ticks * missing).div_ceil(total);
    }

    /// Keeps the current pause within `ticks`.
    pub(super) fn clamp_pause(&mut self, ticks: RangeInclusive<usize>) {
        self.pause_ticks = self.pause_ticks.clamp(*ticks.start(), *ticks.end());
    }

    /// Returns to the shortest pause.
    pub(super) fn reset_pause(&mut self) {
        self.pause_ticks = self.pause_ticks_min;
    }

    fn begin_pause(&mut self, ticks: usize) {
        self.pause_start = self.now;
        self.pause_ticks = ticks.min(self.pause_ticks_max);
    }
}
