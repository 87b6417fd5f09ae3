//! The inputs of the state machine's thread.
//!
//! Invariants:
//! 1. Entries are applied in order, and a query sees every entry committed before it.
//! 2. Waiting entries are applied together: each batch costs a write, and a slow node would fall
//!    behind with one write per entry.
//! 3. The queue is bounded in bytes: beyond that it keeps the range of the entries, which are read
//!    from the log again.

use std::collections::VecDeque;

use parking_lot::{Condvar, Mutex};

use crate::consensus::peer::Committed;
use crate::host::mailbox::Permit;

/// Reads the machine on its thread.
pub(crate) type Query<M> = Box<dyn FnOnce(&M) + Send>;

pub(crate) enum Task<M> {
    Apply(Committed),
    /// Apply the entries `[low, high)` from the log.
    Reread {
        low: u64,
        high: u64,
        /// Their changes and requests.
        rest: Committed,
    },
    Restore,
    Query(Query<M>, Permit),
    Snapshot,
}

/// Bytes of entries in one write, but at least one entry.
const BATCH_BYTES: usize = 1 << 20;
/// Entries in one write: all responses wait for the last one.
const BATCH_ENTRIES: usize = 256;

struct State<M> {
    tasks: VecDeque<Task<M>>,
    bytes: usize,
    closed: bool,
}

pub(crate) struct ApplyQueue<M> {
    state: Mutex<State<M>>,
    wake: Condvar,
    bytes_max: usize,
}

impl<M> ApplyQueue<M> {
    pub(crate) fn new(bytes_max: usize) -> Self {
        ApplyQueue {
            state: Mutex::new(State {
                tasks: VecDeque::new(),
                bytes: 0,
                closed: false,
            }),
            wake: Condvar::new(),
            bytes_max,
        }
    }

    /// Adds committed entries, or only their range if the queue is full. Returns whether they can
    /// wait for more: otherwise the caller wakes the thread.
    pub(crate) fn apply(&self, committed: Committed) -> bool {
        let bytes = committed.bytes();
        let mut state = self.state.lock();
        // Entries behind a range in the log join it.
        let rereads = matches!(state.tasks.back(), Some(Task::Reread { .. }));
        if state.bytes > 0 && (rereads || state.bytes + bytes > self.bytes_max) {
            state.leave_in_log(committed);
        } else {
            state.bytes += bytes;
            state.tasks.push_back(Task::Apply(committed));
        }
        state.bytes < BATCH_BYTES && state.tasks.len() < BATCH_ENTRIES
    }

    /// Wakes the thread for entries that have waited.
    pub(crate) fn wake(&self) {
        self.wake.notify_one();
    }

    /// Adds a task. Returns `false` if the queue is closed.
    pub(crate) fn push(&self, task: Task<M>) -> bool {
        // The task must not be dropped within the lock: that may notify a waiting one.
        let mut state = self.state.lock();
        if !state.closed {
            state.tasks.push_back(task);
            self.wake.notify_one();
            return true;
        }
        false
    }

    /// Waits for the next task. Returns `None` once the queue is closed.
    pub(crate) fn next(&self) -> Option<Task<M>> {
        let mut state = self.state.lock();
        loop {
            match state.tasks.pop_front() {
                Some(Task::Apply(committed)) => {
                    return Some(Task::Apply(state.take_batch(committed)));
                }
                Some(task) => return Some(task),
                None => {}
            }
            if state.closed {
                return None;
            }
            self.wake.wait(&mut state);
        }
    }

    /// Drops all tasks, and refuses later ones.
    pub(crate) fn close(&self) {
        let dropped = {
            let mut state = self.state.lock();
            (state.closed, state.bytes) = (true, 0);
            std::mem::take(&mut state.tasks)
        };
        self.wake.notify_one();
        // Outside of the lock, as above.
        drop(dropped);
    }

    /// Returns the number of waiting tasks and the bytes of their entries in memory.
    pub(crate) fn depth(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.tasks.len(), state.bytes)
    }
}

impl<M> State<M> {
    /// Merges the entries that directly follow.
    fn take_batch(&mut self, mut first: Committed) -> Committed {
        let mut taken = first.bytes();
        loop {
            let fits = |task: &Task<M>| {
                matches!(task, Task::Apply(next)
                    if taken + next.bytes() <= BATCH_BYTES
                        && first.entries.len() + next.entries.len() <= BATCH_ENTRIES)
            };
            if !self.tasks.front().is_some_and(fits) {
                break;
            }
            let Some(Task::Apply(next)) = self.tasks.pop_front() else {
                break;
            };
            taken += next.bytes();
            first.append(next);
        }
        self.bytes -= taken;
        first
    }

    fn leave_in_log(&mut self, mut committed: Committed) {
        let (Some(first), Some(last)) = (committed.entries.first(), committed.entries.last())
        else {
            return;
        };
        let (first, end) = (first.index, last.index + 1);
        committed.entries = Vec::new();
        match self.tasks.back_mut() {
            Some(Task::Reread { high, rest, .. }) if *high == first => {
                *high = end;
                rest.append(committed);
            }
            _ => self.tasks.push_back(Task::Reread {
                low: first,
                high: end,
                rest: committed,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn committed(index: u64, bytes: usize) -> Committed {
        let mut entry = Entry::default();
        entry.index = index;
        entry.data = vec![0; bytes].into();
        Committed {
            entries: vec![entry],
            requests: vec![(index, index)],
            ..Committed::default()
        }
    }

    fn taken(queue: &ApplyQueue<()>) -> Vec<u64> {
        let Some(Task::Apply(committed)) = queue.next() else {
            panic!("not entries in memory");
        };
        committed.entries.iter().map(|entry| entry.index).collect()
    }

    /// A follower with syncs of 20 to 200 ms fell thousands of entries behind: it applied each
    /// small batch with a separate write, which waited for a sync.
    #[test]
    fn waiting_entries_are_merged_up_to_the_next_task() {
        let queue: ApplyQueue<()> = ApplyQueue::new(16 << 20);
        for index in 1..=3 {
            queue.apply(committed(index, 200));
        }
        queue.push(Task::Restore);
        queue.apply(committed(4, 200));
        queue.apply(committed(5, BATCH_BYTES));
        queue.apply(committed(6, 200));
        assert_eq!(taken(&queue), [1, 2, 3]);
        assert!(matches!(queue.next(), Some(Task::Restore)));
        assert_eq!(taken(&queue), [4]);
        assert_eq!(taken(&queue), [5]);
        assert_eq!(taken(&queue), [6]);
        assert_eq!(queue.depth(), (0, 0));
    }

    #[test]
    fn entries_beyond_the_bound_become_one_range() {
        let queue: ApplyQueue<()> = ApplyQueue::new(1000);
        for index in 1..=20 {
            queue.apply(committed(index, 200));
        }
        let (tasks, bytes) = queue.depth();
        assert_eq!(tasks, 4);
        assert!(bytes <= 1000, "{bytes}");
        assert_eq!(taken(&queue), [1, 2, 3]);
        let Some(Task::Reread { low, high, rest }) = queue.next() else {
            panic!("not a range");
        };
        assert_eq!((low, high), (4, 21));
        assert_eq!((rest.entries.len(), rest.requests.len()), (0, 17));
        queue.apply(committed(21, 2000));
        assert!(matches!(queue.next(), Some(Task::Apply(_))));
        queue.close();
        assert!(queue.next().is_none());
    }
}
