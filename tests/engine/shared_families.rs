//! Column families in which each group has the keys with its prefix.

use std::collections::BTreeMap;
use std::path::Path;

use fastrand::Rng;
use raft_rocks::ErrorKind::InvalidInput;
use raft_rocks::{OwnedFamilies, RaftMachineStorage, RaftStore};
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::{for_each_in_parallel, scratch};

use crate::common::{assert_refused, noise, unsynced};

const SHARED: &str = "shared";
const OTHER: &str = "other";

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

fn open(dir: &Path) -> RaftStore {
    RaftStore::open_or_create(dir, unsynced().with_column_families([SHARED, OTHER])).unwrap()
}

struct Shard {
    storage: RaftMachineStorage,
    rows: OwnedFamilies,
}

impl Shard {
    fn claim(store: &RaftStore, group: u64) -> Self {
        let storage = store.group(group).unwrap();
        let rows = storage.claim_prefix(&[SHARED]).unwrap();
        Shard { storage, rows }
    }

    fn put(&self, key: &[u8], value: &[u8]) {
        self.rows
            .write(self.storage.batch().put(SHARED, key, value))
            .unwrap();
    }

    fn export(&self) -> Vec<u8> {
        let mut export = Vec::new();
        self.storage
            .pinned_reader()
            .unwrap()
            .export(&[SHARED], &mut export)
            .unwrap();
        export
    }

    /// Compares a lookup of `key`, and scans from and up to it in both directions, with `expected`.
    fn assert_has(&self, expected: &Rows, key: &[u8]) {
        let reader = self.rows.reader();
        let pair = |row: raft_rocks::Result<raft_rocks::Row>| {
            let (key, value) = row.unwrap();
            (key.into_vec(), value.into_vec())
        };

        let mut found = Vec::from_iter(reader.scan_reverse(SHARED, ..key).unwrap().map(pair));
        found.reverse();
        found.extend(reader.scan(SHARED, key..).unwrap().map(pair));

        assert_eq!(found, Vec::from_iter(expected.clone()));
        assert_eq!(reader.get(SHARED, key).unwrap().as_ref(), expected.get(key));
    }
}

/// Returns a key at the edges of a prefix: empty, or made of the lowest and the highest byte.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    let len = rng.choice([0, 1, 2, 3, 40]).unwrap();
    let mut key = vec![rng.choice([0, u8::MAX]).unwrap(); len];
    key.extend(
        rng.choice([None, Some(0), Some(7), Some(u8::MAX)])
            .flatten(),
    );
    key
}

/// The ids are neighbours, and the last one has no successor.
#[test]
fn random_changes_of_neighbouring_groups_match_a_map_for_each() {
    const GROUPS: [u64; 6] = [0, 1, 255, 256, u64::MAX - 1, u64::MAX];
    let dir = scratch().unwrap();
    let store = open(dir.path());
    let mut shards = GROUPS.map(|group| Shard::claim(&store, group));
    let mut models = GROUPS.map(|_| Rows::new());
    let mut rng = Rng::with_seed(seed());

    for step in 0..3000_u32 {
        let [at, other] = [(); 2].map(|()| rng.usize(..GROUPS.len()));
        let key = random_key(&mut rng);
        let mut batch = shards[at].storage.batch();
        if rng.bool() {
            batch = batch.deferred();
        }

        let model = &mut models[at];
        match rng.u8(..40) {
            0..24 => {
                model.insert(key.clone(), step.to_be_bytes().into());
                shards[at]
                    .rows
                    .write(batch.put(SHARED, key, step.to_be_bytes()))
            }
            24..32 => {
                model.remove(&key);
                shards[at].rows.write(batch.delete(SHARED, key))
            }
            32..35 => {
                model.split_off(&key);
                shards[at].rows.write(batch.delete_range(SHARED, key..))
            }
            35..38 => {
                *model = model.split_off(&key);
                shards[at].rows.write(batch.delete_range(SHARED, ..key))
            }
            38 => {
                models[at] = models[other].clone();
                shards[at].rows.import(shards[other].export().as_slice())
            }
            _ => {
                drop(batch);
                model.clear();
                store.destroy_group(GROUPS[at]).unwrap();
                shards = shards.map(|shard| {
                    let group = shard.storage.group_id();
                    drop(shard);
                    Shard::claim(&store, group)
                });
                Ok(())
            }
        }
        .unwrap();

        for checked in [at, other] {
            shards[checked].assert_has(&models[checked], &random_key(&mut rng));
        }
    }

    store.write_deferred().unwrap();
    let stored_rows = store.database().scan(SHARED, ..).unwrap().count();
    assert_eq!(stored_rows, models.iter().map(Rows::len).sum::<usize>());
}

