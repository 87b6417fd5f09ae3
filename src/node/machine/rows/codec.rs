//! The format of a snapshot of rows. The snapshot file has the checksums.
//!
//! ```text
//! snapshot   "RRROWS" | version: 2 | block of the names | family ... | raw bytes: 8 | rows: 8
//! family     block of keys and values ... | empty block
//! block      is compressed: 1 | length: 8 | fields, perhaps compressed with LZ4
//! field      length: varint | bytes
//! ```
//!
//! Integers are big-endian. Only the families that have rows are named, so that a node can restore
//! the snapshot of a later version which has added a family, but does not use it yet.

use std::io::{self, Read, Write};

use crate::format::compression::{compress, decompress};

const MAGIC: [u8; 6] = *b"RRROWS";
const VERSION: u16 = 1;

/// The size from which a block is complete. It equals that of the blocks in SST files, so that the
/// size of a snapshot predicts the size of its restored rows.
const BLOCK_LEN: usize = 4 << 10;

/// The blocks that stay uncompressed after a full one of which LZ4 has saved less than an eighth.
const SKIPPED_BLOCKS: usize = 7;

/// The sums at the end of a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Totals {
    /// The size of all keys and values.
    pub raw_bytes: u64,
    pub rows: u64,
}

impl Totals {
    pub(super) const LEN: u64 = 16;

    pub(super) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.raw_bytes += (key.len() + value.len()) as u64;
        self.rows += 1;
    }

    pub(super) fn read(input: &mut dyn Read) -> io::Result<Self> {
        Ok(Totals {
            raw_bytes: u64::from_be_bytes(read_array(input)?),
            rows: u64::from_be_bytes(read_array(input)?),
        })
    }
}

/// Writes a snapshot. Pass the rows of each named family in turn.
pub(super) struct Encoder<'a> {
    out: &'a mut dyn Write,
    block: Vec<u8>,
    /// The number of blocks before the next attempt at compression.
    blocks_to_skip: usize,
    totals: Totals,
}

impl<'a> Encoder<'a> {
    /// Writes the header, with the names of the families whose rows will follow.
    pub(super) fn begin(out: &'a mut dyn Write, families: &[&str]) -> io::Result<Self> {
        out.write_all(&MAGIC)?;
        out.write_all(&VERSION.to_be_bytes())?;

        let mut encoder = Encoder {
            out,
            block: Vec::new(),
            blocks_to_skip: 0,
            totals: Totals::default(),
        };
        for family in families {
            encoder.add_field(family.as_bytes())?;
        }
        encoder.end_block()?;
        Ok(encoder)
    }

    pub(super) fn add_row(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.totals.add(key, value);
        self.add_field(key)?;
        self.add_field(value)?;

        if self.block.len() >= BLOCK_LEN {
            self.end_block()?;
        }
        Ok(())
    }

    /// Writes the remaining rows of a family, and then the empty block that marks its end.
    pub(super) fn end_family(&mut self) -> io::Result<()> {
        if !self.block.is_empty() {
            self.end_block()?;
        }
        self.end_block()
    }

    pub(super) fn finish(self) -> io::Result<()> {
        self.out.write_all(&self.totals.raw_bytes.to_be_bytes())?;
        self.out.write_all(&self.totals.rows.to_be_bytes())
    }

    fn add_field(&mut self, field: &[u8]) -> io::Result<()> {
        prost::encode_length_delimiter(field.len(), &mut self.block)?;
        self.block.extend_from_slice(field);
        Ok(())
    }

    /// Returns the compressed block, or `None` if it should be written as it is.
    ///
    /// Compression has to save an eighth. If it fails to, the next blocks are probably no better,
    /// so the encoder skips the attempt for them.
    fn compress_block(&mut self) -> Option<Vec<u8>> {
        // A block with a large row is always worth an attempt.
        let len = self.block.len();
        let has_large_row = len >= 2 * BLOCK_LEN;
        if self.blocks_to_skip > 0 && !has_large_row {
            self.blocks_to_skip -= 1;
            return None;
        }

        let compressed = compress(&self.block).filter(|data| data.len() < len / 8 * 7);
        if compressed.is_none() && len >= BLOCK_LEN {
            self.blocks_to_skip = SKIPPED_BLOCKS;
        }
        compressed
    }

    /// Writes the collected fields as a block, even if there are none.
    fn end_block(&mut self) -> io::Result<()> {
        let compressed = self.compress_block();
        let data = compressed.as_ref().unwrap_or(&self.block);
        self.out.write_all(&[u8::from(compressed.is_some())])?;
        self.out.write_all(&(data.len() as u64).to_be_bytes())?;
        self.out.write_all(data)?;

        self.block.clear();
        Ok(())
    }
}

/// Reads the beginning of a snapshot, and returns its families, which must be among `known`.
pub(super) fn read_families<'a>(
    input: &mut dyn Read,
    known: &'a [String],
) -> io::Result<Vec<&'a str>> {
    if read_up_to(input, MAGIC.len() as u64)? != MAGIC {
        return Err(io::Error::other(
            "it is not that of a RowMachine; run the same kind of machine on all members",
        ));
    }

    let version = u16::from_be_bytes(read_array(input)?);
    if version != VERSION {
        return Err(io::Error::other(format!(
            "it has the version {version}, not {VERSION}; upgrade this node"
        )));
    }

    let block = read_block(input)?;
    let mut fields = block.as_slice();
    let mut families = Vec::new();
    while !fields.is_empty() {
        let name = String::from_utf8_lossy(take_field(&mut fields)?);
        let Some(family) = known.iter().find(|family| **family == name) else {
            return Err(io::Error::other(format!(
                "it has rows in the column family {name:?}, which the machine does not name; \
                 upgrade this node"
            )));
        };
        families.push(family.as_str());
    }
    Ok(families)
}

/// Reads and decompresses the next block, from which `take_field` takes the fields. The block is
/// empty at the end of a family.
pub(super) fn read_block(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let is_compressed = read_array(input)? != [0];
    let len = u64::from_be_bytes(read_array(input)?);
    let data = read_up_to(input, len)?;

    if data.len() as u64 != len {
        Err(malformed())
    } else if is_compressed {
        decompress(&data).ok_or_else(malformed)
    } else {
        Ok(data)
    }
}

/// Removes the first field from a block, and returns it.
pub(super) fn take_field<'a>(fields: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let len = prost::decode_length_delimiter(&mut *fields)?;
    let (field, rest) = fields.split_at_checked(len).ok_or_else(malformed)?;
    *fields = rest;
    Ok(field)
}

pub(super) fn malformed() -> io::Error {
    io::Error::other("its rows are malformed; replace this node under a new id")
}

/// Reads `len` bytes, or fewer at the end. The buffer grows with the data, whatever `len` claims.
fn read_up_to(input: &mut dyn Read, len: u64) -> io::Result<Vec<u8>> {
    let mut data = Vec::with_capacity(2 * BLOCK_LEN);
    input.take(len).read_to_end(&mut data)?;
    Ok(data)
}

fn read_array<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}
