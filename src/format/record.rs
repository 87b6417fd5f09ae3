//! Encodes and decodes the values in the database, which are versioned and checksummed records.
//!
//! A group has *entries*, *state records* (one per kind of [`Meta`], such as the hard state) and
//! *metadata records* (named values of the application). The store also has one format record, and
//! the extents of the segment map. The payload of an entry is shown below, that of a metadata
//! record is the plain value, and all other payloads are protobuf messages.
//!
//! Every value starts with an envelope of eight bytes. Integers are big-endian.
//!
//! ```text
//!  0        1      2       4          8
//! +--------+------+-------+----------+-----------------------------+
//! | format | kind | flags | CRC-32C  | payload                     |
//! +--------+------+-------+----------+-----------------------------+
//!
//! entry (kind 0x10 + entry type; flag 1: the deprecated `sync_log`; flag 2: compressed data)
//!  0        1      2       4          8      16               20
//! +--------+------+-------+----------+------+----------------+---------+------+
//! | 1      | 0x1t | flags | CRC-32C  | term | context length | context | data |
//! +--------+------+-------+----------+------+----------------+---------+------+
//! ```
//!
//! Invariants:
//! 1. The checksum covers format, kind and flags, the group id, an index and the payload. Group id
//!    and index come from the key, so a record that is stored under the wrong key is refused. In
//!    place of an index, state records use 0, and metadata records the checksum of their name.
//! 2. Every flipped bit is detected: CRC-32C detects all single-bit errors at any length.
//! 3. Decoding never panics, for any input.
//! 4. `decode(encode(x)) == x`. The index of an entry is stored in its key only.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use raft::eraftpb;

#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{CorruptionKind, Error, Reason};
use crate::format::compression::decompress;
use crate::format::crc;
use crate::format::keys::Meta;
use crate::format::write_batch::for_varint;

/// The version of the envelope and of entries.
pub const FORMAT_VERSION: u8 = 1;

/// The format version of a whole store ([Storage format]). An open refuses any other version.
///
/// [Storage format]: crate::docs::format
pub const STORE_VERSION: u32 = 7;

/// The length of the envelope before a payload, in bytes.
pub const ENVELOPE_LEN: usize = 8;

/// The length of an entry's envelope, term and context length, in bytes.
pub const ENTRY_HEADER_LEN: usize = 20;
const _: () = assert!(ENTRY_HEADER_LEN == ENVELOPE_LEN + 8 + 4);

/// The position of the checksum in the envelope. The bytes before it (format, kind and flags) are
/// called the prefix.
const CRC_OFFSET: usize = 4;

/// Takes the place of the index in the checksum of a record whose key has no index (invariant 1).
const NO_INDEX: u64 = 0;
/// Takes the place of the group id in the checksum of the format record.
const NO_GROUP: u64 = 0;

const FLAG_SYNC_LOG: u16 = 1;
const FLAG_COMPRESSED: u16 = 2;

// The kinds 0x01 to 0x06 are state records: see `kind_of`.
const KIND_FORMAT: u8 = 0x07;
const KIND_METADATA: u8 = 0x08;
const KIND_EXTENT: u8 = 0x09;
/// The kind of a normal entry. The other types of entries add their [`entry_type_code`].
const KIND_ENTRY: u8 = 0x10;

/// A mismatch between stored bytes and the expected record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("corrupt record: expected {expected}, found {found}")]
pub struct Corruption {
    /// The expected content.
    pub expected: String,
    /// The content found.
    pub found: String,
}

impl Corruption {
    fn new(expected: impl Into<String>, found: impl Into<String>) -> Self {
        Corruption {
            expected: expected.into(),
            found: found.into(),
        }
    }

    /// Returns the error for corruption of the record at `key`.
    pub(crate) fn at(self, kind: CorruptionKind, key: impl Into<String>) -> Error {
        Error::corruption(kind, key, self.expected, self.found)
    }
}

/// The payload of `/raft/first_index`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FirstIndex {
    /// The first index of the log.
    #[prost(uint64, tag = "1")]
    pub first_index: u64,
    /// The index before the log, `first_index - 1`.
    #[prost(uint64, tag = "2")]
    pub truncated_index: u64,
    /// The term at the truncated index.
    #[prost(uint64, tag = "3")]
    pub truncated_term: u64,
    /// The members before the applied configuration changes of the log, by ascending index. The
    /// list may have gaps. It is in this record because a compaction ends the use of an item.
    #[prost(message, repeated, tag = "4")]
    pub former_members: Vec<FormerMembers>,
}

