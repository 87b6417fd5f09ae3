//! Opens the node's store.

use anyhow::Context as _;
use raft_rocks::RaftMachineStorage;
use raft_rocks_driver::store_options;

use crate::kv::FAMILY;
use crate::settings::config::Settings;

/// Opens the store of the data directory.
///
/// # Errors
/// As [`RaftMachineStorage::open`].
pub fn open_store(settings: &Settings) -> anyhow::Result<RaftMachineStorage> {
    let (config, mut options) = (&settings.config, settings.store.clone());
    options.fsync = config.fsync_policy();
    options.wal_dir.clone_from(&config.wal_dir);
    options.compress_bytes_min = Some(config.compress_bytes_min).filter(|min| *min > 0);
    options.scrub_bytes_per_second = Some(config.scrub_kib.saturating_mul(1 << 10));
    options.column_families = vec![FAMILY.to_owned()];
    let dir = config.dir.join("store");
    let storage = RaftMachineStorage::open(&dir, store_options(options));
    storage.with_context(|| format!("opening {}", dir.display()))
}
