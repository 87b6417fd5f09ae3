//! Reads the records of a MANIFEST as RocksDB 11.8 writes them (`VersionEdit::EncodeTo` in
//! `db/version_edit.cc`). Pure.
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
//! it. Any other unknown tag is an error: the next tag cannot be found.

use std::collections::{BTreeMap, BTreeSet};

use super::wal_scan::Payload;

/// An SST file of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LiveSst {
    pub family: u64,
    pub len: u64,
    /// The first half of its unique id, which names the open of the database that wrote it.
    pub session: Option<u64>,
    /// The CRC-32C of the whole file, if its writer has recorded one.
    pub checksum: Option<u32>,
}

/// The state that the edits of a MANIFEST add up to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ManifestState {
    /// The last sequence number that was written to an SST file.
    pub last_sequence: u64,
    /// Its value when the flushes of all families had last completed. The WALs must have all later
    /// writes: those of one family may be in no SST file.
    pub settled_sequence: u64,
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
    /// The names of the column families but the default one, by id.
    pub families: BTreeMap<u64, String>,
    pub database_id: Option<Vec<u8>>,
    /// The synced length of each WAL for which an edit has recorded one.
    synced_wals: BTreeMap<u64, u64>,
    /// RocksDB no longer tracks the WALs below this number.
    first_tracked_wal: u64,
    /// For the id of each column family, the number of the first WAL whose writes are not in its
    /// SST files. That of a family without later writes may be out of date.
    unflushed_wals: BTreeMap<u64, u64>,
}

impl ManifestState {
    /// Adds an edit; `None` if it has fields that RocksDB 11.8 does not write for a store.
    pub(crate) fn add(&mut self, edit: &[u8]) -> Option<()> {
        let mut input = Input(edit);
        let (mut family, mut log, mut is_dropped) = (0, 0, false);
        let (was_complete, min_wal) = (self.is_complete, self.min_wal);
        // The family of an edit follows its SST files.
        let (mut added, mut name) = (Vec::new(), None);
        while !input.0.is_empty() {
            match input.number()? {
                tag::COLUMN_FAMILY => family = input.number()?,
                tag::COLUMN_FAMILY_DROP => is_dropped = true,
                tag::LOG_NUMBER => log = input.number()?,
                tag::MIN_LOG_NUMBER_TO_KEEP => self.min_wal = self.min_wal.max(input.number()?),
                tag::LAST_SEQUENCE => {
                    self.last_sequence = self.last_sequence.max(input.number()?);
                }
                tag::NEXT_FILE_NUMBER => {
                    input.number()?;
                    self.is_complete = true;
                }
                tag::NEW_FILE_4 => added.push(input.new_file()?),
                tag::DELETED_FILE => {
                    let (_level, number) = (input.number()?, input.number()?);
                    self.deleted_ssts.insert(number);
                    self.live_ssts.remove(&number);
                }
                tag::WAL_ADDITION => {
                    let mut wal = Input(input.bytes()?);
                    if let (number, tag::WAL_SYNCED_LEN) = (wal.number()?, wal.number()?) {
                        let len = self.synced_wals.entry(number).or_default();
                        *len = wal.number()?.max(*len);
                    }
                }
                tag::WAL_DELETION => {
                    let first = Input(input.bytes()?).number()?;
                    self.first_tracked_wal = self.first_tracked_wal.max(first);
                }
                tag::COLUMN_FAMILY_ADD => name = Some(String::from_utf8_lossy(input.bytes()?)),
                tag::DB_ID => self.database_id = Some(input.bytes()?.to_vec()),
                other => input.skip(other)?,
            }
        }
        for (number, table) in added {
            self.added_ssts.insert(number);
            self.live_ssts.insert(number, LiveSst { family, ..table });
        }
        self.families.extend(name.map(|name| (family, name.into())));
        let known = self.unflushed_wals.remove(&family).unwrap_or(0);
        if is_dropped {
            self.families.remove(&family);
            self.live_ssts.retain(|_, table| table.family != family);
        } else {
            self.unflushed_wals.insert(family, log.max(known));
        }
        if !was_complete || self.min_wal > min_wal || !self.are_families_flushed_apart() {
            self.settled_sequence = self.last_sequence;
        }
        Some(())
    }

    /// Returns the state after these edits; `None` as for [`ManifestState::add`].
    pub(crate) fn of(edits: &[Payload]) -> Option<Self> {
        let mut state = ManifestState::default();
        edits.iter().try_for_each(|edit| state.add(&edit.bytes))?;
        Some(state)
    }

    /// Returns the names of all column families.
    pub(crate) fn family_names(&self) -> Vec<String> {
        let others = self.families.values().cloned();
        ["default".to_owned()].into_iter().chain(others).collect()
    }

