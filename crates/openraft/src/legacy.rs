//! Replaces the `Adaptor` of openraft 0.9, which its feature `storage-v2` removes.
#![expect(deprecated, reason = "this module serves the users of `RaftStorage`")]

use std::fmt::Debug;
use std::ops::RangeBounds;

use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine, RaftStorage};
use openraft::{
    LogId, LogState, OptionalSend, RaftLogReader, RaftTypeConfig, Snapshot, SnapshotMeta,
    StoredMembership, Vote,
};

use crate::v0_9::StorageResult;

/// Adapts an implementation of openraft 0.9's deprecated [`RaftStorage`].
///
/// The adapter serves as the state machine of a node, and as the source from which its log is
/// copied.
///
/// The application keeps its implementation, and imports the trait from `openraft::storage`.
///
/// ```no_run
/// #![allow(deprecated)]
/// # use std::{error::Error, io::Cursor, sync::Arc};
/// # use openraft::{Config, Raft, RaftNetworkFactory};
/// # use raft_rocks_openraft::raft_rocks::StoreOptions;
/// use openraft::storage::RaftStorage;
/// use raft_rocks_openraft::{LegacyStorage, LogStorage};
/// # openraft::declare_raft_types!(pub TypeConfig: D = String, R = ());
///
/// # async fn start(
/// #     (id, config, migrates): (u64, Arc<Config>, bool),
/// #     network: impl RaftNetworkFactory<TypeConfig>,
/// #     store: impl RaftStorage<TypeConfig>,
/// # ) -> Result<(), Box<dyn Error>> {
/// // Instead of `let (log, machine) = Adaptor::new(store);`
/// let mut machine = LegacyStorage(store);
/// let log = if migrates {
///     let mut log = LogStorage::create("data/raft", StoreOptions::default())?;
///     log.copy_from(&mut machine).await?;
///     log
/// } else {
///     LogStorage::open("data/raft", StoreOptions::default())?
/// };
/// let raft = Raft::new(id, config, network, log, machine).await?;
/// # Ok(())
/// # }
/// ```
///
/// The old log and vote are outdated once the node has started. Never copy them a second time, and
/// do not read them in the methods of the state machine. Syncs of the log no longer cover the state
/// machine, so it must make its snapshots durable by itself.
///
/// A clone of the adapter wraps a clone of `S`. Unlike `Adaptor`, it adds no shared lock.
#[derive(Clone, Debug)]
pub struct LegacyStorage<S>(pub S);

impl<C: RaftTypeConfig, S: RaftStorage<C>> RaftStateMachine<C> for LegacyStorage<S> {
    type SnapshotBuilder = S::SnapshotBuilder;

    async fn applied_state(
        &mut self,
    ) -> StorageResult<
        C,
        (
            Option<LogId<C::NodeId>>,
            StoredMembership<C::NodeId, C::Node>,
        ),
    > {
        self.0.last_applied_state().await
    }

    async fn apply<I>(&mut self, entries: I) -> StorageResult<C, Vec<C::R>>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        self.0.apply_to_state_machine(&entries).await
    }

    async fn get_snapshot_builder(&mut self) -> S::SnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn begin_receiving_snapshot(&mut self) -> StorageResult<C, Box<C::SnapshotData>> {
        self.0.begin_receiving_snapshot().await
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<C::NodeId, C::Node>,
        snapshot: Box<C::SnapshotData>,
    ) -> StorageResult<C, ()> {
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> StorageResult<C, Option<Snapshot<C>>> {
        self.0.get_current_snapshot().await
    }
}

impl<C: RaftTypeConfig, S: RaftStorage<C>> RaftLogReader<C> for LegacyStorage<S> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> StorageResult<C, Vec<C::Entry>> {
        self.0.try_get_log_entries(range).await
    }
}

impl<C: RaftTypeConfig, S: RaftStorage<C>> RaftLogStorage<C> for LegacyStorage<S> {
    type LogReader = S::LogReader;

    async fn get_log_state(&mut self) -> StorageResult<C, LogState<C>> {
        self.0.get_log_state().await
    }

    async fn get_log_reader(&mut self) -> S::LogReader {
        self.0.get_log_reader().await
    }

    async fn save_vote(&mut self, vote: &Vote<C::NodeId>) -> StorageResult<C, ()> {
        self.0.save_vote(vote).await
    }

    async fn read_vote(&mut self) -> StorageResult<C, Option<Vote<C::NodeId>>> {
        self.0.read_vote().await
    }

    async fn save_committed(
        &mut self,
        committed: Option<LogId<C::NodeId>>,
    ) -> StorageResult<C, ()> {
        self.0.save_committed(committed).await
    }

    async fn read_committed(&mut self) -> StorageResult<C, Option<LogId<C::NodeId>>> {
        self.0.read_committed().await
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<C>) -> StorageResult<C, ()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
    {
        self.0.append_to_log(entries).await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId<C::NodeId>) -> StorageResult<C, ()> {
        self.0.delete_conflict_logs_since(log_id).await
    }

    async fn purge(&mut self, log_id: LogId<C::NodeId>) -> StorageResult<C, ()> {
        self.0.purge_logs_upto(log_id).await
    }
}
