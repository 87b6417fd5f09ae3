//! The record that packs the progress of many groups, as one write has made it.
//!
//! ```text
//! payload  position | item ...
//! item     group | last index | last index - commit index
//! ```
//!
//! All numbers are varints. The *position* is the number of earlier progress records that the store
//! has, so a missing one shows. The checksum has the number of the key in place of an index.

use super::codec::decode_meta;
use super::encoded_index::EncodedIndex;
use super::envelope::{
    CRC_OFFSET, Corruption, ENVELOPE_LEN, FORMAT_VERSION, KIND_PROGRESS, NO_GROUP, checksum,
    verified_payload,
};
use super::payloads::{HardState, LastIndex, UncommitIndex};
use crate::format::keys::Meta;
use crate::format::progress::Progress;
use crate::format::write_batch::for_varint;

/// The content of a progress record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgressRecord {
    /// The number of progress records before this one.
    pub position: u64,
    /// The groups and their progress, in the order of the write. A group can occur again.
    pub items: Vec<(u64, Progress)>,
}

/// Builds one progress record after another in the same buffer.
#[derive(Default)]
pub struct ProgressEncoder {
    bytes: Vec<u8>,
    has_items: bool,
}

impl ProgressEncoder {
    /// Begins a record, and drops the previous one.
    #[inline]
    pub fn begin(&mut self, position: u64) {
        self.bytes.clear();
        self.bytes.resize(ENVELOPE_LEN, 0);
        self.has_items = false;
        self.push_number(position);
    }

    /// Adds an item, whose commit index must not exceed its last index.
    #[inline]
    pub fn push(&mut self, group: u64, progress: Progress) {
        self.has_items = true;
        self.push_number(group);
        self.push_number(progress.last_index);
        self.push_number(progress.last_index - progress.commit);
    }

    #[inline]
    fn push_number(&mut self, number: u64) {
        for_varint(number, |byte| self.bytes.push(byte));
    }

    /// Returns the record for the key with this number, or `None` if it has no item.
    #[inline]
    pub fn finish(&mut self, number: u64) -> Option<&[u8]> {
        if !self.has_items {
            return None;
        }

        let (envelope, payload) = self.bytes.split_first_chunk_mut::<ENVELOPE_LEN>()?;
        let prefix = [FORMAT_VERSION, KIND_PROGRESS, 0, 0];
        let crc = checksum(prefix, NO_GROUP, number, payload);
        envelope[..CRC_OFFSET].copy_from_slice(&prefix);
        envelope[CRC_OFFSET..].copy_from_slice(&crc.to_be_bytes());
        Some(&self.bytes)
    }
}

/// Decodes the progress record whose key has this number.
///
/// # Errors
/// [`Corruption`] if `bytes` are not a valid record of this number.
pub fn decode_progress(number: u64, bytes: &[u8]) -> Result<ProgressRecord, Corruption> {
    let mut payload = verified_payload(bytes, KIND_PROGRESS, NO_GROUP, number)?;
    let position = take_number(&mut payload)?;

    let mut items = Vec::new();
    while !payload.is_empty() {
        let group = take_number(&mut payload)?;
        let last_index = take_number(&mut payload)?;
        let uncommitted = take_number(&mut payload)?;

        let Some(commit) = last_index.checked_sub(uncommitted) else {
            let expected = format!("at most {last_index} uncommitted entries in group {group}");
            return Err(Corruption::new(expected, uncommitted.to_string()));
        };
        items.push((group, Progress { last_index, commit }));
    }
    Ok(ProgressRecord { position, items })
}

fn take_number(payload: &mut &[u8]) -> Result<u64, Corruption> {
    prost::encoding::decode_varint(payload).map_err(|e| Corruption::new("a varint", e.to_string()))
}

/// Returns a state record of `group` as it is after `progress`. Returns `None` if the record stays
/// as it is: its kind is not in [`Progress::STATES`], or it is corrupt and has to remain so.
pub(crate) fn advanced_state(
    group: u64,
    meta: Meta,
    record: &[u8],
    Progress { last_index, commit }: Progress,
) -> Option<EncodedIndex> {
    match meta {
        Meta::LastIndex => {
            let last = LastIndex {
                last_index,
                commit,
                ..decode_meta(group, record).ok()?
            };
            Some(EncodedIndex::last(group, &last))
        }
        Meta::HardState => {
            let old = decode_meta(group, record).ok()?;
            let state = HardState { commit, ..old };
            Some(EncodedIndex::hard_state(group, &state))
        }
        Meta::UncommitIndex => {
            decode_meta::<UncommitIndex>(group, record).ok()?;
            Some(EncodedIndex::uncommit(group, commit.saturating_add(1)))
        }
        Meta::FirstIndex | Meta::ConfState | Meta::Snapshot => None,
    }
}
