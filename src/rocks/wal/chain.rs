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

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::WriteBatch;

use crate::error::{CorruptionKind, Error, Result};
use crate::format::keys;
use crate::rocks::families::Families;

/// The end of the write chain.
#[derive(Default)]
pub(in crate::rocks) struct WriteChain {
    /// The number of the last write, or 0 before the first. Only the open and the holder of the
    /// WAL's writer use it.
    last: AtomicU64,
}

impl WriteChain {
    /// Continues the chain from a stored link. The open calls this for each key of [`keys::LINKS`].
    ///
    /// # Errors
    /// [`CorruptionKind::Wal`]: the key is a second link, or no link at all.
    pub(in crate::rocks) fn resume_from(&self, key: &[u8]) -> Result<ControlFlow<()>> {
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

    /// Makes `batch` the next write of the chain.
    pub(super) fn extend(&self, families: &Families, batch: &mut WriteBatch) -> Result<()> {
        let family = families.handle(families.raft_family())?;
        let previous = self.last.fetch_add(1, Ordering::Relaxed);

        batch.delete_cf(&family, keys::link(previous));
        batch.put_cf(&family, keys::link(previous.wrapping_add(1)), []);
        Ok(())
    }
}
