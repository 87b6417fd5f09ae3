//! Verifies the parts of an SST file that RocksDB reads when it opens one. With a limit of open
//! files, RocksDB opens only 16 at its start, and would find a lost one when its entries are
//! needed.
//!
//! ```text
//! file    data blocks | index, properties and other meta blocks | metaindex block | footer
//! block   content | compression: 1 | checksum: 4
//! footer  checksum type: 1 | 3e 00 7a 00 | checksum: 4 | salt: 4 | length of the metaindex: 4
//!         | zeros: 24 | format: 4 | magic number: 8
//! ```
//! Integers are little-endian. The source is RocksDB's `table/format.cc`, for the formats 6 and 7.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use byteorder::{ByteOrder, LittleEndian};

use super::version_edit::{Input, LiveSst};
use crate::error::{Error, Result};

pub(super) const FOOTER_LEN: usize = 53;
const TRAILER_LEN: u64 = 5;
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
const EXTENDED_MAGIC: [u8; 4] = [0x3e, 0, 0x7a, 0];
/// The type of RocksDB's default checksum.
const XXH3: u8 = 4;
/// The newest format that the supported versions of RocksDB read.
const FORMAT_MAX: u32 = 7;

/// An SST file as it is on the disk.
pub(super) struct SstFile {
    pub len: u64,
    /// `None` if another program has written the file, in a format or with a checksum that only
    /// RocksDB can verify.
    pub origin: std::result::Result<Option<Origin>, Fault>,
}

/// The properties that distinguish an SST file from all others (`table/unique_id.cc`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub number: u64,
    /// The low 62 bits of [`LiveSst::session`].
    session: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Fault {
    #[error("a corrupt footer")]
    Footer,
    #[error("a corrupt index or meta block")]
    Block,
    #[error("a file of an unknown format")]
    NewerFormat,
}

impl SstFile {
    /// Describes how this file differs from the SST file that the MANIFEST lists under `number`.
    pub(super) fn difference(&self, number: u64, listed: &LiveSst) -> Option<String> {
        let is_listed = |origin: Origin| {
            let is_same = |session| session & (u64::MAX >> 2) == origin.session;
            origin.number == number && listed.session.is_none_or(is_same)
        };
        match self.origin {
            _ if self.len != listed.len => Some(format!("{} of {} bytes", self.len, listed.len)),
            Err(fault) => Some(fault.to_string()),
            Ok(Some(origin)) if !is_listed(origin) => Some("another SST file".to_owned()),
            Ok(_) => None,
        }
    }
}

/// Reads the end of a file. Corruption is no error yet, because the database may not need the file.
pub(super) fn read(path: &Path) -> Result<SstFile> {
    let failed = |e| Error::io("read", path, e);
    let file = File::open(path).map_err(failed)?;
    let (len, mut failure) = (file.metadata().map_err(failed)?.len(), None);
    let origin = verify(len, |offset, count| {
        offset.checked_add(count).filter(|end| *end <= len)?;
        let mut bytes = vec![0; count.try_into().ok()?];
        failure = file.read_exact_at(&mut bytes, offset).err();
        failure.is_none().then_some(bytes)
    });
    failure.map_or(Ok(SstFile { len, origin }), |e| Err(failed(e)))
}

