//! A write while its groups are locked: from the validation of its parts to their publication.
//!
//! Invariants, in addition to those of each [`RaftLog`]:
//! 1. The writers of all groups are locked in ascending order, from the validation of the first
//!    part until the last one is published. Their memories are locked in the same order.
//! 2. Each part is validated against the state that the parts before it leave. No part has an
//!    effect, not even on its snapshot file, unless all are valid.
//! 3. The snapshot files of a destroyed group are deleted only after the write is durable.
//! 4. A cache keeps no bytes of another part allocated. Otherwise the budget could not bound the
//!    memory: one entry of an idle group would hold the whole buffer of its write.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::FairMutexGuard;
use smallvec::SmallVec;

use super::memory::{AcceptedWrite, LogMemory};
use super::part::{Part, total_demand};
use super::{RaftLog, events};
use crate::commit::demand::SyncNeed;
use crate::commit::{Committed, Reserved};
use crate::db::Db;
use crate::error::{Error, Reason, Result};
use crate::format::write_batch::EncodedBatch;
use crate::log::batch::comparison::paths_agree;
use crate::log::batch::encode::{GroupEncoding, WriteEncoder};
use crate::log::batch::encoded::{Effect, EncodedWrite};
use crate::log::batch::extension;
use crate::log::batch::request::Write;
use crate::log::group_state::GroupState;
use crate::snapshots::SnapshotDir;

/// A list with an item for each group or part, which needs no allocation in a write of one group.
type List<T> = SmallVec<T, 1>;

/// The locked groups of a write, and its effects on them. Dropping it unlocks the groups.
///
/// The steps are [`lock`](Self::lock), [`encode`](Self::encode), and then [`commit`](Self::commit)
/// or [`submit`](Self::submit). They work in place, because moves of this struct would add to the
/// cost of each append.
#[derive(Default)]
pub(super) struct LockedWrite<'a> {
    /// The open groups that the parts name, sorted by [`lock_order`].
    groups: List<LockedGroup<'a>>,
    /// The parts that write to a group, in the caller's order.
    parts: List<EncodedPart>,
    destroyed: Vec<DestroyedGroup>,
}

/// An open group that the write changes.
struct LockedGroup<'a> {
    log: &'a RaftLog,
    writer: FairMutexGuard<'a, GroupEncoding>,
    /// The position in [`LockedWrite::parts`] of the latest part that changes this group.
    latest_part: Option<usize>,
    is_destroyed: bool,
}

/// A validated and encoded write to one of the groups.
struct EncodedPart {
    /// The position of the group in [`LockedWrite::groups`].
    group_position: usize,
    /// `None` if the part changes nothing.
    effect: Option<Effect>,
}

/// The first invalid part of a write.
pub(super) struct RefusedPart {
    pub group: u64,
    pub error: Error,
}

/// Returns the key by which logs are sorted before they are locked. The address breaks ties,
/// because the log of a destroyed group can have the same id as a group that was created later.
#[inline]
fn lock_order(log: &RaftLog) -> (u64, usize) {
    (log.group, std::ptr::from_ref(log).addr())
}

