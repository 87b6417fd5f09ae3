//! The log of an openraft node in a group of the engine, for all versions of openraft.
//!
//! Invariants:
//! 1. Entry `i` of term `t` is the engine's entry `i + 1` of term `t + 1`
//!    ([`encoding`](crate::encoding)).
//! 2. A term can have several leaders, so entries with the same index and term can differ. The
//!    engine detects changes during a read by their terms. Reads therefore lock `rewrites` for
//!    reading, and all changes of existing entries lock it for writing.
//! 3. A message to a follower begins at the requested index or is empty: the follower appends its
//!    entries directly after the previous ones.
//! 4. The log begins after the last purged log id, which is stored in the write that deletes the
//!    entries.
//! 5. Vote and purged log id contain a node id of any type, for which the engine has no record.
//!    They are metadata of the group, so the engine lists and deletes them with it.
//! 6. The committed log id is the engine's commit index, so the engine refuses to remove committed
//!    entries. The entry contains the rest of the log id. If it was purged, there is no committed
//!    log id to return, and openraft uses that of the state machine.
//! 7. All writes of a group become durable in their order. A purge or commit index that a power cut
//!    undoes is therefore the last write, or followed by lost ones only.
//! 8. Entries of an application's codec are followed by no others, because a log opens only with a
//!    codec that can read its last entry.
//! 9. A node starts only from durable state. It may get a clone of its predecessor's storage, whose
//!    submitted entries are readable, so the reads of a start call
//!    [`GroupLog::prepare_start`].
//! 10. No node starts on an incomplete [copy](crate::copy), whether it has this handle or a new one.

