//! The directory of a node, and the part of it that a power cut leaves.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use fastrand::Rng;
use raft_rocks::RaftStore;
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::common::{copy_live, sync_marker_file, wal_files};

pub struct Disk {
    dir: TempDir,
    /// The content of the sync marker, which changes with each sync.
    marker: Vec<u8>,
    /// The newest WAL at the last sync, and its length then.
    synced: (PathBuf, u64),
}

impl Disk {
    pub fn new() -> Disk {
        Disk {
            dir: scratch().unwrap(),
            marker: Vec::new(),
            synced: Default::default(),
        }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Notes a new sync. Call it after each call of the store, before the WAL grows again.
    pub fn observe(&mut self) {
        let marker = fs::read(sync_marker_file(self.path())).unwrap();
        let wal = wal_files(self.path()).pop().unwrap();
        if marker != self.marker || wal != self.synced.0 {
            // If the WAL was replaced just now, all of it is in an SST file.
            let len = wal.metadata().map_or(u64::MAX, |file| file.len());
            self.marker = marker;
            self.synced = (wal, len);
        }
    }

    /// Closes `store`, which must be its last handle, and leaves the files as a power cut would.
    /// Returns the number of lost bytes.
    pub fn cut_power(&mut self, store: RaftStore, rng: &mut Rng) -> u64 {
        let image = scratch().unwrap();
        copy_live(&store, self.path(), image.path());
        // The store also syncs in the background, so only now are all syncs in the image known.
        self.observe();
        store.close().unwrap();
        raft_rocks_testkit::roll_back(self.path(), image.path()).unwrap();

        // One draw in any case, so that the length of a record cannot change the rest of the run.
        let mut rng = rng.fork();
        let (wal, synced) = &self.synced;
        let is_newest = wal_files(self.path()).last() == Some(wal);
        let len = wal.metadata().map_or(0, |file| file.len());
        if !is_newest || len <= *synced {
            return 0;
        }

        let kept = if rng.bool() {
            *synced
        } else {
            rng.u64(*synced..=len)
        };
        let file = File::options().write(true).open(wal).unwrap();
        file.set_len(kept).unwrap();
        len - kept
    }
}
