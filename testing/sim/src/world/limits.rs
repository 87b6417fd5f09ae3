//! Snapshots and compactions, and the limits of logs, outputs and retries.

use raft_rocks::RaftMessage;
use raft_rocks_driver::core::{Output, SnapshotOutcome};

use super::event::Event;
use super::{Step, World, unexplained};
use crate::network::MILLISECOND;
use crate::node::{CLOCK_PERCENT_MIN, TICK};
use crate::store::SimStore;

/// The least that the driver counts for an entry.
const ENTRY_BYTES_MIN: u64 = 64;

impl<S: SimStore> World<S> {
    /// Asks a node for a snapshot, as an application does.
    pub(super) fn request_snapshot(&mut self, id: u64) -> Step {
        let running = self.running(id, self.start_of(id));
        if let Some(running) = running.filter(|running| running.snapshot.is_none()) {
            running.snapshot_retry_at = None;
            running.peer.request_snapshot();
        }
        self.after(id)
    }

    pub(super) fn make_snapshot(&mut self, id: u64) -> Step {
        let (now, start) = (self.now, self.start_of(id));
        let at = now + self.rng.u64(MILLISECOND..40 * MILLISECOND);
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        if let Some(due) = running.snapshot_retry_at.take().filter(|due| *due > now) {
            let found = format!("{id} begins another one {} us early", due - now);
            return Err(("failed snapshots are repeated after a pause", found));
        }
        running.snapshot = running.applier.snapshot().map_err(unexplained(id))?;
        if running.snapshot.is_some() {
            self.schedule(at, Event::StoreSnapshot { node: id, start });
        } else {
            running.snapshot_retry_at = Some(now);
            running.peer.on_snapshot(SnapshotOutcome::Skipped);
        }
        Ok(())
    }

    pub(super) fn store_snapshot(&mut self, id: u64, start: u64) -> Step {
        let (now, election_ticks) = (self.now, self.node_options.peer.election_ticks as u64);
        let is_full = self
            .nodes
            .get(&id)
            .is_some_and(|node| node.full_disk_until > now);
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        let Some(job) = running.snapshot.take() else {
            return Ok(());
        };
        let index = job.index();
        if is_full {
            running.peer.on_snapshot(SnapshotOutcome::Failed);
            let ticks = 2 * election_ticks - 1;
            running.snapshot_retry_at = Some(now + ticks * TICK * CLOCK_PERCENT_MIN / 100);
            self.count("snapshot failed");
        } else if let Err(e) = job.run(running.peer.store()) {
            return self.stopped(id, e);
        } else {
            running.peer.on_snapshot(SnapshotOutcome::Stored);
            self.count("snapshot stored");
            self.note(|| format!("node {id} stores a snapshot at {index}"));
        }
        self.after(id)
    }

    pub(super) fn compact(&mut self, id: u64, to: u64) -> Step {
        let Some(running) = self.running(id, self.start_of(id)) else {
            return Ok(());
        };
        if let Err(e) = running.peer.store().compact(to) {
            return self.stopped(id, e.into());
        }
        if running.peer.status().snapshot_index + 1 < to {
            self.count("compacted without a snapshot");
        }
        Ok(())
    }

    /// Checks that an output has at most two parts of committed entries of the allowed size.
    pub(super) fn check_output_size(&self, id: u64, output: &Output) -> Step {
        let entries = output.committed.iter().flat_map(|part| &part.entries);
        let sizes = entries.map(RaftMessage::size);
        let part_max = sizes
            .clone()
            .fold(self.node_options.peer.committed_bytes_max, u64::max);
        let bytes: u64 = sizes.sum();
        if bytes <= 2 * part_max {
            return Ok(());
        }
        let found = format!("{id} outputs {bytes} bytes, in parts of {part_max}");
        Err(("committed entries in memory stay within their limit", found))
    }

    /// Checks the number of applied entries in a log, unless its compaction waits for a snapshot.
    pub(super) fn check_log_length(&self, id: u64) -> Step {
        let Some(running) = self.nodes.get(&id).and_then(|node| node.running.as_ref()) else {
            return Ok(());
        };
        let needs_snapshots = self.durability != raft_rocks_driver::Durability::Shared;
        if running.snapshot.is_some() || (needs_snapshots && running.snapshot_retry_at.is_some()) {
            return Ok(());
        }
        let options = &self.node_options;
        // Only leaders keep entries for others.
        let kept_max = if running.led_term == 0 && !running.peer.is_leader() {
            let by_bytes = options.keep_bytes_max * 17 / 16 / ENTRY_BYTES_MIN + 2;
            options.keep_entries.min(by_bytes)
        } else {
            options.keep_entries_max
        };
        let first = running.peer.store().first_index().unwrap_or(0);
        let applied = running.applier.applied();
        if applied < first + kept_max + options.snapshot_entries {
            return Ok(());
        }
        let found = format!("{id} has applied {applied} and keeps {first}");
        Err(("a log stays within its limits", found))
    }
}
