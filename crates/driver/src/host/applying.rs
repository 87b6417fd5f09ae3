//! The work of a group in the pools: applying entries, and storing snapshots and compactions.
//!
//! Invariants:
//! 1. Entries are applied in order, and a query sees every entry that was output before it.
//! 2. Waiting entries are applied together: each batch costs a write, and a slow node would fall
//!    behind with one write per entry.
//! 3. Beyond the host's limit the queue keeps only the range of the entries, which are read from the log
//!    again.

use std::collections::VecDeque;
use std::sync::Arc;

use super::group::{ApplyTask, Group, StoreTask, Worker};
use super::mailbox::Event;
use super::worker::catch;
use crate::apply::applier::{AppliedEntry, Applier};
use crate::consensus::peer::{Committed, SnapshotOutcome};
use crate::model::budget::Budget;
use crate::model::error::Result;
use crate::model::identity::{self, Identity};
use crate::model::log_store::LogStore;
use crate::model::state_machine::StateMachine;
use crate::replica::Input;

/// Bytes of entries in one write, unless they were committed together.
const BATCH_BYTES: usize = 1 << 20;
/// Entries in one write: all responses wait for the last one.
const BATCH_ENTRIES: usize = 256;

fn add_entries<M>(tasks: &mut VecDeque<ApplyTask<M>>, mut next: Committed, budget: &Arc<Budget>) {
    let (Some(first), Some(last)) = (next.entries.first(), next.entries.last()) else {
        return;
    };
    let (low, high) = (first.index, last.index + 1);
    match (tasks.back_mut(), budget.try_reserve(next.bytes())) {
        (Some(ApplyTask::Range(_, end, rest)), _) if *end == low => {
            *end = high;
            rest.changes.append(&mut next.changes);
        }
        (Some(ApplyTask::Entries(batch, bytes)), Some(more))
            if bytes.bytes() + more.bytes() <= BATCH_BYTES
                && batch.entries.len() + next.entries.len() <= BATCH_ENTRIES =>
        {
            bytes.resize(bytes.bytes() + more.bytes());
            batch.append(next);
        }
        (_, Some(bytes)) => tasks.push_back(ApplyTask::Entries(next, bytes)),
        (_, None) => {
            next.entries = Vec::new();
            tasks.push_back(ApplyTask::Range(low, high, next));
        }
    }
}

impl<S: LogStore, M: StateMachine> Group<S, M> {
    const MACHINE: Worker<Self, ApplyTask<M>> = Worker {
        name: "the state machine",
        parts: |group| (&group.apply_tasks, &group.place.host.0.apply_pool),
        run: Self::run_apply_task,
    };
    const STORE: Worker<Self, StoreTask> = Worker {
        name: "a snapshot or compaction",
        parts: |group| (&group.store_tasks, &group.place.host.0.snapshot_pool),
        run: Self::run_store_task,
    };

    const IDENTITY: Worker<Self, Identity> = Worker {
        name: "the write of the identity",
        parts: |group| (&group.identities, &group.place.host.0.control_pool),
        run: |group, identity| identity::save(&group.store, &identity),
    };

    pub(super) fn save_identity(self: &Arc<Self>, identity: Identity) {
        self.push(Self::IDENTITY, |identities| identities.push_back(identity));
    }

    pub(super) fn push_entries(self: &Arc<Self>, committed: Committed) {
        self.push(Self::MACHINE, |tasks| {
            add_entries(tasks, committed, &self.place.host.0.unapplied)
        });
    }

    pub(super) fn push_apply_task(self: &Arc<Self>, task: ApplyTask<M>) {
        self.push(Self::MACHINE, |tasks| tasks.push_back(task));
    }

    pub(super) fn push_store_task(self: &Arc<Self>, task: StoreTask) {
        self.push(Self::STORE, |tasks| tasks.push_back(task));
    }

