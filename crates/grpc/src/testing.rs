//! A cluster in one process, for the tests of a service (feature `testing`).
//!
//! The nodes are real: they have stores in a temporary directory, and connections on loopback.
//!
//! ```
//! # use raft_rocks_grpc::node::{Context, MachineResult, RowMachine};
//! # struct Register;
//! # impl RowMachine for Register {
//! #     type Output = ();
//! #     fn families(&self) -> Vec<&str> { vec!["data"] }
//! #     fn apply(&mut self, value: &[u8], context: &mut Context) -> MachineResult<()> {
//! #         Ok(context.put("data", "colour", value))
//! #     }
//! # }
//! use raft_rocks_grpc::Consistency;
//! use raft_rocks_grpc::testing::TestCluster;
//!
//! # #[tokio::main]
//! # async fn main() -> MachineResult<()> {
//! let cluster = TestCluster::new(3, |_| Register).formed().await;
//!
//! let former_leader = cluster.leader().await;
//! cluster.isolate(former_leader);
//! let leader = cluster.leader().await;
//! cluster.node(leader).propose("blue").await?;
//!
//! cluster.heal();
//! let rows = cluster.node(former_leader).rows(Consistency::Linearizable).await?;
//! assert_eq!(rows.get("data", "colour")?, Some(b"blue".to_vec()));
//! # Ok(())
//! # }
//! ```
#![expect(clippy::expect_used, reason = "a test stops at what it did not expect")]

mod ports;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks::StoreOptions;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use self::ports::Port;
use crate::certs::Authority;
use crate::error::{ErrorKind, Result};
use crate::handle::Node;
use crate::machine::Machine;
use crate::mailbox::{Consistency, Task};
use crate::net::isolation::Isolation;
use crate::net::tls::{Party, Tls};
use crate::options::Options;
use crate::status::{Phase, Status};

/// Gives an election timeout of half a second.
const TICK: Duration = Duration::from_millis(25);
/// The time after which a wait panics. A busy machine does not reach it.
const DEADLINE: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

type StartHook<M> = Box<dyn Fn(&Node<M>) + Send + Sync>;

/// The nodes of a test, by their numbers from 1. A number keeps its directory and its address
/// across starts. The drop stops all nodes, and the directories go with their last handles.
///
/// The nodes have ticks of 25 ms, so an election takes 0.5 to 1 s. A busy machine can cause further
/// elections, so ask for the [leader](Self::leader) instead of assuming one.
///
/// # Panics
/// A call panics if its node does not run, if a start or a stop fails, or if a wait takes a minute.
pub struct TestCluster<M> {
    size: u64,
    nodes: BTreeMap<u64, Node<M>>,
    ports: Mutex<BTreeMap<u64, Port>>,
    /// The addresses and directories that the test has chosen instead of the usual ones.
    addresses: BTreeMap<u64, String>,
    dirs: BTreeMap<u64, PathBuf>,
    seeds: Option<Vec<String>>,
    authority: Option<Authority>,
    isolated: Arc<Mutex<BTreeSet<u64>>>,
    new_machine: Box<dyn Fn(&Path) -> M + Send + Sync>,
    customize: Box<dyn Fn(Options) -> Options + Send + Sync>,
    on_start: StartHook<M>,
    root: Arc<TempDir>,
}

/// # Setup
impl<M: Machine> TestCluster<M> {
    /// Prepares the nodes 1 to `size`, but starts none. Each start gets a machine from
    /// `new_machine`, which is passed the node's directory. A database in that directory outlasts a
    /// [restart](Self::restart), and goes with the store at a [wipe](Self::wipe).
    pub fn new(size: u64, new_machine: impl Fn(&Path) -> M + Send + Sync + 'static) -> Self {
        TestCluster::new_in(std::env::temp_dir(), size, new_machine)
    }

