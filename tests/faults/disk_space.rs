//! Disks that the store's own writes fill. The store must refuse such writes before they can fail,
//! and accept them again without a reopen when space is free.
//!
//! Needs root, loop devices and ext4.

mod application;
mod large_changes;
mod random;
mod volumes;

use std::io::Write;

use raft_rocks::{
    BulkWrite, CatchUps, ErrorKind, RaftMachineStorage, RaftStore, Result, StoreOptions,
};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::{DEADLINE, Effort, settle, until_blocking, until_work_ends};

use crate::common::disks::{leave_free, run_rounds};
use crate::common::sizes::is_full_size;
use crate::common::sole_voter::{lead_waiting_learner, write_and_compact};
use crate::common::{
    append_mib, compact_keeping, conf_state, entry, entry_of_size, hard_state, noise,
    shrinking_entry, snapshot_files,
};
use crate::disk_full::reserved;

const MIB: u64 = 1 << 20;

fn options() -> StoreOptions {
    StoreOptions::default().with_memtable_bytes(4 << 20)
}

/// Runs a check on a tmpfs and on an ext4, each with about `mib` MiB of usable space.
fn on_disks(mib: u64, check: impl Fn(&Disk)) {
    on_disks_for(Effort::Thorough, mib, check);
}

/// Runs a check like [`on_disks`], but its brief variant only on the tmpfs.
fn on_disks_for(effort: Effort, mib: u64, check: impl Fn(&Disk)) {
    run_rounds("tmpfs", || Disk::tmpfs(mib * MIB), |disk, _| check(disk));
    if effort == Effort::Brief {
        return;
    }

    // ext4 takes some of the image for itself.
    run_rounds(
        "ext4",
        || Disk::new(FileSystem::Ext4, (mib * 9 / 8 + 4) * MIB),
        |disk, _| check(disk),
    );
}

/// Returns true after a success, and false after a refusal for lack of space. Panics otherwise.
#[track_caller]
fn fits<T>(result: Result<T>) -> bool {
    let Err(error) = result else { return true };
    assert!(
        error.kind() == ErrorKind::StorageFull && error.is_storage_full(),
        "{error:?}"
    );
    false
}

fn free_mib(disk: &Disk) -> u64 {
    let found = nix::sys::statvfs::statvfs(&disk.mount_point()).unwrap();
    found.blocks_available() * found.fragment_size() / MIB
}

/// Appends one entry of `kib` KiB, and returns whether the store had the space for it.
fn append_kib(log: &RaftMachineStorage, kib: usize) -> bool {
    let next = log.log_range().end;
    let is_written = fits(log.append(&[entry_of_size(next, 1, kib << 10)]));
    assert_eq!(log.log_range().end, next + u64::from(is_written));
    is_written
}

/// Appends entries until the store refuses one, and returns the MiB that it has accepted.
fn fill(log: &RaftMachineStorage) -> u64 {
    (0..).take_while(|_| append_kib(log, 256)).count() as u64 / 4
}

/// Keeps a filled store full until the result is dropped. Otherwise the reclaimer can still shrink
/// the WALs a second after a refusal, so that further entries fit.
fn keep_full(log: &RaftMachineStorage) -> impl Sized {
    let paused = log.store().pause_reclaiming();
    fill(log);
    paused
}

/// Two groups take turns in filling a disk of 64 MiB with entries. The full store must report its
/// state, still accept a vote and a compaction, and then be healthy again.
#[test]
fn own_entries_are_refused_until_a_compaction() {
    on_disks(64, |disk| {
        let store = RaftStore::create(disk.store(), options()).unwrap();

        for round in 0..4 {
            let log = store.group(round % 2).unwrap();
            let mib = fill(&log);
            // The reserve, the WALs and the store's safety margin may take the rest of the disk.
            assert!(mib >= 28, "only {mib} MiB fit");

            // The store is full, but not poisoned.
            let full = keep_full(&log);
            let health = store.health();
            assert!(!health.is_ok());
            assert!(health.failure.is_none());
            assert!(health.storage_full.is_some());
            assert!(!fits(store.check_space(BulkWrite::Proposal, 1)));
            drop(full);

            log.set_hard_state(&hard_state(round + 2, 1, log.hard_state().commit))
                .unwrap();
            compact_keeping(&log, 0);
            until_blocking("health", || store.health().is_ok().then_some(()));
        }

        // The store still has its whole reserve: two memtables of 4 MiB, plus 2 MiB.
        assert!(reserved(disk) >= 10 * MIB);
    });
}