/// # Before the group commit
impl<'a> LockedWrite<'a> {
    /// Locks the writer of each open group that `parts` name, once and in the order of invariant 1.
    #[inline(always)]
    pub(super) fn lock(&mut self, parts: &[Part<'a>]) {
        // The usual write has one group, and needs no allocation for their order.
        if let [Part::Write(log, _)] = parts {
            self.groups.push(LockedGroup::lock(log));
            return;
        }

        let mut logs = Vec::from_iter(parts.iter().filter_map(Part::log));
        logs.sort_unstable_by_key(|log| lock_order(log));
        logs.dedup_by_key(|log| lock_order(log));

        self.groups.extend(logs.into_iter().map(LockedGroup::lock));
        self.parts.reserve_exact(parts.len());
    }

    /// Validates and encodes all `parts`. If all are valid, keeps their snapshot files.
    #[inline(always)]
    pub(super) fn encode(
        &mut self,
        db: &Db,
        parts: &mut [Part<'a>],
    ) -> std::result::Result<EncodedWrite, RefusedPart> {
        let later_parts = parts.get(1..).unwrap_or_default();
        let mut encoder = WriteEncoder::new(db, total_demand(later_parts).bytes);
        for part in &*parts {
            let added = match part {
                Part::Write(log, write) => self.add_write(&mut encoder, log, write),
                Part::Destroy {
                    group,
                    log,
                    snapshots,
                } => self.add_destruction(&mut encoder, *group, *log, snapshots),
            };
            if let Err(error) = added {
                let group = part.group();
                return Err(RefusedPart { group, error });
            }
        }

        // All parts are valid, so their files may stay (invariant 2).
        for part in &mut *parts {
            if let Part::Write(_, write) = part {
                write.keep_files();
            }
        }

        let encoded = encoder.finish();
        if parts.len() > 1
            && let Some(changes) = &encoded.changes
        {
            self.copy_entries(changes);
        }
        Ok(encoded)
    }

    /// Encodes a write against the state that the earlier parts leave its group in.
    #[inline(always)]
    fn add_write(
        &mut self,
        encoder: &mut WriteEncoder<'_>,
        log: &RaftLog,
        write: &Write<'_>,
    ) -> Result<()> {
        log.check_alive()?;

        // Each group of the write is locked, so this fails only if an earlier part destroys the
        // group.
        let (group_position, group) = match find(&mut self.groups, log) {
            Some((position, group)) if !group.is_destroyed => (position, group),
            _ => return Err(write_after_destruction()),
        };

        let previous_effect = group
            .latest_part
            .and_then(|position| self.parts.get(position)?.effect.as_ref());
        let mut compression = group.writer.compressor.begin(write);
        let effect = if previous_effect.is_none() && compression.is_none() {
            group.add_first_write(encoder, write)?
        } else {
            let state = log.state(|published| match previous_effect {
                Some(previous) => previous.next_state(published),
                None => published.clone(),
            });
            encoder.add_write(log.group, &state, write, compression.as_mut())?
        };
        if let Some(attempt) = compression {
            group.writer.compressor.end(attempt);
        }

        if effect.is_some() {
            group.latest_part = Some(self.parts.len());
        }
        self.parts.push(EncodedPart {
            group_position,
            effect,
        });
        Ok(())
    }

    /// Encodes the destruction of a group. `log` is `None` if the group is not open.
    ///
    /// Also marks an open group, so that a later part for it is refused. The group's snapshot files
    /// are only noted here, and deleted once the write is durable (invariant 3).
    fn add_destruction(
        &mut self,
        encoder: &mut WriteEncoder<'_>,
        group: u64,
        log: Option<&RaftLog>,
        snapshots: &Arc<SnapshotDir>,
    ) -> Result<()> {
        if let Some(log) = log
            && let Some((_, locked_group)) = find(&mut self.groups, log)
        {
            locked_group.is_destroyed = true;
        }

        let snapshots = Arc::clone(snapshots);
        self.destroyed.push(DestroyedGroup { group, snapshots });
        encoder.add_destruction(group)
    }

    /// Gives each run of entries a buffer of its own for the cache (invariant 4).
    fn copy_entries(&mut self, changes: &EncodedBatch) {
        for effect in self.parts.iter_mut().flat_map(|part| &mut part.effect) {
            for run in effect.appended() {
                run.copy_from(changes);
            }
        }
    }
}

/// Returns the position of `log` in the sorted `groups`, and its group.
#[inline(always)]
fn find<'g, 'a>(
    groups: &'g mut [LockedGroup<'a>],
    log: &RaftLog,
) -> Option<(usize, &'g mut LockedGroup<'a>)> {
    let order = |group: &LockedGroup<'_>| lock_order(group.log);
    let position = groups.binary_search_by_key(&lock_order(log), order).ok()?;
    Some((position, groups.get_mut(position)?))
}

/// # The group commit and the publication
impl LockedWrite<'_> {
    /// Commits the write and waits for its acknowledgement. Then publishes the parts in memory, and
    /// deletes the files that no group needs any longer.
    ///
    /// # Errors
    /// As [`Reserved::commit`].
    #[inline(always)]
    pub(super) fn commit(&mut self, reserved: Reserved<'_>, encoded: EncodedWrite) -> Result<()> {
        // Even a write that changes nothing goes through the queue. The state that it repeats may
        // stem from a submitted write that is not durable yet, so it has to wait for that write.
        let committed = reserved.commit(encoded.changes.clone(), encoded.sync)?;
        self.publish_final(encoded, committed);
        Ok(())
    }

