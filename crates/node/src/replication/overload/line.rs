//! The shares of the nodes in the commands that a throttled leader takes.
//!
//! The leader's own callers can retry at once, and those of a follower only after a round trip. So
//! a free place in the log does not go to the first one that asks. The leader deals the places to
//! the nodes in turn, and keeps them until these ask again.

use std::collections::VecDeque;

struct Share {
    proposer: u64,
    /// The commands that the node has proposed lately, including refused ones. It halves in each
    /// election timeout. That spans several retries, even of a node whose machine is very slow.
    demand: u64,
    /// The ticks since its last command.
    idle_ticks: usize,
    /// The commands that the node may append.
    places: u64,
}

impl Share {
    /// A node without a demand keeps one place, so that even a rare retry succeeds.
    fn places_max(&self) -> u64 {
        self.demand.max(1)
    }
}

/// The nodes that have proposed commands during an overload, in the order of their turns.
///
/// Invariant: no node has more places than it has asked for lately, so the others get the rest.
#[derive(Default)]
pub(super) struct Line {
    shares: VecDeque<Share>,
    /// The ticks since the demands were halved.
    ticks: usize,
}

impl Line {
    /// Notes that a node wants to append a command.
    pub(super) fn ask(&mut self, proposer: u64) {
        match self.share_of(proposer) {
            Some(share) => {
                share.demand += 1;
                share.idle_ticks = 0;
            }
            None => self.shares.push_back(Share {
                proposer,
                demand: 1,
                idle_ticks: 0,
                places: 0,
            }),
        }
    }

    /// Returns whether a node has asked within the last `ticks`.
    pub(super) fn has_asked(&self, proposer: u64, ticks: usize) -> bool {
        let mut shares = self.shares.iter();
        shares.any(|share| share.proposer == proposer && share.idle_ticks < ticks)
    }

    /// Gives a place to the next node that wants one. Returns whether there is such a node.
    pub(super) fn deal(&mut self) -> bool {
        let wants_place = |share: &Share| share.places < share.places_max();
        let position = self.shares.iter().position(wants_place);
        let Some(mut share) = position.and_then(|position| self.shares.remove(position)) else {
            return false;
        };

        share.places += 1;
        self.shares.push_back(share);
        true
    }

    /// Uses a place of a node. Returns whether it has had one.
    pub(super) fn take(&mut self, proposer: u64) -> bool {
        match self.share_of(proposer) {
            Some(share) if share.places > 0 => {
                share.places -= 1;
                true
            }
            _ => false,
        }
    }

    pub(super) fn tick(&mut self, election_ticks: usize) {
        self.ticks = (self.ticks + 1) % election_ticks;
        for share in &mut self.shares {
            share.idle_ticks = share.idle_ticks.saturating_add(1);
            if self.ticks == 0 {
                share.demand /= 2;
                share.places = share.places.min(share.places_max());
            }
        }
    }

    pub(super) fn retain(&mut self, is_member: impl Fn(u64) -> bool) {
        self.shares.retain(|share| is_member(share.proposer));
    }

    fn share_of(&mut self, proposer: u64) -> Option<&mut Share> {
        let mut shares = self.shares.iter_mut();
        shares.find(|share| share.proposer == proposer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 has asked as often as node 2, but long ago.
    #[test]
    fn node_that_has_stopped_asking_keeps_one_place() {
        let mut line = Line::default();
        (0..100).for_each(|_| line.ask(1));
        (0..50).for_each(|_| assert!(line.deal()));
        (0..200).for_each(|_| line.tick(20));
        (0..100).for_each(|_| line.ask(2));

        (0..50).for_each(|_| assert!(line.deal()));

        let mut places_of = |id| (0..).take_while(|_| line.take(id)).count();
        assert_eq!([places_of(1), places_of(2)], [1, 50]);
    }
}