/// Text fills the disk, and stops shrinking when the disk is half full, or never. No accepted write
/// may fail, and the full store must still free its space.
#[test]
fn entries_that_stop_shrinking_are_refused_in_time() {
    on_disks_for(Effort::Brief, 64, |disk| {
        let store = RaftStore::create(disk.store(), options()).unwrap();

        for (group, stops_shrinking) in [(0, true), (1, true), (1, false)] {
            let log = store.group(group).unwrap();
            let first = log.log_range().end;
            let text_mib_max = if stops_shrinking { 64 } else { u64::MAX };
            let append_text = |index| fits(log.append(&[shrinking_entry(index, 1, 256 << 10)]));
            let texts = (first..)
                .take_while(|index| (index - first) / 4 < text_mib_max && append_text(*index));

            // The disk is too small for this much text without compression.
            let text_mib = texts.count() / 4;
            assert!(text_mib >= 64, "only {text_mib} MiB fit");
            fill(&log);

            assert!(store.health().failure.is_none());
            let end = log.log_range().end;
            log.read_entries(first..end, None).unwrap();
            compact_keeping(&log, 0);
            until_blocking("health", || store.health().is_ok().then_some(()));
            settle(&store);
        }
    });
}

/// Another group fills the disk after `check_space` has accepted 2 MiB, as can happen before a
/// driver writes its Ready. A plain append is refused, but an unchecked one must succeed.
#[test]
fn checked_entries_are_accepted_after_others_have_taken_their_space() {
    on_disks(64, |disk| {
        let store = RaftStore::create(disk.store(), options()).unwrap();
        store.check_space(BulkWrite::Entries, 2 * MIB).unwrap();
        let log = store.group(1).unwrap();
        let other = store.group(2).unwrap();
        fill(&other);
        let full = keep_full(&other);

        let entries = [entry_of_size(1, 1, 2 << 20)];
        let (sender, outcome) = std::sync::mpsc::channel();
        assert!(!fits(log.append(&entries)));

        log.batch()
            .append(&entries)
            .unchecked()
            .submit(move |result| sender.send(result).unwrap())
            .unwrap();
        outcome.recv_timeout(DEADLINE).unwrap().unwrap();

        drop(full);
        compact_keeping(&other, 0);
        until_blocking("space", || append_kib(&log, 256).then_some(()));
    });
}

/// Writes of 8 to 15 memtables each fill a small disk. A snapshot and a compaction must still
/// succeed, and make space for the next such write.
///
/// Regression: the write was undercounted, its SST file raised the safety margin, and its recycled
/// WAL kept the space.
#[test]
fn writes_of_many_memtables_leave_a_way_out() {
    for (disk_mib, write_mib) in [(100, 24), (110, 16), (128, 30)] {
        run_rounds(
            "large",
            || Disk::tmpfs(disk_mib * MIB),
            |disk, _| {
                let store = RaftStore::create(disk.store(), options().with_memtable_bytes(2 << 20))
                    .unwrap();
                let log = store.group(1).unwrap();
                let append = || {
                    // 64 entries of 16 KiB make a MiB.
                    let indexes = (log.log_range().end..).take(64 * write_mib);
                    fits(log.append(&Vec::from_iter(
                        indexes.map(|index| entry_of_size(index, 1, 16 << 10)),
                    )))
                };

                for _ in 0..2 {
                    until_work_ends("a large write", || append().then_some(()));

                    // The flush of that write will take another `write_mib`. The store must refuse
                    // even a third of the space that remains after it.
                    let free = disk_mib * MIB - store.disk_usage().unwrap().total_bytes();
                    assert!(!fits(store.check_space(
                        BulkWrite::Entries,
                        (free - write_mib as u64 * MIB) / 3
                    )));

                    // Fill the disk, and then free it by a snapshot and a compaction.
                    while append() {}
                    let end = log.log_range().end;
                    log.create_snapshot(end - 1, &conf_state(&[1]), &[7; 1 << 20])
                        .unwrap();
                    log.compact(end).unwrap();
                }
            },
        );
    }
}