    /// Prepares a cluster whose temporary directory is in `parent`, such as a RAM disk.
    pub fn new_in(
        parent: impl AsRef<Path>,
        size: u64,
        new_machine: impl Fn(&Path) -> M + Send + Sync + 'static,
    ) -> Self {
        TestCluster {
            size,
            nodes: BTreeMap::new(),
            ports: Mutex::default(),
            addresses: BTreeMap::new(),
            dirs: BTreeMap::new(),
            seeds: None,
            authority: None,
            isolated: Arc::default(),
            new_machine: Box::new(new_machine),
            customize: Box::new(|options| options),
            on_start: Box::new(|_| {}),
            root: Arc::new(tempfile::tempdir_in(parent).expect("a temporary directory")),
        }
    }

    /// Calls `hook` after each start of a node, for example to spawn the timers of a service.
    #[must_use]
    pub fn on_start(mut self, hook: impl Fn(&Node<M>) + Send + Sync + 'static) -> Self {
        self.on_start = Box::new(hook);
        self
    }

    /// Gives all nodes certificates of a new authority, for the cluster name `blue`.
    #[must_use]
    pub fn with_tls(mut self) -> Self {
        self.set_authority(Authority::new("blue").expect("an authority"));
        self
    }

    /// Starts the nodes that do not run yet, creates the cluster on node 1, and waits until all
    /// vote. That takes about a second.
    pub async fn formed(mut self) -> Self {
        let numbers = Vec::from_iter(1..=self.size);
        for number in &numbers {
            if !self.nodes.contains_key(number) {
                self.start(*number).await;
            }
        }

        let first = self.node(1).with_timeout(DEADLINE);
        first.init().await.expect("a new cluster");
        self.wait_for_voters(&numbers).await;
        self
    }

    /// Changes the [options](Self::options) of all later starts, in place of an earlier change.
    pub fn set_options(&mut self, change: impl Fn(Options) -> Options + Send + Sync + 'static) {
        self.customize = Box::new(change);
    }

    /// Sets the authority that issues the certificates of later starts.
    pub fn set_authority(&mut self, authority: Authority) {
        self.authority = Some(authority);
    }

    /// Sets the seeds of later starts. The default is the addresses of the nodes 1 to `size`.
    pub fn set_seeds(&mut self, seeds: impl IntoIterator<Item = impl Into<String>>) {
        self.seeds = Some(Vec::from_iter(seeds.into_iter().map(Into::into)));
    }

    /// Sets the address of a node for its later starts.
    pub fn set_address(&mut self, number: u64, address: impl Into<String>) {
        // The seeds keep the former address, as in a configuration that is out of date.
        self.seeds = Some(self.seeds());
        self.addresses.insert(number, address.into());
    }

    /// Sets the directory of a node for its later starts.
    pub fn set_dir(&mut self, number: u64, dir: impl Into<PathBuf>) {
        self.dirs.insert(number, dir.into());
    }
}

/// # Faults
impl<M: Machine> TestCluster<M> {
    /// Starts a node that does not run, without a wait for its cluster. Any number is valid: a node
    /// with an empty directory joins, or replaces the member with its number.
    pub async fn start(&mut self, number: u64) -> Node<M> {
        self.start_with(number, self.options(number)).await
    }

    /// Starts a node with other options than its [usual ones](Self::options).
    pub async fn start_with(&mut self, number: u64, options: Options) -> Node<M> {
        let dir = self.dir(number);
        std::fs::create_dir_all(&dir).expect("a directory");

        let started = self
            .try_start(number, (self.new_machine)(&dir), options)
            .await;
        started.expect("a started node")
    }

