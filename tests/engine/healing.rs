//! Corrupt entries are replaced by those of another node, and by no others.
//!
//! The *anchor* of corrupt entries is the index and term of the first intact entry after them. If
//! the log of the other node, the *supplier*, has the anchor too, Raft guarantees that both logs
//! agree up to there.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::common::{
    conf_state, copy_store, entries, entry, entry_of_size, hard_state, tamper, unsynced,
};
use raft::eraftpb::Entry;
use raft_rocks::internal::record::{self, LastIndex};
use raft_rocks::internal::{Reason, ScrubPosition};
use raft_rocks::keys::{self, Meta};
use raft_rocks::repair::{EntryId, SuppliedEntries};
use raft_rocks::rocksdb::IteratorMode;
use raft_rocks::tools::{HealError, Locked};
use raft_rocks::{Error, RaftStore, StoreOptions};
use raft_rocks_testkit::{Effort, Records, brief_and_thorough};

const GROUP: u64 = 7;

/// The commit index of a node.
struct Commit(u64);

fn anchor_at(index: u64, term: u64) -> EntryId {
    EntryId { index, term }
}

/// Creates a store in which `GROUP` has the log `entries`, applied index 5 and a snapshot at index
/// 4. Entries 1 to 3 are compacted. Group 0 exists too, without a log.
fn make_store(dir: &Path, entries: &[Entry], Commit(commit): Commit) -> RaftStore {
    let store = RaftStore::open_or_create(dir, unsynced()).unwrap();
    let storage = store.group(GROUP).unwrap();
    storage
        .initialize_with_conf_state((vec![1, 2, 3], vec![]))
        .unwrap();

    storage.append(entries).unwrap();
    let term = entries.last().unwrap().term;
    storage
        .set_hard_state(&hard_state(term, 2, commit))
        .unwrap();

    storage.set_applied(5).unwrap();
    storage
        .create_snapshot(4, &conf_state(&[1, 2, 3]), b"state at 4")
        .unwrap();
    storage.compact(4).unwrap();

    let other = store.group(0).unwrap();
    other.initialize_with_conf_state((vec![1], vec![])).unwrap();
    store
}

fn records(dir: &Path) -> BTreeMap<Box<[u8]>, Box<[u8]>> {
    tamper(dir, |db| db.all().unwrap().into_iter().collect())
}

/// Corrupts the entry of `GROUP` at `index` by flipping one bit.
fn flip(db: &Records, index: u64) {
    let key = keys::entry(GROUP, index);
    let mut value = db.get(&key).unwrap().unwrap();
    let middle = value.len() / 2;
    value[middle] ^= 0x10;
    db.put(key, value).unwrap();
}

/// Entries 1 to 4 of term 1, 5 to 8 of term 2, 9 to 12 of term 4.
fn log() -> Vec<Entry> {
    [entries(1..5, 1), entries(5..9, 2), entries(9..13, 4)].concat()
}

/// Returns the entries of [`log`] with these indexes.
fn log_entries(indexes: std::ops::Range<usize>) -> Vec<Entry> {
    log()[indexes.start - 1..indexes.end - 1].to_vec()
}

/// Returns a supplier's answer: `entries` for the indexes from `first` on, with the anchor and the
/// commit index that the supplier has in its own log.
fn supplied(
    first: u64,
    entries: &[Entry],
    anchor: EntryId,
    Commit(commit): Commit,
) -> SuppliedEntries {
    let encode = |entry: &Entry| {
        let mut bytes = Vec::new();
        record::encode_entry(GROUP, entry, &mut bytes).unwrap();
        bytes
    };
    SuppliedEntries {
        first,
        records: entries.iter().map(encode).collect(),
        anchor,
        commit,
    }
}

/// Corrupts these entries of [`log`] in a new store with commit index 6, and heals it.
fn heal(corrupt: &[u64], supplied: &[SuppliedEntries]) -> Result<(), HealError> {
    let dir = tempfile::tempdir().unwrap();
    drop(make_store(dir.path(), &log(), Commit(6)));
    let original = records(dir.path());

    tamper(dir.path(), |db| corrupt.iter().for_each(|at| flip(db, *at)));
    let before = records(dir.path());

    let editor = Locked::take(dir.path()).unwrap().edit(None).unwrap();
    let healed = editor.heal(GROUP, supplied);
    drop(editor);

    // A success must restore the original records, and a refusal must change none.
    let now = records(dir.path());
    assert!(now == if healed.is_ok() { original } else { before });
    let opened = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let is_sound = healed.is_ok() || corrupt.is_empty();
    assert_eq!(opened.group(GROUP).is_ok(), is_sound);
    healed
}