/// 199 groups with inline snapshots of 60,000 bytes each take a new one after the disk has filled.
///
/// Regression: the replaced records took the space for the next snapshots, and were too few for a
/// rewrite.
#[test]
fn many_groups_replace_their_inline_snapshots_on_a_full_disk() {
    run_rounds(
        "inline",
        || Disk::tmpfs(64 * MIB),
        |disk, _| {
            let store = RaftStore::create(disk.store(), options()).unwrap();
            let logs = Vec::from_iter((1..200).map(|id| store.group(id).unwrap()));
            let create_snapshots = |index| {
                for log in &logs {
                    until_blocking("a snapshot", || {
                        fits(log.create_snapshot(index, &conf_state(&[1]), &[7; 60_000]))
                            .then_some(())
                    });
                }
            };

            // Each group needs two entries, one for the index of each snapshot.
            assert!(
                logs.iter()
                    .all(|log| append_kib(log, 1) && append_kib(log, 1))
            );
            create_snapshots(1);
            fill(&store.group(200).unwrap());

            create_snapshots(2);
        },
    );
}

/// With 2 MiB free, ordinary entries are refused, but a leader's empty entry and a configuration
/// change are accepted. The exemption covers neither 50,000 empty entries nor a snapshot of 60 KiB.
#[test]
fn small_writes_of_elections_are_exempt() {
    on_disks(64, |disk| {
        let log = RaftMachineStorage::create(disk.store(), options()).unwrap();
        log.initialize_with_conf_state(([1], [])).unwrap();
        leave_free(disk, 2 * MIB);

        assert!(!append_kib(&log, 1));
        let mut change = entry(2, 1, "change");
        change.set_entry_type(raft::eraftpb::EntryType::EntryConfChangeV2);
        log.append(&[entry(1, 1, ""), change]).unwrap();

        assert!(!fits(log.append(&Vec::from_iter(
            (3..50_000).map(|index| entry(index, 1, ""))
        ))));
        assert!(!fits(log.create_snapshot(
            1,
            &conf_state(&[1]),
            &[7; 60 << 10]
        )));
        compact_keeping(&log, 0);
    });
}

/// A snapshot is too large for the disk of 64 MiB. The store must refuse it while entries still
/// fit, stay healthy, and leave no snapshot file behind.
#[test]
fn snapshot_that_does_not_fit_fails_while_appends_continue() {
    on_disks(64, |disk| {
        let log = RaftMachineStorage::create(disk.store(), options()).unwrap();
        append_mib(&log, 3);
        let voters = conf_state(&[1]);

        // A snapshot whose size is known is refused at once.
        assert!(!fits(log.create_snapshot(1, &voters, &vec![7; 70 << 20])));

        // A streamed snapshot grows until it is refused. All appends in between must succeed.
        let mut writer = log.stage_snapshot(1, 1, &voters).unwrap();
        let error = loop {
            assert!(append_kib(&log, 64));
            if let Err(error) = writer.write_all(&[7; 256 << 10]) {
                break error;
            }
        };

        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull, "{error}");
        append_mib(&log, 8);
        assert!(!fits(writer.finish()));
        assert!(log.store().health().is_ok());
        assert!(snapshot_files(&disk.store()).is_empty());
    });
}

