//! The limits of a write, and the replicated data that is exempt from them.
//!
//! The large inputs are zeros that nothing touches, so they take no memory.

mod exports;

use raft::eraftpb::{ConfState, Entry};
use raft_rocks::ErrorKind::InvalidInput;
use raft_rocks::limits::{KEY_BYTES_MAX, MEMBERS_MAX, RECORD_BYTES_MAX};
use raft_rocks::{Batch, RaftMachineStorage, RaftStore};
use raft_rocks_testkit::scratch;

use crate::common::{assert_refused, conf_state, entries, entry, snapshot, unsynced};

const ROWS: &str = "rows";
const GIB: u64 = 1 << 30;

fn open(dir: &tempfile::TempDir) -> RaftStore {
    RaftStore::open_or_create(dir, unsynced().with_column_families([ROWS])).unwrap()
}

fn zeros(len: u64) -> Vec<u8> {
    vec![0; len as usize]
}

/// Asserts that `write` is refused with this advice, and that nothing reaches RocksDB.
#[track_caller]
fn assert_unwritten(
    store: &RaftStore,
    advice: &str,
    write: impl FnOnce() -> raft_rocks::Result<()>,
) {
    let sequence = || store.raw_database().latest_sequence_number();
    let before = sequence();

    assert_refused(write(), InvalidInput, advice);

    store.sync().unwrap();
    assert_eq!(sequence(), before);
}

/// Borrowed bytes whose copy fails the test.
#[derive(Clone, Copy)]
struct NeverCopied<'a>(&'a [u8]);

impl AsRef<[u8]> for NeverCopied<'_> {
    fn as_ref(&self) -> &[u8] {
        self.0
    }
}

impl From<NeverCopied<'_>> for Vec<u8> {
    fn from(bytes: NeverCopied<'_>) -> Self {
        panic!("{} bytes were copied before their check", bytes.0.len())
    }
}

/// Each part is one byte too long, and shares its batch with a valid row.
#[test]
fn part_above_the_limit_of_rocksdb_is_refused_before_its_copy() {
    type Add = for<'a> fn(Batch<'a>, NeverCopied<'_>, NeverCopied<'_>) -> Batch<'a>;
    let parts: [(&str, Add); 6] = [
        ("row", |batch, full, _| batch.put(ROWS, "k", full)),
        ("row", |batch, full, _| batch.put(ROWS, full, "v")),
        ("metadata", |batch, full, _| batch.put_metadata("k", full)),
        ("key", |batch, _, over| batch.delete(ROWS, over)),
        ("name", |batch, _, over| batch.delete_metadata(over)),
        ("range", |batch, _, _| {
            batch.delete_range(ROWS, zeros(RECORD_BYTES_MAX)..vec![1])
        }),
    ];
    let dir = scratch().unwrap();
    let store = open(&dir);
    let group = store.group(1).unwrap();
    let bytes = zeros(RECORD_BYTES_MAX + 1);

    for (name, add) in parts {
        let batch = || {
            let valid = group.batch().replicated().put(ROWS, "valid", "row");
            add(valid, NeverCopied(&bytes[1..]), NeverCopied(&bytes))
        };

        assert_unwritten(&store, name, || batch().write());
        assert_unwritten(&store, "4095 MiB", || batch().write_unsynced());
        assert_unwritten(&store, "4095 MiB", || batch().submit(drop));
        assert_unwritten(&store, "4095 MiB", || store.batch().push(batch()).write());
    }
}

/// The error of a write that has passed the limits, if its entries begin at [`AFTER_GAP`]. The
/// store notices that before it copies them.
const GAP: &str = "gap";
const AFTER_GAP: u64 = 10;

#[test]
fn entry_counts_with_its_data_and_its_context() {
    let dir = scratch().unwrap();
    let store = open(&dir);
    let group = store.group(1).unwrap();
    let mut large = [entry(AFTER_GAP, 1, zeros(RECORD_BYTES_MAX))];
    let append = |entries: &[Entry]| group.batch().unchecked().append(entries).write();

    assert_unwritten(&store, GAP, || append(&large));

    large[0].context = vec![1].into();
    assert_unwritten(&store, "entry too long", || append(&large));
}

#[test]
fn write_of_five_gib_is_refused_unless_it_is_replicated() {
    let dir = scratch().unwrap();
    let store = open(&dir);
    let group = store.group(1).unwrap();
    let large = Vec::from_iter((AFTER_GAP..).take(5).map(|i| entry(i, 1, zeros(GIB))));
    let batch = || group.batch().unchecked();

    assert_unwritten(&store, "split it", || group.append(&large));
    assert_unwritten(&store, GAP, || batch().append(&large).replicated().write());
    assert_unwritten(&store, GAP, || batch().ready_parts(&large, None).write());
}

#[test]
fn store_batch_counts_the_rows_of_all_its_parts() {
    let dir = scratch().unwrap();
    let store = open(&dir);
    let with_two_gib = |id| {
        let group = store.group(id).unwrap();
        let part = group.batch().put(ROWS, "k", zeros(2 * GIB));
        store.batch().push(part)
    };

    let merged = with_two_gib(1).merge(with_two_gib(2));

    assert_unwritten(&store, "split it", || merged.write());
}