/// About a third of a random log is corrupted or deleted, and healed from a node whose uncommitted
/// tail may differ. Healing must restore every record exactly, and may fail only if the logs differ
/// at an anchor. `RAFT_ROCKS_SEED` replays a run.
fn healed_log_equals_original(effort: Effort) {
    let seed = std::env::var("RAFT_ROCKS_SEED").map_or(1, |seed| seed.parse().unwrap());
    for seed in seed..seed + effort.choose(5, 20) {
        let mut random = fastrand::Rng::with_seed(seed);

        // The log has 59 entries, of which about every fifth begins a new term.
        let mut term = 1;
        let mut next = |index| {
            term += u64::from(random.u8(..5) == 0);
            entry(index, term, vec![random.u8(..); random.usize(..300)])
        };
        let log: Vec<Entry> = (1..60).map(&mut next).collect();
        let more = random.u64(..20);
        let last = log.last().unwrap().clone();

        // The other node has more entries, or another tail after the committed ones.
        let commit = random.u64(10..59);
        let mut others = log.clone();
        if random.bool() {
            others.truncate(random.usize(commit as usize..59));
        }
        let next = others.len() as u64 + 1;
        others.extend(entries(next..next + more, last.term + 1));

        let dir = tempfile::tempdir().unwrap();
        let own = dir.path().join("own");
        let other = dir.path().join("other");
        drop(make_store(&own, &log, Commit(commit)));
        let original = records(&own);
        let other_commit = random.u64(commit..others.len() as u64 + 1);
        let other = make_store(&other, &others, Commit(other_commit));
        let supplier = other.group(GROUP).unwrap().entry_supplier();

        // Entry 4 is the first one that is not compacted.
        let corrupt: Vec<u64> = (4..60).filter(|_| random.u8(..3) == 0).collect();
        tamper(&own, |db| {
            for index in &corrupt {
                match random.bool() {
                    true => flip(db, *index),
                    false => db.delete(keys::entry(GROUP, *index)).unwrap(),
                }
            }
        });
        if corrupt.is_empty() {
            continue;
        }

        // Fetch each corrupt range in parts of about 500 bytes, until the logs turn out to differ.
        let editor = Locked::take(&own).unwrap().edit(None).unwrap();
        let mut healing = Vec::new();
        let mut found = Vec::new();
        let mut is_other_branch = false;
        for mut place in editor.corrupt_entries(GROUP).unwrap() {
            found.extend(place.indexes.clone());
            while !place.indexes.is_empty() && !is_other_branch {
                let read = supplier.read(place.indexes.clone(), place.anchor.index, 500);
                let accepted = match read {
                    Ok(read) => read.map(|read| (place.accept(&read), read)),
                    Err(_) => None,
                };
                match accepted {
                    Some((Ok(()), read)) => healing.push(read),
                    // A refusal is right only if the supplier has another term at the anchor, or no
                    // entry.
                    refused => {
                        let index = place.indexes.start;
                        let theirs = others.get(place.anchor.index as usize - 1);
                        let is_same = theirs.map(|entry| entry.term) == Some(place.anchor.term);
                        assert!(!is_same, "seed {seed}, entry {index}: {refused:?}");
                        is_other_branch = true;
                    }
                }
            }
        }
        assert_eq!(found, corrupt, "seed {seed}");

        let healed = editor.heal(GROUP, &healing);
        assert_eq!(healed.is_ok(), !is_other_branch, "seed {seed}: {healed:?}");
        drop(editor);

        if !is_other_branch {
            assert!(records(&own) == original, "seed {seed}");
            let opened = RaftStore::open_or_create(&own, unsynced()).unwrap();
            assert_eq!(
                opened
                    .group(GROUP)
                    .unwrap()
                    .read_entries(4..60, None)
                    .unwrap(),
                log[3..]
            );
        }
    }
}
brief_and_thorough!(healed_log_equals_original);

