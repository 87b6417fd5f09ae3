//! Locks, checks and copies the files of raft-engine before the library reads them.
//!
//! The library (0.4.2) treats any invalid batch of the newest file as a torn write and cuts the
//! file there, ignores the files before a gap in the numbers, and verifies entries only when they
//! are read. Each of these can lose a vote silently. The library therefore gets a copy that
//! consists of verified batches only.
//!
//! ```text
//! file    magic text | version: 8 | alignment: 8, in version 2 only | batch...
//! batch   length: 7 | compression: 1 | offset of the items: 8       big-endian, from the batch's start
//!         entries | CRC-32: 4                                       both absent without entries
//!         items   | CRC-32: 4                                       little-endian
//! ```
//! In version 2 the checksum of the items is XORed with the file's number, so the remains in a
//! recycled file are invalid. No valid batch follows a torn write, so one that does proves
//! corruption.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;

use crate::import::layout::{REPLACE, TornTail, in_use, open_lock};

const MAGIC: &[u8] = b"RAFT-LOG-FILE-HEADER-9986AB3E47F320B394C8E84916EB0ED5";
const BATCH_HEADER_LEN: usize = 16;
/// The number of digits in a file's name.
const NUMBER_LEN: usize = 16;
/// The highest code of a compression, which is that of LZ4.
const COMPRESSION_MAX: u8 = 1;
/// The signature of a checksum that is not XORed with the file's number.
const UNSIGNED: u32 = 0;

/// The endings of the two sequences of files. A directory always has a file of each.
const QUEUES: [&str; 2] = [".raftlog", ".rewrite"];

#[derive(Args)]
pub struct FileArgs {
    /// The `spill-dir` of raft-engine's configuration, if it has one. The newest files may be there, and
    /// the import cannot detect that they are missing: the node would lose votes and entries
    #[arg(long, value_name = "DIR")]
    spill_dir: Option<PathBuf>,

    /// Leave out the files before a gap in the numbers, which raft-engine has purged and kept for reuse
    #[arg(long)]
    skip_purged_files: bool,

    #[command(flatten)]
    torn_tail: TornTail,
}

/// Copies the valid batches of `source` to `copy`. Returns the locks that keep raft-engine from
/// opening the source.
pub fn copy(source: &Path, args: &FileArgs, copy: &Path) -> Result<Vec<File>> {
    let mut dirs = vec![source];
    dirs.extend(args.spill_dir.as_deref());
    let locks = dirs.iter().filter_map(|dir| lock(dir).transpose());
    let locks = locks.collect::<Result<_>>()?;

    for queue in QUEUES {
        let mut files = list(&dirs, queue)?;
        ensure!(
            !files.is_empty(),
            "no file *{queue} in {}; name the directory of raft-engine, and its spill-dir with --spill-dir",
            source.display()
        );
        skip_purged(&mut files, queue, args)?;

        while let Some((number, path)) = files.pop_first() {
            let is_newest = files.is_empty();
            let bytes = read_valid(&path, number, is_newest, &args.torn_tail)?;
            if !bytes.is_empty() {
                let written = fs::write(copy.join(file_name(number, queue)), bytes);
                written.with_context(|| {
                    let path = path.display();
                    format!(
                        "copying {path}; name a directory with enough free space with --scratch"
                    )
                })?;
            }
        }
    }
    Ok(locks)
}

/// Takes the lock that a running raft-engine holds, with `flock`.
fn lock(dir: &Path) -> Result<Option<File>> {
    let Some(file) = open_lock(dir)? else {
        return Ok(None);
    };
    match file.try_lock_shared() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Err(in_use(dir)),
        Err(TryLockError::Error(e)) => Err(e).context(format!("locking {}", dir.display())),
    }
}

fn file_name(number: u64, queue: &str) -> String {
    format!("{number:0NUMBER_LEN$}{queue}")
}

/// Returns the files of a queue by their numbers.
fn list(dirs: &[&Path], queue: &str) -> Result<BTreeMap<u64, PathBuf>> {
    let mut files = BTreeMap::new();
    for dir in dirs {
        let listing = fs::read_dir(dir).with_context(|| format!("listing {}", dir.display()))?;
        for file in listing {
            let path = file?.path();
            let name = path.file_name().and_then(|name| name.to_str());
            let digits = name.and_then(|name| name.strip_suffix(queue)?.get(..NUMBER_LEN));
            let Some(number) = digits.and_then(|digits| digits.parse().ok()) else {
                continue;
            };

            if let Some(other) = files.insert(number, path.clone()) {
                bail!(
                    "{} and {} have the same number; --spill-dir must name the second directory of this node",
                    other.display(),
                    path.display()
                );
            }
        }
    }
    Ok(files)
}

