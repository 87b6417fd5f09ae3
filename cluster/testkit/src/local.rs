//! A network within one process, with faults: for tests and examples.
//!
//! Invariants:
//! 1. Without faults, packets arrive in order per sender, receiver and lane.
//! 2. Every sender has a bounded queue per receiver and lane, so that none waits for another.
//! 3. The fate of a packet is a function of the seed and the order of the sends.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use raft_rocks_driver::{
    Host, HostOptions, Lane, Packet, SendError, StartError, Transport, TransportHandle,
};

/// Packets in transit per sender, receiver and lane.
const QUEUE_MAX: usize = 1 << 16;

/// The faults of a network. Probabilities are in thousandths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// The probability that a packet is lost.
    pub drop: u32,
    /// The probability that it is delivered twice.
    pub duplicate: u32,
    /// The probability that it may overtake earlier ones.
    pub reorder: u32,
    /// The minimal delay.
    pub delay: Duration,
    /// The maximal additional delay.
    pub jitter: Duration,
}

/// The counters of a network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Delivered packets.
    pub delivered: u64,
    /// Packets lost by [`Faults::drop`].
    pub dropped: u64,
    /// Packets delivered twice.
    pub duplicated: u64,
    /// Packets that could overtake others.
    pub reordered: u64,
    /// Packets lost by a cut link.
    pub cut: u64,
    /// Packets refused by a full queue.
    pub full: u64,
}

/// A network within one process. A clone is another handle.
#[derive(Clone)]
pub struct LocalNetwork {
    wire: Arc<Wire>,
    /// Ends the delivering thread with the last handle and endpoint.
    _alive: Arc<Alive>,
}

struct Alive(Arc<Wire>);

impl Drop for Alive {
    fn drop(&mut self) {
        self.0.state.lock().is_closed = true;
        self.0.wake.notify_one();
    }
}

struct Wire {
    state: Mutex<State>,
    wake: Condvar,
}

/// The addresses of a sender and a receiver.
type Link = (String, String);

struct State {
    handles: HashMap<String, TransportHandle>,
    cuts: HashSet<(Link, Lane)>,
    faults: Faults,
    traffic: Traffic,
    random: u64,
    sequence: u64,
    /// The arrival times of the packets in transit, with their keys in `packets`.
    underway: BinaryHeap<Reverse<(Instant, u64)>>,
    packets: HashMap<u64, Underway>,
    /// The number of packets in transit, and the arrival of the last one.
    queues: BTreeMap<(Link, Lane), (usize, Instant)>,
    is_closed: bool,
}

struct Underway {
    link: Link,
    lane: Lane,
    bytes: Vec<u8>,
}

impl LocalNetwork {
    /// Creates a network whose faults depend on `seed`.
    pub fn new(seed: u64) -> Self {
        let state = State {
            handles: HashMap::new(),
            cuts: HashSet::new(),
            faults: Faults::default(),
            traffic: Traffic::default(),
            random: seed,
            sequence: 0,
            underway: BinaryHeap::new(),
            packets: HashMap::new(),
            queues: BTreeMap::new(),
            is_closed: false,
        };
        let wire = Arc::new(Wire {
            state: Mutex::new(state),
            wake: Condvar::new(),
        });

        let delivery = Arc::clone(&wire);
        let thread = std::thread::Builder::new().name("local-network".to_owned());
        if let Err(e) = thread.spawn(move || delivery.deliver()) {
            log::error!("the local network has no thread and delivers nothing: {e}");
        }
        let _alive = Arc::new(Alive(Arc::clone(&wire)));
        LocalNetwork { wire, _alive }
    }

    /// Returns the transport of the node at `address`.
    pub fn endpoint(&self, address: impl Into<String>) -> Arc<dyn Transport> {
        let network = self.clone();
        let address = address.into();
        Arc::new(Endpoint { network, address })
    }

    /// Creates a host that sends and receives at the address in its options.
    ///
    /// # Errors
    /// As [`Host::new`].
    pub fn host(&self, options: HostOptions) -> Result<Host, StartError> {
        let address = options.address.clone();
        let host = Host::new(self.endpoint(&address), options)?;
        self.listen(address, host.transport_handle());
        Ok(host)
    }

    /// Delivers later packets for `address` to this handle.
    pub fn listen(&self, address: impl Into<String>, handle: TransportHandle) {
        let mut state = self.wire.state.lock();
        state.handles.insert(address.into(), handle);
    }

    /// Sets the faults for later packets.
    pub fn set_faults(&self, faults: Faults) {
        self.wire.state.lock().faults = faults;
    }

    /// Cuts the link from one address to another, in this direction.
    pub fn cut(&self, from: &str, to: &str) {
        for lane in [Lane::Messages, Lane::Snapshots] {
            self.cut_lane(from, to, lane);
        }
    }

    /// Cuts one lane of the link from one address to another.
    pub fn cut_lane(&self, from: &str, to: &str, lane: Lane) {
        let link = (from.to_owned(), to.to_owned());
        self.wire.state.lock().cuts.insert((link, lane));
    }

