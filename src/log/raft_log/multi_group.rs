//! One atomic write of several groups.
//!
//! The write consists of *parts*, each of which changes or destroys one group. A group may have
//! several parts. [`MultiGroupWrite::encode`] locks the groups and validates the parts. The caller
//! then commits them with [`MultiGroupWrite::write`] or [`MultiGroupWrite::submit`].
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

use super::{LogMemory, RaftLog, acknowledge, events};
use crate::commit::demand::{Demand, SyncNeed};
use crate::commit::{Caller, GroupCommit, Reserved};
use crate::db::Db;
use crate::error::{Error, Reason, Result};
use crate::format::write_batch::{self, EncodedBatch};
use crate::log::batch::encode::{encode, encode_destroy};
use crate::log::batch::encoded::EncodedWrite;
use crate::log::batch::extension::ExtensionKeys;
use crate::log::batch::request::Write;
use crate::snapshots::SnapshotDir;

/// The estimated size of the deletions that destroy a group.
const DESTROY_BYTES: usize = 512;

/// The change of one group.
pub(crate) enum GroupChange<'a> {
    /// A log and a write to it. Encoding takes the write and leaves an empty one in its place.
    Write(&'a RaftLog, &'a mut Write<'static>),
    /// The id of a group to destroy, and its log if it is open. No record is read, so that a
    /// corrupt group can be destroyed.
    Destroy(u64, Option<&'a RaftLog>),
}

/// A validated and encoded write of several groups, which are locked.
pub(crate) struct MultiGroupWrite<'a> {
    reserved: Reserved<'a>,
    snapshots: &'a Arc<SnapshotDir>,
    /// The open groups that the parts name, sorted by [`lock_order`].
    groups: Vec<LockedGroup<'a>>,
    /// The parts that write to a group, in the caller's order and without the empty ones.
    parts: Vec<EncodedPart>,
    destroyed_ids: Vec<u64>,
    /// The encoded changes of all parts, including the destructions.
    changes: Vec<Arc<EncodedBatch>>,
    /// The strongest sync that any part needs.
    sync: SyncNeed,
}

/// A validated and encoded write to one of the groups.
struct EncodedPart {
    /// The position of the group in [`MultiGroupWrite::groups`].
    group_position: usize,
    encoded: EncodedWrite,
}

/// An open group that the write changes.
struct LockedGroup<'a> {
    log: &'a RaftLog,
    writer: MutexGuard<'a, ExtensionKeys>,
    /// The position of this group's latest part in [`MultiGroupWrite::parts`].
    latest_part: Option<usize>,
    is_destroyed: bool,
}

/// Returns the key by which logs are sorted before they are locked. The address breaks ties,
/// because the log of a destroyed group can have the same id as a group that was created later.
fn lock_order(log: &RaftLog) -> (u64, usize) {
    (log.group, std::ptr::from_ref(log).addr())
}

/// Locks the writer of each open group that `parts` name, once and in the order of invariant 1.
fn lock_groups<'a>(parts: &[GroupChange<'a>]) -> Vec<LockedGroup<'a>> {
    let mut logs: Vec<&RaftLog> = parts
        .iter()
        .filter_map(|part| match part {
            GroupChange::Write(log, _) => Some(*log),
            GroupChange::Destroy(_, log) => *log,
        })
        .collect();
    logs.sort_unstable_by_key(|log| lock_order(log));
    logs.dedup_by_key(|log| lock_order(log));

    let lock = |log: &'a RaftLog| LockedGroup {
        log,
        writer: log.writer.lock(),
        latest_part: None,
        is_destroyed: false,
    };
    logs.into_iter().map(lock).collect()
}

