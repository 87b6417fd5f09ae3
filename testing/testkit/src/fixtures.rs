//! Directories that a release has written, and that all later code must open.
//!
//! `tests/fixtures/releases/<name>/` has two archives of each [`Fixture`]: in one its writer has
//! closed the store, and in the other it was killed. An archive has all files except RocksDB's info
//! logs, and a [description](describe) of the contents that the release itself reads from them.
//!
//! Each run also writes the fixtures with the current code, and tests them like the released ones.
//! `RAFT_ROCKS_WRITE_FIXTURES=<absolute path>` keeps these archives in that directory.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

mod contents;
pub mod plain_loop;

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::signal::{Signal, raise};
use tempfile::TempDir;

pub use self::contents::{assert_same_contents, describe};
#[cfg(target_os = "linux")]
use crate::disk::{Disk, FileSystem};
use crate::environment::var;
use crate::scratch::{copy_dir, scratch};

/// The variable that makes a test the writer that is killed. It has the directory to write.
const KILLED_WRITER_DIR: &str = "RAFT_ROCKS_KILLED_WRITER_DIR";

/// The file of an archive that describes the contents.
const CONTENTS_FILE: &str = "contents.txt";

/// The way in which the writer of a fixture ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// It closes its stores.
    Closed,
    /// It gets SIGKILL while its stores are open.
    Killed,
}

impl End {
    const BOTH: [End; 2] = [End::Closed, End::Killed];

    /// Kills this process if the end is [`End::Killed`]. A writer calls it before its close.
    pub fn kill_if_due(self) {
        if self == End::Killed {
            raise(Signal::SIGKILL).unwrap();
        }
    }

    fn archive_name(self, fixture: &str) -> String {
        match self {
            End::Closed => format!("{fixture}-closed.tar.gz"),
            End::Killed => format!("{fixture}-killed.tar.gz"),
        }
    }
}

/// One kind of stored data.
pub struct Fixture<'a> {
    /// The beginning of the names of its archives.
    pub name: &'a str,
    /// Writes the data into an empty directory, through the public API.
    pub write: &'a dyn Fn(&Path, End),
    /// Opens the data in a directory, and [describes](describe) it.
    pub describe: &'a dyn Fn(&Path) -> String,
}

impl Fixture<'_> {
    /// Calls `test` with each archive of the current code and of the releases.
    ///
    /// The writer that is killed runs the calling test again, so this must be its first step.
    pub fn test(&self, test: impl Fn(&Archive)) {
        if let Some(dir) = var::<PathBuf>(KILLED_WRITER_DIR) {
            (self.write)(&dir, End::Killed);
            panic!("the writer of {} has not called kill_if_due", self.name);
        }

        let temporary = scratch().unwrap();
        let archive_dir = var("RAFT_ROCKS_WRITE_FIXTURES").unwrap_or(temporary.path().to_owned());
        let current = End::BOTH.map(|end| self.write_archive(&archive_dir, end));

        for archive in released(self.name).iter().chain(&current) {
            test(archive);
        }
    }

    fn write_archive(&self, archive_dir: &Path, end: End) -> Archive {
        let archive = archive_dir.join(end.archive_name(self.name));
        assert!(!archive.exists(), "{archive:?} must never change");

        let dir = scratch().unwrap();
        match end {
            End::Closed => (self.write)(dir.path(), end),
            End::Killed => run_killed_writer(dir.path()),
        }

        // An open changes the files, so it gets a copy.
        let copy = scratch().unwrap();
        copy_dir(dir.path(), copy.path()).unwrap();
        fs::write(dir.path().join(CONTENTS_FILE), (self.describe)(copy.path())).unwrap();

        // The info logs have the paths of this machine, and no data.
        fs::create_dir_all(archive_dir).unwrap();
        let mut tar = Command::new("tar");
        tar.args(["--create", "--gzip", "--exclude=LOG", "--exclude=LOG.old.*"]);
        tar.args(["--numeric-owner", "--file"]).arg(&archive);
        run(tar.arg("--directory").arg(dir.path()).arg("."));
        Archive(archive)
    }
}