/// The configuration that a change has replaced.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FormerMembers {
    /// The index of the change.
    #[prost(uint64, tag = "1")]
    pub change: u64,
    /// The configuration at the index before it.
    #[prost(message, required, tag = "2")]
    pub members: ConfState,
}

/// The payload of `/raft/last_index`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LastIndex {
    /// The last index of the log, or `first_index - 1` if it is empty.
    #[prost(uint64, tag = "1")]
    pub last_index: u64,
    /// The term at the last index.
    #[prost(uint64, tag = "2")]
    pub last_term: u64,
    /// The commit index, which [`UncommitIndex`] also records. If one of the two records is lost, a
    /// repair takes the commit index from the other.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// The payload of `/raft/hard_state`, in the wire format of raft-rs's `HardState`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HardState {
    /// The current term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The node that got the vote of this term, or 0.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    /// The last index known to be committed.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// A configuration, in the wire format of raft-rs's `ConfState`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfState {
    /// The voters (incoming, in a joint configuration).
    #[prost(uint64, repeated, tag = "1")]
    pub voters: Vec<u64>,
    /// The learners.
    #[prost(uint64, repeated, tag = "2")]
    pub learners: Vec<u64>,
    /// The outgoing voters of a joint configuration.
    #[prost(uint64, repeated, tag = "3")]
    pub voters_outgoing: Vec<u64>,
    /// Voters that become learners when the joint configuration is left.
    #[prost(uint64, repeated, tag = "4")]
    pub learners_next: Vec<u64>,
    /// Whether raft leaves the joint configuration by itself.
    #[prost(bool, tag = "5")]
    pub auto_leave: bool,
}

impl ConfState {
    /// Returns the ids of the members, by their roles.
    pub(crate) fn id_lists(&self) -> [&[u64]; 4] {
        [
            &self.voters,
            &self.learners,
            &self.voters_outgoing,
            &self.learners_next,
        ]
    }

    /// Returns the ids of all members. A joint configuration repeats some.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.id_lists().into_iter().flatten().copied()
    }

    /// Compares two configurations as sets, because raft-rs lists the ids in any order.
    pub(crate) fn has_same_members(&self, other: &ConfState) -> bool {
        let to_set = |ids: &[u64]| BTreeSet::from_iter(ids.iter().copied());
        self.auto_leave == other.auto_leave
            && (self == other || self.id_lists().map(to_set) == other.id_lists().map(to_set))
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.ids().any(|member| member == id)
    }
}

/// The payload of `/raft/conf_state`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AppliedConfState {
    /// The configuration at the applied index.
    #[prost(message, required, tag = "1")]
    pub conf_state: ConfState,
    /// The applied index.
    #[prost(uint64, tag = "2")]
    pub applied: u64,
    /// The creation id, which is absent or zero in an imported group.
    ///
    /// The id has no record of its own, because that record would never be rewritten. It would stay
    /// in an old SST file, and each lookup would search all newer files first.
    #[prost(message, optional, tag = "3")]
    pub creation_id: Option<CreationId>,
    /// The node whose votes the group holds, if it is known.
    #[prost(message, optional, tag = "4")]
    pub owner: Option<Owner>,
    /// Whether the last started node has kept its data in another database.
    #[prost(bool, tag = "5")]
    pub has_external_data: bool,
    /// The index of a snapshot whose rows have not been imported completely. It counts only while
    /// that snapshot is the stored one.
    #[prost(uint64, optional, tag = "6")]
    pub unimported_snapshot: Option<u64>,
}

/// A node, and the store on which it has started.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Owner {
    /// The Raft id of the node.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// The first 8 bytes of the store id.
    #[prost(fixed64, tag = "2")]
    pub store_id_high: u64,
    /// The other 8 bytes.
    #[prost(fixed64, tag = "3")]
    pub store_id_low: u64,
}

impl Owner {
    pub(crate) fn new(node: u64, store_id: [u8; 16]) -> Self {
        let store_id = u128::from_be_bytes(store_id);
        Owner {
            node,
            store_id_high: (store_id >> 64) as u64,
            store_id_low: store_id as u64,
        }
    }
}