    /// Queues a write that has no callback, and publishes its parts in memory.
    ///
    /// # Errors
    /// As [`Reserved::submit`].
    pub(super) fn submit_detached(
        &mut self,
        reserved: Reserved<'_>,
        encoded: EncodedWrite,
    ) -> Result<()> {
        if encoded.sync != SyncNeed::No {
            return self.submit(reserved, encoded, drop).map(drop);
        }

        // A write that needs no sync has no entry or snapshot that memory would have to keep until
        // its acknowledgement. The committer thus need not visit the group, which would move the
        // group's memory between the caches of two cores.
        let submitted = reserved.submit(encoded.changes.clone(), encoded.sync, drop);
        let ticket = submitted.map_err(|(error, _)| error)?;
        let not_yet_durable = Committed {
            ticket,
            durable: false,
        };
        self.publish_final(encoded, not_yet_durable);
        Ok(())
    }

    /// Publishes the parts of a write that leaves nothing to do at its acknowledgement.
    #[inline(always)]
    fn publish_final(&mut self, encoded: EncodedWrite, committed: Committed) {
        let Some(changes) = encoded.changes else {
            return;
        };

        for part in &mut self.parts {
            if let Some(group) = self.groups.get(part.group_position)
                && let Some(effect) = part.effect.take()
            {
                group.publish_final(effect, &changes, committed);
            }
        }

        if !self.destroyed.is_empty() {
            for group in self.groups.iter().filter(|group| group.is_destroyed) {
                group.mark_destroyed(&mut group.log.shared.memory.write());
            }
            self.destroyed.iter().for_each(DestroyedGroup::remove_files);
        }
    }

    /// Queues the write, publishes its parts in memory and returns its ticket. `on_durable` later
    /// gets the result, unless this call returns an error.
    ///
    /// # Errors
    /// As [`Reserved::submit`].
    #[inline(always)]
    pub(super) fn submit(
        &mut self,
        reserved: Reserved<'_>,
        encoded: EncodedWrite,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<u64> {
        let on_result = self.acknowledge_before(on_durable);

        // Keep the memories locked until the parts are published. The callback may run at any time
        // after `submit`, and must find the parts among the pending writes.
        let mut memories = List::new();
        for group in &self.groups {
            memories.push(group.log.shared.memory.write());
        }
        let ticket = match reserved.submit(encoded.changes.clone(), encoded.sync, on_result) {
            Ok(ticket) => ticket,
            Err((error, uncalled_callback)) => {
                // Dropping the callback may run code that needs these locks.
                drop(memories);
                self.unlock();
                drop(uncalled_callback);
                return Err(error);
            }
        };

        let not_yet_durable = Committed {
            ticket,
            durable: false,
        };
        for part in &mut self.parts {
            if let Some(group) = self.groups.get(part.group_position)
                && let Some(memory) = memories.get_mut(part.group_position)
            {
                match (part.effect.take(), &encoded.changes) {
                    (Some(effect), Some(changes)) => {
                        memory.publish_pending(effect, &group.accepted(changes, not_yet_durable));
                    }
                    _ => memory.add_empty_pending(),
                }
            }
        }
        for (group, memory) in self.groups.iter().zip(&mut memories) {
            if group.is_destroyed {
                group.mark_destroyed(memory);
            }
        }
        drop(memories);

        // All groups share one cache budget, so any group can trim it. A trim locks the memories.
        if let Some(group) = self.groups.first() {
            group.log.cache_budget.trim();
        }
        Ok(ticket)
    }

    /// Returns the callback for the group commit. After a success, it marks the parts as
    /// acknowledged and deletes the files of the destroyed groups before it calls `on_durable`.
    #[inline(always)]
    fn acknowledge_before<F>(&mut self, on_durable: F) -> impl FnOnce(Result<()>) + Send + use<F>
    where
        F: FnOnce(Result<()>) + Send + 'static,
    {
        // Each part is one pending write of its group, so a group is listed once for each part.
        let mut pending_logs = List::new();
        for part in &self.parts {
            if let Some(group) = self.groups.get(part.group_position) {
                pending_logs.push(Arc::clone(&group.log.shared));
            }
        }
        let destroyed = std::mem::take(&mut self.destroyed);

        move |result| {
            if result.is_ok() {
                pending_logs.iter().for_each(|log| log.acknowledge());
                destroyed.iter().for_each(DestroyedGroup::remove_files);
            }
            on_durable(result);
        }
    }

    pub(super) fn unlock(&mut self) {
        self.groups.clear();
    }
}

impl<'a> LockedGroup<'a> {
    #[inline]
    fn lock(log: &'a RaftLog) -> Self {
        LockedGroup {
            log,
            writer: log.writer.lock(),
            latest_part: None,
            is_destroyed: false,
        }
    }