    /// Starts a node with another machine, such as that of a later version.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn try_start(
        &mut self,
        number: u64,
        machine: M,
        mut options: Options,
    ) -> Result<Node<M>> {
        options.isolation = Some(Isolation {
            own_number: number,
            isolated: Arc::clone(&self.isolated),
            _root: Arc::clone(&self.root),
        });
        let node = Node::start(self.dir(number), machine, options).await?;

        (self.on_start)(&node);
        self.nodes.insert(number, node.clone());
        Ok(node)
    }

    /// Stops a node without a handover or a wait for its commands, as the end of its process does.
    /// Unlike a power loss, this keeps its unsynced writes.
    pub async fn kill(&mut self, number: u64) {
        let node = self.take(number).with_timeout(DEADLINE);
        match node.stop().await {
            // A removed node stops by itself.
            Err(error) if error.kind() == ErrorKind::Removed => {}
            result => result.expect("a node without a failure"),
        }
    }

    /// Kills a node if it runs, and starts it again.
    pub async fn restart(&mut self, number: u64) -> Node<M> {
        if self.nodes.contains_key(&number) {
            self.kill(number).await;
        }
        self.start(number).await
    }

    /// Kills a node if it runs, and deletes its directory. Its next start replaces the lost member,
    /// which is complete once [`wait_for_voters`](Self::wait_for_voters) returns.
    pub async fn wipe(&mut self, number: u64) {
        if self.nodes.contains_key(&number) {
            self.kill(number).await;
        }
        std::fs::remove_dir_all(self.dir(number)).expect("a deleted directory");
    }

    /// Cuts a node off from all others in both directions, also across its restarts. Its handle and
    /// its service for administration still work.
    pub fn isolate(&self, number: u64) {
        self.isolated.lock().insert(number);
    }

    /// Ends the isolation of all nodes.
    pub fn heal(&self) {
        self.isolated.lock().clear();
    }

    /// Deletes the logs of all nodes that run and are not isolated. Each other node that has missed
    /// a command then has to restore a snapshot when it returns.
    pub async fn force_snapshot(&self) {
        let is_running = |node: &&Node<M>| node.status().phase == Phase::Running;

        // A node that lags only a little must not lose its entries.
        for node in self.connected().filter(is_running) {
            let node = node.with_timeout(DEADLINE);
            let read = node.query(Consistency::Linearizable, |_, _| {}).await;
            read.expect("a node that reaches a majority");
        }

        for node in self.connected().filter(is_running) {
            let call = node.with_timeout(DEADLINE).call();
            let compacted = call.on_thread(|reply| Task::Compact { reply }).await;
            compacted.expect("a compacted log");
        }
    }
}

/// # Nodes
impl<M: Machine> TestCluster<M> {
    /// Returns a running node.
    #[track_caller]
    pub fn node(&self, number: u64) -> &Node<M> {
        match self.nodes.get(&number) {
            Some(node) => node,
            None => panic!("node {number} does not run; start it first"),
        }
    }

    /// Returns the nodes that were started, and were neither killed nor taken.
    pub fn nodes(&self) -> &BTreeMap<u64, Node<M>> {
        &self.nodes
    }

    /// Returns a running node and forgets it, for a test that ends the node in its own way.
    #[track_caller]
    pub fn take(&mut self, number: u64) -> Node<M> {
        let node = self.node(number).clone();
        self.nodes.remove(&number);
        node
    }

    /// Waits until a node leads that is not isolated, and returns its number. All other connected
    /// members then know that leader.
    pub async fn leader(&self) -> u64 {
        self.until("a leader", async || self.common_leader()).await
    }

    fn common_leader(&self) -> Option<u64> {
        let mut statuses = Vec::from_iter(self.connected().map(Node::status));
        statuses.retain(|status| status.phase == Phase::Running);

        let leader = statuses.iter().max_by_key(|status| status.leading_term)?;
        let term = leader.leading_term?;

        // A node of another cluster, or a removed one, never learns of this leader.
        let is_member = |status: &&Status| {
            let mut members = leader.members.iter();
            let id = status.raft.as_ref().map(|raft| raft.id);
            status.cluster == leader.cluster && members.any(|member| Some(member.raft_id) == id)
        };
        let is_following = |status: &Status| {
            let mut raft = status.raft.iter();
            status.leader.is_some() && raft.any(|raft| raft.term == term)
        };

        if !statuses.iter().filter(is_member).all(is_following) {
            return None;
        }
        leader.number
    }

