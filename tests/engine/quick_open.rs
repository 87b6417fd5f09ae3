//! The quick open, the background scrub, and the corruption that they report.

use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};

use raft::{GetEntriesContext, Storage, StorageError};
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::{
    CorruptionPolicy, CorruptionReport, Error, Health, RaftMachineStorage, RaftStore, ScrubPolicy,
    StoreOptions, VerifyOnOpen, keys,
};
use raft_rocks_testkit::{DEADLINE, until_blocking};

use crate::common::deadline::LoopDeadline;
use crate::common::{self, conf_state, entries, entry_of_size, snapshot_files, tamper, unsynced};
use crate::scenarios::cluster::{self, Cluster, Node, count};

/// The applied index of each log that `create` writes.
const APPLIED: u64 = 900;
/// The index after the last entry of these logs.
const END: u64 = 1001;

/// Returns options for a quick open, and the receiver of their corruption reports. The policy
/// `Continue` makes the open quick, and at a rate of 0 the scrub runs only on request or after a
/// read has found corruption.
fn watched(options: StoreOptions) -> (StoreOptions, Receiver<CorruptionReport>) {
    let (sender, reports) = mpsc::channel();
    let options = options.with_on_corruption(move |report| drop(sender.send(report.clone())));
    let options = options
        .with_verify(VerifyOnOpen::Quick)
        .with_corruption_policy(CorruptionPolicy::Continue);
    (options.with_scrub(ScrubPolicy::OnDemand), reports)
}

fn continuous(bytes_per_second: u64) -> ScrubPolicy {
    ScrubPolicy::Continuous { bytes_per_second }
}

fn term_of(index: u64) -> u64 {
    1 + index / 300
}

/// Creates a store whose groups have the same log of four terms.
fn create(dir: &Path, groups: Range<u64>) {
    let store = RaftStore::open_or_create(dir, unsynced()).unwrap();
    let log = (1..END).map(|index| entry_of_size(index, term_of(index), 1000));
    let log: Vec<_> = log.collect();
    for id in groups {
        let group = store.group(id).unwrap();
        let batch = group.batch().append(&log).set_applied(APPLIED);
        batch.write().unwrap();
    }
    store.close().unwrap();
}

fn lose_entry(dir: &Path, group: u64, index: u64) {
    tamper(dir, |db| db.delete(keys::entry(group, index)).unwrap());
}

/// Returns the path of the file that makes later opens of a group verify it in full.
fn corruption_mark(dir: &Path, group: u64) -> PathBuf {
    dir.join(format!("snapshots/{group:016x}.corrupt"))
}

/// Flips a bit in a file. `offset` computes the position from the length of the file.
fn flip_bit(path: &Path, offset: impl Fn(usize) -> usize) {
    let mut bytes = std::fs::read(path).unwrap();
    let offset = offset(bytes.len());
    bytes[offset] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

/// Waits for the end of a pass that begins after the call.
fn scrub(store: &RaftStore) -> Health {
    let mut status = store.health();
    // The first pass that ends may have begun before the call.
    for _ in 0..2 {
        assert!(store.request_scrub());
        let later = || Some(store.health()).filter(|s| s.scrub_passes > status.scrub_passes);
        status = until_blocking("a pass of the scrub", later);
    }
    status
}

/// Opens a group, and returns the kind of corruption for which it is refused, if any.
fn refusal(dir: &Path, group: u64, options: StoreOptions) -> Option<CorruptionKind> {
    match RaftStore::open_or_create(dir, options)
        .unwrap()
        .group(group)
    {
        Ok(_) => None,
        Err(Error(Reason::Corruption { kind, .. })) => Some(kind),
        Err(e) => panic!("{e}"),
    }
}

/// One entry is missing. A quick open overlooks the applied entry 77, but notices an entry after
/// the applied index. A full open notices each of them.
#[test]
fn quick_open_verifies_only_unapplied_entries() {
    let refused = Some(CorruptionKind::Entry);
    for (lost, quick) in [(77, None), (APPLIED + 1, refused), (END - 2, refused)] {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), 0..1);
        lose_entry(dir.path(), 0, lost);

        assert_eq!(refusal(dir.path(), 0, watched(unsynced()).0), quick);
        let full = unsynced().with_verify(VerifyOnOpen::Full);
        assert_eq!(refusal(dir.path(), 0, full), refused);
    }
}

