//! Compares one example of each error with `errors.txt`, and its kind and class with the book.
//!
//! `UPDATE_EXPECT=1 cargo test --package raft-rocks-node --lib error::` updates the file.

use std::error::Error as _;
use std::fmt::Write as _;
use std::io;

use expect_test::expect_file;

use super::{Error, Reason};

const PAGE: &str = include_str!("../../../../docs/cluster/transport.md");

const NOTHING: &str = "nothing";

fn store_error() -> raft_rocks::Error {
    raft_rocks::Error(raft_rocks::internal::Reason::NoSpaceForWrite {
        path: "data/raft".into(),
        needed: 70_000_000,
        free: 69_000_000,
    })
}

/// Returns an example of each variant, and the effect of the failed call on the disk.
#[rustfmt::skip]
fn examples() -> Vec<(Reason, &'static str)> {
    let text = str::to_owned;
    vec![
        (Reason::Store(store_error()), "as for that error"),
        (Reason::InvalidArgument { field: "command", reason: text("it is empty; pass at least one byte") }, NOTHING),
        (Reason::System { op: "start thread raft-snapshot", source: io::ErrorKind::WouldBlock.into() }, NOTHING),
        (Reason::CorruptRecord { name: "durable-node/membership-data", evidence: text("expected at least 8 bytes, found 3") }, NOTHING),
        (Reason::RestoredStore, NOTHING),
        (Reason::IncompleteForce, NOTHING),
        (Reason::WrongStart { advice: "has this node already; use DurableNode::restart", exists: true }, NOTHING),
        (Reason::UnknownGroup { group: 7 }, NOTHING),
        (Reason::GroupStopped { group: 7, cause: text("the first error") }, NOTHING),
        (Reason::NodePanicked { text: text("index out of bounds") }, "the earlier writes of the call"),
        (Reason::InGroup { group: 7, source: Error(Reason::RestoredStore).into() }, "as for that error"),
        (Reason::NotLeader { leader: Some(2) }, NOTHING),
        (Reason::ProposerBusy { cause: "it has not caught up with the leader" }, NOTHING),
        (Reason::ProposerFull, NOTHING),
        (Reason::BackupNotReady, NOTHING),
        (Reason::BackupGivenUp, NOTHING),
        (Reason::CommandRejected { cause: text("expected KEY=VALUE") }, NOTHING),
        (Reason::LeaderBusy { cause: "an election or an earlier configuration change is incomplete" }, NOTHING),
        (Reason::FollowersFull { nodes: vec![2, 3] }, NOTHING),
        (Reason::Machine { op: "apply the command", index: 9, cause: "permission denied".into() }, "the entry or snapshot, and perhaps parts of a restore, but no change of a failed command"),
        (Reason::NodeLostEntries { id: 2, last: 0, commit: 9 }, NOTHING),
        (Reason::NodeDiverged { id: 2, evidence: text("node 1 leads term 3, but so does node 2") }, "a record that refuses each restart"),
        (Reason::NodeFailed { source: Error::from(store_error()).into() }, "the earlier writes of the call"),
        (Reason::NodeStopped { cause: text("the first error") }, NOTHING),
    ]
}

fn class_of(error: &Error) -> &'static str {
    match (
        error.is_retryable(),
        error.is_fatal(),
        error.is_divergence(),
    ) {
        (true, false, false) => "retry",
        (false, false, false) => "refused",
        (false, true, false) => "fatal",
        (false, true, true) => "divergence",
        classes => panic!("{error} has contradicting classes: {classes:?}"),
    }
}

#[test]
fn error_table_matches_the_errors() {
    let mut texts = String::new();
    let mut covered_variants = Vec::new();

    for (reason, written) in examples() {
        covered_variants.push(std::mem::discriminant(&reason));
        let error = Error(reason);
        assert!(error.source().is_none(), "a report would repeat the cause");
        assert!(format!("{error:?}").contains(&error.to_string()));

        let kind = error.kind();
        let class = class_of(&error);
        let row = format!("| `{kind:?}` | {class} |");
        assert!(PAGE.contains(&row), "the table of the errors lacks {row}");
        writeln!(texts, "{kind:?} ({class}; written: {written}): {error}").unwrap();
    }

    // Each variant has one `#[error(..)]` attribute.
    covered_variants.dedup();
    let variants = include_str!("../error.rs").matches("#[error(").count();
    assert_eq!(covered_variants.len(), variants, "a variant has no example");

    expect_file!["errors.txt"].assert_eq(&texts);
}

/// A text is one line in lower case, and has no full stop.
#[test]
fn error_texts_have_the_same_form() {
    for (reason, _) in examples() {
        let text = reason.to_string();
        assert!(!text.ends_with(['.', '?', '!']), "{text}");
        assert!(!text.contains('\n'), "{text}");
        assert!(!text.starts_with(char::is_uppercase), "{text}");
    }
}

#[test]
fn stop_by_a_full_disk_keeps_the_error_of_the_store() {
    let source = Box::new(Error::from(store_error()));
    let error = Error(Reason::NodeFailed { source });

    assert!(error.is_fatal() && error.is_storage_full());
    let cause = error.store_error().unwrap();
    assert_eq!(cause.kind(), raft_rocks::ErrorKind::StorageFull);
}
