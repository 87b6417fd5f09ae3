//! The shared state of the groups of a store: transport, threads, clock and memory limits.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;

use super::mailbox::Mailbox;
use super::worker::{Threads, catch};
use crate::model::{Budget, GroupId, NodeNumber, Result};
use crate::options::{HostOptions, NodeOptions};
use crate::protocol::{Envelope, Packet, SendError, Transport};
use crate::replica::{Input, MemoryLimits, Refusal};

/// The maximum number of snapshots that a host sends to another one at once. Further ones wait.
const STREAMS_MAX: usize = 8;
const CONTROL_THREADS: usize = 2;
const READ_THREADS: usize = 2;

/// Receives the packets of other hosts' supervisors. It must not block.
pub(crate) type RecoveryHandler = Arc<dyn Fn(Packet) + Send + Sync>;

/// Runs the nodes of any number of groups on one store, with one transport and a fixed number of
/// threads. A clone is another handle. The host lasts as long as a handle or a node.
///
/// Groups can come and go at any time: [`builder`](Host::builder) prepares a node,
/// [`Node::shutdown`](crate::Node::shutdown) stops it, and
/// [`destroy_replica`](crate::destroy_replica) deletes its data. To move a replica,
/// [join](crate::Origin::Join) the group on the new host, wait until that node is a voter, and let
/// the old node [leave](crate::Node::leave).
///
/// Invariants:
/// 1. A group runs at most once. A packet for any other group is dropped and counted, and creates
///    nothing.
/// 2. A group's task blocks its thread neither for the disk, nor for a machine, nor for a snapshot.
///    For the application's own writes to the group, see
///    [`submit_checked`](raft_rocks::Batch::submit_checked).
/// 3. An error or a panic stops only its group. A failed store stops each group at its next write,
///    and no node starts on it.
/// 4. All groups tick at the same instants, so that their heartbeats leave together.
#[derive(Clone)]
pub struct Host {
    pub(crate) state: Arc<HostState>,
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("address", &self.state.options.address)
            .finish_non_exhaustive()
    }
}

pub(crate) struct HostState {
    pub options: HostOptions,
    transport: Arc<dyn Transport>,
    pub groups: RwLock<HashMap<GroupId, Arc<Mailbox>>>,
    pub recovery: RwLock<Option<RecoveryHandler>>,
    /// Runs the tasks of the groups and of their snapshot streams.
    pub executor: Threads,
    pub apply_pool: Threads,
    pub snapshot_pool: Threads,
    /// Restores machines, which must delay neither the entries nor the snapshots of other groups.
    pub restore_pool: Threads,
    /// Stores identities and ends groups, which must not wait for snapshots.
    pub control_pool: Threads,
    /// Runs the turns in which a replica may read the disk.
    pub read_pool: Threads,
    /// The permits for snapshot streams, by the address of the receiver.
    streams: Mutex<HashMap<String, Arc<Semaphore>>>,
    pub memory: MemoryLimits,
    /// Limits the total size of the packets in all mailboxes.
    pub received: Arc<Budget>,
    pub packets_dropped: AtomicU64,
    #[cfg(feature = "metrics")]
    pub metrics: crate::metrics::Metrics,
    started: Instant,
}

/// The load of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostStatus {
    /// The groups that are starting, running or stopping, ascending.
    pub groups: Vec<GroupId>,
    /// The number of packets dropped because their group or a supervisor does not run here.
    pub packets_dropped: u64,
    /// Bytes of commands in progress.
    pub request_bytes: usize,
    /// Bytes of submitted entries that are not durable.
    pub unpersisted_bytes: usize,
}

impl Host {
    /// Creates a host with checked options.
    pub(crate) fn start(transport: Arc<dyn Transport>, options: HostOptions) -> Result<Self> {
        let state = Arc::new(HostState {
            transport,
            groups: RwLock::default(),
            recovery: RwLock::default(),
            executor: Threads::executor(options.runtime.as_ref())?,
            apply_pool: Threads::pool("raft-apply", options.apply_threads)?,
            snapshot_pool: Threads::pool("raft-snapshot", options.snapshot_threads)?,
            restore_pool: Threads::pool("raft-restore", options.snapshot_threads)?,
            control_pool: Threads::pool("raft-control", CONTROL_THREADS)?,
            read_pool: Threads::pool("raft-read", READ_THREADS)?,
            streams: Mutex::default(),
            memory: MemoryLimits::new(&options),
            received: Budget::new(options.received_bytes_max),
            packets_dropped: AtomicU64::new(0),
            #[cfg(feature = "metrics")]
            metrics: crate::metrics::Metrics::register(),
            started: Instant::now(),
            options,
        });
        Ok(Host { state })
    }

    /// Returns the options.
    pub fn options(&self) -> &HostOptions {
        &self.state.options
    }

    /// Returns the load.
    pub fn status(&self) -> HostStatus {
        let mut groups: Vec<_> = self.state.groups.read().keys().copied().collect();
        groups.sort_unstable();
        HostStatus {
            groups,
            packets_dropped: self.state.packets_dropped.load(Ordering::Relaxed),
            request_bytes: self.state.memory.requests.used(),
            unpersisted_bytes: self.state.memory.unpersisted.used(),
        }
    }

