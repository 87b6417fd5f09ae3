//! Encodes and decodes entries. The [parent module](super) draws their bytes.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use raft::eraftpb;

use super::envelope::{
    CRC_OFFSET, Corruption, ENVELOPE_LEN, FORMAT_VERSION, KIND_ENTRY, verify_envelope,
};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason};
use crate::format::compression::decompress;
use crate::format::crc;

/// The length of an entry's envelope, term and context length, in bytes.
pub const ENTRY_HEADER_LEN: usize = 20;
const _: () = assert!(ENTRY_HEADER_LEN == ENVELOPE_LEN + 8 + 4);

const FLAG_SYNC_LOG: u16 = 1;
const FLAG_COMPRESSED: u16 = 2;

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

/// Returns whether an encoded entry has the type `EntryNormal`. Verifies nothing.
#[inline]
pub(crate) fn is_command(record: &[u8]) -> bool {
    matches!(record, [_format, KIND_ENTRY, ..])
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
pub(super) fn entry_type_of(code: u8) -> Option<eraftpb::EntryType> {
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

pub(super) fn set_sync_log(entry: &mut eraftpb::Entry, value: bool) {
    entry.sync_log = value;
}
