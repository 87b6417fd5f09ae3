//! The bodies of the fuzz targets for our readers of RocksDB's files. No target calls RocksDB.
//!
//! A mutated input almost never has valid checksums, and so would not reach the code behind them.
//! Each target therefore reads its input twice: as it is, and with repaired checksums. A target
//! panics if the property that it checks is violated, and returns whether the repaired input is
//! valid.

use std::collections::BTreeSet;

use super::manifest::{AbandonedTail, Manifest};
use super::note_search;
use super::sst_file::{self, FOOTER_CHECKSUM, FOOTER_LEN};
use super::wal_scan::{self, BLOCK_LEN, HEADER_LEN, WAL_NUMBER_LEN};
use crate::format::sync_note::NoteKey;

/// Checks that a WAL is valid, and has the same writes, after the cut that an open would make.
/// Also checks that a sync note is found after any bytes.
pub fn fuzz_wal(input: &[u8]) -> bool {
    let read = |bytes: &[u8]| {
        // Take the WAL number from the first header, so that recyclable records can be valid.
        let number = u32_at(bytes, HEADER_LEN).into();
        let result = wal_scan::check(bytes, number);
        let prefix = result
            .clone()
            .unwrap_or_else(|corruption| corruption.prefix);

        // These functions may return anything, but must neither panic nor hang.
        wal_scan::starts_with_record(bytes, number);
        wal_scan::has_unknown_record(bytes, number, prefix.end);
        wal_scan::hangs_rocksdb_at(bytes, prefix.end);

        let key = NoteKey::new(&[0; 16], &[0; 36]);
        let noted = note_search::last_synced(bytes, prefix.end, &key);
        let extended = [bytes, &key.encode(7)].concat();
        assert!(note_search::last_synced(&extended, prefix.end, &key) >= noted.max(7));

        let (valid_bytes, _) = bytes.split_at(prefix.end);
        assert_eq!(wal_scan::check(valid_bytes, number).as_ref(), Ok(&prefix));
        result.is_ok() && prefix.end == bytes.len()
    };

    read(input);
    read(&with_repaired_records(input))
}

/// Checks that a MANIFEST has the planned state after each cut that an open could make.
pub fn fuzz_manifest(input: &[u8]) -> bool {
    let parse = |bytes: &[u8]| Manifest::parse("MANIFEST".into(), bytes).ok();
    let read = |bytes: &[u8]| {
        let Some(manifest) = parse(bytes) else {
            return false;
        };

        let state_after_cut = |end| {
            let (remaining_bytes, _) = bytes.split_at(end);
            parse(remaining_bytes).map(|manifest| manifest.state)
        };
        assert_eq!(
            state_after_cut(manifest.end).as_ref(),
            Some(&manifest.state)
        );

        // Pretend that the inputs of compactions and flushes still exist, so that the last edits
        // can look abandoned.
        let wals = BTreeSet::from_iter(0..32);
        if let Some(tail) =
            AbandonedTail::find(&manifest.edits, &manifest.state.deleted_ssts, &wals)
        {
            assert_eq!(state_after_cut(tail.start), Some(tail.state_before));
        }
        manifest.end == bytes.len()
    };

    read(input);
    read(&with_repaired_records(input))
}

/// Checks that the reader of an SST file's footer and meta blocks neither panics nor hangs.
pub fn fuzz_sst_end(input: &[u8]) -> bool {
    let len = input.len() as u64;
    let read = |offset: u64, count: u64| {
        let rest = input.get(usize::try_from(offset).ok()?..)?;
        Some(rest.get(..usize::try_from(count).ok()?)?.to_vec())
    };
    let _ = sst_file::verify(len, read);

    // Only the reader knows the places of the blocks, so each is repaired when it is read.
    let footer_offset = input.len().saturating_sub(FOOTER_LEN);
    let salt = u32_at(input, footer_offset + FOOTER_CHECKSUM.end);
    let read_repaired = |offset, count| {
        let mut bytes = read(offset, count)?;
        if offset == footer_offset as u64 {
            bytes.get_mut(FOOTER_CHECKSUM)?.fill(0);
            let checksum = sst_file::checksum(&bytes, salt, offset)?;
            bytes.splice(FOOTER_CHECKSUM, checksum.to_le_bytes());
        } else {
            let (content, stored_checksum) = bytes.split_last_chunk_mut()?;
            *stored_checksum = sst_file::checksum(content, salt, offset)?.to_le_bytes();
        }
        Some(bytes)
    };
    matches!(sst_file::verify(len, read_repaired), Ok(Some(_)))
}

/// Gives each record a valid checksum. A checksum of 0 is left as it is, so that the fuzzer can
/// still produce corrupt records.
fn with_repaired_records(input: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for mut rest in bytes.chunks_mut(BLOCK_LEN) {
        while let Some((header, after_header)) = rest.split_first_chunk_mut::<HEADER_LEN>() {
            let [stored_checksum @ .., len_low, len_high, kind] = header;

            // These are the record types that `wal_scan::type_of` decodes as recyclable.
            let is_recyclable = matches!(kind, 5..=8 | 11 | 131);
            let number_len = if is_recyclable { WAL_NUMBER_LEN } else { 0 };
            let len = number_len + usize::from(u16::from_le_bytes([*len_low, *len_high]));
            let Some((body, after_record)) = after_header.split_at_mut_checked(len) else {
                break;
            };

            if *stored_checksum != [0; 4] {
                *stored_checksum = wal_scan::checksum(*kind, body).to_le_bytes();
            }
            rest = after_record;
        }
    }
    bytes
}

/// Returns the little-endian integer at `offset`, or 0 if `bytes` is too short.
fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let word = bytes.get(offset..).and_then(<[u8]>::first_chunk);
    word.copied().map_or(0, u32::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Flips a bit in each of the last 500 bytes of every seed. Many of these mutations must be
    /// valid, which shows that the repair of the checksums works.
    #[test]
    fn seeds_are_valid_and_their_mutations_pass_the_checksums() {
        let targets = [fuzz_wal, fuzz_manifest, fuzz_sst_end];
        for (name, target) in ["wal", "manifest", "sst_end"].into_iter().zip(targets) {
            let seeds = format!("{}/fuzz/seeds/{name}", env!("CARGO_MANIFEST_DIR"));
            for seed in std::fs::read_dir(seeds).unwrap().flatten() {
                let bytes = std::fs::read(seed.path()).unwrap();
                assert!(target(&bytes), "{seed:?}");

                let valid_mutations = (bytes.len() - 500..bytes.len()).filter(|offset| {
                    let mut mutation = bytes.clone();
                    mutation[*offset] ^= 1;
                    target(&mutation)
                });
                assert!(valid_mutations.count() >= 100, "{seed:?}");
            }
        }
    }
}
