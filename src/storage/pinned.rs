//! A reader of one state of the application's column families that borrows nothing.

use std::fmt;
use std::io::Write;
use std::ops::Deref;

use raft::eraftpb::SnapshotMetadata;

use super::{RaftMachineStorage, RaftStore};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;
use crate::format::rows::Encoder;
use crate::rows::ranges::IterateBounds;
use crate::rows::reader::{DatabaseReader, Row};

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
    /// A submitted write may be missing from it. For a snapshot or a linearizable read, use the
    /// [reader of the group](RaftMachineStorage::pinned_reader), which knows its applied index.
    pub fn pinned_reader(&self) -> PinnedReader {
        let reader = StoreWithReader::new(self.clone(), |store| store.database().pinned());
        PinnedReader(reader)
    }
}

/// A [`PinnedReader`] that knows the applied index of one group at its moment.
#[derive(Debug)]
pub struct PinnedGroup {
    reader: PinnedReader,
    applied: SnapshotMetadata,
}

/// # Reads on other threads
impl RaftMachineStorage {
    /// Returns a reader of the present rows [as this group sees them](Self::reader), together with
    /// its applied index.
    ///
    /// The reader sees each earlier write of the group, also a submitted one, and no later write.
    /// So if the group writes its rows and its applied index in one batch, the reader has the state
    /// at that index, on whichever thread it is made. The exception is the time between the write
    /// of a received snapshot and the end of its restore.
    ///
    /// The call waits for a blocking write of the group, but not for the sync of a submitted one.
    ///
    /// # Errors
    /// [`ErrorKind::GroupDestroyed`], [`ErrorKind::Failed`]: as for a write.
    /// [`ErrorKind::InvalidInput`]: the caller is a callback of the store.
    pub fn pinned_reader(&self) -> Result<PinnedGroup> {
        self.group.log.at_rest(|state| {
            let mut applied = SnapshotMetadata::default();
            applied.index = state.applied;
            applied.term = state.term(state.applied)?;
            applied.set_conf_state(state.conf_state.as_ref().into());

            let reader = PinnedReader(StoreWithReader::new(self.store.clone(), |store| {
                store.database().of_group(self.group_id()).pinned()
            }));
            Ok(PinnedGroup { reader, applied })
        })?
    }
}

impl PinnedGroup {
    /// Returns the applied index of the group at the moment of the reader.
    pub fn applied_index(&self) -> u64 {
        self.applied.index
    }

    /// Returns that index with its term and configuration, as
    /// [`stage_snapshot`](RaftMachineStorage::stage_snapshot) needs them for these rows.
    pub fn snapshot_metadata(&self) -> &SnapshotMetadata {
        &self.applied
    }

    /// Returns the reader without the index.
    pub fn into_reader(self) -> PinnedReader {
        self.reader
    }
}

impl Deref for PinnedGroup {
    type Target = PinnedReader;

    fn deref(&self) -> &PinnedReader {
        &self.reader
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
