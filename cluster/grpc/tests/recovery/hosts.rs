//! Hosts in this process, each with a supervisor that the test starts and ends.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks::tools::{Change, Locked};
use raft_rocks::{FsyncPolicy, keys};
use raft_rocks_cluster_testkit::free_address;
use raft_rocks_driver::recovery::{RecoveryError, RecoveryOptions, Store, supervise};
use raft_rocks_driver::{
    Consistency, Host, HostOptions, JoinOptions, Node, NodeId, NodeOptions, Origin,
};
use raft_rocks_testkit::{DEADLINE, until};
use tempfile::TempDir;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet, block_in_place};

/// The number of commands that [`start_hosts`] writes to every group.
pub const COMMANDS: u8 = 20;

/// The warnings and errors of all tests.
pub static LOGGED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Remembers all commands.
pub struct Journal(pub Vec<u8>);

impl StateMachine for Journal {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        // A retry may repeat a command.
        if !self.0.ends_with(command) {
            self.0.extend(command);
        }
        Ok(Vec::new())
    }

    fn snapshot(&self, out: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        Ok(out.write_all(&self.0)?)
    }

    fn restore(&mut self, snapshot: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        self.0.clear();
        snapshot.read_to_end(&mut self.0)?;
        Ok(())
    }
}

/// The store and the nodes of the latest call of the application.
#[derive(Default)]
struct Run {
    store: Option<Store>,
    nodes: BTreeMap<u64, Node<Journal>>,
    calls: usize,
}

type Supervisor = JoinHandle<Result<(), RecoveryError>>;

pub struct TestHost {
    pub id: u64,
    pub dir: TempDir,
    pub options: RecoveryOptions,
    pub commit_zones: BTreeMap<NodeId, u64>,
    pub seeds: Vec<String>,
    /// The groups that the application starts.
    pub groups: BTreeMap<u64, Origin>,
    pub host: Host,
    _port: raft_rocks_driver_grpc::Listening,
    pub address: String,
    run: Arc<Mutex<Run>>,
    supervisor: Option<(watch::Sender<()>, Supervisor)>,
}

impl TestHost {
    pub async fn new(id: u64) -> Self {
        let address = free_address().unwrap().to_string();
        let mut host = HostOptions::new(&address);
        host.tick = Duration::from_millis(30);
        let mut options = RecoveryOptions::default();
        options.store.fsync = FsyncPolicy::Never;
        options.store.reserve_bytes = Some(0);
        options.store.scrub_bytes_per_second = Some(0);
        let (host, _port) = raft_rocks_driver_grpc::listen(host, None).await.unwrap();
        TestHost {
            id,
            dir: tempfile::tempdir().unwrap(),
            options,
            commit_zones: BTreeMap::new(),
            seeds: Vec::new(),
            groups: BTreeMap::new(),
            host,
            _port,
            address,
            run: Arc::default(),
            supervisor: None,
        }
    }

    pub fn start(&mut self) {
        let host = self.host.clone();
        let dir = self.dir.path().to_owned();
        let options = self.options.clone();
        let groups = self.groups.clone();
        let run = Arc::clone(&self.run);
        let (stop, stopped) = watch::channel(());

        *run.lock() = Run::default();
        let mut node = NodeOptions::default();
        node.log.kept_entries = 1;
        node.log.kept_entries_max = 1;
        node.peer.commit_zones = self.commit_zones.clone();
        node.seeds = self.seeds.clone();

        let application = move |store| {
            serve(
                store,
                groups.clone(),
                node.clone(),
                Arc::clone(&run),
                stopped.clone(),
            )
        };
        let task = tokio::spawn(async move { supervise(&host, dir, options, application).await });
        self.supervisor = Some((stop, task));
    }

    pub async fn stop(&mut self) {
        let (stop, task) = self.supervisor.take().unwrap();
        drop(stop);
        assert!(matches!(task.await.unwrap(), Err(RecoveryError::Closed)));
        *self.run.lock() = Run::default();
    }

    /// Waits until the supervisor gives up.
    pub async fn failure(&mut self) -> RecoveryError {
        let (_stop, task) = self.supervisor.take().unwrap();
        let ended = tokio::time::timeout(DEADLINE, task).await;
        ended
            .expect("the supervisor continues")
            .unwrap()
            .unwrap_err()
    }

    /// Returns how often the supervisor has called the application.
    pub fn calls(&self) -> usize {
        self.run.lock().calls
    }

    pub fn store(&self) -> Store {
        self.run.lock().store.clone().unwrap()
    }

    pub fn was_replaced(&self) -> bool {
        self.dir.path().join("store.corrupt").exists()
    }

    /// Waits until the group has a node here that is a voter outside of any change.
    pub async fn voter(&self, group: u64) -> Node<Journal> {
        until("a voter", async || {
            assert!(!self.supervisor.as_ref().unwrap().1.is_finished());
            let node = self.run.lock().nodes.get(&group).cloned()?;
            let status = node.status().await.ok()?.raft;
            let voters = status.conf_state.get_voters();
            (voters.contains(&status.id.0) && voters.len() == status.membership.nodes.len())
                .then_some(node)
        })
        .await
    }

