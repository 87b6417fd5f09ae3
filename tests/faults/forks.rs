//! A program forks after it has opened a store. Each test has a separate process.

use std::io::{Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Command;

use raft_rocks::internal::Reason;
use raft_rocks::{Error, ErrorKind, RaftMachineStorage, RaftStore, Result};
use raft_rocks_testkit::DEADLINE;

use crate::common::{conf_state, entries, unsynced};
use crate::process::test_name;
use crate::resources::isolated;

/// Runs `work` in the child of a fork, and asserts that it neither panics nor hangs. The parent
/// gets `inherited` back.
#[expect(unsafe_code, reason = "the child ends with `_exit`")]
fn in_fork<T>(inherited: T, work: impl FnOnce(T)) -> T {
    let child = unsafe { libc::fork() };
    if child == 0 {
        unsafe { libc::alarm(DEADLINE.as_secs() as u32) };
        let result = catch_unwind(AssertUnwindSafe(|| work(inherited)));
        unsafe { libc::_exit(result.is_err().into()) }
    }

    let mut status = -1;
    assert_eq!(unsafe { libc::waitpid(child, &mut status, 0) }, child);
    assert_eq!(status, 0);
    inherited
}

#[track_caller]
fn assert_forked<T>(result: Result<T>) {
    std::assert_matches!(result.map(drop), Err(Error(Reason::Forked)));
}

#[test]
fn child_is_refused_and_leaves_the_open_store_to_its_parent() {
    isolated(test_name!(), |root| {
        let dir = root.join("store");
        let storage = RaftMachineStorage::create(&dir, unsynced()).unwrap();
        storage.append(&entries(1..3, 1)).unwrap();
        let mut writer = storage.stage_snapshot(2, 1, &conf_state(&[1])).unwrap();
        writer.write_all(&vec![7; 1 << 20]).unwrap();
        let staged = writer.finish().unwrap();

        let (storage, staged) = in_fork((storage, staged), |(storage, staged)| {
            assert_forked(storage.append(&entries(3..4, 1)));
            assert_forked(storage.store().sync());
            assert_forked(storage.store().backup(root.join("backup")));
            assert_forked(storage.stage_snapshot(1, 1, &conf_state(&[1])));
            drop(staged);
            assert_forked(storage.close());
        });

        // The parent still has its lock, its staged snapshot and its threads.
        let second_open = RaftStore::open(&dir, unsynced());
        assert_eq!(second_open.unwrap_err().kind(), ErrorKind::Locked);
        assert_eq!(
            dir.join("snapshots")
                .read_dir()
                .unwrap()
                .flatten()
                .filter(is_large)
                .count(),
            1
        );
        drop(staged);
        assert!(Command::new("true").status().unwrap().success());
        storage.append(&entries(3..5, 1)).unwrap();
        storage.create_snapshot(4, &conf_state(&[1]), b"").unwrap();
        storage.close().unwrap();
        assert_eq!(
            RaftMachineStorage::open(&dir, unsynced())
                .unwrap()
                .log_range()
                .end,
            5
        );
    });
}

/// The writer has its header in a buffer, which a drop would write.
#[test]
fn child_cannot_change_a_snapshot_that_its_parent_is_writing() {
    isolated(test_name!(), |root| {
        let storage = RaftMachineStorage::create(root.join("store"), unsynced()).unwrap();
        storage.append(&entries(1..3, 1)).unwrap();
        let data = vec![7; 1 << 20];

        let writer = storage.stage_snapshot(2, 1, &conf_state(&[1])).unwrap();
        let mut writer = in_fork(writer, drop);
        writer.write_all(&data).unwrap();
        let writer = in_fork(writer, |mut writer| {
            writer.write_all(&data).unwrap_err();
            assert_forked(writer.finish());
        });

        let mut read = Vec::new();
        let staged = writer.finish().unwrap();
        staged.open().unwrap().read_to_end(&mut read).unwrap();
        assert!(read == data);
    });
}

fn is_large(file: &std::fs::DirEntry) -> bool {
    file.metadata().unwrap().len() > 1024
}

#[test]
fn child_opens_a_store_only_if_it_was_forked_before_the_first_open() {
    isolated(test_name!(), |root| {
        let create = |name| RaftStore::create(root.join(name), unsynced());

        // A refused open has started no thread.
        RaftStore::open(root.join("missing"), unsynced()).unwrap_err();
        in_fork((), |()| create("early").unwrap().close().unwrap());

        create("parent").unwrap().close().unwrap();
        in_fork((), |()| {
            assert_forked(create("late"));
            assert_forked(RaftStore::open(root.join("parent"), unsynced()));
        });
        assert!(!root.join("late").exists());
    });
}