    fn run_apply_task(self: &Arc<Self>, task: ApplyTask<M>) -> Result<()> {
        let (mailbox, applier) = (&self.place.mailbox, &mut *self.applier.lock());
        match task {
            _ if mailbox.is_closed() => {}
            ApplyTask::Entries(committed, _bytes) => {
                let entries = applier.apply(&committed)?;
                self.report(applier, Some(entries))?;
            }
            ApplyTask::Range(low, high, mut part) => {
                part.entries = applier.read_log(low, high)?;
                let (entries, last) = (
                    applier.apply(&part)?,
                    std::mem::take(&mut part.entries).pop(),
                );
                if let Some(next) = last.map(|last| last.index + 1).filter(|next| *next < high) {
                    // Other groups may have the thread first.
                    self.push(Self::MACHINE, |tasks| {
                        tasks.push_front(ApplyTask::Range(next, high, part))
                    });
                }
                self.report(applier, Some(entries))?;
            }
            ApplyTask::Restore => {
                applier.restore()?;
                self.report(applier, None)?;
            }
            ApplyTask::Query(query, _permit) => query(applier.machine()),
            ApplyTask::Snapshot => match applier.snapshot() {
                Ok(Some(job)) => self.push_store_task(StoreTask::Snapshot(Box::new(job))),
                Ok(None) => drop(mailbox.input(Input::SnapshotMade(SnapshotOutcome::Skipped))),
                Err(e) => self.snapshot_made(Err(e)),
            },
        }
        Ok(())
    }

    /// Reports the progress to the replica, and responds from this thread.
    fn report(
        self: &Arc<Self>,
        applier: &mut Applier<S, M>,
        entries: Option<Vec<AppliedEntry>>,
    ) -> Result<()> {
        let progress = applier.progress(entries)?;
        let (output, has_more) = catch("the raft core", || {
            let mut replica = self.replica.lock();
            // A failed turn may have left outputs that must not leave.
            let output = (!self.place.mailbox.is_closed()).then(|| replica.on_applied(progress));
            Ok((output.unwrap_or_default(), replica.has_more()))
        })?;
        self.carry_out(output);
        if has_more {
            self.place.mailbox.send(Event::Wake);
        }
        Ok(())
    }

    fn run_store_task(self: &Arc<Self>, task: StoreTask) -> Result<()> {
        match task {
            StoreTask::Compact(to) => match self.store.compact(to) {
                Err(e) if e.is_fatal() => return Err(e.into()),
                Err(e) => log::warn!(
                    "log of group {} not compacted to {to}: {e}",
                    self.place.group
                ),
                Ok(()) => {}
            },
            StoreTask::Snapshot(job) => self.snapshot_made(job.run(&self.store)),
        }
        Ok(())
    }

    fn snapshot_made(&self, result: Result<()>) {
        let result = result.inspect_err(|e| self.snapshot_failed("make a snapshot", e));
        let outcome = result.map_or(SnapshotOutcome::Failed, |()| SnapshotOutcome::Stored);
        self.place.mailbox.input(Input::SnapshotMade(outcome));
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    fn add(tasks: &mut VecDeque<ApplyTask<()>>, budget: &Arc<Budget>, index: u64, bytes: usize) {
        let (mut entry, mut committed) = (Entry::default(), Committed::default());
        (entry.index, entry.data) = (index, vec![0; bytes].into());
        committed.entries.push(entry);
        add_entries(tasks, committed, budget);
    }

    fn describe(tasks: &VecDeque<ApplyTask<()>>) -> String {
        let describe = |task: &ApplyTask<()>| match task {
            ApplyTask::Entries(batch, _) => format!(
                "{:?}",
                Vec::from_iter(batch.entries.iter().map(|entry| entry.index))
            ),
            ApplyTask::Range(low, high, rest) => format!("{low}..{high}/{}", rest.entries.len()),
            _ => "other".to_owned(),
        };
        Vec::from_iter(tasks.iter().map(describe)).join(" ")
    }

    /// A follower with syncs of 20 to 200 ms fell thousands of entries behind: it applied each
    /// small batch with a separate write, which waited for a sync.
    #[test]
    fn waiting_entries_are_merged_up_to_the_next_task() {
        let (mut tasks, budget) = (VecDeque::new(), Budget::new(16 << 20));
        (1..=3).for_each(|index| add(&mut tasks, &budget, index, 200));
        tasks.push_back(ApplyTask::Restore);
        for (index, bytes) in [(4, 200), (5, BATCH_BYTES), (6, 200)] {
            add(&mut tasks, &budget, index, bytes);
        }
        assert_eq!(describe(&tasks), "[1, 2, 3] other [4] [5] [6]");
        tasks.clear();
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn entries_beyond_the_bound_become_one_range() {
        let (mut tasks, budget) = (VecDeque::new(), Budget::new(1000));
        (1..=20).for_each(|index| add(&mut tasks, &budget, index, 200));
        assert_eq!(describe(&tasks), "[1, 2, 3] 4..21/0");
        assert!(budget.used() <= 1000);
        tasks.clear();
        add(&mut tasks, &budget, 21, 2000);
        assert_eq!(describe(&tasks), "[21]");
    }
}
