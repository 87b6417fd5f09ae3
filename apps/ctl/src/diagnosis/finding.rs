//! One case of corruption and its evidence.

use std::fmt;

use raft_rocks::Error;
use raft_rocks::internal::Reason;
use serde_json::{Value, json};

/// The kind of a finding. Names are stable; `docs/store/repair.md` explains each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    AcknowledgedWritesLost,
    WalCorrupt,
    ManifestCorrupt,
    SyncMarkerMissing,
    SyncMarkerCorrupt,
    SyncMarkerForeign,
    CurrentMissing,
    DatabaseCorrupt,
    FormatCorrupt,
    FormatNewer,
    Unreadable,
    RecordMissing,
    RecordCorrupt,
    Hole,
    EntryCorrupt,
    TermsFall,
    SstCorrupt,
    LastIndexWrong,
    UncommitIndexWrong,
    CommitOutside,
    SnapshotFile,
    Invariant,
}

impl Code {
    /// Returns the name in output, and the invariant that the store violates.
    const fn name_and_invariant(self) -> (&'static str, &'static str) {
        match self {
            Code::AcknowledgedWritesLost => (
                "acknowledged-writes-lost",
                "the WAL reaches the sequence number in the sync marker",
            ),
            Code::WalCorrupt => ("wal-corrupt", "the WAL is intact up to its last sync"),
            Code::ManifestCorrupt => (
                "manifest-corrupt",
                "the MANIFEST is intact up to its last sync",
            ),

            Code::SyncMarkerMissing => (
                "sync-marker-missing",
                "the sync marker, the file `sync-marker`, is next to the database",
            ),
            Code::SyncMarkerCorrupt => (
                "sync-marker-corrupt",
                "at least one slot of the sync marker is intact",
            ),
            Code::SyncMarkerForeign => (
                "sync-marker-foreign",
                "sync marker and database belong to the same store",
            ),

            Code::CurrentMissing => ("current-missing", "the file CURRENT names the MANIFEST"),
            Code::DatabaseCorrupt => ("database-corrupt", "RocksDB's files are as it wrote them"),
            Code::FormatCorrupt => (
                "format-corrupt",
                "the record /format contains the store's id and format",
            ),
            Code::FormatNewer => ("format-newer", "this version knows the store's format"),
            Code::Unreadable => ("unreadable", "the store's files can be read"),

            Code::RecordMissing => ("record-missing", "each group has all of its records"),
            Code::RecordCorrupt => ("record-corrupt", "a record is as it was written"),

            Code::Hole => ("hole", "the log has no gaps"),
            Code::EntryCorrupt => ("entry-corrupt", "an entry is as it was written"),
            Code::TermsFall => ("terms-fall", "terms never decrease along the log"),
            Code::SstCorrupt => ("sst-corrupt", "RocksDB's SST files are as it wrote them"),

            Code::LastIndexWrong => (
                "last-index-wrong",
                "the last index and its term are those of the last entry",
            ),
            Code::UncommitIndexWrong => (
                "uncommit-index-wrong",
                "the uncommit index is the commit index plus 1",
            ),
            Code::CommitOutside => ("commit-outside", "the commit index is in the log"),

            Code::SnapshotFile => (
                "snapshot-file",
                "the file of the recorded snapshot is as it was written",
            ),
            Code::Invariant => ("invariant", "the records of a group fit each other"),
        }
    }

    pub const fn invariant(self) -> &'static str {
        self.name_and_invariant().1
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name_and_invariant().0)
    }
}

/// One case of corruption.
#[derive(Clone, Debug)]
pub struct Finding {
    pub code: Code,
    pub group: Option<u64>,
    /// The key or file that is corrupt.
    pub at: String,
    pub expected: String,
    pub found: String,
    /// The effect on the node and its cluster.
    pub meaning: &'static str,
}

impl Finding {
    /// Creates a finding from the error with which an open refuses a store or group.
    pub fn from_error(
        code: Code,
        group: Option<u64>,
        error: &Error,
        meaning: &'static str,
    ) -> Finding {
        let (at, expected, found) = match error {
            Error(Reason::Corruption {
                kind,
                key,
                expected,
                found,
                ..
            }) => (format!("{kind}, {key}"), expected.clone(), found.clone()),
            Error(Reason::AcknowledgedWritesLost { synced, recovered }) => (
                "WAL".to_owned(),
                format!("sequence numbers up to {synced}"),
                format!("up to {recovered}"),
            ),
            other => {
                let place = if group.is_some() {
                    "the group"
                } else {
                    "the store"
                };
                let expected = "a successful open".to_owned();
                (place.to_owned(), expected, other.to_string())
            }
        };

        Finding {
            code,
            group,
            at,
            expected,
            found,
            meaning,
        }
    }

    pub fn json(&self) -> Value {
        json!({
            "code": self.code.to_string(),
            "group": self.group,
            "at": self.at,
            "expected": self.expected,
            "found": self.found,
            "invariant": self.code.invariant(),
            "meaning": self.meaning,
        })
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(id) = self.group {
            write!(f, "group {id}: ")?;
        }

        let Finding {
            code,
            at,
            expected,
            found,
            ..
        } = self;
        write!(f, "{at} [{code}]: expected {expected}, found {found}")
    }
}
