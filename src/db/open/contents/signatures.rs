//! Recognises the files of other databases and Raft logs.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::error::ForeignKind;
use crate::files::listing::list;
use crate::files::paths::default_snapshot_dir;
use crate::rocksdb_files::wal_scan;

/// Returns the first of a directory's files that belongs to another database or log.
pub(super) fn find(files: &[PathBuf]) -> Option<(ForeignKind, PathBuf)> {
    files
        .iter()
        .find_map(|file| Some((kind_of(file)?, file.clone())))
}

/// Returns the subdirectory `dir` if it holds another Raft log. An unreadable directory, such as
/// `lost+found`, is ignored.
///
/// A RocksDB database in `dir` could also be the state machine of a new node. It therefore counts
/// only if the name of `dir` suggests a log, or if the store would write its snapshots to `dir`.
pub(super) fn find_below(dir: &Path) -> Option<(ForeignKind, PathBuf)> {
    let (kind, _) = find(&list(dir).ok()?)?;

    let name = name_of(dir)?.to_ascii_lowercase();
    let mut words = name.split(|c: char| !c.is_ascii_alphabetic());
    let suggests_log = |word: &str| word.contains("raft") || ["log", "logs", "wal"].contains(&word);
    let is_snapshot_dir = dir == default_snapshot_dir(dir.parent()?);
    if kind == ForeignKind::RocksDb && !words.any(suggests_log) && !is_snapshot_dir {
        log::debug!("{} is taken for data of the application", dir.display());
        return None;
    }

    Some((kind, dir.to_owned()))
}

/// Returns the kind of database or log that uses files with the name of `file`.
fn kind_of(file: &Path) -> Option<ForeignKind> {
    let name = name_of(file)?;
    let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
    let is_number = |text: &str| text.len() >= 6 && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_hex = |text: &str| text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());

    match (stem, extension) {
        (_, "") if stem.strip_prefix("MANIFEST-").is_some_and(is_number) => {
            Some(ForeignKind::RocksDb)
        }
        (_, "sst" | "ldb") if is_number(stem) => Some(ForeignKind::RocksDb),
        // The name is not enough for a WAL, because text files like `20240131.log` are common.
        (_, "log") if is_number(stem) && is_wal(file, stem) => Some(ForeignKind::RocksDb),
        (_, "raftlog" | "rewrite") if is_number(stem) => Some(ForeignKind::RaftEngine),
        // etcd names a file of its log after two numbers, and keeps it in `member/wal`.
        (_, "wal") if stem.split('-').all(is_hex) => Some(ForeignKind::OtherLog),
        ("member", "") if file.join("wal").is_dir() => Some(ForeignKind::OtherLog),
        // The BoltDB of hashicorp/raft's users, and Qdrant's hard state.
        ("raft", "db") | ("raft_state", "json") => Some(ForeignKind::OtherLog),
        _ => None,
    }
}

/// Returns whether a file begins with a valid record of RocksDB's WAL. `number` is the WAL number
/// in the file's name, which the records of a recycled WAL repeat. An unreadable file is no WAL.
fn is_wal(file: &Path, number: &str) -> bool {
    let mut first_block = Vec::new();
    let block_len = wal_scan::BLOCK_LEN as u64;
    let result =
        File::open(file).and_then(|file| file.take(block_len).read_to_end(&mut first_block));

    result.is_ok() && wal_scan::starts_with_record(&first_block, number.parse().unwrap_or(0))
}

fn name_of(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()
}