#[test]
fn quick_open_finds_all_terms() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0..1);

    let storage = RaftMachineStorage::open_or_create(dir.path(), watched(unsynced()).0).unwrap();
    assert!((1..END).all(|index| storage.term_at(index).unwrap() == term_of(index)));
}

/// Groups 1 and 2 lack the applied entry 77, which a quick open does not read. A read of group 1
/// finds the gap. Later quick opens must refuse group 1 until it is destroyed, but still accept
/// group 2.
#[test]
fn corruption_that_a_read_finds_is_reported_once_and_refused_at_the_next_open() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 1..3);
    (1..3).for_each(|group| lose_entry(dir.path(), group, 77));

    let (options, reports) = watched(unsynced());
    let store = RaftStore::open_or_create(dir.path(), options.clone()).unwrap();
    let group = store.group(1).unwrap();
    assert_eq!(
        group.read_entries(78..END, None).unwrap().len() as u64,
        END - 78
    );
    assert!(store.health().corruption.is_empty());

    // A read across the gap fails if raft-rs needs the entries at once (`can_async` is false).
    let read = |can_async| group.entries(70, 80, None, GetEntriesContext::empty(can_async));
    let Err(raft::Error::Store(StorageError::Other(_))) = read(false) else {
        panic!("the corruption is hidden from a read that cannot wait");
    };
    let report = reports.try_recv().unwrap();
    assert_eq!(report.group, Some(1));
    assert_eq!(report.cause, store.health().corruption[0].cause);
    assert_eq!(store.health().corruption[0].group, Some(1));

    // If raft-rs can wait, as for a follower, the entries are only "temporarily unavailable".
    let later = raft::Error::Store(StorageError::LogTemporarilyUnavailable);
    assert_eq!(read(true), Err(later));

    // The failed read has started the scrub, which must not report the same gap again.
    let confirmed = || store.health().confirmed_corruption;
    until_blocking("the scrub confirms the corruption", confirmed);
    assert!(reports.try_recv().is_err());
    drop((group, store));

    // The second round shows that a refused open keeps the corruption mark.
    for _ in 0..2 {
        assert!(refusal(dir.path(), 1, options.clone()).is_some());
    }
    assert_eq!(refusal(dir.path(), 2, options.clone()), None);

    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    store.destroy_group(1).unwrap();
    assert!(!corruption_mark(dir.path(), 1).exists());
}

/// Without a corruption callback, a read for a follower must fail instead of returning "temporarily
/// unavailable". The follower would otherwise wait forever, unnoticed by the application.
#[test]
fn corruption_is_an_error_without_a_callback() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0..1);
    lose_entry(dir.path(), 0, 77);
    let options = unsynced().with_verify(VerifyOnOpen::Quick);
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();

    let read = storage.entries(70, 80, None, GetEntriesContext::empty(true));
    assert!(matches!(
        read,
        Err(raft::Error::Store(StorageError::Other(_)))
    ));
    // These options start no background scrub either.
    assert!(!storage.store().request_scrub());
}

/// Group 0 lacks an entry, and group 2 has an entry of group 1. The scrub must report both. Once
/// both logs are compacted past these entries, the store is healthy and its opens are quick again.
#[test]
fn scrub_finds_corruption_in_each_group_and_clears_it_after_a_compaction() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0..3);
    lose_entry(dir.path(), 0, 77);
    let moved = |db: &raft_rocks_testkit::Records| {
        let other = db.get(keys::entry(1, 851)).unwrap().unwrap();
        db.put(keys::entry(2, 851), other).unwrap();
    };
    tamper(dir.path(), moved);

    let (options, reports) = watched(unsynced());
    let options = options.with_scrub(continuous(64 << 20));
    let store = RaftStore::open_or_create(dir.path(), options.clone()).unwrap();
    let groups = [0, 1, 2].map(|id| store.group(id).unwrap());

    let mut found = [(); 2].map(|()| reports.recv_timeout(DEADLINE).unwrap().group);
    found.sort_unstable();
    assert_eq!(found, [Some(0), Some(2)]);

    for group in [&groups[0], &groups[2]] {
        assert!(scrub(&store).confirmed_corruption.is_some());
        common::compact_keeping(group, 10);
    }
    assert_eq!(scrub(&store).confirmed_corruption, None);
    let reports = store.health().corruption;
    assert!(reports.iter().all(|report| report.group.is_none()));

    drop(groups);
    store.close().unwrap();
    // The compaction has kept this entry and marked it as applied, so a quick open skips it.
    lose_entry(dir.path(), 0, END - 5);
    assert_eq!(refusal(dir.path(), 0, options), None, "quick again");
}

