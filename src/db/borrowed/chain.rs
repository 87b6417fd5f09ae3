//! The *write chain*, which reveals a gap between two WALs of a borrowed database.
//!
//! RocksDB starts a new WAL without a sync of the old one, and in a borrowed database the store
//! cannot act before that. A power cut can then lose the end of the old WAL and keep records of the
//! new one. RocksDB recovers them without an error, so an applied index could survive the rows of
//! an earlier command.
//!
//! Each write of the store therefore puts a key with its number, a *link*, and deletes the link of
//! the write before it. An intact family has one link. A lost write leaves its predecessor's link
//! in place, so a later write that survives makes it two.
//!
//! The loss of the last writes leaves one link. The sync marker reveals that loss, because it has
//! the number of the last synced write.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use rocksdb::WriteBatch;

use super::claim;
use crate::db::rocks::families::Families;
use crate::db::wal::keeper::WalKeeper;
use crate::error::{CorruptionKind, Error, PoisonCause, Result};
use crate::files::sync_marker::SyncMarker;
use crate::format::keys;

/// The end of the write chain.
pub(crate) struct WriteChain {
    families: Arc<Families>,
    /// The number of the last write that RocksDB has accepted, or 0 before the first. Only the open
    /// and the holder of the WAL's writer change it.
    last: AtomicU64,
    /// Unset during the open, in a read-only database, and if the disk had no space for the file.
    marker: OnceLock<SyncMarker>,
}

impl WriteChain {
    pub(crate) fn new(families: &Arc<Families>) -> Self {
        WriteChain {
            families: Arc::clone(families),
            last: AtomicU64::new(0),
            marker: OnceLock::new(),
        }
    }

    /// Makes all later syncs advance `marker`. Only the first call has an effect.
    pub(crate) fn start_marker(&self, marker: SyncMarker) {
        self.marker.get_or_init(|| marker);
    }

    /// Continues the chain from a stored link. The open calls this for each key of [`keys::LINKS`].
    ///
    /// # Errors
    /// [`CorruptionKind::Wal`]: the key is a second link, or no link at all.
    pub(crate) fn resume_from(&self, key: &[u8]) -> Result<ControlFlow<()>> {
        let corrupt = |expected: String, found: String| {
            Error::corruption(CorruptionKind::Wal, keys::display(key), expected, found)
        };
        let Some(number) = keys::parse_link(key) else {
            return Err(corrupt("the number of a write".into(), "none".into()));
        };

        let earlier = self.last.swap(number, Ordering::Relaxed);
        if earlier != 0 {
            let expected = format!("all writes up to number {number}");
            let found = format!("a gap after number {earlier}, as a power cut can leave it");
            return Err(corrupt(expected, found));
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Returns the number of the last write. A sync that begins after this call covers that write.
    pub(crate) fn written(&self) -> u64 {
        self.last.load(Ordering::Acquire)
    }

    /// Makes `batch` the next write of the chain. Call [`Self::advance`] once it is written.
    pub(crate) fn extend(&self, batch: &mut WriteBatch) -> Result<()> {
        let family = self.families.handle(self.families.raft_family())?;
        let previous = self.written();

        batch.delete_cf(&family, keys::link(previous));
        batch.put_cf(&family, keys::link(previous.wrapping_add(1)), []);
        Ok(())
    }

    /// Counts the write of the last [`Self::extend`], which has reached the kernel. Counting it
    /// earlier would let a concurrent sync record a write that it has not covered.
    pub(crate) fn advance(&self) {
        self.last.fetch_add(1, Ordering::Release);
    }
}

impl WalKeeper for WriteChain {
    fn begin_sync(&self) -> u64 {
        self.written()
    }

    fn marker(&self) -> Option<&SyncMarker> {
        self.marker.get()
    }

    fn on_poison(&self, cause: PoisonCause) {
        // The database outlives this store. Refuse to open another store in it until it is closed,
        // because that store would trust the unsynced writes.
        claim::bar(&self.families.rocks, cause);
    }
}