/// After a first snapshot of 20 MiB, entries fill the disk until they are refused. A slightly
/// larger snapshot must still fit each time.
#[test]
fn entries_leave_space_for_the_next_snapshot() {
    on_disks(96, |disk| {
        for mib in [20, 21, 22] {
            let log = RaftMachineStorage::open_or_create(disk.store(), options()).unwrap();
            assert!(if mib == 20 {
                append_kib(&log, 1)
            } else {
                fill(&log) > 0
            });

            let end = log.log_range().end;
            log.create_snapshot(end - 1, &conf_state(&[1]), &vec![7; mib << 20])
                .unwrap();
            log.compact(end).unwrap();
        }
    });
}

/// The backup of a full store fits on its own disk, where it consists mostly of hard links. It is
/// refused on another disk of 16 MiB, and if it would take the space for votes.
#[test]
fn backup_is_refused_only_if_it_does_not_fit() {
    on_disks(64, |disk| {
        let store = RaftStore::create(disk.store(), options()).unwrap();
        let log = store.group(1).unwrap();
        fill(&log);

        let small = Disk::tmpfs(16 * MIB).unwrap();
        let backup = small.mount_point().join("backup");
        assert!(!fits(store.backup(&backup)));
        assert!(!backup.exists());

        let backup = disk.mount_point().join("backup");
        store.backup(&backup).unwrap();

        leave_free(disk, MIB / 2);
        let backup = disk.mount_point().join("second");
        assert!(!fits(store.backup(&backup)));
        assert!(!backup.exists());
        log.set_hard_state(&hard_state(2, 1, 0)).unwrap();
    });
}

/// The log is empty, but its entries have filled several WALs of 4 MiB. A disk of 7 MiB holds only
/// the current one.
///
/// Regression: the WALs that wait for recycling counted too, although no backup copies them.
#[test]
fn backup_needs_no_space_for_old_wals() {
    on_disks_for(Effort::Brief, 256, |disk| {
        let store = RaftStore::create(disk.store(), options()).unwrap();
        let log = store.group(1).unwrap();
        for _ in 0..70 {
            assert!(append_kib(&log, 256));
            compact_keeping(&log, 0);
        }
        until_blocking("the last flush", || {
            (store.disk_usage().unwrap().log_bytes < MIB).then_some(())
        });

        let small = Disk::tmpfs(7 * MIB).unwrap();
        assert!(store.disk_usage().unwrap().wal_bytes > 7 * MIB);
        store.backup(small.mount_point().join("backup")).unwrap();
    });
}

/// Reclaiming is paused until the first append is refused, as if the moves had fallen behind on a
/// busy machine. Appends must then resume. The disk has twice the 20 MiB of live entries, eight
/// memtables and the reserve.
#[test]
fn writes_continue_when_the_moves_have_caught_up() {
    on_disks(2 * 20 + 8 * 4 + 10, |disk| {
        let store = RaftStore::create(disk.store(), options()).unwrap();
        let [slow, fast] = [1, 2].map(|id| store.group(id).unwrap());
        let mut paused = Some(store.pause_reclaiming());

        for round in 0..400 {
            // The slow log keeps 240 entries of 64 KiB (15 MiB), the fast one 16 of 320 KiB (5
            // MiB).
            for (log, kib, kept) in [(&slow, 64, 240), (&fast, 320, 16)] {
                until_work_ends("an append", || {
                    let is_written = append_kib(log, kib);
                    // The first refusal drops the guard, which resumes reclaiming.
                    paused.take_if(|_| !is_written);
                    is_written.then_some(())
                });
                compact_keeping(log, round.min(kept));
            }
        }

        assert!(paused.is_none(), "the disk never filled");
    });
}

