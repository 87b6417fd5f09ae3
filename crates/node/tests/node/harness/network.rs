//! The simulated clock, and a link with a bandwidth and a queue from each node to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::eraftpb::MessageType;
use raft_rocks_node::Envelope;

use super::link::{Link, LinkKind};
use super::wire::Inspect;

/// The properties of all links. By default a message arrives at once.
#[derive(Clone, Copy, Default)]
pub struct Links {
    pub bytes_per_second: Option<u64>,
    pub latency: Duration,
    /// The waiting bytes at which a link drops further messages.
    pub queue_bytes: Option<u64>,
    /// The size above which a link drops a message.
    pub message_bytes_max: Option<u64>,
    pub kind: LinkKind,
}

impl Links {
    pub fn of(bytes_per_second: u64) -> Self {
        Links {
            bytes_per_second: Some(bytes_per_second),
            ..Links::default()
        }
    }
}

/// The messages that were sent to one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub messages: u64,
    pub bytes: u64,
    /// The number of messages that contain entries or forwarded commands.
    pub with_entries: u64,
    /// The number of whole snapshots, and of offers to send one in chunks.
    pub snapshots: u64,
    /// The bytes of data in whole snapshots and chunks.
    pub snapshot_bytes: u64,
    /// The number of messages that have exceeded the limit of the link.
    pub oversized: u64,
    pub peak_queue_bytes: u64,
}

/// An entry, a chunk or a whole snapshot, as it is sent to one node in one term.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    to: u64,
    term: u64,
    name: String,
    is_chunk: bool,
}

/// The bytes of commands and snapshots in messages, with and without repetitions.
///
/// A node that restarts has lost its incomplete snapshot, and needs the same chunks again. One copy
/// of each therefore counts in neither sum. Any further copy is a repetition.
#[derive(Default)]
pub struct Payload {
    pub sent_bytes: u64,
    pub distinct_bytes: u64,
    known: BTreeSet<Part>,
    /// The known chunks that were not sent since the last start of their receiver.
    lost_chunks: BTreeSet<Part>,
}

impl Payload {
    pub fn record(&mut self, envelope: &Envelope) {
        let part = |name| Part {
            to: envelope.to(),
            term: envelope.term(),
            name,
            is_chunk: envelope.is_chunk(),
        };

        if let Some(chunk) = envelope.chunk() {
            let name = format!("{:?} {}+{}", chunk.snapshot, chunk.offset, chunk.data.len());
            self.add(part(name), chunk.data.len());
        } else if let Some(message) = envelope.message().filter(|_| envelope.is_snapshot()) {
            let snapshot = message.get_snapshot();
            let name = format!("{envelope:?} {}", snapshot.get_metadata().index);
            self.add(part(name), snapshot.data.len());
        } else if envelope.kind() == Some(MessageType::MsgAppend) {
            for entry in envelope.entries() {
                self.add(part(entry.index.to_string()), entry.data.len());
            }
        }
    }

    /// Notes that the node `id` has started, and so has none of the chunks that were sent to it.
    pub fn record_start(&mut self, id: u64) {
        let known = self.known.iter();
        let chunks = known.filter(|part| part.to == id && part.is_chunk);
        self.lost_chunks.extend(chunks.cloned());
    }

    fn add(&mut self, part: Part, len: usize) {
        if self.lost_chunks.remove(&part) {
            return;
        }

        self.sent_bytes += len as u64;
        if self.known.insert(part) {
            self.distinct_bytes += len as u64;
        }
    }
}

/// Returns whether a message is lost.
pub type Filter = Box<dyn FnMut(&Envelope) -> bool>;

#[derive(Default)]
pub struct Network {
    pub now: Duration,
    pub links: Links,
    /// If this has any nodes, the messages to all others arrive at once, whatever `links` says.
    pub distant: Vec<u64>,
    /// The nodes on one side of a partition.
    pub cut_off: BTreeSet<u64>,
    pub loses: Option<Filter>,
    pub traffic: BTreeMap<u64, Traffic>,
    /// The links by sender and receiver.
    by_ends: BTreeMap<(u64, u64), Link>,
    /// The messages with their senders, by receiver, time of arrival and number.
    in_transit: BTreeMap<(u64, Duration, u64), (u64, Envelope)>,
    sent: u64,
}