#[test]
fn own_write_takes_a_key_up_to_the_limit() {
    let dir = scratch().unwrap();
    let store = open(&dir);
    let group = store.group(1).unwrap();
    let long = zeros(KEY_BYTES_MAX + 1);
    let put = |key: &[u8]| group.batch().put(ROWS, key, "v").write();
    let put_metadata = |name: &[u8]| group.batch().put_metadata(name, "v").write();

    assert_unwritten(&store, "invalid key", || put(&long));
    assert_unwritten(&store, "invalid name", || put_metadata(&long));

    put(&long[1..]).unwrap();
    put_metadata(&long[1..]).unwrap();
}

/// These are the ways in which a loop applies a command or restores a snapshot.
#[test]
fn replicated_write_takes_a_key_above_the_limit() {
    type Finish = fn(&RaftMachineStorage, Batch<'_>) -> raft_rocks::Result<()>;
    let ways: [Finish; 7] = [
        |_, batch| batch.replicated().write(),
        |_, batch| batch.write_unsynced(),
        |_, batch| batch.set_applied(1).write(),
        |_, batch| {
            let members = conf_state(&[1]);
            batch.set_applied_and_conf_state(1, &members).write()
        },
        |_, batch| batch.apply_snapshot(&snapshot(5, 1, &[1], "")).write(),
        |_, batch| {
            let target = snapshot(5, 1, &[1], "");
            batch.skip_to(target.get_metadata()).write()
        },
        |group, batch| {
            let applied = group.batch().set_applied(1);
            group.store().batch().push(batch).push(applied).write()
        },
    ];
    let long = zeros(KEY_BYTES_MAX + 1);

    for finish in ways {
        let dir = scratch().unwrap();
        let store = open(&dir);
        let group = store.group(1).unwrap();
        group.append(&entries(1..2, 1)).unwrap();

        finish(&group, group.batch().put(ROWS, &long[..], "v")).unwrap();

        assert!(store.database().get(ROWS, &long).unwrap().is_some());
    }
}

#[test]
fn stored_key_above_the_limit_can_be_read_imported_and_deleted() {
    let dirs = [scratch().unwrap(), scratch().unwrap()];
    let long = zeros(KEY_BYTES_MAX + 1);
    let group = open(&dirs[0]).group(1).unwrap();
    let batch = group.batch().replicated().put(ROWS, &long[..], "row");
    batch.put_metadata(&long[..], "record").write().unwrap();
    drop(group);

    let store = open(&dirs[0]);
    let group = store.group(1).unwrap();
    assert_eq!(group.metadata(&long).unwrap().unwrap(), b"record");

    let mut export = Vec::new();
    store.pinned_reader().export(&[ROWS], &mut export).unwrap();
    let other = open(&dirs[1]).group(1).unwrap();
    let copy = other.claim_families(&[ROWS]).unwrap();
    copy.import(export.as_slice()).unwrap();
    assert_eq!(copy.reader().get(ROWS, &long).unwrap().unwrap(), b"row");

    let batch = group.batch().delete(ROWS, &long[..]);
    batch.delete_metadata(&long[..]).write().unwrap();
    assert_eq!(store.database().get(ROWS, &long).unwrap(), None);
    assert_eq!(group.metadata(&long).unwrap(), None);
}

#[test]
fn new_group_has_a_limit_of_members_unless_a_command_creates_it() {
    let dir = scratch().unwrap();
    let store = open(&dir);
    let group = |id| store.group(id).unwrap();
    let members = |count| ConfState::from(([1], 2..=count as u64));

    assert_unwritten(&store, "4097 members", || {
        let too_many = members(MEMBERS_MAX + 1);
        group(1).batch().bootstrap(too_many, b"state").write()
    });
    let first = group(1);
    let batch = first.batch().bootstrap(members(MEMBERS_MAX), b"state");
    batch.write().unwrap();

    let child = group(2);
    let founding = child.batch().bootstrap_without_snapshot(members(100_000));
    let split = store.batch().push(first.batch().set_applied(1));
    split.push(founding).write().unwrap();
    assert_eq!(child.conf_state().learners.len(), 99_999);
}

/// Regression: the check of the next learners was quadratic, and the error listed all ids.
#[test]
fn large_joint_configuration_is_checked_and_has_a_short_error() {
    let mut members = conf_state(&[1]);
    members.voters_outgoing = Vec::from_iter(2..300_000);
    members.learners_next = Vec::from_iter(2..=300_000);

    let error = raft_rocks::check_members(&members).unwrap_err().to_string();

    assert!(error.len() < 200, "{}", error.len());
    assert!(error.contains("not an outgoing voter"), "{error}");
}

/// protobuf 2 would write the length of the data modulo 4 GiB.
#[cfg(feature = "protobuf-codec")]
#[test]
fn message_with_a_snapshot_above_the_limit_is_not_encoded() {
    use raft_rocks::RaftMessage;

    let mut message = raft::eraftpb::Message::default();
    message.set_snapshot(snapshot(1, 1, &[1], zeros(5 * GIB)));
    let mut out = Vec::new();

    let of_message = message.append_to(&mut out);
    let of_snapshot = message.get_snapshot().append_to(&mut out);

    for error in [of_message.unwrap_err(), of_snapshot.unwrap_err()] {
        assert!(error.to_string().contains("SnapshotReference"), "{error}");
    }
    assert_eq!(out.len(), 0);
}
