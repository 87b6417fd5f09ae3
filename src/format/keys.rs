//! The layout of the keys in the database.
//!
//! The keys of group 0 have no prefix. Other groups prefix the same keys with their id:
//!
//! ```text
//! /format                                  format version and store id
//! /raft/first_index                        group 0
//! /raft/entry/<index: 8 bytes, big-endian>
//! /raft/metadata/<name>
//! /group/<id: 8 bytes, big-endian>/raft/first_index
//! /group/<id: 8 bytes, big-endian>/raft/entry/<index: 8 bytes, big-endian>
//! ```
//!
//! In a store's own database, the key of an entry also begins with the number of its segment,
//! except in group 0. The segment map of such a database has one record for each extent, and the
//! progress records have ascending numbers:
//!
//! ```text
//! <segment: 8 bytes, big-endian>/group/<id>/raft/entry/<index>
//! /extent/<id: 8 bytes, big-endian><first index: 8 bytes, big-endian>
//! /progress/<number: 8 bytes, big-endian>
//! ```
//!
//! A borrowed database instead has one key with the number of the store's last write:
//!
//! ```text
//! /chain/<number: 8 bytes, big-endian>
//! ```
//!
//! Invariants:
//! 1. The keys of one group share a prefix that no other group's keys have.
//! 2. Entry keys of a group sort by index, because the index is big-endian and last.
//! 3. No other key of the group sorts between two of its entry keys.

use std::ops::{Deref, DerefMut, Range};

use byteorder::{BigEndian, ByteOrder};

/// The key of the store's format record.
pub const FORMAT: &[u8] = b"/format";

/// The prefix that all keys of group 0 share.
pub(crate) const GROUP_ZERO: &[u8] = b"/raft/";

const GROUP: &[u8] = b"/group/";
const ENTRY: &[u8] = b"/raft/entry/";
const METADATA: &[u8] = b"/raft/metadata/";
const GROUP_ID_LEN: usize = 8;
const INDEX_LEN: usize = 8;
const SEGMENT_LEN: usize = 8;

/// The key range of the segment map: all keys with the prefix `/extent/` (`0` is the byte after
/// `/`). It sorts before the format record and the prefixes of all groups.
pub const EXTENTS: Range<&[u8]> = b"/extent/"..b"/extent0";

/// The key range of the links of the write chain: all keys with the prefix `/chain/`. It sorts
/// before all other keys, so that no read of a group passes the tombstones of old links.
pub(crate) const LINKS: Range<&[u8]> = b"/chain/"..b"/chain0";

/// The prefix of the progress records. It sorts after the states of all groups but group 0, which
/// has no part in these records.
const PROGRESS: &[u8] = b"/progress/";

/// The kinds of state records. A group has at most one record of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Meta {
    /// The first index, the truncated index and its term.
    FirstIndex,
    /// The last index and its term.
    LastIndex,
    /// Term, vote and commit index.
    HardState,
    /// The configuration and the applied index it belongs to.
    ConfState,
    /// The first index not known to be committed.
    UncommitIndex,
    /// The newest snapshot.
    Snapshot,
}

impl Meta {
    /// All kinds, in the order of [Storage format].
    ///
    /// [Storage format]: crate::docs::format
    pub const ALL: [Meta; 6] = [
        Meta::FirstIndex,
        Meta::LastIndex,
        Meta::HardState,
        Meta::ConfState,
        Meta::UncommitIndex,
        Meta::Snapshot,
    ];

    /// The kinds that are stored in the column family of the states: all but the snapshot, which
    /// can be large.
    pub const STATES: [Meta; 5] = [
        Meta::FirstIndex,
        Meta::LastIndex,
        Meta::HardState,
        Meta::ConfState,
        Meta::UncommitIndex,
    ];

    /// Returns the key of this record in group 0.
    pub const fn key(self) -> &'static [u8] {
        match self {
            Meta::FirstIndex => b"/raft/first_index",
            Meta::LastIndex => b"/raft/last_index",
            Meta::HardState => b"/raft/hard_state",
            Meta::ConfState => b"/raft/conf_state",
            Meta::UncommitIndex => b"/raft/uncommit_index",
            Meta::Snapshot => b"/raft/snapshot",
        }
    }
}

/// The length of an entry's key in a group other than 0, in bytes and without a segment number.
/// Only the keys of metadata records, which end with a name, can be longer.
pub const KEY_LEN_MAX: usize = GROUP.len() + GROUP_ID_LEN + ENTRY.len() + INDEX_LEN;
const _: () = assert!(KEY_LEN_MAX == 35);

