//! The simulated clock, and a link with a bandwidth and a queue from each node to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_rocks::node::Envelope;

/// The properties of all links. By default a message arrives at once.
#[derive(Clone, Copy, Default)]
pub struct Links {
    pub bytes_per_second: Option<u64>,
    pub latency: Duration,
    /// The waiting bytes at which a link drops further messages.
    pub queue_bytes: Option<u64>,
    /// Whether snapshots have links of their own, so that other messages overtake them.
    pub has_snapshot_links: bool,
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
    /// The number of messages that contain entries.
    pub with_entries: u64,
    pub snapshots: u64,
    pub peak_queue_bytes: u64,
}

/// Returns whether a message is lost.
pub type Filter = Box<dyn FnMut(&Envelope) -> bool>;

#[derive(Default)]
pub struct Network {
    pub now: Duration,
    pub links: Links,
    /// The nodes on one side of a partition.
    pub cut_off: BTreeSet<u64>,
    pub loses: Option<Filter>,
    pub traffic: BTreeMap<u64, Traffic>,
    /// The end of the last transfer, by sender, receiver, and whether the link is for snapshots.
    busy_until: BTreeMap<(u64, u64, bool), Duration>,
    /// The messages with their senders, by receiver, time of arrival and number.
    in_transit: BTreeMap<(u64, Duration, u64), (u64, Envelope)>,
    sent: u64,
}

impl Network {
    /// Counts a message as traffic, and schedules its arrival unless the filter or a full queue
    /// drops it.
    pub fn send(&mut self, from: u64, envelope: Envelope) {
        let to = envelope.to();
        let bytes = envelope.to_bytes().unwrap();
        let traffic = self.traffic.entry(to).or_default();
        traffic.messages += 1;
        traffic.bytes += bytes.len() as u64;
        traffic.with_entries += u64::from(!envelope.message().entries.is_empty());
        traffic.snapshots += u64::from(envelope.is_snapshot());
        if self.loses.as_mut().is_some_and(|loses| loses(&envelope)) {
            return;
        }

        // A link transfers one message at a time, so this one waits for the earlier ones.
        let link = (
            from,
            to,
            self.links.has_snapshot_links && envelope.is_snapshot(),
        );
        let busy_until = self.busy_until.entry(link).or_default();
        *busy_until = self.now.max(*busy_until);
        if let Some(speed) = self.links.bytes_per_second {
            let queued = ((*busy_until - self.now).as_secs_f64() * speed as f64) as u64;
            if self.links.queue_bytes.is_some_and(|max| queued > max) {
                return;
            }
            traffic.peak_queue_bytes = traffic.peak_queue_bytes.max(queued + bytes.len() as u64);
            *busy_until += Duration::from_secs_f64(bytes.len() as f64 / speed as f64);
        }

        // The receiver gets a decoded copy, as it would from a real transport.
        let arrival = *busy_until + self.links.latency;
        drop(envelope);
        self.schedule(from, Envelope::from_bytes(&bytes).unwrap(), arrival);
    }

    /// Lets a message arrive again at the next delivery.
    pub fn put_back(&mut self, envelope: Envelope) {
        self.schedule(envelope.message().from, envelope, self.now);
    }

    fn schedule(&mut self, from: u64, envelope: Envelope, arrival: Duration) {
        self.sent += 1;
        self.in_transit
            .insert((envelope.to(), arrival, self.sent), (from, envelope));
    }

    /// Takes the messages that have arrived at a node, without those from beyond a partition.
    pub fn receive(&mut self, to: u64) -> Vec<Envelope> {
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