    /// Returns the number and the least length of each WAL that RocksDB demands.
    pub(crate) fn required_wals(&self) -> impl Iterator<Item = (&u64, &u64)> {
        self.synced_wals
            .range(self.min_wal.max(self.first_tracked_wal)..)
    }

    /// Returns the number of the first WAL that no family has flushed; `None` if all families of
    /// the edits are dropped.
    pub(crate) fn flushed_wals_end(&self) -> Option<u64> {
        self.unflushed_wals.values().copied().max()
    }

    /// Returns whether the SST files of one family may have later writes than those of another.
    pub(crate) fn are_families_flushed_apart(&self) -> bool {
        let logs = self
            .unflushed_wals
            .values()
            .map(|log| self.min_wal.max(*log));
        logs.clone().min() != logs.max()
    }
}

/// The tags of `db/version_edit.h`.
mod tag {
    pub(super) const COMPARATOR: u64 = 1;
    pub(super) const LOG_NUMBER: u64 = 2;
    pub(super) const NEXT_FILE_NUMBER: u64 = 3;
    pub(super) const LAST_SEQUENCE: u64 = 4;
    pub(super) const COMPACT_CURSOR: u64 = 5;
    pub(super) const DELETED_FILE: u64 = 6;
    pub(super) const PREV_LOG_NUMBER: u64 = 9;
    pub(super) const MIN_LOG_NUMBER_TO_KEEP: u64 = 10;
    pub(super) const NEW_FILE_4: u64 = 103;
    pub(super) const COLUMN_FAMILY: u64 = 200;
    pub(super) const COLUMN_FAMILY_ADD: u64 = 201;
    pub(super) const COLUMN_FAMILY_DROP: u64 = 202;
    pub(super) const MAX_COLUMN_FAMILY: u64 = 203;
    pub(super) const IN_ATOMIC_GROUP: u64 = 300;
    pub(super) const IGNORABLE: u64 = 1 << 13;
    pub(super) const DB_ID: u64 = IGNORABLE + 1;
    /// Blobs and WALs of versions before 6.16, whose values have no length.
    pub(super) const BLOB_FILE_ADDITION_DEPRECATED: u64 = DB_ID + 1;
    pub(super) const WAL_DELETION_DEPRECATED: u64 = DB_ID + 4;
    /// Its bytes begin with the number of the WAL.
    pub(super) const WAL_ADDITION: u64 = DB_ID + 6;
    pub(super) const WAL_DELETION: u64 = DB_ID + 7;
    /// A field within [`WAL_ADDITION`].
    pub(super) const WAL_SYNCED_LEN: u64 = 2;
}