/// The length of an entry's key that begins with a segment number, in bytes.
const SEGMENT_KEY_LEN: usize = SEGMENT_LEN + KEY_LEN_MAX;

/// A key on the stack. Every write needs several keys, and this type avoids their allocation.
pub(crate) struct KeyBuf {
    bytes: [u8; KEY_LEN_MAX],
    len: usize,
}

impl KeyBuf {
    const fn new() -> Self {
        KeyBuf {
            bytes: [0; KEY_LEN_MAX],
            len: 0,
        }
    }

    /// Appends `part`. The caller ensures that the whole key fits in [`KEY_LEN_MAX`] bytes.
    fn extend_from_slice(&mut self, part: &[u8]) {
        let end = self.len + part.len();
        debug_assert!(end <= KEY_LEN_MAX, "the key exceeds KEY_LEN_MAX");

        if let Some(target) = self.bytes.get_mut(self.len..end) {
            target.copy_from_slice(part);
            self.len = end;
        }
    }
}

impl Deref for KeyBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.bytes.get(..self.len).unwrap_or_default()
    }
}

impl DerefMut for KeyBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        self.bytes.get_mut(..self.len).unwrap_or_default()
    }
}

/// The length of the prefix that the entries of one group share in one segment, in bytes.
pub(crate) const SEGMENT_PREFIX_LEN: usize = SEGMENT_KEY_LEN - INDEX_LEN;

/// Appends the prefix of a group to `out`; group 0 has none.
fn put_prefix(out: &mut KeyBuf, group: u64) {
    if group != 0 {
        out.extend_from_slice(GROUP);
        out.extend_from_slice(&group.to_be_bytes());
    }
}

/// Returns the key of a state record.
pub fn meta(group: u64, meta: Meta) -> Vec<u8> {
    meta_buf(group, meta).to_vec()
}

/// Returns the key of a state record on the stack.
pub(crate) fn meta_buf(group: u64, meta: Meta) -> KeyBuf {
    let mut key = KeyBuf::new();
    put_prefix(&mut key, group);
    key.extend_from_slice(meta.key());
    key
}

/// Returns the key of an entry, without a segment number.
pub fn entry(group: u64, index: u64) -> Vec<u8> {
    entry_buf(group, index).to_vec()
}

/// Returns the key of an entry on the stack.
pub(crate) fn entry_buf(group: u64, index: u64) -> KeyBuf {
    let mut key = KeyBuf::new();
    put_prefix(&mut key, group);
    key.extend_from_slice(ENTRY);
    key.extend_from_slice(&index.to_be_bytes());
    key
}

/// Replaces the index in the key of an entry.
#[inline]
pub(crate) fn set_index(entry_key: &mut [u8], index: u64) {
    if let Some(tail) = entry_key.last_chunk_mut::<INDEX_LEN>() {
        *tail = index.to_be_bytes();
    }
}

/// Returns the key of an entry in a segment. The keys of group 0 have no segment number.
pub fn entry_in_segment(segment: u64, group: u64, index: u64) -> Vec<u8> {
    if group == 0 {
        return entry(group, index);
    }
    [&segment.to_be_bytes(), &*entry_buf(group, index)].concat()
}

/// Replaces the segment number in a key of [`entry_in_segment`]; does nothing for group 0.
///
/// The key is at the end of `bytes`, so the caller can pass an encoded put up to the end of its
/// key.
#[inline]
pub(crate) fn set_segment(bytes: &mut [u8], group: u64, segment: u64) {
    if group != 0
        && let Some(key) = bytes.last_chunk_mut::<SEGMENT_KEY_LEN>()
    {
        key[..SEGMENT_LEN].copy_from_slice(&segment.to_be_bytes());
    }
}

/// Returns whether the entry key at the end of `bytes` has a segment number other than `segment`.
/// Returns false for group 0, whose keys have no segment number.
#[inline]
pub(crate) fn has_other_segment(bytes: &[u8], group: u64, segment: u64) -> bool {
    let key = bytes.last_chunk::<SEGMENT_KEY_LEN>();
    group != 0 && key.is_some_and(|key| segment_of(key) != Some(segment))
}

/// Returns the segment number at the start of a key of [`entry_in_segment`].
#[inline]
pub(crate) fn segment_of(key: &[u8]) -> Option<u64> {
    key.first_chunk().map(|number| u64::from_be_bytes(*number))
}

