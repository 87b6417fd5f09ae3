//! The log of one group: writes, compactions and reads.
//!
//! Invariants:
//! 1. Writes are serialized: `writer` is locked from the validation of a write until its new state
//!    is published. Reads do not lock it, except as described in 3.
//! 2. Memory follows disk: a blocking write changes `memory` only after it has succeeded. A
//!    submitted or unsynced write changes `memory` at once, but does not count as persisted. Its
//!    entries are pinned in the cache until it is acknowledged, because they may not be on disk.
//! 3. Entries from RocksDB are checked against the bounds and terms in memory. After a mismatch the
//!    read is repeated with `writer` locked before it reports corruption, because a truncation
//!    reaches the disk before it reaches `memory`.
//! 4. Only [`RaftLog::write`] and the writes of [`multi_group`] wait for the disk while they lock
//!    `writer`.
//! 5. Every write takes the same steps: it reserves queue capacity, locks its groups, is staged,
//!    enters the queue and is published. No write waits for capacity with a locked group, so a full
//!    queue delays no unbounded submission.

pub(crate) mod corruption;
pub(crate) mod multi_group;
mod read;

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard, RwLock};
use raft::eraftpb::{self, SnapshotMetadata};

use crate::config::{StoreOptions, VerifyOnOpen};
use crate::error::{Error, Reason, Result};
use crate::files::snapshot::reader::{SnapshotReader, read_all};
use crate::files::snapshot::writer::{SnapshotWriter, StagedSnapshot};
use crate::files::snapshot::{SnapshotDir, SnapshotId};
use crate::format::record::{self, SnapshotFile, SnapshotRecord};
use crate::format::write_batch::EncodedBatch;
use crate::log::batch::extension::{self, Keys};
use crate::log::batch::{self, Effect, IncomingSnapshot, Replacement, Staged, Sync, Write};
use crate::log::entry_cache::budget::{CacheBudget, CacheOwner};
use crate::log::entry_cache::{Chunk, EntryCache, Places};
use crate::log::group_commit::{Committed, GroupCommit, Reserved, Submission};
use crate::log::group_state::GroupState;
use crate::log::recovery::{self, Depth};
use crate::metrics;
use crate::rocks::db::Db;
use crate::rocks::space::rule::BulkWrite;

/// The log and the states of one group.
pub(crate) struct RaftLog {
    db: Arc<Db>,
    commits: Arc<GroupCommit>,
    cache_budget: Arc<CacheBudget>,
    group: u64,
    snapshot_inline_bytes_max: usize,
    writer: Mutex<Keys>,
    shared: Arc<SharedLog>,
    destroyed: AtomicBool,
    /// Whether the configurations come from a driver that is known to track them.
    pub trusts_conf_states: AtomicBool,
    /// A change holds the upgradable lock during its I/O, so that readers do not wait for the disk.
    corruption: RwLock<KnownCorruption>,
}

/// The corruption that reads have found in a group. The first read marks the group on the disk
/// before it returns.
#[derive(Default)]
struct KnownCorruption {
    cause: Option<String>,
    /// The number of reads that have failed for corruption.
    findings: u64,
    /// How often the group has turned from intact to corrupt.
    episodes: u64,
}

/// The fields of a [`RaftLog`] that the acknowledgements of submitted writes use as well.
struct SharedLog {
    memory: RwLock<Memory>,
    snapshots: Arc<SnapshotDir>,
}

impl CacheOwner for SharedLog {
    fn shrink_cache(&self) {
        self.memory.write().cache.shrink();
    }
}

struct Memory {
    state: GroupState,
    cache: EntryCache,
    persisted: Persisted,
    pending: Pending,
}

/// The submitted writes that are not acknowledged yet, by their numbers.
#[derive(Default)]
struct Pending {
    /// The writes that replace a snapshot file, in order. It is deleted when the write has been
    /// acknowledged.
    replaced: VecDeque<(u64, SnapshotFile)>,
    /// The writes with the first index that each of them changed. Later writes remove
    /// those with the same or a higher index, so both values increase and the first is the lowest.
    changed: VecDeque<(u64, u64)>,
    submitted: u64,
    acknowledged: u64,
}

