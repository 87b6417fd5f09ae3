//! Snapshots, backups and restores.

use std::io::{self, Write};

use anyhow::{Context as _, Result};
use raft_rocks::raft::Storage;
use raft_rocks::raft::eraftpb::Snapshot;
use raft_rocks::{RaftMachineStorage, RaftStore};

use crate::case::{Case, case};
use crate::clock::{once, repeated};
use crate::run::{Run, index, members, noise};

pub const CASES: &[Case] = &[
    case("create_snapshot of N bytes", 1 << 20, |run| {
        let log = run.log(1)?;
        let data = noise(run.n);
        once(|| Ok(log.create_snapshot(index(0), &members(), &data)?))
    }),
    case("stage a snapshot in N pieces of 100 bytes", 10_000, |run| {
        let log = run.log(1)?;
        let piece = noise(100);
        once(|| {
            let mut writer = log.stage_snapshot(index(0), 1, &members())?;
            for _ in 0..run.n {
                writer.write_all(&piece)?;
            }
            Ok(log.create_snapshot_from(writer.finish()?)?)
        })
    }),
    case("snapshot of N bytes", 1 << 20, |run| {
        let log = log_with_snapshot(run)?;
        repeated(|| Ok(log.snapshot(0, 1)?))
    }),
    case("open_snapshot and read N bytes", 1 << 20, |run| {
        let log = log_with_snapshot(run)?;
        repeated(|| {
            let mut reader = log.open_snapshot()?.context("no snapshot")?;
            Ok(io::copy(&mut reader, &mut io::sink())?)
        })
    }),
    case("snapshot_metadata of N bytes", 6000, |run| {
        let log = log_with_snapshot(run)?;
        repeated(|| Ok(log.snapshot_metadata()))
    }),
    case("apply_snapshot of N bytes", 1 << 20, |run| {
        let log = run.log(0)?;
        let snapshot = received_snapshot(index(0), run.n);
        once(|| Ok(log.apply_snapshot(&snapshot)?))
    }),
    case("apply_snapshot over N entries", 5000, |run| {
        let log = run.log(run.n)?;
        let snapshot = received_snapshot(index(run.n), 0);
        once(|| Ok(log.apply_snapshot(&snapshot)?))
    }),
    case("backup of N entries", 5000, |run| {
        let log = run.reopen(run.applied_log(run.n)?)?;
        once(|| Ok(log.store().backup(run.path("backup"))?))
    }),
    case("backup of N rows", 5000, |run| {
        let group = run.rows(run.n)?;
        once(|| Ok(group.store().backup(run.path("backup"))?))
    }),
    case("backup of N groups", 100, |run| {
        let (store, _groups) = run.groups(run.n)?;
        once(|| Ok(store.backup(run.path("backup"))?))
    }),
    case("restore of N entries", 5000, |run| {
        let log = run.applied_log(run.n)?;
        log.store().backup(run.path("backup"))?;
        log.close()?;
        once(|| {
            Ok(RaftStore::restore(
                run.path("backup"),
                run.path("restored"),
            )?)
        })
    }),
];

/// Returns a log with a snapshot of N bytes.
fn log_with_snapshot(run: &Run) -> Result<RaftMachineStorage> {
    let log = run.log(1)?;
    log.create_snapshot(index(0), &members(), &noise(run.n))?;
    Ok(log)
}

fn received_snapshot(index: u64, len: u64) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.data = noise(len).into();

    let metadata = snapshot.mut_metadata();
    metadata.index = index;
    metadata.term = 1;
    metadata.set_conf_state(members());
    snapshot
}