/// The payload of `/raft/uncommit_index`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UncommitIndex {
    /// The first index that is not known to be committed.
    #[prost(uint64, tag = "1")]
    pub uncommit_index: u64,
}

/// The payload of `/raft/snapshot`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SnapshotRecord {
    /// The index of the last entry that the data includes.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The term of that entry.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The configuration at that index.
    #[prost(message, required, tag = "3")]
    pub conf_state: ConfState,
    /// The data; empty if it is stored in a file.
    #[prost(bytes = "vec", tag = "4")]
    pub data: Vec<u8>,
    /// The file of the data, unless it is stored in this record.
    #[prost(message, optional, tag = "5")]
    pub file: Option<SnapshotFile>,
}

/// The file that holds a snapshot's data.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SnapshotFile {
    /// The file's name in the snapshot directory.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The length of the data in bytes, without the file's headers and checksums.
    #[prost(uint64, tag = "2")]
    pub data_bytes: u64,
    /// The CRC-32C of the data.
    #[prost(uint32, tag = "3")]
    pub data_crc: u32,
}

/// The id that a group got with its first write.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CreationId {
    /// The first 8 of 16 random bytes.
    #[prost(fixed64, tag = "1")]
    pub high: u64,
    /// The other 8 bytes.
    #[prost(fixed64, tag = "2")]
    pub low: u64,
}

impl CreationId {
    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Self {
        let id = u128::from_be_bytes(bytes);
        CreationId {
            high: (id >> 64) as u64,
            low: id as u64,
        }
    }

    pub(crate) fn to_bytes(self) -> [u8; 16] {
        ((u128::from(self.high) << 64) | u128::from(self.low)).to_be_bytes()
    }
}

/// The payload of `/format`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StoreFormat {
    /// The format version of all records in the store.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// The identity of the store: 16 random bytes, generated at its creation.
    #[prost(bytes = "vec", tag = "2")]
    pub store_id: Vec<u8>,
    /// Whether the database is the store's own, with a sync marker and segments.
    #[prost(bool, tag = "3")]
    pub owns_database: bool,
}

/// The payload of a record of the segment map. It describes an extent: a run of consecutive entries
/// of one group in one segment. The group and the first index are in the record's key.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ExtentRecord {
    /// The index after the last entry.
    #[prost(uint64, tag = "1")]
    pub end: u64,
    /// The segment of the entries.
    #[prost(uint64, tag = "2")]
    pub segment: u64,
    /// The size of the entries in an SST file, in bytes.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Whether the extent continues past `end` up to the group's last index, so that appends can
    /// lengthen it without rewriting this record.
    #[prost(bool, tag = "4")]
    pub is_open: bool,
}

impl From<&eraftpb::HardState> for HardState {
    fn from(state: &eraftpb::HardState) -> Self {
        HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
        }
    }
}

impl From<&HardState> for eraftpb::HardState {
    fn from(record: &HardState) -> Self {
        let mut state = eraftpb::HardState::default();
        state.term = record.term;
        state.vote = record.vote;
        state.commit = record.commit;
        state
    }
}

impl From<&eraftpb::ConfState> for ConfState {
    fn from(state: &eraftpb::ConfState) -> Self {
        ConfState {
            voters: state.voters.clone(),
            learners: state.learners.clone(),
            voters_outgoing: state.voters_outgoing.clone(),
            learners_next: state.learners_next.clone(),
            auto_leave: state.auto_leave,
        }
    }
}

impl From<&ConfState> for eraftpb::ConfState {
    fn from(record: &ConfState) -> Self {
        let mut state = eraftpb::ConfState::default();
        state.voters.clone_from(&record.voters);
        state.learners.clone_from(&record.learners);
        state.voters_outgoing.clone_from(&record.voters_outgoing);
        state.learners_next.clone_from(&record.learners_next);
        state.auto_leave = record.auto_leave;
        state
    }
}

/// Returns the kind byte in the envelope of a state record.
const fn kind_of(meta: Meta) -> u8 {
    match meta {
        Meta::FirstIndex => 0x01,
        Meta::LastIndex => 0x02,
        Meta::HardState => 0x03,
        Meta::ConfState => 0x04,
        Meta::UncommitIndex => 0x05,
        Meta::Snapshot => 0x06,
    }
}

