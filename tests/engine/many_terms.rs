//! Logs with very many terms, as after a long time of failing elections.

use std::path::Path;

use raft::Storage;
use raft_rocks::rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use raft_rocks::{FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions, VerifyOnOpen};
use raft_rocks_testkit::scratch;

use crate::common::{conf_state, entry};
use crate::heap;

const ENTRIES: u64 = 100_000;

/// The length of the record of an entry without data.
const RECORD_LEN: u64 = 20;

/// The entries that RocksDB has returned to the open of a group.
#[derive(Debug)]
struct Reads {
    single: u64,
    scanned: u64,
}

fn options() -> StoreOptions {
    StoreOptions::default().with_fsync(FsyncPolicy::Never)
}

/// Creates a group whose entries `1..=ENTRIES` are all applied.
fn create(dir: &Path, term_of: impl Fn(u64) -> u64) -> RaftMachineStorage {
    let group = RaftMachineStorage::create(dir, options()).unwrap();
    let log = Vec::from_iter((1..=ENTRIES).map(|index| entry(index, term_of(index), "")));
    let batch = group.batch().append(&log).set_applied(ENTRIES);
    batch.write().unwrap();
    group
}

/// Opens the group, checks all its terms, and returns the reads of the open.
fn open(dir: &Path, verify: VerifyOnOpen, term_of: impl Fn(u64) -> u64) -> Reads {
    let store = RaftStore::open(dir, options().with_verify(verify)).unwrap();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut context = PerfContext::default();
    context.reset();

    let group = store.group(0).unwrap();
    for index in 1..=ENTRIES {
        assert_eq!(group.term(index), Ok(term_of(index)));
    }
    Reads {
        single: context.metric(PerfMetric::GetReadBytes) / RECORD_LEN,
        // Each step of an iterator counts as a skipped key.
        scanned: context.metric(PerfMetric::InternalKeySkippedCount),
    }
}

/// A single read costs at least six times as much as an entry in a scan.
///
/// Regression: the default open made 17 of them for each term, at 100 times the cost of `Full`.
#[test]
fn open_of_short_terms_costs_little_more_than_a_scan() {
    for entries_per_term in [1, 30] {
        let term_of = |index| 1 + index / entries_per_term;
        let dir = scratch().unwrap();
        create(dir.path(), term_of).close().unwrap();
        let full = open(dir.path(), VerifyOnOpen::Full, term_of);
        assert!(full.single + full.scanned >= ENTRIES, "{full:?}");

        for verify in [VerifyOnOpen::Checksums, VerifyOnOpen::Quick] {
            let reads = open(dir.path(), verify, term_of);
            let cost = 6 * reads.single + reads.scanned;
            assert!(cost <= full.scanned * 3 / 2, "{reads:?} against {full:?}");
        }
    }
}

#[test]
fn open_of_long_terms_scans_no_applied_entry() {
    let term_of = |index| 1 + index / 500;
    let dir = scratch().unwrap();
    create(dir.path(), term_of).close().unwrap();

    let reads = open(dir.path(), VerifyOnOpen::Checksums, term_of);

    assert!(reads.single > 0);
    assert_eq!(reads.scanned, 0);
}

/// Regression: each of these writes copied the 1.6 MB of all terms.
#[test]
fn new_terms_and_compactions_copy_few_of_the_other_terms() {
    let dir = scratch().unwrap();
    let group = create(dir.path(), |index| index);
    let members = conf_state(&[1]);
    group.create_snapshot(ENTRIES, &members, b"").unwrap();

    for round in 1..=1000 {
        let index = ENTRIES + round;
        let bytes = heap::peak_bytes(|| {
            group.append(&[entry(index, 2 * index, "")]).unwrap();
            group.append(&[entry(index, 2 * index + 1, "")]).unwrap();
            group.compact(round + 1).unwrap();
        });

        assert!(bytes < 400_000, "{bytes} bytes in round {round}");
        assert_eq!(group.term(round), Ok(round));
        assert_eq!(group.term(index), Ok(2 * index + 1));
    }
}
