//! The storage traits of openraft 0.9.
#![expect(clippy::result_large_err, reason = "the error is that of openraft")]

use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::path::Path;

use openraft::entry::RaftPayload;
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{
    LogId, LogState, OptionalSend, RaftLogId, RaftLogReader, RaftTypeConfig, StorageError,
    StorageIOError, Vote,
};
#[cfg(doc)]
use raft_rocks::ErrorKind;
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};

use crate::codec::{Codec, MessagePack};
use crate::copy::{Source, Unwritten};
use crate::error::{Error, Result};
use crate::log_storage::{Bounds, GroupLog, create_group};
use crate::types::Types;

pub(crate) type StorageResult<C, T> =
    std::result::Result<T, StorageError<<C as RaftTypeConfig>::NodeId>>;

#[derive(Clone, Debug)]
struct TypesOf<C>(PhantomData<C>);

impl<C: RaftTypeConfig> Types for TypesOf<C> {
    type Entry = C::Entry;
    type LogId = LogId<C::NodeId>;
    type Vote = Vote<C::NodeId>;

    fn log_id(entry: &C::Entry) -> Self::LogId {
        entry.get_log_id().clone()
    }

    fn is_of_raft(entry: &C::Entry) -> bool {
        entry.is_blank() || entry.get_membership().is_some()
    }

    fn index(log_id: &Self::LogId) -> u64 {
        log_id.index
    }

    fn term(log_id: &Self::LogId) -> u64 {
        log_id.leader_id.term
    }
}

/// The durable log of an openraft 0.9 node. A clone is another handle of the same log.
///
/// Votes and truncations are durable when the call returns. Entries are durable when openraft's
/// callback runs. Entries that are appended at the same time, also in other groups of the store,
/// share a sync.
#[derive(Clone, Debug)]
pub struct LogStorage<C: RaftTypeConfig> {
    log: GroupLog<TypesOf<C>>,
    /// For a reader, the number of rewrites of the log at its creation. It is `None` for the
    /// storage itself, whose reads stay valid after a rewrite.
    rewrites_at_creation: Option<u64>,
}

impl<C: RaftTypeConfig> LogStorage<C> {
    /// Opens the store in `dir` for a node with one group. It never creates a store, because the
    /// node could then vote a second time after the loss of its directory.
    ///
    /// The store is closed when the last handle is dropped, which can be shortly after
    /// [`Raft::shutdown`](openraft::Raft::shutdown).
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]: `dir` has no store; nothing was created.
    /// Otherwise as [`RaftMachineStorage::open`] and [`LogStorage::new`].
    pub fn open(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        LogStorage::new(RaftMachineStorage::open(dir, options)?)
    }

    /// Creates the store of a new node in `dir`. The call can be repeated until the node has stored
    /// a vote, an entry or a purged log id.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]: the store has one of these; call [`open`](Self::open).
    /// Otherwise as [`RaftMachineStorage::create`] and [`LogStorage::new`].
    pub fn create(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        LogStorage::new(create_group(dir.as_ref(), options)?)
    }

    /// Opens the store in `dir`, or creates it if there is none. This is for tests and caches: a
    /// node that starts this way after the loss of its directory forgets its vote.
    ///
    /// # Errors
    /// As [`RaftMachineStorage::open_or_create`] and [`LogStorage::new`].
    pub fn open_or_create(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        LogStorage::new(RaftMachineStorage::open_or_create(dir, options)?)
    }

    /// Uses a group of an open store, with the codec [`MessagePack`]. No other code may write to
    /// this group.
    ///
    /// # Errors
    /// As [`LogStorage::with_codec`].
    pub fn new(group: RaftMachineStorage) -> Result<Self> {
        LogStorage::with_codec(group, MessagePack)
    }

    /// Uses a group of an open store, and encodes new entries with `codec`. Entries of this crate's
    /// codecs stay readable.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the group has entries of another codec of the application, or
    /// node ids or leader ids of another type, or the name of the codec is empty or reserved. Or
    /// the store is a [copy or a restored backup](crate#copies-and-backups).
    /// [`ErrorKind::Corruption`], [`ErrorKind::Failed`]: the group cannot be read.
    /// [`ErrorKind::Failed`]: a write or sync of the store has failed; drop all its handles, and
    /// open it again.
    pub fn with_codec(group: RaftMachineStorage, codec: impl Codec<C::Entry>) -> Result<Self> {
        Ok(LogStorage {
            log: GroupLog::open(group, codec)?,
            rewrites_at_creation: None,
        })
    }

    /// Returns the store of this log, for example for its health, its disk usage or a backup.
    pub fn store(&self) -> &RaftStore {
        self.log.store()
    }

    /// Encodes the [`Postcard`](crate::Postcard) entries with this storage's codec, in one blocking
    /// write. Call it before the node starts, and only with the types that wrote them: with other
    /// types it can replace one command by another, irreversibly.
    ///
    /// Returns whether no such entry remains, so that the types may change. Nothing is converted if
    /// the log has more than 64 MiB from the first postcard entry on. Entries that only postcard
    /// can store also remain. In both cases, wait until they are purged.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: an entry does not fit the types or the codec; nothing was
    /// written. Otherwise as [`RaftMachineStorage::read_entries`] and
    /// [`RaftMachineStorage::append`].
    pub fn convert_entries(&mut self) -> Result<bool> {
        self.log.convert_entries()
    }

    /// Copies entries, vote and committed log id of a stopped node from another storage, so that
    /// the node can continue with this one under its id. The state machine and its snapshots stay
    /// as they are. The copy holds only one entry and one write of about 1 MiB at a time.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`] as the source: this storage is not empty.
    /// [`ErrorKind::InvalidInput`]: `other` lacks its vote or an entry, or has changed during the
    /// copy. After an error or a crash, delete this storage and repeat the copy: an incomplete copy
    /// neither opens nor starts a node, also if this future was dropped.
    pub async fn copy_from<L: RaftLogStorage<C>>(&mut self, other: &mut L) -> StorageResult<C, ()> {
        self.log.begin_copy().await.map_err(write_error::<C>)?;
        let before = read_source(other).await?;

        let mut reader = other.get_log_reader().await;
        let indexes = self.log.copy_log_start(&before).await;
        let mut unwritten = Unwritten::default();
        for index in indexes.map_err(write_error::<C>)? {
            let returned = reader.try_get_log_entries(index..index + 1).await?;
            let copied = self.log.copy_entry(&mut unwritten, index, returned).await;
            copied.map_err(write_error::<C>)?;
        }

        let after = read_source(other).await?;
        let finished = self.log.finish_copy(unwritten, &before, &after).await;
        finished.map_err(write_error::<C>)
    }
}

