//! The states in their own column family, and their copy in memory.
//!
//! The *states* are the small records of a group that writes replace often, such as its hard state
//! and last index ([`Meta::STATES`]).
//!
//! Most writes change only the [`Progress`] of their groups, which three of the states have. One
//! *progress record* for all groups of such a write takes the place of these puts. To *unpack*
//! these records is to put the states that they have changed, and to delete them all, in one write.

use std::collections::BTreeSet;
use std::ops::Range;

use parking_lot::Mutex;
use rocksdb::WriteBatch;

use super::group_map::GroupMap;
use crate::config::STATE_COLUMN_FAMILY;
use crate::db::rocks::families::Families;
use crate::error::{CorruptionKind, Error, Result};
use crate::format::keys::{self, Meta};
use crate::format::progress::Progress;
use crate::format::record::{self, LastIndex, ProgressEncoder};
use crate::format::write_batch::{BatchJoiner, EncodedBatch, PutTag, StateChange};

/// An upper bound of the bytes that the unpacking of one group adds to the memtables.
const UNPACKED_GROUP_BYTES: u64 = 450;

/// The states of a store's own database.
///
/// Invariants:
/// 1. The states and the entries of one write are flushed at different times. A crash in between
///    loses nothing, because RocksDB keeps a WAL until all families have flushed its writes.
/// 2. `loaded` has the stored states with the progress records applied in their order. Like the
///    segment map, it changes just before RocksDB gets the write, and is read again if that fails.
/// 3. The indexes of a group never descend from its key of the last index through the progress
///    records, and the last of these has the present ones. A vote or an entry of a new term can
///    keep that order. A write that lowers an index or deletes the group *outdates* the records,
///    and unpacks them.
/// 4. A write unpacks other groups than its own only if the disks have the space, because a failed
///    write poisons the store. Otherwise one new record has their progress, in a few bytes each.
pub(crate) struct States {
    /// The bytes that begin a put into the family of the states.
    pub(crate) put_tag: PutTag,
    /// The copy in memory, which serves the reads of an open store.
    pub(crate) loaded: Mutex<StateRecords>,
}

/// The encoded state records of each group that has any. Their checksums are not verified yet.
#[derive(Default)]
pub(crate) struct StateRecords {
    groups: GroupMap<GroupRecords>,
    /// The numbers of the stored progress records.
    packed: Range<u64>,
    /// The groups that these records name.
    packed_groups: Vec<u64>,
    encoder: ProgressEncoder,
}

#[derive(Default)]
struct GroupRecords {
    /// The newest progress, unless `records` have it.
    progress: Option<Progress>,
    /// The records in the order of [`Meta::STATES`].
    records: [Option<Vec<u8>>; Meta::STATES.len()],
}

// `meta as usize` indexes the records. The snapshot record is no state, so it must come last.
const _: () = assert!(Meta::Snapshot as usize == Meta::STATES.len());

/// The occasion on which a write unpacks the progress records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unpack {
    Now,
    /// Only if invariant 3 of [`States`] demands it.
    IfOutdated,
}

impl GroupRecords {
    fn stored(&self, meta: Meta) -> Option<&[u8]> {
        self.records.get(meta as usize)?.as_deref()
    }

    /// Returns a record as it is after the newest progress.
    fn get(&self, group: u64, meta: Meta) -> Option<Vec<u8>> {
        let stored = self.stored(meta)?;
        let advanced = self
            .progress
            .and_then(|progress| record::advanced_state(group, meta, stored, progress));
        Some(advanced.map_or_else(|| stored.to_vec(), |record| record.bytes().to_vec()))
    }

    /// Stores a copy of a record, in the buffer of the record that it replaces.
    fn set(&mut self, meta: Meta, record: Option<&[u8]>) {
        let Some(place) = self.records.get_mut(meta as usize) else {
            return;
        };
        match record {
            Some(record) => record.clone_into(place.get_or_insert_default()),
            None => *place = None,
        }
    }

    /// Moves the newest progress into the records.
    fn merge_progress(&mut self, group: u64) {
        let Some(progress) = self.progress.take() else {
            return;
        };
        for meta in Progress::STATES {
            if let Some(stored) = self.stored(meta)
                && let Some(record) = record::advanced_state(group, meta, stored, progress)
            {
                self.set(meta, Some(record.bytes()));
            }
        }
    }

    /// Returns the group's two indexes, unless their record is missing or corrupt.
    fn newest_progress(&self, group: u64) -> Option<Progress> {
        self.progress.or_else(|| self.stored_progress(group))
    }

