//! The bodies of the fuzz targets for our readers of RocksDB's files. None calls RocksDB.
//!
//! Each reads its input as it is, and again with repaired checksums, which a mutation almost never
//! keeps. It panics if a reader breaks a promise, and returns whether the repaired input is valid.

use std::collections::BTreeSet;

use super::manifest::{AbandonedTail, Manifest};
use super::sst_file::{self, FOOTER_LEN};
use super::wal_scan::{self, BLOCK_LEN};

/// Checks that a WAL is valid, and has the same writes, after the cut that an open would make.
pub fn fuzz_wal(input: &[u8]) -> bool {
    let read = |bytes: &[u8]| {
        let number = u32_at(bytes, 7).into();
        let checked = wal_scan::check(bytes, number);
        let prefix = checked
            .clone()
            .unwrap_or_else(|corruption| corruption.prefix);

        wal_scan::starts_with_record(bytes, number);
        wal_scan::has_foreign_record(bytes, number, prefix.end);
        wal_scan::hangs_rocksdb_at(bytes, prefix.end);

        let (kept, _) = bytes.split_at(prefix.end);
        assert_eq!(wal_scan::check(kept, number).as_ref(), Ok(&prefix));
        checked.is_ok() && prefix.end == bytes.len()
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
        let state_after_cut = |end| parse(bytes.split_at(end).0).map(|cut| cut.state);
        assert_eq!(
            state_after_cut(manifest.end).as_ref(),
            Some(&manifest.state)
        );

        let wals = BTreeSet::from_iter(0..32);
        if let Some(tail) = AbandonedTail::of(&manifest.edits, &manifest.state.deleted_ssts, &wals)
        {
            assert_eq!(state_after_cut(tail.start), Some(tail.before));
        }
        manifest.end == bytes.len()
    };

    read(input);
    read(&with_repaired_records(input))
}

/// Checks that the reader of an SST file's footer and meta blocks returns.
pub fn fuzz_sst_end(input: &[u8]) -> bool {
    let len = input.len() as u64;
    let read = |offset: u64, count: u64| {
        let rest = input.get(usize::try_from(offset).ok()?..)?;
        Some(rest.get(..usize::try_from(count).ok()?)?.to_vec())
    };
    let _ = sst_file::verify(len, read);

    // Only the reader knows the places of the blocks, so each is repaired when it is read.
    let footer_offset = input.len().saturating_sub(FOOTER_LEN);
    let salt = u32_at(input, footer_offset + 9);
    let read_repaired = |offset, count| {
        let mut bytes = read(offset, count)?;
        if offset == footer_offset as u64 {
            bytes.get_mut(5..9)?.fill(0);
            let checksum = sst_file::checksum(&bytes, salt, offset)?;
            bytes.splice(5..9, checksum.to_le_bytes());
        } else {
            let (covered, stored) = bytes.split_last_chunk_mut()?;
            *stored = sst_file::checksum(covered, salt, offset)?.to_le_bytes();
        }
        Some(bytes)
    };
    matches!(sst_file::verify(len, read_repaired), Ok(Some(_)))
}

/// Gives each record a valid checksum, unless its checksum is 0, so that corrupt ones still occur.
fn with_repaired_records(input: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for mut rest in bytes.chunks_mut(BLOCK_LEN) {
        while let Some(([stored @ .., low, high, kind], after)) = rest.split_first_chunk_mut::<7>()
        {
            let number_len = if matches!(kind, 5..=8 | 11 | 131) {
                4
            } else {
                0
            };
            let len = number_len + usize::from(u16::from_le_bytes([*low, *high]));
            let Some((body, later)) = after.split_at_mut_checked(len) else {
                break;
            };

            if *stored != [0; 4] {
                *stored = wal_scan::checksum(*kind, body).to_le_bytes();
            }
            rest = later;
        }
    }
    bytes
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    let word = bytes.get(offset..).and_then(<[u8]>::first_chunk);
    word.copied().map_or(0, u32::from_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Without the repair, hardly any altered file would be valid.
    #[test]
    fn seeds_are_valid_and_their_mutations_pass_the_checksums() {
        let targets = [fuzz_wal, fuzz_manifest, fuzz_sst_end];
        for (name, target) in ["wal", "manifest", "sst_end"].into_iter().zip(targets) {
            let seeds = format!("{}/fuzz/seeds/{name}", env!("CARGO_MANIFEST_DIR"));
            for seed in std::fs::read_dir(seeds).unwrap().flatten() {
                let bytes = std::fs::read(seed.path()).unwrap();
                assert!(target(&bytes), "{seed:?}");

                let valid = (bytes.len() - 500..bytes.len()).filter(|offset| {
                    let mut altered = bytes.clone();
                    altered[*offset] ^= 1;
                    target(&altered)
                });
                assert!(valid.count() >= 100, "{seed:?}");
            }
        }
    }
}
