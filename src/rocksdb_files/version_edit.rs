//! Reads the records of a MANIFEST as RocksDB 11.8 writes them (`VersionEdit::EncodeTo` in
//! `db/version_edit.cc`). This module does no I/O.
//!
//! ```text
//! edit    field...                      to the end of the record
//! field   tag: varint | value           by the tag: numbers, or a length and bytes
//! ```
//! A new MANIFEST begins with the complete state of the database. Changes follow, each synced
//! before RocksDB acts on it. `CURRENT` names a MANIFEST only after its first change has been
//! synced.
//!
//! Every version of RocksDB, and LevelDB before it, adds the next file number to each change
//! (`VersionSet::LogAndApplyHelper`) and never to the initial state
//! (`WriteCurrentStateToManifest`). The first edit with this number therefore proves that the
//! initial state is complete.
//!
//! Tags with the bit [`tag::IGNORABLE`] have a value with a length, so that older versions can skip
//! it. Any other unknown tag is an error, because the next field cannot be found without knowing
//! the length of the value.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::wal_scan::Payload;

/// An SST file of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LiveSst {
    /// The id of the file's column family.
    pub family: u64,
    pub len: u64,
    /// The first half of the file's unique id. It identifies the *session* that wrote the file,
    /// which is RocksDB's term for the time from an open of the database to its close.
    pub session: Option<u64>,
    /// The CRC-32C of the whole file, if its writer has recorded one.
    pub checksum: Option<u32>,
}

/// The state that the edits of a MANIFEST add up to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ManifestState {
    /// The last sequence number that was written to an SST file.
    pub last_sequence: u64,
    /// The sequence number up to which the writes of all families are in SST files: the value of
    /// `last_sequence` when all families had last completed their flushes. The WALs must have all
    /// later writes, because some family may not have flushed them.
    pub flushed_sequence: u64,
    /// The value of `last_sequence` when the families were last *aligned*, which means that all had
    /// flushed the same WALs. A higher `flushed_sequence` is only an upper bound: one family was
    /// ahead of the others when the MANIFEST began, or when RocksDB released an older WAL.
    aligned_sequence: u64,
    /// Whether the initial state is complete.
    pub is_complete: bool,
    /// The number of the first WAL that recovery reads.
    pub min_wal: u64,
    /// The numbers of all SST files that an edit has added, even if a later edit has deleted them.
    pub added_ssts: BTreeSet<u64>,
    /// The numbers of all SST files that an edit has deleted, or moved to another level.
    pub deleted_ssts: BTreeSet<u64>,
    /// The SST files that no edit has deleted, by number.
    pub live_ssts: BTreeMap<u64, LiveSst>,
    /// The names of the column families by id, without the default family.
    pub families: BTreeMap<u64, String>,
    pub database_id: Option<Vec<u8>>,
    /// The synced length of each WAL for which an edit has recorded one.
    synced_wals: BTreeMap<u64, u64>,
    /// RocksDB no longer tracks the WALs below this number.
    first_tracked_wal: u64,
    /// For the id of each column family, the number of the first WAL whose writes are not in its
    /// SST files. The number may be out of date for a family that has had no writes since.
    unflushed_wals: BTreeMap<u64, u64>,
}

/// The fields of an edit that concern one column family. They are collected first and applied at
/// the end of the edit, because the id of the family follows the SST files.
#[derive(Default)]
struct FamilyEdit {
    family: u64,
    /// The name of the family, if the edit creates it.
    name: Option<String>,
    is_dropped: bool,
    /// The number of the first WAL that the family has not flushed, or 0 if the edit has none.
    unflushed_wal: u64,
    /// The added SST files with their numbers.
    new_ssts: Vec<(u64, LiveSst)>,
}

impl ManifestState {
    /// Applies an edit. Returns `None` if it has fields that RocksDB 11.8 does not write for a
    /// store; the state may then contain a part of the edit.
    pub(crate) fn add(&mut self, edit: &[u8]) -> Option<()> {
        let is_initial_state = !self.is_complete;
        let previous_min_wal = self.min_wal;
        let previous_sequence = self.last_sequence;
        let was_aligned = !self.has_partial_flush();

        let mut input = Input::new(edit);
        let mut family_edit = FamilyEdit::default();
        while !input.is_empty() {
            self.read_field(&mut input, &mut family_edit)?;
        }
        self.apply_to_family(family_edit);

        // RocksDB releases a WAL only after all families have flushed their writes in it.
        let has_released_wals = self.min_wal > previous_min_wal;
        let is_aligned = !self.has_partial_flush();
        if is_initial_state || has_released_wals || is_aligned {
            self.flushed_sequence = self.last_sequence;
        }

        // Remember the last point at which the families were aligned: after this edit, or else
        // before it. Skip an incomplete initial state, which may not have named a lagging family
        // yet.
        if self.is_complete && is_aligned {
            self.aligned_sequence = self.last_sequence;
        } else if self.is_complete && was_aligned {
            self.aligned_sequence = previous_sequence;
        }
        Some(())
    }

