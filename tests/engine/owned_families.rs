//! Column families that one group has claimed: their writes, their scans, and exports of their rows.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Write};
use std::path::Path;
use std::thread;

use fastrand::Rng;
use raft_rocks::ErrorKind::{GroupDestroyed, InvalidInput, Io};
use raft_rocks::{Batch, DatabaseReader, OwnedFamilies, RaftMachineStorage, RaftStore};
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::scratch;

use crate::common::{application_database, assert_refused, conf_state, entries, noise, unsynced};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn create(dir: &Path) -> RaftMachineStorage {
    let options = unsynced().with_column_families(["a", "b", "c"]);
    RaftMachineStorage::create(dir, options).unwrap()
}

fn rows_of(reader: &DatabaseReader<'_>, family: &str) -> Rows {
    let rows = reader.scan(family, ..).unwrap().map(Result::unwrap);
    rows.map(|(key, value)| (key.into(), value.into()))
        .collect()
}

fn export(storage: &RaftMachineStorage, families: &[&str]) -> Vec<u8> {
    let mut export = Vec::new();
    let reader = storage.store().pinned_reader();
    reader.export(families, &mut export).unwrap();
    export
}

#[test]
fn claim_refuses_unknown_and_taken_families() {
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let other = storage.store().group(1).unwrap();

    assert_refused(storage.claim_families(&[]), InvalidInput, "at least one");
    for name in ["missing", raft_rocks::COLUMN_FAMILIES[1]] {
        assert_refused(storage.claim_families(&["a", name]), InvalidInput, name);
    }

    let families = storage.claim_families(&["b", "a", "b"]).unwrap();
    assert_eq!(families.names(), ["a", "b"]);
    assert_refused(other.claim_families(&["c", "b"]), InvalidInput, "group 0");
    assert_refused(storage.claim_families(&["c"]), InvalidInput, "one call");

    // The refused calls have claimed nothing, and the drop ends the claim.
    drop(families);
    other.claim_families(&["a", "b", "c"]).unwrap();

    storage.store().destroy_group(1).unwrap();
    assert_refused(other.claim_families(&["a"]), GroupDestroyed, "group 1");
}

#[test]
fn claim_refuses_the_families_of_a_borrowed_database() {
    let dir = scratch().unwrap();
    let db = application_database(&dir.path().join("db"), &["raft", "a"]);
    let options = unsynced().with_snapshot_dir(dir.path().join("snapshots"));
    let store = RaftStore::create_with_db(db, "raft", options).unwrap();

    let claim = store.group(1).unwrap().claim_families(&["a"]);
    assert_refused(claim, InvalidInput, "open_with_db");
}

#[test]
fn only_the_owner_changes_claimed_families() {
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let store = storage.store();
    let other = store.group(1).unwrap();
    let families = storage.claim_families(&["a"]).unwrap();
    let other_families = other.claim_families(&["b"]).unwrap();

    let put = || storage.batch().put("a", "key", "stray");
    for result in [
        put().write(),
        put().unchecked().write(),
        put().write_unsynced(),
        put().submit(drop),
        store.batch().push(put()).write(),
        other_families.write(other.batch().put("a", "key", "stray")),
    ] {
        assert_refused(result, InvalidInput, "claimed by group 0");
    }
    assert_refused(other_families.write(put()), InvalidInput, "another group");
    assert_eq!(rows_of(&store.database(), "a"), Rows::new());

    // The owner's write is atomic with the applied index, and may include a family without owner.
    storage.append(&entries(1..3, 1)).unwrap();
    let batch = put().put("c", "key", "local").set_applied(2);
    families.write(batch).unwrap();
    assert_eq!(storage.applied_index(), 2);
    assert_eq!(rows_of(&families.reader(), "a").len(), 1);
    assert_eq!(rows_of(&families.reader(), "c").len(), 1);
}

/// The owner records a deleted range as empty before RocksDB has the write.
#[test]
fn refused_deletion_hides_no_row_from_scans() {
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let families = storage.claim_families(&["a"]).unwrap();
    families.write(storage.batch().put("a", "key", "")).unwrap();

    let past_the_log = storage.batch().delete_range("a", ..).set_applied(9);
    assert_refused(families.write(past_the_log), InvalidInput, "9");

    assert_eq!(rows_of(&families.reader(), "a").len(), 1);
}

