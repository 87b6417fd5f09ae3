//! Checks the kind, the class and the text of one example of each error.
//!
//! `UPDATE_EXPECT=1 cargo test --test engine errors` updates the texts in `errors.txt`.

use std::error::Error as _;
use std::fmt::Write as _;
use std::io;

use expect_test::expect_file;
use raft_rocks::internal::{CorruptionKind, ForeignKind, Reason, RocksOp};
use raft_rocks::{Error, ErrorKind, RaftMachineStorage};
use raft_rocks_testkit::small_files;

const PAGE: &str = include_str!("../../docs/store/errors.md");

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

/// Returns an example of each variant.
#[rustfmt::skip]
fn examples() -> Vec<Error> {
    let path = || "data/raft".into();
    let text = str::to_owned;

    vec![
        // The call lacks a resource or a file.
        Error(Reason::Io { op: "create", path: path(), source: full() }),
        Error(Reason::Locked { path: path() }),
        Error(Reason::NoSpace { path: path(), needed: 70_000_000, free: 4096 }),
        Error(Reason::NoSpaceForWrite { path: path(), needed: 70_000_000, free: 69_000_000 }),
        Error(Reason::StoreMissing { path: path(), call: "create" }),
        Error(Reason::WalDirMissing { path: "/wal/raft-rocks-5f0c".into() }),
        Error(Reason::Thread {
            name: "raft-rocks-fetch",
            source: io::ErrorKind::WouldBlock.into(),
        }),
        Error(Reason::RandomSource { source: io::ErrorKind::Unsupported.into() }),
        Error(Reason::SnapshotNotStaged { index: 8, term: 2 }),

        // RocksDB or the disk has failed.
        Error(Reason::Rocks { op: RocksOp::Checkpoint, source: from_rocksdb() }),
        Error(Reason::Rocks { op: RocksOp::Sync, source: from_rocksdb() }),
        Error(Reason::SyncMarker { op: "write", path: path(), source: full() }),
        Error(Reason::DiskFilled { cause: "RocksDB cannot write: no space left on device".into() }),
        Error(Reason::Poisoned { cause: "RocksDB cannot sync the WAL: I/O error".into() }),

        // The stored data is corrupt, lost, or of another version.
        Error(Reason::Corruption {
            kind: CorruptionKind::Entry,
            group: Some(0),
            index: Some(17),
            key: text("/raft/entry/17"),
            expected: text("an entry"),
            found: text("none"),
        }),
        Error(Reason::AcknowledgedWritesLost { synced: 12, recovered: 8 }),
        Error(Reason::BorrowedWritesLost {
            synced: 12,
            recovered: 8,
            restored_file: "data/db.raft-snapshots-raft/restored".into(),
        }),
        Error(Reason::UnsupportedFormat { found: 8, supported: 7 }),
        Error(Reason::UnsupportedRocksDb {
            found: text("12.1.0"),
            supported: text("11.8.1"),
            reason: text("database at data/raft/db: expected valid files, found unknown ones"),
        }),

        // The call does not fit the options, the directory or the open handles.
        Error(Reason::InvalidArgument {
            field: "write_queue_bytes",
            reason: text("the minimum is 65536 (64 KiB)"),
        }),
        Error(Reason::ForeignDirectory {
            path: path(),
            kind: ForeignKind::RaftEngine,
            found: "data/raft/0000000000000001.raftlog".into(),
        }),
        Error(Reason::CopiedStore { move_file: "data/raft/move-confirmed".into() }),
        Error(Reason::RestoredStore),
        Error(Reason::StillOpen { stores: 1, groups: 2, snapshots: 0 }),

        // The entries or indexes do not fit the log.
        Error(Reason::Gap { last: 4, first: 9 }),
        Error(Reason::Compacted { index: 3, first: 5 }),
        Error(Reason::Unavailable { index: 9, last: 4 }),
        Error(Reason::EntryTerm { index: 5, term: 1, previous: 2 }),
        Error(Reason::CommittedEntry { index: 3, term: 4 }),
        Error(Reason::AlreadyInLog { index: 7, last: 10 }),
        Error(Reason::IncompleteReady { last: 10, evidence: "acknowledges later ones" }),

        // The states or the snapshot do not fit those of the group.
        Error(Reason::ConfStateMissing { group: 1 }),
        Error(Reason::HardStateOutOfDate { term: 2, current: 3 }),
        Error(Reason::AlreadyVoted { term: 3, voted_for: 1, vote: 2 }),
        Error(Reason::AppliedOutOfDate { applied: 4, current: 9 }),
        Error(Reason::ConfChangeSkipped { applied: 12, change: 11 }),
        Error(Reason::Inconsistent { expected: text("commit in 0..=4"), found: text("commit 5") }),
        Error(Reason::SnapshotOutOfDate { index: 4, current: 8 }),
        Error(Reason::InvalidSnapshot { index: 0, term: 0 }),
        Error(Reason::StagedSnapshotMismatch { group: 1, index: 8 }),

        // The store does not allow this call.
        Error(Reason::SyncRequired),
        Error(Reason::CalledFromCallback),
        Error(Reason::Forked),
        Error(Reason::ColumnFamily { family: text("kv") }),
        Error(Reason::TooLong { what: "value", len: 5_000_000_000 }),
        Error(Reason::CompactUnsafe { to: 8, applied: 3, snapshot: 0 }),

        // The store or the group is not in the state that the call expects.
        Error(Reason::StoreExists { path: path(), group: 0, call: "open" }),
        Error(Reason::AlreadyInitialized { group: 1 }),
        Error(Reason::GroupDestroyed { group: 1 }),
        Error(Reason::UnrestoredBackup { path: "backups/monday".into() }),

        // One part of a write of several groups has one of the above reasons.
        Error(Reason::BatchRefused { group: 7, source: Reason::Gap { last: 4, first: 9 }.into() }),
    ]
}

