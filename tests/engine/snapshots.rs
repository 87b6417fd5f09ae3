//! Snapshots: inline or in a file, created or received, whole or by reference.

use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::{Arc, mpsc};

use raft::{Storage, StorageError};
use raft_rocks::ErrorKind::InvalidInput;
use raft_rocks::internal::Reason;
use raft_rocks::{
    Error, ErrorKind, RaftMachineStorage, RaftStore, SnapshotProducer, SnapshotReader,
    SnapshotReference, SnapshotRequest,
};
use raft_rocks_testkit::environment::seed;

use crate::common::{
    assert_refused, conf_state, entries, flip_bit, hard_state, snapshot, snapshot_files, unsynced,
};

/// The length of a snapshot that gets a file. Snapshots of up to 64 KiB are stored in the database.
const LARGE: usize = 700_000;
/// The data in each checksummed part of a snapshot file.
const CHUNK_BYTES: usize = 256 << 10;

/// Returns random bytes, which are the same in each call with the same length.
fn data(len: usize) -> Vec<u8> {
    let mut data = vec![0; len];
    fastrand::Rng::with_seed(len as u64).fill(&mut data);
    data
}

fn read_data(storage: &RaftMachineStorage) -> Vec<u8> {
    let mut out = Vec::new();
    storage
        .open_snapshot()
        .unwrap()
        .unwrap()
        .read_to_end(&mut out)
        .unwrap();
    out
}

#[test]
fn snapshot_data_of_any_size_survives_reopen() {
    for len in [0, 10, LARGE] {
        let dir = tempfile::tempdir().unwrap();
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        storage.append(&entries(1..10, 2)).unwrap();
        storage
            .create_snapshot(6, &conf_state(&[1, 2]), &data(len))
            .unwrap();
        drop(storage);
        assert_eq!(
            snapshot_files(dir.path()).len(),
            usize::from(len == LARGE),
            "{len} bytes"
        );

        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        let snapshot = storage.snapshot(0, 2).unwrap();
        assert_eq!(snapshot.get_metadata().index, 6);
        assert_eq!(snapshot.get_metadata().term, 2);
        assert_eq!(
            snapshot.get_metadata().get_conf_state(),
            &conf_state(&[1, 2])
        );
        assert_eq!(&snapshot.data[..], data(len));
        assert_eq!(read_data(&storage), data(len));
    }
}

#[test]
fn newer_snapshot_replaces_the_older_and_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..10, 1)).unwrap();
    storage
        .create_snapshot(3, &conf_state(&[1]), &data(LARGE))
        .unwrap();
    let first = snapshot_files(dir.path());

    // A snapshot at a later index replaces the file.
    storage
        .create_snapshot(5, &conf_state(&[1]), &data(LARGE + 1))
        .unwrap();
    let second = snapshot_files(dir.path());
    assert_eq!((first.len(), second.len()), (1, 1));
    assert_ne!(first, second);

    // A small snapshot at the same index replaces it too, and needs no file.
    storage
        .create_snapshot(5, &conf_state(&[1]), b"small")
        .unwrap();
    assert!(snapshot_files(dir.path()).is_empty());

    // A snapshot at an earlier index is refused.
    let older = storage
        .create_snapshot(4, &conf_state(&[1]), b"")
        .unwrap_err();
    assert!(
        matches!(
            older,
            Error(Reason::SnapshotOutOfDate {
                index: 4,
                current: 5
            })
        ),
        "{older}"
    );
}