impl Pending {
    /// Returns the first index whose entry may not be on disk yet, or `u64::MAX`.
    fn pinned_from(&self) -> u64 {
        self.changed.front().map_or(u64::MAX, |changed| changed.1)
    }

    /// Adds a write that changes the log from `changed_from` on; `u64::MAX` if it changes no entry.
    /// Returns its number.
    #[inline]
    fn push(&mut self, changed_from: u64) -> u64 {
        while self
            .changed
            .back()
            .is_some_and(|last| last.1 >= changed_from)
        {
            self.changed.pop_back();
        }
        self.submitted += 1;
        self.changed.push_back((self.submitted, changed_from));
        self.submitted
    }

    /// Removes the oldest write and returns the snapshot file that it replaces.
    #[inline]
    fn pop(&mut self) -> Option<SnapshotFile> {
        self.acknowledged += 1;
        let number = self.acknowledged;
        if self.changed.front().is_some_and(|first| first.0 == number) {
            self.changed.pop_front();
        }
        self.replaced.front().filter(|first| first.0 == number)?;
        self.replaced.pop_front().map(|(_, file)| file)
    }
}

impl Memory {
    /// Publishes any write, and returns the snapshot file that it replaces.
    fn replace(
        &mut self,
        effect: Replacement,
        kept_last: u64,
        changes: &Arc<EncodedBatch>,
    ) -> Option<SnapshotFile> {
        if effect.installed {
            self.cache.clear();
        }
        self.cache.truncate_from(kept_last.saturating_add(1));
        for (first, places) in effect.appended {
            self.cache_entries(first, places, Arc::clone(changes));
        }
        self.cache.compact(effect.next.first_index());
        let old = std::mem::replace(&mut self.state, effect.next);
        let replaced = file_of(&old).filter(|file| file_of(&self.state) != Some(file));
        replaced.cloned()
    }

    #[inline]
    fn cache_entries(&mut self, first: u64, places: Places, bytes: Arc<EncodedBatch>) {
        metrics::appended(places.iter().map(Range::len));
        self.cache.append(Chunk {
            first,
            places,
            bytes,
        });
    }
}

/// Marks the oldest submitted write as acknowledged, before its callback runs.
fn acknowledge(shared: &SharedLog) {
    let mut memory = shared.memory.write();
    let replaced = memory.pending.pop();
    let pinned = memory.pending.pinned_from();
    memory.cache.pin(pinned);
    drop(memory);
    if let Some(file) = replaced {
        shared.snapshots.discard(&file);
    }
}

/// The durable part of the log.
///
/// Only two unsynced writes are tracked: the newest, and an older one that waits for its sync.
/// `floor` moves up to the older one after a sync has covered it, so the persisted index also
/// advances under constant writes.
#[derive(Clone, Copy, Debug, Default)]
struct Persisted {
    /// An index up to which the log is certainly durable.
    floor: u64,
    waiting: Option<Mark>,
    /// `None` if all writes are durable.
    newest: Option<Mark>,
}

/// A write that may not be durable yet, and the last index that is durable once a sync covers it.
#[derive(Clone, Copy, Debug)]
struct Mark {
    ticket: u64,
    last: u64,
}

impl Persisted {
    /// Returns the last durable index of a log that ends at `last`. `durable` is the last durable
    /// ticket.
    fn index(&self, last: u64, durable: u64) -> u64 {
        let covered = |mark: &Mark| mark.ticket <= durable;
        match (&self.newest, &self.waiting) {
            (None, _) => last,
            (Some(newest), _) if covered(newest) => last,
            (_, Some(waiting)) if covered(waiting) => waiting.last,
            _ => self.floor,
        }
    }

    /// Returns the durable part after `newest`, an unsynced write to a log that ended at `last`.
    /// The write left the log unchanged up to `kept`.
    fn after_write(&self, last: u64, kept: u64, newest: Mark, durable: u64) -> Persisted {
        let uncovered = |mark: &Mark| mark.ticket > durable;
        let waiting = self
            .waiting
            .filter(uncovered)
            .or(self.newest.filter(uncovered));
        let waiting = waiting.map(|mark| Mark {
            last: mark.last.min(kept),
            ..mark
        });
        Persisted {
            floor: self.index(last, durable).min(kept),
            waiting: Some(waiting.unwrap_or(newest)),
            newest: Some(newest),
        }
    }
}

