//! The options of a run, drawn from its seed.
//!
//! The structs are written in full, so that a new option does not compile until it is drawn here or
//! excused.

use std::time::Duration;

use fastrand::Rng;
use raft_rocks_driver::{NodeOptions, PeerOptions};

use super::node::{CLOCK_PERCENT_MIN, TICK};

/// More node numbers than a run uses.
const NUMBERS: u64 = 200;

fn one_of<T: Copy + Default>(rng: &mut Rng, values: &[T]) -> T {
    rng.choice(values).copied().unwrap_or_default()
}

/// Draws the options that all nodes share.
pub(crate) fn draw(rng: &mut Rng) -> NodeOptions {
    let default = NodeOptions::new("");
    let keep_entries = one_of(rng, &[0, 0, 3, 20, default.keep_entries]);
    NodeOptions {
        peer: draw_peer(rng),
        forward_requests: rng.u32(0..4) != 0,
        snapshot_entries: one_of(rng, &[1, 10, 40, 40, default.snapshot_entries]),
        snapshot_bytes: one_of(rng, &[500, default.snapshot_bytes]),
        keep_entries,
        keep_entries_max: keep_entries + one_of(rng, &[0, 60, default.keep_entries_max]),
        keep_bytes_max: one_of(rng, &[0, 2000, default.keep_bytes_max]),
        digest_entries: one_of(rng, &[0, 3, 8, 8]),
        application_version: one_of(rng, &["", "1.0"]).to_owned(),
        // A fault changes the rate of a node's clock.
        tick: Duration::from_micros(TICK),
        // Only the threads, queues and transports around the core read these. The driver's test of
        // faults draws the sizes and the runtime.
        address: default.address,
        context: default.context,
        command_bytes_max: default.command_bytes_max,
        requests_max: default.requests_max,
        unpersisted_bytes_max: default.unpersisted_bytes_max,
        apply_bytes_max: default.apply_bytes_max,
        snapshot_timeout: default.snapshot_timeout,
        join_timeout: default.join_timeout,
        alone_when_removed: default.alone_when_removed,
        runtime: default.runtime,
    }
}

fn draw_peer(rng: &mut Rng) -> PeerOptions {
    let default = PeerOptions::new(0);
    let election_ticks = one_of(rng, &[6, 10, 10, 15]);
    // The maximum: a follower's promise lasts an election timeout less one tick, by a fast clock.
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
        commit_zones: (1..NUMBERS)
            .filter_map(|id| Some((id, id.checked_rem(zones)?)))
            .collect(),
        lease: rng
            .bool()
            .then(|| Duration::from_micros(promised - TICK / 10)),
        stall_ticks: one_of(rng, &[0, 3, default.stall_ticks]),
        request_ticks: one_of(rng, &[20, default.request_ticks]),
        promote_lag_max: one_of(rng, &[0, 4, default.promote_lag_max]),
        election_seed: Some(rng.u64(..)),
        #[cfg(feature = "unreleased-raft")]
        apply_unpersisted_max: one_of(rng, &[0, 8]),
        // Each node sets these.
        id: 0,
        incarnation: 0,
        level: default.level,
    }
}
