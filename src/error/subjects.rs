//! The things that a reason can name: foreign data, an operation of RocksDB, corrupt data, and
//! the provenance of a store.

use std::fmt;

/// The data for which a directory is [refused](super::Reason::ForeignDirectory).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ForeignKind {
    /// A RocksDB or LevelDB that is not a store's own database.
    RocksDb,
    /// The files of raft-engine.
    RaftEngine,
    /// The log of another Raft implementation, such as etcd's.
    OtherLog,
    /// A store in a subdirectory.
    InnerStore,
    /// The database or the snapshots of the store in the parent directory.
    EnclosingStore,
    /// A file or directory under a name that the store needs.
    TakenName,
}

impl ForeignKind {
    pub(super) fn remedy(self) -> &'static str {
        match self {
            ForeignKind::RocksDb | ForeignKind::RaftEngine => {
                "copy a Raft log to a new directory with `raft-rocks-ctl import`, share a RocksDB of the \
                 application with RaftStore::create_with_db on an empty column family, or name a new directory for a new node"
            }
            ForeignKind::OtherLog => {
                "`raft-rocks-ctl import` cannot read it, so name a new directory and start a new node with a new id"
            }
            ForeignKind::InnerStore | ForeignKind::EnclosingStore => {
                "name the directory of that store, or a new directory for a new node"
            }
            ForeignKind::TakenName => "name a new directory, or rename that file",
        }
    }
}

impl fmt::Display for ForeignKind {
    /// Completes a sentence that begins with the directory.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ForeignKind::RocksDb => "holds another RocksDB",
            ForeignKind::RaftEngine => "holds a log of raft-engine",
            ForeignKind::OtherLog => "holds the log of another Raft library",
            ForeignKind::InnerStore => "has a store in a subdirectory",
            ForeignKind::EnclosingStore => "is a part of a store",
            ForeignKind::TakenName => "has another file under a name that the store needs",
        })
    }
}

/// An operation of RocksDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RocksOp {
    /// Opening the database.
    Open,
    /// Reading a key, a range or a property.
    Read,
    /// Writing a batch.
    Write,
    /// Syncing the WAL.
    Sync,
    /// Starting a new WAL.
    SwitchWal,
    /// Copying the database for a backup. The store itself is not affected.
    Checkpoint,
}

impl fmt::Display for RocksOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RocksOp::Open => "open the database",
            RocksOp::Read => "read",
            RocksOp::Write => "write",
            RocksOp::Sync => "sync the WAL",
            RocksOp::SwitchWal => "start a new WAL",
            RocksOp::Checkpoint => "make a checkpoint",
        })
    }
}

/// The corrupt record or file, and the kind of corruption where the remedies differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CorruptionKind {
    /// An entry of the log.
    Entry,
    /// A group's bounds, hard state, configuration or snapshot record.
    StateRecord,
    /// A metadata record of a group.
    Metadata,
    /// The records of a group contradict each other.
    Group,
    /// A snapshot's file.
    SnapshotFile,
    /// The record that holds the store's format and id.
    FormatRecord,
    /// The WAL, before the point up to which it had been synced, or a gap between two WALs.
    Wal,
    /// Both slots of the sync marker are corrupt.
    SyncMarker,
    /// The sync marker is missing.
    SyncMarkerMissing,
    /// The sync marker belongs to another store.
    SyncMarkerForeign,
    /// A file of RocksDB's other than the WAL.
    Database,
    /// A record of RocksDB's MANIFEST. The edits before it describe an earlier state of the store.
    Manifest,
    /// RocksDB's file `CURRENT` is missing or empty.
    CurrentMissing,
}

impl fmt::Display for CorruptionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CorruptionKind::Entry => "entry",
            CorruptionKind::StateRecord => "state record",
            CorruptionKind::Metadata => "metadata record",
            CorruptionKind::Group => "group",
            CorruptionKind::SnapshotFile => "snapshot file",
            CorruptionKind::FormatRecord => "format record",
            CorruptionKind::Wal => "WAL",
            CorruptionKind::Manifest => "MANIFEST",
            CorruptionKind::SyncMarker
            | CorruptionKind::SyncMarkerMissing
            | CorruptionKind::SyncMarkerForeign => "sync marker",
            CorruptionKind::Database | CorruptionKind::CurrentMissing => "database",
        })
    }
}

/// The relation of a store to the one in which a group last ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Provenance {
    /// It is the same store by all signs, or its move is
    /// [confirmed](crate::RaftStore::confirm_move). So is that of a group that has never run.
    Original,
    /// It is a copy in a new directory, and may lack later votes and entries of its original.
    Copy,
    /// It has a new [id](crate::RaftStore::store_id), after a restore or a repair that loses data.
    Restored,
}
