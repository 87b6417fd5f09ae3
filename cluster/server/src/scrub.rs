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

    /// Returns a view for other nodes.
    pub fn observer(&self) -> StoreObserver {
        StoreObserver(Arc::downgrade(&self.storage))
    }

    /// Returns a future that keeps the metrics up to date.
    pub fn publish(&self) -> impl Future<Output = ()> + use<> {
        describe_counter!(PASSES, "Complete checks of the store for corruption.");
        describe_gauge!(CORRUPT, "1 if the store is corrupt, otherwise 0.");
        let storage = Arc::downgrade(&self.storage);
        let mut passes = 0;
        let mut update = move || {
            let status = storage.upgrade()?.store().health();
            gauge!(CORRUPT).set(u8::from(status.confirmed_corruption.is_some()));
            // A pass that has skipped unreadable data is not complete.
            let complete = if status.scrub_failure.is_some() {
                0
            } else {
                status.scrub_passes - passes
            };
            counter!(PASSES).increment(complete);
            passes = status.scrub_passes;
            Some(())
        };
        update();
        async move {
            while update().is_some() {
                sleep(POLL_INTERVAL).await;
            }
        }
    }
}

/// Does not keep the store open.
#[derive(Clone)]
pub struct StoreObserver(Weak<RaftMachineStorage>);

impl StoreObserver {
    /// Starts to read the whole store without pauses.
    pub fn start_scrub(&self) {
        self.0
            .upgrade()
            .map(|storage| storage.store().request_scrub());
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