#[test]
fn refused_snapshot_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..10, 1)).unwrap();
    storage.set_hard_state(&hard_state(1, 1, 8)).unwrap();

    // Index 5 is below the commit index 8.
    let old = storage
        .apply_snapshot(&snapshot(5, 1, &[1], data(LARGE)))
        .unwrap_err();
    assert!(
        matches!(
            old,
            Error(Reason::SnapshotOutOfDate {
                index: 5,
                current: 8
            })
        ),
        "{old}"
    );

    // Index 10 is after the end of the log.
    let ahead = storage
        .create_snapshot(10, &conf_state(&[1]), &data(LARGE))
        .unwrap_err();
    assert!(
        matches!(ahead, Error(Reason::Unavailable { index: 10, last: 9 })),
        "{ahead}"
    );

    // The staged snapshot claims term 9 for entry 6, which has term 1.
    let mut staged = storage.stage_snapshot(6, 9, &conf_state(&[1])).unwrap();
    staged.write_all(b"of another term").unwrap();
    assert!(
        storage
            .create_snapshot_from(staged.finish().unwrap())
            .is_err()
    );

    assert!(snapshot_files(dir.path()).is_empty());
    assert!(storage.snapshot_metadata().is_none());
}

#[test]
fn open_deletes_unreferenced_snapshot_files() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..10, 1)).unwrap();
    storage
        .create_snapshot(6, &conf_state(&[1]), &data(LARGE))
        .unwrap();
    drop(storage);

    // Leftovers of crashes: before the rename, before the record, and after the destruction of a
    // group.
    let term = 1;
    for (group, index, suffix) in [(0, 7, ".snap.tmp"), (0, 8, ".snap"), (77, 1, ".snap")] {
        let name = format!("{group:016x}-{index:016x}-{term:016x}-0{suffix}");
        std::fs::write(dir.path().join("snapshots").join(name), "").unwrap();
    }
    let foreign = dir.path().join("snapshots/notes.snap");
    std::fs::write(&foreign, "foreign").unwrap();
    assert_eq!(snapshot_files(dir.path()).len(), 5);

    // The open keeps only the current snapshot, and the file whose name is not one of the store's.
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    assert_eq!(
        snapshot_files(dir.path()).len(),
        2,
        "{:?}",
        snapshot_files(dir.path())
    );
    assert!(foreign.exists());
    assert_eq!(read_data(&storage), data(LARGE));
}

/// The leader's snapshot message has only a small reference. The follower refuses it without a
/// staged file and with a wrong one, and installs it once the data has been copied.
#[test]
fn reference_payload_carries_a_descriptor_only() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    let leader = RaftMachineStorage::open_or_create(from.path(), unsynced()).unwrap();
    let leader = leader.with_snapshot_references();
    leader.append(&entries(1..10, 3)).unwrap();
    let mut writer = leader.stage_snapshot(7, 3, &conf_state(&[1, 2])).unwrap();
    writer.write_all(&data(LARGE)).unwrap();
    leader
        .create_snapshot_from(writer.finish().unwrap())
        .unwrap();

    let message = leader.snapshot(0, 2).unwrap();
    assert!(message.data.len() < 100);
    let reference = SnapshotReference::from_bytes(&message.data).unwrap();
    assert_eq!((reference.index, reference.data_bytes), (7, LARGE as u64));

    // The follower has no staged file yet.
    let follower = RaftMachineStorage::open_or_create(to.path(), unsynced()).unwrap();
    let missing = follower.apply_snapshot(&message).unwrap_err();
    assert!(
        matches!(
            missing,
            Error(Reason::SnapshotNotStaged { index: 7, term: 3 })
        ),
        "{missing}"
    );
    assert!(!missing.is_retryable() && !missing.is_fatal());

    let receive = |bytes: &[u8]| {
        let mut writer = follower.stage_snapshot(7, 3, &conf_state(&[1, 2])).unwrap();
        writer.write_all(bytes).unwrap();
        writer.finish().unwrap()
    };

    // The staged file has other data than the reference describes.
    let wrong = receive(&data(LARGE - 1));
    assert!(
        follower
            .batch()
            .apply_snapshot(&message)
            .staged_snapshot(wrong)
            .write()
            .is_err()
    );
    assert_eq!(follower.last_index().unwrap(), 0);
    assert_eq!(snapshot_files(to.path()).len(), 0, "files were left");

    // The staged file is a copy of the leader's data.
    let mut sent = leader.open_snapshot().unwrap().unwrap();
    assert_eq!(*sent.reference(), reference);
    let mut writer = follower.stage_snapshot(7, 3, &conf_state(&[1, 2])).unwrap();
    std::io::copy(&mut sent, &mut writer).unwrap();
    let staged = writer.finish().unwrap();
    follower
        .batch()
        .apply_snapshot(&message)
        .staged_snapshot(staged)
        .write()
        .unwrap();

    assert_eq!(follower.log_range(), 8..8);
    assert_eq!(read_data(&follower), data(LARGE));
}