    /// Returns the two indexes before all progress records.
    fn stored_progress(&self, group: u64) -> Option<Progress> {
        progress_in(group, self.stored(Meta::LastIndex)?)
    }
}

/// Returns the two indexes in the record of a last index, unless it is corrupt.
fn progress_in(group: u64, record: &[u8]) -> Option<Progress> {
    let last = record::decode_meta::<LastIndex>(group, record).ok()?;
    Some(Progress {
        last_index: last.last_index,
        commit: last.commit,
    })
}

/// # Reads
impl StateRecords {
    /// Returns the groups in ascending order.
    pub(crate) fn groups(&self) -> Vec<u64> {
        let mut groups: Vec<u64> = self.groups.keys().copied().collect();
        groups.sort_unstable();
        groups
    }

    pub(crate) fn get(&self, group: u64, meta: Meta) -> Option<Vec<u8>> {
        self.groups.get(&group)?.get(group, meta)
    }

    pub(crate) fn has_progress_records(&self) -> bool {
        !self.packed.is_empty()
    }

    /// Returns an upper bound of the size of the unpacking of all groups.
    pub(crate) fn unpacking_bytes(&self) -> u64 {
        self.packed_groups.len() as u64 * UNPACKED_GROUP_BYTES
    }
}

/// # Changes
impl StateRecords {
    /// Replaces or deletes a state record. A group without any record is removed. Returns whether
    /// this outdates a progress record.
    pub(crate) fn set(&mut self, group: u64, meta: Meta, record: Option<&[u8]>) -> bool {
        let records = self.groups.entry(group).or_default();
        let is_outdated = records.progress.is_some() && Progress::STATES.contains(&meta);
        if is_outdated {
            records.merge_progress(group);
        }

        records.set(meta, record);
        if records.records.iter().all(Option::is_none) {
            self.groups.remove(&group);
        }
        is_outdated
    }

    /// Notes the progress of a group. A group that has lost all its states gets none by this.
    #[inline]
    fn advance(&mut self, group: u64, progress: Progress) {
        if let Some(records) = self.groups.get_mut(&group)
            && records.progress.replace(progress).is_none()
        {
            self.packed_groups.push(group);
        }
    }

    /// Applies a stored progress record. The caller has set all stored states of its groups, and
    /// passes the records in the order of their numbers.
    ///
    /// # Errors
    /// `Reason::Corruption`: the record is corrupt or lowers an index, or an earlier one is
    /// missing. Any group may have lost its progress then.
    pub(crate) fn load_progress(&mut self, number: u64, bytes: &[u8]) -> Result<()> {
        let kind = CorruptionKind::Database;
        let key = || keys::display(&keys::progress(number));
        let corrupt = |expected: String, found| Error::corruption(kind, key(), expected, found);

        let record = record::decode_progress(number, bytes).map_err(|e| e.at(kind, key()))?;
        let earlier = self.packed.end - self.packed.start;
        if record.position != earlier {
            let expected = format!("{} progress records before this one", record.position);
            return Err(corrupt(expected, earlier.to_string()));
        }
        // No real store reaches such a number, and counting on from it could overflow.
        if number > u64::MAX / 2 {
            return Err(corrupt("a lower number".to_owned(), number.to_string()));
        }

        for (group, progress) in record.items {
            if let Some(records) = self.groups.get(&group)
                && let Some(before) = records.newest_progress(group)
                && !progress.follows(before)
            {
                let expected = format!("at least {before:?} in group {group}");
                return Err(corrupt(expected, format!("{progress:?}")));
            }
            self.advance(group, progress);
        }

        let first = if earlier == 0 {
            number
        } else {
            self.packed.start
        };
        self.packed = first..number + 1;
        Ok(())
    }

    /// Forgets the progress records, and returns the groups whose states they have changed. The
    /// caller's next write must put these states and delete the records.
    pub(crate) fn merge_progress(&mut self) -> Vec<u64> {
        self.merge_progress_of(|_| true)
    }

    /// Like [`merge_progress`](Self::merge_progress), for the selected groups. The caller's next
    /// write must also have a new progress record for the others.
    fn merge_progress_of(&mut self, is_selected: impl Fn(u64) -> bool) -> Vec<u64> {
        self.packed.start = self.packed.end;

        let groups = Vec::from_iter(self.packed_groups.extract_if(.., |id| is_selected(*id)));
        for group in &groups {
            if let Some(records) = self.groups.get_mut(group) {
                records.merge_progress(*group);
            }
        }
        groups
    }
}

