//! Large states and slow links. With `RAFT_ROCKS_FULL_SIZE=true`, the tests use real sizes and
//! default options.

use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use raft_rocks::StoreOptions;
use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks_cluster_testkit::MemoryLog;
use raft_rocks_driver::core::LogStore;
use raft_rocks_driver::{
    Consistency, JoinOptions, Node, NodeId, Origin, Packet, SendError, Transport, store_options,
};
use raft_rocks_testkit::environment::var;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::cluster::{
    Cluster, Options, address, node_options, prepare, retried, status_when, until,
};
use crate::machines::pause;

const MIB: u64 = 1 << 20;
/// 100 Mbit/s, in bytes per second.
const FAST_LINK: u64 = 100_000_000 / 8;

fn is_full_size() -> bool {
    var("RAFT_ROCKS_FULL_SIZE").unwrap_or(false)
}

/// A state of a fixed size, which counts its snapshots and restores.
#[derive(Default)]
struct Ballast {
    bytes: u64,
    snapshots: AtomicU64,
    restores: u64,
}

impl StateMachine for Ballast {
    type Output = Vec<u8>;

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        Ok(Vec::new())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        self.snapshots.fetch_add(1, SeqCst);
        io::copy(&mut io::repeat(7).take(self.bytes), out)?;
        Ok(())
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        self.restores += 1;
        self.bytes = io::copy(snapshot, &mut io::sink())?;
        Ok(())
    }
}

/// The link from the leader to node 2, with a bandwidth and an unbounded queue. As in the gRPC
/// transport, urgent packets overtake the queue.
struct Link {
    direct: Arc<dyn Transport>,
    queue: mpsc::Sender<Packet>,
    queued_bytes: AtomicU64,
    /// The messages with entries.
    appends: AtomicU64,
}

impl Link {
    fn new(direct: Arc<dyn Transport>, bytes_per_second: u64) -> Self {
        let (queue, packets) = mpsc::channel::<Packet>();
        let out = Arc::clone(&direct);
        std::thread::spawn(move || {
            for packet in packets {
                pause(Duration::from_micros(
                    packet.bytes() as u64 * 1_000_000 / bytes_per_second,
                ));
                let _ = out.send(&address(2), packet);
            }
        });
        Link {
            direct,
            queue,
            queued_bytes: 0.into(),
            appends: 0.into(),
        }
    }
}

impl Transport for Link {
    fn send(&self, to: &str, packet: Packet) -> Result<(), SendError> {
        if packet.is_urgent() || to != address(2) {
            return self.direct.send(to, packet);
        }

        let appends = packet
            .raft_messages()
            .iter()
            .filter(|message| !message.entries.is_empty());
        self.appends.fetch_add(appends.count() as u64, SeqCst);
        self.queued_bytes.fetch_add(packet.bytes() as u64, SeqCst);
        self.queue.send(packet).map_err(|_| SendError::Unreachable)
    }
}

fn options(id: u64) -> Options {
    if is_full_size() {
        return Options::new(&address(id));
    }
    // An election on a busy machine would move the leader away from the link.
    let mut options = node_options(id);
    options.peer.election_ticks = 50;
    options.peer.request_ticks = 1000;
    options
}

/// Node 1, which has created a cluster and leads it.
struct Group {
    leader: Node<Ballast>,
    link: Arc<Link>,
    cluster: Cluster,
}

impl Group {
    async fn new(state_bytes: u64, bytes_per_second: u64, options: Options) -> Self {
        let mut cluster = Cluster::empty();
        if is_full_size() {
            cluster.store_options = store_options(StoreOptions::default());
        }
        let link = Arc::new(Link::new(
            cluster.network.endpoint(address(1)),
            bytes_per_second,
        ));
        let machine = Ballast {
            bytes: state_bytes,
            ..Ballast::default()
        };

        let builder = prepare(cluster.store(1), machine, link.clone(), options).unwrap();
        cluster
            .network
            .listen(address(1), builder.host().transport_handle());
        let leader = builder.start(Origin::Bootstrap(NodeId(1))).await.unwrap();
        retried("a proposal", || leader.propose("first")).await;
        Group {
            leader,
            link,
            cluster,
        }
    }

    /// Starts a new learner, or restarts a member.
    async fn start(&self, id: u64, store: impl LogStore) -> Node<Ballast> {
        let Options { host, node } = options(id);
        let mut join = JoinOptions::default();
        join.id = Some(NodeId(id));
        join.promote = false;

        let host = self.cluster.network.host(host).unwrap();
        let builder = host.builder(store, Ballast::default(), node).unwrap();
        builder
            .start(Origin::Join(vec![address(1)], join))
            .await
            .unwrap()
    }

    async fn add_voter(&self, id: u64, store: impl LogStore) -> Node<Ballast> {
        let node = self.start(id, store).await;
        retried("a promotion", || self.leader.promote(id)).await;
        node
    }

    /// Reads up to 1,000 times per second, until the result is dropped.
    fn keep_reading(&self) -> JoinSet<()> {
        let leader = self.leader.clone();
        JoinSet::from_iter([async move {
            let mut clock = interval(Duration::from_millis(1));
            loop {
                clock.tick().await;
                let _ = leader.read(Consistency::Linearizable).await;
            }
        }])
    }