#[test]
fn staged_file_of_another_group_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    let one = store.group(1).unwrap();
    let two = store.group(2).unwrap();
    for group in [&one, &two] {
        group.append(&entries(1..3, 1)).unwrap();
    }
    let staged = one
        .stage_snapshot(2, 1, &conf_state(&[1]))
        .unwrap()
        .finish()
        .unwrap();

    let error = two.create_snapshot_from(staged).unwrap_err();
    assert!(
        matches!(
            error,
            Error(Reason::StagedSnapshotMismatch { group: 1, index: 2 })
        ),
        "{error}"
    );
}

/// raft-rs asks twice for a snapshot that does not exist yet, and gets "temporarily unavailable".
/// The producer must get only one request until it has answered.
#[test]
fn producer_gets_one_request_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..10, 1)).unwrap();
    storage.set_applied(8).unwrap();

    // Without a snapshot or a producer, nothing could replace compacted entries.
    assert_unavailable(&storage, 0);
    assert!(matches!(
        storage.compact(6),
        Err(Error(Reason::CompactUnsafe {
            to: 6,
            applied: 8,
            snapshot: 0
        }))
    ));

    let (sender, requests) = mpsc::channel();
    storage.set_snapshot_producer(Some(Arc::new(move |request| sender.send(request).unwrap())));
    storage.compact(6).unwrap();

    // Two calls for node 2 cause one request.
    assert_unavailable(&storage, 0);
    assert_unavailable(&storage, 0);
    let request = requests.try_recv().unwrap();
    assert_eq!(request.index(), 5, "the log starts after index 5");
    assert_eq!(request.to(), 2);
    assert!(requests.try_recv().is_err(), "one request at a time");

    request
        .storage()
        .create_snapshot(8, &conf_state(&[1, 2]), b"state")
        .unwrap();
    drop(request);
    assert_eq!(storage.snapshot(8, 2).unwrap().get_metadata().index, 8);

    // The first request is answered, so a call for a newer snapshot causes another one.
    assert_unavailable(&storage, 9);
    assert_eq!(requests.try_recv().unwrap().index(), 9);

    drop(storage);
    assert!(
        RaftStore::open_or_create(dir.path(), unsynced()).is_ok(),
        "a request keeps no lock"
    );
}

/// Asks for a snapshot for node 2 at `request_index` or later, and asserts that none is ready.
fn assert_unavailable(storage: &RaftMachineStorage, request_index: u64) {
    let error = storage.snapshot(request_index, 2).unwrap_err();
    assert_eq!(
        error,
        raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable)
    );
}

/// The stored snapshot is at index 3, and a producer allows a compaction to index 7. The snapshot
/// must then be unavailable, because a follower could not get the entries 4 to 6 after it.
#[test]
fn snapshot_older_than_the_log_is_not_sent() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..10, 1)).unwrap();
    storage
        .create_snapshot(3, &conf_state(&[1]), b"old")
        .unwrap();
    storage.set_applied(8).unwrap();
    let (sender, _requests) = mpsc::channel();
    storage.set_snapshot_producer(Some(Arc::new(move |request| sender.send(request).unwrap())));

    storage.compact(7).unwrap();
    assert_unavailable(&storage, 0);
}

/// One thread keeps replacing the snapshot file while another reads it. Every read must succeed.
///
/// Regression: the old file was deleted while the state in memory still named it, and the read
/// reported corruption.
#[test]
fn read_finds_a_snapshot_during_its_replacement() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = unsynced();
    options.snapshot_inline_bytes_max = 0;
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    storage.append(&entries(1..600, 1)).unwrap();
    storage
        .create_snapshot(1, &conf_state(&[1]), b"state")
        .unwrap();

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 2..600 {
                storage
                    .create_snapshot(index, &conf_state(&[1]), b"state")
                    .unwrap();
            }
        });
        while !writer.is_finished() {
            assert_eq!(read_data(&storage), b"state");
        }
    });
}

