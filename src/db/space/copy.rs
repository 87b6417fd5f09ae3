//! The disk space of a running compaction of the application's families.
//!
//! A compaction *copies* its live data before it deletes its inputs. The store reserves the space
//! of that output, so that no other write takes it meanwhile.

use super::disk::Reservation;
use super::rule::COMPACTION_BYTES_MAX;
use crate::db::rocks::families::Families;
use crate::files::free_space::free_bytes;
use crate::files::listing::files_len;

/// The output of the compactions that run or may begin.
///
/// Invariant: each byte of the output counts once, first as reserved and then as used disk space.
pub(crate) struct ApplicationCopy {
    /// The most that RocksDB's automatic compactions can write: the size of all these families.
    pub automatic_bytes: u64,
    /// The output of the running rewrite. RocksDB does not compact the same files meanwhile.
    pub rewrite_bytes: u64,
    reservation: Reservation,
}

impl ApplicationCopy {
    pub(crate) fn new(reservation: Reservation) -> Self {
        ApplicationCopy {
            automatic_bytes: 0,
            rewrite_bytes: 0,
            reservation,
        }
    }

    /// Returns the size of the output, whether it is written or not. The two kinds of compactions
    /// never copy the same files at once, so only the larger one counts.
    pub(crate) fn bytes(&self) -> u64 {
        self.automatic_bytes.max(self.rewrite_bytes)
    }

    /// Resizes the reservation to the part of the output that is not written yet. While space is
    /// plentiful, reserves the whole output instead.
    pub(crate) fn update(&mut self, families: &Families) {
        // `unwritten_bytes` has to list a directory, so call it only if space is short.
        if self.bytes() > 0 && free_bytes(families.path()) < 2 * COMPACTION_BYTES_MAX {
            self.reservation.resize(self.unwritten_bytes(families));
        } else {
            self.reservation.resize(self.bytes());
        }
    }

    /// Returns the part of the output that is not on the disk yet.
    fn unwritten_bytes(&self, families: &Families) -> u64 {
        self.bytes().saturating_sub(unfinished_sst_bytes(families))
    }
}

/// Estimates the output that running compactions have written so far: the size of the SST files on
/// the disk that are neither a part of the database nor obsolete. Returns 0 if that is unknown.
///
/// These include the output of a flush, and inputs that RocksDB is just deleting. Taking them for
/// written output is harmless: the flush has a separate reservation, and the space of the inputs is
/// about to become free.
fn unfinished_sst_bytes(families: &Families) -> u64 {
    // Read the sizes in the order of a file's life, so that none is missed while it advances.
    let all_bytes = files_len(families.path(), "sst").unwrap_or(0);
    let database_bytes = families.store_sst_bytes() + families.application_sst_bytes();

    // Until a compaction ends, RocksDB 11.8 deletes no file that is newer than its start, not even
    // a dropped segment (`VersionSet::GetObsoleteFiles`). Such obsolete files can be large, and
    // must not count as output.
    let Ok(Some(obsolete_bytes)) = families
        .rocks
        .property_int_value("rocksdb.obsolete-sst-files-size")
    else {
        return 0;
    };
    all_bytes.saturating_sub(database_bytes + obsolete_bytes)
}

#[cfg(test)]
mod tests {
    use crate::config::StoreOptions;
    use crate::db::open::apply::open_or_create;

    /// A file of 300 bytes stands for the output so far. The flushed SST file must not count.
    #[test]
    fn written_output_is_no_longer_reserved() {
        let dir = tempfile::tempdir().unwrap();
        let db =
            open_or_create(dir.path(), &StoreOptions::default().with_reserve_bytes(0)).unwrap();
        db.seal().unwrap();
        let mut copy = db.subsystems().space.for_application.lock();
        copy.automatic_bytes = 1000;
        copy.rewrite_bytes = 800;

        std::fs::write(db.families().path().join("999999.sst"), [0; 300]).unwrap();

        assert_eq!(copy.unwritten_bytes(db.families()), 700);
    }

    /// RocksDB merges two SST files, and has to keep them as it would during a long compaction.
    ///
    /// Regression: such files counted as the output of that compaction, which then lacked space.
    #[test]
    fn obsolete_files_are_no_output() {
        let dir = tempfile::tempdir().unwrap();
        let db =
            open_or_create(dir.path(), &StoreOptions::default().with_reserve_bytes(0)).unwrap();
        let rocks = db.rocks();
        rocks.disable_file_deletions().unwrap();
        for value in ["old", "new"] {
            rocks.put("key", value).unwrap();
            db.seal().unwrap();
        }

        rocks.compact_range(None::<&[u8]>, None::<&[u8]>);

        assert_eq!(super::unfinished_sst_bytes(db.families()), 0);
    }
}
