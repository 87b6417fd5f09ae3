//! Verifies the parts of an SST file that RocksDB reads when it opens the file.
//!
//! If the number of open files is limited, RocksDB opens only 16 SST files at its start. It would
//! notice that another file is lost or corrupt only when a read needs the entries in that file.
//!
//! ```text
//! file    data blocks | index, properties and other meta blocks | metaindex block | footer
//! block   content | compression: 1 | checksum: 4
//! footer  checksum type: 1 | 3e 00 7a 00 | checksum: 4 | salt: 4 | length of the metaindex: 4
//!         | zeros: 24 | format: 4 | magic number: 8
//! ```
//! In the application's families, the index only lists the *partitions* of the real index, which
//! directly precede it.
//!
//! Integers are little-endian. The source is RocksDB's `table/format.cc`, for the formats 6 and 7.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use byteorder::{ByteOrder, LittleEndian};

use super::version_edit::{Input, LiveSst};
use crate::error::{Error, Result};
use crate::format::compression;

pub(crate) const FOOTER_LEN: usize = 53;
/// The place of the footer's own checksum, which is computed with zeros in this place.
pub(crate) const FOOTER_CHECKSUM: Range<usize> = 5..9;
const FOOTER_FORMAT: Range<usize> = 41..45;
/// The length of the compression type and the checksum that follow each block.
const TRAILER_LEN: u64 = 5;
const MAGIC: u64 = 0x88e2_41b7_85f4_cff7;
/// Follows the checksum type in the footers of format 6 and later.
const EXTENDED_MAGIC: [u8; 4] = [0x3e, 0, 0x7a, 0];
/// The type of RocksDB's default checksum.
const XXH3: u8 = 4;
/// The newest format that the supported versions of RocksDB read.
const FORMAT_MAX: u32 = 7;
/// The compression types of the blocks that a store writes.
const UNCOMPRESSED: u8 = 0;
const LZ4: u8 = 4;
/// The type of an index with partitions, as the properties record it.
const PARTITIONED_INDEX: [u8; 4] = 2_u32.to_le_bytes();

/// An SST file as it is on the disk.
pub(crate) struct SstFile {
    pub len: u64,
    /// The file's properties, or the fault in its footer or meta blocks. `Ok(None)` if another
    /// program wrote the file, in a format or with a checksum that only RocksDB can verify.
    pub properties: std::result::Result<Option<Properties>, Fault>,
}

/// The facts that an SST file records about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Properties {
    pub origin: Origin,
    pub records: u64,
    /// The size of the values of these records, without the compression of their blocks.
    pub value_bytes: u64,
}

/// The properties that distinguish an SST file from all others (`table/unique_id.cc`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The file number under which RocksDB created the file.
    pub number: u64,
    /// The low 62 bits of [`LiveSst::session`].
    session: u64,
}

impl Origin {
    /// Returns whether this is the SST file that the MANIFEST lists under `number`.
    fn matches(self, number: u64, listed: &LiveSst) -> bool {
        const SESSION_MASK: u64 = u64::MAX >> 2;

        let is_same_session = |session| session & SESSION_MASK == self.session;
        self.number == number && listed.session.is_none_or(is_same_session)
    }
}

/// The reason why the end of an SST file cannot be verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Fault {
    #[error("a corrupt footer")]
    Footer,
    #[error("a corrupt index or meta block")]
    Block,
    #[error("a file of an unknown format")]
    NewerFormat,
}

impl SstFile {
    /// Describes how this file differs from the SST file that the MANIFEST lists under `number`.
    /// Returns `None` if no difference is found.
    pub(crate) fn difference(&self, number: u64, listed: &LiveSst) -> Option<String> {
        if self.len != listed.len {
            return Some(format!("{} of {} bytes", self.len, listed.len));
        }

        match self.properties {
            Err(fault) => Some(fault.to_string()),
            Ok(Some(Properties { origin, .. })) if !origin.matches(number, listed) => {
                Some("another SST file".to_owned())
            }
            Ok(_) => None,
        }
    }
}

