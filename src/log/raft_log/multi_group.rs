//! One atomic write of several groups.
//!
//! Invariants, in addition to those of each [`RaftLog`]:
//! 1. The writers of all groups are locked in ascending order, from the validation of the first
//!    part until the last one is published. Their memories are locked in the same order.
//! 2. Each part is validated against the state that the parts before it leave. No part has an
//!    effect, not even on its snapshot file, unless all are valid.
//! 3. All parts are one request of the group commit, and so one record of the WAL.
//! 4. The snapshot files of a destroyed group are deleted only after the write is durable.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::MutexGuard;

use super::{Memory, RaftLog, acknowledge};
use crate::error::{Error, Reason, Result};
use crate::files::snapshot::SnapshotDir;
use crate::format::write_batch::{self, EncodedBatch};
use crate::log::batch::extension::Keys;
use crate::log::batch::{self, Staged, Sync, Write};
use crate::log::group_commit::{GroupCommit, Reserved, Submission};
use crate::rocks::db::Db;

/// The estimated size of the deletions that destroy a group.
const DESTROY_BYTES: usize = 512;

/// The change of one group.
pub(crate) enum Part<'a> {
    /// A log and its write, which the staging takes.
    Write(&'a RaftLog, &'a mut Write<'static>),
    /// The id of a group to destroy, and its log if it is open. No record is read, so that a
    /// corrupt group can be destroyed.
    Destroy(u64, Option<&'a RaftLog>),
}

/// A validated and encoded write of several groups, which are locked.
pub(crate) struct MultiGroupWrite<'a> {
    reserved: Reserved<'a>,
    snapshots: &'a Arc<SnapshotDir>,
    members: Vec<Member<'a>>,
    /// The parts that change a group, each with the number of its member.
    staged: Vec<(usize, Staged)>,
    destroyed: Vec<u64>,
    changes: Vec<Arc<EncodedBatch>>,
    sync: Sync,
}

/// An open group that the write changes.
struct Member<'a> {
    log: &'a RaftLog,
    writer: MutexGuard<'a, Keys>,
    /// The number of its latest staged part.
    latest: Option<usize>,
    is_destroyed: bool,
}

/// Returns the place of a log in the order of locks. A destroyed group shares its id with its
/// successor.
fn rank(log: &RaftLog) -> (u64, usize) {
    (log.group, std::ptr::from_ref(log).addr())
}

