//! The work of a group in the pools: applying entries, and storing snapshots and compactions.
//!
//! Invariants:
//! 1. Entries are applied in order, and a query sees every entry that was output before it.
//! 2. Waiting entries are applied together: each batch costs a write, and a slow node would fall
//!    behind with one write per entry.
//! 3. The queue has only the indexes of the entries, so a slow machine needs no memory.

use std::sync::Arc;

use super::group::{ApplyTask, Group, StoreTask, Worker};
use super::mailbox::Event;
use super::worker::catch;
use crate::apply::applier::Progress;
use crate::consensus::peer::{Committed, SnapshotOutcome};
use crate::model::error::Result;
use crate::model::identity::{self, Identity};
use crate::model::log_store::LogStore;
use crate::model::state_machine::StateMachine;
use crate::replica::Input;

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
        self.push(Self::MACHINE, |tasks| match tasks.back_mut() {
            Some(ApplyTask::Entries(earlier)) => earlier.append(committed),
            _ => tasks.push_back(ApplyTask::Entries(committed)),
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
            ApplyTask::Entries(committed) => {
                let entries = applier.read(&committed)?;
                let progress = applier.apply(&entries, &committed)?;
                if applier.is_behind(&committed) {
                    // Other groups may have the thread first.
                    self.push(Self::MACHINE, |tasks| {
                        tasks.push_front(ApplyTask::Entries(committed))
                    });
                }
                self.report(progress)?;
            }
            ApplyTask::Restore => self.report(applier.restore()?)?,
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
    fn report(self: &Arc<Self>, progress: Progress) -> Result<()> {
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
