//! Hosts with several groups.

mod catching_up;
mod stalls;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::ThreadId;

use parking_lot::Mutex;
use raft::eraftpb::MessageType;
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_cluster_testkit::LocalNetwork;
use raft_rocks_driver::{
    BatchMachine, Builder, Command, Consistency, Error, GroupId, Host, HostOptions, JoinOptions,
    Lane, Node, NodeId, NodeOptions, Origin, Packet, RequestError, SendError, SnapshotSource,
    StartError, Transport, Writes, destroy_replica,
};
use raft_rocks_testkit::{scratch, until_blocking};
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::cluster::{
    CLUSTER_ID, DEADLINE, TICK, address, retried, seed, status_when, unsynced, until,
};
use crate::machines::{FAMILY, Journal, PANIC};
use crate::slow_store::SlowStore;

/// A timeout in ticks that no test reaches.
const ENDLESS_TICKS: u64 = 100_000;

/// Awaits a future, and fails after the deadline. Requests of these tests may have no timeout of
/// their own.
async fn within_deadline<T>(what: &str, future: impl Future<Output = T>) -> T {
    let result = tokio::time::timeout(DEADLINE, future).await;
    result.unwrap_or_else(|_| panic!("timed out after {DEADLINE:?}: {what}"))
}

/// Blocks threads until it is opened.
#[derive(Clone, Default)]
struct Gate {
    waiting: Arc<Mutex<Vec<mpsc::Sender<()>>>>,
    is_closed: Arc<AtomicBool>,
}

impl Gate {
    fn pass(&self) {
        let (sender, opened) = mpsc::channel();
        {
            let mut waiting = self.waiting.lock();
            if !self.is_closed.load(Ordering::SeqCst) {
                return;
            }
            waiting.push(sender);
        }
        let _ = opened.recv_timeout(2 * DEADLINE);
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }

    fn open(&self) {
        let mut waiting = self.waiting.lock();
        self.is_closed.store(false, Ordering::SeqCst);
        waiting.clear();
    }

    /// Waits until this many threads are blocked.
    async fn holds(&self, threads: usize) {
        until("blocked threads", || async {
            (self.waiting.lock().len() == threads).then_some(())
        })
        .await;
    }
}

/// A journal that waits at a gate for the command "block", in snapshots after the command "large",
/// and in restores of the command "slow".
#[derive(Clone, Default)]
struct Gated {
    journal: Journal,
    gate: Gate,
    threads: Arc<Mutex<HashSet<ThreadId>>>,
    /// The number of commands in each batch.
    batches: Arc<Mutex<Vec<usize>>>,
}

impl BatchMachine for Gated {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        self.threads.lock().insert(std::thread::current().id());
        self.batches.lock().push(commands.len());
        if commands.iter().any(|command| command.data == b"block") {
            self.gate.pass();
        }
        self.journal.apply_batch(commands, writes)
    }

    fn snapshot_source(&self, index: u64) -> io::Result<SnapshotSource> {
        let is_large = self
            .journal
            .commands
            .iter()
            .any(|command| command == b"large");
        let source = self.journal.snapshot_source(index)?;
        let gate = is_large.then(|| self.gate.clone());
        Ok(Box::new(move |out| {
            gate.inspect(Gate::pass);
            source(out)
        }))
    }

    fn restore_from(&mut self, index: u64, source: &mut dyn io::Read) -> io::Result<()> {
        self.journal.restore_from(index, source)?;
        if self
            .journal
            .commands
            .iter()
            .any(|command| command == b"slow")
        {
            self.gate.pass();
        }
        Ok(())
    }
}

/// The groups that have sent a part of a snapshot stream, by the address of the receiver.
type Streams = Arc<Mutex<BTreeMap<String, BTreeSet<u64>>>>;

/// Counts heartbeats by group, and records snapshot streams.
struct Counting {
    inner: Arc<dyn Transport>,
    heartbeats: Arc<Mutex<BTreeMap<u64, u64>>>,
    streams: Streams,
}

