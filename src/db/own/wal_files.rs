//! The files of the WAL in a store's own database.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::FairMutex;

use super::length::WalLength;
use super::notes::SyncNotes;
use crate::db::rocks::families::{Families, min_wal_number};
use crate::db::wal::keeper::WalKeeper;
use crate::files::presence::Presence;
use crate::files::sync_marker::SyncMarker;
use crate::rocksdb_files::wals;

/// The state of a WAL whose files belong to the store. Its positions are RocksDB's sequence
/// numbers.
pub(crate) struct WalFiles {
    families: Arc<Families>,
    pub dir: PathBuf,
    pub marker: SyncMarker,
    pub notes: SyncNotes,
    /// The lock is fair, because each sync may write zeros under it while a write waits.
    pub length: FairMutex<WalLength>,
    /// Remembers the newest file.
    presence: Presence,
}

impl WalFiles {
    pub(crate) fn new(
        families: &Arc<Families>,
        dir: &Path,
        marker: SyncMarker,
        length: WalLength,
    ) -> Self {
        let files = WalFiles {
            families: Arc::clone(families),
            dir: dir.to_owned(),
            notes: SyncNotes::new(marker.last().note_key()),
            marker,
            length: length.into(),
            presence: Presence::default(),
        };

        // This first call records the inode of the newest WAL, so that later calls notice if the
        // file is replaced.
        files.detect_lost_wal();
        files
    }

    pub(crate) fn has_unsynced_writes(&self) -> bool {
        self.marker.last().sequence < self.families.rocks.latest_sequence_number()
    }
}

impl WalKeeper for WalFiles {
    fn begin_sync(&self) -> u64 {
        // This may append zeros to the WAL, which make the following syncs faster.
        self.length.lock().prepare_sync(&self.dir);
        self.families.rocks.latest_sequence_number()
    }

    fn end_sync(&self, position: u64) {
        self.notes.record_sync(position);
    }

    fn marker(&self) -> Option<&SyncMarker> {
        Some(&self.marker)
    }

    fn dir(&self) -> Option<&Path> {
        Some(&self.dir)
    }

    /// Returns a name for the error message if the WAL is lost: either all its live files are
    /// missing, as after a cleanup of `*.log`, or a copy has replaced the newest file since the
    /// last call. Remembers the newest file for the next call. A check that fails returns `None`.
    fn detect_lost_wal(&self) -> Option<String> {
        let dir = &self.dir;
        let first_live_number = min_wal_number(&self.families.rocks).ok()?;

        if let Some((newest_number, newest_path)) = wals::list(dir).ok()?.pop() {
            if self.presence.is_replaced(&newest_path) {
                return Some(newest_path.display().to_string());
            }
            if newest_number >= first_live_number {
                return None;
            }
        }

        // The listing has no live WAL, but it may have raced with RocksDB deleting or recycling
        // one. RocksDB raises the number of the first live WAL beforehand, so an unchanged number
        // rules that race out.
        if min_wal_number(&self.families.rocks).ok()? != first_live_number {
            return None;
        }
        Some(format!("the WAL in {}", dir.display()))
    }
}