/// A scrub finds a corrupt SST file. The next quick open must verify all entries and refuse the
/// group, even without the group's own corruption mark.
#[test]
fn corrupt_table_makes_the_next_open_full() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0..1);
    let tables = common::tables(&common::database_dir(dir.path())).into_iter();
    let (table, _) = tables.max_by_key(|(_, len)| *len).unwrap();
    // An eleventh into the file is near entry 90 of 1,000. A quick open reads a few applied entries
    // to find where each term begins, but none in that block.
    flip_bit(&table, |len| len / 11);

    let (options, reports) = watched(unsynced());
    let storage = RaftMachineStorage::open_or_create(dir.path(), options.clone()).unwrap();
    assert!(
        storage
            .store()
            .scrub(&Default::default(), u64::MAX)
            .is_err()
    );
    assert_eq!(reports.try_recv().unwrap().group, None);
    assert!(
        scrub(storage.store())
            .confirmed_corruption
            .unwrap()
            .contains("checksum")
    );

    // Regression: to drop cached pages, the scrub opened and closed RocksDB's lock file, which
    // released the lock.
    if Path::new("/proc/locks").exists() {
        let inode = dir.path().join("db/LOCK").metadata().unwrap().ino();
        // A read of `/proc/locks` can skip lines while other locks are released, so retry it.
        raft_rocks_testkit::until_blocking("the lock of RocksDB", || {
            let locks = std::fs::read_to_string("/proc/locks").unwrap();
            let mut own = locks.lines().filter(|lock| lock.contains("POSIX"));
            own.any(|lock| lock.contains(&format!(":{inode} ")))
                .then_some(())
        });
    }

    drop(storage);
    std::fs::remove_file(corruption_mark(dir.path(), 0)).unwrap();
    let kind = refusal(dir.path(), 0, options);
    assert_eq!(kind, Some(CorruptionKind::Database));
}

/// A quick open refuses a corrupt snapshot at the applied index, from which the state machine may
/// have to be restored. An older snapshot is refused only after the scrub has found its corruption.
#[test]
fn snapshot_file_is_verified_at_open_if_it_is_needed_and_otherwise_by_the_scrub() {
    for index in [APPLIED, APPLIED - 1] {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), 0..1);
        let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
        let voters = conf_state(&[1]);
        let data = vec![7; 1 << 20];
        storage.create_snapshot(index, &voters, &data).unwrap();
        drop(storage);
        flip_bit(&snapshot_files(dir.path())[0], |len| len - 100);

        let (options, reports) = watched(unsynced());
        if index != APPLIED {
            let storage = RaftMachineStorage::open_or_create(dir.path(), options.clone()).unwrap();
            assert!(scrub(storage.store()).confirmed_corruption.is_some());
            assert_eq!(reports.try_recv().unwrap().group, Some(0));
        }

        let kind = refusal(dir.path(), 0, options);
        assert_eq!(kind, Some(CorruptionKind::SnapshotFile));
    }
}