impl<'a> MultiGroupWrite<'a> {
    /// Reserves queue capacity, locks the groups, and validates and encodes all parts.
    ///
    /// # Errors
    /// [`Reason::BatchRefused`], [`Reason::NoSpaceForWrite`], [`Reason::Poisoned`]: nothing was
    /// changed, and the staged snapshot files of all parts are deleted.
    pub(crate) fn stage(
        db: &'a Db,
        commits: &'a GroupCommit,
        snapshots: &'a Arc<SnapshotDir>,
        parts: Vec<Part<'a>>,
    ) -> Result<Self> {
        let sizes = parts.iter().map(|part| match part {
            Part::Write(_, write) => write.estimated_len(),
            Part::Destroy(..) => DESTROY_BYTES,
        });
        let kinds = parts.iter().filter_map(|part| match part {
            Part::Write(_, write) => write.bulk(),
            Part::Destroy(..) => None,
        });
        let reserved = commits.reserve(db, sizes.sum(), kinds.max(), Submission::Bounded)?;
        let logs = parts.iter().filter_map(|part| match part {
            Part::Write(log, _) => Some(*log),
            Part::Destroy(_, log) => *log,
        });
        let mut logs: Vec<&RaftLog> = logs.collect();
        logs.sort_unstable_by_key(|log| rank(log));
        logs.dedup_by_key(|log| rank(log));
        let lock = |log: &'a RaftLog| Member {
            log,
            writer: log.writer.lock(),
            latest: None,
            is_destroyed: false,
        };
        let mut write = MultiGroupWrite {
            reserved,
            snapshots,
            members: logs.into_iter().map(lock).collect(),
            staged: Vec::with_capacity(parts.len()),
            destroyed: Vec::new(),
            changes: Vec::with_capacity(parts.len()),
            sync: Sync::No,
        };
        db.wal.check_poison()?;
        let mut may_have_files = Vec::new();
        for part in parts {
            let (group, added) = match part {
                Part::Write(log, part) => {
                    let part = std::mem::take(part);
                    let added = write.add_write(log, &part);
                    if part.rest.is_some() {
                        may_have_files.push(part);
                    }
                    (log.group, added)
                }
                Part::Destroy(group, log) => (group, write.add_destroy(db, group, log)),
            };
            added.map_err(|error| error.in_batch(group))?;
        }
        may_have_files.into_iter().for_each(Write::keep_files);
        Ok(write)
    }

    fn member(members: &[Member<'a>], log: &RaftLog) -> Option<usize> {
        let found = members.binary_search_by_key(&rank(log), |member| rank(member.log));
        found.ok()
    }

    fn add_write(&mut self, log: &RaftLog, write: &Write<'_>) -> Result<()> {
        log.check_alive()?;
        let found = Self::member(&self.members, log);
        let found = found.and_then(|number| Some((number, self.members.get_mut(number)?)));
        let Some((number, member)) = found.filter(|(_, member)| !member.is_destroyed) else {
            return Err(Error(Reason::InvalidArgument {
                field: "batch",
                reason: "a write follows the destruction of its group; create the group again in a later batch".to_owned(),
            }));
        };
        let staged = match member.latest.and_then(|latest| self.staged.get(latest)) {
            Some((_, latest)) => {
                let state = log.state(|published| latest.next(published));
                batch::stage(&log.db, log.group, &state, write)?
            }
            None => log.stage_first(&mut member.writer, write)?,
        };
        self.sync = self.sync.max(staged.sync);
        if !staged.is_empty {
            member.latest = Some(self.staged.len());
            self.changes.push(Arc::clone(&staged.changes));
            self.staged.push((number, staged));
        }
        Ok(())
    }

    fn add_destroy(&mut self, db: &Db, group: u64, log: Option<&RaftLog>) -> Result<()> {
        self.changes.push(batch::stage_destroy(db, group)?);
        self.destroyed.push(group);
        self.sync = Sync::Force;
        let number = log.and_then(|log| Self::member(&self.members, log));
        if let Some(member) = number.and_then(|number| self.members.get_mut(number)) {
            member.is_destroyed = true;
        }
        Ok(())
    }

    fn joined(&self) -> Option<Arc<EncodedBatch>> {
        match &*self.changes {
            [] => None,
            [only] => Some(Arc::clone(only)),
            all => Some(Arc::new(write_batch::join(all))),
        }
    }

    /// Commits the write, then publishes the new states in memory.
    ///
    /// # Errors
    /// As [`Reserved::commit`].
    pub(crate) fn write(self) -> Result<()> {
        let changes = self.joined();
        let committed = self.reserved.commit(changes, self.sync)?;
        for (number, staged) in self.staged {
            if let Some(member) = self.members.get(number) {
                member.log.publish_committed(staged, committed);
            }
        }
        for member in self.members.iter().filter(|member| member.is_destroyed) {
            member.end(&mut member.log.shared.memory.write());
        }
        remove_files(self.snapshots, &self.destroyed);
        Ok(())
    }

    /// Publishes the write in memory and queues it, as [`RaftLog::submit`] does.
    ///
    /// # Errors
    /// As there. `on_durable` is then dropped while the groups are locked.
    pub(crate) fn submit(self, on_durable: impl FnOnce(Result<()>) + Send + 'static) -> Result<()> {
        let (changes, reserved) = (self.joined(), self.reserved);
        let (members, destroyed) = (self.members, self.destroyed);
        let changed = self.staged.iter().filter_map(|(at, _)| members.get(*at));
        let changed: Vec<_> = changed.map(|of| Arc::clone(&of.log.shared)).collect();
        let snapshots = Arc::clone(self.snapshots);
        // Locked until the states are published, which the acknowledgement needs.
        let memories = members.iter().map(|of| of.log.shared.memory.write());
        let mut memories: Vec<_> = memories.collect();
        let submitted = reserved.submit(changes, self.sync, move |result: Result<()>| {
            if result.is_ok() {
                changed.iter().for_each(|shared| acknowledge(shared));
                remove_files(&snapshots, &destroyed);
            }
            on_durable(result);
        });
        let ticket = submitted.map_err(|(error, _)| error)?;
        for (number, staged) in self.staged {
            if let Some((member, memory)) = members.get(number).zip(memories.get_mut(number)) {
                member.log.publish_submitted(memory, staged, ticket);
            }
        }
        for (member, mut memory) in members.iter().zip(memories) {
            if member.is_destroyed {
                member.end(&mut memory);
            }
        }
        if let Some(member) = members.first() {
            member.log.cache_budget.trim();
        }
        Ok(())
    }
}

impl Member<'_> {
    /// Makes later writes and reads of entries return [`Reason::GroupDestroyed`].
    fn end(&self, memory: &mut Memory) {
        self.log.destroyed.store(true, Ordering::Release);
        memory.cache.clear();
    }
}

/// Deletes the snapshot files of destroyed groups. The next open deletes those that remain.
fn remove_files(snapshots: &SnapshotDir, groups: &[u64]) {
    for group in groups {
        snapshots.remove_of_group(*group, None);
        snapshots.unmark_corrupt(*group);
    }
}