/// Entry 8 is corrupt, so its anchor is the intact entry 9 of term 4. After one correct repair,
/// each case supplies a wrong anchor, too few or too many entries, or an invalid entry.
#[test]
fn heal_refuses_entries_that_are_not_proven() {
    let right = supplied(8, &log_entries(8..9), anchor_at(9, 4), Commit(12));
    heal(&[8], std::slice::from_ref(&right)).unwrap();

    // The supplier has another term at the anchor, so its entry 8 may differ from the lost one.
    let other = supplied(8, &[entry(8, 3, "other")], anchor_at(9, 5), Commit(7));
    let refused = heal(&[8], &[other]).unwrap_err();
    let expected = EntryId { index: 9, term: 4 };
    let found = EntryId { index: 9, term: 5 };
    assert!(
        matches!(refused, HealError::Anchor { expected: e, found: f } if e == expected && f == found),
        "{refused}"
    );

    // The right term at another index proves nothing, nor does an unknown term (0). The supplier's
    // commit index does not help, because the local node has committed only up to 6.
    for (anchor, commit) in [
        (anchor_at(10, 4), Commit(12)),
        (anchor_at(9, 0), Commit(12)),
        (anchor_at(9, 0), Commit(5)),
    ] {
        let answer = supplied(8, &log_entries(8..9), anchor, commit);
        let refused = heal(&[8], &[answer]).unwrap_err();
        assert!(matches!(refused, HealError::Anchor { .. }), "{refused}");
    }

    // No entry is supplied.
    let refused = heal(&[8], &[]).unwrap_err();
    assert!(matches!(refused, HealError::Empty), "{refused}");
    let answer = supplied(8, &[], anchor_at(9, 4), Commit(12));
    let refused = heal(&[8], &[answer]).unwrap_err();
    assert!(matches!(refused, HealError::Empty), "{refused}");

    // A second corrupt entry, after or before entry 8, gets no replacement.
    let refused = heal(&[8, 10], std::slice::from_ref(&right)).unwrap_err();
    assert!(
        matches!(refused, HealError::Missing { index: 10 }),
        "{refused}"
    );
    let refused = heal(&[7, 8], std::slice::from_ref(&right)).unwrap_err();
    assert!(
        matches!(refused, HealError::Missing { index: 7 }),
        "{refused}"
    );

    // Too much is supplied: the intact entry 9, entry 8 twice, or entry 8 for an intact log.
    let answer = supplied(8, &log_entries(8..10), anchor_at(9, 4), Commit(12));
    let refused = heal(&[8], &[answer]).unwrap_err();
    assert!(
        matches!(refused, HealError::NotCorrupt { index: 9 }),
        "{refused}"
    );
    let refused = heal(&[8], &[right.clone(), right.clone()]).unwrap_err();
    assert!(
        matches!(refused, HealError::NotCorrupt { index: 8 }),
        "{refused}"
    );
    let refused = heal(&[], &[right]).unwrap_err();
    assert!(
        matches!(refused, HealError::NotCorrupt { index: 8 }),
        "{refused}"
    );

    // The term of entry 8 must lie between those of its neighbours, which are 2 and 4.
    for term in [0, 1, 5] {
        let wrong = supplied(8, &[entry(8, term, "x")], anchor_at(9, 4), Commit(12));
        let refused = heal(&[8], &[wrong]).unwrap_err();
        assert!(
            matches!(refused, HealError::Term { index: 8, .. }),
            "{refused}"
        );
    }

    // Entry 7 is supplied as entry 8. Its checksum covers its key, and therefore does not match.
    let answer = supplied(8, &log_entries(7..8), anchor_at(9, 4), Commit(12));
    let refused = heal(&[8], &[answer]).unwrap_err();
    assert!(
        matches!(refused, HealError::Corrupt { index: 8, .. }),
        "{refused}"
    );
}

/// The supplier has another term at the anchor 7, as happens when a failed leader sent its tail to
/// one node only. Its entry 6 is accepted only if its commit index is at least 6, like the local
/// one.
#[test]
fn entry_that_both_nodes_committed_needs_no_anchor() {
    let answer = supplied(6, &log_entries(6..7), anchor_at(7, 3), Commit(6));
    heal(&[6], &[answer]).unwrap();
    let answer = supplied(6, &log_entries(6..7), anchor_at(7, 3), Commit(5));
    let refused = heal(&[6], &[answer]).unwrap_err();
    assert!(matches!(refused, HealError::Anchor { .. }), "{refused}");
}