    /// Cuts all links of an address, in both directions.
    pub fn isolate(&self, address: &str) {
        let others: Vec<String> = self.wire.state.lock().handles.keys().cloned().collect();
        for other in others.iter().filter(|other| *other != address) {
            self.cut(address, other);
            self.cut(other, address);
        }
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.wire.state.lock().cuts.clear();
    }

    /// Returns the counters.
    pub fn traffic(&self) -> Traffic {
        self.wire.state.lock().traffic
    }
}

struct Endpoint {
    network: LocalNetwork,
    address: String,
}

impl Transport for Endpoint {
    fn send(&self, to: &str, packet: Packet) -> Result<(), SendError> {
        let lane = packet.lane();
        let link = (self.address.clone(), to.to_owned());
        let bytes = packet.encode().map_err(|e| {
            log::warn!("a packet cannot be sent: {e}");
            SendError::Full
        })?;

        let mut state = self.network.wire.state.lock();
        let sent = state.send(link, lane, bytes);
        drop(state);
        self.network.wire.wake.notify_one();
        sent
    }
}

impl State {
    /// Returns a random number less than `below`, by splitmix64.
    fn draw(&mut self, below: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % below.max(1)
    }

    fn happens(&mut self, thousandths: u32) -> bool {
        thousandths > 0 && self.draw(1000) < u64::from(thousandths)
    }

    fn send(&mut self, link: Link, lane: Lane, bytes: Vec<u8>) -> Result<(), SendError> {
        let link_and_lane = (link, lane);
        if self.cuts.contains(&link_and_lane) {
            self.traffic.cut += 1;
            return Ok(());
        }

        let (link, lane) = link_and_lane;
        if !self
            .handles
            .get(&link.1)
            .is_some_and(TransportHandle::is_open)
        {
            return Err(SendError::Unreachable);
        }

        let faults = self.faults.clone();
        if self.happens(faults.drop) {
            self.traffic.dropped += 1;
            return Ok(());
        }
        if self.happens(faults.duplicate) {
            self.traffic.duplicated += 1;
            self.enqueue(link.clone(), lane, bytes.clone(), &faults)?;
        }
        self.enqueue(link, lane, bytes, &faults)
    }

    fn enqueue(
        &mut self,
        link: Link,
        lane: Lane,
        bytes: Vec<u8>,
        faults: &Faults,
    ) -> Result<(), SendError> {
        let now = Instant::now();
        let jitter = u64::try_from(faults.jitter.as_nanos()).unwrap_or(u64::MAX);
        let jitter = Duration::from_nanos(self.draw(jitter.saturating_add(1)));
        let mut due = now + faults.delay + jitter;
        let reordered = self.happens(faults.reorder);

        let (waiting, last) = self.queues.entry((link.clone(), lane)).or_insert((0, now));
        if *waiting >= QUEUE_MAX {
            self.traffic.full += 1;
            return Err(SendError::Full);
        }
        *waiting += 1;
        if reordered {
            self.traffic.reordered += 1;
        } else {
            due = due.max(*last);
            *last = due;
        }

        self.sequence += 1;
        self.underway.push(Reverse((due, self.sequence)));
        let underway = Underway { link, lane, bytes };
        self.packets.insert(self.sequence, underway);
        Ok(())
    }

    /// Returns the next packet, or the time at which it is due.
    fn next(&mut self, now: Instant) -> Result<Underway, Option<Instant>> {
        let Some(Reverse((due, sequence))) = self.underway.peek().copied() else {
            return Err(None);
        };
        if due > now {
            return Err(Some(due));
        }

        self.underway.pop();
        let underway = self.packets.remove(&sequence).ok_or(Some(now))?;
        let queue = (underway.link.clone(), underway.lane);
        if let Some((waiting, _)) = self.queues.get_mut(&queue) {
            *waiting -= 1;
        }
        Ok(underway)
    }
}

impl Wire {
    fn deliver(&self) {
        let mut state = self.state.lock();
        while !state.is_closed {
            match state.next(Instant::now()) {
                Err(None) => self.wake.wait(&mut state),
                Err(Some(due)) => drop(self.wake.wait_until(&mut state, due)),
                Ok(Underway { link, lane, bytes }) => {
                    let handle = state.handles.get(&link.1).cloned();
                    if state.cuts.contains(&(link, lane)) {
                        state.traffic.cut += 1;
                        continue;
                    }
                    state.traffic.delivered += 1;
                    drop(state);
                    receive(handle, &bytes);
                    state = self.state.lock();
                }
            }
        }
    }
}

/// Delivers a packet. Called outside of the lock, because the receiver may send.
fn receive(handle: Option<TransportHandle>, bytes: &[u8]) {
    let Some(handle) = handle else { return };
    match handle.decode(bytes) {
        // The node logs refusals.
        Ok(packet) => drop(handle.receive(packet)),
        Err(e) => log::warn!("a packet was lost: {e}"),
    }
}