/// Runs the calling test in a child process, which writes its fixture to `dir` and is killed.
fn run_killed_writer(dir: &Path) {
    // The runner names the thread of a test after that test.
    let thread = std::thread::current();
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", thread.name().unwrap(), "--nocapture"]);

    let output = test.env(KILLED_WRITER_DIR, dir).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.signal(), Some(libc::SIGKILL), "{errors}");
}

fn run(command: &mut Command) {
    let status = command.status().unwrap();
    assert!(status.success(), "{command:?}: {status}");
}

fn releases_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/releases")
}

/// Returns the closed and the killed archive of a fixture in one release.
pub fn of_release(release: impl AsRef<Path>, fixture: &str) -> [Archive; 2] {
    let dir = releases_dir().join(release);
    End::BOTH.map(|end| Archive(dir.join(end.archive_name(fixture))))
}

/// Returns the archives of a fixture, from all releases that have it.
fn released(fixture: &str) -> Vec<Archive> {
    let mut archives = Vec::new();
    for release in fs::read_dir(releases_dir()).unwrap() {
        let of_release = of_release(release.unwrap().file_name(), fixture);
        if of_release.iter().any(|archive| archive.0.exists()) {
            archives.extend(of_release);
        }
    }
    assert!(!archives.is_empty(), "no release has the fixture {fixture}");
    archives
}

/// Calls `test` with a copy of each released archive of a fixture, on a disk of its own. `test` has
/// to [fill](Disk::fill) that disk. Without root, the calling test is skipped.
#[cfg(target_os = "linux")]
pub fn test_on_small_disks(fixture: &str, test: impl Fn(&Unpacked, &Disk)) {
    for archive in released(fixture) {
        let disk = match Disk::new(FileSystem::Ext4, 32 << 20) {
            Ok(disk) => disk,
            Err(error) => return crate::environment::skip("a full disk needs root", error),
        };

        let dir = tempfile::tempdir_in(disk.mount_point()).unwrap();
        test(&archive.unpack_to(dir), &disk);
    }
}

/// The file with one variant of a [`Fixture`].
pub struct Archive(PathBuf);

impl Archive {
    /// Returns whether the archive is in the directory of this release.
    pub fn is_of_release(&self, release: &str) -> bool {
        self.0.starts_with(releases_dir().join(release))
    }

    /// Returns a new copy of the files, as their writer has left them.
    pub fn unpack(&self) -> Unpacked {
        self.unpack_to(scratch().unwrap())
    }

    fn unpack_to(&self, dir: TempDir) -> Unpacked {
        // The output of a failed test thus names its archive.
        eprintln!("unpacking {}", self.0.display());

        let mut tar = Command::new("tar");
        tar.args(["--extract", "--gzip", "--touch", "--no-same-owner"]);
        tar.arg("--file").arg(&self.0);
        run(tar.arg("--directory").arg(dir.path()));

        // The stores of these two releases have not recorded their directory, and need no step.
        if !self.is_of_release("format-7") && !self.is_of_release("format-8") {
            confirm_moves(dir.path());
        }
        Unpacked(dir)
    }
}

/// Confirms the move of each store below `dir`, as an operator does.
fn confirm_moves(dir: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            confirm_moves(&path);
        } else if path.ends_with("sync-marker") || path.ends_with("borrowed-sync-marker") {
            fs::write(dir.join("move-confirmed"), "").unwrap();
        }
    }
}

/// A temporary directory with the files of an [`Archive`].
pub struct Unpacked(TempDir);

impl Unpacked {
    /// Returns the directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Asserts that a description equals the one by the code that has written the archive.
    #[track_caller]
    pub fn assert_contents(&self, found: &str) {
        let expected = fs::read_to_string(self.path().join(CONTENTS_FILE)).unwrap();
        assert_same_contents(found, &expected);
    }
}
