//! Reads a whole store, with a progress bar.

use std::cell::OnceCell;
use std::path::Path;

use anyhow::{Context as _, Result};
use raft_rocks::tools::{Locked, View};
use tempfile::TempDir;

use crate::args::Common;
use crate::diagnosis::Diagnosis;
use crate::progress;
use crate::scan::{GroupScan, States};
use crate::supply::Supplies;

/// A store that is read through temporary copies of its WALs.
pub struct StoreReader {
    pub view: View,
    /// The directory of the copies. It is declared last, because the view must be dropped first.
    _scratch: TempDir,
}

impl StoreReader {
    /// Opens a store that no process has open.
    pub fn open(common: &Common, dir: &Path) -> Result<StoreReader> {
        StoreReader::with_scratch(common, |snapshots, scratch| {
            View::open(dir, snapshots, scratch)
        })
        .with_context(|| format!("reading {}", dir.display()))
    }

    /// Opens a store whose lock this process holds.
    pub fn locked(common: &Common, locked: &Locked) -> Result<StoreReader> {
        StoreReader::with_scratch(common, |snapshots, scratch| locked.view(snapshots, scratch))
    }

    fn with_scratch(
        common: &Common,
        open: impl FnOnce(Option<&Path>, &Path) -> raft_rocks::Result<View>,
    ) -> Result<StoreReader> {
        let scratch = common.create_scratch()?;
        Ok(StoreReader {
            view: open(common.snapshots.as_deref(), scratch.path())?,
            _scratch: scratch,
        })
    }

    /// Returns the ids of all groups, or none if RocksDB cannot list them. The diagnosis reports
    /// that.
    pub fn groups(&self) -> Vec<u64> {
        self.view.groups().unwrap_or_default()
    }

    /// Reads every record of every group, and diagnoses the store.
    pub fn diagnose(&self) -> Result<(Vec<GroupScan>, Diagnosis)> {
        let scans = self.scan()?;
        let diagnosis = Diagnosis::new(&self.view, &scans, &Supplies::new());
        Ok((scans, diagnosis))
    }

    /// Reads every record of every group.
    pub fn scan(&self) -> Result<Vec<GroupScan>> {
        if !self.view.is_readable() {
            return Ok(Vec::new());
        }

        let groups = self.groups();
        let mut entries: u64 = 0;
        for group in &groups {
            let expected = States::read(&self.view, *group)?.expected_entries();
            entries = entries.saturating_add(expected);
        }

        let bar = progress::entries(entries);
        let rows = OnceCell::new();
        let read = |group: &u64| GroupScan::read(&self.view, *group, &rows, |count| bar.inc(count));
        let scans = groups.iter().map(read).collect();
        bar.finish_and_clear();
        scans
    }
}