/// A directory in place of the snapshot file causes an I/O error, which marks the group but is not
/// reported as corruption. A flipped bit in the file is reported.
#[test]
fn reader_of_a_snapshot_reports_corruption_and_records_io_errors() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0..2);
    let (options, reports) = watched(unsynced());
    let store = RaftStore::open_or_create(dir.path(), options).unwrap();
    let group = store.group(1).unwrap();
    let voters = conf_state(&[1]);
    group.create_snapshot(5, &voters, &[7; 1 << 20]).unwrap();

    let file = snapshot_files(dir.path()).remove(0);
    let aside = dir.path().join("aside");
    std::fs::rename(&file, &aside).unwrap();
    std::fs::create_dir(&file).unwrap();

    assert!(matches!(
        group.open_snapshot(),
        Err(Error(Reason::Io { .. }))
    ));
    assert!(corruption_mark(dir.path(), 1).exists() && reports.try_recv().is_err());

    std::fs::remove_dir(&file).unwrap();
    std::fs::rename(&aside, &file).unwrap();
    flip_bit(&file, |len| len - 100);

    let mut reader = group.open_snapshot().unwrap().unwrap();
    let error = std::io::copy(&mut reader, &mut std::io::sink()).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    assert!(error.downcast::<Error>().unwrap().is_corruption());
    assert_eq!(reports.try_recv().unwrap().group, Some(1));
}

/// The log grows as fast as possible while the scrub reads only 4 MiB/s. The first pass must still
/// end before the log reaches index 100,000.
///
/// Regression: the scrub kept following the newest entries of a busy group, and never ended its
/// pass.
#[test]
fn pass_ends_while_appends_are_faster_than_the_scrub() {
    let dir = tempfile::tempdir().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), unsynced()).unwrap();
    common::append_mib(&storage, 1);
    storage.close().unwrap();

    let options = unsynced().with_scrub(continuous(4 << 20));
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();

    while storage.store().health().scrub_passes == 0 {
        assert!(storage.log_range().end < 100_000, "the pass does not end");
        common::append_mib(&storage, 1);
        common::compact_keeping(&storage, 64);
    }
}

/// The cache holds 25 MiB of entries. At 256 KiB/s, a pass that read them would take 100 s and miss
/// the deadline.
#[test]
fn scrub_skips_cached_entries() {
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions::default()
        .with_memtable_bytes(64 << 20)
        .with_scrub(continuous(256 << 10));
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    let log = (1..=100).map(|index| entry_of_size(index, 1, 256 << 10));
    storage.append(&log.collect::<Vec<_>>()).unwrap();

    let passes = || storage.store().health().scrub_passes;
    let before = passes();
    // The next pass to end may have begun before the append, so wait for two.
    until_blocking("a whole pass", || (passes() >= before + 2).then_some(()));
}

/// The scrub skips the ten new entries, which are cached. It must still read the older ones, and
/// find that entry 77 is missing.
#[test]
fn scrub_finds_corruption_before_cached_entries() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0..1);
    lose_entry(dir.path(), 0, 77);
    let storage = RaftMachineStorage::open_or_create(dir.path(), watched(unsynced()).0).unwrap();
    storage
        .append(&entries(END..END + 10, term_of(END)))
        .unwrap();

    assert!(scrub(storage.store()).confirmed_corruption.is_some());
}

/// Entry 851 is missing, and the stored position of the scrub is 852. A scrub that resumes there
/// completes one pass before it finds the gap.
#[test]
fn scrub_continues_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0..1);
    lose_entry(dir.path(), 0, 851);
    let (options, reports) = watched(unsynced());

    // The bytes encode the position `{ group: 0, index: 852 }`.
    let position = dir.path().join("snapshots/scrub-position");
    std::fs::write(&position, [0x18, 0, 0x20, 0xd4, 0x06]).unwrap();

    // First restart: group 0 stays closed, so even a fast scrub must wait at the stored position.
    // Opening other groups gives the scrub time to go wrong.
    let eager = options.clone().with_scrub(continuous(1 << 30));
    let reopened = RaftStore::open_or_create(dir.path(), eager).unwrap();
    (1..2_000).for_each(|id| drop(reopened.group(id).unwrap()));
    assert_eq!(reopened.health().scrub_passes, 0);

    // Deleting the file shows that the store writes the position again when it is dropped.
    std::fs::remove_file(&position).unwrap();
    drop(reopened);

    // Second restart: the callback sends the number of passes that ended before the gap was found.
    // It runs on the thread of the scrub, so that number cannot change meanwhile.
    let slot = Arc::new(Mutex::new(None::<RaftStore>));
    let (sender, passes) = mpsc::channel();
    let store = Arc::clone(&slot);
    let options = options.with_scrub(continuous(4 << 20));
    let options = options.with_on_corruption(move |_| {
        let status = store.lock().unwrap().take().map(|s| s.health());
        sender.send(status.unwrap().scrub_passes).unwrap();
    });

    // The lock makes an early callback wait until the slot holds the store.
    let mut opening = slot.lock().unwrap();
    let storage = RaftMachineStorage::open_or_create(dir.path(), options).unwrap();
    *opening = Some(storage.store().clone());
    drop(opening);

    assert_ne!(passes.recv_timeout(DEADLINE).unwrap(), 0);
    assert!(reports.try_recv().is_err());
}

