//! The store as its callers use it: operations, durability, recovery and corruption.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

#[path = "../common/mod.rs"]
mod common;
#[path = "../../examples/embed_async.rs"]
mod embed_async;
#[path = "../../examples/embed_storage.rs"]
mod embed_storage;
#[path = "../common/heap.rs"]
mod heap;
#[path = "../common/process.rs"]
mod process;
#[path = "../../examples/shards.rs"]
mod shards;

mod async_fetch;
mod backpressure;
mod backup;
mod batched_snapshots;
mod bounds;
mod checksums;
mod compression;
mod conf_changes;
mod contract;
mod defaults;
mod deferred_writes;
mod deleted_ranges;
mod directories;
#[cfg(all(feature = "metrics", target_os = "linux"))]
mod documented_loops;
mod errors;
mod events;
mod families;
mod fetch_memory;
mod foundings;
mod fsync;
mod group_commit;
mod healing;
mod indexes;
mod limits;
mod log_scripts;
mod manifest;
mod many_terms;
mod metadata;
#[cfg(feature = "metrics")]
mod metrics;
mod node_starts;
mod open_checks;
mod open_plan;
mod owned_families;
mod pinned_groups;
mod plain_loops;
mod poison;
mod progress;
mod quick_open;
mod raw_keys;
#[cfg(target_os = "linux")]
mod read_costs;
mod remedies;
mod rocksdb_version;
mod scenarios;
mod scrub;
mod segments;
mod shard_kills;
mod shard_rules;
mod shared_families;
mod sizes;
mod skips;
mod small_snapshots;
mod snapshots;
mod sound_loops;
mod starts;
mod store;
mod store_batch;
mod sync_marker;
mod unapplied_logs;
mod wal_corruption;
mod wal_dir;
mod wal_gaps;
mod wal_recycling;
