//! Compares `docs/reference/errors.md` with a table made of one example of each error.
//!
//! `UPDATE_EXPECT=1 cargo test --test engine errors` updates the file.

use std::error::Error as _;
use std::fmt::Write as _;
use std::io;

use expect_test::expect_file;
use raft_rocks::{CorruptionKind, Error, ForeignKind, RocksOp};

const HEAD: &str = "# Errors

This table lists all errors of the engine with an example of each text. *Retry*: the same
call can succeed later (`Error::is_retryable`). *Refused*: the call is wrong, the store is sound.
*Fatal*: the state on disk is unknown or wrong; the node must neither vote nor acknowledge until the
store has been opened again or replaced (`Error::is_fatal`). *Damage*: fatal, and proof that stored data
is damaged or lost (`Error::is_damage`). *Written*: what the failed call left on disk. Code decides on
variants and fields; the texts may change.

| error | class | written | text |
|---|---|---|---|
";

const NOTHING: &str = "nothing";
const UNKNOWN: &str = "unknown until the store is opened again";

fn full() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "no space left on device")
}

/// Returns an error from RocksDB: the type has no public constructor.
fn from_rocksdb() -> raft_rocks::rocksdb::Error {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    raft_rocks::rocksdb::DB::open_default(file.join("db")).unwrap_err()
}

/// Returns an example of each variant, and the effect of the failed call on the disk.
#[rustfmt::skip]
fn examples() -> Vec<(Error, &'static str)> {
    let path = || "data/raft".into();
    let text = str::to_owned;
    vec![
        (Error::Io { op: "create", path: path(), source: full() }, "nothing of the call's own; a partial file is removed"),
        (Error::Locked { path: path() }, NOTHING),
        (Error::NoSpace { path: path(), needed: 70_000_000, free: 4096 }, "perhaps files that the next open removes"),
        (Error::StoreMissing { path: path() }, NOTHING),
        (Error::WalDirMissing { path: "/wal/raft-rocks-5f0c".into() }, NOTHING),
        (Error::Thread { name: "raft-rocks-fetch", source: io::ErrorKind::WouldBlock.into() }, NOTHING),
        (Error::RandomSource { source: io::ErrorKind::Unsupported.into() }, NOTHING),
        (Error::SnapshotNotStaged { index: 8, term: 2 }, NOTHING),
        (Error::Rocks { op: RocksOp::Checkpoint, source: from_rocksdb() }, "no backup; the store is not affected"),
        (Error::Rocks { op: RocksOp::Sync, source: from_rocksdb() }, UNKNOWN),
        (Error::SyncMarker { op: "write", path: path(), source: full() }, UNKNOWN),
        (Error::Poisoned { cause: "RocksDB cannot sync the write-ahead log: I/O error".into() }, "nothing; earlier submitted writes: unknown"),
        (Error::Corruption { kind: CorruptionKind::Entry, key: text("/raft/entry/17"), expected: text("an entry"), found: text("none") }, NOTHING),
        (Error::AcknowledgedWritesLost { synced: 12, recovered: 8 }, NOTHING),
        (Error::UnsupportedFormat { found: 2, supported: 1 }, NOTHING),
        (Error::UnsupportedRocksDb { found: text("12.1.0"), supported: text("11.8.1"), reason: text("database at data/raft/db: expected valid files, found unknown ones") }, NOTHING),
        (Error::InvalidOptions { field: "write_queue_bytes", reason: text("the minimum is 65536 (64 KiB)") }, NOTHING),
        (Error::ForeignDirectory { path: path(), kind: ForeignKind::RaftEngine, found: "data/raft/0000000000000001.raftlog".into() }, NOTHING),
        (Error::StillOpen { stores: 1, groups: 2, snapshots: 0 }, "everything submitted so far"),
        (Error::Gap { last: 4, first: 9 }, NOTHING),
        (Error::Compacted { index: 3, first: 5 }, NOTHING),
        (Error::Unavailable { index: 9, last: 4 }, NOTHING),
        (Error::EntryTerm { index: 5, term: 1, previous: 2 }, NOTHING),
        (Error::CommittedEntry { index: 3, term: 4 }, NOTHING),
        (Error::AlreadyInLog { index: 7, last: 10 }, NOTHING),
        (Error::IncompleteReady { last: 10, evidence: "acknowledges later ones" }, NOTHING),
        (Error::ConfStateMissing { group: 1 }, NOTHING),
        (Error::HardStateOutOfDate { term: 2, current: 3 }, NOTHING),
        (Error::AlreadyVoted { term: 3, voted_for: 1, vote: 2 }, NOTHING),
        (Error::AppliedOutOfDate { applied: 4, current: 9 }, NOTHING),
        (Error::ConfChangeSkipped { applied: 12, change: 11 }, NOTHING),
        (Error::Inconsistent { expected: text("commit in 0..=4"), found: text("commit 5") }, NOTHING),
        (Error::SnapshotOutOfDate { index: 4, current: 8 }, NOTHING),
        (Error::InvalidSnapshot { index: 0, term: 0 }, NOTHING),
        (Error::StagedSnapshotMismatch { group: 1, index: 8 }, NOTHING),
        (Error::SnapshotPayloadMismatch, NOTHING),
        (Error::SyncRequired, NOTHING),
        (Error::CalledFromCallback, NOTHING),
        (Error::ColumnFamily { family: text("kv") }, NOTHING),
        (Error::TooLong { what: "value", len: 5_000_000_000 }, NOTHING),
        (Error::CompactUnsafe { to: 8, applied: 3, snapshot: 0 }, NOTHING),
        (Error::AlreadyInitialized { group: 1 }, NOTHING),
        (Error::GroupDestroyed { group: 1 }, NOTHING),
        (Error::BatchRefused { group: 7, source: Error::Gap { last: 4, first: 9 }.into() }, "nothing; the class is that of the source"),
    ]
}