/// Returns the CRC-32C over a record's `prefix` (format, kind and flags), the group id and index
/// from its key, and its payload (invariant 1).
#[inline(always)]
fn checksum(prefix: [u8; CRC_OFFSET], group: u64, index: u64, payload: &[u8]) -> u32 {
    let mut head = [0; CRC_OFFSET + 16];
    head[..CRC_OFFSET].copy_from_slice(&prefix);
    head[CRC_OFFSET..12].copy_from_slice(&group.to_be_bytes());
    head[12..].copy_from_slice(&index.to_be_bytes());

    crc::append(crc::append(0, &head), payload)
}

/// Encodes a record whose key has no index into a new vector: the envelope, and then `payload`.
fn encode_envelope(kind: u8, group: u64, payload: &impl Message) -> Vec<u8> {
    let mut out = Vec::with_capacity(ENVELOPE_LEN + payload.encoded_len());
    append_envelope(kind, group, payload, &mut out);
    out
}

/// Appends a record whose key has no index: the envelope, and then `payload`.
fn append_envelope(kind: u8, group: u64, payload: &impl Message, out: &mut Vec<u8>) {
    // The checksum is zero until the payload is encoded.
    let start = out.len();
    let prefix = [FORMAT_VERSION, kind, 0, 0];
    out.extend_from_slice(&prefix);
    out.extend_from_slice(&[0; 4]);

    let encoded = payload.encode(out);
    debug_assert!(encoded.is_ok(), "encoding to a vector cannot fail");

    // Fill in the checksum. The envelope was appended above, so neither lookup can fail.
    let record = out.get_mut(start..).unwrap_or_default();
    if let Some((head, payload)) = record.split_first_chunk_mut::<ENVELOPE_LEN>() {
        let crc = checksum(prefix, group, NO_INDEX, payload).to_be_bytes();
        head[CRC_OFFSET..].copy_from_slice(&crc);
    }
}

/// A record with a verified checksum.
struct VerifiedRecord<'a> {
    kind: u8,
    flags: u16,
    payload: &'a [u8],
}

/// Verifies the checksum and the format version of a record, and returns its kind, flags and
/// payload. `group` and `index` come from the record's key (invariant 1).
#[inline(always)]
fn verify_envelope(bytes: &[u8], group: u64, index: u64) -> Result<VerifiedRecord<'_>, Corruption> {
    let Some((&[format, kind, f0, f1, c0, c1, c2, c3], payload)) =
        bytes.split_first_chunk::<ENVELOPE_LEN>()
    else {
        let found = format!("{} bytes", bytes.len());
        return Err(Corruption::new(
            format!("at least {ENVELOPE_LEN} bytes"),
            found,
        ));
    };

    let stored_crc = u32::from_be_bytes([c0, c1, c2, c3]);
    let computed_crc = checksum([format, kind, f0, f1], group, index, payload);
    if stored_crc != computed_crc {
        let found = format!("{computed_crc:#010x}");
        return Err(Corruption::new(
            format!("checksum {stored_crc:#010x}"),
            found,
        ));
    }

    if format != FORMAT_VERSION {
        let found = format!("format {format}");
        return Err(Corruption::new(
            format!("record format {FORMAT_VERSION}"),
            found,
        ));
    }

    Ok(VerifiedRecord {
        kind,
        flags: u16::from_be_bytes([f0, f1]),
        payload,
    })
}

/// Verifies a record, which must be of this kind and have no flags, and returns its payload.
fn verified_payload(bytes: &[u8], kind: u8, group: u64, index: u64) -> Result<&[u8], Corruption> {
    let record = verify_envelope(bytes, group, index)?;
    if record.kind != kind || record.flags != 0 {
        let found = format!("kind {:#04x}, flags {:#06x}", record.kind, record.flags);
        return Err(Corruption::new(
            format!("kind {kind:#04x}, flags 0x0000"),
            found,
        ));
    }

    Ok(record.payload)
}

/// Verifies a record of this kind, and decodes its payload as a protobuf message.
fn decode_envelope<M: Message + Default>(
    bytes: &[u8],
    kind: u8,
    group: u64,
    index: u64,
) -> Result<M, Corruption> {
    let payload = verified_payload(bytes, kind, group, index)?;
    M::decode(payload).map_err(|e| Corruption::new("a protobuf message", e.to_string()))
}