impl RaftLog {
    /// Opens a group, verifies its records and deletes its unreferenced snapshot files.
    pub(crate) fn open(
        db: Arc<Db>,
        commits: Arc<GroupCommit>,
        cache_budget: Arc<CacheBudget>,
        group: u64,
        snapshots: Arc<SnapshotDir>,
        options: &StoreOptions,
    ) -> Result<Self> {
        let was_corrupt = snapshots.is_marked_corrupt(group);
        let depth = match options.verification() {
            _ if was_corrupt || db.health.are_logs_suspended() => Depth::Full,
            VerifyOnOpen::Quick => Depth::Quick,
            VerifyOnOpen::Checksums if db.has_verified_files => Depth::AfterChecksums,
            _ => Depth::Full,
        };
        let state = recovery::load(&db, &snapshots, group, depth);
        let state = state.map_err(|e| e.located(group, None))?;

        // After a failed write, RocksDB may show a state that is not on the disk, such as that of a
        // destroyed group.
        if db.wal.check_poison().is_ok() {
            snapshots.remove_of_group(group, file_of(&state));
            if was_corrupt {
                snapshots.unmark_corrupt(group);
            }
        }
        let shared = Arc::new_cyclic(|owner: &Weak<SharedLog>| SharedLog {
            memory: RwLock::new(Memory {
                state,
                cache: EntryCache::new(Arc::clone(&cache_budget), owner.clone()),
                persisted: Persisted::default(),
                pending: Pending::default(),
            }),
            snapshots,
        });
        Ok(RaftLog {
            writer: Mutex::new(Keys::new(&db, group)),
            db,
            commits,
            cache_budget,
            group,
            snapshot_inline_bytes_max: options.snapshot_inline_bytes_max,
            shared,
            destroyed: AtomicBool::new(false),
            trusts_conf_states: AtomicBool::new(false),
            corruption: RwLock::default(),
        })
    }

    pub(crate) fn group(&self) -> u64 {
        self.group
    }

    /// Returns whether the log belongs to the store with this group commit.
    pub(crate) fn is_in(&self, commits: &Arc<GroupCommit>) -> bool {
        Arc::ptr_eq(&self.commits, commits)
    }

    /// Passes the current state to `read` and returns the result.
    #[inline]
    pub(crate) fn state<R>(&self, read: impl FnOnce(&GroupState) -> R) -> R {
        read(&self.shared.memory.read().state)
    }

    /// Returns an index up to which the log is certainly durable.
    pub(crate) fn persisted_index(&self) -> u64 {
        let memory = self.shared.memory.read();
        memory
            .persisted
            .index(memory.state.last_index(), self.commits.durable())
    }

    pub(crate) fn sync(&self) -> Result<()> {
        self.commits.barrier(Sync::Force)
    }

    /// Waits until everything that the group shows is durable and acknowledged.
    ///
    /// # Errors
    /// As [`GroupCommit::barrier`], also if the store was poisoned by another group;
    /// [`Reason::GroupDestroyed`].
    pub(crate) fn wait_until_durable(&self) -> Result<()> {
        self.commits.check_thread()?;
        // A blocking write on another thread is published only after its sync.
        let writer = self.writer.lock();
        let memory = self.shared.memory.read();
        let durable = self.commits.durable();
        let is_durable = memory.pending.submitted == memory.pending.acknowledged
            && (memory.persisted.newest).is_none_or(|newest| newest.ticket <= durable);
        drop((memory, writer));
        if !is_durable {
            self.sync()?;
        }
        self.check_alive()?;
        self.db.wal.check_poison()
    }

