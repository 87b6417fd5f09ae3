//! Publishes the results of the store's background scrub: as metrics, to other members, and to the node's remedies.

use std::sync::Arc;
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, gauge};
use raft_rocks::RaftMachineStorage;
use raft_rocks_driver::LogStore;
use tokio::time::sleep;

const PASSES: &str = "raft_rocks_server_scrubs_total";
const DAMAGED: &str = "raft_rocks_server_store_damaged";

/// How often the store is asked for the results.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Observes the scrub. The functions and futures that it returns do not keep the store open.
pub struct ScrubMonitor {
    storage: Arc<RaftMachineStorage>,
}

impl ScrubMonitor {
    /// Observes the scrub of this store.
    pub fn new(storage: RaftMachineStorage) -> Self {
        let storage = Arc::new(storage);
        ScrubMonitor { storage }
    }

    /// Returns a function that starts to read the whole store without pauses.
    pub fn starter(&self) -> impl Fn() + use<> {
        let storage = Arc::downgrade(&self.storage);
        move || {
            storage.upgrade().map(|of| of.store().request_scrub());
        }
    }

    /// Returns a function that tells other nodes of damage, also before it is confirmed: they must not count
    /// on this node meanwhile.
    pub fn damage_reporter(&self) -> impl Fn() -> bool + use<> {
        let storage = Arc::downgrade(&self.storage);
        let has_damage = |of: Arc<RaftMachineStorage>| of.is_damaged() || confirmed(&of).is_some();
        move || storage.upgrade().is_some_and(has_damage)
    }

    /// Returns whether a read has found damage, confirmed or not, in a store that still accepts writes.
    /// A failed write or sync must end the process, whatever else is damaged.
    pub fn suspects_damage(&self) -> bool {
        self.storage.is_damaged() && self.storage.sync().is_ok()
    }

    /// Waits until damage is confirmed, and describes it.
    pub async fn damage(&self) -> Arc<str> {
        loop {
            if let Some(damage) = confirmed(&self.storage) {
                return damage.into();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns a future that keeps the metrics up to date.
    pub fn publish(&self) -> impl Future<Output = ()> + use<> {
        describe_counter!(PASSES, "Complete checks of the store for damage.");
        describe_gauge!(DAMAGED, "1 if the store is damaged, otherwise 0.");
        let storage = Arc::downgrade(&self.storage);
        let (mut passes, mut was_damaged) = (0, false);
        let mut update = move || {
            let status = storage.upgrade()?.store().scrub_status()?;
            if was_damaged && status.damage.is_none() {
                tracing::warn!(
                    "the store is intact on the disk; unless the damaged data was deleted, check the memory of this \
                     machine"
                );
            }
            gauge!(DAMAGED).set(u8::from(status.damage.is_some()));
            // A pass that has skipped unreadable data is not complete.
            let complete = if status.failure.is_some() {
                0
            } else {
                status.passes - passes
            };
            counter!(PASSES).increment(complete);
            (passes, was_damaged) = (status.passes, status.damage.is_some());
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

fn confirmed(storage: &RaftMachineStorage) -> Option<String> {
    storage.store().scrub_status()?.damage
}
