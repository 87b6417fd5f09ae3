//! The way from one node to another: connections that share a bandwidth.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft_rocks_node::Envelope;

/// The way in which a transport assigns messages to connections. Each connection keeps its order.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum LinkKind {
    /// One connection, as in the guide.
    #[default]
    Ordered,
    /// This many connections take turns, as with a client of HTTP/1.
    Pool(u64),
    /// Each message has a stream of its own, as with unary calls of gRPC. Small messages therefore
    /// overtake large ones.
    Streams,
}

pub const LINK_KINDS: [LinkKind; 3] = [LinkKind::Ordered, LinkKind::Pool(4), LinkKind::Streams];

struct Transmission {
    envelope: Envelope,
    remaining_bytes: u64,
}

/// The first messages of all connections get equal shares of the bandwidth.
#[derive(Default)]
pub struct Link {
    /// The queues of the connections that have messages.
    connections: BTreeMap<u64, VecDeque<Transmission>>,
    /// The time at which `remaining_bytes` were last updated.
    time: Duration,
    sent: u64,
}

impl Link {
    pub fn queued_bytes(&self) -> u64 {
        let messages = self.connections.values().flatten();
        messages.map(|message| message.remaining_bytes).sum()
    }

    pub fn push(&mut self, kind: LinkKind, envelope: Envelope, bytes: u64) {
        self.sent += 1;
        let connection = match kind {
            LinkKind::Ordered => 0,
            LinkKind::Pool(count) => self.sent % count,
            LinkKind::Streams => self.sent,
        };

        let queue = self.connections.entry(connection).or_default();
        queue.push_back(Transmission {
            envelope,
            remaining_bytes: bytes,
        });
    }

    /// Transmits until a message is complete, and returns it with the time of its last byte.
    /// Returns `None` when the link has reached the time `now`.
    pub fn pop(&mut self, now: Duration, bytes_per_second: f64) -> Option<(Duration, Envelope)> {
        let heads = self
            .connections
            .iter()
            .map(|(id, queue)| (queue[0].remaining_bytes, *id));
        let Some((bytes, connection)) = heads.min() else {
            self.time = now;
            return None;
        };

        let share = bytes_per_second / self.connections.len() as f64;
        let end = self.time + Duration::from_secs_f64(bytes as f64 / share);
        if end > now {
            let possible_bytes = (now - self.time).as_secs_f64() * share;
            self.transmit(bytes.min(possible_bytes as u64), now);
            return None;
        }

        self.transmit(bytes, end);
        let message = self.connections.get_mut(&connection)?.pop_front()?;
        self.connections.retain(|_, queue| !queue.is_empty());
        Some((end, message.envelope))
    }

    /// Records that each connection has transmitted `bytes` until `time`.
    fn transmit(&mut self, bytes: u64, time: Duration) {
        self.time = time;
        for queue in self.connections.values_mut() {
            queue[0].remaining_bytes -= bytes;
        }
    }
}
