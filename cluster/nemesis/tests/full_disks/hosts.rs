//! Supervised hosts of the driver, whose state machines are in memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use raft_rocks::StoreOptions;
use raft_rocks::node::{Context, MachineResult, StateMachine};
use raft_rocks_cluster_testkit::LocalNetwork;
use raft_rocks_driver::recovery::{RecoveryError, RecoveryOptions, Store, supervise};
use raft_rocks_driver::{
    Consistency, Host, HostOptions, Node, NodeOptions, Origin, RequestError, Session,
};
use raft_rocks_testkit::disk::Disk;
use raft_rocks_testkit::until;
use tokio::task::{JoinSet, LocalSet};

use crate::{MIB, VALUE_BYTES, leave_free, noise, three_disks};

const CLIENTS: u64 = 8;

/// Counts the commands, and keeps their first `bytes_max` bytes.
struct Counter {
    count: u64,
    kept: Vec<u8>,
    bytes_max: u64,
}

impl StateMachine for Counter {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        self.count += 1;
        if (self.kept.len() as u64) < self.bytes_max {
            self.kept.extend(command);
        }
        Ok(Vec::new())
    }

    fn snapshot(&self, out: &mut dyn io::Write, _: &Context) -> MachineResult<()> {
        out.write_all(&self.count.to_be_bytes())?;
        Ok(out.write_all(&self.kept)?)
    }

    fn restore(&mut self, snapshot: &mut dyn io::Read, _: &mut Context) -> MachineResult<()> {
        let mut count = [0; 8];
        snapshot.read_exact(&mut count)?;
        self.count = u64::from_be_bytes(count);

        self.kept.clear();
        snapshot.read_to_end(&mut self.kept)?;
        Ok(())
    }
}

/// The nodes of all starts, by host and group.
#[derive(Clone, Default)]
struct Nodes(Arc<Mutex<BTreeMap<(u64, u64), Starts>>>);

type Starts = Vec<Node<Counter>>;

impl Nodes {
    fn latest(&self, host: u64, group: u64) -> Option<Node<Counter>> {
        self.0.lock().get(&(host, group))?.last().cloned()
    }

    fn all(&self) -> Vec<Node<Counter>> {
        self.0.lock().values().flatten().cloned().collect()
    }
}

struct Hosts {
    nodes: Nodes,
    supervisors: JoinSet<Result<(), RecoveryError>>,
    /// The store of the latest call on each host.
    stores: Arc<Mutex<BTreeMap<u64, Store>>>,
    /// The calls of the application on all hosts.
    calls: Arc<AtomicU64>,
    /// The acknowledged commands, by group.
    written: BTreeMap<u64, u64>,
    _network: LocalNetwork,
}

impl Hosts {
    fn start(disks: &[Disk], store: StoreOptions, groups: u64, bytes_max: u64) -> Self {
        let network = LocalNetwork::new(0);
        let nodes = Nodes::default();
        let mut supervisors = JoinSet::new();
        let stores = Arc::new(Mutex::new(BTreeMap::new()));
        let calls = Arc::new(AtomicU64::new(0));

        for (id, disk) in (1..).zip(disks) {
            let address = format!("h{id}");
            let host = Host::new(network.endpoint(&address), HostOptions::new(&address)).unwrap();
            network.listen(&address, host.transport_handle());
            let dir = disk.store();
            let nodes = nodes.clone();
            let mut options = RecoveryOptions::default();
            options.store = store.clone();

            let stores = Arc::clone(&stores);
            let calls = Arc::clone(&calls);
            let run = move |store: Store| {
                stores.lock().insert(id, store.clone());
                calls.fetch_add(1, Ordering::SeqCst);
                let nodes = nodes.clone();
                async move {
                    for group in 0..groups {
                        let origin = Origin::Members(id.into(), "1=h1,2=h2,3=h3".parse().unwrap());
                        let machine = Counter {
                            count: 0,
                            kept: Vec::new(),
                            bytes_max,
                        };
                        let node = store
                            .start(group, machine, NodeOptions::default(), origin)
                            .await?;
                        nodes.0.lock().entry((id, group)).or_default().push(node);
                    }
                    std::future::pending().await
                }
            };
            supervisors.spawn(async move { supervise(&host, dir, options, run).await });
        }

        Hosts {
            nodes,
            stores,
            calls,
            supervisors,
            written: BTreeMap::new(),
            _network: network,
        }
    }

    /// Writes so many MiB to a group. Sessions make the retries safe.
    async fn write(&mut self, group: u64, mib: u64) {
        let written = self.written.entry(group).or_default();
        let writes_per_client = mib * MIB / VALUE_BYTES / CLIENTS;

        let mut clients = JoinSet::new();
        let local = LocalSet::new();
        let entered = local.enter();
        for client in *written + 1..=*written + CLIENTS {
            let nodes = self.nodes.clone();
            let command = noise(client);
            clients.spawn_local(async move {
                for sequence in 1..=writes_per_client {
                    let session = Session {
                        client,
                        sequence,
                        since: 1,
                    };
                    let write = async || {
                        nodes
                            .latest(1 + client % 3, group)?
                            .propose_in(session, &*command)
                            .await
                            .ok()
                    };
                    until("a write", write).await;
                }
            });
        }
        drop(entered);

        local.run_until(clients.join_all()).await;
        *written += writes_per_client * CLIENTS;
    }

    /// Checks that linearizable reads on these hosts find each acknowledged command once.
    async fn check_counts(&self, hosts: &[u64]) {
        for (&group, &written) in &self.written {
            for &host in hosts {
                let read = async || {
                    self.nodes
                        .latest(host, group)?
                        .query(Consistency::Linearizable, |counter| counter.count)
                        .await
                        .ok()
                };
                assert_eq!(
                    until("a read", read).await,
                    written,
                    "group {group} on host {host}"
                );
            }
        }
    }

