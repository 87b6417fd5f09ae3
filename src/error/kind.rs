//! The kinds of errors, and the kind of each reason.

use super::os::is_out_of_space;
use super::reason::Reason;
use super::subjects::RocksOp;

/// The kinds of [`Error`](crate::Error) that callers handle differently.
///
/// A write that fails with any kind other than [`Failed`](Self::Failed) has changed nothing. An
/// [import](crate::OwnedFamilies::import) consists of several writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An option or argument is invalid, or the call would break a rule of Raft or of the store.
    InvalidInput,
    /// The index lies before the log. Continue at the first index, or use the snapshot.
    Compacted,
    /// The store already has a later state than this snapshot or applied index.
    OutOfDate,
    /// The group was destroyed. Stop its node and drop the handle, which accepts no further write.
    GroupDestroyed,
    /// The store or group already has Raft state, such as a log or a configuration.
    AlreadyExists,
    /// The store does not exist.
    NotFound,
    /// Another process or handle has the store open.
    Locked,
    /// The disk has too little space for these entries, this snapshot, this backup, or an open. The
    /// call can be retried after a compaction, without a reopen. See also
    /// [`Error::is_storage_full`](crate::Error::is_storage_full).
    StorageFull,
    /// The system has refused an operation, such as writing a snapshot file or starting a thread.
    /// The store is sound.
    Io,
    /// RocksDB has failed to open, read, write or sync, or the store's files were deleted. Whether
    /// a failed write is on the disk is unknown, so the store is then *poisoned*: it refuses all
    /// later writes with this kind. Stop the node, drop all handles, and open the store again.
    Failed,
    /// Stored data is corrupt, or acknowledged writes are lost. The store has to be repaired or
    /// replaced.
    Corruption,
    /// This version cannot read the store, because another version of the crate or of RocksDB has
    /// written it.
    Unsupported,
}

impl ErrorKind {
    pub(super) fn of(reason: &Reason) -> ErrorKind {
        match reason {
            Reason::BatchRefused { source, .. } => ErrorKind::of(source),
            Reason::Rocks {
                op: RocksOp::Checkpoint,
                ..
            } => ErrorKind::Io,
            Reason::Io { source, .. } if is_out_of_space(source) => ErrorKind::StorageFull,
            Reason::Io { .. } | Reason::Thread { .. } | Reason::RandomSource { .. } => {
                ErrorKind::Io
            }
            Reason::Locked { .. } => ErrorKind::Locked,
            Reason::NoSpace { .. } | Reason::NoSpaceForWrite { .. } => ErrorKind::StorageFull,
            Reason::StoreMissing { .. } => ErrorKind::NotFound,

            Reason::SyncMarker { .. }
            | Reason::Rocks { .. }
            | Reason::Poisoned { .. }
            | Reason::DiskFilled { .. } => ErrorKind::Failed,

            Reason::UnsupportedFormat { .. } | Reason::UnsupportedRocksDb { .. } => {
                ErrorKind::Unsupported
            }

            Reason::Corruption { .. }
            | Reason::AcknowledgedWritesLost { .. }
            | Reason::BorrowedWritesLost { .. } => ErrorKind::Corruption,

            Reason::Compacted { .. } => ErrorKind::Compacted,
            Reason::GroupDestroyed { .. } => ErrorKind::GroupDestroyed,
            Reason::AppliedOutOfDate { .. } | Reason::SnapshotOutOfDate { .. } => {
                ErrorKind::OutOfDate
            }

            Reason::AlreadyInitialized { .. } | Reason::StoreExists { .. } => {
                ErrorKind::AlreadyExists
            }

            Reason::InvalidArgument { .. }
            | Reason::ForeignDirectory { .. }
            | Reason::UnrestoredBackup { .. }
            | Reason::CopiedStore { .. }
            | Reason::RestoredStore
            | Reason::WalDirMissing { .. }
            | Reason::StillOpen { .. }
            | Reason::Gap { .. }
            | Reason::Unavailable { .. }
            | Reason::EntryTerm { .. }
            | Reason::CommittedEntry { .. }
            | Reason::AlreadyInLog { .. }
            | Reason::IncompleteReady { .. }
            | Reason::ConfStateMissing { .. }
            | Reason::HardStateOutOfDate { .. }
            | Reason::AlreadyVoted { .. }
            | Reason::ConfChangeSkipped { .. }
            | Reason::Inconsistent { .. }
            | Reason::InvalidSnapshot { .. }
            | Reason::SnapshotNotStaged { .. }
            | Reason::StagedSnapshotMismatch { .. }
            | Reason::SyncRequired
            | Reason::CalledFromCallback
            | Reason::Forked
            | Reason::ColumnFamily { .. }
            | Reason::TooLong { .. }
            | Reason::CompactUnsafe { .. } => ErrorKind::InvalidInput,
        }
    }
}
