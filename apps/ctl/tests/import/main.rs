//! Imports from each source. The random tests compare the new store with a model, because the
//! source's own library may return wrong data.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

#[path = "../common/mod.rs"]
mod common;
mod engine;
mod json;
mod model;
mod recipe;
mod storage;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Instant;

use common::{FAILED, IN_USE, Output, ctl, ctl_once, entry, fingerprint, on, open};
use raft_rocks::raft::eraftpb::{Entry, EntryType};
use tempfile::TempDir;

const ENTRIES: u64 = 25_000;
const SEED: u64 = 7;

/// Returns entries of all types with random data, some with a context.
fn random_entries(range: Range<u64>) -> Vec<Entry> {
    let mut random = fastrand::Rng::with_seed(SEED);
    let mut term = 1;
    range
        .map(|index| {
            term += u64::from(random.u8(..) == 0);
            let len = random.usize(..40);
            let data: Vec<u8> = (0..len).map(|_| random.u8(..)).collect();
            let mut entry = entry(index, term, data);
            if random.u8(..10) == 0 {
                entry.context = b"context".to_vec().into();
                entry.set_entry_type(EntryType::EntryConfChangeV2);
            }
            entry
        })
        .collect()
}

struct Places {
    _dirs: [TempDir; 2],
    source: PathBuf,
    store: PathBuf,
}

impl Places {
    fn new() -> Places {
        Places::with_source_in(tempfile::tempdir().unwrap())
    }

    fn in_memory() -> Places {
        Places::with_source_in(raft_rocks_testkit::scratch().unwrap())
    }

    fn with_source_in(dir: TempDir) -> Places {
        let other = tempfile::tempdir().unwrap();
        Places {
            source: dir.path().join("source"),
            store: other.path().join("store"),
            _dirs: [dir, other],
        }
    }

    fn command(&self, layout: &str, options: &str) -> Vec<String> {
        let source = self.source.display();
        let store = self.store.display();
        words(&format!("import {layout} {source} {store} {options}"))
    }

    /// Imports into a new store. The source must stay as it is, and a refusal must leave no store.
    fn import(&self, layout: &str, options: &str) -> Output {
        if self.store.exists() {
            fs::remove_dir_all(&self.store).unwrap();
        }
        let state = || self.source.exists().then(|| fingerprint(&self.source));
        let before = state();
        let mut output = ctl(self.command(layout, options));
        assert!(state() == before, "the import has changed the source");
        assert!(!output.stderr.contains("panicked"), "{output}");
        assert_eq!(self.store.exists(), output.code == 0, "{output}");
        assert!(!self.store.with_extension("raft-rocks-partial").exists());
        for path in [&self.source, &self.store] {
            output.stderr = output
                .stderr
                .replace(path.parent().unwrap().to_str().unwrap(), "DIR");
        }
        output
    }

    /// Runs an import that succeeds, and returns its messages.
    fn imported(&self, layout: &str, options: &str) -> String {
        let output = self.import(layout, options);
        assert_eq!(output.code, 0, "{output}");
        output.stderr
    }

    /// Runs an import that fails, and returns its first line on stderr.
    fn refusal(&self, layout: &str, options: &str) -> String {
        let output = self.import(layout, options);
        assert_eq!(output.code, FAILED, "{output}");
        output.stderr.lines().next().unwrap().to_owned() + "\n"
    }

    /// Asserts that the import refuses an open source. This function does not read the source:
    /// closing its file `LOCK` would release the lock of RocksDB.
    fn assert_in_use(&self, layout: &str, options: &str) {
        let output = ctl_once(self.command(layout, options));
        assert_eq!(output.code, IN_USE, "{output}");
        assert!(output.stderr.contains("stop the node first"), "{output}");
        assert!(!self.store.exists());
    }

    /// Imports a corrupt source. It must be refused or right, unless the options allow a loss and
    /// the messages report another one than for the sound source.
    fn import_corrupt(
        &self,
        layout: &str,
        options: &str,
        sound: &str,
        assert_right: impl Fn(),
    ) -> &'static str {
        let output = self.import(layout, options);
        let allows_loss =
            options.contains("--accept-torn-tail") || options.contains("--skip-purged-files");
        match output.code {
            0 if allows_loss && output.stderr != sound => "corruption reported",
            0 => {
                assert_right();
                "corruption without effect"
            }
            code => {
                assert_eq!(code, FAILED, "{output}");
                "corruption refused"
            }
        }
    }
}

fn words(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// Repeats the open of a source, whose lock a child process may hold between its fork and its exec.
fn retry<T, E: std::fmt::Debug>(open: impl Fn() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match open() {
            Err(_) if start.elapsed() < common::LOCK_TIMEOUT => std::thread::yield_now(),
            opened => return opened.unwrap(),
        }
    }
}

/// Drops an open source, and leaves its files as they were before.
fn kill<T>(dir: &Path, source: T) {
    let copy = dir.with_extension("killed");
    common::copy_store(dir, &copy);
    drop(source);
    fs::remove_dir_all(dir).unwrap();
    fs::rename(copy, dir).unwrap();
}

fn assert_imported(store: &Path, group: u64, expected: &[Entry]) {
    assert_eq!(on(store, &["verify"]).code, 0);
    let store = open(store);
    let storage = store.group(group).unwrap();
    let first = expected[0].index;
    assert_eq!(storage.log_range(), first..first + expected.len() as u64);
    assert_eq!(
        storage.read_entries(storage.log_range(), None).unwrap(),
        expected
    );
}