impl Transport for Counting {
    fn send(&self, address: &str, packet: Packet) -> Result<(), SendError> {
        let mut types = packet
            .raft_messages()
            .iter()
            .map(|message| message.get_msg_type());
        if types.any(|kind| kind == MessageType::MsgHeartbeat) {
            *self.heartbeats.lock().entry(packet.group.0).or_default() += 1;
        }
        if packet.lane() == Lane::Snapshots {
            let mut streams = self.streams.lock();
            streams
                .entry(address.to_owned())
                .or_default()
                .insert(packet.group.0);
        }
        self.inner.send(address, packet)
    }
}

struct Hosts {
    /// By host and group.
    nodes: BTreeMap<(u64, u64), Node<Gated>>,
    hosts: BTreeMap<u64, (Host, RaftStore)>,
    network: LocalNetwork,
    heartbeats: Arc<Mutex<BTreeMap<u64, u64>>>,
    streams: Streams,
    machine: Gated,
    /// Blocks the writing thread of a store, or reads.
    disk: Gate,
    options: NodeOptions,
    _dir: TempDir,
}

/// The nodes and stores of a failed test wait for their blocked threads.
impl Drop for Hosts {
    fn drop(&mut self) {
        self.machine.gate.open();
        self.disk.open();
    }
}

impl Hosts {
    fn new(count: u64, adapt: fn(&mut HostOptions, &mut StoreOptions)) -> Self {
        let dir = scratch().unwrap();
        let network = LocalNetwork::new(seed());
        let heartbeats = Arc::default();
        let streams = Streams::default();

        let start = |id| {
            let mut options = HostOptions::new(address(id));
            let mut store = unsynced();
            options.tick = TICK;
            adapt(&mut options, &mut store);
            let transport = Counting {
                inner: network.endpoint(address(id)),
                heartbeats: Arc::clone(&heartbeats),
                streams: Arc::clone(&streams),
            };
            let host = Host::new(Arc::new(transport), options).unwrap();
            network.listen(address(id), host.transport_handle());
            let store = RaftStore::open_or_create(dir.path().join(address(id)), store).unwrap();
            (id, (host, store))
        };

        Hosts {
            nodes: BTreeMap::new(),
            hosts: (1..=count).map(start).collect(),
            heartbeats,
            streams,
            network,
            machine: Gated::default(),
            disk: Gate::default(),
            options: NodeOptions::default(),
            _dir: dir,
        }
    }

    fn builder(
        &self,
        host: u64,
        group: u64,
    ) -> Result<Builder<RaftMachineStorage, Gated>, StartError> {
        let (host, store) = &self.hosts[&host];
        host.builder(
            store.group(group).unwrap(),
            self.machine.clone(),
            self.options.clone(),
        )
    }

    /// Prepares a node whose reads from the disk wait while `disk` is closed.
    fn builder_with_gated_reads(&self, host: u64, group: u64) -> Builder<SlowStore, Gated> {
        let (host, store) = &self.hosts[&host];
        let gate = self.disk.clone();
        let mut store = SlowStore::new(store.group(group).unwrap());
        store.before_read = Arc::new(move || gate.pass());
        host.builder(store, self.machine.clone(), self.options.clone())
            .unwrap()
    }

    /// Creates a group on these hosts. All groups have the same cluster id and node ids.
    async fn create_group(&mut self, group: u64, hosts: &[u64]) {
        let builders = Vec::from_iter(
            hosts
                .iter()
                .map(|host| (*host, self.builder(*host, group).unwrap())),
        );
        let members = Vec::from_iter(
            builders
                .iter()
                .map(|(id, builder)| builder.node_info(*id).unwrap()),
        );
        for (id, builder) in builders {
            let node = builder
                .start(Origin::BootstrapWith {
                    id: NodeId(id),
                    cluster_id: CLUSTER_ID,
                    members: members.clone(),
                })
                .await
                .unwrap();
            self.nodes.insert((id, group), node);
        }
    }

    fn node(&self, host: u64, group: u64) -> Node<Gated> {
        self.nodes[&(host, group)].clone()
    }