/// `read` takes an offset and a length. It is not called again after it has returned `None`.
pub(super) fn verify(
    len: u64,
    mut read: impl FnMut(u64, u64) -> Option<Vec<u8>>,
) -> std::result::Result<Option<Origin>, Fault> {
    let end = len.saturating_sub(FOOTER_LEN as u64);
    let footer = read(end, FOOTER_LEN as u64).and_then(|bytes| bytes.try_into().ok());
    let mut footer: [u8; FOOTER_LEN] = footer.ok_or(Fault::Footer)?;
    let mut words = [0; 10];
    LittleEndian::read_u32_into(&footer[5..45], &mut words);
    let [stored, salt, metaindex_len, .., format] = words;
    footer[5..9].fill(0);
    // A footer that is valid with the usual type has a corrupt type, not that of another program.
    let checksum_type = std::mem::replace(&mut footer[0], XXH3);
    let is_valid = checksum(&footer, salt, end) == Some(stored);
    match (format, checksum_type) {
        _ if LittleEndian::read_u64(&footer[45..]) != MAGIC => return Err(Fault::Footer),
        _ if format > FORMAT_MAX => return Err(Fault::NewerFormat),
        (_, XXH3) if is_valid => {}
        (..6, _) if footer[1..5] != EXTENDED_MAGIC => return Ok(None),
        (6.., 1..=3) if !is_valid => return Ok(None),
        _ => return Err(Fault::Footer),
    }
    let mut block = |offset: u64, len: u64| {
        let mut bytes = read(offset, len.checked_add(TRAILER_LEN)?)?;
        let (covered, stored) = bytes.split_last_chunk()?;
        let is_valid = checksum(covered, salt, offset)? == u32::from_le_bytes(*stored);
        bytes.truncate(len as usize);
        is_valid.then_some(bytes)
    };
    let mut read_blocks = || {
        let (len, mut origin) = (u64::from(metaindex_len), None);
        for (name, mut handle) in rows(&block(end.checked_sub(len + TRAILER_LEN)?, len)?)? {
            // RocksDB works without a filter that it cannot read.
            if !name.starts_with(b"fullfilter.") {
                let bytes = block(handle.number()?, handle.number()?)?;
                if name == b"rocksdb.properties" {
                    origin = origin_of(&bytes);
                }
            }
        }
        Some(origin)
    };
    read_blocks().ok_or(Fault::Block)
}

/// Returns RocksDB's default checksum (`ComputeBuiltinChecksum`, `ChecksumModifierForContext`).
pub(super) fn checksum(bytes: &[u8], salt: u32, offset: u64) -> Option<u32> {
    let (last, others) = bytes.split_last()?;
    let hash = xxhash_rust::xxh3::xxh3_64(others) as u32;
    let position = (offset as u32).wrapping_add((offset >> 32) as u32);
    Some((hash ^ u32::from(*last).wrapping_mul(0x6b90_83d9)).wrapping_add(salt ^ position))
}

/// Returns the keys and values of a block (`table/block_based/block_builder.cc`).
fn rows(block: &[u8]) -> Option<BTreeMap<Vec<u8>, Input<'_>>> {
    let (rest, restarts) = block.split_last_chunk()?;
    // The four high bits are flags.
    let restarts = (u32::from_le_bytes(*restarts) & (u32::MAX >> 4)) as usize;
    let mut input = Input(rest.get(..rest.len().checked_sub(4 * restarts)?)?);
    let (mut key, mut rows) = (Vec::new(), BTreeMap::new());
    while !input.0.is_empty() {
        let (shared, unshared, len) = (input.number()?, input.number()?, input.number()?);
        key.truncate(shared as usize);
        key.extend_from_slice(input.take(unshared)?);
        rows.insert(key.clone(), Input(input.take(len)?));
    }
    Some(rows)
}

fn origin_of(properties: &[u8]) -> Option<Origin> {
    let mut rows = rows(properties)?;
    let mut take = |name: &str| rows.remove(name.as_bytes());
    let session = take("rocksdb.creating.session.identity")?.0;
    Some(Origin {
        number: take("rocksdb.original.file.number")?.number()?,
        session: u64::from_str_radix(str::from_utf8(session.last_chunk::<12>()?).ok()?, 36).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_checksum_type_is_not_taken_for_a_foreign_file() {
        let mut file = include_bytes!("../../../tests/fixtures/format-7/db/000012.sst").to_vec();
        let len = file.len();
        for checksum_type in 0..=u8::MAX {
            file[len - FOOTER_LEN] = checksum_type;
            let read = |at, count| Some(file[at as usize..][..count as usize].to_vec());
            assert_eq!(verify(len as u64, read).is_ok(), checksum_type == XXH3);
        }
    }
}
