//! The log of an openraft node in a group of the engine.
//!
//! Invariants:
//! 1. Entry `i` of term `t` is the engine's entry `i + 1` of term `t + 1`
//!    ([`encoding`](crate::encoding)).
//! 2. A term can have several leaders, so entries with the same index and term can differ. The
//!    engine detects changes during a read by their terms. Reads therefore lock `rewrites` for
//!    reading, and all changes of existing entries lock it for writing.
//! 3. A message to a follower continues the earlier ones of its leader. openraft's replication tasks
//!    outlive the leadership of their node, whose log the next leader can then rewrite. A reader
//!    returns no entries for messages once that has happened: a leader never rewrites its own log.
//! 4. The log begins after the last purged log id, which is stored in the write that deletes the entries.
//! 5. Vote and purged log id contain a node id of any type, for which the engine has no record.
//!    They are metadata of the group, so the engine lists and deletes them with it.
//! 6. The committed log id is the engine's commit index, so the engine refuses to remove committed
//!    entries. The entry contains the rest of the log id. If it was purged, there is no committed log
//!    id to return, and openraft uses that of the state machine.
//! 7. All writes of a group become durable in their order. A purge or commit index that a power cut
//!    undoes is therefore the last write, or followed by lost ones only.
//! 8. Entries of an application's codec are followed by no others, because a log opens only with a codec
//!    that can read its last entry.

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::ops::{Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;

use openraft::async_runtime::AsyncOneshotSendExt;
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{
    LogId, LogState, OptionalSend, RaftLogId, RaftLogReader, RaftTypeConfig, StorageError,
    StorageIOError, Vote,
};
use parking_lot::RwLock;
use raft_rocks::raft::eraftpb::{Entry, Snapshot};
use raft_rocks::{
    Batch, Error, RaftMachineStorage, Result, SnapshotProducer, SnapshotRequest, StoreOptions,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codec::{Codec, MessagePack, check_name};
use crate::encoding::{
    PURGED, VOTE, codec_of, decode_entry, decode_record, encode_entry, encode_record, engine_index,
    engine_range, engine_term,
};
use crate::upgrade::{convert_entries, move_records, warn_of_postcard};

/// The size of the entries in one message to a follower, in bytes, unless the first one is larger.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// An alias, so that the derived `Clone` does not require it of the entries.
type SharedCodec<C> = Arc<dyn Codec<<C as RaftTypeConfig>::Entry>>;

/// The durable log of an openraft node. A clone is another handle of the same log.
///
/// Votes and truncations are durable when the call returns, and entries when openraft's callback
/// runs. Entries that are appended at the same time, also in other groups of the store, share a
/// sync.
#[derive(Clone, Debug)]
pub struct LogStorage<C: RaftTypeConfig> {
    group: RaftMachineStorage,
    /// The number of truncations and replacements of the log.
    rewrites: Arc<RwLock<u64>>,
    /// That number when a reader was created. The storage itself reads at any time.
    unchanged_since: Option<u64>,
    codec: SharedCodec<C>,
}

impl<C: RaftTypeConfig> LogStorage<C> {
    /// Opens the store in `dir`, or creates it, for a node with one group. The store is closed when
    /// the last handle is dropped, which can be shortly after
    /// [`Raft::shutdown`](openraft::Raft::shutdown).
    ///
    /// # Errors
    /// As [`RaftMachineStorage::open`] and [`LogStorage::new`].
    pub fn open(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        LogStorage::new(RaftMachineStorage::open(dir, options)?)
    }

    /// Uses a group of an open store, with the codec [`MessagePack`]. No other code may write to this group.
    ///
    /// # Errors
    /// As [`LogStorage::with_codec`].
    pub fn new(group: RaftMachineStorage) -> Result<Self> {
        LogStorage::with_codec(group, MessagePack)
    }

    /// Uses a group of an open store, and encodes new entries with `codec`. Entries of this crate's codecs
    /// stay readable. Moves the vote of an earlier version into the group.
    ///
    /// # Errors
    /// [`Error::InvalidOptions`]: the group has entries of another codec of the application, or node ids of
    /// another type, or the name of the codec is empty or reserved. [`Error::Corruption`], [`Error::Rocks`]: reading or moving
    /// failed.
    pub fn with_codec(group: RaftMachineStorage, codec: impl Codec<C::Entry>) -> Result<Self> {
        check_name(&codec)?;
        let Range { start, end } = group.log_range();
        for last in group.read_entries(start.max(end - 1)..end, None)? {
            codec_of::<C>(&codec, group.group_id(), &last)?;
        }
        move_records(&group)?;
        group.set_snapshot_producer(Some(Arc::new(StateMachineSnapshots)));
        let log = LogStorage {
            group,
            rewrites: Arc::default(),
            unchanged_since: None,
            codec: Arc::new(codec),
        };
        // Fails if the group cannot be used.
        log.purged()?;
        warn_of_postcard(&log.group, log.codec.name());
        Ok(log)
    }

    /// Encodes the [`Postcard`](crate::Postcard) entries with this storage's codec, in one blocking write.
    /// Call it before the node starts, and only with the types that wrote them: with other types it can
    /// replace one command by another, irreversibly.
    ///
    /// Returns whether no such entry remains, so that the types may change. They remain until they are purged
    /// if the log has more than 64 MiB from the first one on, or if only postcard can store them.
    ///
    /// # Errors
    /// [`Error::InvalidOptions`]: an entry does not fit the types or the codec; nothing was written.
    /// Otherwise as [`RaftMachineStorage::read_entries`] and [`RaftMachineStorage::append`].
    pub fn convert_entries(&mut self) -> Result<bool> {
        let _exclusive = self.rewrites.write();
        convert_entries::<C>(&self.group, &*self.codec)
    }

    pub(crate) fn group_id(&self) -> u64 {
        self.group.group_id()
    }

    fn record<T: Serialize + DeserializeOwned>(&self, key: &str) -> Result<Option<T>> {
        let bytes = self.group.metadata(key)?;
        let decoded = bytes.map(|bytes| decode_record(self.group_id(), key, &bytes));
        decoded.transpose()
    }

    fn purged(&self) -> Result<Option<LogId<C::NodeId>>> {
        self.record(PURGED)
    }

    fn log_state(&self) -> Result<LogState<C>> {
        let last_purged_log_id = self.purged()?;
        let last = self.log_id_at(self.group.log_range().end - 1)?;
        Ok(LogState {
            last_log_id: last.or_else(|| last_purged_log_id.clone()),
            last_purged_log_id,
        })
    }

    /// Returns the log id of the entry at an index of the engine, if the log contains it.
    fn log_id_at(&self, index: u64) -> Result<Option<LogId<C::NodeId>>> {
        let entries = self.entries(index..index.saturating_add(1), None)?;
        Ok(entries.first().map(|entry| entry.get_log_id().clone()))
    }

    /// Returns the existing entries in a range of the engine's indexes, up to `bytes_max` bytes,
    /// but at least one.
    fn entries(
        &self,
        range: Range<u64>,
        bytes_max: impl Into<Option<u64>>,
    ) -> Result<Vec<C::Entry>> {
        let unchanged = self.rewrites.read();
        let log = self.group.log_range();
        let (start, end) = (range.start.max(log.start), range.end.min(log.end));
        if start >= end {
            return Ok(Vec::new());
        }
        let entries = self.group.read_entries(start..end, bytes_max)?;
        drop(unchanged);
        let group = self.group.group_id();
        let decoded = entries
            .iter()
            .map(|entry| decode_entry::<C>(&*self.codec, group, entry));
        decoded.collect()
    }

    /// Submits entries. Purged ones are part of a snapshot and are skipped.
    fn submit_entries(
        &self,
        mut entries: Vec<Entry>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        let log = self.group.log_range();
        let follows = |first: &Entry| first.index == log.end;
        if entries.first().is_none_or(follows) {
            return self.group.batch().entries(&entries).submit(on_durable);
        }
        let _exclusive = self.rewrites.write();
        let purged = self.purged()?.map(|log_id| engine_index(log_id.index));
        entries.retain(|entry| Some(entry.index) > purged);
        let start = match entries.first() {
            // openraft itself begins at 0, but its test suite begins logs at other indexes.
            Some(first) if log.is_empty() && purged.is_none() && first.index > log.end => {
                Some(empty_log_after(first.index - 1, 1))
            }
            _ => None,
        };
        let mut batch = self.group.batch().entries(&entries);
        if let Some(last) = entries.last() {
            // The engine sees no conflict between two leaders of one term.
            batch = batch.truncate(last.index.saturating_add(1));
        }
        if let Some(start) = &start {
            batch = batch.snapshot(start);
        }
        batch.submit(on_durable)
    }

    /// Stores a purged log id and deletes the entries up to it. If the log does not contain this entry,
    /// the state machine installs a snapshot of the leader, which replaces the whole log.
    fn submit_purge(
        &self,
        log_id: &LogId<C::NodeId>,
        encoded: Vec<u8>,
    ) -> Result<impl Future<Output = Result<()>> + use<C>> {
        let index = engine_index(log_id.index);
        let is_in_log = self.log_id_at(index)?.as_ref() == Some(log_id);
        let mut rewrites = self.rewrites.write();
        let batch = self.group.batch().put_metadata(PURGED, encoded);
        if index < self.group.log_range().start {
            return Ok(submit::<C>(batch));
        }
        if is_in_log {
            return Ok(submit::<C>(batch.applied_index(index).compact(index + 1)));
        }
        *rewrites += 1;
        let start = empty_log_after(index, engine_term::<C>(log_id));
        // The engine sees no conflict between two leaders of one term.
        let batch = batch.snapshot(&start).truncate(index.saturating_add(1));
        Ok(submit::<C>(batch))
    }

    fn submit_truncation(&self, index: u64) -> impl Future<Output = Result<()>> + use<C> {
        let mut rewrites = self.rewrites.write();
        *rewrites += 1;
        submit::<C>(self.group.batch().truncate(engine_index(index)))
    }
}

/// Submits a write. The future waits until it is acknowledged, without blocking the thread.
fn submit<C: RaftTypeConfig>(batch: Batch<'_>) -> impl Future<Output = Result<()>> + use<C> {
    let (sender, outcome) = C::oneshot();
    let submitted = batch.submit(move |result| drop(sender.send(result)));
    async move {
        submitted?;
        let lost = |_| Error::Poisoned {
            cause: "the store dropped a write without a result".into(),
        };
        outcome.await.map_err(lost)?
    }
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

type StorageResult<C, T> = std::result::Result<T, StorageError<<C as RaftTypeConfig>::NodeId>>;

impl<C: RaftTypeConfig> RaftLogReader<C> for LogStorage<C> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> StorageResult<C, Vec<C::Entry>> {
        let entries = self.entries(engine_range(range), None);
        entries.map_err(|e| StorageIOError::read_logs(&e).into())
    }

    /// Returns the entries of a message to a follower. They begin at `start` and come from an unchanged
    /// log, because others would corrupt that of the follower. Otherwise none are returned, and
    /// openraft sends a heartbeat.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> StorageResult<C, Vec<C::Entry>> {
        let entries = self.entries(engine_range(start..end), MESSAGE_BYTES_MAX);
        let mut entries = entries.map_err(|e| StorageIOError::read_logs(&e))?;
        let follows = |first: &C::Entry| first.get_log_id().index == start;
        // After the read, which may have seen a change.
        let is_changed = |since| since != *self.rewrites.read();
        if !entries.first().is_some_and(follows) || self.unchanged_since.is_some_and(is_changed) {
            entries.clear();
        }
        Ok(entries)
    }
}

impl<C: RaftTypeConfig> RaftLogStorage<C> for LogStorage<C> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> StorageResult<C, LogState<C>> {
        let state = self.log_state();
        state.map_err(|e| StorageIOError::read_logs(&e).into())
    }

    async fn get_log_reader(&mut self) -> Self {
        let unchanged_since = Some(*self.rewrites.read());
        LogStorage {
            unchanged_since,
            ..self.clone()
        }
    }

    async fn save_vote(&mut self, vote: &Vote<C::NodeId>) -> StorageResult<C, ()> {
        let encoded = encode_record(vote).map_err(|e| StorageIOError::write_vote(&e))?;
        let batch = self
            .group
            .batch()
            .put_metadata(VOTE, encoded)
            .must_sync(true);
        let saved = submit::<C>(batch).await;
        saved.map_err(|e| StorageIOError::write_vote(&e).into())
    }

    async fn read_vote(&mut self) -> StorageResult<C, Option<Vote<C::NodeId>>> {
        let vote = self.record(VOTE);
        vote.map_err(|e| StorageIOError::read_vote(&e).into())
    }

    async fn save_committed(
        &mut self,
        committed: Option<LogId<C::NodeId>>,
    ) -> StorageResult<C, ()> {
        let Some(log_id) = committed else {
            return Ok(());
        };
        let batch = self.group.batch().commit_index(engine_index(log_id.index));
        // After a failure the store refuses the next write.
        let submitted = batch.submit(drop);
        submitted.map_err(|e| StorageIOError::write_logs(&e).into())
    }

    async fn read_committed(&mut self) -> StorageResult<C, Option<LogId<C::NodeId>>> {
        let committed = self.log_id_at(self.group.hard_state().commit);
        committed.map_err(|e| StorageIOError::read_logs(&e).into())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> StorageResult<C, ()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut encoded = Vec::new();
        for entry in entries {
            let id = || entry.get_log_id().clone();
            let entry = encode_entry::<C>(&*self.codec, &entry);
            encoded.push(entry.map_err(|e| StorageIOError::write_log_entry(id(), &e))?);
        }
        let on_durable = move |result: Result<()>| {
            callback.log_io_completed(result.map_err(io::Error::other));
        };
        let submitted = self.submit_entries(encoded, on_durable);
        submitted.map_err(|e| StorageIOError::write_logs(&e).into())
    }

    async fn truncate(&mut self, log_id: LogId<C::NodeId>) -> StorageResult<C, ()> {
        let truncated = self.submit_truncation(log_id.index).await;
        truncated.map_err(|e| StorageIOError::write_logs(&e).into())
    }

    async fn purge(&mut self, log_id: LogId<C::NodeId>) -> StorageResult<C, ()> {
        let purged = self.purged().map_err(|e| StorageIOError::read_logs(&e))?;
        if purged.is_some_and(|purged| purged.index >= log_id.index) {
            return Ok(());
        }
        let encoded = encode_record(&log_id).map_err(|e| StorageIOError::write_logs(&e))?;
        let purged = match self.submit_purge(&log_id, encoded) {
            Ok(submitted) => submitted.await,
            Err(e) => Err(e),
        };
        purged.map_err(|e| StorageIOError::write_logs(&e).into())
    }
}
