//! Recognises forwarded requests that arrive twice.

use std::collections::{HashMap, VecDeque};

use crate::model::{NodeId, RequestKey};

/// The number of a sender's latest requests that a node remembers. It exceeds the default limit of
/// requests in progress.
pub(crate) const REMEMBERED: u64 = 8 << 10;
/// The number of a sender's starts that a node remembers. No packet is expected to outlast more.
const STARTS_MAX: usize = 16;

/// The keys of the requests that a node has received, by sender, in 1 KiB per start of the sender.
/// A request that [`REMEMBERED`] later ones have overtaken counts as a repetition, so that none is
/// carried out twice.
#[derive(Default)]
pub(crate) struct ReceivedRequests(HashMap<NodeId, VecDeque<Window>>);

/// The latest request counters of one start of a sender.
struct Window {
    incarnation: u64,
    highest: u64,
    /// A ring with one bit for each counter up to `highest`.
    seen: Box<[u64; REMEMBERED as usize / 64]>,
}

impl Window {
    /// Sets the bit of a counter, and returns its former value.
    fn replace(&mut self, counter: u64, is_seen: bool) -> bool {
        let position = (counter % REMEMBERED / 64) as usize;
        let bit = 1 << (counter % 64);
        let Some(word) = self.seen.get_mut(position) else {
            return false;
        };

        let was_seen = *word & bit != 0;
        if is_seen {
            *word |= bit;
        } else {
            *word &= !bit;
        }
        was_seen
    }

    /// Records a counter, and returns whether it is new.
    fn insert(&mut self, counter: u64) -> bool {
        // Clear the bits that the ring reuses for the counters above `highest`.
        for back in 0..counter.saturating_sub(self.highest).min(REMEMBERED) {
            self.replace(counter - back, false);
        }
        self.highest = self.highest.max(counter);

        if self.highest - counter >= REMEMBERED {
            return false;
        }
        let was_seen = self.replace(counter, true);
        !was_seen
    }
}

impl ReceivedRequests {
    /// Records a request, and returns whether it is new.
    pub(crate) fn insert(&mut self, from: NodeId, key: RequestKey) -> bool {
        let windows = self.0.entry(from).or_default();
        let known = windows
            .iter()
            .position(|window| window.incarnation == key.incarnation);
        let mut window = known
            .and_then(|at| windows.remove(at))
            .unwrap_or_else(|| Window {
                incarnation: key.incarnation,
                highest: key.counter,
                seen: Box::new([0; _]),
            });

        let is_new = window.insert(key.counter);
        windows.push_front(window);
        windows.truncate(STARTS_MAX);
        is_new
    }

    /// Forgets the senders that are not members.
    pub(crate) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.0.retain(|from, _| is_member(*from));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_is_new_once_per_sender_and_start() {
        let mut received = ReceivedRequests::default();
        let mut insert = |from, incarnation, counter| {
            received.insert(
                from,
                RequestKey {
                    incarnation,
                    counter,
                },
            )
        };

        for counter in (2..6 * REMEMBERED).step_by(3) {
            // The second one has been overtaken.
            for counter in [counter, counter - 1] {
                assert!(
                    insert(NodeId(1), 1, counter)
                        && insert(NodeId(2), 1, counter)
                        && insert(NodeId(1), 2, counter)
                );
                assert!(!insert(NodeId(1), 1, counter));
            }
        }

        // The loop has skipped both of these counters, but only the first is still in the window.
        assert!(insert(NodeId(1), 1, 5 * REMEMBERED + 2));
        assert!(!insert(NodeId(1), 1, 3), "too late to tell");
        assert!(insert(NodeId(1), 1, u64::MAX) && !insert(NodeId(1), 1, u64::MAX));
    }
}