/// A snapshot is staged, and its group is then destroyed and created again. The new group must
/// refuse the staged snapshot.
///
/// Regression: the file was deleted with the group, and a record that named it prevented the next
/// open.
#[test]
fn staged_file_of_a_destroyed_group_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
    store.group(5).unwrap().append(&entries(1..10, 1)).unwrap();
    let stage = || {
        store
            .group(5)
            .unwrap()
            .stage_snapshot(5, 1, &conf_state(&[1]))
            .unwrap()
    };
    let staged = stage().finish().unwrap();

    store.destroy_group(5).unwrap();
    let recreated = store.group(5).unwrap();
    recreated.append(&entries(1..10, 1)).unwrap();

    let error = recreated.create_snapshot_from(staged).unwrap_err();
    assert!(
        matches!(error, Error(Reason::GroupDestroyed { group: 5 })),
        "{error}"
    );
    assert!(recreated.snapshot_metadata().is_none());
}

/// A second open would delete the staged file as unreferenced, so it must be refused.
#[test]
fn staged_file_keeps_the_store_locked() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    let staged = storage
        .stage_snapshot(5, 1, &conf_state(&[1]))
        .unwrap()
        .finish()
        .unwrap();

    drop(storage);
    assert!(matches!(
        RaftStore::open_or_create(dir.path(), unsynced()),
        Err(Error(Reason::Locked { .. }))
    ));

    drop(staged);
    RaftStore::open_or_create(dir.path(), unsynced()).unwrap();
}

struct CompactsOnDrop(RaftMachineStorage);

impl SnapshotProducer for CompactsOnDrop {
    fn request(&self, _request: SnapshotRequest) {}
}

impl Drop for CompactsOnDrop {
    fn drop(&mut self) {
        self.0.compact(1).unwrap();
    }
}

/// Removing a producer drops it, and this producer then calls `compact`. That must not deadlock.
///
/// Regression: the producer was dropped under the lock that its last call needs.
#[test]
fn producer_can_use_the_storage_in_its_drop() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();

    storage.set_snapshot_producer(Some(Arc::new(CompactsOnDrop(storage.clone()))));
    storage.set_snapshot_producer(None);
}

/// Returns a follower with the entries 1 to 10 of term 1, of which 7 are committed.
fn follower_with_tail(dir: &std::path::Path) -> RaftMachineStorage {
    let storage = RaftMachineStorage::open_or_create(dir, unsynced()).unwrap();
    storage
        .initialize_with_conf_state(conf_state(&[1, 2]))
        .unwrap();
    storage.append(&entries(1..11, 1)).unwrap();
    storage.set_hard_state(&hard_state(1, 2, 7)).unwrap();
    storage
}

/// Outside a Ready, a snapshot or append that matches the log must be refused if it would cut off
/// later entries.
///
/// Regression: `apply_snapshot` with the node's own state deleted acknowledged entries.
#[test]
fn stand_alone_writes_keep_entries_without_a_conflict() {
    let dir = tempfile::tempdir().unwrap();
    let storage = follower_with_tail(dir.path());
    let own = |index| snapshot(index, 1, &[1, 2], data(LARGE));

    // Each write agrees with the log, but ends before its last entry, 10.
    for result in [
        storage.apply_snapshot(&own(7)),
        storage.apply_snapshot(&own(9)),
        storage
            .batch()
            .apply_snapshot(&own(7))
            .set_applied(7)
            .submit(drop),
        storage.append(&entries(5..9, 1)),
        storage
            .batch()
            .apply_snapshot(&own(7))
            .set_hard_state(&storage.hard_state())
            .write(),
        storage
            .batch()
            .append(&entries(5..9, 1))
            .set_hard_state(&hard_state(1, 2, 6))
            .write(),
    ] {
        let error = result.unwrap_err();
        assert!(
            matches!(error, Error(Reason::AlreadyInLog { last: 10, .. })),
            "{error}"
        );
        assert!(error.to_string().contains("create_snapshot"), "{error}");
    }

    // The caller passes a later term instead of the term of entry 7.
    let error = storage
        .apply_snapshot(&snapshot(7, 2, &[1, 2], ""))
        .unwrap_err();
    assert!(
        matches!(error, Error(Reason::InvalidSnapshot { .. })),
        "{error}"
    );

    // The refused writes have changed nothing.
    assert_eq!(
        storage.read_entries(1..11, None).unwrap(),
        entries(1..11, 1)
    );
    assert!(snapshot_files(dir.path()).is_empty());

    // Entry 8 is not committed, so a snapshot of another term there does replace the log.
    storage
        .apply_snapshot(&snapshot(8, 2, &[1, 2], "conflict"))
        .unwrap();
    assert_eq!(storage.log_range(), 9..9);
}