    /// Applies a command once, whatever elections a busy machine causes.
    async fn propose(&self, host: u64, group: u64, command: &str) {
        let node = self.node(host, group);
        let session = retried("a session", || {
            within_deadline("a session", node.open_session())
        })
        .await;
        until("a proposal", || async {
            within_deadline("a proposal", node.propose_in(session, command))
                .await
                .ok()
        })
        .await;
    }

    /// Stalls all writes and syncs of a store until `disk` is opened.
    async fn stall_disk(&self, host: u64) {
        let gate = self.disk.clone();
        let unused = self.hosts[&host].1.group(99).unwrap();
        gate.close();
        // The store calls this on its only writing thread.
        let on_written = move |_| gate.pass();
        unused
            .batch()
            .put_metadata("a", "b")
            .submit(on_written)
            .unwrap();
        self.disk.holds(1).await;
    }

    /// Waits until each of these groups has sent further heartbeats.
    async fn heartbeats_of(&self, groups: Range<u64>) {
        self.heartbeats.lock().clear();
        until("heartbeats", || async {
            let heartbeats = self.heartbeats.lock();
            groups
                .clone()
                .all(|group| heartbeats.get(&group) >= Some(&20))
                .then_some(())
        })
        .await;
    }

    async fn commands(&self, host: u64, group: u64) -> Vec<String> {
        let node = self.node(host, group);
        let read = || {
            node.query(Consistency::Linearizable, |machine| {
                machine.journal.commands.clone()
            })
        };
        Vec::from_iter(
            retried("a read", read)
                .await
                .into_iter()
                .map(|command| String::from_utf8(command).unwrap()),
        )
    }

    /// Adds a permanent learner to a group of host 1.
    async fn add_learner(&mut self, host: u64, group: u64) {
        let mut learner = JoinOptions::default();
        learner.promote = false;
        let joining = self
            .builder(host, group)
            .unwrap()
            .start(Origin::Join(vec![address(1)], learner));
        self.nodes.insert((host, group), joining.await.unwrap());
    }

    /// Moves the replica of a group to another host.
    async fn move_replica(&mut self, group: u64, from: u64, to: u64) {
        let joining = self
            .builder(to, group)
            .unwrap()
            .start(Origin::Join(vec![address(from)], JoinOptions::default()));
        let new = joining.await.unwrap();
        status_when(&new, "a voter", |status| {
            status.raft.conf_state.get_voters().contains(&new.id().0)
        })
        .await;
        self.nodes.insert((to, group), new);
        let old = self.nodes.remove(&(from, group)).unwrap();
        until("the removal", || async { old.leave().await.ok() }).await;
        old.shutdown().await;
        destroy_replica(self.hosts[&from].1.group(group).unwrap(), |_| Ok(())).unwrap();
    }
}

#[tokio::test]
async fn groups_share_the_threads_but_not_their_commands() {
    const GROUPS: u64 = 40;
    let mut hosts = Hosts::new(3, |options, _| {
        options.apply_threads = 2;
        options.tick = 5 * TICK;
    });
    for group in 0..GROUPS {
        hosts.create_group(group, &[1, 2, 3]).await;
    }

    for group in 0..GROUPS {
        hosts
            .propose(group % 3 + 1, group, &group.to_string())
            .await;
    }

    for (host, group) in hosts.nodes.keys() {
        assert_eq!(hosts.commands(*host, *group).await, [group.to_string()]);
    }
    assert!(hosts.machine.threads.lock().len() <= 3 * 2);
    assert_eq!(hosts.hosts[&1].0.status().groups, Vec::from_iter(0..GROUPS));
    assert!(matches!(
        hosts.builder(1, 7),
        Err(StartError::GroupInUse(GroupId(7)))
    ));
}