/// Two stores hold 14 MiB each in their memtables while a third fills the same disk. The third must
/// leave the space for their flushes.
#[test]
fn stores_of_a_process_share_the_promises_of_their_disk() {
    on_disks(128, |disk| {
        let stores = [("a", 16), ("b", 16), ("c", 2)].map(|(name, memtable_mib)| {
            let options = options().with_memtable_bytes(memtable_mib << 20);
            RaftStore::create(disk.store().join(name), options.with_reserve_bytes(0)).unwrap()
        });

        // Only the last store writes until it is refused. A refusal makes a store flush, and the
        // others have to keep their entries in their memtables.
        let [others @ .., last] = &stores;
        for store in others {
            append_mib(&store.group(1).unwrap(), 14);
        }
        fill(&last.group(1).unwrap());

        assert!(free_mib(disk) > 2 * 14, "the other memtables have no space");

        // Each store can flush, and still vote afterwards.
        for store in &stores {
            store.seal_segment().unwrap();
            store
                .group(1)
                .unwrap()
                .set_hard_state(&hard_state(2, 1, 0))
                .unwrap();
        }
    });
}

/// Eight threads create three stores each, whose reserves together exceed the disk of 1 GiB. Each
/// store must open and accept an entry, and at least 64 MiB must be free at all times.
///
/// Regression: the concurrent reserves took all free space for a moment.
#[test]
fn concurrent_opens_leave_each_other_space() {
    run_rounds(
        "opens",
        || Disk::tmpfs(1 << 30),
        |disk, _| {
            let start = std::sync::Barrier::new(8);
            let open_three = |thread| {
                start.wait();
                [0, 1, 2].map(|number| {
                    let dir = disk.mount_point().join(format!("{thread}-{number}"));
                    let options = StoreOptions::default().with_memtable_bytes(64 << 20);
                    let log = RaftMachineStorage::create(dir, options).unwrap();
                    assert!(append_kib(&log, 1));
                    log
                })
            };

            std::thread::scope(|scope| {
                let threads =
                    [0, 1, 2, 3, 4, 5, 6, 7].map(|thread| scope.spawn(move || open_three(thread)));
                // An open would fail only if it wrote while the disk is full, so watch the free
                // space directly.
                while !threads.iter().all(|thread| thread.is_finished()) {
                    let free_mib = free_mib(disk);
                    assert!(free_mib >= 64, "{free_mib} MiB are free");
                    std::thread::yield_now();
                }
                threads.map(|thread| thread.join().unwrap())
            });
        },
    );
}

/// A flush of 2 MiB fails with 1 MiB free, and the space returns before the next write. The error
/// must still name the full disk as its cause.
///
/// Regression: the store measured the space only at the next write, and so reported a broken disk.
#[test]
fn flush_that_failed_on_a_full_disk_is_reported_as_such_after_space_has_returned() {
    on_disks(64, |disk| {
        let log = RaftMachineStorage::create(disk.store(), options()).unwrap();
        let _paused = log.store().pause_reclaiming();
        assert!(append_kib(&log, 2048));

        leave_free(disk, MIB);
        let sealed = log.store().seal_segment();
        disk.make_room(0);

        // The failure appears either in the seal itself or in the next write.
        let error = sealed
            .and_then(|()| log.append(&[entry(2, 1, "x")]))
            .unwrap_err();
        assert!(error.is_fatal() && error.is_storage_full(), "{error}");
    });
}

/// Each of at least 60 starts adds a small SST file. The store must merge them to fewer than 30.
///
/// Regression: a store with little free space never merged them.
#[test]
fn restarts_on_a_small_volume_leave_few_files() {
    run_rounds(
        "restarts",
        || Disk::tmpfs(64 * MIB),
        |disk, _| {
            for _ in 0..if is_full_size() { 200 } else { 60 } {
                let log = RaftMachineStorage::open_or_create(disk.store(), StoreOptions::default())
                    .unwrap();
                assert!(append_kib(&log, 1));
            }

            let store = RaftStore::open(disk.store(), StoreOptions::default()).unwrap();
            until_work_ends("a merge", || {
                (store.raw_database().live_files().unwrap().len() < 30).then_some(())
            });
        },
    );
}

