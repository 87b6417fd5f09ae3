//! The log store that a node runs on, and its implementation by `raft-rocks`.

use std::io;
use std::sync::Arc;

use raft::eraftpb::{ConfState, Snapshot, SnapshotMetadata};
use raft::{GetEntriesContext, Ready};
use raft_rocks::rocksdb::PrefixRange;
use raft_rocks::{
    Batch, BulkWrite, ErrorKind, RaftMachineStorage, Result, SnapshotReader, SnapshotWriter,
    StagedSnapshot,
};

/// The name of a pseudo column family for the driver's records. Its keys are stored as metadata of
/// their group.
pub const METADATA: &str = "raft-metadata";

/// Separates the driver's metadata from that of the application.
pub(crate) const METADATA_PREFIX: &[u8] = b"driver/";

/// The column family of the driver's records that outlive their group: part of
/// [`StoreOptions::column_families`](raft_rocks::StoreOptions::column_families) of every store
/// with a driver.
pub const DRIVER_FAMILY: &str = "raft-driver";

/// Changes of keys in column families of the application or the driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Writes(Vec<(String, Vec<u8>, Option<Vec<u8>>)>);

impl Writes {
    /// Puts a key.
    pub fn put(&mut self, family: &str, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.0
            .push((family.to_owned(), key.into(), Some(value.into())));
    }

    /// Deletes a key.
    pub fn delete(&mut self, family: &str, key: impl Into<Vec<u8>>) {
        self.0.push((family.to_owned(), key.into(), None));
    }

    /// Returns the changes in order: column family, key, and value, `None` for a deletion.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8], Option<&[u8]>)> {
        let changes = self.0.iter();
        changes.map(|(family, key, value)| (&**family, &**key, value.as_deref()))
    }

    /// Returns whether there is nothing to write.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Returns the disk space for a received snapshot with data in the store: its file, the restored
/// data next to the old data, and up to two WALs of the default size.
pub(crate) fn restore_bytes(snapshot_bytes: u64) -> u64 {
    const TWO_WALS_BYTES: u64 = 128 << 20;
    2 * snapshot_bytes + snapshot_bytes.min(TWO_WALS_BYTES)
}

/// A callback that receives the context of a postponed read of raft-rs, once its entries are
/// available.
pub type OnFetched = Arc<dyn Fn(GetEntriesContext) + Send + Sync>;

