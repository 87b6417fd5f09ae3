//! The options of a run, drawn from its seed.
//!
//! The structs are written in full, so that a new option does not compile until it is drawn here or
//! excused.

use std::time::Duration;

use fastrand::Rng;
use raft_rocks_driver::{HostOptions, LogLimits, NodeId, NodeOptions, PeerOptions};

use super::node::{CLOCK_PERCENT_MIN, LEVEL, TICK};

/// An upper bound of the node numbers in a run.
const NODE_NUMBERS_END: u64 = 200;

fn one_of<T: Copy + Default>(rng: &mut Rng, values: &[T]) -> T {
    rng.choice(values).copied().unwrap_or_default()
}

/// Draws the options that all hosts share.
pub(crate) fn draw_host(rng: &mut Rng) -> HostOptions {
    let default = HostOptions::new("");
    let received = default.received_bytes_max;
    let unpersisted = default.unpersisted_bytes_max;
    HostOptions {
        apply_threads: rng.usize(1..=4),
        request_bytes_max: one_of(rng, &[200, 2000, default.request_bytes_max]),
        received_bytes_max: one_of(rng, &[0, 1000, received]),
        unpersisted_bytes_max: one_of(rng, &[0, 300, 2000, unpersisted, unpersisted]),
        // A fault changes the rate of a node's clock.
        tick: Duration::from_micros(TICK),
        // Only the threads and queues around the replica read these.
        address: default.address,
        runtime: default.runtime,
        snapshot_threads: default.snapshot_threads,
    }
}

/// Draws the options that all nodes share.
pub(crate) fn draw(rng: &mut Rng) -> NodeOptions {
    let default = NodeOptions::default();
    NodeOptions {
        peer: draw_peer(rng),
        forward_requests: rng.u32(0..4) != 0,
        log: draw_log(rng),
        requests_max: one_of(rng, &[2, default.requests_max, default.requests_max]),
        digest_entries: one_of(rng, &[0, 3, 8, 8]),
        application_version: one_of(rng, &["", "1.0"]).to_owned(),
        // Each start of a node sets these.
        level: LEVEL,
        seeds: default.seeds,
        // No command or description is large.
        context: default.context,
        command_bytes_max: default.command_bytes_max,
        // Only the builder and the snapshot streams read these.
        snapshot_timeout: default.snapshot_timeout,
        join_timeout: default.join_timeout,
        alone_when_removed: default.alone_when_removed,
        // Every node may join.
        join_filter: default.join_filter,
    }
}

fn draw_log(rng: &mut Rng) -> LogLimits {
    let default = LogLimits::default();
    let kept_entries = one_of(rng, &[0, 0, 3, 20, default.kept_entries]);
    LogLimits {
        snapshot_entries: one_of(
            rng,
            &[
                Some(1),
                Some(10),
                Some(40),
                Some(40),
                default.snapshot_entries,
            ],
        ),
        snapshot_bytes: one_of(rng, &[Some(500), default.snapshot_bytes]),
        kept_entries,
        kept_entries_max: kept_entries + one_of(rng, &[0, 60, default.kept_entries_max]),
        kept_bytes: one_of(rng, &[0, 2000, default.kept_bytes]),
    }
}

fn draw_peer(rng: &mut Rng) -> PeerOptions {
    let default = PeerOptions::default();
    let election_ticks = one_of(rng, &[6, 10, 10, 15]);
    // No lease may outlast a follower's promise, which holds for an election timeout less one tick,
    // measured by the fastest clock.
    let promised = (election_ticks as u64 - 1) * TICK * CLOCK_PERCENT_MIN / 100;
    let message_bytes_max = one_of(rng, &[0, 256, 256, default.message_bytes_max]);
    let zones = one_of(rng, &[0, 0, 0, 2, 3]);

    PeerOptions {
        election_ticks,
        heartbeat_ticks: rng.usize(1..=3),
        message_bytes_max,
        inflight_max: one_of(rng, &[1, 8, default.inflight_max]),
        uncommitted_bytes_max: message_bytes_max + one_of(rng, &[300, 64 << 20]),
        committed_bytes_max: one_of(rng, &[0, 128, 512, default.committed_bytes_max]),
        // Each start of a node draws its own, of at most this magnitude.
        priority: one_of(rng, &[0, 1, 100]),
        commit_zones: (1..NODE_NUMBERS_END)
            .filter_map(|id| Some((NodeId(id), id.checked_rem(zones)?)))
            .collect(),
        lease: rng
            .bool()
            .then(|| Duration::from_micros(promised - TICK / 10)),
        stall_ticks: one_of(rng, &[0, 3, default.stall_ticks]),
        request_ticks: one_of(rng, &[20, default.request_ticks]),
        promote_lag_max: one_of(rng, &[0, 4, default.promote_lag_max]),
        #[cfg(feature = "unreleased-raft")]
        apply_unpersisted_max: one_of(rng, &[0, 8]),
    }
}
