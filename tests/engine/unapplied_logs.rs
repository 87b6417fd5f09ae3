//! The default open of logs without an applied entry, as with every state in memory.

use std::path::Path;

use log::Level;
use raft::eraftpb::{ConfChangeV2, Entry, EntryType};
use raft_rocks::{RaftMachineStorage, RaftMessage, RaftStore, Result, StoreOptions, keys};
use raft_rocks_testkit::{scratch, settle, small_files};

use crate::common::{conf_state, entry_of_size, hard_state, logging, tamper};

/// The entries of each of the three segments of a log.
const SEGMENT_LEN: u64 = 500;
const LAST_INDEX: u64 = 3 * SEGMENT_LEN;

fn options() -> StoreOptions {
    small_files().with_memtable_bytes(8 << 20)
}

/// Returns an entry of 100 bytes. The term changes once, within the second segment.
fn command(index: u64) -> Entry {
    entry_of_size(index, if index < 700 { 1 } else { 2 }, 100)
}

/// Creates a committed log in three SST files, with one append for each entry.
fn create(dir: &Path, group: u64, entry_at: impl Fn(u64) -> Entry) {
    let store = RaftStore::create(dir, options()).unwrap();
    let log = store.group(group).unwrap();
    log.set_applied_and_conf_state(0, &conf_state(&[1]))
        .unwrap();
    log.set_hard_state(&hard_state(2, 1, 0)).unwrap();

    for index in 1..=LAST_INDEX {
        log.append(&[entry_at(index)]).unwrap();
        if index.is_multiple_of(SEGMENT_LEN) {
            store.seal_segment().unwrap();
        }
    }
    log.set_hard_state(&hard_state(2, 1, LAST_INDEX)).unwrap();
    settle(&store);
    drop(log);
    store.close().unwrap();
}

/// Opens a group, and asserts that this has decoded `count` entries.
#[track_caller]
fn open_decoding(dir: &Path, group: u64, count: u64) -> RaftMachineStorage {
    let mut log = None;
    let lines = logging::lines(Level::Debug, || log = Some(open(dir, group).unwrap()));

    let expected = format!("and {count} entries");
    assert!(
        lines.iter().any(|line| line.contains(&expected)),
        "{lines:?}"
    );
    log.unwrap()
}

fn open(dir: &Path, group: u64) -> Result<RaftMachineStorage> {
    RaftStore::open(dir, options())?.group(group)
}

#[test]
fn commands_in_verified_files_are_not_decoded() {
    for group in [0, 1] {
        let dir = scratch().unwrap();
        create(dir.path(), group, command);

        let log = open_decoding(dir.path(), group, 0);

        assert!((1..=LAST_INDEX).all(|index| log.term_at(index).unwrap() == command(index).term));
    }
}

/// The change lengthens an extent whose record was written for a command. Only its segment is
/// decoded.
#[test]
fn configuration_change_among_commands_is_found() {
    for group in [0, 1] {
        for change_index in [1, 750, LAST_INDEX] {
            let dir = scratch().unwrap();
            create(dir.path(), group, |index| {
                let mut entry = command(index);
                if index == change_index {
                    entry.set_entry_type(EntryType::EntryConfChangeV2);
                    entry.data = ConfChangeV2::default().to_bytes().unwrap().into();
                }
                entry
            });

            let log = open_decoding(dir.path(), group, SEGMENT_LEN);

            assert_eq!(log.next_conf_change(0), Some(change_index));
        }
    }
}

/// Another program deletes an entry, and leaves that deletion in the WAL. The first open makes an
/// SST file of it, with a valid checksum.
#[test]
fn entry_that_was_deleted_in_the_wal_is_missed_by_no_open() {
    for group in [0, 1] {
        let dir = scratch().unwrap();
        create(dir.path(), group, command);
        tamper(dir.path(), |records| {
            records.delete(keys::entry(group, 250)).unwrap()
        });

        for _ in 0..2 {
            let error = open(dir.path(), group).unwrap_err();
            assert!(error.is_corruption(), "{error}");
            assert_eq!(error.index(), Some(250));
        }
    }
}
