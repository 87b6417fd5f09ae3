//! Long logs, written once and copied for each measurement.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use raft_rocks_bench::disk;
use tempfile::TempDir;

use crate::child::{BATCH, ENTRY_BYTES};
use crate::contenders::{self, Contender, Setup, Store, System};
use crate::entries::{Noise, Source};
use crate::settings::Settings;

/// How the writer of a log has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    Closed,
    /// The writer was dropped, which leaves the files as a kill does: the last writes are in the
    /// WAL.
    Killed,
}

/// The written logs by contender and length.
pub struct Logs {
    dir: PathBuf,
    file_bytes: u64,
    noise: Noise,
    written: BTreeMap<(Store, u64, End), TempDir>,
}

impl Logs {
    pub fn new(settings: &Settings, noise: &Noise) -> Self {
        Logs {
            dir: settings.dir.clone(),
            file_bytes: settings.file_bytes,
            noise: noise.clone(),
            written: BTreeMap::new(),
        }
    }

    /// Creates an empty directory on the disk.
    pub fn empty(&self) -> Result<TempDir> {
        new_dir(&self.dir)
    }

    /// Copies an applied log of `entries` entries, and writes it first if necessary.
    pub fn copy(&mut self, system: System, entries: u64, end: End) -> Result<TempDir> {
        let store = system.store();
        let key = (store, entries, end);
        if !self.written.contains_key(&key) {
            let dir = self.write(store, entries, end)?;
            self.written.insert(key, dir);
        }

        let written = self.written.get(&key);
        let copied = self.empty()?;
        copy(written.context("unknown log")?.path(), copied.path())?;
        disk::sync_all(copied.path())?;
        Ok(copied)
    }

    /// Opens a copied log.
    pub fn open(&self, system: System, dir: &Path) -> Result<Arc<dyn Contender>> {
        let store = system.store();
        contenders::open(store, dir, self.setup())
    }

    fn write(&self, store: Store, entries: u64, end: End) -> Result<TempDir> {
        let dir = self.empty()?;
        let contender = contenders::open(store, dir.path(), self.setup().unsynced())?;

        let mut source = Source::new(self.noise.clone(), 0);
        let mut batch = Vec::new();
        while source.last_index() < entries {
            let count = (entries - source.last_index()).min(BATCH as u64);
            source.fill(&mut batch, count as usize, ENTRY_BYTES);
            contender.append(0, &mut batch, None)?;
        }

        contender.set_applied(0, entries)?;
        if end == End::Closed {
            contender.close()?;
        }
        Ok(dir)
    }

    fn setup(&self) -> Setup {
        Setup {
            groups: 1,
            synced: true,
            // Preallocation would be part of the measured open.
            prefill: false,
            file_bytes: self.file_bytes,
            ..Setup::default()
        }
    }
}

/// Creates an empty directory; the drop removes it.
pub fn new_dir(parent: &Path) -> Result<TempDir> {
    let dir = TempDir::with_prefix_in("raft-rocks-bench-", parent);
    dir.with_context(|| format!("creating a directory in {}", parent.display()))
}

/// Copies a directory, with hard links for the large files that are never written again.
fn copy(from: &Path, to: &Path) -> Result<()> {
    let files: Vec<_> = fs::read_dir(from)?.collect::<Result<_, _>>()?;
    let is_log = |name: &OsString| Path::new(name).extension() == Some(OsStr::new("raftlog"));
    let names = files.iter().map(fs::DirEntry::file_name);
    let newest_log = names.filter(is_log).max();

    for file in files {
        let name = file.file_name();
        let path = file.path();
        let target = to.join(&name);
        // RocksDB never changes an SST file, and raft-engine appends only to its newest file.
        let is_final = path.extension() == Some(OsStr::new("sst"))
            || (is_log(&name) && newest_log.as_ref() != Some(&name));

        if file.file_type()?.is_dir() {
            fs::create_dir(&target)?;
            copy(&path, &target)?;
        } else if is_final || name == "reserve" {
            fs::hard_link(path, target)?;
        } else {
            fs::copy(path, target)?;
        }
    }
    Ok(())
}
