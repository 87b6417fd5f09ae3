//! The rows of the application: deletions of ranges, scans and compression.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::Path;

use fastrand::Rng;
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_node::{
    Context, DataLocation, DurableNode, MachineResult, NodeConfig, StateMachine,
};
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::{scratch, small_files};

use crate::common::{copy_live, entry, wal_files};
use crate::harness::assert_refused;

const FAMILY: &str = "rows";

fn open(dir: &Path) -> RaftMachineStorage {
    RaftMachineStorage::open_or_create(dir, small_files().with_column_families([FAMILY])).unwrap()
}

fn keys(storage: &RaftMachineStorage) -> Vec<Vec<u8>> {
    let database = storage.store().database();
    database
        .scan(FAMILY, ..)
        .unwrap()
        .map(|row| row.unwrap().0.into())
        .collect()
}

/// A machine that makes random changes both in the store and in a model, and compares its reads.
struct Modelled {
    rng: Rng,
    model: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Modelled {
    fn any_key(&mut self) -> Vec<u8> {
        let byte = self.rng.choice([0, 1, 7, 254, 255]).unwrap();
        vec![byte; self.rng.choice([0, 1, 2, 32, 40]).unwrap()]
    }

    fn check_scans(&mut self, context: &Context) -> MachineResult<()> {
        let range = self.any_key()..self.any_key();
        let key = |row: raft_rocks::Result<raft_rocks::Row>| row.unwrap().0.into_vec();
        let expected = self
            .model
            .keys()
            .filter(|key| range.contains(*key))
            .cloned();

        let stored = context.stored()?;
        assert!(
            stored
                .scan(FAMILY, range.clone())?
                .map(key)
                .eq(expected.clone())
        );
        assert!(
            stored
                .scan_reverse(FAMILY, range.clone())?
                .map(key)
                .eq(expected.rev())
        );
        Ok(())
    }

    fn change(&mut self, context: &mut Context) {
        let key = self.any_key();
        match self.rng.u8(..12) {
            0 => {
                let range = key..self.any_key();
                self.model.retain(|key, _| !range.contains(key));
                context.delete_range(FAMILY, range);
            }
            1 => {
                self.model.split_off(&key);
                context.delete_range(FAMILY, key..);
            }
            2 => {
                self.model.remove(&key);
                context.delete(FAMILY, key);
            }
            value => {
                self.model.insert(key.clone(), vec![value]);
                context.put(FAMILY, key, [value]);
            }
        }
    }
}

impl StateMachine for Modelled {
    type Output = ();

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        Ok(context.stored()?.scan(FAMILY, ..)?.next().is_some())
    }

    fn apply(&mut self, _: &[u8], context: &mut Context) -> MachineResult<()> {
        if self.rng.u8(..4) == 0 {
            self.check_scans(context)?;
        }

        for _ in 0..5 {
            self.change(context);
            let key = self.any_key();
            assert_eq!(context.get(FAMILY, &key)?.as_ref(), self.model.get(&key));
        }
        Ok(())
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}

#[test]
fn changes_and_reads_of_a_context_match_a_model() {
    let seed = var("RAFT_ROCKS_SEED").unwrap_or_else(|| fastrand::u64(..));
    println!("RAFT_ROCKS_SEED={seed}");
    let dir = scratch().unwrap();
    let machine = Modelled {
        rng: Rng::with_seed(seed),
        model: BTreeMap::new(),
    };
    let config = NodeConfig::new("model", 1);
    let mut node = DurableNode::bootstrap(open(dir.path()), config, machine, &[1]).unwrap();

    for round in 0..200 {
        for _ in 0..5 {
            node.propose("change").unwrap();
        }
        node.handle_readies(drop).unwrap();
        if round % 20 == 0 {
            node.storage().store().seal_segment().unwrap();
        }

        assert!(keys(node.storage()).iter().eq(node.machine().model.keys()));
    }
}

#[test]
fn open_end_covers_the_highest_keys_of_an_earlier_open_and_of_its_batch() {
    let dir = scratch().unwrap();
    open(dir.path())
        .batch()
        .put(FAMILY, [255; 100], "")
        .write()
        .unwrap();
    let storage = open(dir.path());

    storage.batch().delete_range(FAMILY, "a"..).write().unwrap();
    assert!(keys(&storage).is_empty());

    let batch = storage
        .batch()
        .put(FAMILY, [255; 200], "")
        .put(FAMILY, "", "");
    batch
        .delete_range(FAMILY, ..)
        .put(FAMILY, "later", "")
        .write()
        .unwrap();
    assert_eq!(keys(&storage), [b"later"]);
}

#[test]
fn empty_or_reversed_range_is_harmless_before_a_kill_and_a_wal_switch() {
    for range in ["b".."b", "c".."a"] {
        let root = scratch().unwrap();
        let dir = root.path().join("store");
        let storage = open(&dir);
        let store = storage.store();
        storage.batch().put(FAMILY, "b", "").write().unwrap();
        let sequence = store.raw_database().latest_sequence_number();

        storage
            .batch()
            .delete_range(FAMILY, range)
            .must_sync()
            .write()
            .unwrap();
        assert_eq!(store.raw_database().latest_sequence_number(), sequence);

        copy_live(store, &dir, &root.path().join("killed"));
        store.seal_segment().unwrap();
        copy_live(store, &dir, &root.path().join("switched"));
        for copy in ["killed", "switched"] {
            assert_eq!(keys(&open(&root.path().join(copy))), [b"b"]);
        }
    }
}

#[test]
fn range_in_a_family_of_the_store_is_refused() {
    let dir = scratch().unwrap();
    let storage = open(dir.path());
    let path = storage.store().database().path();
    let mut families = raft_rocks::rocksdb::DB::list_cf(&Default::default(), path).unwrap();
    families.retain(|family| family != FAMILY && family != "default");

    assert!(!families.is_empty());
    for family in families {
        assert_refused(
            storage.batch().delete_range(&family, ..).write(),
            InvalidInput,
            &family,
        );
    }
}

#[test]
fn many_disjoint_ranges_cause_a_flush() {
    let dir = scratch().unwrap();
    let options = StoreOptions::default()
        .with_column_families([FAMILY])
        .with_reserve_bytes(0);
    let storage = RaftMachineStorage::create(&dir, options).unwrap();
    let first_wal = wal_files(dir.path()).pop();

    for number in 0..513_u16 {
        let range = number.to_be_bytes()..(number + 1).to_be_bytes();
        storage.batch().delete_range(FAMILY, range).write().unwrap();
    }

    assert!(wal_files(dir.path()).pop() > first_wal);
}

#[test]
fn rows_and_entries_are_compressed() {
    let dir = scratch().unwrap();
    let storage = open(dir.path());
    let text = "a line of text ".repeat(10_000);

    let entries = [entry(1, 1, text.clone())];
    storage
        .batch()
        .append(&entries)
        .put(FAMILY, "key", text)
        .write()
        .unwrap();
    storage.store().seal_segment().unwrap();

    let usage = storage.store().disk_usage().unwrap();
    assert!(usage.application_bytes < 15_000, "{usage:?}");
    assert!(usage.log_bytes < 15_000, "{usage:?}");
}