/// The storage of one group, on which a node runs.
///
/// Applications pass a [`RaftMachineStorage`]. Only the feature `core` exports the trait, so that
/// tests can simulate disks. A clone is another handle of the same store. The methods fail like
/// those of the engine, and a fatal error stops the node.
pub trait LogStore: raft::Storage + Clone + Send + Sync + 'static {
    /// Receives the data of a new snapshot.
    type Writer: io::Write + Send + 'static;
    /// A complete and durable snapshot that is not installed yet.
    type Staged: Send + 'static;
    /// Reads the data of the stored snapshot.
    type Reader: io::Read + Send + 'static;

    /// Returns the id of the group, which is the same on all members.
    fn group_id(&self) -> u64;

    /// Returns the capacity of the store's write queue in bytes. The writes of machines wait while
    /// it is full. The default is unlimited.
    fn write_queue_bytes(&self) -> usize {
        usize::MAX
    }

    /// Returns whether the disk has space for entries of this size, without waiting.
    fn has_space(&self, write: BulkWrite, bytes: u64) -> bool;

    /// Returns whether the disk has space to receive and restore a snapshot of a machine whose data
    /// is in this store. The answer also stands for the other members, whose disks are unknown.
    fn has_space_for_snapshot(&self) -> bool {
        self.has_space(BulkWrite::Snapshot, 0)
    }

    /// Returns whether the log should be compacted now, because a snapshot might not fit later.
    /// `new_bytes` is the size of the entries since the last checkpoint. By default never.
    fn may_outgrow_disk(&self, _new_bytes: u64) -> bool {
        false
    }

    /// Submits the content of a `Ready` as one atomic, synced write, with `staged` if it contains a
    /// snapshot; reads see it on return. `commit` is the current commit index, which an earlier,
    /// unsubmitted `Ready` may have raised. Unless this returns an error, `on_durable` is called
    /// once, in order of submission, and never with `Ok` after a failure. Neither this call nor the
    /// callback may wait for the disk; the host limits the submitted bytes. The caller has asked
    /// [`has_space`](Self::has_space) for the entries, so the store does not refuse them.
    fn submit_ready(
        &self,
        ready: &Ready,
        commit: u64,
        staged: Option<Self::Staged>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()>;

    /// Records the machine's applied index, the configuration at this index, and `writes` in
    /// one atomic write, without waiting for a sync. Also raises the stored commit to it: raft-rs
    /// panics if a node starts with a lower one.
    fn record_applied(&self, applied: u64, conf_state: &ConfState, writes: &Writes) -> Result<()>;

    /// Writes keys, and syncs them.
    fn write(&self, writes: &Writes) -> Result<()>;

    /// Returns the value of a key.
    fn get(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>>;

    /// Returns the keys of a family that begin with `prefix`, in order, with their values.
    fn scan(&self, family: &str, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>>;

    /// Returns the metadata of the stored snapshot.
    fn snapshot_metadata(&self) -> Option<SnapshotMetadata>;

    /// Returns the size of the stored snapshot's data, or 0 without a snapshot.
    fn snapshot_bytes(&self) -> u64;

    /// Returns the id of the replica's storage: random bytes that change when the log is destroyed
    /// or restored from a backup, and never otherwise. The first call may write them.
    fn store_id(&self) -> Result<[u8; 16]>;

    /// Creates a snapshot file.
    fn stage_snapshot(&self, index: u64, term: u64, conf_state: &ConfState)
    -> Result<Self::Writer>;

    /// Makes the written data durable.
    fn finish_snapshot(&self, writer: Self::Writer) -> Result<Self::Staged>;

    /// Stores a snapshot of this node's own state.
    fn create_snapshot(&self, staged: Self::Staged) -> Result<()>;

    /// Deletes the stored snapshot if it has this index. The machine has this state in the store.
    fn discard_snapshot(&self, index: u64) -> Result<()>;

    /// Makes a snapshot the beginning of an empty log.
    fn begin_with(&self, staged: Self::Staged) -> Result<()>;

    /// Opens the stored snapshot and returns its index and its data.
    fn open_snapshot(&self) -> Result<Option<(u64, Self::Reader)>>;

    /// Lets [`compact`](Self::compact) go past the stored snapshot, because the machine's state is
    /// in this store too. The driver makes a snapshot when a follower needs one.
    fn compact_without_snapshots(&self);

    /// Lets [`raft::Storage::entries`] return `LogTemporarilyUnavailable` when a lagging follower
    /// needs entries that are slow to read. `on_fetched` gets the context of that read once they
    /// can be read at once; it does not block. By default all reads are synchronous.
    fn set_async_fetch(&self, _on_fetched: OnFetched) -> Result<()> {
        Ok(())
    }

    /// Returns whether the entries from this index on can be read without the disk. By default
    /// always.
    fn is_cached_from(&self, _index: u64) -> bool {
        true
    }

    /// Returns whether a read has found corruption that has not been repaired, without reading. By
    /// default never.
    fn is_corrupt(&self) -> bool {
        false
    }

    /// Reports that a snapshot could not be made or read because of corruption. It does not block.
    fn report_corruption(&self) {}

    /// Starts to read the store again, because corrupt data may be gone. It does not block.
    fn request_scrub(&self) {}

    /// Returns how often the group has turned from intact to corrupt, or `None` while it is intact.
    fn corruption_episode(&self) -> Option<u64> {
        None
    }

    /// Removes the entries before `to`.
    fn compact(&self, to: u64) -> Result<()>;

    /// Makes all earlier writes durable.
    fn sync(&self) -> Result<()>;

    /// Waits until everything that can be read from this log is durable, and fails after a failed
    /// write or sync. Each start calls it first: an earlier node may have submitted entries that
    /// are readable but not on the disk, and the new one would acknowledge them. By default it
    /// calls [`sync`](Self::sync).
    fn wait_until_durable(&self) -> Result<()> {
        self.sync()
    }

    /// Deletes log, states, snapshot and the keys of [`METADATA`] atomically and durably. Returns
    /// the empty log in their place; the keys of other families remain.
    fn destroy(self) -> Result<Self>;
}

impl LogStore for RaftMachineStorage {
    type Writer = SnapshotWriter;
    type Staged = StagedSnapshot;
    type Reader = SnapshotReader;

    fn group_id(&self) -> u64 {
        RaftMachineStorage::group_id(self)
    }

    fn write_queue_bytes(&self) -> usize {
        self.store().write_queue_bytes()
    }

    fn has_space(&self, write: BulkWrite, bytes: u64) -> bool {
        // Other errors are ignored here, because a failed store stops the node at its next write.
        let checked = self.store().check_space(write, bytes);
        !checked.is_err_and(|e| e.kind() == ErrorKind::StorageFull)
    }

    fn has_space_for_snapshot(&self) -> bool {
        // The store does not know the share of each group, so this errs towards keeping entries.
        let usage = self.store().disk_usage();
        usage.is_ok_and(|usage| {
            self.has_space(BulkWrite::Snapshot, restore_bytes(usage.application_bytes))
        })
    }

    fn may_outgrow_disk(&self, new_bytes: u64) -> bool {
        self.store().may_outgrow_disk(new_bytes)
    }

    fn submit_ready(
        &self,
        ready: &Ready,
        commit: u64,
        staged: Option<StagedSnapshot>,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        let mut batch = self.batch().ready(ready).set_commit(commit).must_sync();
        if let Some(staged) = staged {
            batch = batch.staged_snapshot(staged);
        }
        batch.submit_checked(on_durable)
    }

    fn record_applied(&self, applied: u64, conf_state: &ConfState, writes: &Writes) -> Result<()> {
        // The store must not expect new members after each configuration change, because a change
        // of an address leaves them as they are.
        self.trust_conf_states();
        let batch = self.batch().set_applied_and_conf_state(applied, conf_state);
        with_writes(batch, self, writes).write_unsynced()
    }

    fn write(&self, writes: &Writes) -> Result<()> {
        with_writes(self.batch().must_sync(), self, writes).write()
    }

    fn get(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let key = group_key(self, family, key);
        if family == METADATA {
            return self.metadata(key);
        }
        self.store().database().get(family, key)
    }

    fn scan(&self, family: &str, prefix: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let stored_prefix = group_key(self, family, prefix);
        let mut rows = if family == METADATA {
            self.metadata_with_prefix(&stored_prefix)?
        } else {
            let database = self.store().database();
            let rows = database.scan(family, PrefixRange(&*stored_prefix))?;
            rows.map(|row| row.map(|(key, value)| (key.into(), value.into())))
                .collect::<Result<_>>()?
        };

        // Remove the bytes that `group_key` has put in front of each key.
        let added_len = stored_prefix.len() - prefix.len();
        for (key, _) in &mut rows {
            key.drain(..key.len().min(added_len));
        }
        Ok(rows)
    }

    fn snapshot_metadata(&self) -> Option<SnapshotMetadata> {
        RaftMachineStorage::snapshot_metadata(self)
    }

    fn snapshot_bytes(&self) -> u64 {
        RaftMachineStorage::snapshot_bytes(self)
    }

    fn store_id(&self) -> Result<[u8; 16]> {
        if self.creation_id().is_none() {
            // A group gets its creation id with its first write. Force one, because other nodes
            // learn the id before raft writes anything.
            let batch = self.batch().put_metadata(METADATA_PREFIX, []);
            batch.must_sync().write()?;
        }

        // Groups from before creation ids have zero, and so keep the id that their cluster knows.
        let creation_id = u128::from_be_bytes(self.creation_id().unwrap_or_default());
        let store_id = u128::from_be_bytes(self.store().store_id()?);
        Ok((store_id ^ creation_id).to_be_bytes())
    }

    fn stage_snapshot(
        &self,
        index: u64,
        term: u64,
        conf_state: &ConfState,
    ) -> Result<SnapshotWriter> {
        RaftMachineStorage::stage_snapshot(self, index, term, conf_state)
    }

    fn finish_snapshot(&self, writer: SnapshotWriter) -> Result<StagedSnapshot> {
        writer.finish()
    }

    fn create_snapshot(&self, staged: StagedSnapshot) -> Result<()> {
        self.trust_conf_states();
        self.create_snapshot_from(staged)
    }

    fn discard_snapshot(&self, index: u64) -> Result<()> {
        self.discard_redundant_snapshot(index)
    }

    fn begin_with(&self, staged: StagedSnapshot) -> Result<()> {
        let mut snapshot = Snapshot::default();
        snapshot.data = staged.reference().to_bytes().into();
        let metadata = snapshot.mut_metadata();
        metadata.index = staged.index();
        metadata.term = staged.term();
        metadata.set_conf_state(staged.conf_state());

        let batch = self
            .batch()
            .apply_snapshot(&snapshot)
            .staged_snapshot(staged);
        batch.must_sync().write()
    }

    fn open_snapshot(&self) -> Result<Option<(u64, SnapshotReader)>> {
        let reader = RaftMachineStorage::open_snapshot(self)?;
        Ok(reader.map(|reader| (reader.reference().index, reader)))
    }

    fn compact_without_snapshots(&self) {
        // The producer does nothing, because the driver notices by itself that a follower needs a
        // snapshot.
        self.set_snapshot_producer(Some(Arc::new(drop)));
    }

    fn set_async_fetch(&self, on_fetched: OnFetched) -> Result<()> {
        RaftMachineStorage::set_async_fetch(self, Some(on_fetched))
    }

    fn is_cached_from(&self, index: u64) -> bool {
        RaftMachineStorage::is_cached_from(self, index)
    }

    fn is_corrupt(&self) -> bool {
        self.corruption_episode().is_some() || !self.store().sst_corruption().is_empty()
    }

    fn report_corruption(&self) {
        self.store().suspect_corruption();
    }

    fn request_scrub(&self) {
        self.store().request_scrub();
    }

    fn corruption_episode(&self) -> Option<u64> {
        RaftMachineStorage::corruption_episode(self)
    }

    fn compact(&self, to: u64) -> Result<()> {
        RaftMachineStorage::compact(self, to)
    }

    fn sync(&self) -> Result<()> {
        RaftMachineStorage::sync(self)
    }

    fn wait_until_durable(&self) -> Result<()> {
        RaftMachineStorage::wait_until_durable(self)
    }

    fn destroy(self) -> Result<Self> {
        // This empty write fails if the handle's group was already destroyed. That protects a later
        // group with the same id.
        self.batch().write()?;
        self.store().destroy_group(self.group_id())?;
        self.store().group(self.group_id())
    }
}

/// Adds `writes` to a batch of `storage`.
fn with_writes<'a>(batch: Batch<'a>, storage: &RaftMachineStorage, writes: &Writes) -> Batch<'a> {
    writes.iter().fold(batch, |batch, (family, key, value)| {
        let key = group_key(storage, family, key);
        match value {
            Some(value) if family == METADATA => batch.put_metadata(key, value),
            None if family == METADATA => batch.delete_metadata(key),
            Some(value) => batch.put(family, key, value),
            None => batch.delete(family, key),
        }
    })
}

/// Returns the stored form of a key. The groups of a store share the driver's family, so its keys
/// begin with the group's id.
fn group_key(storage: &RaftMachineStorage, family: &str, key: &[u8]) -> Vec<u8> {
    match family {
        METADATA => [METADATA_PREFIX, key].concat(),
        DRIVER_FAMILY => [&storage.group_id().to_be_bytes()[..], key].concat(),
        _ => key.to_vec(),
    }
}