    fn assert_no_node_has_stopped(&self) {
        let causes: Vec<_> = self
            .nodes
            .all()
            .iter()
            .filter_map(Node::stop_cause)
            .collect();
        assert!(causes.is_empty(), "{causes:?}");
    }

    async fn stop(mut self) {
        let ended = self.supervisors.try_join_next();
        assert!(ended.is_none(), "{ended:?}");
        self.supervisors.shutdown().await;
        for node in self.nodes.all() {
            node.halt().await;
        }
    }
}

/// Returns options with which a store needs about 40 MiB in addition to its data.
fn small_store() -> StoreOptions {
    StoreOptions::default().with_memtable_bytes(4 << 20)
}

/// Writes that must succeed on small disks.
struct Workload<'a> {
    disk_mib: u64,
    /// The size to which the state of each group grows.
    state_mib: u64,
    /// The amount that each group receives, one group after the other.
    written_mib: &'a [u64],
}

async fn check_writes(store: StoreOptions, workload: Workload<'_>) {
    let Workload {
        disk_mib,
        state_mib,
        written_mib,
    } = workload;
    let _ = env_logger::builder().is_test(true).try_init();
    let Some(disks) = three_disks(disk_mib) else {
        return;
    };
    let mut hosts = Hosts::start(&disks, store, written_mib.len() as u64, state_mib * MIB);
    for (group, mib) in (0..).zip(written_mib) {
        hosts.write(group, *mib).await;
    }

    hosts.check_counts(&[1, 2, 3]).await;
    hosts.assert_no_node_has_stopped();
    hosts.stop().await;
}

/// Regression: the nodes kept 10,000 entries for a state of 8 bytes, and stopped after 531 MiB.
#[tokio::test(flavor = "multi_thread")]
async fn default_options_write_more_than_the_disk_holds() {
    let workload = Workload {
        disk_mib: 680,
        state_mib: 0,
        written_mib: &[1024],
    };
    check_writes(StoreOptions::default(), workload).await;
}

/// Fourteen groups write 4 MiB each and become idle. Another one then writes more than a disk
/// holds.
#[tokio::test(flavor = "multi_thread")]
async fn idle_groups_make_space_for_a_busy_one() {
    let workload = Workload {
        disk_mib: 56,
        state_mib: 0,
        written_mib: &[&[4; 14][..], &[64]].concat(),
    };
    check_writes(small_store(), workload).await;
}

/// The store leaves space only for a snapshot as large as the last one.
#[tokio::test(flavor = "multi_thread")]
async fn growing_state_is_stored_while_its_snapshot_fits() {
    let workload = Workload {
        disk_mib: 128,
        state_mib: 32,
        written_mib: &[192],
    };
    check_writes(small_store(), workload).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_refuse_commands_but_elect_and_read() {
    let Some(disks) = three_disks(56) else { return };
    let mut hosts = Hosts::start(&disks, small_store(), 1, 0);
    hosts.write(0, 1).await;
    hosts.check_counts(&[1, 2, 3]).await;

    for disk in &disks {
        leave_free(disk, 4 * MIB);
    }
    for node in hosts.nodes.all() {
        until("a full disk", async || {
            node.status().await.unwrap().raft.storage_full.then_some(())
        })
        .await;
    }

    let node = hosts.nodes.latest(1, 0).unwrap();
    until("a refusal", async || {
        (node.propose("refused").await == Err(RequestError::StorageFull)).then_some(())
    })
    .await;
    hosts.assert_no_node_has_stopped();

    let leader = until("a leader", async || node.leader().leader).await.0;
    hosts.nodes.latest(leader, 0).unwrap().halt().await;
    let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
    hosts.check_counts(&others).await;

    disks.iter().for_each(|disk| disk.make_room(0));
    let node = hosts.nodes.latest(others[0], 0).unwrap();
    until("a write", async || node.propose("accepted").await.ok()).await;
    hosts.stop().await;
}

/// Regression: the supervisor neither returned nor opened the store again.
#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_after_another_program_has_filled_the_disks() {
    let _ = env_logger::builder().is_test(true).try_init();
    // The test waits for two calls of the application per host. Without a reserve the opens fail
    // too, so it waits for three.
    for (store, calls) in [(small_store(), 6), (small_store().with_reserve_bytes(0), 9)] {
        let Some(disks) = three_disks(56) else { return };
        let mut hosts = Hosts::start(&disks, store, 2, 0);
        hosts.write(1, 8).await;
        hosts.check_counts(&[1, 2, 3]).await;

        let stores = std::mem::take(&mut *hosts.stores.lock());
        for (disk, store) in disks.iter().zip(stores.values()) {
            let storage = store.group(1).await.unwrap();
            // The store refuses no metadata, as it refuses no vote. The other program takes all
            // space that the store frees meanwhile.
            let mut filling = File::create(disk.filling()).unwrap();
            until("a failed write", async || {
                io::copy(&mut io::repeat(1), &mut filling).unwrap_err();
                (0..256).find_map(|_| storage.batch().put_metadata("key", [1; 4096]).write().err())
            })
            .await;
        }

        until("further opens", async || {
            (hosts.calls.load(Ordering::SeqCst) >= calls).then_some(())
        })
        .await;

        disks.iter().for_each(|disk| disk.make_room(0));
        hosts.write(1, 8).await;
        hosts.check_counts(&[1, 2, 3]).await;
        hosts.stop().await;
    }
}
