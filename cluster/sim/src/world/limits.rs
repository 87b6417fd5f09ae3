//! Snapshots and compactions, and the limits of logs, outputs and retries.

use raft_rocks::RaftMessage;
use raft_rocks_driver::Error;
use raft_rocks_driver::core::{Action, Input, SnapshotOutcome};

use super::event::Event;
use super::{Step, World, unexplained};
use crate::network::MILLISECOND;
use crate::node::{CLOCK_PERCENT_MIN, TICK};
use crate::store::SimStore;

/// The smallest size that the driver counts for an entry.
const ENTRY_BYTES_MIN: u64 = 64;

impl<S: SimStore> World<S> {
    /// Asks a node for a snapshot, as an application does.
    pub(super) fn request_snapshot(&mut self, id: u64) -> Step {
        let running = self.running(id);
        if let Some(running) = running.filter(|running| !running.is_making_snapshot) {
            running.snapshot_retry_at = None;
            running.mailbox.push(Input::MakeSnapshot);
        }
        self.run_turns(id)
    }

    /// Checks that a replica may ask for a snapshot now.
    pub(super) fn begin_snapshot(&mut self, id: u64) -> Step {
        let now = self.now;
        let Some(running) = self.running(id) else {
            return Ok(());
        };
        if std::mem::replace(&mut running.is_making_snapshot, true) {
            return Err((
                "one snapshot is made at a time",
                format!("{id} begins another one"),
            ));
        }
        if let Some(due) = running.snapshot_retry_at.take().filter(|due| *due > now) {
            let found = format!("{id} begins another one {} us early", due - now);
            return Err(("failed snapshots are repeated after a pause", found));
        }
        Ok(())
    }

    /// Begins a snapshot of the machine's current state, and schedules the event that stores it.
    pub(super) fn make_snapshot(&mut self, id: u64) -> Step {
        let now = self.now;
        let start = self.start_of(id);
        let at = now + self.rng.u64(MILLISECOND..40 * MILLISECOND);
        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        running.snapshot = running.applier.snapshot().map_err(unexplained(id))?;
        if running.snapshot.is_none() {
            running.snapshot_retry_at = Some(now);
            return self.end_snapshot(id, SnapshotOutcome::Skipped);
        }
        self.schedule(at, Event::StoreSnapshot { node: id, start });
        self.schedule_work(id);
        Ok(())
    }

    fn end_snapshot(&mut self, id: u64, outcome: SnapshotOutcome) -> Step {
        if let Some(running) = self.running(id) {
            running.is_making_snapshot = false;
        }
        self.input(id, Input::SnapshotMade(outcome))
    }

    pub(super) fn store_snapshot(&mut self, id: u64, start: u64) -> Step {
        let now = self.now;
        let election_ticks = self.group.node_options.peer.election_ticks as u64;
        let is_full = self
            .group
            .nodes
            .get(&id)
            .is_some_and(|node| node.full_disk_until > now);
        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };
        let Some(job) = running.snapshot.take() else {
            return Ok(());
        };

        let index = job.index();
        if is_full {
            let ticks = 2 * election_ticks - 1;
            running.snapshot_retry_at = Some(now + ticks * TICK * CLOCK_PERCENT_MIN / 100);
            self.count("snapshot failed");
            self.end_snapshot(id, SnapshotOutcome::Failed)
        } else if let Err(e) = job.run(running.replica.peer().core.store()) {
            self.handle_stop(id, e)
        } else {
            self.count("snapshot stored");
            self.note(|| format!("node {id} stores a snapshot at {index}"));
            self.end_snapshot(id, SnapshotOutcome::Stored)
        }
    }

    pub(super) fn compact(&mut self, id: u64, to: u64) -> Result<(), Error> {
        let Some(running) = self.running(id) else {
            return Ok(());
        };
        running.replica.peer().core.store().compact(to)?;
        if running.replica.peer().status().snapshot_index + 1 < to {
            self.count("compacted without a snapshot");
        }
        Ok(())
    }

    /// Checks that each turn adds at most two parts of committed entries of the allowed size.
    pub(super) fn check_output_size(&mut self, id: u64, output: &[Action<u64>]) -> Step {
        let mut entries = Vec::new();
        for action in output {
            if let Action::Apply(committed) = action {
                entries.extend(self.read_committed(id, committed)?);
            }
        }

        let sizes = entries.iter().map(RaftMessage::size);
        let part_max = sizes
            .clone()
            .fold(self.group.node_options.peer.committed_bytes_max, u64::max);
        let bytes: u64 = sizes.sum();

        let running = self.running(id).filter(|_| bytes > 0);
        let turns = running.map_or(0, |running| {
            // The last part may wait for the next output.
            std::mem::replace(&mut running.collected_turns, 1)
        });

        if bytes <= 2 * part_max * turns {
            return Ok(());
        }
        let found = format!("{id} outputs {bytes} bytes of {turns} turns, in parts of {part_max}");
        Err(("a turn reads few committed entries", found))
    }

    /// Checks the number of applied entries in a log, unless its compaction waits for a snapshot.
    pub(super) fn check_log_length(&self, id: u64) -> Step {
        let Some(running) = self.group.running(id) else {
            return Ok(());
        };
        let needs_snapshots = self.group.location != raft_rocks_driver::DataLocation::Store;
        if running.is_making_snapshot || (needs_snapshots && running.snapshot_retry_at.is_some()) {
            return Ok(());
        }

        let options = &self.group.node_options.log;
        // Only leaders keep entries for others.
        let kept_max = if running.led_term == 0 && !running.replica.peer().core.is_leader() {
            let by_bytes = options.kept_bytes * 17 / 16 / ENTRY_BYTES_MIN + 2;
            options.kept_entries.min(by_bytes)
        } else {
            options.kept_entries_max
        };

        let first = running
            .replica
            .peer()
            .core
            .store()
            .first_index()
            .unwrap_or(0);
        let applied = running.applier.applied();
        // The snapshots of the simulation are too small to delay the next one.
        if applied < first + kept_max + options.snapshot_entries.unwrap_or(10_000) {
            return Ok(());
        }
        let found = format!("{id} has applied {applied} and keeps {first}");
        Err(("a log stays within its limits", found))
    }
}
