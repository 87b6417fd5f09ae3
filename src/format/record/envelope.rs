//! The envelope of every record: its version, kind, flags and checksum.
//!
//! The [parent module](super) draws the bytes, and numbers the invariants.

use prost::Message;

use crate::error::{CorruptionKind, Error};
use crate::format::crc;
use crate::format::keys::Meta;

/// The version of the envelope and of entries.
pub const FORMAT_VERSION: u8 = 1;

/// The length of the envelope before a payload, in bytes.
pub const ENVELOPE_LEN: usize = 8;

/// The position of the checksum in the envelope. The bytes before it (format, kind and flags) are
/// called the prefix.
pub(super) const CRC_OFFSET: usize = 4;

/// Takes the place of the index in the checksum of a record whose key has no index (invariant 1).
pub(super) const NO_INDEX: u64 = 0;
/// Takes the place of the group id in the checksum of a record that belongs to no single group.
pub(super) const NO_GROUP: u64 = 0;

// The kinds 0x01 to 0x06 are state records: see `kind_of`.
pub(super) const KIND_FORMAT: u8 = 0x07;
pub(super) const KIND_METADATA: u8 = 0x08;
pub(super) const KIND_EXTENT: u8 = 0x09;
pub(super) const KIND_PROGRESS: u8 = 0x0a;
/// The kind of a normal entry. The other types of entries add their `entry_type_code`.
pub(super) const KIND_ENTRY: u8 = 0x10;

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
    pub(super) fn new(expected: impl Into<String>, found: impl Into<String>) -> Self {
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

/// Returns the kind byte in the envelope of a state record.
pub(super) const fn kind_of(meta: Meta) -> u8 {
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
pub(super) fn checksum(prefix: [u8; CRC_OFFSET], group: u64, index: u64, payload: &[u8]) -> u32 {
    let mut head = [0; CRC_OFFSET + 16];
    head[..CRC_OFFSET].copy_from_slice(&prefix);
    head[CRC_OFFSET..12].copy_from_slice(&group.to_be_bytes());
    head[12..].copy_from_slice(&index.to_be_bytes());

    crc::append(crc::append(0, &head), payload)
}

/// Encodes a record whose key has no index into a new vector: the envelope, and then `payload`.
pub(super) fn encode_envelope(kind: u8, group: u64, payload: &impl Message) -> Vec<u8> {
    let mut out = Vec::with_capacity(ENVELOPE_LEN + payload.encoded_len());
    append_envelope(kind, group, payload, &mut out);
    out
}

/// Appends a record whose key has no index: the envelope, and then `payload`.
pub(super) fn append_envelope(kind: u8, group: u64, payload: &impl Message, out: &mut Vec<u8>) {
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
pub(super) struct VerifiedRecord<'a> {
    pub kind: u8,
    pub flags: u16,
    pub payload: &'a [u8],
}

/// Verifies the checksum and the format version of a record, and returns its kind, flags and
/// payload. `group` and `index` come from the record's key (invariant 1).
#[inline(always)]
pub(super) fn verify_envelope(
    bytes: &[u8],
    group: u64,
    index: u64,
) -> Result<VerifiedRecord<'_>, Corruption> {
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
pub(super) fn verified_payload(
    bytes: &[u8],
    kind: u8,
    group: u64,
    index: u64,
) -> Result<&[u8], Corruption> {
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
pub(super) fn decode_envelope<M: Message + Default>(
    bytes: &[u8],
    kind: u8,
    group: u64,
    index: u64,
) -> Result<M, Corruption> {
    let payload = verified_payload(bytes, kind, group, index)?;
    M::decode(payload).map_err(|e| Corruption::new("a protobuf message", e.to_string()))
}