    async fn until_caught_up(&self, node: &Node<Ballast>) {
        let last = self.leader.status().await.unwrap().raft.last_index;
        status_when(node, "all entries", |status| status.raft.applied >= last).await;
    }
}

async fn write_at_once(leader: &Node<Ballast>, commands: u64, bytes: usize) {
    let mut writes = JoinSet::new();
    for _ in 0..commands {
        let leader = leader.clone();
        writes.spawn(async move { leader.propose(vec![1; bytes]).await.unwrap() });
    }
    writes.join_all().await;
}

#[tokio::test]
async fn learner_under_load_gets_one_snapshot_and_is_promoted_only_after_it() {
    let mut options = options(1);
    let mut state_bytes = 32 * MIB;
    if !is_full_size() {
        state_bytes = 8 * MIB;
        options.log.snapshot_entries = Some(1000);
        options.log.kept_entries = 100;
    }
    let group = Group::new(state_bytes, 4 * MIB, options).await;
    let leader = group.leader.clone();
    let _load = JoinSet::from_iter([async move {
        let mut clock = interval(Duration::from_millis(10));
        clock.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            clock.tick().await;
            write_at_once(&leader, 30, 100).await;
        }
    }]);

    let learner = group.add_voter(2, group.cluster.store(2)).await;

    let last_index = learner.status().await.unwrap().raft.last_index;
    assert!(last_index > 0, "the new voter has no log");
    group.until_caught_up(&learner).await;
    let restores = learner
        .query(Consistency::Stale, |state| state.restores)
        .await
        .unwrap();
    let sent = group.link.queued_bytes.load(SeqCst) / MIB;
    println!("promoted at index {last_index}: {restores} snapshots, {sent} MiB sent");
    assert_eq!(restores, 1);
}

#[tokio::test]
async fn snapshots_add_few_bytes_to_each_command() {
    let state_bytes = if is_full_size() { 100 * MIB } else { 8 * MIB };
    let group = Group::new(state_bytes, FAST_LINK, options(1)).await;
    // A burst has 100,000 bytes, so the commands add up to about 1.4 times the state.
    let bursts = state_bytes / 70_000;

    for _ in 0..bursts {
        write_at_once(&group.leader, 1000, 100).await;
    }

    // The first snapshot is that of the bootstrap.
    let count = |state: &Ballast| state.snapshots.load(SeqCst) - 1;
    let snapshots = group.leader.query(Consistency::Stale, count).await.unwrap();
    let per_command = snapshots * state_bytes / (bursts * 1000);
    println!("{bursts},000 commands: {snapshots} snapshots, {per_command} of their bytes for each");
    assert!((1..=200).contains(&per_command));
}

#[tokio::test]
async fn reads_do_not_multiply_the_bytes_for_a_lagging_follower() {
    let group = Group::new(0, FAST_LINK, options(1)).await;
    let _other = group.add_voter(3, group.cluster.store(3)).await;
    let mut follower = group.add_voter(2, group.cluster.store(2)).await;

    let mut sent = Vec::new();
    for has_reads in [false, true] {
        follower.halt().await;
        for _ in 0..500 {
            write_at_once(&group.leader, 1, 10_000).await;
        }

        group.link.queued_bytes.store(0, SeqCst);
        let _reads = has_reads.then(|| group.keep_reading());
        follower = group.start(2, group.cluster.store(2)).await;
        group.until_caught_up(&follower).await;
        sent.push(group.link.queued_bytes.load(SeqCst));
    }

    println!("bytes for 5 MB, without and with reads: {sent:?}");
    assert!(sent[1] <= 3 * sent[0]);
}

/// Each read causes a heartbeat, and the response to each heartbeat could release entries.
///
/// Regression: each response released an entry that the leader had to fetch from its disk. The
/// test writes so many entries that some are still unsent when it begins to count.
#[tokio::test]
async fn full_follower_gets_one_append_per_election_timeout() {
    let options = options(1);
    let timeout = options.host.tick * options.peer.election_ticks as u32;
    let group = Group::new(0, FAST_LINK, options).await;
    let log = MemoryLog::new([2; 16]);
    let _other = group.add_voter(3, group.cluster.store(3)).await;
    let follower = group.add_voter(2, log.clone()).await;

    log.set_capacity(Some(0));
    write_at_once(&group.leader, 150, 33_000).await;
    status_when(&follower, "a full disk", |status| status.raft.storage_full).await;

    for has_reads in [false, true] {
        let _reads = has_reads.then(|| group.keep_reading());
        let begun = Instant::now();
        group.link.appends.store(0, SeqCst);
        until("three timeouts", async || {
            (begun.elapsed() > 3 * timeout).then_some(())
        })
        .await;

        // A slow machine only raises this bound. Both ends may cut a timeout.
        let appends = group.link.appends.load(SeqCst);
        let timeouts = begun.elapsed().div_duration_f64(timeout) as u64;
        println!("reads: {has_reads}; {appends} appends in {timeouts} election timeouts");
        assert!(appends <= timeouts + 2);
    }
}
