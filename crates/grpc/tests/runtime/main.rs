//! Clusters of nodes in one process, over real connections on loopback.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test stops at what it did not expect"
)]

mod admin;
mod admission;
mod backups;
mod certificates;
mod cluster;
mod commands;
mod connections;
mod copies;
mod corruption;
mod echo;
mod failed_commands;
mod failovers;
mod forced_clusters;
#[cfg(target_os = "linux")]
mod full_disks;
mod full_sizes;
mod interruptions;
mod invitations;
mod joins;
mod kills;
mod logging;
mod machine;
mod moves;
mod operator;
mod options;
mod overload;
mod own_server;
mod peers;
mod positions;
mod proxy;
mod queries;
mod readiness;
#[cfg(target_os = "linux")]
mod released_fixtures;
mod removals;
mod replacements;
mod restored_volumes;
mod second_clusters;
mod snapshots;
mod starts;
mod steady;
mod stop_checks;
mod stops;
mod test_cluster;

#[cfg(target_os = "linux")]
raft_rocks_testkit::private_mounts!();