/// A follower that has requested a snapshot restores it even if its log matches. `write_ready` must
/// therefore accept the snapshot at index 7, and delete the whole log, which reached index 10.
#[test]
fn snapshot_of_a_ready_replaces_a_matching_log() {
    use raft::eraftpb::{Message, MessageType};
    let dir = tempfile::tempdir().unwrap();
    let storage = follower_with_tail(dir.path());
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let mut node = raft::RawNode::new(&raft::Config::new(1), storage.clone(), &logger).unwrap();
    let term = 1;
    let leader = 2;
    node.raft.become_follower(term, leader);
    node.request_snapshot().unwrap();

    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgSnapshot);
    message.from = leader;
    message.to = 1;
    message.term = term;
    message.set_snapshot(snapshot(7, 1, &[1, 2], "state"));
    node.step(message).unwrap();

    storage.write_ready(&node.ready()).unwrap();
    assert_eq!(storage.log_range(), 8..8);
}

/// The store has a column family, which is no proof that the machine's data is in it.
#[test]
fn snapshot_is_discarded_only_with_a_producer_and_durable_data() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = unsynced();
    options.column_families = vec!["unrelated".into()];
    let storage = RaftMachineStorage::create(&dir, options).unwrap();
    let voters = conf_state(&[1]);
    storage.append(&entries(1..5, 1)).unwrap();
    storage.create_snapshot(2, &voters, &data(LARGE)).unwrap();

    storage.set_snapshot_producer(Some(Arc::new(drop)));
    assert_refused(storage.discard_snapshot(2), InvalidInput, "only copy");

    // A recorded applied index says that the machine's data is durable without the snapshot.
    let applied = storage.batch().set_applied_and_conf_state(4, &voters);
    applied.write().unwrap();
    storage.set_snapshot_producer(None);
    assert_refused(storage.discard_snapshot(2), InvalidInput, "producer");

    storage.set_snapshot_producer(Some(Arc::new(drop)));
    storage.discard_snapshot(9).unwrap();
    storage.discard_snapshot(1).unwrap();
    assert_eq!(read_data(&storage), data(LARGE), "another index");

    storage.discard_snapshot(2).unwrap();
    drop(storage);
    let storage = RaftMachineStorage::open(&dir, unsynced()).unwrap();
    assert!(storage.open_snapshot().unwrap().is_none());
    assert!(snapshot_files(dir.path()).is_empty());
}

