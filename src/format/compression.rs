//! Compresses the data of entries.
//!
//! Compressed data consists of the original length (4 bytes, little-endian) and an LZ4 block.

/// The highest compression ratio of LZ4: one byte of a block yields at most this many bytes.
const RATIO_MAX: usize = 255;

/// Compresses `data`. Returns `None` if the result would not be shorter.
pub(crate) fn compress(data: &[u8]) -> Option<Vec<u8>> {
    let default_mode = None;
    let prepends_len = true;
    let compressed = lz4::block::compress(data, default_mode, prepends_len).ok()?;
    (compressed.len() < data.len()).then_some(compressed)
}

/// Returns the original length that compressed data states. Its first bytes are enough.
pub(crate) fn stated_len(compressed: &[u8]) -> Option<u64> {
    let len = compressed.first_chunk()?;
    Some(u32::from_le_bytes(*len).into())
}

/// Reverses [`compress`]. Returns `None` if the bytes are not valid compressed data.
pub(crate) fn decompress(compressed: &[u8]) -> Option<Vec<u8>> {
    let (len, block) = compressed.split_first_chunk::<4>()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;

    // LZ4 allocates the stated length before it reads the block. Refuse an impossible length first,
    // so that a corrupt one cannot allocate gigabytes.
    if len > block.len().saturating_mul(RATIO_MAX) {
        return None;
    }

    // Without an explicit length, LZ4 reads the length from the first four bytes.
    let data = lz4::block::decompress(compressed, None).ok()?;
    (data.len() == len).then_some(data)
}