    /// Validates a write against the published state, and encodes it without compression. A plain
    /// append takes the fast path of [`extension`].
    #[inline(always)]
    fn add_first_write(
        &mut self,
        encoder: &mut WriteEncoder<'_>,
        write: &Write<'_>,
    ) -> Result<Option<Effect>> {
        let log = self.log;
        let keys = &mut self.writer.keys;
        let copy_state = || log.state(GroupState::clone);

        if let Some(end) = log.state(|state| extension::end_after(state, write)) {
            debug_assert!(paths_agree(&log.db, keys, &copy_state(), write, &end));
            if let Some(effect) = encoder.add_extension(keys, write, &end)? {
                return Ok(Some(effect));
            }
        }

        encoder.add_write(log.group, &copy_state(), write, None)
    }

    /// Publishes a part without recording it as pending. Then trims the entry caches to their
    /// budget, and deletes the snapshot file that the part has replaced.
    #[inline(always)]
    fn publish_final(&self, effect: Effect, changes: &Arc<EncodedBatch>, committed: Committed) {
        let mut memory = self.log.shared.memory.write();
        let replaced_file = memory.publish(effect, &self.accepted(changes, committed));
        drop(memory);
        self.log.cache_budget.trim();

        // Delete the old file only after the publication, so that a reader that misses the file
        // finds the new snapshot when it tries again.
        if let Some(file) = replaced_file {
            self.log.shared.snapshots.discard(&file);
        }
    }

    /// Describes the accepted write for the publication of this group's parts.
    #[inline]
    fn accepted<'c>(
        &self,
        changes: &'c Arc<EncodedBatch>,
        committed: Committed,
    ) -> AcceptedWrite<'c> {
        AcceptedWrite {
            group: self.log.group,
            changes,
            committed,
            durable_ticket: self.log.commits.queue().durable(),
        }
    }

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

/// A group whose files remain to be deleted when its destruction is durable (invariant 3).
struct DestroyedGroup {
    group: u64,
    snapshots: Arc<SnapshotDir>,
}

impl DestroyedGroup {
    /// Deletes the snapshot files and the marks. If a snapshot file remains, the next open deletes
    /// it.
    fn remove_files(&self) {
        let DestroyedGroup { group, snapshots } = self;
        snapshots.remove_group_files_except(*group, None);
        snapshots.unmark_corrupt(*group);
        // A later group with this id may have nothing but its snapshot.
        snapshots.set_redundant(*group, false);
        events::group_destroyed(*group);
    }
}