/// The machines of groups 0 to 2 block, and that of group 3 panics. Group 4 must keep working.
#[tokio::test]
async fn blocked_machines_and_a_panic_do_not_stop_other_groups() {
    let mut hosts = Hosts::new(1, |options, _| {
        options.request_bytes_max = 400_000;
    });
    hosts.options.peer.request_ticks = ENDLESS_TICKS;
    for group in 0..5 {
        hosts.create_group(group, &[1]).await;
    }

    hosts.machine.gate.close();
    let mut waiting = JoinSet::new();
    for group in 0..3 {
        hosts.propose(1, group, "first").await;
        let node = hosts.node(1, group);
        waiting.spawn(async move { node.propose("block").await });
        hosts.machine.gate.holds(group as usize + 1).await;

        // The group takes all the memory that it can get.
        let mut flood = JoinSet::new();
        for node in vec![hosts.node(1, group); 50] {
            flood.spawn(async move { node.propose(vec![b'x'; 10_000]).await });
        }
        let refused = within_deadline("a refusal", flood.join_next()).await;
        assert_eq!(refused.unwrap().unwrap(), Err(RequestError::Busy));
        flood.detach_all();
    }

    let panicking = hosts.node(1, 3);
    hosts.propose(1, 3, "first").await;
    assert_eq!(
        within_deadline("the panic", panicking.propose(PANIC)).await,
        Err(RequestError::OutcomeUnknown)
    );
    assert!(panicking.stopped().await.machine_error().is_some());

    hosts.propose(1, 4, &"y".repeat(90_000)).await;
    assert_eq!(hosts.commands(1, 4).await.len(), 1);
    assert_eq!(hosts.hosts[&1].0.status().groups, [0, 1, 2, 4]);
    hosts.machine.gate.open();
    let results = within_deadline("the blocked proposals", waiting.join_all()).await;
    assert!(results.iter().all(Result::is_ok));
}

/// Regression: four groups took all memory for commands, until their requests expired.
#[tokio::test]
async fn groups_without_a_quorum_leave_memory_for_others() {
    const STUCK: u64 = 8;
    let mut hosts = Hosts::new(2, |options, _| options.request_bytes_max = 400_000);
    hosts.options.peer.election_ticks = 100;
    hosts.options.peer.request_ticks = ENDLESS_TICKS;
    for group in 0..STUCK {
        hosts.create_group(group, &[1, 2]).await;
    }
    hosts.create_group(STUCK, &[1]).await;
    hosts.propose(1, STUCK, "first").await;

    for group in 0..STUCK {
        let node = hosts.node(1, group);
        retried("a transfer", || node.transfer_leader(1)).await;
        hosts.node(2, group).halt().await;
        let mut flood = JoinSet::new();
        for node in vec![node; 50] {
            flood.spawn(async move { node.propose(vec![b'x'; 5_000]).await });
        }
        let refused = within_deadline("a refusal", flood.join_next()).await;
        assert!(refused.unwrap().unwrap().unwrap_err().is_retryable());
        flood.detach_all();
    }

    hosts
        .node(1, STUCK)
        .propose(vec![b'y'; 20_000])
        .await
        .unwrap();
}

/// The snapshots of groups 0 to 2 block their threads, while group 3 moves to another host.
#[tokio::test]
async fn large_snapshots_do_not_stop_other_groups() {
    let mut hosts = Hosts::new(2, |_, _| {});
    for group in 0..4 {
        hosts.create_group(group, &[1]).await;
    }

    hosts.machine.gate.close();
    for group in 0..3 {
        hosts.propose(1, group, "large").await;
        hosts.node(1, group).snapshot_now();
    }
    hosts.machine.gate.holds(3).await;

    // The new member needs a snapshot.
    hosts.propose(1, 3, "small").await;
    hosts.move_replica(3, 1, 2).await;
    assert_eq!(hosts.commands(2, 3).await, ["small"]);
    hosts.propose(1, 0, "meanwhile").await;
    hosts.machine.gate.open();
}