/// Reads the footer and the meta blocks of an SST file. Corruption is returned in
/// [`SstFile::properties`] and not as an error, because the database may no longer need the file.
pub(crate) fn read(path: &Path) -> Result<SstFile> {
    let read_error = |e| Error::io("read", path, e);
    let file = File::open(path).map_err(read_error)?;
    let len = file.metadata().map_err(read_error)?.len();

    // `verify` takes every failed read for corruption, so keep an I/O error here, and return it in
    // place of that result.
    let mut io_error = None;
    let properties = verify(len, |offset, count| {
        if offset.checked_add(count)? > len {
            return None;
        }

        let mut bytes = vec![0; count.try_into().ok()?];
        if let Err(e) = file.read_exact_at(&mut bytes, offset) {
            io_error = Some(e);
            return None;
        }
        Some(bytes)
    });

    match io_error {
        Some(e) => Err(read_error(e)),
        None => Ok(SstFile { len, properties }),
    }
}

/// Verifies the footer and the meta blocks of a file of `len` bytes, and returns its properties.
/// Returns `Ok(None)` if it records no identity, or if only RocksDB can verify its format or
/// checksum.
///
/// `read` takes an offset and a length. It is not called again after it has returned `None`.
pub(crate) fn verify(
    len: u64,
    mut read: impl FnMut(u64, u64) -> Option<Vec<u8>>,
) -> std::result::Result<Option<Properties>, Fault> {
    let footer_offset = len.saturating_sub(FOOTER_LEN as u64);
    let bytes = read(footer_offset, FOOTER_LEN as u64).ok_or(Fault::Footer)?;
    let bytes = bytes.try_into().map_err(|_| Fault::Footer)?;

    match Footer::parse(bytes, footer_offset)? {
        Some(footer) => verify_meta_blocks(&footer, read),
        None => Ok(None),
    }
}

/// The values of a valid footer that are needed to read the meta blocks.
struct Footer {
    /// The offset of the footer itself, which directly follows the metaindex block.
    offset: u64,
    /// A number that enters all checksums of this file.
    salt: u32,
    metaindex_len: u64,
}

impl Footer {
    /// Verifies and decodes the footer that begins at `offset` in its file. Returns `None` for a
    /// format or checksum that only RocksDB can verify.
    fn parse(
        mut bytes: [u8; FOOTER_LEN],
        offset: u64,
    ) -> std::result::Result<Option<Footer>, Fault> {
        let checksum_type = bytes[0];
        let has_extended_magic = bytes[1..5] == EXTENDED_MAGIC;
        let stored_checksum = LittleEndian::read_u32(&bytes[FOOTER_CHECKSUM]);
        let salt = LittleEndian::read_u32(&bytes[9..13]);
        let metaindex_len = u64::from(LittleEndian::read_u32(&bytes[13..17]));
        let format = LittleEndian::read_u32(&bytes[FOOTER_FORMAT]);
        let magic = LittleEndian::read_u64(&bytes[45..]);

        if magic != MAGIC {
            return Err(Fault::Footer);
        }

        // Compute the checksum as if the type were XXH3. If it matches although the footer names
        // another type, that byte is corrupt, and the file must not pass as another program's.
        bytes[0] = XXH3;
        bytes[FOOTER_CHECKSUM].fill(0);
        let is_valid_as_xxh3 = checksum(&bytes, salt, offset) == Some(stored_checksum);

        if format > FORMAT_MAX {
            // Likewise, the number of the format is corrupt if the checksum matches a known one.
            for known_format in 6..=FORMAT_MAX {
                LittleEndian::write_u32(&mut bytes[FOOTER_FORMAT], known_format);
                if checksum(&bytes, salt, offset) == Some(stored_checksum) {
                    return Err(Fault::Footer);
                }
            }
            return Err(Fault::NewerFormat);
        }

        match (format, checksum_type) {
            (_, XXH3) if is_valid_as_xxh3 => Ok(Some(Footer {
                offset,
                salt,
                metaindex_len,
            })),
            // The footers of older formats have another layout.
            (..6, _) if !has_extended_magic => Ok(None),
            // These types are CRC-32C, xxHash and xxHash64.
            (6.., 1..=3) if !is_valid_as_xxh3 => Ok(None),
            _ => Err(Fault::Footer),
        }
    }
}

/// The place of a block in its file, without the trailer.
#[derive(Clone, Copy)]
struct BlockHandle {
    offset: u64,
    len: u64,
}

impl BlockHandle {
    fn parse(input: &mut Input<'_>) -> Option<BlockHandle> {
        let offset = input.varint()?;
        let len = input.varint()?;
        Some(BlockHandle { offset, len })
    }

    /// Returns the offset of the next block.
    fn end(self) -> Option<u64> {
        self.offset.checked_add(self.len)?.checked_add(TRAILER_LEN)
    }
}

