//! Findings of the database as a whole.

use raft_rocks::Error;
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::tools::{Current, View};

use super::finding::{Code, Finding};
use crate::exit::Exit;

/// Returns the errors with which an open refuses the store before it reads any group.
pub fn findings(view: &View) -> Vec<Finding> {
    if let Some(refusal) = view.refusal()
        && view.is_refused_for_entry_files()
    {
        let meaning = "the file holds only entries; the findings of the groups name the lost ones";
        return vec![Finding::from_error(
            Code::SstCorrupt,
            None,
            refusal,
            meaning,
        )];
    }

    let mut findings = Vec::from_iter(view.refusal().map(finding));

    // If the file `CURRENT` is missing, the open may fail again after a repair has restored it.
    if let Current::Known {
        refusal: Some(later_refusal),
        ..
    } = view.current()
    {
        findings.push(finding(later_refusal));
    }
    findings
}

/// Returns the column families that have corruption outside of the groups' records.
pub fn corrupt_families(view: &View) -> impl Iterator<Item = (&str, Finding)> {
    let meaning = "the column family is not compacted while its corruption is known, so it frees no space; \
                   reads of corrupt keys fail";
    view.families().iter().filter_map(move |family| {
        let error = view.check_sst_files(family).err()?;
        let finding = Finding::from_error(Code::SstCorrupt, None, &error, meaning);
        Some((family.as_str(), finding))
    })
}

fn finding(error: &Error) -> Finding {
    let code = classify(error);
    Finding::from_error(code, None, error, meaning(code))
}

fn classify(error: &Error) -> Code {
    match error {
        Error(Reason::AcknowledgedWritesLost { .. }) => Code::AcknowledgedWritesLost,
        Error(Reason::Corruption { kind, .. }) => match kind {
            CorruptionKind::Wal => Code::WalCorrupt,
            CorruptionKind::Manifest => Code::ManifestCorrupt,
            CorruptionKind::SyncMarkerMissing => Code::SyncMarkerMissing,
            CorruptionKind::SyncMarkerForeign => Code::SyncMarkerForeign,
            CorruptionKind::SyncMarker => Code::SyncMarkerCorrupt,
            CorruptionKind::FormatRecord => Code::FormatCorrupt,
            CorruptionKind::CurrentMissing => Code::CurrentMissing,
            _ => Code::DatabaseCorrupt,
        },
        Error(Reason::UnsupportedFormat { .. } | Reason::UnsupportedRocksDb { .. }) => {
            Code::FormatNewer
        }
        other if Exit::from_store(other) == Exit::Lost => Code::DatabaseCorrupt,
        _ => Code::Unreadable,
    }
}

fn meaning(code: Code) -> &'static str {
    match code {
        Code::AcknowledgedWritesLost => {
            "votes and entries that this node acknowledged are lost; under its old id it may vote \
             twice in a term, and a leader may count entries that it lacks: the cluster could lose \
             committed entries"
        }
        Code::WalCorrupt | Code::ManifestCorrupt => {
            "all writes after the corruption are lost, including acknowledged votes and entries"
        }
        Code::SyncMarkerMissing | Code::SyncMarkerCorrupt => {
            "the end of the WAL may be lost, including acknowledged votes and entries; only the \
             sync marker can prove that it is not"
        }
        Code::SyncMarkerForeign => {
            "one of the two was copied from another store, or a repair or restore was interrupted; \
             a foreign sync marker cannot prove that the WAL is complete. Nothing is lost if \
             RepairDB of RocksDB was run on an intact store: it gives the database a new id"
        }
        Code::FormatCorrupt => "nothing else in the store can be trusted without this record",
        Code::CurrentMissing => {
            "RocksDB would create a new database here; the other files may be intact"
        }
        Code::FormatNewer => "the store is not corrupt; it needs a newer raft-rocks",
        Code::Unreadable => "the state of the store is unknown until its files can be read",
        _ => "SST files or WALs are missing or corrupt: entries and votes may be lost",
    }
}