    /// Reads the next field of an edit, and either applies it or collects it in `family_edit`.
    fn read_field(&mut self, input: &mut Input<'_>, family_edit: &mut FamilyEdit) -> Option<()> {
        match input.varint()? {
            tag::COLUMN_FAMILY => family_edit.family = input.varint()?,
            tag::COLUMN_FAMILY_ADD => {
                family_edit.name = Some(String::from_utf8_lossy(input.bytes()?).into_owned());
            }
            tag::COLUMN_FAMILY_DROP => family_edit.is_dropped = true,
            tag::LOG_NUMBER => family_edit.unflushed_wal = input.varint()?,
            tag::NEW_FILE_4 => family_edit.new_ssts.push(input.new_file()?),

            tag::DB_ID => self.database_id = Some(input.bytes()?.to_vec()),
            tag::LAST_SEQUENCE => self.last_sequence = self.last_sequence.max(input.varint()?),
            tag::NEXT_FILE_NUMBER => {
                // Only the edits after the initial state have this field.
                input.varint()?;
                self.is_complete = true;
            }
            tag::DELETED_FILE => {
                let _level = input.varint()?;
                let number = input.varint()?;
                self.deleted_ssts.insert(number);
                self.live_ssts.remove(&number);
            }

            tag::MIN_LOG_NUMBER_TO_KEEP => self.min_wal = self.min_wal.max(input.varint()?),
            tag::WAL_ADDITION => {
                let mut addition = Input::new(input.bytes()?);
                let number = addition.varint()?;
                if addition.varint()? == tag::WAL_SYNCED_LEN {
                    let synced_len = self.synced_wals.entry(number).or_default();
                    *synced_len = addition.varint()?.max(*synced_len);
                }
            }
            tag::WAL_DELETION => {
                let first_wal = Input::new(input.bytes()?).varint()?;
                self.first_tracked_wal = self.first_tracked_wal.max(first_wal);
            }

            other => input.skip(other)?,
        }
        Some(())
    }

    /// Applies the collected fields of an edit to their column family.
    fn apply_to_family(&mut self, edit: FamilyEdit) {
        let family = edit.family;
        for (number, sst) in edit.new_ssts {
            self.added_ssts.insert(number);
            self.live_ssts.insert(number, LiveSst { family, ..sst });
        }
        if let Some(name) = edit.name {
            self.families.insert(family, name);
        }

        if edit.is_dropped {
            self.families.remove(&family);
            self.unflushed_wals.remove(&family);
            self.live_ssts.retain(|_, sst| sst.family != family);
        } else {
            let unflushed_wal = self.unflushed_wals.entry(family).or_default();
            *unflushed_wal = edit.unflushed_wal.max(*unflushed_wal);
        }
    }

    /// Returns the state after `edits`, or `None` if [`ManifestState::add`] refuses one of them.
    pub(crate) fn from_edits(edits: &[Payload]) -> Option<Self> {
        let mut state = ManifestState::default();
        for edit in edits {
            state.add(&edit.bytes)?;
        }
        Some(state)
    }

    /// Returns the names of all column families.
    pub(crate) fn family_names(&self) -> Vec<String> {
        let others = self.families.values().cloned();
        ["default".to_owned()].into_iter().chain(others).collect()
    }

    /// Returns the number and the synced length of each WAL that RocksDB demands at its open.
    pub(crate) fn required_wals(&self) -> impl Iterator<Item = (&u64, &u64)> {
        let first_wal = self.min_wal.max(self.first_tracked_wal);
        self.synced_wals.range(first_wal..)
    }

    /// Returns the number of the first WAL that no family has flushed, or `None` if the edits have
    /// dropped every family that they mention.
    pub(crate) fn flushed_wals_end(&self) -> Option<u64> {
        self.unflushed_wals.values().copied().max()
    }