impl States {
    /// Applies the batches of a write to the copy in memory. Adds the record of their progress to
    /// `out`, and any unpacking. Returns by how many bytes a later unpacking has grown.
    ///
    /// `can_unpack` returns whether the disks have space for an unpacking of that many bytes. The
    /// caller has the `Writer`, and must write `out` next (invariant 2).
    #[inline]
    pub(crate) fn update<'a>(
        &self,
        families: &Families,
        batches: impl Iterator<Item = &'a EncodedBatch>,
        unpack: Unpack,
        can_unpack: impl FnOnce(u64) -> bool,
        out: &mut BatchJoiner<'_>,
    ) -> Result<u64> {
        let loaded = &mut *self.loaded.lock();
        let bytes_before = loaded.unpacking_bytes();
        let Range { start, end: number } = loaded.packed;
        loaded.encoder.begin(number - start);

        let mut outdated = BTreeSet::new();
        for (group, change) in batches.flat_map(EncodedBatch::states) {
            match change {
                StateChange::Advance(progress) => {
                    loaded.advance(group, progress);
                    loaded.encoder.push(group, progress);
                }
                StateChange::Set(meta, record) => {
                    if !self.set_below_progress(loaded, group, meta, record, out)
                        && loaded.set(group, meta, record)
                    {
                        outdated.insert(group);
                    }
                }
            }
        }

        if unpack == Unpack::Now || !outdated.is_empty() {
            let unpacks_all = unpack == Unpack::Now || can_unpack(loaded.unpacking_bytes());
            let is_selected = |group| unpacks_all || outdated.contains(&group);
            self.unpack(families, loaded, is_selected, out)?;
        }

        if let Some(record) = loaded.encoder.finish(number) {
            out.put(&self.put_tag.with_key(&keys::progress(number)), record);
            loaded.packed.end += 1;
        }
        Ok(loaded.unpacking_bytes().saturating_sub(bytes_before))
    }

    /// Follows the put of a state in such a way that the progress records stay valid (invariant 3).
    /// Returns false without a change if the group has none, or if the put lowers an index.
    fn set_below_progress(
        &self,
        loaded: &mut StateRecords,
        group: u64,
        meta: Meta,
        record: Option<&[u8]>,
        out: &mut BatchJoiner<'_>,
    ) -> bool {
        let (Some(records), Some(record)) = (loaded.groups.get_mut(&group), record) else {
            return false;
        };
        let Some(newest) = records.progress else {
            return false;
        };

        // A write puts the last index first, so `newest` has its commit index by now.
        if meta != Meta::LastIndex {
            let advanced = record::advanced_state(group, meta, record, newest);
            let agrees = advanced.is_some_and(|advanced| advanced.bytes() == record);
            if agrees {
                records.set(meta, Some(record));
            }
            return agrees;
        }

        // No progress record may lie before the key. The key therefore gets only the new term, by
        // a second put, and the new indexes go into the progress record of this write.
        if let Some(next) = progress_in(group, record)
            && next.follows(newest)
            && next.commit <= next.last_index
            && let Some(oldest) = records.stored_progress(group)
            && let Some(value) = record::advanced_state(group, meta, record, oldest)
        {
            let key = self.put_tag.with_key(&keys::meta_buf(group, meta));
            out.put(&key, value.bytes());
            records.set(meta, Some(value.bytes()));

            records.progress = Some(next);
            loaded.encoder.push(group, next);
            return true;
        }
        false
    }

    /// Adds the deletion of all progress records to `out`, and the states of the selected groups
    /// that have progressed. Begins the write's progress record again, with the other groups.
    #[cold]
    fn unpack(
        &self,
        families: &Families,
        loaded: &mut StateRecords,
        is_selected: impl Fn(u64) -> bool,
        out: &mut BatchJoiner<'_>,
    ) -> Result<()> {
        // The numbers go on ascending, so that these ranges never overlap.
        if !loaded.packed.is_empty() {
            let [start, end] = [loaded.packed.start, loaded.packed.end].map(keys::progress);
            let mut deletion = WriteBatch::default();
            deletion.delete_range_cf(&families.handle(STATE_COLUMN_FAMILY)?, start, end);
            out.append(deletion.data());
        }

        for group in loaded.merge_progress_of(is_selected) {
            let records = loaded.groups.get(&group);
            for meta in Progress::STATES {
                if let Some(record) = records.and_then(|records| records.stored(meta)) {
                    out.put(&self.put_tag.with_key(&keys::meta_buf(group, meta)), record);
                }
            }
        }

        loaded.encoder.begin(0);
        for group in &loaded.packed_groups {
            if let Some(records) = loaded.groups.get(group)
                && let Some(progress) = records.progress
            {
                loaded.encoder.push(*group, progress);
            }
        }
        Ok(())
    }
}
