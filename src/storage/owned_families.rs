//! Column families that belong to one group.
//!
//! A *row* is a key and its value in a column family of the application. If a group keeps its state
//! as rows, a received snapshot has to replace them all, so nothing else may live in these
//! families. The claim enforces that, and a single writer also makes two shortcuts safe: scans skip
//! known runs of tombstones, and [`ranges`] turns short deleted ranges into single deletions.
//!
//! With [`sharing`], the same holds for the keys of a family that have the group's prefix.

mod import;
mod ranges;
mod sharing;
pub(super) mod sharing_record;

use std::fmt;
use std::sync::Arc;

use parking_lot::FairMutex;

use self::sharing_record::SharingRecord;
use super::{Batch, RaftMachineStorage, StoreInner};
use crate::commit::demand::SyncNeed;
use crate::db::Db;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::rows::changes::SHORTEST_OPEN_END;
use crate::rows::empty_ranges::{EmptyRangeCache, EmptyRanges};
use crate::rows::owners::ClaimedPart;
use crate::rows::prefix::Prefix;
use crate::rows::reader::DatabaseReader;

/// The bytes that an SST file adds to a row: sequence number, lengths, filter and index.
const SST_ROW_OVERHEAD_BYTES: u64 = 16;

/// The column families that hold the state of one group, from
/// [`claim_families`](RaftMachineStorage::claim_families), or the group's part of them, from
/// [`claim_prefix`](RaftMachineStorage::claim_prefix).
///
/// Only this value can change their rows, and it can replace them all by an
/// [export](crate::PinnedReader::export) of another member. Like a handle, it keeps its store open.
///
/// ```
/// # use raft_rocks::{RaftMachineStorage, StoreOptions};
/// # let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
/// let options = StoreOptions::default().with_column_families(["data"]);
/// let leader = RaftMachineStorage::create(&dirs[0], options.clone())?;
/// let follower = RaftMachineStorage::create(&dirs[1], options)?;
///
/// let rows = leader.claim_families(&["data"])?;
/// rows.write(leader.batch().put("data", "colour", "blue"))?;
///
/// // A real node exports to `stage_snapshot`, and imports from `open_snapshot`.
/// let mut export = Vec::new();
/// leader.store().pinned_reader().export(rows.names(), &mut export)?;
///
/// let copy = follower.claim_families(&["data"])?;
/// copy.import(export.as_slice())?;
/// assert_eq!(copy.reader().get("data", "colour")?, Some(b"blue".to_vec()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Invariants:
/// 1. No row of a store has two owners, because an import deletes all rows of its owner.
/// 2. While this value exists, only [`write`](Self::write) changes the rows. Any other write was in
///    RocksDB before the claim returned, or is refused.
/// 3. A scan skips only keys without a row. A write therefore keeps the cache of such keys locked
///    until RocksDB has the write, or the group's readers wait for it.
pub struct OwnedFamilies {
    storage: RaftMachineStorage,
    /// Sorted, and without repetitions.
    names: Vec<String>,
    part: ClaimedPart,
    empty_ranges: EmptyRangeCache,
    /// Serializes the writes, because each reads the keys of the ranges that it deletes. It holds
    /// the record that has to accompany the next rows, if the group lacks it.
    writer: FairMutex<Option<SharingRecord>>,
}

/// # Column families of a group
impl RaftMachineStorage {
    /// Makes the result the only writer of these
    /// [column families](crate::StoreOptions::column_families), until it is dropped.
    ///
    /// The call waits for the writes in progress, so it returns families whose rows are at rest.
    /// The store does not record the claim: after an open, each group claims its families again.
    ///
    /// # Errors
    /// Nothing was claimed after these errors:
    /// - [`ErrorKind::InvalidInput`]: `names` is empty, a family is not one of the application's,
    ///   a family already has an owner or is [shared](Self::claim_prefix), or this group already
    ///   owns families. After [`open_with_db`](crate::RaftStore::open_with_db), no family can be
    ///   claimed.
    /// - [`ErrorKind::GroupDestroyed`], [`ErrorKind::Failed`]: as for [`Batch::write`].
    pub fn claim_families(&self, names: &[&str]) -> Result<OwnedFamilies> {
        let (families, _unshared) = self.claim(names, ClaimedPart::Whole)?;
        Ok(families)
    }