    /// Returns the numbers of the WALs that some families have flushed and others may not have.
    ///
    /// Returns `None` if all families had flushed the same WALs when `flushed_sequence` was set.
    /// That number is then exact, so the sequence numbers alone reveal a lost WAL.
    pub(crate) fn partly_flushed_wals(&self) -> Option<Range<u64>> {
        if self.aligned_sequence >= self.flushed_sequence {
            return None;
        }
        Some(self.min_wal..self.flushed_wals_end()?)
    }

    /// Returns whether the families differ in the first WAL that they have not flushed. The SST
    /// files of one family may then have later writes than those of another.
    pub(crate) fn has_partial_flush(&self) -> bool {
        // An idle family's number may be out of date, but all WALs below `min_wal` are flushed.
        let unflushed_wals = self
            .unflushed_wals
            .values()
            .map(|wal| self.min_wal.max(*wal));
        unflushed_wals.clone().min() != unflushed_wals.max()
    }
}

/// The tags of `db/version_edit.h`.
mod tag {
    pub(crate) const COMPARATOR: u64 = 1;
    pub(crate) const LOG_NUMBER: u64 = 2;
    pub(crate) const NEXT_FILE_NUMBER: u64 = 3;
    pub(crate) const LAST_SEQUENCE: u64 = 4;
    pub(crate) const COMPACT_CURSOR: u64 = 5;
    pub(crate) const DELETED_FILE: u64 = 6;
    pub(crate) const PREV_LOG_NUMBER: u64 = 9;
    pub(crate) const MIN_LOG_NUMBER_TO_KEEP: u64 = 10;
    pub(crate) const NEW_FILE_4: u64 = 103;
    pub(crate) const COLUMN_FAMILY: u64 = 200;
    pub(crate) const COLUMN_FAMILY_ADD: u64 = 201;
    pub(crate) const COLUMN_FAMILY_DROP: u64 = 202;
    pub(crate) const MAX_COLUMN_FAMILY: u64 = 203;
    pub(crate) const IN_ATOMIC_GROUP: u64 = 300;

    /// The bit that marks the tags whose values an older version can skip.
    pub(crate) const IGNORABLE: u64 = 1 << 13;
    pub(crate) const DB_ID: u64 = IGNORABLE + 1;
    /// The first of four tags of RocksDB before 6.16, for blob files and WALs. Although they have
    /// the bit [`IGNORABLE`], their values have no length and cannot be skipped.
    pub(crate) const BLOB_FILE_ADDITION_DEPRECATED: u64 = DB_ID + 1;
    pub(crate) const WAL_DELETION_DEPRECATED: u64 = DB_ID + 4;
    /// The value begins with the number of the WAL.
    pub(crate) const WAL_ADDITION: u64 = DB_ID + 6;
    pub(crate) const WAL_DELETION: u64 = DB_ID + 7;
    /// A field within [`WAL_ADDITION`].
    pub(crate) const WAL_SYNCED_LEN: u64 = 2;
}

/// A reader of an edit, or of another structure that RocksDB encodes with varints. Each read
/// returns `None` if the input is malformed or ends too early.
pub(crate) struct Input<'a> {
    /// The bytes that have not been read yet.
    pub rest: &'a [u8],
}