/// The last two entries are corrupt, so no later entry can be the anchor. The term in the record of
/// the last index takes that role.
#[test]
fn record_of_last_index_proves_last_entry() {
    let answer = supplied(11, &log_entries(11..13), anchor_at(12, 4), Commit(12));
    heal(&[11, 12], &[answer]).unwrap();

    // The supplied entry 12 has term 5, which contradicts the term 4 in that record.
    let others = [entries(11..12, 4), entries(12..13, 5)].concat();
    let answer = supplied(11, &others, anchor_at(12, 4), Commit(12));
    let refused = heal(&[11, 12], &[answer]).unwrap_err();
    assert!(
        matches!(refused, HealError::Term { index: 12, .. }),
        "{refused}"
    );
}

/// The snapshot has index 4 and term 1, so a replacement of entry 4 with term 2 is refused.
#[test]
fn entry_at_index_of_snapshot_has_its_term() {
    let answer = supplied(4, &log_entries(4..5), anchor_at(5, 2), Commit(12));
    heal(&[4], &[answer]).unwrap();
    let other = supplied(4, &[entry(4, 2, "x")], anchor_at(5, 2), Commit(12));
    let refused = heal(&[4], &[other]).unwrap_err();
    assert!(
        matches!(refused, HealError::Store(Error(Reason::Corruption { .. }))),
        "{refused}"
    );
}

/// In addition to a corrupt entry 8, a state record is missing or the last index is too low.
/// Healing must be refused.
#[test]
fn other_corruption_cannot_be_healed_with_entries() {
    type Corruption = fn(&Records);
    let last = |last_index| LastIndex {
        last_index,
        last_term: 4,
        commit: 0,
    };
    let corruptions: [Corruption; 4] = [
        |db| db.delete(keys::meta(GROUP, Meta::HardState)).unwrap(),
        |db| db.delete(keys::meta(GROUP, Meta::FirstIndex)).unwrap(),
        |db| db.delete(keys::meta(GROUP, Meta::LastIndex)).unwrap(),
        |db| db.delete(keys::meta(GROUP, Meta::ConfState)).unwrap(),
    ];

    let refused = |corruption: &dyn Fn(&Records)| {
        let dir = tempfile::tempdir().unwrap();
        drop(make_store(dir.path(), &log(), Commit(6)));
        tamper(dir.path(), |db| {
            flip(db, 8);
            corruption(db);
        });

        let editor = Locked::take(dir.path()).unwrap().edit(None).unwrap();
        let refused = editor.corrupt_entries(GROUP).unwrap_err();
        assert!(refused.is_corruption(), "{refused}");
        let right = supplied(8, &log_entries(8..9), anchor_at(9, 4), Commit(12));
        assert!(matches!(
            editor.heal(GROUP, &[right]),
            Err(HealError::Store(_))
        ));
    };

    corruptions
        .iter()
        .for_each(|corruption| refused(corruption));

    // The record says that the log ends at 11, although entry 12 exists.
    let shorter = record::encode_meta(GROUP, &last(11));
    refused(&|db| {
        db.put(keys::meta(GROUP, Meta::LastIndex), &shorter)
            .unwrap()
    });
}

/// One thread keeps replacing entries 6 to 12 with a higher term, while another supplies them.
/// Entries and anchor must always have the same term: a mix would corrupt the receiver.
#[test]
fn supplied_entries_and_anchor_are_of_one_state() {
    let dir = tempfile::tempdir().unwrap();
    let store = make_store(dir.path(), &entries(1..13, 1), Commit(5));
    let storage = store.group(GROUP).unwrap();
    let supplier = storage.entry_supplier();

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for term in 2..3000 {
                storage.append(&entries(6..13, term)).unwrap();
            }
        });

        let mut terms = std::collections::BTreeSet::new();
        while !writer.is_finished() {
            let read = supplier.read(6..12, 12, u64::MAX).unwrap().unwrap();
            for (index, bytes) in (6..).zip(&read.records) {
                let found = record::view_entry(GROUP, index, bytes).unwrap().term;
                assert_eq!(found, read.anchor.term, "entry {index}");
            }
            terms.insert(read.anchor.term);
        }

        // The test proves something only if the reads have overlapped with many writes.
        assert!(terms.len() > 10, "{} states", terms.len());
    });

    // The supplier does not keep the store open, and returns `None` once the store is closed.
    drop((storage, store));
    assert!(supplier.read(6..12, 12, 1).unwrap().is_none());
}

