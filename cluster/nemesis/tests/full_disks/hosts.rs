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
        let (network, nodes, mut supervisors) =
            (LocalNetwork::new(0), Nodes::default(), JoinSet::new());
        let (stores, calls) = (
            Arc::new(Mutex::new(BTreeMap::new())),
            Arc::new(AtomicU64::new(0)),
        );
        for (id, disk) in (1..).zip(disks) {
            let address = format!("h{id}");
            let host = Host::new(network.endpoint(&address), HostOptions::new(&address)).unwrap();
            network.listen(&address, host.transport_handle());
            let (dir, nodes, mut options) =
                (disk.store(), nodes.clone(), RecoveryOptions::default());
            options.store = store.clone();
            let (stores, calls) = (Arc::clone(&stores), Arc::clone(&calls));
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
        let (written, each) = (
            self.written.entry(group).or_default(),
            mib * MIB / VALUE_BYTES / CLIENTS,
        );
        let (mut clients, local) = (JoinSet::new(), LocalSet::new());
        let entered = local.enter();
        for client in *written + 1..=*written + CLIENTS {
            let (nodes, command) = (self.nodes.clone(), noise(client));
            clients.spawn_local(async move {
                for sequence in 1..=each {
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
        *written += each * CLIENTS;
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

/// Returns options with a fixed part of about 40 MiB.
fn small() -> StoreOptions {
    StoreOptions::default().with_memtable_bytes(4 << 20)
}

/// Writes to some groups in turn, each so many MiB.
async fn check_writes(disk_mib: u64, store: StoreOptions, state_mib: u64, mibs: &[u64]) {
    let _ = env_logger::builder().is_test(true).try_init();
    let Some(disks) = three_disks(disk_mib) else {
        return;
    };
    let mut hosts = Hosts::start(&disks, store, mibs.len() as u64, state_mib * MIB);
    for (group, mib) in (0..).zip(mibs) {
        hosts.write(group, *mib).await;
    }
    hosts.check_counts(&[1, 2, 3]).await;
    hosts.assert_no_node_has_stopped();
    hosts.stop().await;
}

/// The nodes kept 10,000 entries for a state of 8 bytes, and stopped after 531 MiB.
#[tokio::test(flavor = "multi_thread")]
async fn default_options_write_more_than_the_disk_holds() {
    check_writes(680, StoreOptions::default(), 0, &[1024]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_groups_make_space_for_a_busy_one() {
    check_writes(56, small(), 0, &[&[4; 14][..], &[64]].concat()).await;
}

/// The store leaves space only for a snapshot as large as the last one.
#[tokio::test(flavor = "multi_thread")]
async fn growing_state_is_stored_while_its_snapshot_fits() {
    check_writes(128, small(), 32, &[192]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_refuse_commands_but_elect_and_read() {
    let Some(disks) = three_disks(56) else { return };
    let mut hosts = Hosts::start(&disks, small(), 1, 0);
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

/// The supervisor neither returned nor opened the store again.
#[tokio::test(flavor = "multi_thread")]
async fn writes_resume_after_another_program_has_filled_the_disks() {
    let _ = env_logger::builder().is_test(true).try_init();
    // Without a reserve, the opens fail too.
    for (store, calls) in [(small(), 6), (small().with_reserve_bytes(0), 9)] {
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