use std::future::Future;
use std::ops::{Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use futures_channel::oneshot;
use parking_lot::RwLock;
use raft_rocks::raft::eraftpb::{Entry, Snapshot};
use raft_rocks::{
    Batch, RaftMachineStorage, RaftStore, SnapshotProducer, SnapshotRequest, StartingNode,
    StoreOptions,
};

use crate::codec::{Codec, check_name};
use crate::conversion::{convert_entries, warn_of_postcard};
use crate::encoding::{
    COPYING, PURGED, VOTE, check_codec, decode_entry, decode_record, encode_entry, encode_record,
    engine_index, engine_range, engine_term,
};
use crate::error::{Error, Result};
use crate::types::{Record, Types};

/// The size of the entries in one message to a follower, in bytes, unless the first one is larger.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// The most bytes of blank entries and memberships that a write may have without a check of the
/// free disk space. That is more than raft-rs gets, because each membership lists all nodes.
const EXEMPT_BYTES_MAX: usize = 64 << 10;

/// The codec of a log. The alias keeps a derived `Clone` from requiring `Clone` of the entries.
type SharedCodec<T> = Arc<dyn Codec<<T as Types>::Entry>>;

/// The log in one group. A clone is another handle of it. Indexes are those of openraft, unless a
/// private method says otherwise.
#[derive(Clone, Debug)]
pub(crate) struct GroupLog<T: Types> {
    group: RaftMachineStorage,
    /// The number of truncations and replacements of the log.
    rewrites: Arc<RwLock<u64>>,
    codec: SharedCodec<T>,
}

/// The last purged log id, and the last log id, which is the purged one in an empty log.
#[derive(Debug, PartialEq)]
pub(crate) struct Bounds<I> {
    pub purged: Option<I>,
    pub last: Option<I>,
}

impl<T: Types> GroupLog<T> {
    /// Opens the log in `group`, after checking that `codec` and the application's types can read
    /// it.
    pub(crate) fn open(group: RaftMachineStorage, codec: impl Codec<T::Entry>) -> Result<Self> {
        check_name(&codec)?;

        // This call fails if the store has failed. It does not wait for pending writes, because the
        // caller may run on an executor; the first read waits for them.
        after_writes(&group, drop)?;
        check_is_whole(&group)?;
        let admission = group.admit(StartingNode::OtherLibrary)?;

        // The codec must be able to read the last entry, if there is one (invariant 8).
        let Range { start, end } = group.log_range();
        for last in group.read_entries(start.max(end - 1)..end, None)? {
            check_codec::<T>(&codec, group.group_id(), &last)?;
        }

        group.set_snapshot_producer(Some(Arc::new(StateMachineSnapshots)));
        let log = GroupLog {
            group,
            rewrites: Arc::default(),
            codec: Arc::new(codec),
        };

        // These reads fail if the group cannot be used, or has other types of node ids or leader
        // ids.
        log.vote()?;
        log.purged()?;
        warn_of_postcard(&log.group, log.codec.name());

        // The admission ends here, because the tasks of a stopped node keep its storage for a while.
        admission.record()?;
        Ok(log)
    }

    pub(crate) fn convert_entries(&self) -> Result<bool> {
        let _exclusive = self.rewrites.write();
        convert_entries::<T>(&self.group, &*self.codec)
    }

    pub(crate) fn batch(&self) -> Batch<'_> {
        self.group.batch()
    }

    pub(crate) fn store(&self) -> &RaftStore {
        self.group.store()
    }

    pub(crate) fn group_id(&self) -> u64 {
        self.group.group_id()
    }

    /// Returns the number of truncations and replacements since the log was opened.
    #[cfg(feature = "openraft-0-9")]
    pub(crate) fn rewrites(&self) -> u64 {
        *self.rewrites.read()
    }

    /// Waits until the submitted entries, votes and truncations are durable, without blocking the
    /// thread. Fails after a failed write or sync.
    async fn wait_until_durable(&self) -> Result<()> {
        let (on_durable, outcome) = acknowledgement();
        after_writes(&self.group, on_durable)?;
        outcome.await
    }

    /// Precedes the reads with which a node starts (invariants 9 and 10).
    pub(crate) async fn prepare_start(&self) -> Result<()> {
        self.wait_until_durable().await?;
        check_is_whole(&self.group)
    }

    pub(crate) fn bounds(&self) -> Result<Bounds<T::LogId>> {
        let purged = self.purged()?;
        let last = self.log_id_at(self.group.log_range().end - 1)?;
        let last = last.or_else(|| purged.clone());
        Ok(Bounds { purged, last })
    }

    pub(crate) fn vote(&self) -> Result<Option<T::Vote>> {
        self.record(VOTE)
    }

    pub(crate) fn committed(&self) -> Result<Option<T::LogId>> {
        self.log_id_at(self.group.hard_state().commit)
    }

    /// Returns the existing entries in a range.
    pub(crate) fn entries(&self, range: impl RangeBounds<u64>) -> Result<Vec<T::Entry>> {
        self.read(engine_range(range), None)
    }

    /// Returns the entries of a message to a follower, or none if the log lacks the first one.
    pub(crate) fn message(&self, range: Range<u64>) -> Result<Vec<T::Entry>> {
        let is_requested = |first: &T::Entry| T::index(&T::log_id(first)) == range.start;
        let mut entries = self.read(engine_range(range.clone()), MESSAGE_BYTES_MAX)?;
        if !entries.first().is_some_and(is_requested) {
            entries.clear();
        }
        Ok(entries)
    }

    /// Stores the vote, and waits until it is durable with all earlier writes.
    pub(crate) async fn save_vote(&self, vote: &T::Vote) -> Result<()> {
        let encoded = encode_record(VOTE, vote)?;
        let batch = self.group.batch().put_metadata(VOTE, encoded);
        submit(batch.must_sync()).await
    }

    /// Submits the committed log id, which becomes durable with the next sync.
    pub(crate) fn save_committed(&self, committed: Option<&T::LogId>) -> Result<()> {
        let Some(log_id) = committed else {
            return Ok(());
        };
        let index = engine_index(T::index(log_id));
        // The result can be dropped, because after a failure the store refuses the next write.
        Ok(self.group.batch().set_commit(index).submit(drop)?)
    }

    /// Submits entries, which are readable at once. Callbacks run in the order of the calls.
    pub(crate) fn append(
        &self,
        entries: impl IntoIterator<Item = T::Entry>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        let mut encoded = Vec::new();
        let mut has_command = false;
        for entry in entries {
            has_command = has_command || !T::is_of_raft(&entry);
            encoded.push(self.encode(&entry)?);
        }

        // The engine takes each entry with data for a command, and would refuse an election or the
        // removal of a member on a nearly full disk.
        let bytes: usize = encoded.iter().map(|entry| entry.data.len()).sum();
        let mut batch = self.batch();
        if !has_command && bytes <= EXEMPT_BYTES_MAX {
            batch = batch.unchecked();
        }
        self.submit_entries(batch, encoded, on_durable)
    }

    pub(crate) fn encode(&self, entry: &T::Entry) -> Result<Entry> {
        encode_entry::<T>(&*self.codec, entry)
    }

    /// Deletes the entries from `index` on. The future waits until that is durable.
    pub(crate) fn truncate(&self, index: u64) -> impl Future<Output = Result<()>> + use<T> {
        let mut rewrites = self.rewrites.write();
        *rewrites += 1;
        let from = engine_index(index).max(self.group.log_range().start);
        submit(self.group.batch().truncate(from))
    }

    /// Deletes the entries up to `log_id`, which can lie beyond the log.
    pub(crate) async fn purge(&self, log_id: &T::LogId) -> Result<()> {
        if let Some(purged) = self.purged()?
            && T::index(&purged) >= T::index(log_id)
        {
            return Ok(());
        }
        self.submit_purge(log_id)?.await
    }

    /// Reads and decodes a record of the group's metadata.
    fn record<R: Record>(&self, key: &str) -> Result<Option<R>> {
        let Some(bytes) = self.group.metadata(key)? else {
            return Ok(None);
        };
        decode_record(self.group_id(), key, &bytes).map(Some)
    }

    fn purged(&self) -> Result<Option<T::LogId>> {
        self.record(PURGED)
    }

    /// Returns the log id of the entry at an index of the engine, if the log contains it.
    fn log_id_at(&self, index: u64) -> Result<Option<T::LogId>> {
        let entries = self.read(index..index.saturating_add(1), None)?;
        Ok(entries.first().map(T::log_id))
    }

    /// Returns the existing entries in a range of the engine's indexes, up to `bytes_max` bytes,
    /// but at least one.
    fn read(&self, range: Range<u64>, bytes_max: impl Into<Option<u64>>) -> Result<Vec<T::Entry>> {
        let no_rewrites = self.rewrites.read();
        let log = self.group.log_range();
        let start = range.start.max(log.start);
        let end = range.end.min(log.end);
        if start >= end {
            return Ok(Vec::new());
        }
        let entries = self.group.read_entries(start..end, bytes_max)?;
        drop(no_rewrites);

        let group = self.group.group_id();
        let decoded = entries
            .iter()
            .map(|entry| decode_entry::<T>(&*self.codec, group, entry));
        decoded.collect()
    }

    /// Submits entries in an empty `batch`. Purged ones are part of a snapshot and are skipped.
    pub(crate) fn submit_entries(
        &self,
        batch: Batch<'_>,
        mut entries: Vec<Entry>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        let log = self.group.log_range();
        let continues_log = |first: &Entry| first.index == log.end;
        if entries.first().is_none_or(continues_log) {
            let batch = batch.append(&entries).replicated();
            return Ok(batch.submit(for_store(on_durable))?);
        }

        // The entries may replace existing ones, so readers have to wait (invariant 2).
        let _exclusive = self.rewrites.write();
        let purged = self.purged()?.map(|id| engine_index(T::index(&id)));
        entries.retain(|entry| purged.is_none_or(|purged| entry.index > purged));

        let initial_snapshot = match entries.first() {
            // openraft itself begins at 0, but its test suite begins logs at other indexes.
            Some(first) if log.is_empty() && purged.is_none() && first.index > log.end => {
                let lowest_term = 1;
                Some(empty_log_after(first.index - 1, lowest_term))
            }
            _ => None,
        };

        let mut batch = batch.append(&entries).replicated();
        if let Some(last) = entries.last() {
            // Delete the old tail explicitly: the engine sees no conflict between two leaders of
            // one term.
            batch = batch.truncate(last.index.saturating_add(1));
        }
        if let Some(snapshot) = &initial_snapshot {
            // A batch installs its snapshot before its entries, whatever the order of the calls.
            batch = batch.apply_snapshot(snapshot);
        }
        Ok(batch.submit(for_store(on_durable))?)
    }

    /// Stores a purged log id and deletes the entries up to it. If the log does not contain this
    /// entry, the state machine installs a snapshot of the leader, which replaces the whole log.
    fn submit_purge(&self, log_id: &T::LogId) -> Result<impl Future<Output = Result<()>> + use<T>> {
        let encoded = encode_record(PURGED, log_id)?;
        let index = engine_index(T::index(log_id));
        let is_in_log = self.log_id_at(index)?.as_ref() == Some(log_id);

        let mut rewrites = self.rewrites.write();
        let batch = self.group.batch().put_metadata(PURGED, encoded);
        if index < self.group.log_range().start {
            return Ok(submit(batch));
        }
        if is_in_log {
            return Ok(submit(batch.set_applied(index).compact(index + 1)));
        }

        *rewrites += 1;
        let start = empty_log_after(index, engine_term::<T>(log_id));
        // Delete later entries explicitly: the engine sees no conflict between two leaders of one
        // term.
        let batch = batch
            .apply_snapshot(&start)
            .truncate(index.saturating_add(1));
        Ok(submit(batch))
    }
}