/// Returns the index if `key` is an entry key of group 0. Ignores any bytes after the index.
pub(crate) fn group_zero_index_of(key: &[u8]) -> Option<u64> {
    key.strip_prefix(ENTRY)?
        .first_chunk()
        .map(|index| u64::from_be_bytes(*index))
}

/// Returns the lowest index whose entry key in `group` sorts at or after `bound`, or `u64::MAX` if
/// there is none. `bound` need not be a valid key.
#[cfg(any(test, feature = "tools"))]
pub(crate) fn first_index_from(group: u64, bound: &[u8]) -> u64 {
    let prefix = [&group_floor(group), ENTRY].concat();
    let Some(rest) = bound.strip_prefix(&*prefix) else {
        // The bound sorts either before or after all entries of the group.
        return if *bound < *prefix { 0 } else { u64::MAX };
    };

    // A bound that ends within the index is padded with zeros.
    let index_bytes = std::array::from_fn(|offset| rest.get(offset).copied().unwrap_or(0));
    let index = u64::from_be_bytes(index_bytes);

    // A bound that continues after the index sorts after the key of that index.
    if rest.len() > INDEX_LEN {
        index.saturating_add(1)
    } else {
        index
    }
}

/// Returns the group of `low` if the key range `[low, high)` does not reach beyond that group.
#[cfg(any(test, feature = "tools"))]
pub(crate) fn only_group_in(low: &[u8], high: &[u8]) -> Option<u64> {
    group_of(low).filter(|group| *high <= *group_range(*group).end)
}

/// Returns the key of the extent of a group that begins at index `first`.
pub fn extent(group: u64, first: u64) -> Vec<u8> {
    [EXTENTS.start, &group.to_be_bytes(), &first.to_be_bytes()].concat()
}

/// Returns the group and the first index if the key is that of an extent.
pub fn parse_extent(key: &[u8]) -> Option<(u64, u64)> {
    let (group, first) = key.strip_prefix(EXTENTS.start)?.split_first_chunk()?;
    let group = u64::from_be_bytes(*group);
    let first = u64::from_be_bytes(first.try_into().ok()?);
    Some((group, first))
}

/// Returns the key of the progress record with this number.
#[inline]
pub fn progress(number: u64) -> [u8; PROGRESS.len() + INDEX_LEN] {
    let mut key = [0; PROGRESS.len() + INDEX_LEN];
    let (prefix, tail) = key.split_at_mut(PROGRESS.len());
    prefix.copy_from_slice(PROGRESS);
    tail.copy_from_slice(&number.to_be_bytes());
    key
}

/// Returns the number if the key is that of a progress record.
pub fn parse_progress(key: &[u8]) -> Option<u64> {
    let number = key.strip_prefix(PROGRESS)?.try_into().ok()?;
    Some(u64::from_be_bytes(number))
}

/// Returns the exclusive upper bound of a group's entry keys: the key of index `u64::MAX`, followed
/// by a zero byte.
pub fn entries_end(group: u64) -> Vec<u8> {
    let mut key = entry(group, u64::MAX);
    key.push(0);
    key
}

/// Returns the key of a metadata record.
pub fn metadata(group: u64, name: &[u8]) -> Vec<u8> {
    [&group_floor(group), METADATA, name].concat()
}

/// Returns the range of a group's metadata records whose names begin with `prefix`.
pub fn metadata_range(group: u64, prefix: &[u8]) -> Range<Vec<u8>> {
    prefix_range(metadata(group, prefix))
}

/// Returns the range of all keys of a group.
pub(crate) fn group_range(group: u64) -> Range<Vec<u8>> {
    // After its prefix, each group has the same keys as group 0.
    prefix_range([&group_floor(group), GROUP_ZERO].concat())
}

/// Returns the range of the keys that begin with `prefix`, which begins with a slash.
fn prefix_range(prefix: Vec<u8>) -> Range<Vec<u8>> {
    // The end is the prefix with its last byte incremented. Trailing bytes of 0xff cannot be
    // incremented and are removed first; the slash ensures that a byte remains.
    let mut end = prefix.clone();
    while end.pop_if(|last| *last == u8::MAX).is_some() {}
    if let Some(last) = end.last_mut() {
        *last += 1;
    }

    prefix..end
}

/// Returns the key prefix of group `id`, which is empty for group 0. No key of this or a higher
/// group sorts before it.
pub fn group_floor(id: u64) -> Vec<u8> {
    let mut key = KeyBuf::new();
    put_prefix(&mut key, id);
    key.to_vec()
}