/// Returns the demand of all parts together. It is unchecked if the parts include a write, and all
/// of their writes are unchecked.
fn total_demand(parts: &[GroupChange<'_>]) -> Demand {
    let mut total = Demand {
        bytes: 0,
        bulk: None,
        data_bytes: 0,
        is_unchecked: true,
    };
    let mut has_write = false;

    for part in parts {
        match part {
            GroupChange::Write(_, write) => {
                total = total.plus(write.demand());
                has_write = true;
            }
            GroupChange::Destroy(..) => total.bytes += DESTROY_BYTES,
        }
    }

    total.is_unchecked &= has_write;
    total
}

impl<'a> MultiGroupWrite<'a> {
    /// Reserves queue capacity, locks the groups, and validates and encodes all parts.
    ///
    /// # Errors
    /// [`Reason::BatchRefused`], [`Reason::NoSpaceForWrite`], [`Reason::Poisoned`]: nothing was
    /// changed, and the staged snapshot files of all parts are deleted.
    pub(crate) fn encode(
        db: &'a Db,
        commits: &'a GroupCommit,
        snapshots: &'a Arc<SnapshotDir>,
        parts: Vec<GroupChange<'a>>,
    ) -> Result<Self> {
        let reserved = commits
            .reserve(db, total_demand(&parts), Caller::Waits)
            .map_err(events::store_batch_refused)?;

        let mut write = MultiGroupWrite {
            reserved,
            snapshots,
            groups: lock_groups(&parts),
            parts: Vec::with_capacity(parts.len()),
            destroyed_ids: Vec::new(),
            changes: Vec::with_capacity(parts.len()),
            sync: SyncNeed::No,
        };
        db.check_poison().map_err(events::store_batch_refused)?;

        // Dropping a `Write` deletes its snapshot files. Hold the writes that may have such files
        // until all parts have proved valid, and only then make the files permanent.
        let mut held_writes = Vec::new();
        for part in parts {
            let (group, result) = match part {
                GroupChange::Write(log, part) => {
                    let part = std::mem::take(part);
                    let result = write.add_write(log, &part);
                    let may_have_files = part.rare_parts.is_some();
                    if may_have_files {
                        held_writes.push(part);
                    }
                    (log.group, result)
                }
                GroupChange::Destroy(group, log) => (group, write.add_destroy(db, group, log)),
            };
            result.map_err(|error| events::write_refused(group, error).in_batch(group))?;
        }

        held_writes.into_iter().for_each(Write::keep_files);
        Ok(write)
    }

    /// Returns the position of `log` in `self.groups`.
    fn position_of(&self, log: &RaftLog) -> Option<usize> {
        self.groups
            .binary_search_by_key(&lock_order(log), |group| lock_order(group.log))
            .ok()
    }

    /// Encodes a write against the state that the earlier parts leave its group in.
    fn add_write(&mut self, log: &RaftLog, write: &Write<'_>) -> Result<()> {
        log.check_alive()?;

        // Each group of the write is locked, so this fails only if an earlier part destroys the
        // group.
        let locked_group = self
            .position_of(log)
            .and_then(|position| Some((position, self.groups.get_mut(position)?)));
        let (group_position, group) = match locked_group {
            Some((position, group)) if !group.is_destroyed => (position, group),
            _ => return Err(write_after_destruction()),
        };

        let previous_part = group
            .latest_part
            .and_then(|position| self.parts.get(position));
        let encoded = match previous_part {
            Some(part) => {
                let state = log.state(|published| part.encoded.next_state(published));
                encode(&log.db, log.group, &state, write)?
            }
            None => log.encode(&mut group.writer, write)?,
        };

        self.sync = self.sync.max(encoded.sync);
        if !encoded.is_empty {
            group.latest_part = Some(self.parts.len());
            self.changes.push(Arc::clone(&encoded.changes));
            self.parts.push(EncodedPart {
                group_position,
                encoded,
            });
        }
        Ok(())
    }

    /// Encodes the destruction of a group. `log` is `None` if the group is not open.
    fn add_destroy(&mut self, db: &Db, group: u64, log: Option<&RaftLog>) -> Result<()> {
        self.changes.push(encode_destroy(db, group)?);
        self.destroyed_ids.push(group);

        // The snapshot files are deleted afterwards, so the write must be durable (invariant 4).
        self.sync = SyncNeed::Force;

        if let Some(log) = log
            && let Some(position) = self.position_of(log)
            && let Some(locked_group) = self.groups.get_mut(position)
        {
            locked_group.is_destroyed = true;
        }
        Ok(())
    }

    /// Returns the changes of all parts as one batch, or `None` if there are none.
    fn joined_changes(&self) -> Option<Arc<EncodedBatch>> {
        match &*self.changes {
            [] => None,
            [only] => Some(Arc::clone(only)),
            all => Some(Arc::new(write_batch::join(all))),
        }
    }

    /// Commits the write, publishes the new states in memory, and deletes the files of the
    /// destroyed groups.
    ///
    /// # Errors
    /// As [`Reserved::commit`].
    pub(crate) fn write(self) -> Result<()> {
        let changes = self.joined_changes();
        let committed = self.reserved.commit(changes, self.sync)?;

        for part in self.parts {
            if let Some(group) = self.groups.get(part.group_position) {
                group.log.publish_committed(part.encoded, committed);
            }
        }

        for group in self.groups.iter().filter(|group| group.is_destroyed) {
            group.mark_destroyed(&mut group.log.shared.memory.write());
        }
        remove_files(self.snapshots, &self.destroyed_ids);
        Ok(())
    }

    /// Publishes the write in memory and queues it, as [`RaftLog::submit`] does.
    ///
    /// # Errors
    /// As [`RaftLog::submit`]. After an error, `on_durable` is dropped while the groups are locked.
    pub(crate) fn submit(self, on_durable: impl FnOnce(Result<()>) + Send + 'static) -> Result<()> {
        let changes = self.joined_changes();
        let reserved = self.reserved;
        let groups = self.groups;
        let destroyed_ids = self.destroyed_ids;

        // Each part is one pending write of its group, so a group is listed once for each part.
        let logs_to_acknowledge: Vec<_> = self
            .parts
            .iter()
            .filter_map(|part| groups.get(part.group_position))
            .map(|group| Arc::clone(&group.log.shared))
            .collect();
        let snapshots = Arc::clone(self.snapshots);

        // Keep the memories locked until the parts are published. The callback may run at any time
        // after `submit`, and must find the parts among the pending writes.
        let mut memories: Vec<_> = groups
            .iter()
            .map(|group| group.log.shared.memory.write())
            .collect();
        let submitted = reserved.submit(changes, self.sync, move |result: Result<()>| {
            if result.is_ok() {
                for shared in &logs_to_acknowledge {
                    acknowledge(shared);
                }
                remove_files(&snapshots, &destroyed_ids);
            }
            on_durable(result);
        });
        let ticket = submitted.map_err(|(error, _uncalled_callback)| error)?;

        for part in self.parts {
            if let Some(group) = groups.get(part.group_position)
                && let Some(memory) = memories.get_mut(part.group_position)
            {
                group.log.publish_submitted(memory, part.encoded, ticket);
            }
        }
        for (group, mut memory) in groups.iter().zip(memories) {
            if group.is_destroyed {
                group.mark_destroyed(&mut memory);
            }
        }

        // All groups share one cache budget, so any group can trim it. A trim locks the memories,
        // whose guards the loop above has dropped.
        if let Some(group) = groups.first() {
            group.log.cache_budget.trim();
        }
        Ok(())
    }
}

impl LockedGroup<'_> {
    /// Makes later writes and reads of entries return [`Reason::GroupDestroyed`].
    fn mark_destroyed(&self, memory: &mut LogMemory) {
        self.log.destroyed.store(true, Ordering::Release);
        memory.cache.clear();
        memory.fetch_results.free_all();
    }
}

fn write_after_destruction() -> Error {
    Error(Reason::InvalidArgument {
        field: "batch",
        reason: "a write follows the destruction of its group; create the group again in a later \
                 batch"
            .to_owned(),
    })
}

/// Deletes the snapshot files and the marks of destroyed groups. If a snapshot file remains, the
/// next open deletes it.
fn remove_files(snapshots: &SnapshotDir, groups: &[u64]) {
    for group in groups {
        snapshots.remove_group_files_except(*group, None);
        snapshots.unmark_corrupt(*group);
        // A later group with this id may have nothing but its snapshot.
        snapshots.set_redundant(*group, false);
        events::group_destroyed(*group);
    }
}