impl<'a> Input<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Input { rest: bytes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads a varint, which RocksDB encodes as protobuf does.
    pub(crate) fn varint(&mut self) -> Option<u64> {
        prost::encoding::decode_varint(&mut self.rest).ok()
    }

    /// Reads a length and as many bytes.
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.varint()?;
        self.take(len)
    }

    /// Reads the next `len` bytes.
    pub(crate) fn take(&mut self, len: u64) -> Option<&'a [u8]> {
        self.rest.split_off(..usize::try_from(len).ok()?)
    }

    /// Skips the value of a tag that this module does not use. Returns `None` if the length of the
    /// value is unknown.
    fn skip(&mut self, tag: u64) -> Option<()> {
        match tag {
            tag::PREV_LOG_NUMBER | tag::MAX_COLUMN_FAMILY | tag::IN_ATOMIC_GROUP => {
                self.varint().map(drop)
            }
            tag::COMPACT_CURSOR => {
                let _level = self.varint()?;
                self.bytes().map(drop)
            }
            tag::COMPARATOR => self.bytes().map(drop),
            tag::BLOB_FILE_ADDITION_DEPRECATED..=tag::WAL_DELETION_DEPRECATED => None,
            ignorable if ignorable & tag::IGNORABLE != 0 => self.bytes().map(drop),
            _ => None,
        }
    }

    /// Reads the value of [`tag::NEW_FILE_4`], and returns the number and the description of the
    /// SST file. The caller fills in the family, which is a separate field of the edit.
    fn new_file(&mut self) -> Option<(u64, LiveSst)> {
        // The tags of the optional fields at the end of the value.
        const CHECKSUM: u64 = 7;
        const CHECKSUM_FUNCTION: u64 = 8;
        const UNIQUE_ID: u64 = 12;
        const END: u64 = 1;

        let _level = self.varint()?;
        let number = self.varint()?;
        let len = self.varint()?;
        let _smallest_key = self.bytes()?;
        let _largest_key = self.bytes()?;
        let _smallest_sequence = self.varint()?;
        let _largest_sequence = self.varint()?;

        let mut sst = LiveSst {
            family: 0,
            len,
            session: None,
            checksum: None,
        };

        let mut is_crc32c = false;
        loop {
            match self.varint()? {
                END => break,
                CHECKSUM => sst.checksum = self.bytes()?.try_into().ok().map(u32::from_be_bytes),
                CHECKSUM_FUNCTION => is_crc32c = self.bytes()? == b"FileChecksumCrc32c",
                UNIQUE_ID => sst.session = Some(u64::from_le_bytes(*self.bytes()?.first_chunk()?)),
                _ => self.bytes().map(drop)?,
            }
        }

        if !is_crc32c {
            sst.checksum = None;
        }
        Some((number, sst))
    }
}

/// Encodes edits for tests. Each argument must be below 128, so that its varint is one byte.
#[cfg(test)]
pub(crate) mod test_edits {
    // The tags as varints.
    const LOG_NUMBER: u8 = 2;
    const NEXT_FILE_NUMBER: u8 = 3;
    const DELETED_FILE: u8 = 6;
    const MIN_LOG_NUMBER_TO_KEEP: u8 = 10;
    const NEW_FILE_4: u8 = 103;
    const COLUMN_FAMILY: &[u8] = &[0xc8, 0x01];
    const COLUMN_FAMILY_DROP: &[u8] = &[0xca, 0x01];
    const WAL_ADDITION: &[u8] = &[0x87, 0x40];
    const WAL_SYNCED_LEN: u8 = 2;

    /// Adds a file of 99 bytes to level 0, with the keys `a` to `z` and sequence numbers 4 to 5.
    pub(crate) fn add_sst(number: u8) -> Vec<u8> {
        // Each key follows its length, and the last 1 ends the optional fields.
        vec![NEW_FILE_4, 0, number, 99, 1, b'a', 1, b'z', 4, 5, 1]
    }

    pub(crate) fn delete_sst(number: u8) -> Vec<u8> {
        vec![DELETED_FILE, 0, number]
    }

    pub(crate) fn next_file(number: u8) -> Vec<u8> {
        vec![NEXT_FILE_NUMBER, number]
    }

    pub(crate) fn min_wal(number: u8) -> Vec<u8> {
        vec![MIN_LOG_NUMBER_TO_KEEP, number]
    }

    /// Records that the family of the edit has flushed the WALs below `number`.
    pub(crate) fn unflushed_wal(number: u8) -> Vec<u8> {
        vec![LOG_NUMBER, number]
    }

    /// Records that `family` has flushed the WALs below `wal`.
    pub(crate) fn flush(family: u8, wal: u8) -> Vec<u8> {
        [&[LOG_NUMBER, wal], COLUMN_FAMILY, &[family]].concat()
    }

    /// Records that 99 bytes of a WAL are synced.
    pub(crate) fn sync_wal(number: u8) -> Vec<u8> {
        // The value has 4 bytes, of which the last marks its end.
        [WAL_ADDITION, &[4, number, WAL_SYNCED_LEN, 99, 1]].concat()
    }

    pub(crate) fn drop_family(family: u8) -> Vec<u8> {
        [COLUMN_FAMILY, &[family], COLUMN_FAMILY_DROP].concat()
    }
}

#[cfg(test)]
mod tests {
    use super::test_edits::{add_sst, delete_sst, drop_family, flush, min_wal};
    use super::*;
    use crate::rocksdb_files::wal_scan;