#[test]
fn export_of_a_prefix_equals_that_of_a_whole_family() {
    let dirs = [scratch().unwrap(), scratch().unwrap()];
    let shard = Shard::claim(&open(dirs[0].path()), 7);
    let whole = open(dirs[1].path());

    shard.put(b"key", b"value");
    whole
        .group(1)
        .unwrap()
        .batch()
        .put(SHARED, "key", "value")
        .write()
        .unwrap();

    let mut export = Vec::new();
    whole
        .pinned_reader()
        .export(&[SHARED], &mut export)
        .unwrap();
    assert_eq!(shard.export(), export);
}

#[test]
fn family_stays_shared_across_opens_until_its_groups_are_destroyed() {
    let dir = scratch().unwrap();
    Shard::claim(&open(dir.path()), 1).put(b"key", b"value");

    let store = open(dir.path());
    let other = store.group(2).unwrap();
    assert!(
        store
            .group(1)
            .unwrap()
            .reader()
            .get(SHARED, "key")
            .unwrap()
            .is_some()
    );
    assert_refused(
        other.claim_families(&[SHARED]),
        InvalidInput,
        "shared by groups",
    );
    assert_refused(
        other.batch().delete_range(SHARED, ..).write(),
        InvalidInput,
        "shared by groups",
    );

    store.destroy_group(1).unwrap();
    drop((store, other));

    let store = open(dir.path());
    assert_eq!(store.database().scan(SHARED, ..).unwrap().count(), 0);
    store.group(2).unwrap().claim_families(&[SHARED]).unwrap();
}

#[test]
fn family_with_an_owner_or_with_plain_keys_is_not_shared() {
    let dir = scratch().unwrap();
    let store = open(dir.path());
    let [owner, other] = [1, 2].map(|group| store.group(group).unwrap());

    let whole = owner.claim_families(&[OTHER]).unwrap();
    assert_refused(
        other.claim_prefix(&[SHARED, OTHER]),
        InvalidInput,
        "claimed by group 1",
    );

    whole
        .write(owner.batch().put(OTHER, "key", "value"))
        .unwrap();
    drop(whole);
    assert_refused(
        other.claim_prefix(&[SHARED, OTHER]),
        InvalidInput,
        "without the prefix",
    );

    // The refusals have shared neither family.
    owner.claim_families(&[SHARED, OTHER]).unwrap();
}

#[test]
fn claim_reaches_only_the_shared_families_that_it_names() {
    let dir = scratch().unwrap();
    let store = open(dir.path());
    Shard::claim(&store, 1).put(b"key", b"value");
    let stranger = store.group(2).unwrap();
    let claim = stranger.claim_prefix(&[OTHER]).unwrap();

    let deletion = claim.write(stranger.batch().delete_range(SHARED, ..));

    assert_refused(deletion, InvalidInput, "shared by groups");
    assert_eq!(claim.reader().scan(SHARED, ..).unwrap().count(), 0);
}

#[test]
fn reader_of_the_store_scans_all_keys_and_looks_up_none() {
    let dir = scratch().unwrap();
    let store = open(dir.path());
    Shard::claim(&store, 258).put(b"key", b"value");
    let reader = store.database();

    let (key, _) = reader.scan(SHARED, ..).unwrap().next().unwrap().unwrap();
    assert_eq!(*key, *b"\0\0\0\0\0\0\x01\x02key");

    assert_refused(reader.get(SHARED, "key"), InvalidInput, "reader of a group");
    assert_refused(
        reader.scan(SHARED, "k"..),
        InvalidInput,
        "reader of a group",
    );
    assert_refused(
        store.pinned_reader().get(SHARED, "key"),
        InvalidInput,
        "reader of a group",
    );
}

#[test]
fn first_claims_of_a_family_may_be_concurrent() {
    let dir = scratch().unwrap();
    let store = open(dir.path());

    for_each_in_parallel(&Vec::from_iter(0..64), |group| {
        Shard::claim(&store, *group).put(b"key", b"")
    });

    assert_eq!(store.database().scan(SHARED, ..).unwrap().count(), 64);
}

#[test]
fn sizes_are_those_of_the_group() {
    const ROW_BYTES: u64 = 16 << 10;
    let dir = scratch().unwrap();
    let store = open(dir.path());
    let [small, large] = [1, 2].map(|group| Shard::claim(&store, group));
    for row in 0..100_u8 {
        let shard = if row < 10 { &small } else { &large };
        shard.put(&[row], &noise(ROW_BYTES as usize));
    }

    store.seal_segment().unwrap();

    assert!(
        (9..=11).contains(&(small.rows.bytes() / ROW_BYTES)),
        "{}",
        small.rows.bytes()
    );
    assert!(
        (89..=91).contains(&(large.rows.bytes() / ROW_BYTES)),
        "{}",
        large.rows.bytes()
    );
    assert!((2..3).contains(&(small.rows.transfer_bytes() / small.rows.bytes())));
}