/// The supplier's own entry 8 is corrupt. It still returns the entries around it, because a third
/// node may have the missing one.
#[test]
fn supplier_returns_entries_before_its_own_corruption() {
    let dir = tempfile::tempdir().unwrap();
    drop(make_store(dir.path(), &log(), Commit(6)));

    // After a new open the cache is empty, so the supplier reads the entries from RocksDB.
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let supplier = store.group(GROUP).unwrap().entry_supplier();
    flip(&Records(store.raw_database()), 8);

    let read = |indexes| supplier.read(indexes, 12, u64::MAX);

    // A read from index 6 returns at most entries 6 and 7, and a read from index 8 fails.
    let before = read(6..13).unwrap().unwrap().records.len();
    assert!((1..=2).contains(&before), "{before}");
    assert!(read(8..13).unwrap_err().is_corruption());

    // Entries 9 to 12, the rest of the log, are readable again.
    assert_eq!(read(9..99).unwrap().unwrap().records.len(), 4);

    for beyond in [13, u64::MAX] {
        let missing = read(beyond..u64::MAX).unwrap_err();
        assert!(
            matches!(missing, Error(Reason::Unavailable { .. })),
            "{missing}"
        );
    }
}

/// Creates a store whose logs are flushed to SST files in three rounds. The newer files contain
/// deletions and later values of records in the older ones.
fn make_tables(dir: &Path, options: &StoreOptions) {
    for round in 0..3 {
        let store = RaftStore::open_or_create(dir, options.clone()).unwrap();
        for group in [0, GROUP] {
            let storage = store.group(group).unwrap();
            if round == 0 {
                storage
                    .initialize_with_conf_state((vec![1], vec![]))
                    .unwrap();
            }

            // Each round appends 200 entries, which replace all but 80 of the previous round.
            let first = 1 + 80 * round;
            let long = |index| entry_of_size(index, round + 1, 1000);
            let entries: Vec<Entry> = (first..first + 200).map(long).collect();
            storage.append(&entries).unwrap();

            let applied = first + 50;
            let row = [group as u8, round as u8];
            let batch = storage.batch().set_applied(applied).put_metadata(row, row);
            batch.put("rows", row, row).write().unwrap();
            let members = conf_state(&[1]);
            storage.create_snapshot(applied, &members, b"").unwrap();
            // Each segment keeps live entries, so none is dropped.
            storage.compact(21 + 20 * round).unwrap();
        }

        // The close flushes this round to SST files.
        store.close().unwrap();
    }
    drop(RaftStore::open_or_create(dir, options.clone()).unwrap());
}

/// Replaces all corrupt entries by those in `others`, reopens the store, and replaces its corrupt
/// SST files. Returns whether there was such a file, or `None` if something else is corrupt.
fn heal_from(others: &RaftStore, dir: &Path) -> Option<bool> {
    let open = || Locked::take(dir).unwrap().edit(None).ok();
    let editor = open()?;
    for group in [0, GROUP] {
        let supplier = others.group(group).unwrap().entry_supplier();
        let mut supplied = Vec::new();
        for mut place in editor.corrupt_entries(group).ok()? {
            while !place.indexes.is_empty() {
                let indexes = place.indexes.clone();
                let anchor = place.anchor.index;
                let read = supplier.read(indexes, anchor, 10_000).unwrap().unwrap();
                place.accept(&read).unwrap();
                supplied.push(read);
            }
        }
        if !supplied.is_empty() {
            editor.heal(group, &supplied).unwrap();
        }
    }

    drop(editor);
    let editor = open()?;
    for group in [0, GROUP] {
        assert_eq!(editor.corrupt_entries(group).unwrap(), []);
    }
    // Fails if a record other than an entry is unreadable.
    editor.replace_corrupt_sst_files().ok()
}