/// A loop that must not block frees space by `reclaim`, and plans with `would_accept`.
#[test]
fn space_has_returned_when_a_reclaim_is_finished() {
    on_disks(64, |disk| {
        let log = RaftMachineStorage::create(disk.store(), options()).unwrap();
        let store = log.store();

        // A plan that does not fit is no refusal of a write.
        for write in [BulkWrite::Snapshot, BulkWrite::Entries, BulkWrite::Proposal] {
            assert!(store.would_accept(write, 4 * MIB));
            assert!(!store.would_accept(write, 64 * MIB));
            assert!(!store.would_accept(write, u64::MAX));
        }
        assert!(store.health().is_ok());

        let empty_capacity = store.disk_usage().unwrap().capacity_bytes;
        assert!((48..=64).contains(&(empty_capacity / MIB)));
        fill(&log);
        let full = keep_full(&log);
        assert!(!store.would_accept(BulkWrite::Entries, 4 * MIB));
        let full_capacity = store.disk_usage().unwrap().capacity_bytes;
        assert!(full_capacity.abs_diff(empty_capacity) < 12 * MIB);

        compact_keeping(&log, 0);
        let reclaim = store.reclaim();
        assert!(!reclaim.is_finished());

        drop(full);
        until_blocking("the reclaim", || reclaim.is_finished().then_some(()));
        assert!(store.would_accept(BulkWrite::Entries, 4 * MIB));
    });
}

/// Regression: the entries for a follower that had died during its snapshot filled the disk.
#[test]
fn entries_for_a_follower_give_way_to_proposals() {
    // The disk is smaller than the first limit of `CatchUps`, which is 128 MiB.
    on_disks_for(Effort::Brief, 112, |disk| {
        let log = RaftMachineStorage::create(disk.store(), options()).unwrap();
        let mut node = lead_waiting_learner(&log);
        let mut catch_ups = CatchUps::default();

        for _ in 0..200 {
            let space = log.store().wait_for_space(BulkWrite::Proposal, MIB);
            assert!(fits(space), "the log is {:?}", log.log_range());
            write_and_compact(&mut node, &mut catch_ups, noise(MIB as usize));
        }
    });
}

/// Seventeen small segments have 13 MiB, and the disk has about 16 MiB beyond the margin of
/// proposals.
///
/// Regression: the merge began, and proposals were refused while it ran.
#[test]
fn merge_of_small_files_waits_until_it_leaves_space_for_proposals() {
    let segments = |store: &RaftStore| {
        let files = store.raw_database().live_files().unwrap();
        files.iter().filter(|file| file.size > 512 << 10).count()
    };

    on_disks_for(Effort::Brief, 96, |disk| {
        let store = RaftStore::create(disk.store(), options()).unwrap();
        let no_merges = store.pause_reclaiming();
        for _ in 0..17 {
            assert!(append_kib(&store.group(1).unwrap(), 768));
            store.seal_segment().unwrap();
        }
        settle(&store);

        let mut filling = std::fs::File::create(disk.filling()).unwrap();
        while store.would_accept(BulkWrite::Proposal, 7 * MIB) {
            filling.write_all(&[0; 256 << 10]).unwrap();
        }
        drop(no_merges);
        store.close().unwrap();

        // The reclaimer measures the capacity at the end of its first round.
        let store = RaftStore::open(disk.store(), options()).unwrap();
        until_blocking("a round", || {
            (store.recent_space().capacity_bytes < u64::MAX).then_some(())
        });
        assert_eq!(segments(&store), 17);

        disk.make_room(0);
        until_blocking("the merge", || (segments(&store) < 17).then_some(()));
    });
}

/// The limit is exact, also where a proposal is so large that it raises the margin.
#[test]
fn recent_space_has_the_size_from_which_proposals_are_refused() {
    on_disks_for(Effort::Brief, 96, |disk| {
        let store = RaftStore::create(disk.store(), options()).unwrap();
        settle(&store);

        for free_mib in [60, 16] {
            leave_free(disk, free_mib * MIB);
            // RocksDB's text log can take a further page at any time.
            until_blocking("the exact limit", || {
                let limit = store.recent_space().proposal_bytes;
                let fits = |bytes| store.would_accept(BulkWrite::Proposal, bytes);
                (limit > 0 && fits(limit - 1) && !fits(limit)).then_some(())
            });
        }
    });
}
