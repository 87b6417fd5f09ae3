//! A reader of one state of the application's column families that borrows nothing.

use std::fmt;
use std::io::Write;

use super::RaftStore;
use crate::error::Result;
use crate::format::rows::Encoder;
use crate::rocks::db::reader::{DatabaseReader, Row};
use crate::rocks::records::application::IterateBounds;

self_cell::self_cell!(
    struct StoreWithReader {
        owner: RaftStore,
        #[covariant]
        dependent: DatabaseReader,
    }
);

/// Reads the application's column families as they were at [`RaftStore::pinned_reader`].
///
/// The reader is `Send` and `Sync`, so a long scan can run on another thread. Like a handle, it
/// keeps its store open. RocksDB keeps replaced rows on disk until the reader is dropped.
pub struct PinnedReader(StoreWithReader);

/// # Reads on other threads
impl RaftStore {
    /// Returns a reader of the present state that another thread can own.
    ///
    /// For a snapshot or a linearizable read, call this on the thread that applies the entries.
    pub fn pinned_reader(&self) -> PinnedReader {
        let reader = StoreWithReader::new(self.clone(), |store| store.database().pinned());
        PinnedReader(reader)
    }
}

impl PinnedReader {
    /// Returns the value of `key`.
    ///
    /// # Errors
    /// As [`DatabaseReader::get`].
    pub fn get(&self, family: &str, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        self.reader().get(family, key)
    }

    /// Returns the rows whose keys are in `range`, in the order of their keys.
    ///
    /// # Errors
    /// As [`DatabaseReader::scan`].
    pub fn scan(
        &self,
        family: &str,
        range: impl IterateBounds,
    ) -> Result<impl Iterator<Item = Result<Row>>> {
        self.reader().scan(family, range)
    }

    /// Returns the same rows as [`scan`](Self::scan), from the last key to the first.
    ///
    /// # Errors
    /// As `scan`.
    pub fn scan_reverse(
        &self,
        family: &str,
        range: impl IterateBounds,
    ) -> Result<impl Iterator<Item = Result<Row>>> {
        self.reader().scan_reverse(family, range)
    }

    /// Writes all rows of these column families to `out`, for
    /// [`OwnedFamilies::import`](crate::OwnedFamilies::import). Equal rows give equal bytes, in
    /// whatever order the families are named.
    ///
    /// The export is compressed, but has no checksum. Pass a
    /// [`SnapshotWriter`](crate::SnapshotWriter), which adds checksums and a buffer.
    ///
    /// # Errors
    /// As [`scan`](Self::scan). The error of a `SnapshotWriter`, or
    /// [`ErrorKind::Io`](crate::ErrorKind::Io) for that of another writer. After an error, `out`
    /// may have a part of the export.
    pub fn export(&self, families: &[impl AsRef<str>], mut out: impl Write) -> Result<()> {
        // Leave out the empty families, so that a member that does not know them yet can import.
        let mut nonempty_families = Vec::new();
        for family in families {
            let family = family.as_ref();
            if self.scan(family, ..)?.next().transpose()?.is_some() {
                nonempty_families.push(family);
            }
        }
        nonempty_families.sort_unstable();
        nonempty_families.dedup();

        let mut encoder = Encoder::begin(&mut out, &nonempty_families)?;
        for family in nonempty_families {
            self.reader()
                .visit_rows(family, |key, value| encoder.add_row(key, value))?;
            encoder.end_family()?;
        }
        encoder.finish()
    }

    fn reader(&self) -> &DatabaseReader<'_> {
        self.0.borrow_dependent()
    }
}

impl fmt::Debug for PinnedReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PinnedReader").field(self.reader()).finish()
    }
}