/// Returns the key of the link that the write with this number puts.
pub(crate) fn link(number: u64) -> Vec<u8> {
    [LINKS.start, &number.to_be_bytes()].concat()
}

/// Returns the number in the key of a [`link`].
pub(crate) fn parse_link(key: &[u8]) -> Option<u64> {
    let number = key.strip_prefix(LINKS.start)?.try_into().ok()?;
    Some(u64::from_be_bytes(number))
}

/// A parsed key of the raft column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key<'a> {
    /// The key of the store's format record.
    Format,
    /// The key of a state record: the group's id and the kind.
    Meta(u64, Meta),
    /// The key of an entry: the group's id and the index.
    Entry(u64, u64),
    /// The key of a metadata record: the group's id and the name.
    Metadata(u64, &'a [u8]),
}

/// Parses a key. Returns `None` for an unknown key, and also for the key of an extent, a progress
/// record or a link, and for a key that begins with a segment number.
pub fn parse(key: &[u8]) -> Option<Key<'_>> {
    if key == FORMAT {
        return Some(Key::Format);
    }

    let (group, rest) = match key.strip_prefix(GROUP) {
        None => (0, key),
        Some(tail) => {
            let (id, rest) = tail.split_at_checked(GROUP_ID_LEN)?;
            let group = BigEndian::read_u64(id);
            // The store never writes group 0 with a prefix, so that each record has only one key.
            if group == 0 {
                return None;
            }
            (group, rest)
        }
    };

    if let Some(index) = rest.strip_prefix(ENTRY) {
        if index.len() != INDEX_LEN {
            return None;
        }
        return Some(Key::Entry(group, BigEndian::read_u64(index)));
    }
    if let Some(name) = rest.strip_prefix(METADATA) {
        return Some(Key::Metadata(group, name));
    }
    Meta::ALL
        .into_iter()
        .find(|kind| kind.key() == rest)
        .map(|kind| Key::Meta(group, kind))
}

/// Returns the group and the kind if `key` belongs to a record of [`Meta::STATES`].
pub fn state_of(key: &[u8]) -> Option<(u64, Meta)> {
    match parse(key)? {
        Key::Meta(group, meta) if meta != Meta::Snapshot => Some((group, meta)),
        _ => None,
    }
}

/// The name under which SST files record that their filters were built with [`filter_prefix`].
/// Change this name whenever that function changes, or RocksDB reuses stale filters.
pub(crate) const FILTER_PREFIX_NAME: &str = "raft-rocks.1";

/// Returns the part of a key that the filter of an SST file records.
///
/// For a metadata record, this is the key without the name, so all metadata of a group shares one
/// prefix. Any other key is recorded whole.
pub(crate) fn filter_prefix(key: &[u8]) -> &[u8] {
    let len = match parse(key) {
        Some(Key::Metadata(_, name)) => key.len() - name.len(),
        _ => key.len(),
    };
    key.get(..len).unwrap_or(key)
}

/// Returns the group whose prefix a key has, even if [`parse`] does not know the key.
pub(crate) fn group_of(key: &[u8]) -> Option<u64> {
    if key.starts_with(GROUP_ZERO) {
        return Some(0);
    }

    let id = key.strip_prefix(GROUP)?.first_chunk::<GROUP_ID_LEN>()?;
    // The store never writes group 0 with a prefix, so such a key belongs to no group.
    Some(u64::from_be_bytes(*id)).filter(|id| *id != 0)
}

