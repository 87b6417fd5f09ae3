//! Compresses the data of entries. Pure.
//!
//! Compressed data is its length (4 bytes, little-endian) and an LZ4 block.

/// The most bytes to which LZ4 expands one.
const RATIO_MAX: usize = 255;

/// Returns `None` if compressed data would not be shorter.
pub(crate) fn compress(data: &[u8]) -> Option<Vec<u8>> {
    let compressed = lz4::block::compress(data, None, true).ok()?;
    (compressed.len() < data.len()).then_some(compressed)
}

/// Returns `None` if the bytes are no compressed data.
pub(super) fn decompress(compressed: &[u8]) -> Option<Vec<u8>> {
    let (len, block) = compressed.split_first_chunk::<4>()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
    // Corrupt lengths must not allocate gigabytes.
    if len > block.len().saturating_mul(RATIO_MAX) {
        return None;
    }
    let data = lz4::block::decompress(compressed, None).ok()?;
    (data.len() == len).then_some(data)
}
