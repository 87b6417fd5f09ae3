//! A faster encoder for the three state records that appends write.

#[cfg(doc)]
use super::codec::append_meta;
use super::envelope::{CRC_OFFSET, ENVELOPE_LEN, FORMAT_VERSION, NO_INDEX, checksum, kind_of};
#[cfg(doc)]
use super::payloads::UncommitIndex;
use super::payloads::{HardState, LastIndex};
use crate::format::keys::Meta;
use crate::format::write_batch::for_varint;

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
