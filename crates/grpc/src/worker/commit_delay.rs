//! The delay of appends that have nothing but a commit index. This module has no clock.
//!
//! A leader tells each follower of each commit, and the follower responds. If another command
//! follows soon, its append carries that index too. A short delay thus halves the messages of a
//! single writer. Raft tolerates the delay and the loss of any message.
//!
//! No caller should wait for the delay:
//! - A member that has recently forwarded a command gets its commits at once.
//! - So do all members at the start of a term, whose first commit ends their waiting requests.
//! - A linearizable read needs no exemption, because its response commits the index that it names.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raft_rocks::raft::eraftpb::MessageType;
use raft_rocks_node::Envelope;

/// The longest wait of an append without entries for a later append to replace it.
const DELAY: Duration = Duration::from_millis(5);
/// The length of an exemption. The delay hardly matters to a commit that takes longer.
const EXEMPTION: Duration = Duration::from_secs(1);

struct HeldAppend {
    envelope: Envelope,
    due: Instant,
}

/// Invariant: an append is discarded only for a later one to the same receiver, which leaves no
/// later than the discarded one would have.
#[derive(Default)]
pub(super) struct CommitDelay {
    /// The newest append without entries for each receiver.
    held: BTreeMap<u64, HeldAppend>,
    /// The time of the last forward of each member, which exempts it for a while.
    forwards: BTreeMap<u64, Instant>,
    /// The term of the last append, and the time of its first one.
    term: Option<(u64, Instant)>,
}

impl CommitDelay {
    /// Exempts a member that has just forwarded a command, and forgets the expired exemptions.
    pub(super) fn record_forward(&mut self, member: u64, now: Instant) {
        self.forwards.retain(|_, time| now - *time < EXEMPTION);
        self.forwards.insert(member, now);
    }

    /// Returns an envelope if it has to leave now, and otherwise holds it.
    pub(super) fn pass(&mut self, envelope: Envelope, now: Instant) -> Option<Envelope> {
        let Some(message) = envelope.message() else {
            return Some(envelope);
        };
        if message.get_msg_type() != MessageType::MsgAppend {
            return Some(envelope);
        }

        let receiver = message.to;
        let replaced = self.held.remove(&receiver);
        let is_new_term = now - self.record_term(message.term, now) < EXEMPTION;
        let is_exempt = is_new_term || self.has_forwarded(receiver, now);
        if is_exempt || !message.entries.is_empty() {
            return Some(envelope);
        }

        let due = replaced.map_or(now + DELAY, |replaced| replaced.due);
        self.held.insert(receiver, HeldAppend { envelope, due });
        None
    }

    /// Records an append in `term`, and returns the time of the first one.
    fn record_term(&mut self, term: u64, now: Instant) -> Instant {
        self.term.take_if(|(known, _)| *known != term);
        let (_, start) = self.term.get_or_insert((term, now));
        *start
    }

    fn has_forwarded(&self, member: u64, now: Instant) -> bool {
        let forwarded = self.forwards.get(&member);
        forwarded.is_some_and(|time| now - *time < EXEMPTION)
    }

    /// Returns the time at which the next held append has to leave.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.held.values().map(|held| held.due).min()
    }

    /// Removes and returns a held append that has to leave by `now`.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Envelope> {
        let (&receiver, _) = self.held.iter().find(|(_, held)| held.due <= now)?;
        self.held.remove(&receiver).map(|held| held.envelope)
    }
}

#[cfg(test)]
mod tests {
    use raft_rocks::raft::eraftpb::{Entry, Message};
    use raft_rocks_testkit::envelope::Wire;

    use super::*;

    fn envelope(kind: MessageType, change: impl FnOnce(&mut Message)) -> Envelope {
        let mut message = Message {
            from: 1,
            to: 2,
            term: 1,
            ..Message::default()
        };
        message.set_msg_type(kind);
        change(&mut message);
        Envelope::from_bytes(&Wire::raft("blue", message).encode()).unwrap()
    }

    fn commit(index: u64) -> Envelope {
        envelope(MessageType::MsgAppend, |append| append.commit = index)
    }

    /// Returns a delay whose term is no longer new at the returned time.
    fn settled() -> (CommitDelay, Instant) {
        let start = Instant::now();
        let mut delay = CommitDelay::default();
        assert_eq!(delay.pass(commit(0), start), Some(commit(0)));
        (delay, start + EXEMPTION)
    }

    #[test]
    fn newest_commit_leaves_at_the_time_of_the_oldest() {
        let (mut delay, now) = settled();

        assert_eq!(delay.pass(commit(1), now), None);
        assert_eq!(delay.pass(commit(2), now + DELAY / 2), None);

        assert_eq!(delay.next_due(), Some(now + DELAY));
        assert_eq!(delay.take_due(now + DELAY / 2), None);
        assert_eq!(delay.take_due(now + DELAY), Some(commit(2)));
        assert_eq!(delay.next_due(), None);
    }

    #[test]
    fn only_an_append_to_the_same_receiver_replaces_a_commit() {
        let (mut delay, now) = settled();
        let append_to = |to| {
            envelope(MessageType::MsgAppend, |append| {
                append.to = to;
                append.entries.push(Entry {
                    index: 1,
                    term: 1,
                    ..Entry::default()
                });
            })
        };
        assert_eq!(delay.pass(commit(1), now), None);

        let read_response = envelope(MessageType::MsgReadIndexResp, |_| {});
        for other in [read_response, append_to(3)] {
            assert_eq!(delay.pass(other.clone(), now), Some(other));
            assert!(delay.next_due().is_some());
        }

        assert_eq!(delay.pass(append_to(2), now), Some(append_to(2)));
        assert_eq!(delay.next_due(), None);
    }

    #[test]
    fn recent_proposer_and_new_term_are_exempt() {
        let (mut delay, now) = settled();

        delay.record_forward(3, now);
        assert_eq!(delay.pass(commit(1), now), None);
        delay.record_forward(2, now);
        assert_eq!(delay.pass(commit(2), now), Some(commit(2)));
        assert_eq!(delay.pass(commit(3), now + EXEMPTION), None);

        let later_term = envelope(MessageType::MsgAppend, |append| append.term = 2);
        assert!(delay.pass(later_term, now + EXEMPTION).is_some());
    }
}