    /// Removes a node through this host.
    pub async fn remove(&self, group: u64, id: u64) {
        let node = self.voter(group).await;
        until("the removal", async || {
            let _ = node.remove(id).await;
            node.membership().is_retired(id).then_some(())
        })
        .await;
    }

    /// Waits until the record has this text.
    pub async fn records(&self, text: &str) {
        let read = || fs::read_to_string(self.dir.path().join("member.toml")).ok();
        until(text, async || read().filter(|record| record.contains(text))).await;
    }

    /// Checks that every started group has all commands here, under this id.
    pub async fn assert_complete(&self, id: u64) {
        for group in self.groups.keys() {
            let read = async || {
                let node = self.voter(*group).await;
                let commands = node
                    .query(Consistency::Linearizable, |journal| journal.0.clone())
                    .await;
                Some((node.id(), commands.ok()?))
            };
            assert_eq!(
                until("a read", read).await,
                (NodeId(id), (0..COMMANDS).collect()),
                "group {group}"
            );
        }
    }
}

impl Drop for TestHost {
    /// Waits for the close of the store: RocksDB aborts a process that exits meanwhile.
    fn drop(&mut self) {
        let Some((_stop, task)) = self.supervisor.take() else {
            return;
        };
        task.abort();
        let close = async {
            let _ = task.await;
            let run = std::mem::take(&mut *self.run.lock());
            for node in run.nodes.values() {
                node.halt().await;
            }
        };
        block_in_place(|| Handle::current().block_on(close));
    }
}

async fn serve(
    store: Store,
    groups: BTreeMap<u64, Origin>,
    options: NodeOptions,
    run: Arc<Mutex<Run>>,
    mut stopped: watch::Receiver<()>,
) -> Result<(), RecoveryError> {
    run.lock().calls += 1;
    run.lock().store = Some(store.clone());
    let start = |(group, origin)| {
        let store = store.clone();
        let options = options.clone();
        async move {
            let node = store
                .start(group, Journal(Vec::new()), options, origin)
                .await;
            (group, node)
        }
    };
    let mut starts: JoinSet<_> = groups.into_iter().map(start).collect();
    while let Some(started) = starts.join_next().await {
        let (group, node) = started.unwrap();
        let node = node?;
        run.lock().nodes.insert(group, node);
    }
    let _ = stopped.changed().await;
    // An error makes the supervisor close the store.
    Err(RecoveryError::Closed)
}

/// Starts the hosts 1 to `N`, and writes [`COMMANDS`] commands to each group. Each pair in `groups`
/// is the id of a group and its hosts, of which the first creates the group.
pub async fn start_hosts<const N: usize>(groups: &[(u64, &[u64])]) -> [TestHost; N] {
    let _ = env_logger::builder()
        .filter_level(log::LevelFilter::Warn)
        .is_test(true)
        .format(|out, record| {
            LOGGED.lock().push(record.args().to_string());
            writeln!(
                out,
                "[{} {}] {}",
                record.level(),
                record.target(),
                record.args()
            )
        })
        .try_init();

    let mut hosts: Vec<TestHost> = Vec::new();
    for id in 1..=N as u64 {
        let mut host = TestHost::new(id).await;
        for (group, members) in groups.iter().filter(|(_, members)| members.contains(&id)) {
            let mut options = JoinOptions::default();
            options.id = Some(NodeId(id));
            let initial_member = hosts
                .iter()
                .find(|initial_member| initial_member.id == members[0]);
            let join = |initial_member: &TestHost| {
                Origin::Join(vec![initial_member.address.clone()], options)
            };
            host.groups.insert(
                *group,
                initial_member.map_or(Origin::Bootstrap(NodeId(id)), join),
            );
        }
        host.start();
        for group in host.groups.keys() {
            host.voter(*group).await;
        }
        hosts.push(host);
    }

    for (group, members) in groups {
        let node = hosts[members[0] as usize - 1].voter(*group).await;
        for command in 0..COMMANDS {
            until("a write", async || node.propose([command]).await.ok()).await;
        }
    }

    for host in &hosts {
        host.assert_complete(host.id).await;
        let own = groups
            .iter()
            .filter(|(_, members)| members.contains(&host.id));
        let peers: usize = own.map(|(_, members)| members.len() - 1).sum();
        until("a record of the members", async || {
            let record = fs::read_to_string(host.dir.path().join("member.toml")).ok()?;
            (record.matches("127.0.0.1:").count() == peers).then_some(())
        })
        .await;
    }
    hosts.try_into().ok().unwrap()
}

/// Corrupts the entry that lies `distance` before the last committed one, in the closed store of
/// this directory.
pub fn corrupt_entry(dir: &Path, group: u64, distance: u64) {
    let dir = dir.join("store");
    let store = raft_rocks::RaftStore::open_or_create(
        &dir,
        raft_rocks_driver::store_options(Default::default()),
    );
    let index = store.unwrap().group(group).unwrap().hard_state().commit - distance;
    let corruption = Change::Put(keys::entry(group, index), b"corrupt".to_vec());
    Locked::take(&dir)
        .unwrap()
        .edit(None)
        .unwrap()
        .write(&[corruption])
        .unwrap();
}

/// Makes the closed store of this directory unreadable.
pub fn corrupt_database(dir: &Path) {
    fs::write(dir.join("store/db/CURRENT"), "MANIFEST-000000\n").unwrap();
}