/// Reads `len` bytes at `offset`, or fewer at the end.
fn read_at(reader: &mut SnapshotReader, offset: usize, len: u64) -> io::Result<Vec<u8>> {
    reader.seek(SeekFrom::Start(offset as u64))?;

    let mut bytes = Vec::new();
    reader.take(len).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The first length needs no file, and the last one ends with a full chunk.
#[test]
fn seeks_in_a_snapshot_behave_as_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::create(dir.path(), unsynced()).unwrap();
    storage.append(&entries(1..4, 1)).unwrap();
    let mut rng = fastrand::Rng::with_seed(seed());

    for (index, len) in [(1, 1000), (2, LARGE), (3, 2 * CHUNK_BYTES)] {
        let data = data(len);
        let members = conf_state(&[1]);
        storage.create_snapshot(index, &members, &data).unwrap();
        let mut reader = storage.open_snapshot().unwrap().unwrap();
        let mut model = io::Cursor::new(data);

        for _ in 0..60 {
            let len = len as i64;
            let target = match rng.u8(..4) {
                0 => SeekFrom::Start(rng.u64(..4) * CHUNK_BYTES as u64),
                1 => SeekFrom::End(rng.i64(-2..2)),
                2 => SeekFrom::Current(rng.i64(-len..len)),
                _ => SeekFrom::Current(0),
            };
            assert_eq!(reader.seek(target).ok(), model.seek(target).ok());

            let read_len = rng.u64(..len as u64);
            let read = |input: &mut dyn Read| {
                let mut bytes = Vec::new();
                input.take(read_len).read_to_end(&mut bytes).unwrap();
                bytes
            };
            assert!(read(&mut reader) == read(&mut model), "{target:?}");
        }
    }
}

/// The second of three chunks is corrupt. The reader must refuse it each time, and return the
/// right bytes of the others before and after each refusal.
#[test]
fn staged_snapshot_returns_only_verified_chunks_after_seeks() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::create(dir.path(), unsynced()).unwrap();
    let data = data(LARGE);
    let mut file = storage.stage_snapshot(7, 1, &conf_state(&[1])).unwrap();
    file.write_all(&data).unwrap();
    let staged = file.finish().unwrap();
    flip_bit(&snapshot_files(dir.path())[0]);

    let mut reader = staged.open().unwrap();
    for offset in [0, 2 * CHUNK_BYTES, CHUNK_BYTES - 9, LARGE - 9] {
        let bytes = read_at(&mut reader, offset, 9).unwrap();
        assert_eq!(bytes, data[offset..][..9]);

        let error = read_at(&mut reader, CHUNK_BYTES - 1, 2).unwrap_err();
        assert!(error.downcast::<Error>().unwrap().is_corruption());
        assert!(reader.read(&mut [0]).is_err());
    }

    storage.store().destroy_group(0).unwrap();
    assert_eq!(staged.open().unwrap_err().kind(), ErrorKind::GroupDestroyed);
}

#[test]
fn only_the_chosen_handle_and_its_clones_send_references() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::create(dir.path(), unsynced()).unwrap();
    let plain = store.group(1).unwrap();
    plain.bootstrap(([1, 2], []), b"state").unwrap();
    let referring = plain.clone().with_snapshot_references();

    let reference = referring.clone().snapshot(0, 2).unwrap();
    let reference = SnapshotReference::from_bytes(&reference.data).unwrap();
    assert_eq!(reference.data_bytes, 5);
    let inline = plain.snapshot(0, 2).unwrap();
    assert_eq!(&inline.data[..], b"state");

    // The choice concerns only the snapshots that a handle sends.
    let follower = store.group(2).unwrap().with_snapshot_references();
    follower.apply_snapshot(&inline).unwrap();
    assert_eq!(read_data(&follower), b"state");
}

/// Regression: the few bytes of the reference replaced the only copy of the state.
#[test]
fn reference_is_refused_as_the_data_of_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let store = RaftStore::create(&dir, unsynced()).unwrap();
    let storage = store.group(1).unwrap().with_snapshot_references();
    storage.bootstrap(([1], []), b"state").unwrap();
    let reference = storage.snapshot(0, 1).unwrap().data;

    let created = storage.create_snapshot(1, &conf_state(&[1]), &reference);
    assert_refused(created, ErrorKind::InvalidInput, "pass the state itself");

    // For any other group, these bytes can be a user's.
    let other = store.group(2).unwrap();
    other.bootstrap(([1], []), &reference).unwrap();
    assert_eq!(read_data(&other), &reference[..]);

    let stored = storage.open_snapshot().unwrap().unwrap();
    assert_eq!(std::io::read_to_string(stored).unwrap(), "state");
}
