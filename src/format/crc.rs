//! CRC-32C of records. Pure.
//!
//! The crate `crc32c` spends about a hundred instructions on each call, more than on the bytes of
//! most records. Short inputs therefore use the processor's instruction in place, if the build
//! enables it.

/// Extends the checksum `crc` with `bytes`. The checksum of an empty input is 0.
#[inline(always)]
pub(crate) fn append(crc: u32, bytes: &[u8]) -> u32 {
    // From this length on, the crate computes three parts at a time.
    #[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
    if bytes.len() < 768 {
        let (words, rest) = bytes.as_chunks();
        let words = words.iter().copied().map(u64::from_le_bytes);
        let state = words.fold(u64::from(!crc), safe_arch::crc32_u64) as u32;
        return !rest.iter().copied().fold(state, safe_arch::crc32_u8);
    }
    crc32c::crc32c_append(crc, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn append_equals_the_library_at_each_length_and_alignment() {
        let bytes: Vec<u8> = (0..800_u32).map(|n| ((n * n) >> 3) as u8).collect();
        for (start, end) in (0..8).flat_map(|start| (start..800).map(move |end| (start, end))) {
            let (crc, part) = (crc32c::crc32c(&bytes[..start]), &bytes[start..end]);
            assert_eq!(append(crc, part), crc32c::crc32c(&bytes[..end]));
        }
    }
}