/// The scrub runs at full speed while two groups are appended to, truncated, compacted and
/// destroyed, for at least 200 rounds and 200 passes.
#[test]
fn scrub_reports_nothing_while_groups_change() {
    let dir = tempfile::tempdir().unwrap();
    let (options, reports) = watched(unsynced().with_entry_cache_bytes(0));
    let options = options.with_scrub(continuous(u64::MAX));
    let store =
        RaftStore::open_or_create(dir.path(), crate::common::with_snapshot_files(options)).unwrap();

    let mut term = 0;
    let deadline = LoopDeadline::start("200 passes of the scrub");
    while term < 200 || store.health().scrub_passes < 200 {
        deadline.check();
        term += 1;
        let group = store.group(term % 2).unwrap();
        let end = group.log_range().end;
        group.append(&entries(end..end + 90, term)).unwrap();
        group.batch().truncate(end + 10).write().unwrap();
        common::compact_keeping(&group, 5);
        if term % 5 == 0 {
            store.destroy_group(term % 2).unwrap();
        }
    }

    store.close().unwrap();
    assert_eq!(reports.try_recv().ok(), None);
}

/// The leader has lost entry 7, which the lagging node 3 needs. The leader must report this once
/// and keep committing, and node 3 catches up after node 2 takes over. Without the corruption
/// callback, raft-rs would panic.
#[test]
fn leader_with_a_corrupt_entry_survives_a_lagging_follower_and_hands_over() {
    for is_async in [false, true] {
        // Node 3 misses 50 increments.
        let mut cluster = Cluster::new(&[1, 2, 3]);
        cluster.stop(3);
        cluster.increment(50);
        cluster.until("both have applied", |c| {
            c.nodes.values().all(|node| count(&node.storage) == 50)
        });

        // Node 1 loses entry 7, restarts with a quick open, and becomes the leader.
        [1, 2].into_iter().for_each(|id| cluster.stop(id));
        let lose = |db: &raft_rocks_testkit::Records| db.delete(keys::entry(0, 7)).unwrap();
        common::tamper(&cluster.dir(1), lose);
        let (options, reports) = watched(cluster::options());
        let node = Node::open(1, &cluster.dir(1), &[], options).unwrap();

        let (sender, fetched) = mpsc::channel();
        let notify = move |context| sender.send(context).unwrap();
        let notify = is_async.then(|| Arc::new(notify) as _);
        node.storage.set_async_fetch(notify).unwrap();

        cluster.nodes.insert(1, node);
        cluster.start(2, &[]).unwrap();
        cluster.nodes.get_mut(&1).unwrap().campaign();
        cluster.increment(1);

        // Node 3 returns. The leader reports the gap once, however often it tries to send entries.
        cluster.start(3, &[]).unwrap();
        let mut replicate = || {
            let leader = cluster.leader();
            leader.raft.ping();
            for context in fetched.try_iter() {
                leader.raft.on_entries_fetched(context);
            }
            cluster.settle();
            reports.try_recv().ok()
        };
        assert_eq!(until_blocking("the report", &mut replicate).group, Some(0));
        assert!((0..20).all(|_| replicate().is_none()));

        // Nodes 1 and 2 still commit, for a count of 50 + 1 + 5. Node 3 cannot pass the gap.
        cluster.increment(5);
        assert!(cluster.nodes[&1].is_leader());
        assert_eq!(count(&cluster.nodes[&1].storage), 56);
        assert!(cluster.nodes[&3].storage.log_range().end <= 7);

        cluster.leader().raft.transfer_leader(2);
        cluster.until("the follower has caught up", |c| {
            count(&c.nodes[&3].storage) == 56
        });
    }
}

