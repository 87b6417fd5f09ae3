//! The removal of a disk with a volatile cache. This test has its own program, because its child
//! enters a new mount namespace, which would keep the mounts of concurrent tests alive.
#![cfg(target_os = "linux")]

use std::io::{self, BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use raft_rocks_testkit::disk::cache::CacheDisk;
use raft_rocks_testkit::disk::{FileSystem, NAMESPACE_VARIABLE};
use raft_rocks_testkit::until_blocking;

raft_rocks_testkit::private_mounts!();

const CHILD: &str = "RAFT_ROCKS_DISK_CHILD";

/// A process group is killed while its disk is mounted and has dirty pages. The FUSE program
/// removes the directory as its last step, which it reaches only after the loop device is detached.
#[test]
fn disk_removes_itself_after_kill() {
    let Some(disk) = CacheDisk::new_or_skip(FileSystem::Ext4, 32 << 20) else {
        return;
    };
    if std::env::var_os(CHILD).is_some() {
        let _ = disk.record(|| {
            std::fs::write(disk.mount_point().join("file"), "unsynced").unwrap();
            eprintln!("{}", disk.outside("").display());
            io::stdin().lines().for_each(drop);
        });
        return;
    }
    drop(disk);

    let mut owner = Command::new(std::env::current_exe().unwrap())
        .arg("--nocapture")
        .env(CHILD, "")
        .env_remove(NAMESPACE_VARIABLE)
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(owner.stderr.take().unwrap()).lines();
    let dir = lines.next().unwrap().unwrap();
    assert!(Path::new(&dir).exists(), "{dir}");

    let kill = format!("kill -s KILL -- -{}", owner.id());
    Command::new("sh").args(["-c", &kill]).status().unwrap();
    assert_eq!(owner.wait().unwrap().code(), None);

    until_blocking("the disk is removed", || {
        (!Path::new(&dir).exists()).then_some(())
    });
}
