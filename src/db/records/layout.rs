//! The arrangement of the states and the entries in a database.

use std::ops::{ControlFlow, Range};

use rocksdb::ReadOptions;

use super::entries::{CacheUse, Visitor};
use crate::error::Result;
use crate::format::keys::Meta;
use crate::format::write_batch::{BatchEncoder, PutKey};

/// Decides in which column family, and under which key, each state and each entry is stored. All
/// other records are in the raft family. The `meta` of a method is one of [`Meta::STATES`].
pub(crate) trait Layout: Send + Sync {
    /// Returns the encoded key for puts of a group's entries. The caller sets the index for each
    /// put, and calls [`BatchEncoder::list_entries`] after the last.
    fn entry_key(&self, group: u64) -> PutKey;

    /// Returns the segment number that such keys have now, if they have one.
    fn latest_segment(&self) -> Option<u64>;

    /// Returns the encoded key for a put of a state.
    fn state_key(&self, group: u64, meta: Meta) -> PutKey;

    /// Returns whether the writer stores the progress of this group. A batch then lists an advance,
    /// instead of putting the states that change by it.
    fn packs_progress(&self, group: u64) -> bool;

    /// Adds the deletion of entries to `changes`. A layout that writes the tombstones at once uses
    /// a range tombstone for more than `one_by_one_max` entries.
    fn delete_entries(
        &self,
        changes: &mut BatchEncoder,
        group: u64,
        indexes: Range<u64>,
        one_by_one_max: u64,
    ) -> Result<()>;

    /// Adds the deletion of a state to `changes`.
    fn delete_state(&self, changes: &mut BatchEncoder, group: u64, meta: Meta) -> Result<()>;

    /// Adds the deletion of a group's records outside the raft family to `changes`.
    fn delete_outside_raft_family(&self, changes: &mut BatchEncoder, group: u64) -> Result<()>;

    /// Returns the record of a state.
    fn state(&self, group: u64, meta: Meta) -> Result<Option<Vec<u8>>>;

    /// Returns the stored groups in ascending order, including corrupt ones. A group without any
    /// state may be missing.
    fn groups(&self) -> Result<Vec<u64>>;

    /// Returns the groups that have entries outside the raft family.
    fn groups_outside_raft_family(&self) -> Vec<u64>;

    /// Returns the record of an entry, or `None` if the group has no live entry at `index`.
    fn entry(&self, group: u64, index: u64) -> Result<Option<Vec<u8>>>;

    /// Visits the live entries within `indexes`, and skips missing ones. `cache_use_for` receives
    /// the size of each run of entries. Returns `Break` if `visit` has ended the scan.
    fn scan_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        cache_use_for: &dyn Fn(u64) -> CacheUse,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>>;

    /// Visits the entries within `indexes` for a check, which reads each of them once. Also finds
    /// entries beyond the group's last index.
    fn scan_stored_entries(
        &self,
        group: u64,
        indexes: Range<u64>,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>>;

    /// Returns the size that these entries have in SST files, or will have after a flush. This may
    /// have to read them.
    fn entry_bytes(&self, group: u64, indexes: Range<u64>) -> Result<u64>;

    /// Returns whether all these entries are known to be stored, without reading any.
    fn lists_entries(&self, group: u64, indexes: Range<u64>) -> bool;

    /// Returns ascending runs within `indexes` that are known to have no configuration change, and
    /// whose files have matched their checksums at the open. Reads no entry.
    fn verified_commands(&self, group: u64, indexes: Range<u64>) -> Vec<Range<u64>>;

    /// Returns the options for a scan of one group's metadata records.
    fn metadata_scan_options(&self) -> ReadOptions;

    /// Returns the group whose log has this key and grows at the end of a key range of its own.
    /// Returns `None` if new entries are written at the end of their family.
    fn log_growing_at(&self, family: &str, key: &[u8]) -> Option<u64>;
}