/// The payload of a state record, of which a group has at most one per kind.
pub trait MetaRecord: Message + Default {
    /// The kind of the record, which determines its key.
    const META: Meta;
}

macro_rules! meta_records {
    ($($record:ty => $meta:ident),+ $(,)?) => {
        $(impl MetaRecord for $record {
            const META: Meta = Meta::$meta;
        })+
    };
}
meta_records! {
    FirstIndex => FirstIndex,
    LastIndex => LastIndex,
    HardState => HardState,
    AppliedConfState => ConfState,
    UncommitIndex => UncommitIndex,
    SnapshotRecord => Snapshot,
}

/// Encodes a state record of a group.
#[cfg(any(test, feature = "tools"))]
pub fn encode_meta<R: MetaRecord>(group: u64, record: &R) -> Vec<u8> {
    encode_envelope(kind_of(R::META), group, record)
}

/// Returns the length of an encoded state record, in bytes.
pub(crate) fn meta_len<R: MetaRecord>(record: &R) -> usize {
    ENVELOPE_LEN + record.encoded_len()
}

/// Appends an encoded state record to `out`.
pub(crate) fn append_meta<R: MetaRecord>(group: u64, record: &R, out: &mut Vec<u8>) {
    append_envelope(kind_of(R::META), group, record, out);
}

/// The protobuf keys of varint fields with the tags 1, 2 and 3. A key is the tag, shifted left by
/// three bits.
const VARINT_FIELD_KEYS: [u8; 3] = [0x08, 0x10, 0x18];

/// The longest encoding of such a field: one byte for the key, and ten for the value.
const VARINT_FIELD_LEN_MAX: usize = 11;

const ENCODED_INDEX_LEN_MAX: usize = ENVELOPE_LEN + VARINT_FIELD_KEYS.len() * VARINT_FIELD_LEN_MAX;

/// A [`LastIndex`], [`HardState`] or [`UncommitIndex`] record, encoded on the stack.
///
/// The bytes equal those of [`append_meta`]. Appends write these records all the time, so they are
/// encoded by hand: `prost` is slower, because it checks the buffer's capacity for each byte.
pub(crate) struct EncodedIndex {
    bytes: [u8; ENCODED_INDEX_LEN_MAX],
    len: usize,
}

impl EncodedIndex {
    #[inline(always)]
    pub(crate) fn last(group: u64, record: &LastIndex) -> Self {
        let fields = [record.last_index, record.last_term, record.commit];
        Self::new(group, Meta::LastIndex, fields)
    }

    #[inline(always)]
    pub(crate) fn hard_state(group: u64, state: &HardState) -> Self {
        let fields = [state.term, state.vote, state.commit];
        Self::new(group, Meta::HardState, fields)
    }

    /// Encodes an [`UncommitIndex`]. The record has only one field. The other two are passed as 0,
    /// which protobuf does not encode.
    #[inline(always)]
    pub(crate) fn uncommit(group: u64, uncommit_index: u64) -> Self {
        Self::new(group, Meta::UncommitIndex, [uncommit_index, 0, 0])
    }

    /// Encodes a record whose payload has `fields` under the tags 1 to 3. As in any protobuf
    /// message, a field with the value 0 is omitted.
    #[inline(always)]
    fn new(group: u64, meta: Meta, fields: [u64; 3]) -> Self {
        let mut bytes = [0; ENCODED_INDEX_LEN_MAX];
        let mut len = ENVELOPE_LEN;
        let mut push = |byte| {
            // The buffer fits three fields of the greatest length, so no byte is dropped.
            if let Some(target) = bytes.get_mut(len) {
                *target = byte;
            }
            len += 1;
        };

        for (field_key, value) in VARINT_FIELD_KEYS.into_iter().zip(fields) {
            if value != 0 {
                push(field_key);
                for_varint(value, &mut push);
            }
        }

        let prefix = [FORMAT_VERSION, kind_of(meta), 0, 0];
        let payload = bytes.get(ENVELOPE_LEN..len).unwrap_or_default();
        let crc = checksum(prefix, group, NO_INDEX, payload);
        bytes[..CRC_OFFSET].copy_from_slice(&prefix);
        bytes[CRC_OFFSET..ENVELOPE_LEN].copy_from_slice(&crc.to_be_bytes());

        EncodedIndex { bytes, len }
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        self.bytes.get(..self.len).unwrap_or_default()
    }
}