#[test]
fn error_table_matches_the_errors() {
    let mut table = HEAD.to_owned();
    let examples = examples();
    let mut names: Vec<_> = Vec::new();
    for (error, written) in &examples {
        let class = match (error.is_retryable(), error.is_fatal(), error.is_damage()) {
            (true, false, false) => "retry",
            (false, false, false) => "refused",
            (false, true, false) => "fatal",
            (false, true, true) => "damage",
            classes => panic!("{error} has contradicting classes: {classes:?}"),
        };
        let debug = format!("{error:?}");
        let name = debug.split([' ', '{']).next().unwrap();
        names.push(name.to_owned());
        // RocksDB's text contains the path of a temporary directory.
        let text = match error {
            Error::Rocks { op, source } => {
                assert_eq!(error.source().unwrap().to_string(), source.to_string());
                let text = error.to_string().replace(source.as_ref(), "I/O error: ..");
                assert!(text.contains(&op.to_string()));
                text
            }
            _ => error.to_string(),
        };
        writeln!(table, "| `{name}` | {class} | {written} | {text} |").unwrap();
    }
    names.dedup();
    let variants = include_str!("../../src/error.rs")
        .matches("#[error(")
        .count();
    assert_eq!(names.len(), variants, "a variant has no example");
    expect_file!["../../docs/reference/errors.md"].assert_eq(&table);
}

/// A text is one line in lower case, except for proper names, and has no full stop.
#[test]
fn error_texts_have_the_same_form() {
    for (error, _) in examples() {
        let text = error.to_string();
        assert!(
            !text.ends_with(['.', '?', '!']) && !text.contains('\n'),
            "{text}"
        );
        let first = text.chars().next().unwrap();
        assert!(
            !first.is_uppercase() || text.starts_with("RocksDB"),
            "{text}"
        );
    }
}