/// Removes the files before the last gap, if the user has confirmed that they are purged.
fn skip_purged(files: &mut BTreeMap<u64, PathBuf>, queue: &str, args: &FileArgs) -> Result<()> {
    let mut predecessors = files.keys().skip(1).rev().map(|number| number - 1);
    let Some(missing) = predecessors.find(|number| !files.contains_key(number)) else {
        return Ok(());
    };
    ensure!(
        args.skip_purged_files,
        "{} is missing; if it is in a spill-dir, name that with --spill-dir; if no file was lost and the node \
         was once killed, raft-engine has purged it and all older files: add --skip-purged-files",
        file_name(missing, queue)
    );

    let live = files.split_off(&missing);
    let count = files.len();
    let missing = file_name(missing, queue);
    eprintln!("raft-rocks-ctl: left out {count} purged files before {missing}");
    *files = live;
    Ok(())
}

/// Returns the header and the valid batches of a file, or nothing if its header is torn.
fn read_valid(path: &Path, number: u64, is_newest: bool, torn_tail: &TornTail) -> Result<Vec<u8>> {
    let mut bytes = fs::read(path).with_context(|| format!("reading {}", path.display()))?;
    // The checksums of version 2 use only the low 32 bits of the file's number.
    let signature = number as u32;
    let end = valid_len(&bytes, signature);
    if end == bytes.len() && end > 0 {
        return Ok(bytes);
    }

    // The invalid bytes can be a torn write only if no valid batch follows them.
    let is_batch_at = |at| {
        let rest = bytes.get(at..).unwrap_or_default();
        batch_len(rest, signature).is_some() || batch_len(rest, UNSIGNED).is_some()
    };
    ensure!(
        is_newest && !(end..bytes.len()).any(is_batch_at),
        "{} is corrupt at byte {end}, and later writes exist; {REPLACE}",
        path.display()
    );

    torn_tail.accept(path, end as u64, bytes.len() as u64)?;
    bytes.truncate(end);
    Ok(bytes)
}

/// Returns the offset at which the valid batches of a file end; 0 if its header is invalid.
fn valid_len(file: &[u8], signature: u32) -> usize {
    let header = file.strip_prefix(MAGIC).and_then(|rest| {
        let (version, rest) = rest.split_first_chunk()?;
        match u64::from_be_bytes(*version) {
            1 => Some((rest, UNSIGNED)),
            // Only the library's own tests align batches.
            2 => Some((rest.strip_prefix(&[0; 8])?, signature)),
            _ => None,
        }
    });
    let Some((mut rest, signature)) = header else {
        return 0;
    };

    while let Some(next) = batch_len(rest, signature).and_then(|len| rest.get(len..)) {
        rest = next;
    }
    file.len() - rest.len()
}

/// Returns the length of the valid batch at the start of `bytes`.
fn batch_len(bytes: &[u8], signature: u32) -> Option<usize> {
    let (len_and_compression, rest) = bytes.split_first_chunk::<8>()?;
    let [.., compression] = *len_and_compression;
    let len = usize::try_from(u64::from_be_bytes(*len_and_compression) >> 8).ok()?;
    let items_offset = usize::try_from(u64::from_be_bytes(*rest.first_chunk()?)).ok()?;

    let entries = bytes.get(BATCH_HEADER_LEN..items_offset)?;
    let is_valid = compression <= COMPRESSION_MAX
        && has_checksum(bytes.get(items_offset..len)?, signature)
        && (entries.is_empty() || has_checksum(entries, UNSIGNED));
    is_valid.then_some(len)
}

/// Returns whether a block ends with the checksum of its other bytes, XORed with `signature`.
fn has_checksum(block: &[u8], signature: u32) -> bool {
    block.split_last_chunk().is_some_and(|(data, stored)| {
        !data.is_empty() && crc32fast::hash(data) ^ signature == u32::from_le_bytes(*stored)
    })
}
