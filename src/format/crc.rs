//! CRC-32C of records.
//!
//! Each call of the crate `crc32c` has an overhead of about a hundred instructions, which is more
//! than the checksum of a typical record takes. Short inputs therefore use the processor's CRC
//! instruction inline, if the build enables SSE 4.2.

/// The length from which the crate `crc32c` processes three parts of its input at a time.
#[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
const LONG_INPUT_LEN: usize = 768;

/// Extends the checksum `crc` with `bytes`. The checksum of an empty input is 0.
#[inline(always)]
pub(crate) fn append(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
    if bytes.len() < LONG_INPUT_LEN {
        let (words, rest) = bytes.as_chunks();
        let words = words.iter().copied().map(u64::from_le_bytes);

        // CRC-32C inverts its state at the start and at the end; the instruction does not.
        let state = words.fold(u64::from(!crc), safe_arch::crc32_u64) as u32;
        return !rest.iter().copied().fold(state, safe_arch::crc32_u8);
    }

    crc32c::crc32c_append(crc, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The starts cover each offset in a word of 8 bytes. The lengths reach beyond 768 bytes, from
    /// which `append` always calls the library. The contents are arbitrary.
    #[test]
    fn append_equals_the_library_at_each_length_and_alignment() {
        let bytes: Vec<u8> = (0..800_u32).map(|n| ((n * n) >> 3) as u8).collect();

        for start in 0..8 {
            let prefix_crc = crc32c::crc32c(&bytes[..start]);
            for end in start..800 {
                let crc = append(prefix_crc, &bytes[start..end]);
                assert_eq!(crc, crc32c::crc32c(&bytes[..end]));
            }
        }
    }
}