impl Network {
    /// Counts a message as traffic, and passes it to its link unless the filter, its size or a
    /// full queue drops it.
    pub fn send(&mut self, from: u64, envelope: Envelope) {
        let to = envelope.to();
        self.transmit(from, to);

        let encoded = envelope.to_bytes().unwrap();
        let bytes = encoded.len() as u64;
        let is_oversized = self.links.message_bytes_max.is_some_and(|max| bytes > max);
        let traffic = self.traffic.entry(to).or_default();
        traffic.messages += 1;
        traffic.bytes += bytes;
        traffic.with_entries += u64::from(!envelope.entries().is_empty() || envelope.is_forward());
        traffic.snapshots += u64::from(envelope.is_snapshot() && !envelope.is_chunk());
        traffic.snapshot_bytes += envelope.snapshot_bytes();
        traffic.oversized += u64::from(is_oversized);
        if is_oversized || self.loses.as_mut().is_some_and(|loses| loses(&envelope)) {
            return;
        }

        if !self.distant.is_empty() && !self.distant.contains(&to) {
            return self.schedule(from, envelope, self.now);
        }

        let link = self.by_ends.entry((from, to)).or_default();
        let queued = link.queued_bytes();
        if self.links.queue_bytes.is_some_and(|max| queued > max) {
            return;
        }
        traffic.peak_queue_bytes = traffic.peak_queue_bytes.max(queued + bytes);

        // The receiver gets a decoded copy, as it would from a real transport.
        drop(envelope);
        link.push(
            self.links.kind,
            Envelope::from_bytes(&encoded).unwrap(),
            bytes,
        );
        self.transmit(from, to);
    }

    /// Brings a link to the current time, and schedules the arrival of its complete messages.
    fn transmit(&mut self, from: u64, to: u64) {
        let speed = self
            .links
            .bytes_per_second
            .map_or(f64::INFINITY, |speed| speed as f64);
        while let Some((end, envelope)) = self
            .by_ends
            .entry((from, to))
            .or_default()
            .pop(self.now, speed)
        {
            self.schedule(from, envelope, end + self.links.latency);
        }
    }

    /// Lets a message arrive again at the next delivery.
    pub fn put_back(&mut self, envelope: Envelope) {
        self.schedule(envelope.sender(), envelope, self.now);
    }

    /// Lets a message arrive at this time, without a link.
    pub fn schedule(&mut self, from: u64, envelope: Envelope, arrival: Duration) {
        self.sent += 1;
        self.in_transit
            .insert((envelope.to(), arrival, self.sent), (from, envelope));
    }

    /// Returns the time of the next scheduled arrival at a node.
    pub fn next_arrival(&self, to: u64) -> Option<Duration> {
        let mut arrivals = self
            .in_transit
            .range((to, Duration::ZERO, 0)..(to + 1, Duration::ZERO, 0));
        arrivals.next().map(|((_, time, _), _)| *time)
    }

    /// Loses the scheduled messages from one node to another that would arrive after `end`.
    pub fn lose_after(&mut self, from: u64, to: u64, end: Duration) {
        self.in_transit.retain(|&(receiver, time, _), (sender, _)| {
            (*sender, receiver) != (from, to) || time <= end
        });
    }

    /// Takes the messages that have arrived at a node, without those from beyond a partition.
    pub fn receive(&mut self, to: u64) -> Vec<Envelope> {
        let incoming = self.by_ends.keys().filter(|(_, receiver)| *receiver == to);
        for (from, _) in Vec::from_iter(incoming.copied()) {
            self.transmit(from, to);
        }

        let due = (to, Duration::ZERO, 0)..=(to, self.now, u64::MAX);
        let mut arrived = Vec::new();
        while let Some((&key, _)) = self.in_transit.range(due.clone()).next() {
            let (from, envelope) = self.in_transit.remove(&key).unwrap();
            if self.cut_off.contains(&from) == self.cut_off.contains(&to) {
                arrived.push(envelope);
            }
        }
        arrived
    }
}