#[tokio::test]
async fn snapshot_streams_are_limited_per_receiving_host() {
    const STREAMS_MAX: usize = 8;
    const GROUPS: u64 = STREAMS_MAX as u64 + 2;
    let mut hosts = Hosts::new(3, |_, _| {});
    // A stream that fails would free its place.
    hosts.options.snapshot_timeout = 2 * DEADLINE;
    hosts
        .network
        .cut_lane(&address(2), &address(1), Lane::Snapshots);
    for group in 0..=GROUPS {
        hosts.create_group(group, &[1]).await;
    }

    for group in 0..GROUPS {
        hosts.propose(1, group, "first").await;
        hosts.add_learner(2, group).await;
        status_when(&hosts.node(1, group), "a pending snapshot", |status| {
            status
                .raft
                .progress
                .iter()
                .any(|follower| follower.pending_snapshot > 0)
        })
        .await;
    }
    let streams = Arc::clone(&hosts.streams);
    let begun = || streams.lock().get(&address(2)).map_or(0, BTreeSet::len);
    until("the streams", || async {
        (begun() >= STREAMS_MAX).then_some(())
    })
    .await;

    hosts.propose(1, GROUPS, "other").await;
    hosts.add_learner(3, GROUPS).await;
    assert_eq!(hosts.commands(3, GROUPS).await, ["other"]);
    assert_eq!(begun(), STREAMS_MAX);

    hosts.network.heal();
    for group in 0..GROUPS {
        assert_eq!(hosts.commands(2, group).await, ["first"]);
    }
}

/// Regression: the streams kept their places until their timeout, so no other group could send a
/// snapshot to that host.
#[tokio::test]
async fn snapshot_streams_to_removed_members_end() {
    const STREAMS_MAX: u64 = 8;
    let mut hosts = Hosts::new(2, |_, _| {});
    hosts.options.snapshot_timeout = 2 * DEADLINE;
    hosts
        .network
        .cut_lane(&address(1), &address(2), Lane::Snapshots);
    for group in 0..=STREAMS_MAX {
        hosts.create_group(group, &[1]).await;
        hosts.propose(1, group, "first").await;
    }

    for group in 0..STREAMS_MAX {
        hosts.add_learner(2, group).await;
        let streams = Arc::clone(&hosts.streams);
        let has_begun = || {
            streams
                .lock()
                .get(&address(2))?
                .contains(&group)
                .then_some(())
        };
        until("the stream", || async { has_begun() }).await;
        let node = hosts.node(1, group);
        let learner = hosts.nodes.remove(&(2, group)).unwrap();
        learner.halt().await;
        retried("the removal", || node.remove(learner.id())).await;
    }

    hosts.network.heal();
    hosts.add_learner(2, STREAMS_MAX).await;
    assert_eq!(hosts.commands(2, STREAMS_MAX).await, ["first"]);
}

#[tokio::test]
async fn replica_moves_to_another_host_and_back_as_a_new_member() {
    let mut hosts = Hosts::new(4, |_, _| {});
    for group in 0..2 {
        hosts.create_group(group, &[1, 2, 3]).await;
    }
    hosts.propose(1, 1, "before").await;

    hosts.move_replica(1, 1, 4).await;
    assert_eq!(hosts.hosts[&1].1.groups().unwrap(), [0]);
    hosts.propose(4, 1, "moved").await;

    hosts.move_replica(1, 4, 1).await;
    assert_eq!(hosts.node(1, 1).id(), 5);
    assert_eq!(hosts.commands(1, 1).await, ["before", "moved"]);
    hosts.propose(1, 0, "other").await;
    assert_eq!(hosts.commands(2, 0).await, ["other"]);
}

#[tokio::test]
async fn packets_for_a_destroyed_group_are_counted_and_create_nothing() {
    let mut hosts = Hosts::new(3, |_, _| {});
    for group in 0..2 {
        hosts.create_group(group, &[1, 2, 3]).await;
    }
    hosts.propose(3, 1, "before").await;

    hosts.nodes.remove(&(3, 1)).unwrap().halt().await;
    let (host, store) = &hosts.hosts[&3];
    destroy_replica(store.group(1).unwrap(), |_| Ok(())).unwrap();

    let before = host.status().packets_dropped;
    hosts.propose(1, 1, "after").await;
    until("dropped packets", || async {
        (host.status().packets_dropped > before + 5).then_some(())
    })
    .await;
    assert_eq!(
        (host.status().groups, store.groups().unwrap()),
        (vec![GroupId(0)], vec![0])
    );
    hosts.propose(3, 0, "other").await;
}

