//! The events that wake the reclaimer, and its answer to the writes that wait for space.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The events that can make a compaction worthwhile, and the end of the store.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Events {
    /// Entries in segments were deleted or replaced.
    pub deleted_entries: bool,
    /// Other raft records were deleted.
    pub deleted_records: bool,
    /// A flush has begun, so there will be new SST files.
    pub flushed: bool,
    /// The admission rule has refused a write.
    pub lacks_space: bool,
    /// The store is closing. Unlike the other events, this one is never cleared.
    pub closed: bool,
}

/// The events since the reclaimer's last round.
#[derive(Default)]
pub(crate) struct Mailbox {
    events: Mutex<Events>,
    has_events: Condvar,
    /// The number of rounds that the reclaimer has begun for writes that lacked space. It changes
    /// only under the lock of `events`.
    begun_rounds_for_space: AtomicU64,
    /// The number of rounds that the reclaimer has completed for writes that lacked space.
    rounds_for_space: AtomicU64,
}

impl Mailbox {
    /// Lets `update` set events, and wakes the reclaimer in [`Mailbox::take`] if any of them is
    /// new.
    pub(crate) fn post(&self, update: impl FnOnce(&mut Events)) {
        let mut events = self.events.lock();
        let before = *events;
        update(&mut events);
        if *events != before {
            self.has_events.notify_one();
        }
    }

    /// Asks the reclaimer to free all the space that it can, because a write does not fit.
    pub(crate) fn request_space(&self) {
        self.post(|events| events.lacks_space = true);
    }

    /// Sleeps for `pause`, and then waits for an event until `timeout` has passed in total. Returns
    /// the events since the last call. Only the close of the store interrupts the pause.
    pub(crate) fn take(&self, pause: Duration, timeout: Duration) -> Events {
        let mut events = self.events.lock();
        let no_events = Events::default();

        self.has_events
            .wait_while_for(&mut events, |events| !events.closed, pause);
        self.has_events.wait_while_for(
            &mut events,
            |events| *events == no_events,
            timeout.saturating_sub(pause),
        );

        if events.lacks_space {
            self.begun_rounds_for_space.fetch_add(1, Ordering::SeqCst);
        }

        // Clear all events except the close, which later calls have to see too.
        let closed = events.closed;
        std::mem::replace(
            &mut events,
            Events {
                closed,
                ..no_events
            },
        )
    }

    /// Reports the end of a round that [`request_space`](Self::request_space) has asked for.
    pub(crate) fn count_round_for_space(&self) {
        self.rounds_for_space.fetch_add(1, Ordering::SeqCst);
    }

    /// Returns the number of such rounds. A waiting write counts them to know when to give up.
    pub(crate) fn rounds_for_space(&self) -> u64 {
        self.rounds_for_space.load(Ordering::SeqCst)
    }

    /// Returns the number of such rounds after which all requests so far are served.
    pub(crate) fn requested_rounds_for_space(&self) -> u64 {
        let events = self.events.lock();
        self.begun_rounds_for_space.load(Ordering::SeqCst) + u64::from(events.lacks_space)
    }
}