/// Creates the store of a new node, and returns its only group.
pub(crate) fn create_group(dir: &Path, options: StoreOptions) -> Result<RaftMachineStorage> {
    let group = RaftMachineStorage::create(dir, options)?;
    // The vote is metadata, which the engine does not count as Raft state.
    if group.metadata(VOTE)?.is_some() {
        let text = format!(
            "the store in {} has a vote; restart its node with `open`, or name an empty location \
             for a new node",
            dir.display()
        );
        return Err(Error::new(raft_rocks::ErrorKind::AlreadyExists, text));
    }
    Ok(group)
}

/// Refuses a group into which a copy has begun, and has not ended.
fn check_is_whole(group: &RaftMachineStorage) -> Result<()> {
    if group.metadata(COPYING)?.is_none() {
        return Ok(());
    }

    let reason = format!(
        "group {} is an incomplete copy without its vote; delete the store or destroy the group, \
         and repeat the copy",
        group.group_id()
    );
    Err(Error::invalid("group", reason))
}

/// Calls `on_durable` once all earlier writes of the group are acknowledged. Those that openraft
/// relies on are synced before that, so this needs no sync of its own.
fn after_writes(
    group: &RaftMachineStorage,
    on_durable: impl FnOnce(Result<()>) + Send + 'static,
) -> Result<()> {
    if group.creation_id().is_none() {
        // The group has no writes, and an empty one would cost a sync.
        on_durable(Ok(()));
        return Ok(());
    }
    Ok(group.batch().unchecked().submit(for_store(on_durable))?)
}

