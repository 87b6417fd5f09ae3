//! Stores to corrupt, and the tool to run on them.
#![allow(
    dead_code,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "each test uses some of the helpers, and tests may panic"
)]

pub mod corruption;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use raft_rocks::RaftStore;
use raft_rocks::raft::eraftpb::{ConfState, Entry, HardState};
use raft_rocks_testkit::{copy_dir, small_files};
use serde_json::Value;

// Some of the exit codes for closed stores.
pub const FAILED: i32 = 1;
pub const CORRUPT: i32 = 2;
pub const LOST: i32 = 3;
pub const IN_USE: i32 = 4;
pub const UNKNOWN_FORMAT: i32 = 5;

/// What the tool has printed, and its exit code.
pub struct Output {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Output {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|e| panic!("{e}: {self}"))
    }

    /// Returns the codes of all findings.
    pub fn codes(&self) -> Vec<String> {
        let findings = self.json()["findings"].as_array().unwrap().clone();
        findings
            .iter()
            .map(|finding| finding["code"].as_str().unwrap().to_owned())
            .collect()
    }
}

impl std::fmt::Display for Output {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "exit code {}\n{}\n{}",
            self.code, self.stdout, self.stderr
        )
    }
}

/// The time to wait for a lock. A child process of another test inherits locks between its fork and
/// its exec.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the tool, again if the store is in use.
pub fn ctl<I: AsRef<OsStr>>(args: impl IntoIterator<Item = I>) -> Output {
    let args: Vec<OsString> = args
        .into_iter()
        .map(|arg| arg.as_ref().to_owned())
        .collect();
    let start = Instant::now();
    loop {
        let output = ctl_once(&args);
        if output.code != IN_USE || start.elapsed() > LOCK_TIMEOUT {
            return output;
        }
    }
}

/// Runs the tool once.
pub fn ctl_once<I: AsRef<OsStr>>(args: impl IntoIterator<Item = I>) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-rocks-ctl"));
    let output = command.args(args).output().unwrap();
    Output {
        code: output.status.code().unwrap(),
        stdout: String::from_utf8(output.stdout).unwrap(),
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Runs the tool on a terminal of `script`, from util-linux. `line` has its arguments in the syntax
/// of a shell. Returns all that the terminal has received.
pub fn on_terminal(line: &str) -> String {
    let line = format!("'{}' {line}", env!("CARGO_BIN_EXE_raft-rocks-ctl"));
    let start = Instant::now();
    loop {
        let mut script = Command::new("script");
        script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
        let output = script.env("TERM", "xterm").output().unwrap();

        if output.status.code() != Some(IN_USE) || start.elapsed() > LOCK_TIMEOUT {
            assert!(output.status.success(), "{output:?}");
            return String::from_utf8(output.stdout).unwrap();
        }
    }
}

/// Opens a store, again if it is in use.
pub fn open(dir: &Path) -> RaftStore {
    let start = Instant::now();
    loop {
        match RaftStore::open_or_create(dir, small_files()) {
            Err(e) if e.is_retryable() && start.elapsed() < LOCK_TIMEOUT => thread::yield_now(),
            opened => return opened.unwrap(),
        }
    }
}

/// Runs a command on a store.
pub fn on(store: &Path, args: &[&str]) -> Output {
    let (command, options) = args.split_first().unwrap();
    let store = store.to_str().unwrap();
    ctl([command, store].into_iter().chain(options.iter().copied()))
}

pub fn entry(index: u64, term: u64, data: impl Into<Vec<u8>>) -> Entry {
    let mut entry = Entry::default();
    entry.index = index;
    entry.term = term;
    entry.data = data.into().into();
    entry
}

/// Returns entries of one term whose data names their index.
pub fn entries(range: Range<u64>, term: u64) -> Vec<Entry> {
    range
        .map(|index| entry(index, term, format!("entry {index} of term {term}")))
        .collect()
}

/// Reads a number from the environment.
pub fn from_env(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |value| value.parse().unwrap())
}

/// Returns entries of one term with `len` bytes each, which do not compress.
pub fn entries_of(range: Range<u64>, term: u64, len: usize) -> Vec<Entry> {
    let new_entry = |index| {
        let mut data = vec![0; len];
        fastrand::Rng::with_seed(index).fill(&mut data);
        entry(index, term, data)
    };
    range.map(new_entry).collect()
}