    /// Claims a part of these families. Also returns those that are not shared, whose rows are at
    /// rest now.
    fn claim(&self, names: &[&str], part: ClaimedPart) -> Result<(OwnedFamilies, Vec<String>)> {
        let store = &self.store.inner;
        store.commits.check_thread()?;
        self.group.log.check_writable()?;
        check_claimable(&store.db, names)?;

        let mut names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
        names.sort_unstable();
        names.dedup();

        let owners = &store.db.owners;
        let unshared = owners.claim(self.group_id(), &names, part)?;
        let families = OwnedFamilies {
            storage: self.clone(),
            empty_ranges: EmptyRangeCache::new(&names),
            writer: FairMutex::default(),
            names,
            part,
        };

        // Let the writes finish that were accepted before the claim (invariant 2). A shared family
        // has accepted none. After an error, the drop of `families` releases the claim.
        if !unshared.is_empty() {
            store.wait_for_encoded_writes()?;
        }
        Ok((families, unshared))
    }
}

fn check_claimable(db: &Db, names: &[&str]) -> Result<()> {
    if names.is_empty() {
        let reason = "there is no column family; name at least one";
        return Err(Error::invalid("families", reason));
    }

    for name in names {
        if !db.families().of_application().any(|known| known == name) {
            let reason = format!(
                "the column family {name:?} is none of the application; pass it in \
                 StoreOptions::column_families, and do not use open_with_db"
            );
            return Err(Error::invalid("families", reason));
        }
    }
    Ok(())
}

/// # Reads and writes
impl OwnedFamilies {
    /// Returns the names of the families, sorted.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns whether the group owns only [its prefix](RaftMachineStorage::claim_prefix).
    pub fn is_shared(&self) -> bool {
        self.part == ClaimedPart::Prefix
    }

    /// Returns a [reader of the group](RaftMachineStorage::reader) whose scans of these families
    /// skip the deleted keys that an earlier scan has passed. A queue that scans for its first row
    /// thus needs no cursor.
    ///
    /// A scan may see some of the writes that follow its start. For a consistent view next to
    /// writes, use [`pinned`](DatabaseReader::pinned).
    pub fn reader(&self) -> DatabaseReader<'_> {
        self.storage.reader().with_cache(&self.empty_ranges)
    }

    /// Writes a batch of the owning group as [`Batch::write_unsynced`] does, and lets it change
    /// these families. Put the applied index into the same batch.
    ///
    /// A deleted range with fewer than 256 rows becomes a deletion of each, which later reads pass
    /// more cheaply. For that, the range has to precede the batch's puts to its family.
    ///
    /// # Errors
    /// As `write_unsynced`. [`ErrorKind::InvalidInput`]: the batch is of another group; nothing was
    /// written.
    pub fn write(&self, mut batch: Batch<'_>) -> Result<()> {
        if !Arc::ptr_eq(batch.log(), &self.storage.group.log) {
            let reason = "it is of another group; take it from the group that owns the families";
            return Err(Error::invalid("batch", reason));
        }

        // A callback of the store would wait here for a writer that waits for the callback.
        self.storage.store.inner.commits.check_thread()?;
        let mut missing_record = self.writer.lock();

        let has_rows = !batch.rare_parts().application.is_empty();
        if has_rows && let Some(record) = &*missing_record {
            batch = record.add_to(batch);
        }

        let parts = batch.rare_parts();
        parts.family_owner = Some(self.storage.group_id());
        if let Some(prefix) = self.prefix() {
            for row in &mut parts.application {
                if self.names.contains(&row.family) {
                    prefix.add_to(&mut row.change);
                }
            }
        }

        let mut locked_caches = Vec::new();
        for (family, cache) in self.empty_ranges.iter() {
            let changes = &mut parts.application;
            let emptied_ranges = ranges::expand_short_ranges(&self.reader(), family, changes);

            let mut cache = cache.lock();
            ranges::update_cache(&mut cache, family, emptied_ranges, changes);
            locked_caches.push(cache);
        }

        let result = batch.write_unsynced();
        if result.is_err() {
            // The caches have the deleted ranges as empty, although their rows remain.
            for mut cache in locked_caches {
                *cache = EmptyRanges::default();
            }
        } else if has_rows {
            *missing_record = None;
        }
        result
    }

    fn prefix(&self) -> Option<Prefix> {
        match self.part {
            ClaimedPart::Whole => None,
            ClaimedPart::Prefix => Some(Prefix::of(self.storage.group_id())),
        }
    }

    fn db(&self) -> &Db {
        &self.storage.store.inner.db
    }
}