/// A block with a valid checksum.
struct Block {
    content: Vec<u8>,
    compression: u8,
}

impl Block {
    /// Reads a block with its trailer through `read(offset, len)`, and verifies its checksum.
    fn read(
        handle: BlockHandle,
        footer: &Footer,
        read: &mut impl FnMut(u64, u64) -> Option<Vec<u8>>,
    ) -> Option<Block> {
        let mut content = read(handle.offset, handle.len.checked_add(TRAILER_LEN)?)?;

        // The checksum covers the content and the compression type, which is the last byte of these.
        let (checked_bytes, stored_checksum) = content.split_last_chunk()?;
        let expected = checksum(checked_bytes, footer.salt, handle.offset)?;
        if expected != u32::from_le_bytes(*stored_checksum) {
            return None;
        }

        let compression = *checked_bytes.last()?;
        content.truncate(handle.len as usize);
        Some(Block {
            content,
            compression,
        })
    }
}

/// Verifies the metaindex, the blocks that it lists, and the partitions of the index. Returns the
/// contents of the properties block.
fn verify_meta_blocks(
    footer: &Footer,
    mut read: impl FnMut(u64, u64) -> Option<Vec<u8>>,
) -> std::result::Result<Option<Properties>, Fault> {
    let mut read_block = |handle| Block::read(handle, footer, &mut read).ok_or(Fault::Block);

    // The trailer of the metaindex ends where the footer begins.
    let len = footer.metaindex_len;
    let offset = footer.offset.checked_sub(len + TRAILER_LEN);
    let offset = offset.ok_or(Fault::Block)?;
    let metaindex = read_block(BlockHandle { offset, len })?;

    let mut properties = None;
    let mut index = None;
    let mut is_partitioned = false;
    for (name, mut handle) in parse_block(&metaindex.content).ok_or(Fault::Block)? {
        // A corrupt filter is no reason to refuse the store, because RocksDB works without it.
        if name.starts_with(b"fullfilter.") {
            continue;
        }

        let handle = BlockHandle::parse(&mut handle).ok_or(Fault::Block)?;
        let block = read_block(handle)?;
        if name == b"rocksdb.properties" {
            properties = properties_of(&block.content);
            is_partitioned = has_partitioned_index(&block.content);
        } else if name == b"rocksdb.index" {
            index = Some(block);
        }
    }

    if is_partitioned && let Some(index) = index {
        for partition in partitions_of(index).ok_or(Fault::Block)? {
            read_block(partition)?;
        }
    }
    Ok(properties)
}

/// Returns the partitions that the top level of an index lists, or `None` if it is invalid. Returns
/// no partition if another program has chosen a compression that only RocksDB can reverse.
fn partitions_of(index: Block) -> Option<Vec<BlockHandle>> {
    let content = match index.compression {
        UNCOMPRESSED => index.content,
        LZ4 => decompress(&index.content)?,
        _ => return Some(Vec::new()),
    };

    let mut input = rows_of(&content)?;
    let mut partitions: Vec<BlockHandle> = Vec::new();
    while !input.is_empty() {
        // Unlike the rows of other blocks, those of an index do not state their value's length.
        let prefix_len = input.varint()?;
        let suffix_len = input.varint()?;
        input.take(suffix_len)?;

        // A row that omits a prefix of its key also omits the offset, and has only the change of
        // the length (`IndexValue::EncodeTo`).
        let partition = if prefix_len == 0 {
            BlockHandle::parse(&mut input)?
        } else {
            let previous = partitions.last()?;
            let change = decode_signed(input.varint()?);
            BlockHandle {
                offset: previous.end()?,
                len: previous.len.checked_add_signed(change)?,
            }
        };

        // Refuse overlaps, with which a small file could cause any amount of reading.
        if let Some(previous) = partitions.last()
            && partition.offset < previous.end()?
        {
            return None;
        }
        partitions.push(partition);
    }
    Some(partitions)
}

/// Decodes a signed varint, whose lowest bit is the sign ("zigzag").
fn decode_signed(number: u64) -> i64 {
    let half = (number >> 1) as i64;
    if number & 1 == 0 { half } else { -half - 1 }
}

/// Decompresses a block, which consists of its original length as a varint and an LZ4 block.
fn decompress(compressed: &[u8]) -> Option<Vec<u8>> {
    let mut input = Input::new(compressed);
    let len = u32::try_from(input.varint()?).ok()?;
    compression::decompress(&[&len.to_le_bytes(), input.rest].concat())
}