pub fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    let mut state = HardState::default();
    state.term = term;
    state.vote = vote;
    state.commit = commit;
    state
}

pub fn members() -> ConfState {
    ConfState::from((vec![1, 2, 3], Vec::new()))
}

/// Creates the store that all corruptions start from. Group 0 has the entries [11, 61), of term 1
/// up to 30 and term 3 after it, commit index 50, applied index 40 and a snapshot at 20 in a file;
/// group 7 has 5 entries. Entries up to 30 are in SST files, the others in the WAL.
pub fn make_store(dir: &Path) {
    let store = open(dir);
    let storage = store.group(0).unwrap();
    storage.initialize_with_conf_state(members()).unwrap();
    storage.append(&entries(1..31, 1)).unwrap();
    storage.set_hard_state(&hard_state(1, 1, 25)).unwrap();
    storage.set_applied(25).unwrap();
    storage
        .create_snapshot(20, &members(), &[7; 100_000])
        .unwrap();
    storage.compact(11).unwrap();

    let other = store.group(7).unwrap();
    other.initialize_with_conf_state(members()).unwrap();
    other.append(&entries(1..6, 1)).unwrap();
    other.set_hard_state(&hard_state(1, 3, 5)).unwrap();
    drop((storage, other));
    drop(store);

    let storage = open(dir).group(0).unwrap();
    for index in 31..61 {
        storage.append(&entries(index..index + 1, 3)).unwrap();
    }
    storage.set_hard_state(&hard_state(3, 2, 50)).unwrap();
    storage.set_applied(40).unwrap();
    storage.store().sync().unwrap();
}

pub fn largest_table(store: &Path) -> PathBuf {
    let tables = files(store, ".sst").into_iter();
    tables
        .max_by_key(|table| table.metadata().unwrap().len())
        .unwrap()
}

/// Returns the database files whose names end with `ending`, in order.
pub fn files(store: &Path, ending: &str) -> Vec<PathBuf> {
    let listing = fs::read_dir(store.join("db")).unwrap();
    let mut files: Vec<PathBuf> = listing.map(|file| file.unwrap().path()).collect();
    files.retain(|path| path.to_str().unwrap().ends_with(ending));
    files.sort();
    files
}

pub fn flip_bit(path: &Path, place: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[place] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

pub fn copy_store(from: &Path, to: &Path) {
    copy_dir(from, to).unwrap();
}

/// Returns every file and directory with its bytes and modification time.
pub fn fingerprint(dir: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let mut found = BTreeMap::new();
    let mut pending = vec![dir.to_path_buf()];
    while let Some(path) = pending.pop() {
        let metadata = fs::metadata(&path).unwrap();
        let name = path.strip_prefix(dir).unwrap().to_path_buf();
        let bytes = if metadata.is_dir() {
            pending.extend(
                fs::read_dir(&path)
                    .unwrap()
                    .map(|file| file.unwrap().path()),
            );
            Vec::new()
        } else {
            fs::read(&path).unwrap()
        };
        found.insert(name, (bytes, metadata.modified().unwrap()));
    }
    found
}

/// Returns the bytes of every file but locks and RocksDB's info log, which are never copied.
pub fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let is_left_out = |path: &Path| {
        let name = path.file_name().unwrap_or_default().to_str().unwrap();
        name == "lock" || name.starts_with("LOG") || name == "LOCK"
    };
    let all = fingerprint(dir).into_iter();
    let all = all.filter(|(path, _)| !is_left_out(path));
    all.map(|(path, (bytes, _))| (path, bytes)).collect()
}

/// The file that keeps a backup or an undo copy from opening.
pub const BACKUP_MARK: &str = "unrestored-backup";

/// Returns the [`contents`] of an undo copy without its [`BACKUP_MARK`], which must exist.
pub fn undo_contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = contents(dir);
    files.remove(Path::new(BACKUP_MARK)).unwrap();
    files
}

/// Writes 100 KB to the column family `rows`.
pub fn write_large_row(store: &RaftStore) {
    let storage = store.group(0).unwrap();
    // Distinct numbers keep the row large despite compression.
    let value = Vec::from_iter((0..50_000_u16).flat_map(u16::to_be_bytes));
    storage.batch().put("rows", "key", value).write().unwrap();
}