    /// Commits one write atomically, then publishes the new state in memory.
    ///
    /// # Errors
    /// A refused write changes nothing. For [`Reason::Rocks`] and [`Reason::Poisoned`], see
    /// [`Reserved::commit`].
    pub(crate) fn write(&self, write: Write<'_>, submission: Submission) -> Result<()> {
        let (reserved, _writer, staged) = self.begin(write, submission)?;
        // An empty write repeats the current state, which may be submitted but not durable yet.
        let committed = reserved.commit(staged.to_commit(), staged.sync)?;
        if !staged.is_empty {
            self.publish_committed(staged, committed);
        }
        Ok(())
    }

    fn publish_committed(&self, staged: Staged, committed: Committed) {
        let mut memory = self.shared.memory.write();
        let replaced = self.publish(&mut memory, staged, committed);
        drop(memory);
        self.cache_budget.trim();
        // A reader that does not find the old file must find the new record in memory.
        if let Some(file) = replaced {
            self.shared.snapshots.discard(&file);
        }
    }

    /// Publishes one write in memory and queues it for the group commit. `on_durable` gets the
    /// result, after the callbacks of all earlier writes.
    ///
    /// # Errors
    /// A refused write changes nothing, and `on_durable` is not called.
    pub(crate) fn submit(
        &self,
        write: Write<'_>,
        submission: Submission,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        self.enqueue(write, submission, on_durable).map(drop)
    }

    /// Publishes one write in memory, and waits until it is acknowledged. Other writers of the
    /// group need not wait for its sync.
    ///
    /// # Errors
    /// As [`RaftLog::write`].
    pub(crate) fn write_beside(&self, write: Write<'_>) -> Result<()> {
        if write.must_sync {
            // The committer waits for such callers to return, so that they share its next sync.
            let (_, outcome) = self.enqueue_awaited(write, Submission::Bounded)?;
            return outcome();
        }
        let (ticket, outcome) = self.enqueue_awaited(write, Submission::CallerWrites)?;
        self.commits.wait_written(ticket);
        outcome()
    }

    /// Publishes one write in memory, and waits until it and all earlier ones are in the WAL,
    /// though not necessarily synced. Other writers of the group need not wait for it.
    ///
    /// # Errors
    /// As [`RaftLog::write`].
    pub(crate) fn write_unsynced(&self, write: Write<'_>) -> Result<()> {
        let (ticket, outcome) = self.enqueue_awaited(write, Submission::CallerWrites)?;
        if self.commits.wait_written(ticket) {
            return Ok(());
        }
        outcome()
    }

    /// Enqueues one write. Returns its ticket, and a function that waits for its acknowledgement.
    fn enqueue_awaited(
        &self,
        write: Write<'_>,
        submission: Submission,
    ) -> Result<(u64, impl FnOnce() -> Result<()>)> {
        // An unbounded channel would allocate capacity for 31 results. The caller may drop the
        // receiver.
        let (sender, receiver) = mpsc::sync_channel(1);
        let ticket = self.enqueue(write, submission, move |result| drop(sender.send(result)))?;
        let outcome = move || {
            receiver
                .recv()
                .unwrap_or_else(|_| Err(self.db.wal.poisoned()))
        };
        Ok((ticket, outcome))
    }

    /// Reserves queue capacity, locks the group and stages a write.
    #[inline(always)]
    fn begin(
        &self,
        write: Write<'_>,
        submission: Submission,
    ) -> Result<(Reserved<'_>, MutexGuard<'_, Keys>, Staged)> {
        let reserved =
            self.commits
                .reserve(&self.db, write.estimated_len(), write.bulk(), submission)?;
        let mut writer = self.writer.lock();
        self.check_alive()?;
        self.db.wal.check_poison()?;
        let staged = self.stage_first(&mut writer, &write)?;
        write.keep_files();
        Ok((reserved, writer, staged))
    }