/// Regression: a follower with syncs of 20 to 200 ms fell thousands of entries behind: it applied
/// each small batch with a separate write, which waited for a sync.
#[tokio::test]
async fn waiting_entries_are_applied_together() {
    let mut hosts = Hosts::new(1, |_, _| {});
    hosts.options.peer.request_ticks = ENDLESS_TICKS;
    hosts.create_group(0, &[1]).await;
    hosts.propose(1, 0, "first").await;

    hosts.machine.gate.close();
    let node = hosts.node(1, 0);
    let mut committed = JoinSet::new();
    for command in ["block", "a", "b", "c"] {
        let before = node.status().await.unwrap().raft.commit;
        let proposer = node.clone();
        committed.spawn(async move { proposer.propose(command).await });
        status_when(&node, "the commit", |status| status.raft.commit > before).await;
        hosts.machine.gate.holds(1).await;
    }

    hosts.machine.gate.open();
    within_deadline("the proposals", committed.join_all()).await;
    assert_eq!(*hosts.machine.batches.lock(), [1, 1, 3]);
}

/// Regression: the request was dropped, and its client had an unknown outcome after ten seconds.
#[tokio::test]
async fn forwarded_commands_beyond_the_limit_of_received_bytes_are_refused() {
    // The leader's task cannot take its packets while this test has the thread.
    let mut hosts = Hosts::new(2, |options, _| {
        options.received_bytes_max = 1000;
        options.runtime = (options.address == address(1)).then(tokio::runtime::Handle::current);
    });
    hosts.options.peer.election_ticks = 1000;
    hosts.create_group(0, &[1]).await;
    hosts.node(1, 0).campaign();
    hosts.add_learner(2, 0).await;
    hosts.commands(2, 0).await;

    let node = hosts.node(2, 0);
    let sent = hosts.network.traffic().delivered;
    let proposals = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        runtime.block_on(async {
            let propose = |node: Node<Gated>| async move { node.propose(vec![b'x'; 800]).await };
            JoinSet::from_iter(vec![node; 10].into_iter().map(propose))
                .join_all()
                .await
        })
    });

    // A heartbeat and its response may be among them, and the last one may be on its way into the
    // mailbox.
    until_blocking("the requests", || {
        (hosts.network.traffic().delivered >= sent + 10).then_some(())
    });
    let results = tokio::task::spawn_blocking(|| proposals.join().unwrap())
        .await
        .unwrap();

    let is_busy = |result: &Result<_, _>| *result == Err(RequestError::Busy);
    assert!(results.iter().any(is_busy), "{results:?}");
    assert!(
        results
            .iter()
            .all(|result| result.is_ok() || is_busy(result)),
        "{results:?}"
    );
    let applied = results.iter().filter(|result| result.is_ok()).count();
    assert_eq!(hosts.commands(1, 0).await.len(), applied);

    // A drop on the node's own runtime does not wait, and RocksDB aborts a process that exits
    // during a close.
    hosts.node(1, 0).halt().await;
}

#[test]
fn node_stops_and_frees_its_group_when_the_runtime_ends() {
    let new = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .unwrap()
    };
    let runtime = new();
    let dir = scratch().unwrap();
    let mut options = HostOptions::new("a");
    options.runtime = Some(runtime.handle().clone());
    let host = LocalNetwork::new(0).host(options).unwrap();
    let store = RaftMachineStorage::open_or_create(&dir, unsynced()).unwrap();
    let builder = host.builder(store, Journal::default(), NodeOptions::default());
    let start = builder.unwrap().start(Origin::Bootstrap(NodeId(1)));
    let node = new().block_on(start).unwrap();

    drop(runtime);
    assert!(matches!(
        *new().block_on(node.stopped()),
        Error::RuntimeEnded
    ));

    let host = LocalNetwork::new(0).host(HostOptions::new("a")).unwrap();
    let store = RaftMachineStorage::open_or_create(&dir, unsynced()).unwrap();
    let builder = host.builder(store, Journal::default(), NodeOptions::default());
    let node = new()
        .block_on(builder.unwrap().start(Origin::Existing))
        .unwrap();
    new().block_on(node.status()).unwrap();
}