    /// Waits for a [leader](Self::leader), and returns the lowest other number that runs and is not
    /// isolated.
    pub async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        let mut numbers = self.nodes.keys().copied();
        let follower = numbers.find(|number| *number != leader && !self.is_isolated(*number));
        follower.expect("a second node that runs and is not isolated")
    }

    /// Waits until each running node among `voters` has these members, all with a vote, and no
    /// other. The numbers must ascend.
    pub async fn wait_for_voters(&self, voters: &[u64]) {
        for node in voters.iter().filter_map(|number| self.nodes.get(number)) {
            self.until("the voters", async || {
                let status = node.status();
                let has_voters = status.voters() == voters && status.members.len() == voters.len();
                has_voters.then_some(())
            })
            .await;
        }
    }

    /// Returns the directory of a node.
    pub fn dir(&self, number: u64) -> PathBuf {
        match self.dirs.get(&number) {
            Some(dir) => dir.clone(),
            None => self.root.path().join(number.to_string()),
        }
    }

    /// Returns the address of a node, whether it runs or not.
    pub fn address(&self, number: u64) -> String {
        if let Some(address) = self.addresses.get(&number) {
            return address.clone();
        }

        let mut ports = self.ports.lock();
        let reserve = || Port::reserve().expect("a free port");
        ports
            .entry(number)
            .or_insert_with(reserve)
            .address
            .to_string()
    }

    /// Returns the seeds of all nodes.
    pub fn seeds(&self) -> Vec<String> {
        match &self.seeds {
            Some(seeds) => seeds.clone(),
            None => Vec::from_iter((1..=self.size).map(|number| self.address(number))),
        }
    }

    /// Returns the authority, or `None` without TLS.
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// Returns a new certificate of the authority, or `None` without TLS.
    pub fn tls(&self, party: Party) -> Option<Tls> {
        let tls = self.authority()?.issue_tls(party);
        Some(tls.expect("a certificate"))
    }

    /// Returns the usual options of a node: its number, address, seeds and certificate, short
    /// ticks, and a store with small files. The [change](Self::set_options) of the test comes last.
    pub fn options(&self, number: u64) -> Options {
        let mut store = StoreOptions::default();
        store.reserve_bytes = Some(0);
        store.memtable_bytes = Some(4 << 20);

        let mut options = Options::new(self.address(number))
            .number(number)
            .seeds(self.seeds())
            .tick(TICK)
            .store(store);
        if let Some(tls) = self.tls(Party::Node(number)) {
            options = options.tls(tls);
        }
        (self.customize)(options)
    }

    fn is_isolated(&self, number: u64) -> bool {
        self.isolated.lock().contains(&number)
    }

    /// Returns the running nodes that are not isolated.
    fn connected(&self) -> impl Iterator<Item = &Node<M>> {
        let nodes = self.nodes.iter();
        nodes
            .filter(|(number, _)| !self.is_isolated(**number))
            .map(|(_, node)| node)
    }

    /// Repeats `find` until it has a result, and returns that.
    ///
    /// # Panics
    /// There was none within a minute. The message has `awaited`, and the status of each node.
    pub async fn until<T, F>(&self, awaited: &str, mut find: impl FnMut() -> F) -> T
    where
        F: Future<Output = Option<T>>,
    {
        let polling = async {
            loop {
                if let Some(result) = find().await {
                    return result;
                }
                sleep(POLL_INTERVAL).await;
            }
        };

        match timeout(DEADLINE, polling).await {
            Ok(result) => result,
            Err(_) => panic!("timed out while waiting for {awaited}: {self:#?}"),
        }
    }
}

impl<M> Drop for TestCluster<M> {
    /// Stops the nodes, which the tasks of the test may still have handles of.
    fn drop(&mut self) {
        for node in self.nodes.values() {
            node.shared().stop(Ok(()));
        }
    }
}

impl<M> fmt::Debug for TestCluster<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let statuses = Vec::from_iter(self.nodes.values().map(Node::status));
        f.debug_struct("TestCluster")
            .field("isolated", &self.isolated.lock())
            .field("nodes", &statuses)
            .finish_non_exhaustive()
    }
}