    /// A MANIFEST of RocksDB 11.8 with five families, the SST files 12 to 14, and writes up to
    /// sequence number 35.
    const MANIFEST: &[u8] = include_bytes!("../../tests/fixtures/format-7/db/MANIFEST-000020");

    fn edit(bytes: Vec<u8>) -> Payload {
        Payload { bytes, end: 0 }
    }

    #[test]
    fn add_reads_manifest_of_rocksdb() {
        let edits = wal_scan::payloads(MANIFEST).payloads;

        let state = ManifestState::from_edits(&edits).unwrap();
        assert_eq!(state.last_sequence, 35);
        assert!(state.is_complete);
        assert_eq!(state.unflushed_wals.len(), 5);
        assert_eq!(state.family_names().len(), 5);
        assert!(state.live_ssts.keys().eq(&[12, 13, 14]));
        assert_eq!(
            state.database_id.unwrap(),
            include_bytes!("../../tests/fixtures/format-7/db/IDENTITY")
        );

        // The first five edits are only a part of the initial state.
        let partial_state = ManifestState::from_edits(&edits[..5]).unwrap();
        assert!(!partial_state.is_complete, "some families are missing");
    }

    #[test]
    fn add_accepts_truncated_edits_without_panic_and_refuses_unknown_tags() {
        for Payload { bytes: edit, .. } in wal_scan::payloads(MANIFEST).payloads {
            for len in 0..edit.len() {
                let _ = ManifestState::default().add(&edit[..len]);
            }

            // RocksDB does not use the tag 8.
            let mut unknown = edit.clone();
            unknown.extend([8, 0]);
            assert_eq!(ManifestState::default().add(&unknown), None);
        }

        // Three tags of older formats, a varint that overflows, and a long encoding of the tag 0.
        for tag in [&[7_u8][..], &[100], &[0x85, 0x40], &[0xff; 10], &[0x80; 9]] {
            assert_eq!(
                ManifestState::default().add(&[tag, &[0; 20]].concat()),
                None
            );
        }
    }

    #[test]
    fn add_skips_ignorable_tags_of_later_versions() {
        let mut edits = wal_scan::payloads(MANIFEST).payloads;
        let expected = ManifestState::from_edits(&edits);
        assert!(expected.is_some());

        // Begin each edit with the tag `IGNORABLE + 12` and a value of three bytes.
        for edit in &mut edits {
            edit.bytes.splice(0..0, [0x8c, 0x40, 3, 7, 7, 7]);
        }

        assert_eq!(ManifestState::from_edits(&edits), expected);
    }

    /// Families are "flushed apart" while one has flushed later WALs than another. The arguments of
    /// `flush` are the family and its first unflushed WAL.
    #[test]
    fn families_are_apart_until_each_is_flushed_idle_or_dropped() {
        // Both families have flushed the WALs below 5. Then family 0 alone flushes those below 9.
        let are_apart_after = |last_edit: Vec<u8>| {
            let edits = [flush(0, 5), flush(1, 5), min_wal(5), flush(0, 9), last_edit].map(edit);
            ManifestState::from_edits(&edits)
                .unwrap()
                .has_partial_flush()
        };

        // Family 1 stays at WAL 5, or advances only to WAL 7.
        assert!(are_apart_after(Vec::new()));
        assert!(are_apart_after(flush(1, 7)));

        // Family 1 catches up, has no writes in the WALs that RocksDB releases, or is dropped.
        assert!(!are_apart_after(flush(1, 9)));
        assert!(!are_apart_after(min_wal(9)));
        assert!(!are_apart_after(drop_family(1)));
    }

    #[test]
    fn added_ssts_include_deleted_ones() {
        let state = ManifestState::from_edits(&[add_sst(7), delete_sst(7)].map(edit)).unwrap();
        assert_eq!(state.added_ssts, BTreeSet::from([7]));
    }

    #[test]
    fn number_reads_up_to_64_bits() {
        let varint = |bytes: &[u8]| Input::new(bytes).varint();

        assert_eq!(varint(&[0xac, 0x02]), Some(300));

        // Nine bytes hold 63 bits, so the tenth may add only one more.
        assert_eq!(varint(&[&[0xff; 9][..], &[1]].concat()), Some(u64::MAX));
        assert_eq!(varint(&[&[0xff; 9][..], &[2]].concat()), None);

        // The high bit announces another byte, which is missing.
        assert_eq!(varint(&[0x80]), None);
    }
}