/// The unread rest of an edit, or of another structure of RocksDB.
pub(super) struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    /// Reads a varint: seven bits per byte, lowest first; the eighth is set if more bytes follow.
    pub(super) fn number(&mut self) -> Option<u64> {
        let mut number = 0_u64;
        for shift in (0..u64::BITS).step_by(7) {
            let (&byte, rest) = self.0.split_first()?;
            self.0 = rest;
            let bits = u64::from(byte & 0x7f);
            // The tenth byte may hold one bit only.
            if bits > u64::MAX >> shift {
                return None;
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                return Some(number);
            }
        }
        None
    }

    fn numbers(&mut self, count: usize) -> Option<()> {
        (0..count).try_for_each(|_| self.number().map(drop))
    }

    /// Reads a length and as many bytes.
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = self.number()?;
        self.take(len)
    }

    pub(super) fn take(&mut self, len: u64) -> Option<&'a [u8]> {
        self.0.split_off(..usize::try_from(len).ok()?)
    }

    /// Skips the value of a tag that this module does not use.
    fn skip(&mut self, tag: u64) -> Option<()> {
        match tag {
            tag::PREV_LOG_NUMBER | tag::MAX_COLUMN_FAMILY | tag::IN_ATOMIC_GROUP => self.numbers(1),
            tag::COMPACT_CURSOR => {
                self.numbers(1)?;
                self.bytes().map(drop)
            }
            tag::COMPARATOR => self.bytes().map(drop),
            tag::BLOB_FILE_ADDITION_DEPRECATED..=tag::WAL_DELETION_DEPRECATED => None,
            ignorable if ignorable & tag::IGNORABLE != 0 => self.bytes().map(drop),
            _ => None,
        }
    }

    /// Reads level, number and length; the smallest and largest key; their sequence numbers; then
    /// fields of a tag and bytes each, up to the tag 1. Returns the number and the SST file.
    fn new_file(&mut self) -> Option<(u64, LiveSst)> {
        const CHECKSUM: u64 = 7;
        const CHECKSUM_FUNCTION: u64 = 8;
        const UNIQUE_ID: u64 = 12;
        const END: u64 = 1;
        let (_level, number, len) = (self.number()?, self.number()?, self.number()?);
        self.bytes()?;
        self.bytes()?;
        self.numbers(2)?;
        let mut table = LiveSst {
            family: 0,
            len,
            session: None,
            checksum: None,
        };

        let mut is_crc32c = false;
        loop {
            match self.number()? {
                END => break,
                CHECKSUM => table.checksum = self.bytes()?.try_into().ok().map(u32::from_be_bytes),
                CHECKSUM_FUNCTION => is_crc32c = self.bytes()? == b"FileChecksumCrc32c",
                UNIQUE_ID => {
                    table.session = Some(u64::from_le_bytes(*self.bytes()?.first_chunk()?))
                }
                _ => self.bytes().map(drop)?,
            }
        }

        if !is_crc32c {
            table.checksum = None;
        }
        Some((number, table))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rocks::open::wal_scan;

    /// A MANIFEST of RocksDB 11.8 with five families and three SST files.
    const MANIFEST: &[u8] = include_bytes!("../../../tests/fixtures/format-6/db/MANIFEST-000022");

    fn edit(bytes: Vec<u8>) -> Payload {
        Payload { bytes, end: 0 }
    }

    #[test]
    fn add_reads_manifest_of_rocksdb() {
        let edits = wal_scan::payloads(MANIFEST).0;
        let all = ManifestState::of(&edits).unwrap();
        assert_eq!((all.last_sequence, all.is_complete), (35, true));
        assert_eq!((all.unflushed_wals.len(), all.family_names().len()), (5, 5));
        assert!(all.live_ssts.keys().eq(&[12, 13, 14]));
        assert_eq!(
            all.database_id.unwrap(),
            include_bytes!("../../../tests/fixtures/format-6/db/IDENTITY")
        );
        let begun = ManifestState::of(&edits[..5]).unwrap();
        assert!(!begun.is_complete, "some families are missing");
    }

    #[test]
    fn add_accepts_truncated_edits_without_panic_and_refuses_unknown_tags() {
        for Payload { bytes: edit, .. } in wal_scan::payloads(MANIFEST).0 {
            for len in 0..edit.len() {
                let _ = ManifestState::default().add(&edit[..len]);
            }
            let mut unknown = edit.clone();
            unknown.extend([8, 0]);
            assert_eq!(ManifestState::default().add(&unknown), None);
        }
        // The tags of older formats, and one that a later version may add.
        for tag in [&[7_u8][..], &[100], &[0x85, 0x40], &[0xff; 10], &[0x80; 9]] {
            assert_eq!(
                ManifestState::default().add(&[tag, &[0; 20]].concat()),
                None
            );
        }
    }

    /// Edits of a later version, as RocksDB 11.8 reads them.
    #[test]
    fn add_skips_ignorable_tags_of_later_versions() {
        let mut edits = wal_scan::payloads(MANIFEST).0;
        let expected = ManifestState::of(&edits);
        assert!(expected.is_some());
        for edit in &mut edits {
            edit.bytes.splice(0..0, [0x8c, 0x40, 3, 7, 7, 7]);
        }
        assert_eq!(ManifestState::of(&edits), expected);
    }

    #[test]
    fn families_are_apart_until_each_is_flushed_idle_or_dropped() {
        let flush = |family, log| vec![2, log, 0xc8, 0x01, family];
        let is_apart = |last: Vec<u8>| {
            let edits = [flush(0, 5), flush(1, 5), vec![10, 5], flush(0, 9), last].map(edit);
            ManifestState::of(&edits)
                .unwrap()
                .are_families_flushed_apart()
        };
        assert!(is_apart(Vec::new()) && is_apart(flush(1, 7)));
        let (min_wal, drop) = (vec![10, 9], vec![0xc8, 0x01, 1, 0xca, 0x01]);
        assert_eq!([flush(1, 9), min_wal, drop].map(is_apart), [false; 3]);
    }

    #[test]
    fn added_tables_include_deleted_ones() {
        let added = vec![103, 0, 7, 99, 1, b'a', 1, b'z', 4, 5, 1];
        let state = ManifestState::of(&[added, vec![6, 0, 7]].map(edit)).unwrap();
        assert_eq!(state.added_ssts, BTreeSet::from([7]));
    }

    #[test]
    fn number_reads_up_to_64_bits() {
        let number = |bytes: &[u8]| Input(bytes).number();
        assert_eq!(number(&[0xac, 0x02]), Some(300));
        assert_eq!(number(&[&[0xff; 9][..], &[1]].concat()), Some(u64::MAX));
        assert_eq!(number(&[&[0xff; 9][..], &[2]].concat()), None);
        assert_eq!(number(&[0x80]), None);
    }
}