#[test]
fn each_error_has_its_text_and_the_documented_class() {
    let mut texts = String::new();
    let examples = examples();
    let mut covered_variants: Vec<_> = Vec::new();

    for error in &examples {
        let class = match (
            error.is_retryable(),
            error.is_fatal(),
            error.is_corruption(),
        ) {
            (true, false, false) => "retry",
            (false, false, false) => "refused",
            (false, true, false) => "fatal",
            (false, true, true) => "corruption",
            classes => panic!("{error} has contradicting classes: {classes:?}"),
        };
        covered_variants.push(std::mem::discriminant(&error.0));
        assert!(error.source().is_none(), "a report would repeat the cause");
        assert!(format!("{error:?}").contains(&error.to_string()));

        // RocksDB's text contains the path of a temporary directory.
        let text = match error {
            Error(Reason::Rocks { op, source }) => {
                assert!(error.to_string().contains(source.as_ref()));
                let text = error.to_string().replace(source.as_ref(), "I/O error: ..");
                assert!(text.contains(&op.to_string()));
                text
            }
            _ => error.to_string(),
        };
        let kind = error.kind();
        let row = format!("| `{kind:?}` | {class} |");
        assert!(PAGE.contains(&row), "the page of the errors lacks {row}");
        writeln!(texts, "{kind:?}: {text}").unwrap();
    }

    // Each variant has one `#[error(..)]` attribute. Examples of the same variant are adjacent, so
    // `dedup` leaves one of each.
    covered_variants.dedup();
    let variants = include_str!("../../src/error/reason.rs")
        .matches("#[error(")
        .count();
    assert_eq!(covered_variants.len(), variants, "a variant has no example");

    expect_file!["errors.txt"].assert_eq(&texts);
}

/// A text is one line in lower case, except for proper names, and has no full stop.
#[test]
fn error_texts_have_the_same_form() {
    for error in examples() {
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

/// A write to several groups fails because the part of group 7 has met a full disk. The error of
/// the batch must name this group, and pass on the kind and the I/O error of the part.
#[test]
fn refused_batch_has_the_group_kind_and_system_error_of_its_part() {
    let op = "create";
    let path = "file".into();
    let source = full();
    let part = Error(Reason::Io { op, path, source });
    assert_eq!(part.group(), None);

    let source = Box::new(part.0);
    let error = Error(Reason::BatchRefused { group: 7, source });
    assert_eq!(error.group(), Some(7));
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    assert_eq!(error.io_error().unwrap().kind(), io::ErrorKind::StorageFull);
}

#[test]
fn refused_batch_has_the_index_and_the_remedy_of_its_corrupt_part() {
    let part = examples().into_iter().find(Error::is_corruption).unwrap();
    let text_of_part = part.to_string();
    assert_ne!(text_of_part, part.facts());

    let source = Box::new(part.0);
    let error = Error(Reason::BatchRefused { group: 7, source });

    assert_eq!(error.index(), Some(17));
    assert!(error.to_string().ends_with(&text_of_part), "{error}");
}

#[test]
fn compacted_index_outdated_write_and_destroyed_group_have_distinct_kinds() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::create(&dir, small_files()).unwrap();
    storage.bootstrap(([1], []), b"").unwrap();

    let compacted = storage.read_entries(1..2, None).unwrap_err();
    assert_eq!(compacted.kind(), ErrorKind::Compacted);

    let outdated = storage.set_applied(0).unwrap_err();
    assert_eq!(outdated.kind(), ErrorKind::OutOfDate);

    storage.store().destroy_group(0).unwrap();
    let destroyed = storage.read_entries(1..2, None).unwrap_err();
    assert_eq!(destroyed.kind(), ErrorKind::GroupDestroyed);
}