/// With a corruption callback and otherwise default options, the store must start no scrub, and
/// must refuse a group with a corrupt applied entry.
///
/// Regression: setting the callback made the open quick, and started the scrub.
#[test]
fn corruption_callback_does_not_weaken_the_open() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 1..2);
    let files = common::database_dir(dir.path())
        .read_dir()
        .unwrap()
        .flatten();
    let largest = files
        .max_by_key(|file| file.metadata().unwrap().len())
        .unwrap();
    // The bit is near entry 50 of 1,000, in a block that a quick open would not read.
    flip_bit(&largest.path(), |len| len / 20);

    let store = RaftStore::open_or_create(&dir, StoreOptions::default().with_on_corruption(|_| {}))
        .unwrap();
    assert!(!store.request_scrub());
    assert!(store.group(1).unwrap_err().is_corruption());
}

#[test]
fn health_names_the_corrupt_groups_without_a_callback() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 0..3);
    [0, 2]
        .into_iter()
        .for_each(|group| lose_entry(dir.path(), group, 7));

    let options = StoreOptions::default()
        .with_scrub(continuous(1 << 20))
        .with_verify(VerifyOnOpen::Quick)
        .with_corruption_policy(CorruptionPolicy::Continue);
    let store = RaftStore::open_or_create(&dir, options).unwrap();
    assert!(store.health().is_ok());
    // The scrub verifies only the logs of open groups. Group 1 is intact, and the last is empty.
    let _groups = [0, 1, 2, u64::MAX].map(|id| store.group(id).unwrap());

    let health = scrub(&store);
    let groups: Vec<_> = health
        .corruption
        .iter()
        .map(|report| report.group)
        .collect();
    assert_eq!(groups, [Some(0), Some(2)]);
    assert!(!health.is_ok() && health.failure.is_none());
}

/// Group 1 lacks entry 77, group 2 has an invalid entry 78, group 3 a corrupt snapshot, and group 4
/// an invalid hard state. Each error must name its group, and the index of the entry or snapshot.
#[test]
fn corruption_error_has_group_and_index() {
    let dir = tempfile::tempdir().unwrap();
    create(dir.path(), 1..5);
    let group = RaftStore::open(&dir, unsynced()).unwrap().group(3).unwrap();
    group
        .create_snapshot(APPLIED, &conf_state(&[1]), &vec![7; 100_000])
        .unwrap();
    group.close().unwrap();

    lose_entry(dir.path(), 1, 77);
    for key in [keys::entry(2, 78), keys::meta(4, keys::Meta::HardState)] {
        tamper(dir.path(), |db| db.put(key, b"no record").unwrap());
    }
    flip_bit(&snapshot_files(dir.path())[0], |len| len / 2);

    // With the first options, `group` finds the corrupt entries. The second options make the open
    // quick, so only `read_entries` finds them.
    for options in [unsynced(), watched(unsynced()).0] {
        let store = RaftStore::open(&dir, options).unwrap();
        for (id, index) in (1..).zip([Some(77), Some(78), Some(APPLIED), None]) {
            let read = store
                .group(id)
                .and_then(|group| group.read_entries(1..END, None));
            let error = read.unwrap_err();
            assert_eq!((error.group(), error.index()), (Some(id), index), "{error}");
        }
    }
}

#[test]
fn open_refuses_scrub_options_that_cannot_work() {
    let dir = tempfile::tempdir().unwrap();
    let without_rate = unsynced().with_scrub(continuous(0));
    let without_scrub = unsynced().with_corruption_policy(CorruptionPolicy::Continue);

    for options in [without_rate, without_scrub] {
        let error = RaftStore::create(&dir, options).unwrap_err();
        assert!(
            matches!(error.0, Reason::InvalidArgument { field: "scrub", .. }),
            "{error}"
        );
    }
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}
