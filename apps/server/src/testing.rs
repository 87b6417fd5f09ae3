//! Clusters in one process and in several, for tests of this crate and of its clients.

mod nodes;
mod process;
mod servers;

use std::collections::BTreeMap;
use std::path::Path;

use raft_rocks::{RaftMachineStorage, StoreOptions};
pub use raft_rocks_testkit::free_address;
use raft_rocks_testkit::{small_files, until};
use tracing_subscriber::filter::LevelFilter;

pub use self::nodes::Nodes;
pub use self::process::{Process, Signal, command};
pub use self::servers::{Server, Servers, admin_client, until_response};
use crate::instance::Instance;
use crate::kv::FAMILY;
use crate::settings::config::{Config, Durability, Settings};
use crate::status::NodeStatus;

/// Nodes with their own directories, by id. Every method panics when a node fails.
pub struct Cluster {
    /// The running nodes.
    pub nodes: Nodes,
    /// Addresses for clients and for nodes, which a restarted node keeps.
    addresses: BTreeMap<u64, (String, String)>,
    /// Changes the settings of each node before it starts.
    pub configure: Box<dyn Fn(&mut Settings)>,
}

impl Default for Cluster {
    /// Creates a cluster without nodes.
    fn default() -> Self {
        let log = tracing_subscriber::fmt().with_test_writer();
        // This fails if another test has already installed a subscriber.
        let _ = log.with_max_level(LevelFilter::WARN).try_init();
        Cluster {
            nodes: Nodes::default(),
            addresses: BTreeMap::new(),
            configure: Box::new(|_| {}),
        }
    }
}

#[expect(
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::missing_panics_doc,
    reason = "for tests, which may panic"
)]
impl Cluster {
    /// Creates a cluster of the voters 1 to `count`.
    pub async fn of(count: u64) -> Self {
        let mut cluster = Cluster::default();
        cluster.start_all(count).await;
        cluster
    }

    /// Starts those of the voters 1 to `count` that are not running.
    pub async fn start_all(&mut self, count: u64) {
        let stopped = (1..=count).filter(|id| !self.nodes.contains_key(id));
        for id in stopped.collect::<Vec<_>>() {
            self.start(id).await;
            self.until_voter(id).await;
        }
    }

    /// Starts a node for the first time or again. It joins the cluster of node 1.
    pub async fn start(&mut self, id: u64) {
        let instance = Instance::start(self.settings(id)).await.expect("a node");
        let client_address = instance.client_address().to_string();
        let peer_address = instance.peer_address().to_string();
        self.addresses.insert(id, (client_address, peer_address));
        self.nodes.insert(id, instance);
    }

    /// Returns the settings with which [`start`](Self::start) starts a node.
    pub fn settings(&self, id: u64) -> Settings {
        let free = || free_address().expect("a free port").to_string();
        let addresses = self.addresses.get(&id).cloned();
        let (listen, peer_listen) = addresses.unwrap_or_else(|| (free(), free()));

        let mut config = Config::default();
        config.id = Some(id);
        config.dir = self.nodes.dir(id);
        config.listen = listen;
        config.peer_listen = peer_listen;
        config.http_listen = "127.0.0.1:0".to_owned();
        if id != 1
            && let Some((_, peer_address)) = self.addresses.get(&1)
        {
            config.join = vec![peer_address.clone()];
        }
        config.durability = Durability::Low;
        config.tick_ms = 30;

        let mut settings = Settings::load(config).expect("valid options");
        settings.limits.request_timeout = std::time::Duration::from_secs(20);
        // The directories are in memory, where preallocation is slow. Servers in processes have the
        // default sizes.
        settings.store.reserve_bytes = Some(1 << 20);
        settings.store.memtable_bytes = small_files().memtable_bytes;
        (self.configure)(&mut settings);
        settings
    }

    /// Returns the settings of a node that waits for an invitation.
    pub fn settings_of_newcomer(&self, id: u64) -> Settings {
        let mut settings = self.settings(id);
        settings.config.join.clear();
        settings.config.await_invitation = true;
        settings
    }

    /// Stops a node like a crash would.
    pub async fn kill(&mut self, id: u64) {
        let node = self.nodes.remove(&id).expect("a running node");
        node.halt().await;
    }

    /// Shuts all nodes down.
    pub async fn shutdown(mut self) {
        for (_, node) in std::mem::take(&mut *self.nodes) {
            node.shutdown().await.expect("an orderly shutdown");
        }
    }

    /// Waits for a leader among the running nodes and returns its number.
    pub async fn leader(&self) -> u64 {
        self.nodes.leader().await
    }

    /// Returns a running node that is not the leader.
    pub async fn follower(&self) -> u64 {
        self.nodes.follower().await
    }

    /// Returns whether a node knows that it is a voter.
    pub async fn is_voter(&self, id: u64) -> bool {
        NodeStatus::from(self.nodes[&id].node().status()).is_voter()
    }

    /// Waits until a node is a voter.
    pub async fn until_voter(&self, id: u64) {
        until("a voter", || async {
            self.is_voter(id).await.then_some(())
        })
        .await;
    }

    /// Returns a node's address for Redis clients.
    pub fn client_address(&self, id: u64) -> String {
        self.nodes[&id].client_address().to_string()
    }

    /// Returns a node's address for other nodes.
    pub fn peer_address(&self, id: u64) -> String {
        self.nodes[&id].peer_address().to_string()
    }

    /// Returns a URL of a node.
    pub fn url(&self, id: u64, path: &str) -> String {
        let address = self.nodes[&id].http_address().expect("an HTTP server");
        format!("http://{address}{path}")
    }
}

/// Changes the value of a key in the closed store of a node, as a fault of the memory would: all
/// checksums are right.
#[expect(
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for tests, which may panic"
)]
pub fn change_value(dir: &Path, key: &str) {
    let mut options = StoreOptions::default();
    options.column_families = vec![FAMILY.to_owned()];
    let store = RaftMachineStorage::open_or_create(dir.join("store"), options).unwrap();

    let database = store.store().database();
    // The rows of all values begin with `k`.
    let rows = database.scan(FAMILY, b"k".to_vec()..b"l".to_vec());
    let mut rows = rows.unwrap().map(Result::unwrap);
    let found = rows.find(|(row, _)| row.ends_with(key.as_bytes()));
    let (row, mut value) = found.unwrap();

    *value.last_mut().unwrap() += 1;
    let changed = store.batch().put(FAMILY, row.to_vec(), value.to_vec());
    changed.write().unwrap();
}
