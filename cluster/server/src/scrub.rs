//! Publishes the results of the store's background scrub: as metrics, and to other nodes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use raft_rocks::RaftMachineStorage;
use raft_rocks::internal::EntrySupplier;
use tokio::time::sleep;

const PASSES: &str = "raft_rocks_server_scrubs_total";
const REPAIRS: &str = "raft_rocks_server_store_repairs_total";
const CORRUPT: &str = "raft_rocks_server_store_corrupt";

/// How often the store is asked for the results.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Observes the scrub. The views and futures that it returns do not keep the store open.
pub struct ScrubMonitor {
    storage: Arc<RaftMachineStorage>,
}

impl ScrubMonitor {
    /// Observes the scrub of this store.
    pub fn new(storage: RaftMachineStorage) -> Self {
        let storage = Arc::new(storage);
        ScrubMonitor { storage }
    }

    /// Returns a view of the store for the requests of other nodes.
    pub fn observer(&self) -> StoreObserver {
        StoreObserver(Arc::downgrade(&self.storage))
    }

    /// Returns a future that keeps the metrics up to date.
    pub fn publish(&self) -> impl Future<Output = ()> + use<> {
        describe_counter!(PASSES, "Complete checks of the store for corruption.");
        describe_gauge!(CORRUPT, "1 if the store is corrupt, otherwise 0.");

        let storage = Arc::downgrade(&self.storage);
        let mut known_passes = 0;
        // The update consumes its handle, so that the store can close while the future sleeps.
        let mut update = move |storage: Arc<RaftMachineStorage>| {
            let health = storage.store().health();
            drop(storage);
            gauge!(CORRUPT).set(u8::from(health.confirmed_corruption.is_some()));

            // A pass that has skipped unreadable data is not complete.
            let complete_passes = if health.scrub_failure.is_some() {
                0
            } else {
                health.scrub_passes - known_passes
            };
            counter!(PASSES).increment(complete_passes);
            known_passes = health.scrub_passes;
        };

        update(Arc::clone(&self.storage));
        async move {
            while let Some(storage) = storage.upgrade() {
                update(storage);
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// A view of the store for the requests of other nodes. It does not keep the store open.
#[derive(Clone)]
pub struct StoreObserver(Weak<RaftMachineStorage>);

impl StoreObserver {
    /// Starts to read the whole store without pauses.
    pub fn start_scrub(&self) {
        if let Some(storage) = self.0.upgrade() {
            storage.store().request_scrub();
        }
    }

    /// Returns whether a read has found corruption, also before it is confirmed.
    pub fn has_corruption(&self) -> bool {
        self.0.upgrade().is_some_and(|storage| {
            let health = storage.store().health();
            !health.corruption.is_empty() || health.confirmed_corruption.is_some()
        })
    }

    /// Returns a reader of the log.
    pub fn entries(&self) -> Option<EntrySupplier> {
        self.0.upgrade().map(|storage| storage.entry_supplier())
    }
}

/// Publishes the repairs of the store that a process has made so far.
pub fn publish_repairs(count: u64) {
    if count > 0 {
        describe_counter!(REPAIRS, "Repairs of corrupt data in the store.");
        counter!(REPAIRS).absolute(count);
    }
}
