//! A cluster of nodes with their own directories, on a network within the process.

use std::cell::RefCell;
use std::fmt::Display;
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_rocks::{FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_cluster_testkit::{Faults, LocalNetwork, Nodes};
use raft_rocks_driver::core::LogStore;
use raft_rocks_driver::{
    BatchMachine, Builder, Host, HostOptions, JoinOptions, MembershipError, Node, NodeId, NodeInfo,
    NodeOptions, NodeStatus, Origin, RequestError, StartError, Transport, store_options,
};
pub use raft_rocks_testkit::environment::seed;
pub use raft_rocks_testkit::{DEADLINE, until};

use crate::machines::{FAMILY, Journal};

pub const TICK: Duration = Duration::from_millis(20);
/// A replacement has the id of the node that it replaces, plus this step.
pub const REPLACEMENT_ID_STEP: u64 = 1_000_000_000;
pub const CLUSTER_ID: [u8; 16] = [7; 16];

pub type TestNode = Node<Journal>;
pub type TestBuilder = Builder<RaftMachineStorage, Journal>;

pub fn address(id: impl Display) -> String {
    format!("node-{id}")
}

/// Returns the origin that gives up the cluster of the initial members.
pub fn forced_origin() -> Origin {
    let old_cluster_id = CLUSTER_ID.to_vec();
    Origin::ForceNewCluster { old_cluster_id }
}

/// The options of a host and of its one node.
#[derive(Clone)]
pub struct Options {
    pub host: HostOptions,
    pub node: NodeOptions,
}

impl Options {
    pub fn new(address: &str) -> Self {
        let host = HostOptions::new(address);
        let node = NodeOptions::default();
        Options { host, node }
    }
}

impl Deref for Options {
    type Target = NodeOptions;

    fn deref(&self) -> &NodeOptions {
        &self.node
    }
}

impl DerefMut for Options {
    fn deref_mut(&mut self) -> &mut NodeOptions {
        &mut self.node
    }
}

pub fn node_options(id: u64) -> Options {
    let mut options = Options::new(&address(id));
    options.host.tick = TICK;
    options
}

/// Prepares a node on a host of its own.
pub fn prepare<S: LogStore, M: BatchMachine>(
    store: S,
    machine: M,
    transport: Arc<dyn Transport>,
    options: Options,
) -> Result<Builder<S, M>, StartError> {
    Host::new(transport, options.host)?.builder(store, machine, options.node)
}

/// Returns the options of a store for tests that do not depend on syncs.
pub fn unsynced() -> StoreOptions {
    let mut options = raft_rocks_testkit::small_files();
    options.fsync = FsyncPolicy::Never;
    options.column_families = vec![FAMILY.to_owned()];
    store_options(options)
}

/// Retries a request as long as it has no effect.
pub async fn retried<T, F: Future<Output = Result<T, RequestError>>>(
    what: &str,
    mut ask: impl FnMut() -> F,
) -> T {
    until(what, || {
        let asked = ask();
        async {
            match asked.await {
                Ok(answer) => Some(answer),
                Err(e) if e.is_retryable() => None,
                // A busy machine delays the responses of running nodes.
                Err(RequestError::InvalidChange(MembershipError::NoLiveMajority { .. })) => None,
                Err(e) => panic!("{what}: {e}"),
            }
        }
    })
    .await
}

pub struct Cluster {
    pub network: LocalNetwork,
    pub nodes: Nodes<TestNode>,
    /// Changes the default options.
    pub adapt: Box<dyn Fn(&mut Options)>,
    pub machine: Journal,
    pub store_options: StoreOptions,
    pub group: u64,
}

impl Cluster {
    /// Returns a cluster without nodes.
    pub fn empty() -> Self {
        Cluster {
            network: LocalNetwork::new(seed()),
            nodes: Nodes::default(),
            adapt: Box::new(|_| {}),
            machine: Journal::default(),
            store_options: unsynced(),
            group: 0,
        }
    }

    /// Starts the initial members.
    pub async fn of(ids: &[u64]) -> Self {
        Cluster::empty().start(ids).await
    }

    pub async fn start(mut self, ids: &[u64]) -> Self {
        let builders: Vec<_> = ids.iter().map(|id| (*id, self.builder(*id))).collect();
        let infos = builders
            .iter()
            .map(|(id, builder)| builder.node_info(*id).unwrap());
        let members: Vec<NodeInfo> = infos.collect();
        for (id, builder) in builders {
            let node = builder
                .start(Origin::BootstrapWith {
                    id: NodeId(id),
                    cluster_id: CLUSTER_ID,
                    members: members.clone(),
                })
                .await;
            self.nodes.insert(id, node.unwrap());
        }
        self.leader().await;
        self
    }

    pub fn dir(&self, id: u64) -> PathBuf {
        self.nodes.dir(id)
    }

    pub fn store(&self, id: u64) -> RaftMachineStorage {
        let store = RaftStore::open_or_create(self.dir(id), self.store_options.clone());
        store.unwrap().group(self.group).unwrap()
    }

    pub fn builder(&self, id: u64) -> TestBuilder {
        self.builder_on(id, self.store(id), self.network.endpoint(address(id)))
    }

    pub fn builder_on<S: LogStore>(
        &self,
        id: u64,
        store: S,
        transport: Arc<dyn Transport>,
    ) -> Builder<S, Journal> {
        let mut options = node_options(id);
        (self.adapt)(&mut options);
        let builder = prepare(store, self.machine.clone(), transport, options).unwrap();
        self.network
            .listen(address(id), builder.host().transport_handle());
        builder
    }

    pub async fn join(&mut self, id: u64, seed: u64) -> TestNode {
        let mut join = JoinOptions::default();
        join.id = Some(NodeId(id));
        let node = self
            .builder(id)
            .start(Origin::Join(vec![address(seed)], join))
            .await;
        self.nodes.insert(id, node.unwrap());
        self.node(id)
    }

    pub fn node(&self, id: u64) -> TestNode {
        self.nodes[&id].clone()
    }

    pub async fn reopen(&mut self, id: u64) -> TestNode {
        let node = self
            .builder(id)
            .expect_id(id)
            .start(Origin::Existing)
            .await
            .unwrap();
        self.nodes.insert(id, node);
        self.node(id)
    }

    /// Stops a node like a crash.
    pub async fn halt(&mut self, id: u64) {
        let node = self.nodes.remove(&id).unwrap();
        node.halt().await;
    }

    pub async fn leader(&self) -> TestNode {
        self.node(self.nodes.leader().await)
    }

    pub async fn follower(&self) -> TestNode {
        self.node(self.nodes.follower().await)
    }

    /// Proposes a command to the leader until it is applied.
    pub async fn propose(&self, command: &str) {
        retried("a proposal", || async {
            self.leader().await.propose(command).await
        })
        .await;
    }

    /// Waits until every running node has the same commands, at least so many, and returns them.
    pub async fn agreed(&self, at_least: usize) -> Vec<Vec<u8>> {
        let commands = |journal: &Journal| journal.commands.clone();
        self.nodes.agreed(at_least, commands).await
    }

    pub fn heal(&self) {
        self.network.heal();
        self.network.set_faults(Faults::default());
    }

    pub async fn shutdown(&mut self) {
        for (_, node) in std::mem::take(&mut *self.nodes) {
            node.shutdown().await;
        }
    }
}

pub async fn commands(node: &TestNode) -> Vec<Vec<u8>> {
    let stale = raft_rocks_driver::Consistency::Stale;
    node.query(stale, |journal| journal.commands.clone())
        .await
        .unwrap()
}

pub async fn status_when<M: BatchMachine>(
    node: &Node<M>,
    what: &str,
    is_so: impl Fn(&NodeStatus) -> bool,
) -> NodeStatus {
    let last = RefCell::new(None);
    let shown = Shown(&last);
    let found = until(what, || async {
        let status = node.status().await.ok()?;
        let found = is_so(&status).then(|| status.clone());
        last.replace(Some(status));
        found
    });
    let found = found.await;
    drop(shown);
    found
}

/// Prints the last status if a test fails.
struct Shown<'a>(&'a RefCell<Option<NodeStatus>>);

impl Drop for Shown<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seen last: {:?}", self.0.borrow());
        }
    }
}