/// Reads the records of the source of a copy.
async fn read_source<C: RaftTypeConfig>(
    other: &mut impl RaftLogStorage<C>,
) -> StorageResult<C, Source<TypesOf<C>>> {
    let state = other.get_log_state().await?;
    Ok(Source {
        bounds: Bounds {
            purged: state.last_purged_log_id,
            last: state.last_log_id,
        },
        committed: other.read_committed().await?,
        vote: other.read_vote().await?,
    })
}

fn read_error<C: RaftTypeConfig>(error: Error) -> StorageError<C::NodeId> {
    StorageIOError::read_logs(&error).into()
}

fn write_error<C: RaftTypeConfig>(error: Error) -> StorageError<C::NodeId> {
    StorageIOError::write_logs(&error).into()
}

impl<C: RaftTypeConfig> RaftLogReader<C> for LogStorage<C> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> StorageResult<C, Vec<C::Entry>> {
        self.log.entries(range).map_err(read_error::<C>)
    }

    /// Returns the entries of a message to a follower, beginning at `start`. Returns none if the
    /// log lacks that entry or was rewritten since this reader was created, because other entries
    /// would corrupt the follower's log. openraft then sends a heartbeat.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> StorageResult<C, Vec<C::Entry>> {
        let mut entries = self.log.message(start..end).map_err(read_error::<C>)?;

        // Replication tasks outlive the leadership of their node, and only a later leader rewrites
        // the log. The check follows the read, which may have seen the change.
        if let Some(rewrites) = self.rewrites_at_creation
            && rewrites != self.log.rewrites()
        {
            entries.clear();
        }
        Ok(entries)
    }
}

impl<C: RaftTypeConfig> RaftLogStorage<C> for LogStorage<C> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> StorageResult<C, LogState<C>> {
        self.log.prepare_start().await.map_err(read_error::<C>)?;
        let bounds = self.log.bounds().map_err(read_error::<C>)?;
        Ok(LogState {
            last_purged_log_id: bounds.purged,
            last_log_id: bounds.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        LogStorage {
            log: self.log.clone(),
            rewrites_at_creation: Some(self.log.rewrites()),
        }
    }

    async fn save_vote(&mut self, vote: &Vote<C::NodeId>) -> StorageResult<C, ()> {
        let saved = self.log.save_vote(vote).await;
        saved.map_err(|e| StorageIOError::write_vote(&e).into())
    }

    async fn read_vote(&mut self) -> StorageResult<C, Option<Vote<C::NodeId>>> {
        let durable = self.log.prepare_start().await;
        let vote = durable.and_then(|()| self.log.vote());
        vote.map_err(|e| StorageIOError::read_vote(&e).into())
    }

    async fn save_committed(
        &mut self,
        committed: Option<LogId<C::NodeId>>,
    ) -> StorageResult<C, ()> {
        let submitted = self.log.save_committed(committed.as_ref());
        submitted.map_err(write_error::<C>)
    }

    async fn read_committed(&mut self) -> StorageResult<C, Option<LogId<C::NodeId>>> {
        self.log.committed().map_err(read_error::<C>)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> StorageResult<C, ()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let on_durable = move |result: Result<()>| {
            callback.log_io_completed(result.map_err(io::Error::other));
        };
        let submitted = self.log.append(entries, on_durable);
        submitted.map_err(write_error::<C>)
    }

    async fn truncate(&mut self, log_id: LogId<C::NodeId>) -> StorageResult<C, ()> {
        let truncated = self.log.truncate(log_id.index).await;
        truncated.map_err(write_error::<C>)
    }

    async fn purge(&mut self, log_id: LogId<C::NodeId>) -> StorageResult<C, ()> {
        self.log.purge(&log_id).await.map_err(write_error::<C>)
    }
}