/// Formats a key for messages, with group and index in decimal and unprintable bytes escaped.
pub fn display(key: &[u8]) -> String {
    if let Some((group, first)) = parse_extent(key) {
        return format!("/extent/{group}/{first}");
    }
    if let Some(number) = parse_progress(key) {
        return format!("/progress/{number}");
    }
    if let Some(number) = parse_link(key) {
        return format!("/chain/{number}");
    }

    match parse(key) {
        Some(Key::Entry(0, index)) => format!("/raft/entry/{index}"),
        Some(Key::Entry(group, index)) => format!("/group/{group}/raft/entry/{index}"),
        Some(Key::Meta(0, kind)) => kind.key().escape_ascii().to_string(),
        Some(Key::Meta(group, kind)) => format!("/group/{group}{}", kind.key().escape_ascii()),
        Some(Key::Metadata(group @ 1.., name)) => {
            format!("/group/{group}{}", metadata(0, name).escape_ascii())
        }
        Some(Key::Format | Key::Metadata(..)) | None => key.escape_ascii().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_group_zero_have_no_prefix() {
        assert_eq!(meta(0, Meta::FirstIndex), b"/raft/first_index");
        assert_eq!(meta(0, Meta::LastIndex), b"/raft/last_index");
        assert_eq!(meta(0, Meta::HardState), b"/raft/hard_state");
        assert_eq!(meta(0, Meta::ConfState), b"/raft/conf_state");
        assert_eq!(meta(0, Meta::UncommitIndex), b"/raft/uncommit_index");
        assert_eq!(meta(0, Meta::Snapshot), b"/raft/snapshot");
        assert_eq!(entry(0, 0x0102), b"/raft/entry/\0\0\0\0\0\0\x01\x02");
    }

    #[test]
    fn keys_of_other_groups_have_a_prefix() {
        assert_eq!(
            meta(1, Meta::Snapshot),
            b"/group/\0\0\0\0\0\0\0\x01/raft/snapshot"
        );
        assert_eq!(entry(u64::MAX, 7).len(), KEY_LEN_MAX);
    }

    /// Decimal indexes would sort 10 before 9, and little-endian ones 256 before 255.
    #[test]
    fn entry_keys_sort_by_index_below_their_upper_bound() {
        for group in [0, 1, 255, 256, u64::MAX] {
            assert!(entry(group, 9) < entry(group, 10));
            assert!(entry(group, 255) < entry(group, 256));
            assert!(entry(group, u64::MAX) < entries_end(group));

            for kind in Meta::ALL {
                // No state record lies among the entries (invariant 3).
                let key = meta(group, kind);
                assert!(key < entry(group, 0) || key > entries_end(group));
            }
        }
    }

    #[test]
    fn keys_of_groups_do_not_interleave() {
        assert!(entries_end(1) < group_floor(2));
        assert!(meta(1, Meta::UncommitIndex) < group_floor(2));
        assert!(entries_end(0) > entry(0, u64::MAX));

        // The format record comes first, then the groups from 1 on, and group 0 last.
        assert!(group_floor(1).as_slice() > FORMAT);
        assert!(entry(u64::MAX, 0) < entry(0, 0));
    }

    #[test]
    fn parse_accepts_only_keys_that_the_store_writes() {
        for group in [0, 1, u64::MAX] {
            for kind in Meta::ALL {
                assert_eq!(parse(&meta(group, kind)), Some(Key::Meta(group, kind)));
            }
            for index in [0, 1, u64::MAX] {
                assert_eq!(parse(&entry(group, index)), Some(Key::Entry(group, index)));
            }
            assert_eq!(parse(&entries_end(group)), None);
        }

        assert_eq!(parse(FORMAT), Some(Key::Format));

        // Invalid keys: group 0 with a prefix, an empty key, and a prefix without an id.
        assert_eq!(parse(b"/group/\0\0\0\0\0\0\0\0/raft/snapshot"), None);
        assert_eq!(parse(b""), None);
        assert_eq!(parse(b"/group/"), None);
    }

    /// RocksDB requires that the prefix of a prefix is that prefix itself, and that prefixes sort
    /// like their keys (`prefix_extractor` in `options.h`).
    #[test]
    fn filter_prefixes_are_their_own_and_sort_like_their_keys() {
        let mut keys = vec![FORMAT.to_vec()];
        for group in [0, 1, 256, u64::MAX] {
            keys.extend(Meta::ALL.map(|kind| meta(group, kind)));
            keys.extend(["", "a", "b"].map(|name| metadata(group, name.as_bytes())));
        }
        keys.sort();

        let mut prefixes: Vec<&[u8]> = keys.iter().map(|key| filter_prefix(key)).collect();
        assert!(prefixes.is_sorted());
        assert!(
            prefixes
                .iter()
                .all(|prefix| filter_prefix(prefix) == *prefix)
        );

        // The format record has one prefix. Each of the four groups has one per state record, and
        // one for all its metadata.
        prefixes.dedup();
        assert_eq!(prefixes.len(), 1 + 4 * (Meta::ALL.len() + 1));
    }

    #[test]
    fn display_shows_group_and_index_in_decimal() {
        assert_eq!(display(&entry(0, 10)), "/raft/entry/10");
        assert_eq!(
            display(&meta(3, Meta::HardState)),
            "/group/3/raft/hard_state"
        );
        assert_eq!(display(b"/raft/\xff"), "/raft/\\xff");
    }
}
