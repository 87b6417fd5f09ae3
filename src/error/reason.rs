//! The reasons of errors, each with its evidence and its text.

use std::path::PathBuf;

use super::poison::PoisonCause;
use super::remedy::{io_remedy, remedy_or};
use super::subjects::{CorruptionKind, ForeignKind, RocksOp};

/// The reason of an [`Error`](crate::Error). Its fields are the evidence. Its text ends with the
/// remedy, unless that concerns the whole node.
///
/// Unless a variant says otherwise, nothing was written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Reason {
    /// A file operation outside RocksDB failed, such as reading a WAL or writing a snapshot.
    #[error("cannot {op} {}: {source}; {}, then try again", path.display(), remedy_or(source, io_remedy(source)))]
    Io {
        /// The operation, as a verb: `"create"`, `"sync"`.
        op: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },

    /// The sync marker could not be written or synced after a sync of the WAL. Whether the write is
    /// on disk is unknown; the store is poisoned.
    #[error("cannot {op} the sync marker {}: {source}; {}, drop all handles of the store, then open it again", path.display(), remedy_or(source, "stop the node"))]
    SyncMarker {
        /// The operation, as a verb.
        op: &'static str,
        /// The marker's file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },

    /// The system could not start a thread.
    #[error("cannot start thread {name}: {source}; raise the thread limit, then try again")]
    Thread {
        /// The thread's name.
        name: &'static str,
        /// The system's error.
        source: std::io::Error,
    },

    /// The system returned no random bytes for the id of a new store.
    #[error(
        "cannot read random bytes: {source}; make the system's random source available, then try again"
    )]
    RandomSource {
        /// The system's error.
        source: std::io::Error,
    },

    /// RocksDB failed. Whether a failed write reached the disk is known only after reopening.
    #[error(
        "RocksDB cannot {op}: {source}; {}, and reopen the store after a failed write or sync",
        remedy_or(source, "check the disk")
    )]
    Rocks {
        /// The operation.
        op: RocksOp,
        /// RocksDB's error.
        source: rocksdb::Error,
    },

    /// Another process, or another handle in this one, has the directory open.
    #[error("{} is in use by another process or handle; close the store there first", path.display())]
    Locked {
        /// The lock file.
        path: PathBuf,
    },

    /// An earlier write or sync failed, or the store's files were deleted. The state on disk is
    /// unknown, and nothing may be acknowledged until the store is opened again: after a failed
    /// fsync the kernel may drop the dirty pages and report success the next time ("fsyncgate").
    #[error(
        "the store refuses writes after an earlier failure: {cause}; stop the node, drop all handles of the store, then open it again"
    )]
    Poisoned {
        /// The first failure.
        cause: PoisonCause,
    },

    /// As [`Poisoned`](Self::Poisoned), if the store found no space after the failure.
    #[error(
        "disk or quota full, so the store refuses writes: {cause}; open it again, then compact the logs or free space"
    )]
    DiskFilled {
        /// The first failure.
        cause: PoisonCause,
    },

    /// Data on disk is corrupt or missing.
    #[error("{kind} corrupt at {key}: expected {expected}, found {found}")]
    Corruption {
        /// The kind of corruption.
        kind: CorruptionKind,
        /// The group whose data is affected.
        group: Option<u64>,
        /// The index of the entry or snapshot.
        index: Option<u64>,
        /// The key or file, printable.
        key: String,
        /// The expected content.
        expected: String,
        /// The content found.
        found: String,
    },

    /// The WAL ends before the point up to which it had been synced: acknowledged
    /// writes are lost, perhaps also votes. The open changed no file.
    #[error(
        "acknowledged writes are lost: the WAL was synced up to sequence number {synced}, but ends \
         at {recovered}"
    )]
    AcknowledgedWritesLost {
        /// The last sequence number of RocksDB that a recorded sync covered.
        synced: u64,
        /// The last sequence number in the WAL.
        recovered: u64,
    },

    /// A database of the application lacks writes that its store had synced: its WAL is corrupt or
    /// lost, or it is an older copy. The open wrote nothing.
    #[error(
        "acknowledged writes are lost: the store had synced {synced} writes, but the database has \
         only {recovered}; its node might vote twice, so replace it with a new node that has a new \
         id; to accept the database as a restored copy with a new store id, create the empty file \
         {}", restored_file.display()
    )]
    BorrowedWritesLost {
        /// The number of the store's last write that a recorded sync covered.
        synced: u64,
        /// The number of the store's last write in the database.
        recovered: u64,
        /// The file whose existence declares the database a restored copy.
        restored_file: PathBuf,
    },

    /// The disk or a quota has too little space for a copy, or for an open without the reserve. No
    /// data is lost. The open may have left files, which the next one deletes.
    #[error(
        "disk or quota full: the store can use {free} bytes in {}, but may need {needed}; free disk space or raise the quota, then try again", path.display()
    )]
    NoSpace {
        /// The directory on this disk.
        path: PathBuf,
        /// The space that an open may need, in bytes: slightly more than the WALs.
        needed: u64,
        /// The bytes that the store could allocate. A quota or a lack of inodes can make them fewer
        /// than the disk has free.
        free: u64,
    },

    /// The store has refused entries, a snapshot or a backup, because they could fill the disk.
    #[error(
        "disk nearly full: {free} bytes are free in {}, but this write, the pending ones and a later compaction may need {needed}; \
         compact the logs, delete backups or free space, then try again; if the state has outgrown the disk, enlarge it", path.display()
    )]
    NoSpaceForWrite {
        /// The directory on this disk.
        path: PathBuf,
        /// The free space at which the write would be accepted, in bytes.
        needed: u64,
        /// The free space, in bytes.
        free: u64,
    },

    /// There is no store where one has to exist. Nothing was created.
    #[error(
        "no store in {}; mount its disk or correct the path; a new node calls `{call}` instead, and needs a new \
         id if it replaces a node whose store is lost", path.display()
    )]
    StoreMissing {
        /// The directory, or the database's directory and the column family.
        path: PathBuf,
        /// The constructor that creates a store there.
        call: &'static str,
    },

    /// The store that was to be created has Raft state. No record has changed.
    #[error(
        "the store in {} has Raft state in group {group}; restart its node with `{call}`, or name an empty \
         location for a new node", path.display()
    )]
    StoreExists {
        /// The directory, or the database's directory and the column family.
        path: PathBuf,
        /// The first group with Raft state.
        group: u64,
        /// The constructor that opens this store.
        call: &'static str,
    },

    /// The directory holds other data and no store. A new store there would start a node without
    /// its log and its vote, or overwrite the data. No file was created or changed.
    #[error("{} {kind} ({}), and was left unchanged; {}", path.display(), found.display(), kind.remedy())]
    ForeignDirectory {
        /// The directory.
        path: PathBuf,
        /// The kind of the data.
        kind: ForeignKind,
        /// A file or directory of the data.
        found: PathBuf,
    },

    /// The directory holds a backup, which lacks the later votes of its node. No file was created
    /// or changed.
    #[error(
        "{} holds a backup, on which its node might vote twice; let a new node join with an empty directory, or \
         use `raft-rocks-ctl restore` or RaftStore::restore if the whole cluster is lost", path.display()
    )]
    UnrestoredBackup {
        /// The directory.
        path: PathBuf,
    },

    /// The group last ran in another directory, and the move is not confirmed. Nothing was written.
    #[error(
        "the store is a copy in a new directory, and may lack later votes and entries; replace its node by one \
         with a new id; or, if this is the newest copy and the original will never run again, confirm the move: \
         call RaftStore::confirm_move, or create the empty file {} and start again", move_file.display()
    )]
    CopiedStore {
        /// The file that confirms the move.
        move_file: PathBuf,
    },

    /// The group last ran under another store id. Nothing was written.
    #[error(
        "the store is a restored copy, or was repaired with a loss, and may lack later votes and entries"
    )]
    RestoredStore,

    /// The directory of the store's WALs does not exist: its device is not mounted, empty, or that
    /// of another store. The open changed no file.
    #[error(
        "the store's WALs are missing: no directory {}; mount their device, or set wal_dir to where it is mounted", path.display()
    )]
    WalDirMissing {
        /// The missing directory, in the former
        /// [`StoreOptions::wal_dir`](crate::StoreOptions::wal_dir).
        path: PathBuf,
    },

    /// The store has an unknown format. Only newer versions of this crate write one. The open
    /// changed no file.
    #[error(
        "unsupported store format: expected at most {supported}, found {found}; use a newer version of raft-rocks"
    )]
    UnsupportedFormat {
        /// The format on disk.
        found: u32,
        /// The format that this version reads.
        supported: u32,
    },

    /// A newer version of RocksDB has written to the database, and the checks of this version fail.
    /// This is no sign of corruption. The open changed no file.
    #[error(
        "unsupported RocksDB version: expected at most {supported}, found {found} ({reason}); use the version of raft-rocks that wrote the store"
    )]
    UnsupportedRocksDb {
        /// The version that opened the database last, `unknown` if only its files reveal it.
        found: String,
        /// The version in this build.
        supported: String,
        /// The failed check.
        reason: String,
    },

    /// An option or argument has an invalid value.
    #[error("invalid {field}: {reason}")]
    InvalidArgument {
        /// The field of [`StoreOptions`](crate::StoreOptions), or the argument.
        field: &'static str,
        /// The fault, and the valid values.
        reason: String,
    },

    /// The store cannot be closed while other handles exist. All submitted writes were written and
    /// synced.
    #[error(
        "the store is still open; handles to drop: stores {stores}, groups {groups}, staged snapshots \
         {snapshots}"
    )]
    StillOpen {
        /// Other handles of the store, and those of destroyed groups.
        stores: usize,
        /// Handles of its groups, such as the one in a `RawNode`.
        groups: usize,
        /// Snapshots that are being written, or not installed yet.
        snapshots: usize,
    },

    /// Entries leave a gap after the end of the log, or skip an index.
    #[error(
        "log gap: entry {first} follows entry {last}; append entries without gaps, or install a snapshot first"
    )]
    Gap {
        /// The last index of the log.
        last: u64,
        /// The index of the entry.
        first: u64,
    },

    /// The index lies before the log.
    #[error(
        "index {index} is compacted: the log starts at {first}; read from there, or send the snapshot"
    )]
    Compacted {
        /// The requested index.
        index: u64,
        /// The first index of the log.
        first: u64,
    },

    /// The index lies after the log.
    #[error("index {index} is past the end of the log: the last index is {last}")]
    Unavailable {
        /// The requested index.
        index: u64,
        /// The last index of the log.
        last: u64,
    },

    /// An entry's term is 0 or lower than the one before it.
    #[error(
        "invalid term of entry {index}: {term} after {previous}; terms start at 1 and never decrease"
    )]
    EntryTerm {
        /// The entry's index.
        index: u64,
        /// The entry's term.
        term: u64,
        /// The term of the entry before it.
        previous: u64,
    },

    /// An entry would replace a committed one of another term.
    #[error(
        "entry {index} of term {term} would replace a committed entry; check that it belongs to this group"
    )]
    CommittedEntry {
        /// The entry's index.
        index: u64,
        /// The entry's term.
        term: u64,
    },

    /// A write outside a `Ready` repeats a snapshot or entries that the log already has, and would
    /// delete the entries after them. A leader may have counted those as replicated.
    #[error(
        "the log contains entry {index} already, and the write would delete the later ones up to {last}; \
         store a snapshot of this node with create_snapshot, or skip stored entries; add Batch::truncate only if \
         the node has not acknowledged the later ones"
    )]
    AlreadyInLog {
        /// The index of the snapshot, or of the write's last entry.
        index: u64,
        /// The last index of the log.
        last: u64,
    },

    /// A `Ready` refers to entries that neither it nor the log contains, as after `take_entries`.
    #[error(
        "incomplete Ready: it has no entries and the log ends at {last}, but it {evidence}; write each Ready once, \
         before take_entries or with batch().ready(&ready).append(&taken)"
    )]
    IncompleteReady {
        /// The last index of the log.
        last: u64,
        /// The sign of the missing entries.
        evidence: &'static str,
    },

    /// A node without a configuration gets the log from index 1 in a `Ready`, or applies a change
    /// of that log. The log lacks the initial members, so the node could take itself for the only
    /// voter.
    #[error(
        "group {group} has no configuration, and the leader's log from index 1 does not contain the first one; \
         create a snapshot and compact entry 1 on every member, then start this node again"
    )]
    ConfStateMissing {
        /// The group.
        group: u64,
    },

    /// The term of a hard state is lower than the stored one.
    #[error(
        "outdated hard state: term {term} is lower than the stored term {current}; drop the node and its unsent messages, and start it again from the store"
    )]
    HardStateOutOfDate {
        /// The term to be stored.
        term: u64,
        /// The stored term.
        current: u64,
    },

    /// A hard state changes the vote of its term.
    #[error(
        "second vote in term {term}: for node {vote}, after a vote for node {voted_for}; drop the node and its unsent messages, and start it again from the store"
    )]
    AlreadyVoted {
        /// The term.
        term: u64,
        /// The node that has the vote.
        voted_for: u64,
        /// The node of the refused second vote.
        vote: u64,
    },

    /// An applied index is lower than the stored one: a snapshot was installed in the meantime,
    /// or a state machine is older than the store.
    #[error(
        "outdated applied index {applied}: the store is at {current}; do not record it after a newer snapshot, and start each node with start_node, which lowers the stored index if the state is behind"
    )]
    AppliedOutOfDate {
        /// The index to be stored.
        applied: u64,
        /// The stored index.
        current: u64,
    },

    /// An applied index without a configuration would pass a configuration change. A restarted node
    /// would never apply that change, and would count votes with the old members.
    #[error(
        "applied index {applied} skips the configuration change at {change}; pass that entry to apply_conf_change, \
         and record the index with the result in set_applied_and_conf_state or create_snapshot"
    )]
    ConfChangeSkipped {
        /// The index to be stored.
        applied: u64,
        /// The index of the first change after the stored applied index.
        change: u64,
    },

    /// A write would make a group's bounds, states and snapshot inconsistent.
    #[error(
        "inconsistent write: expected {expected}, found {found}; do not truncate committed entries"
    )]
    Inconsistent {
        /// The invariant.
        expected: String,
        /// The value that breaks it.
        found: String,
    },

    /// A snapshot is older than the store's state.
    #[error(
        "outdated snapshot: index {index} is lower than {current}, the lowest index accepted; use a newer snapshot"
    )]
    SnapshotOutOfDate {
        /// The snapshot's index.
        index: u64,
        /// The lowest index that is accepted.
        current: u64,
    },

    /// A snapshot has index or term 0, an index that is too large for entries to follow it, or
    /// a term that contradicts the log.
    #[error(
        "invalid snapshot at index {index}, term {term}, which is out of range or contradicts the terms of the log; found a new group with bootstrap, or store the applied state of this log with create_snapshot"
    )]
    InvalidSnapshot {
        /// The snapshot's index.
        index: u64,
        /// The snapshot's term.
        term: u64,
    },

    /// A received snapshot is only a reference, and its file was not staged.
    #[error(
        "the file of the snapshot at index {index}, term {term} is not staged; receive it with stage_snapshot and add it with Batch::staged_snapshot"
    )]
    SnapshotNotStaged {
        /// The snapshot's index.
        index: u64,
        /// The snapshot's term.
        term: u64,
    },

    /// A staged file belongs to another store, group or snapshot than the write.
    #[error(
        "the staged snapshot of group {group} at index {index} belongs to another store, group or snapshot; stage it again with the storage that will keep it"
    )]
    StagedSnapshotMismatch {
        /// The group it was staged for.
        group: u64,
        /// The staged snapshot's index.
        index: u64,
    },

    /// [`Batch::write_unsynced`](crate::Batch::write_unsynced) was called for something that raft
    /// acknowledges.
    #[error(
        "an unsynced write cannot contain an initial configuration, a snapshot, a truncation, entries, a hard state or must_sync; use Batch::write or Batch::submit"
    )]
    SyncRequired,

    /// A callback of the store called an operation that may wait for this callback.
    #[error(
        "a callback of the store must not call the store; notify another thread and call the store there"
    )]
    CalledFromCallback,

    /// The process is the child of a fork that followed the open of a store.
    #[error(
        "this process was forked after a store had been opened, and lacks the threads of RocksDB; fork before the first open, or start a new program"
    )]
    Forked,

    /// The application's column family does not exist or holds the raft records.
    #[error(
        "column family {family:?} does not belong to the application; use a name other than those of the \
         store's families, and list it in StoreOptions::column_families or create it in the database of open_with_db"
    )]
    ColumnFamily {
        /// The column family.
        family: String,
    },

    /// An entry, a row or another record is too long for RocksDB.
    #[error("{what} too long: {len} bytes, the limit is 4095 MiB; split it")]
    TooLong {
        /// The part that is too long.
        what: &'static str,
        /// Its length in bytes.
        len: usize,
    },

    /// A compaction would delete entries that are not applied, or that a lagging follower needs and
    /// no snapshot covers.
    #[error(
        "cannot compact to {to}: applied index {applied}, snapshot index {snapshot}; apply the \
         entries up to {}, and then either create a snapshot, or record the applied index and register a \
         snapshot producer", to.saturating_sub(1)
    )]
    CompactUnsafe {
        /// The requested first index.
        to: u64,
        /// The applied index.
        applied: u64,
        /// The index of the stored snapshot, 0 when there is none.
        snapshot: u64,
    },

    /// The group already has a term, a configuration or a log.
    #[error("group {group} is already initialised; start the node on it as it is")]
    AlreadyInitialized {
        /// The group.
        group: u64,
    },

    /// The group was destroyed while a handle or a staged snapshot of it was held.
    #[error(
        "group {group} was destroyed; drop this handle; the group opens again without its log and its vote, so start a node on it only under a new id"
    )]
    GroupDestroyed {
        /// The group.
        group: u64,
    },

    /// A part of a [`StoreBatch`](crate::StoreBatch) is invalid, so no part was written. The error
    /// has the kind of its source.
    #[error("no group of the batch was written, because of group {group}: {}", source.text_with_node_remedy())]
    BatchRefused {
        /// The group of the part.
        group: u64,
        /// The reason for which the part was refused.
        source: Box<Reason>,
    },
}

impl Reason {
    /// Returns the reason of the refused part if this is a [refused batch](Self::BatchRefused), and
    /// otherwise this reason.
    pub(super) fn innermost(&self) -> &Reason {
        match self {
            Reason::BatchRefused { source, .. } => source.innermost(),
            other => other,
        }
    }

    /// Returns the text, followed by the advice to repair or replace the node if there is any.
    pub(super) fn text_with_node_remedy(&self) -> String {
        match self.node_remedy() {
            Some(remedy) => format!("{self}; {remedy}"),
            None => self.to_string(),
        }
    }

    /// Returns the remedy that [`Error::facts`](crate::Error::facts) omits.
    fn node_remedy(&self) -> Option<&'static str> {
        match self {
            Reason::Corruption { .. } => Some(
                "if this node is down and does not recover by itself, `raft-rocks-ctl doctor` lists \
                 the remedies",
            ),
            Reason::AcknowledgedWritesLost { .. } => Some(
                "do not start this node, which might vote twice; replace it with a new node that has \
                 a new id",
            ),
            Reason::RestoredStore => Some(
                "start a new node on an empty store, under an id that the group has never had, or \
                 pass the state to bootstrap for a new group",
            ),
            _ => None,
        }
    }
}