/// Lets a callback take the error type of the store.
fn for_store(on_durable: impl FnOnce(Result<()>)) -> impl FnOnce(raft_rocks::Result<()>) {
    |result| on_durable(result.map_err(Error::from))
}

/// Submits a write. The future waits until it is acknowledged, without blocking the thread.
pub(crate) fn submit(batch: Batch<'_>) -> impl Future<Output = Result<()>> + use<> {
    let (on_durable, outcome) = acknowledgement();
    let submitted = batch.submit(for_store(on_durable));
    async move {
        submitted?;
        outcome.await
    }
}

/// Returns the callback for a write, and a future that waits for its result in any runtime.
pub(crate) fn acknowledgement() -> (
    impl FnOnce(Result<()>) + Send + 'static,
    impl Future<Output = Result<()>> + Send + 'static,
) {
    let (sender, outcome) = oneshot::channel();
    let lost = |_| {
        let text = "the store dropped a write without a result; open the store again";
        Error::new(raft_rocks::ErrorKind::Failed, text)
    };

    let on_durable = move |result| drop(sender.send(result));
    (on_durable, async move { outcome.await.map_err(lost)? })
}

/// Returns the snapshot that makes the engine's log empty and continue after `index`.
fn empty_log_after(index: u64, term: u64) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.mut_metadata().index = index;
    snapshot.mut_metadata().term = term;
    snapshot
}

/// Allows the engine to delete entries without a snapshot of its own. openraft requests snapshots
/// from the state machine.
struct StateMachineSnapshots;

impl SnapshotProducer for StateMachineSnapshots {
    fn request(&self, _request: SnapshotRequest) {}
}
