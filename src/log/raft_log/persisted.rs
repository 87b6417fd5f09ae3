//! The durable part of a log whose newest writes are not synced yet.

/// Tracks the index up to which the log is durable.
///
/// Only two unsynced writes are tracked. The newest one is not enough: under constant writes no
/// sync would ever cover it, and the index would not advance. So an older write is kept until a
/// sync covers it, and `floor` then moves up to the last index of that write.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PersistedTracker {
    /// An index up to which the log is certainly durable.
    floor: u64,
    /// The write that stays tracked until a sync covers it. It can be the same write as `newest`.
    older: Option<UnsyncedWrite>,
    /// The last write of the group, or `None` if that write was durable when it was published.
    newest: Option<UnsyncedWrite>,
}

/// A write that may not be durable yet, and the last index that is durable once a sync covers it.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnsyncedWrite {
    pub ticket: u64,
    pub last: u64,
}

impl PersistedTracker {
    /// Returns the ticket of the newest write, unless that was durable when it was published.
    pub(super) fn newest_ticket(&self) -> Option<u64> {
        self.newest.map(|write| write.ticket)
    }

    /// Returns whether all writes of the group are durable, given that those up to `durable_ticket`
    /// are synced.
    pub(super) fn is_durable(&self, durable_ticket: u64) -> bool {
        self.newest
            .is_none_or(|write| write.ticket <= durable_ticket)
    }

    /// Returns the last durable index of a log that ends at `last`, given that the writes up to
    /// `durable_ticket` are synced.
    pub(super) fn index(&self, last: u64, durable_ticket: u64) -> u64 {
        if self.is_durable(durable_ticket) {
            return last;
        }

        match &self.older {
            Some(older) if older.ticket <= durable_ticket => older.last,
            _ => self.floor,
        }
    }

    /// Returns the tracker after `newest`, an unsynced write to a log that ended at `old_last`.
    ///
    /// The write has replaced any entries after `unchanged_up_to`, so syncs of earlier writes no
    /// longer count beyond that index.
    pub(super) fn after_write(
        &self,
        old_last: u64,
        unchanged_up_to: u64,
        newest: UnsyncedWrite,
        durable_ticket: u64,
    ) -> PersistedTracker {
        let is_unsynced = |write: &UnsyncedWrite| write.ticket > durable_ticket;
        let tracked_writes = [self.older, self.newest];
        let oldest_unsynced = tracked_writes.into_iter().flatten().find(is_unsynced);
        let older = match oldest_unsynced {
            Some(write) => UnsyncedWrite {
                last: write.last.min(unchanged_up_to),
                ..write
            },
            None => newest,
        };

        PersistedTracker {
            floor: self.index(old_last, durable_ticket).min(unchanged_up_to),
            older: Some(older),
            newest: Some(newest),
        }
    }
}