/// Returns RocksDB's default checksum for the `bytes` at `offset`, or `None` if they are empty.
pub(crate) fn checksum(bytes: &[u8], salt: u32, offset: u64) -> Option<u32> {
    const LAST_BYTE_FACTOR: u32 = 0x6b90_83d9;

    // RocksDB's `ComputeBuiltinChecksum` mixes the last byte in separately.
    let (last_byte, other_bytes) = bytes.split_last()?;
    let hash = xxhash_rust::xxh3::xxh3_64(other_bytes) as u32;
    let content_checksum = hash ^ u32::from(*last_byte).wrapping_mul(LAST_BYTE_FACTOR);

    // `ChecksumModifierForContext` binds the checksum to the file and to the place in the file.
    let position = (offset as u32).wrapping_add((offset >> 32) as u32);
    Some(content_checksum.wrapping_add(salt ^ position))
}

/// Returns the encoded rows of a block (`table/block_based/block_builder.cc`).
fn rows_of(block: &[u8]) -> Option<Input<'_>> {
    // A block ends with the offsets of its restart points, which only a binary search needs, and
    // with their count. The four high bits of the count are flags.
    let (content, count_and_flags) = block.split_last_chunk()?;
    let restart_count = (u32::from_le_bytes(*count_and_flags) & (u32::MAX >> 4)) as usize;
    let rows_len = content
        .len()
        .checked_sub(size_of::<u32>() * restart_count)?;
    Some(Input::new(content.get(..rows_len)?))
}

/// Returns the keys and values of a block that is not an index.
fn parse_block(block: &[u8]) -> Option<BTreeMap<Vec<u8>, Input<'_>>> {
    let mut input = rows_of(block)?;
    let mut key = Vec::new();
    let mut rows = BTreeMap::new();
    while !input.is_empty() {
        // A row omits the prefix that its key shares with the previous key.
        let prefix_len = input.varint()?;
        let suffix_len = input.varint()?;
        let value_len = input.varint()?;

        key.truncate(prefix_len as usize);
        key.extend_from_slice(input.take(suffix_len)?);
        rows.insert(key.clone(), Input::new(input.take(value_len)?));
    }
    Some(rows)
}

/// Returns whether a properties block records a partitioned index in the encoding that
/// [`partitions_of`] reads.
fn has_partitioned_index(properties: &[u8]) -> bool {
    let rows = parse_block(properties).unwrap_or_default();
    let has = |name: &str, expected: &[u8]| {
        let value = rows.get(name.as_bytes());
        value.is_some_and(|value| value.rest == expected)
    };

    has("rocksdb.block.based.table.index.type", &PARTITIONED_INDEX)
        && has("rocksdb.index.value.is.delta.encoded", &[1])
}

/// Decodes a properties block. Returns `None` if it records no origin.
fn properties_of(block: &[u8]) -> Option<Properties> {
    let mut rows = parse_block(block)?;
    let mut property = |name: &str| rows.remove(name.as_bytes());
    let session_id = property("rocksdb.creating.session.identity")?.rest;
    let number = property("rocksdb.original.file.number")?.varint()?;

    // The session id is text in base 36. Its last 12 digits encode its low 62 bits.
    let low_digits = str::from_utf8(session_id.last_chunk::<12>()?).ok()?;
    let session = u64::from_str_radix(low_digits, 36).ok()?;

    let mut count = |name| property(name).and_then(|mut value| value.varint());
    Some(Properties {
        origin: Origin { number, session },
        records: count("rocksdb.num.entries").unwrap_or(0),
        value_bytes: count("rocksdb.raw.value.size").unwrap_or(0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sets the checksum type, the first byte of the footer, to every value. Only the original may
    /// pass: another valid type must not make the file count as that of another program, which this
    /// module would accept without verifying it.
    #[test]
    fn corrupt_checksum_type_is_not_taken_for_a_foreign_file() {
        let mut file = include_bytes!("../../tests/fixtures/format-7/db/000012.sst").to_vec();
        let len = file.len();

        for checksum_type in 0..=u8::MAX {
            file[len - FOOTER_LEN] = checksum_type;
            let read = |offset, count| Some(file[offset as usize..][..count as usize].to_vec());
            assert_eq!(verify(len as u64, read).is_ok(), checksum_type == XXH3);
        }
    }
}