/// Overwrites 50 bytes at about eight places in each SST file of the log, one place at a time, and
/// heals the store from a twin. Each successful repair must restore all records, and at least ten
/// must succeed.
#[test]
fn corrupt_table_of_log_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let sound = dir.path().join("sound");
    let other = dir.path().join("other");
    let mut options = unsynced();
    options.column_families = vec!["rows".to_owned()];
    make_tables(&sound, &options);
    make_tables(&other, &options);
    let others = RaftStore::open_or_create(&other, options.clone()).unwrap();

    // Returns all records of a store, and the names and sizes of its SST files with entries.
    // Returns `None` if something cannot be read.
    let rows = |dir: &Path| {
        let store = RaftStore::open_or_create(dir, options.clone()).ok()?;
        for group in store.groups().unwrap() {
            store.group(group).ok()?;
        }

        raft_rocks_testkit::settle(&store);
        let rocks = store.raw_database();
        let family = rocks.cf_handle("rows").unwrap();
        let log = Records(rocks).all().ok()?.into_iter().map(Ok);
        let rows = log.chain(rocks.iterator_cf(&family, IteratorMode::Start));
        let rows: Vec<_> = rows.collect::<Result<_, _>>().ok()?;

        let files = rocks.live_files().unwrap().into_iter();
        let of_log = files
            .filter(|file| raft_rocks::COLUMN_FAMILIES[2..].contains(&&*file.column_family_name));
        let tables: Vec<_> = of_log.map(|file| (file.name, file.size)).collect();
        Some((rows, tables))
    };

    let (original, tables) = rows(&sound).unwrap();
    assert!(tables.len() >= 3, "{tables:?}");

    let mut healed = 0;
    let mut refused = 0;
    for (name, size) in &tables {
        // Spare the end of the file, where RocksDB keeps its index and footer.
        for place in (1000..size - 3000).step_by(size / 8) {
            let store = dir.path().join("corrupt");
            copy_store(&sound, &store);
            let table = File::options()
                .write(true)
                .open(store.join(format!("db{name}")));
            table.unwrap().write_all_at(&[7; 50], place as u64).unwrap();

            // If the bytes hit only deleted entries, all records may still be readable. Such a case
            // does not count as healed.
            let is_corrupt = rows(&store).is_none();
            match heal_from(&others, &store) {
                Some(had_corrupt_table) => {
                    assert!(had_corrupt_table || !is_corrupt);
                    let (now, _) = rows(&store).unwrap();
                    assert!(now == original, "{name} at {place}");

                    // A second repair finds no corrupt file.
                    assert_eq!(heal_from(&others, &store), Some(false));
                    healed += u32::from(is_corrupt);
                }
                None => refused += 1,
            }
            std::fs::remove_dir_all(store).unwrap();
        }
    }

    assert!(healed >= 10, "{healed} healed, {refused} refused");
}

/// A bit flips among compacted entries in an SST file. The scrub must find it, and the repair must
/// replace the file.
///
/// Regression: only RocksDB's compactions met the corruption, so a node restarted endlessly.
#[test]
fn corrupt_record_that_was_deleted_is_found_and_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let storage = store.group(0).unwrap();
    let members = (vec![1], vec![]);
    storage.initialize_with_conf_state(members).unwrap();

    let mut rng = fastrand::Rng::with_seed(7);
    let mut random = || {
        std::iter::repeat_with(|| rng.u8(..))
            .take(1000)
            .collect::<Vec<_>>()
    };
    let entries: Vec<Entry> = (1..=100).map(|index| entry(index, 1, random())).collect();
    storage.append(&entries).unwrap();
    drop(storage);
    store.close().unwrap();

    // The entries are in an SST file now, which still contains them after this compaction.
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let storage = store.group(0).unwrap();
    storage.batch().set_applied(95).write().unwrap();
    storage.create_snapshot(95, &conf_state(&[1]), b"").unwrap();
    storage.compact(90).unwrap();
    drop(storage);
    store.close().unwrap();

    let open = || RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let store = open();
    let tables = store.raw_database().live_files().unwrap();
    let largest = tables.iter().max_by_key(|table| table.size).unwrap();
    let path = dir
        .path()
        .join("db")
        .join(largest.name.trim_start_matches('/'));
    store.close().unwrap();

    // Each entry has 1,000 bytes, so this offset is near entry 50, which is compacted.
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[50_000] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let store = open();
    let found = store
        .scrub(&ScrubPosition::default(), u64::MAX)
        .unwrap_err();
    assert!(found.is_corruption(), "{found}");
    store.close().unwrap();

    // No live entry is corrupt, so the repair needs no other node.
    let editor = || Locked::take(dir.path()).unwrap().edit(None).unwrap();
    assert_eq!(editor().corrupt_entries(0).unwrap(), []);
    assert!(editor().replace_corrupt_sst_files().unwrap());

    let store = open();
    assert_eq!(
        store.scrub(&ScrubPosition::default(), u64::MAX).unwrap(),
        None
    );
    let kept = store.group(0).unwrap().read_entries(90..101, None).unwrap();
    assert_eq!(kept, entries[89..]);
}