/// Decodes a state record of a group.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid record of this kind and group.
pub fn decode_meta<R: MetaRecord>(group: u64, bytes: &[u8]) -> Result<R, Corruption> {
    decode_envelope(bytes, kind_of(R::META), group, NO_INDEX)
}

/// Returns the number that takes the place of the index in the checksum of a metadata record. It
/// binds the record to its name (invariant 1).
fn index_of_name(name: &[u8]) -> u64 {
    crc32c::crc32c(name).into()
}

/// Encodes a metadata record of a group.
pub fn encode_metadata(group: u64, name: &[u8], value: &[u8]) -> Vec<u8> {
    let prefix = [FORMAT_VERSION, KIND_METADATA, 0, 0];
    let crc = checksum(prefix, group, index_of_name(name), value);
    [&prefix, &crc.to_be_bytes(), value].concat()
}

/// Returns the value in a metadata record of a group.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid record of this name and group.
pub fn decode_metadata<'a>(
    group: u64,
    name: &[u8],
    bytes: &'a [u8],
) -> Result<&'a [u8], Corruption> {
    verified_payload(bytes, KIND_METADATA, group, index_of_name(name))
}

/// Encodes the extent of a group that begins at index `first`.
pub fn encode_extent(group: u64, first: u64, extent: &ExtentRecord) -> Vec<u8> {
    let prefix = [FORMAT_VERSION, KIND_EXTENT, 0, 0];
    let payload = extent.encode_to_vec();
    let crc = checksum(prefix, group, first, &payload);
    [&prefix, &crc.to_be_bytes(), &*payload].concat()
}

/// Decodes the extent of a group that begins at index `first`.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid record of this group and index.
pub fn decode_extent(group: u64, first: u64, bytes: &[u8]) -> Result<ExtentRecord, Corruption> {
    decode_envelope(bytes, KIND_EXTENT, group, first)
}

/// Encodes the format record of a store.
pub fn encode_format(format: &StoreFormat) -> Vec<u8> {
    encode_envelope(KIND_FORMAT, NO_GROUP, format)
}

/// Decodes the format record of a store. Its envelope never changes, so that every version of this
/// crate can read the format version of the other records.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid format record.
pub fn decode_format(bytes: &[u8]) -> Result<StoreFormat, Corruption> {
    decode_envelope(bytes, KIND_FORMAT, NO_GROUP, NO_INDEX)
}

/// Replaces the content of `out` with an encoded entry.
///
/// # Errors
/// [`ErrorKind::InvalidInput`] if the context is 4 GiB or longer; `out` is then empty.
pub fn encode_entry(group: u64, entry: &eraftpb::Entry, out: &mut Vec<u8>) -> Result<(), Error> {
    out.clear();
    append_entry(group, entry, None, out)
}

/// Returns the number of bytes that [`append_entry`] appends for the same arguments.
#[inline]
pub(crate) fn entry_len(entry: &eraftpb::Entry, compressed: Option<&[u8]>) -> usize {
    let data_len = compressed.map_or(entry.data.len(), <[u8]>::len);
    ENTRY_HEADER_LEN + entry.context.len() + data_len
}