    /// Publishes one write in memory, queues it and returns its ticket.
    fn enqueue(
        &self,
        write: Write<'_>,
        submission: Submission,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<u64> {
        let (reserved, writer, staged) = self.begin(write, submission)?;
        let changes = staged.to_commit();

        // Locked until the state is published: the acknowledgement may run at any time after
        // `submit`, and needs the new state.
        let mut memory = self.shared.memory.write();
        let shared = Arc::clone(&self.shared);
        let submitted = reserved.submit(changes, staged.sync, move |result: Result<()>| {
            if result.is_ok() {
                acknowledge(&shared);
            }
            on_durable(result);
        });
        let ticket = match submitted {
            Ok(ticket) => ticket,
            Err((error, on_durable)) => {
                // Dropping the callback may run code that needs these locks.
                drop((memory, writer));
                drop(on_durable);
                return Err(error);
            }
        };
        if staged.is_empty {
            memory.pending.push(u64::MAX);
            return Ok(ticket);
        }
        self.publish_submitted(&mut memory, staged, ticket);
        drop(memory);
        self.cache_budget.trim();
        Ok(ticket)
    }

    /// Publishes a write whose callback will [`acknowledge`] it.
    #[inline]
    fn publish_submitted(&self, memory: &mut Memory, staged: Staged, ticket: u64) {
        let number = memory.pending.push(staged.kept_last.saturating_add(1));
        let pinned = memory.pending.pinned_from();
        memory.cache.pin(pinned);
        let committed = Committed {
            ticket,
            durable: false,
        };
        if let Some(file) = self.publish(memory, staged, committed) {
            memory.pending.replaced.push_back((number, file));
        }
    }

    /// Validates and encodes a write that follows the state in memory.
    #[inline]
    fn stage_first(&self, keys: &mut Keys, write: &Write<'_>) -> Result<Staged> {
        let (db, group, state) = (&*self.db, self.group, || self.state(Clone::clone));
        let end = self.state(|state| extension::end_after(state, write));
        let Some(staged) = end.and_then(|end| extension::stage(db, keys, write, &end)) else {
            return batch::stage(db, group, &state(), write);
        };
        debug_assert!(extension::equals_general(
            db,
            keys,
            &state(),
            write,
            &staged
        ));
        Ok(staged)
    }

    /// Publishes the state after a write in memory, and returns the snapshot file that it replaces.
    #[inline]
    fn publish(
        &self,
        memory: &mut Memory,
        staged: Staged,
        committed: Committed,
    ) -> Option<SnapshotFile> {
        let (kept_last, last) = (staged.kept_last, staged.last_index());
        memory.persisted = if committed.durable {
            Persisted::default()
        } else {
            let ticket = committed.ticket;
            let (old_last, durable) = (memory.state.last_index(), self.commits.durable());
            memory
                .persisted
                .after_write(old_last, kept_last, Mark { ticket, last }, durable)
        };
        let replaced = match staged.effect {
            Effect::Extend(places, commit) => {
                memory.state.extend(last, commit);
                memory.cache_entries(kept_last + 1, places, staged.changes);
                None
            }
            Effect::Replace(effect) => memory.replace(*effect, kept_last, &staged.changes),
        };
        debug_assert!(
            replaced.is_none() || staged.sync == Sync::Force,
            "a snapshot file is replaced by a synced write only"
        );
        replaced
    }

    pub(crate) fn check_alive(&self) -> Result<()> {
        if self.destroyed.load(Ordering::Acquire) {
            return Err(Error(Reason::GroupDestroyed { group: self.group }));
        }
        Ok(())
    }

    /// Creates a snapshot file for this group.
    pub(crate) fn stage_snapshot(
        &self,
        index: u64,
        term: u64,
        conf_state: record::ConfState,
    ) -> Result<SnapshotWriter> {
        self.check_alive()?;
        self.db.wal.check_poison()?;
        let id = SnapshotId {
            group: self.group,
            index,
            term,
        };
        SnapshotWriter::create(&self.shared.snapshots, id, conf_state)
    }

    /// Warns if `conf_state` is the stored configuration although a change lies before `applied`.
    /// The write is not refused, because a change that raft-rs has rejected looks the same.
    pub(crate) fn warn_of_unchanged_members(&self, applied: u64, conf_state: &record::ConfState) {
        let passed = self.state(|state| {
            let first = state.unapplied_changes.first().copied();
            first.filter(|change| *change <= applied && *state.conf_state == *conf_state)
        });
        if let Some(change) = passed
            && !self.trusts_conf_states.load(Ordering::Relaxed)
        {
            log::warn!(
                "group {}: index {applied} is recorded with the members from before the \
                 configuration change at {change}; unless that change had no effect, a restart \
                 will count votes wrongly; pass the result of apply_conf_change, not conf_state()",
                self.group
            );
        }
    }

    /// Refuses a file that was staged for another store or group.
    pub(crate) fn check_staged(&self, staged: &StagedSnapshot) -> Result<()> {
        staged.check_owner(&self.shared.snapshots, self.group)
    }

    /// Stages snapshot data: small data in the record, other data in a file, which is durable when
    /// the method returns.
    pub(crate) fn stage_incoming(
        &self,
        metadata: &SnapshotMetadata,
        data: &[u8],
    ) -> Result<IncomingSnapshot> {
        if data.len() <= self.snapshot_inline_bytes_max {
            return Ok(IncomingSnapshot::inline(metadata, data));
        }
        self.db.wal.check_poison()?;
        self.db
            .space
            .check(BulkWrite::Snapshot, data.len() as u64, true)?;
        let conf_state = metadata.get_conf_state().into();
        let mut writer = self.stage_snapshot(metadata.index, metadata.term, conf_state)?;
        writer.add(data)?;
        Ok(IncomingSnapshot::staged(writer.finish()?))
    }

    /// Returns the record of the stored snapshot.
    pub(crate) fn snapshot_record(&self) -> Option<Arc<SnapshotRecord>> {
        self.state(|state| state.snapshot.clone())
    }

    /// Opens the data of the stored snapshot.
    pub(crate) fn open_snapshot(self: &Arc<Self>) -> Result<Option<SnapshotReader>> {
        let open = |record: &Arc<SnapshotRecord>| {
            let reader = SnapshotReader::open(&self.shared.snapshots, self.group, record)?;
            let (log, record) = (Arc::downgrade(self), Arc::clone(record));
            let is_needed = move |log: &Arc<RaftLog>| log.stores_snapshot(&record);
            Ok(reader.observed(move |error| {
                log.upgrade()
                    .filter(&is_needed)
                    .inspect(|log| log.note(error));
            }))
        };
        self.with_snapshot(open).inspect_err(|e| self.note(e))
    }

    /// Returns whether this snapshot is neither replaced nor destroyed.
    fn stores_snapshot(&self, record: &Arc<SnapshotRecord>) -> bool {
        self.check_alive().is_ok() && self.snapshot_record().as_ref() == Some(record)
    }

    /// Returns the record and all data of the stored snapshot.
    pub(crate) fn read_snapshot(&self) -> Result<Option<(Arc<SnapshotRecord>, Vec<u8>)>> {
        self.with_snapshot(|record| {
            let data = read_all(&self.shared.snapshots, self.group, record)?;
            Ok((Arc::clone(record), data))
        })
        .inspect_err(|e| self.note(e))
    }

    /// Calls `read` with the stored snapshot, and again if that fails because a newer snapshot has
    /// replaced the record and its file.
    fn with_snapshot<R>(
        &self,
        mut read: impl FnMut(&Arc<SnapshotRecord>) -> Result<R>,
    ) -> Result<Option<R>> {
        loop {
            self.check_alive()?;
            let Some(record) = self.snapshot_record() else {
                return Ok(None);
            };
            match read(&record) {
                Ok(value) => return Ok(Some(value)),
                Err(e) if self.snapshot_record().as_ref() == Some(&record) => {
                    // A destruction deletes the file and leaves the record in memory.
                    return self.check_alive().and(Err(e));
                }
                Err(_) => {}
            }
        }
    }
}

fn file_of(state: &GroupState) -> Option<&SnapshotFile> {
    state
        .snapshot
        .as_ref()
        .and_then(|record| record.file.as_ref())
}

/// Returns the metadata of a snapshot in raft-rs's type.
pub(crate) fn metadata_of(record: &SnapshotRecord) -> SnapshotMetadata {
    let mut metadata = SnapshotMetadata::default();
    metadata.index = record.index;
    metadata.term = record.term;
    metadata.set_conf_state(eraftpb::ConfState::from(&record.conf_state));
    metadata
}