/// Adds a random change to a batch, and makes it in the model.
fn change_randomly<'a>(
    batch: Batch<'a>,
    family: &str,
    rows: &mut Rows,
    rng: &mut Rng,
) -> Batch<'a> {
    let start = rng.u16(..1000);
    let key = |number: u16| number.to_be_bytes().to_vec();

    match rng.u8(..4) {
        0 => {
            rows.remove(&key(start));
            batch.delete(family, key(start))
        }
        1 => {
            // Some ranges are long enough to stay one tombstone.
            let len_max = if rng.bool() { 50 } else { 1000 };
            let range = key(start)..key(start + rng.u16(..len_max));
            rows.retain(|key, _| !range.contains(key));
            batch.delete_range(family, range)
        }
        _ => {
            let mut batch = batch;
            for number in start..start + rng.u16(1..300) {
                let value = vec![rng.u8(..)];
                rows.insert(key(number), value.clone());
                batch = batch.put(family, key(number), value);
            }
            batch
        }
    }
}

/// The batches have puts, deletions and ranges of two families in any order. Each scan fills the
/// cache of empty ranges that the next one uses.
#[test]
fn random_writes_and_scans_match_a_map() {
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let families = storage.claim_families(&["a", "b"]).unwrap();
    let mut rng = Rng::with_seed(seed());
    let mut models = [("a", Rows::new()), ("b", Rows::new())];

    for _ in 0..150 {
        let mut batch = storage.batch();
        for _ in 0..rng.u8(1..6) {
            let (family, rows) = &mut models[rng.usize(..2)];
            batch = change_randomly(batch, family, rows, &mut rng);
        }
        families.write(batch).unwrap();

        for (family, rows) in &models {
            assert!(rows_of(&families.reader(), family) == *rows);
            assert!(rows_of(&storage.store().database(), family) == *rows);
        }
    }
}

/// One thread moves the only row of a queue, and leaves tombstones behind. Another keeps scanning,
/// and so caches the empty ranges, but must never cache the key of a put that is on its way.
#[test]
fn scans_on_another_thread_hide_no_row() {
    const MOVES: u32 = 3000;
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let families = storage.claim_families(&["a"]).unwrap();

    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for number in 0..MOVES {
                let batch = storage.batch().delete_range("a", ..);
                let key = number.to_be_bytes();
                families.write(batch.put("a", key, "")).unwrap();

                let keys = Vec::from_iter(rows_of(&families.reader(), "a").into_keys());
                assert_eq!(keys, [key]);
            }
        });

        while !writer.is_finished() {
            rows_of(&families.reader(), "a");
        }
    });
}

/// Returns the owner of the families `a` and `b`, which have a row that no export has.
fn with_old_rows(storage: &RaftMachineStorage) -> OwnedFamilies {
    let families = storage.claim_families(&["a", "b"]).unwrap();
    let batch = storage.batch().put("a", "old", "").put("b", "old", "");
    families.write(batch.put("c", "local", "")).unwrap();
    families
}

/// The rows of `a` need several writes, and `b` is empty. The export travels as a snapshot file.
#[test]
fn import_replaces_all_rows_by_those_of_the_pinned_moment() {
    let dir = scratch().unwrap();
    let leader = create(&dir.path().join("1"));
    let follower = create(&dir.path().join("2"));
    for number in 0..10 {
        let put = leader
            .batch()
            .put("a", [number], noise((1 << 20) + usize::from(number)));
        put.write().unwrap();
    }
    let expected = rows_of(&leader.store().database(), "a");

    let reader = leader.store().pinned_reader();
    leader.batch().put("b", "late", "").write().unwrap();
    let mut file = follower.stage_snapshot(5, 1, &conf_state(&[1])).unwrap();
    reader.export(&["b", "a"], &mut file).unwrap();
    let staged = file.finish().unwrap();

    let families = with_old_rows(&follower);
    let sst_bytes = families.check_import(staged.open().unwrap()).unwrap();
    assert_eq!(sst_bytes >> 20, 10);
    families.import(staged.open().unwrap()).unwrap();

    assert!(rows_of(&families.reader(), "a") == expected);
    assert_eq!(rows_of(&families.reader(), "b"), Rows::new());
    assert_eq!(rows_of(&families.reader(), "c").len(), 1);

    // The other member needs space for the export and for the rows.
    follower.store().compact_family("a").unwrap();
    assert_eq!(families.bytes() >> 20, 10);
    assert_eq!(families.reclaimable_bytes().unwrap() >> 20, 10);
    assert!((20..24).contains(&(families.transfer_bytes() >> 20)));
}