/// Appends an encoded entry to `out`. If `compressed` is given, it is stored in place of the
/// entry's data.
///
/// # Errors
/// [`Reason::TooLong`] if the context is 4 GiB or longer; `out` is then unchanged.
#[inline(always)]
pub(crate) fn append_entry(
    group: u64,
    entry: &eraftpb::Entry,
    compressed: Option<&[u8]>,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    let context: &[u8] = &entry.context;
    let data: &[u8] = compressed.unwrap_or(&entry.data);
    let context_len = u32::try_from(context.len()).map_err(|_| {
        Error(Reason::TooLong {
            what: "context",
            len: entry.context.len(),
        })
    })?;

    let kind = KIND_ENTRY + entry_type_code(entry.get_entry_type());
    let mut flags = if sync_log(entry) { FLAG_SYNC_LOG } else { 0 };
    if compressed.is_some() {
        flags |= FLAG_COMPRESSED;
    }
    let [f0, f1] = flags.to_be_bytes();
    let prefix = [FORMAT_VERSION, kind, f0, f1];

    // This computes the same value as `checksum`. The fields of fixed length are gathered in 32
    // bytes, so that the CRC instruction can take them as four whole words.
    let mut fixed_fields = [0; 32];
    fixed_fields[..4].copy_from_slice(&prefix);
    fixed_fields[4..12].copy_from_slice(&group.to_be_bytes());
    fixed_fields[12..20].copy_from_slice(&entry.index.to_be_bytes());
    fixed_fields[20..28].copy_from_slice(&entry.term.to_be_bytes());
    fixed_fields[28..].copy_from_slice(&context_len.to_be_bytes());

    let mut crc = crc::append(0, &fixed_fields);
    if !context.is_empty() {
        crc = crc::append(crc, context);
    }
    let crc = crc::append(crc, data);

    let term_and_context_len = &fixed_fields[20..];
    let mut header = [0; ENTRY_HEADER_LEN];
    header[..CRC_OFFSET].copy_from_slice(&prefix);
    header[CRC_OFFSET..ENVELOPE_LEN].copy_from_slice(&crc.to_be_bytes());
    header[ENVELOPE_LEN..].copy_from_slice(term_and_context_len);

    out.extend_from_slice(&header);
    if !context.is_empty() {
        out.extend_from_slice(context);
    }
    out.extend_from_slice(data);
    Ok(())
}

/// A verified entry that borrows its encoded bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryView<'a> {
    /// The type of the entry.
    pub entry_type: eraftpb::EntryType,
    /// The term of the entry.
    pub term: u64,
    /// The application's context.
    pub context: &'a [u8],
    /// The application's data; only compressed data is copied.
    pub data: Cow<'a, [u8]>,
    /// The deprecated field `sync_log` of raft-rs.
    pub sync_log: bool,
}

impl EntryView<'_> {
    /// Copies the view into an entry of raft-rs. `index` comes from the record's key.
    #[inline]
    fn into_entry(self, index: u64) -> eraftpb::Entry {
        let mut entry = eraftpb::Entry::default();
        entry.set_entry_type(self.entry_type);
        entry.term = self.term;
        entry.index = index;
        if !self.context.is_empty() {
            entry.context = self.context.to_vec().into();
        }
        entry.data = self.data.into_owned().into();
        set_sync_log(&mut entry, self.sync_log);
        entry
    }
}

/// The fields of an encoded entry after its envelope.
struct EntryPayload<'a> {
    term: u64,
    context: &'a [u8],
    /// The data as it is stored, which may be compressed.
    data: &'a [u8],
}

impl<'a> EntryPayload<'a> {
    /// Splits a payload into its fields. Returns `None` if it is too short for them.
    #[inline(always)]
    fn parse(payload: &'a [u8]) -> Option<Self> {
        let (term, rest) = payload.split_first_chunk::<8>()?;
        let (context_len, rest) = rest.split_first_chunk::<4>()?;
        let context_len = usize::try_from(u32::from_be_bytes(*context_len)).ok()?;
        let (context, data) = rest.split_at_checked(context_len)?;

        Some(EntryPayload {
            term: u64::from_be_bytes(*term),
            context,
            data,
        })
    }
}

/// Verifies an encoded entry and returns its parts. They borrow from `bytes`, except for compressed
/// data, which is decompressed into a new buffer.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid entry of this group and index.
#[inline(always)]
pub fn view_entry(group: u64, index: u64, bytes: &[u8]) -> Result<EntryView<'_>, Corruption> {
    let record = verify_envelope(bytes, group, index)?;

    let Some(entry_type) = record.kind.checked_sub(KIND_ENTRY).and_then(entry_type_of) else {
        return Err(Corruption::new(
            "an entry (kind 0x10 to 0x12)",
            format!("kind {:#04x}", record.kind),
        ));
    };
    if record.flags & !(FLAG_SYNC_LOG | FLAG_COMPRESSED) != 0 {
        return Err(Corruption::new(
            "no unknown flags",
            format!("flags {:#06x}", record.flags),
        ));
    }

    let Some(EntryPayload {
        term,
        context,
        data,
    }) = EntryPayload::parse(record.payload)
    else {
        let found = format!("{} bytes", bytes.len());
        return Err(Corruption::new(
            "enough bytes for the header and the context it declares",
            found,
        ));
    };

    let data = if record.flags & FLAG_COMPRESSED == 0 {
        Cow::Borrowed(data)
    } else {
        let invalid = || Corruption::new("compressed data", format!("{} other bytes", data.len()));
        Cow::Owned(decompress(data).ok_or_else(invalid)?)
    };

    Ok(EntryView {
        entry_type,
        term,
        context,
        data,
        sync_log: record.flags & FLAG_SYNC_LOG != 0,
    })
}

