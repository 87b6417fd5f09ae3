//! Measures a cluster on the storage, and on the same storage with a wait for each append's sync:
//! `cargo test --release -p raft-rocks-openraft --test v0_10 -- --ignored --nocapture`.

use std::io::{self, Result};
use std::time::{Duration, Instant};

use openraft_0_10::storage::{IOFlushed, LogState, RaftLogStorage, RaftLogStorageExt};
use openraft_0_10::type_config::alias::{EntryOf, LogIdOf, VoteOf};
use raft_rocks_openraft::raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_testkit::statistics::median;
use tempfile::TempDir;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, NODES, block_on};
use crate::network::Node;
use crate::types::{Log, Types};

/// The duration of a measurement. It is short, because many disks slow down after a few seconds of
/// syncs.
const BURST: Duration = Duration::from_millis(300);
const BURSTS: usize = 9;

/// A log whose `append` returns when the entries are durable, as in a store that syncs each append.
struct Waiting(Log);

impl RaftLogStorage<Types> for Waiting {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> Result<LogState<Types>> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> Log {
        self.0.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> Result<()> {
        self.0.save_vote(vote).await
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> Result<()> {
        self.0.save_committed(committed).await
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
        I::IntoIter: Send,
    {
        let synced = self.0.blocking_append(entries).await;
        callback.io_completed(synced.map_err(io::Error::other));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> Result<()> {
        self.0.truncate_after(last).await
    }

    async fn purge(&mut self, log_id: LogIdOf<Types>) -> Result<()> {
        self.0.purge(log_id).await
    }
}

struct Measured {
    cluster: Cluster,
    stores: Vec<RaftStore>,
    _dir: TempDir,
}

impl Measured {
    async fn start<L: RaftLogStorage<Types>>(wrap: fn(Log) -> L) -> Measured {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::default();
        let mut stores = Vec::new();
        for id in NODES {
            let store =
                RaftStore::open_or_create(dir.path().join(id.to_string()), StoreOptions::default());
            let store = store.unwrap();
            cluster
                .start(id, wrap(Log::new(store.group(0).unwrap()).unwrap()))
                .await;
            stores.push(store);
        }
        cluster.initialize().await;
        cluster.replicate("start").await;
        Measured {
            cluster,
            stores,
            _dir: dir,
        }
    }

    fn syncs(&self) -> u64 {
        self.stores.iter().map(|store| store.stats().syncs).sum()
    }

    /// Returns the writes per second, and the syncs per write and node.
    async fn burst(&self, clients: usize) -> [f64; 2] {
        let syncs = self.syncs();
        let start = Instant::now();
        let client = |leader: Node| async move {
            let mut writes = 0.0;
            while writes == 0.0 || start.elapsed() < BURST {
                leader.client_write("x".repeat(256)).await.unwrap();
                writes += 1.0;
            }
            writes
        };
        let clients = (0..clients).map(|_| client(self.cluster.leader().clone()));
        let writes: f64 = JoinSet::from_iter(clients).join_all().await.iter().sum();
        let rate = writes / start.elapsed().as_secs_f64();
        // The slower follower must not work during the next burst.
        self.cluster.replicate("end").await;
        let syncs = (self.syncs() - syncs) as f64 / NODES.len() as f64;
        [rate, syncs / (writes + 1.0)]
    }
}

#[test]
#[ignore = "a measurement"]
fn cluster_is_measured_with_and_without_pipelined_appends() {
    block_on(async {
        let pipelined = Measured::start(|log| log).await;
        let waiting = Measured::start(Waiting).await;
        for clients in [1, 8, 64] {
            let mut results = [("pipelined", Vec::new()), ("waiting", Vec::new())];
            for _ in 0..BURSTS {
                results[0].1.push(pipelined.burst(clients).await);
                results[1].1.push(waiting.burst(clients).await);
            }
            for (name, bursts) in results {
                let rate = median(bursts.iter().map(|[rate, _]| *rate).collect());
                let syncs = median(bursts.iter().map(|[_, syncs]| *syncs).collect());
                println!(
                    "{clients} clients, {name}: {rate:.0} writes/s, {syncs:.3} syncs per write"
                );
            }
        }
    });
}