#[test]
fn equal_rows_give_equal_exports() {
    let dir = scratch().unwrap();
    let [first, second] = ["1", "2"].map(|name| create(&dir.path().join(name)));
    let batch = first.batch().put("a", "x", "1").put("b", "y", "2");
    batch.write().unwrap();
    let batch = second.batch().put("b", "y", "0").put("b", "y", "2");
    let batch = batch.put("a", "x", "1").put("a", "z", "").delete("a", "z");
    batch.write().unwrap();

    assert_eq!(
        export(&first, &["a", "b"]),
        export(&second, &["c", "b", "a", "b"])
    );
}

#[test]
fn export_reports_an_unknown_family_and_a_failed_writer() {
    let dir = scratch().unwrap();
    let reader = create(dir.path()).store().pinned_reader();

    let unknown = reader.export(&["missing"], io::sink());
    assert_refused(unknown, InvalidInput, "missing");

    let mut too_short = [0; 4];
    let writer: &mut dyn Write = &mut too_short.as_mut_slice();
    assert_refused(reader.export(&["a"], writer), Io, "export");
}

#[test]
fn import_of_other_data_or_families_keeps_the_rows() {
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let families = with_old_rows(&storage);

    for (data, advice) in [
        (b"{}".to_vec(), "no export of rows"),
        (b"RRROWS\0\x02".to_vec(), "version 2"),
        (export(&storage, &["a", "c"]), "family \"c\""),
    ] {
        let check = families.check_import(Cursor::new(&data));
        assert_refused(check, InvalidInput, advice);
        assert_refused(families.import(data.as_slice()), InvalidInput, advice);
        assert_eq!(rows_of(&families.reader(), "a").len(), 1);
    }
}

#[test]
fn import_refuses_each_other_length_and_survives_each_flipped_bit() {
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let families = with_old_rows(&storage);
    let compressible = storage.batch().put("b", "text", [7; 300]);
    families.write(compressible).unwrap();
    let whole = export(&storage, &["a", "b"]);

    let trailing_byte = [&whole[..], &[0]].concat();
    let truncations = (0..whole.len()).map(|len| &whole[..len]);
    for data in truncations.chain([&trailing_byte[..]]) {
        assert_refused(
            families.check_import(Cursor::new(data)),
            InvalidInput,
            "snapshot",
        );
        assert_refused(families.import(data), InvalidInput, "snapshot");
        assert_eq!(export(&storage, &["a", "b"]), whole);
    }

    // An export has no checksum, so a flip within a key or a value passes.
    for bit in 0..whole.len() * 8 {
        let mut altered = whole.clone();
        altered[bit / 8] ^= 1 << (bit % 8);
        let check = families.check_import(Cursor::new(&altered));
        for error in [check.err(), families.import(altered.as_slice()).err()] {
            assert!(error.is_none_or(|error| error.kind() == InvalidInput));
        }
    }

    families.import(whole.as_slice()).unwrap();
    assert_eq!(export(&storage, &["a", "b"]), whole);
}

/// The export is larger than the part that an import checks before its first write.
#[test]
fn large_export_with_another_length_is_refused_by_both_calls() {
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let families = with_old_rows(&storage);
    families
        .write(storage.batch().put("b", "large", noise(5 << 20)))
        .unwrap();
    let whole = export(&storage, &["a", "b"]);
    let doubled = whole.repeat(2);

    for (data, advice) in [
        (&whole[..whole.len() - 1], "truncated"),
        (&doubled[..], "other bytes follow"),
    ] {
        let writes = storage.store().stats().writes;
        assert_refused(
            families.check_import(Cursor::new(data)),
            InvalidInput,
            advice,
        );
        assert_eq!(storage.store().stats().writes, writes);

        assert_refused(families.import(data), InvalidInput, advice);
    }
}

#[test]
fn check_of_the_header_gives_the_same_estimate_and_reads_no_rows() {
    let dir = scratch().unwrap();
    let storage = create(dir.path());
    let families = with_old_rows(&storage);
    let mut data = export(&storage, &["a", "b"]);
    let estimate = families.check_import(Cursor::new(&data)).unwrap();

    // This byte is in the length of the last block.
    let position = data.len() - 17;
    data[position] = 0xFF;

    assert_eq!(
        families.check_import_header(Cursor::new(&data)).unwrap(),
        estimate
    );
    assert_refused(
        families.check_import(Cursor::new(&data)),
        InvalidInput,
        "malformed",
    );
}