    /// Returns the number that all nodes of this host must have, if any.
    pub(crate) fn certified_number(&self) -> Option<NodeNumber> {
        self.state.transport.certified_number()
    }

    /// Sends a packet. The inner result is that of the transport; the outer error is its panic.
    pub(crate) fn send(
        &self,
        Envelope { address, packet }: Envelope,
    ) -> Result<Result<(), SendError>> {
        catch("the transport", || {
            Ok(self.state.transport.send(&address, packet))
        })
    }

    /// Sends a packet for the group with this mailbox. If the transport refuses the packet and the
    /// replica has to know that, passes a [`Refusal`] to the mailbox, and returns it too.
    pub(crate) fn send_for(&self, mailbox: &Mailbox, envelope: Envelope) -> Option<Refusal> {
        // Some packets need no refusal, because their receiver asks again or has a timeout.
        let refusal_if_full = Refusal::at_full_queue(&envelope.packet);
        let refusal_if_unreachable = Refusal::of(&envelope.packet);

        let refusal = match self.send(envelope) {
            Ok(Ok(())) => return None,
            Ok(Err(SendError::Full)) => refusal_if_full?,
            Ok(Err(SendError::Unreachable)) => refusal_if_unreachable?,
            Err(panic) => {
                mailbox.close(panic);
                return None;
            }
        };
        mailbox.input(Input::Refused(refusal));
        Some(refusal)
    }

    /// Returns the semaphore that limits the snapshot streams to this address.
    pub(crate) fn stream_permits(&self, address: &str) -> Arc<Semaphore> {
        let mut streams = self.state.streams.lock();
        // Forget the semaphores that no stream holds or waits for.
        streams.retain(|_, permits| Arc::strong_count(permits) > 1);

        let permits = streams
            .entry(address.to_owned())
            .or_insert_with(|| Arc::new(Semaphore::new(STREAMS_MAX)));
        Arc::clone(permits)
    }

    /// Waits until the entries that are not durable yet fit into the host's limit again.
    pub(crate) async fn wait_for_write_capacity(&self) {
        self.state.memory.unpersisted.wait_for_capacity().await;
    }

    #[cfg(feature = "metrics")]
    pub(crate) fn metrics(&self) -> &crate::metrics::Metrics {
        &self.state.metrics
    }

    /// Returns the first tick after `now`.
    pub(crate) fn tick_after(&self, now: Instant) -> Instant {
        let tick = self.state.options.tick;
        let uptime = now.saturating_duration_since(self.state.started);
        let nanos_since_tick = uptime.as_nanos() % tick.as_nanos();
        now + (tick - Duration::from_nanos(nanos_since_tick as u64))
    }

    /// Reserves a group and gives it a mailbox. Returns `None` if the group is already in use.
    pub(crate) fn register(
        &self,
        group: GroupId,
        incarnation: u64,
        options: NodeOptions,
    ) -> Option<Registration> {
        let mailbox = Arc::new(Mailbox::new(options.requests_max));
        match self.state.groups.write().entry(group) {
            Entry::Occupied(_) => return None,
            Entry::Vacant(slot) => slot.insert(Arc::clone(&mailbox)),
        };

        Some(Registration {
            host: self.clone(),
            group,
            incarnation,
            options,
            mailbox,
            listed: BTreeSet::new(),
        })
    }
}

/// The exclusive right to run a group on a host. Dropping it reports that the group has finished.
pub(crate) struct Registration {
    pub host: Host,
    pub group: GroupId,
    /// A random number per start.
    pub incarnation: u64,
    pub options: NodeOptions,
    pub mailbox: Arc<Mailbox>,
    /// The addresses at which the origin of a restarted node expects its cluster.
    pub listed: BTreeSet<String>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.host.state.groups.write().remove(&self.group);

        // The lock keeps a thread from missing the signal between its check and its wait.
        let _guard = self.mailbox.finished_lock.lock();
        self.mailbox.finished.send_replace(true);
        self.mailbox.finished_signal.notify_all();
    }
}

/// Returns the time of a clock that counts pauses of the process and sleep of the machine, where
/// the system has one.
pub(crate) fn clock() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    if let Ok(time) = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME) {
        return time.into();
    }

    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    START.get_or_init(Instant::now).elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Nowhere;

    impl Transport for Nowhere {
        fn send(&self, _: &str, _: Packet) -> Result<(), SendError> {
            Err(SendError::Unreachable)
        }
    }

    #[test]
    fn missed_ticks_are_skipped() {
        let host = Host::start(Arc::new(Nowhere), HostOptions::new("a")).unwrap();
        let at = |ms| host.state.started + Duration::from_millis(ms);

        // By default, a host ticks every 100 ms.
        let ticks = [0, 30, 100, 1030].map(|now| host.tick_after(at(now)));
        assert_eq!(ticks, [100, 100, 200, 1100].map(at));
    }
}