/// # Sizes
impl OwnedFamilies {
    /// Returns the bytes of the families' SST files and memtables, including replaced rows.
    ///
    /// For a prefix, it estimates the group's part of the SST files. The newest rows do not count,
    /// because RocksDB does not tell whose they are in a memtable.
    pub fn bytes(&self) -> u64 {
        self.names.iter().map(|name| self.bytes_in(name)).sum()
    }

    fn bytes_in(&self, family: &str) -> u64 {
        let Some(prefix) = self.prefix() else {
            return self.db().families().family_bytes(family);
        };
        let [start, end] = [prefix.key(&[]), prefix.key(&SHORTEST_OPEN_END)];
        self.db().families().range_bytes(family, &start, &end)
    }

    /// Estimates the number of the group's rows in a family, which take `bytes`.
    fn row_count_in(&self, family: &str, bytes: u64) -> u64 {
        let all_rows = self.db().families().row_count(family);
        if !self.is_shared() {
            return all_rows;
        }

        let share = bytes as f64 / self.db().families().family_bytes(family).max(1) as f64;
        (all_rows as f64 * share) as u64
    }

    /// Estimates the bytes of disk space that another member needs for an export of the present
    /// rows, and for the rows that it imports from that.
    pub fn transfer_bytes(&self) -> u64 {
        let mut export_bytes = 0;
        let mut rows = 0;
        for name in &self.names {
            let bytes = self.bytes_in(name);
            export_bytes += bytes;
            rows += self.row_count_in(name, bytes);
        }

        export_bytes + sst_bytes(sst_data_bytes_max(export_bytes), rows)
    }

    /// Returns the bytes of disk space that the deletion of all rows would free. SST files that a
    /// backup keeps through a hard link do not count. The result is 0 for a prefix, whose space
    /// returns only when RocksDB compacts the rows of all groups.
    ///
    /// # Errors
    /// [`ErrorKind::Failed`]: RocksDB cannot list its files.
    pub fn reclaimable_bytes(&self) -> Result<u64> {
        if self.is_shared() {
            return Ok(0);
        }
        self.db().families().unlinked_sst_bytes(&self.names)
    }
}

impl Drop for OwnedFamilies {
    fn drop(&mut self) {
        self.db().owners.release(self.storage.group_id());
    }
}

impl fmt::Debug for OwnedFamilies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OwnedFamilies")
            .field("group", &self.storage.group_id())
            .field("names", &self.names)
            .field("part", &self.part)
            .finish_non_exhaustive()
    }
}

impl StoreInner {
    /// Waits until RocksDB has each write that has passed its checks before this call.
    fn wait_for_encoded_writes(&self) -> Result<()> {
        // A write keeps its group locked from its checks until it is in the queue.
        for log in self.groups.logs() {
            log.wait_for_writer();
        }

        // All these writes are now queued. Wait for them, without asking for a sync.
        self.commits.barrier(SyncNeed::No)
    }
}

/// Returns the most bytes that the keys and values of an export take in SST files. They can exceed
/// the export, because RocksDB compresses a block only if that saves an eighth.
fn sst_data_bytes_max(export_bytes: u64) -> u64 {
    export_bytes / 7 * 8
}

/// Estimates the size of SST files with this many rows, whose keys and values take `data_bytes`.
fn sst_bytes(data_bytes: u64, rows: u64) -> u64 {
    data_bytes.saturating_add(rows.saturating_mul(SST_ROW_OVERHEAD_BYTES))
}