/// Decodes the cached entry at `place` in `bytes`. Returns `None` if the bytes are not an entry.
///
/// The checksum is not verified, so the bytes must come from [`append_entry`] and must never have
/// left memory. With raft's `protobuf-codec`, context and data share the memory of `bytes`.
#[inline]
pub(crate) fn decode_cached_entry(
    index: u64,
    bytes: &Bytes,
    place: &Range<usize>,
) -> Option<eraftpb::Entry> {
    let record = bytes.get(place.clone())?;
    let (envelope, payload) = record.split_first_chunk::<ENVELOPE_LEN>()?;
    // All defined flags are in the low byte.
    let &[_format, kind, _high_flags, low_flags, ..] = envelope;
    let flags = u16::from(low_flags);
    let payload = EntryPayload::parse(payload)?;

    let context_start = place.start + ENTRY_HEADER_LEN;
    let data_start = context_start + payload.context.len();

    let mut entry = eraftpb::Entry::default();
    entry.set_entry_type(entry_type_of(kind.checked_sub(KIND_ENTRY)?)?);
    entry.term = payload.term;
    entry.index = index;
    entry.data = if flags & FLAG_COMPRESSED == 0 {
        BytesField::from_range(bytes, data_start..place.end)
    } else {
        decompress(payload.data)?.into()
    };
    entry.context = BytesField::from_range(bytes, context_start..data_start);
    set_sync_log(&mut entry, flags & FLAG_SYNC_LOG != 0);
    Some(entry)
}

/// The type of the byte fields in raft-rs's messages: `Vec<u8>` or `Bytes`, depending on the codec.
trait BytesField {
    /// Returns a field with the content `bytes[range]`. The range must lie within `bytes`.
    fn from_range(bytes: &Bytes, range: Range<usize>) -> Self;
}

impl BytesField for Vec<u8> {
    fn from_range(bytes: &Bytes, range: Range<usize>) -> Self {
        bytes.get(range).unwrap_or_default().to_vec()
    }
}

impl BytesField for Bytes {
    fn from_range(bytes: &Bytes, range: Range<usize>) -> Self {
        if range.is_empty() {
            Bytes::new()
        } else {
            bytes.slice(range)
        }
    }
}

/// Verifies and decodes an entry.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid entry of this group and index.
#[inline(always)]
pub fn decode_entry(group: u64, index: u64, bytes: &[u8]) -> Result<eraftpb::Entry, Corruption> {
    view_entry(group, index, bytes).map(|view| view.into_entry(index))
}

/// Returns the number that an entry of this type adds to [`KIND_ENTRY`] in its envelope.
fn entry_type_code(entry_type: eraftpb::EntryType) -> u8 {
    match entry_type {
        eraftpb::EntryType::EntryNormal => 0,
        eraftpb::EntryType::EntryConfChange => 1,
        eraftpb::EntryType::EntryConfChangeV2 => 2,
    }
}

/// Reverses [`entry_type_code`]. Returns `None` for an unknown code.
fn entry_type_of(code: u8) -> Option<eraftpb::EntryType> {
    match code {
        0 => Some(eraftpb::EntryType::EntryNormal),
        1 => Some(eraftpb::EntryType::EntryConfChange),
        2 => Some(eraftpb::EntryType::EntryConfChangeV2),
        _ => None,
    }
}

/// Returns raft-rs's deprecated field `sync_log`. The store keeps this field because a read must
/// return an entry exactly as it was appended.
fn sync_log(entry: &eraftpb::Entry) -> bool {
    entry.sync_log
}

fn set_sync_log(entry: &mut eraftpb::Entry, value: bool) {
    entry.sync_log = value;
}

#[cfg(test)]
mod tests;
