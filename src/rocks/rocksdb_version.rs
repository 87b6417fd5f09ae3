//! Distinguishes the files of another RocksDB version from corrupt ones.
//!
//! The checks of an open know the files of [`VERSION`]. RocksDB keeps its formats compatible, but
//! not forever, so a failed check proves corruption only if no newer version has written to the database.
//! Two kinds of evidence show that:
//!
//! 1. The newest `OPTIONS` file names a newer version. RocksDB writes this file at the end of each
//!    open.
//! 2. A file has content that [`VERSION`] does not know, in a record with a valid checksum or in a
//!    table's footer. An open that was interrupted before it wrote `OPTIONS` leaves only this.
//!
//! Neither makes an open fail. Only a failed check is explained by them.

use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

use crate::error::{Error, Reason, Result};
use crate::files::fs::list_if_present;
use crate::rocks::compatibility::VERSION;
use crate::rocks::{foreign, live_logs, manifest};

/// The newest format of tables that [`VERSION`] reads (`kLatestBbtFormatVersion` in
/// `table/format.h`).
const TABLE_FORMAT: u32 = 7;
/// `kBlockBasedTableMagicNumber`, after the format at the end of each table.
const TABLE_MAGIC: u64 = 0x88e2_41b7_85f4_cff7;

/// Converts the error of a failed open to [`Reason::UnsupportedRocksDb`] if a newer RocksDB has
/// written to the database at `path`, so that the error does not prove corruption.
/// Its logs are in `logs`.
pub(super) fn explain(path: &Path, logs: &Path, error: Error) -> Error {
    // RocksDB reports some features of later versions as unsupported, and others as corruption.
    let is_unsupported = matches!(&error, Error(Reason::Rocks { source, .. })
        if source.kind() == rocksdb::ErrorKind::NotSupported);
    if !error.is_corruption() && !is_unsupported {
        return error;
    }
    match newer_version(path, logs) {
        Ok(Some(found)) => Error(Reason::UnsupportedRocksDb {
            found,
            supported: VERSION.to_owned(),
            reason: reason(&error),
        }),
        Ok(None) => error,
        // Without the evidence, the corruption is not proven either.
        Err(e) => {
            log::error!("{error}");
            e
        }
    }
}

/// Returns the newer version that has written to the database, `unknown` if only its files show it.
fn newer_version(path: &Path, logs: &Path) -> Result<Option<String>> {
    let version = last_version(path)?;
    if let Some(version) = version.filter(|version| Some(*version) > parse(VERSION)) {
        return Ok(Some(display(version)));
    }
    let has_foreign_files =
        manifest::is_foreign(path)? || live_logs::are_foreign(logs)? || has_foreign_table(path)?;
    Ok(has_foreign_files.then(|| "unknown".to_owned()))
}

/// Returns the version that opened the database last, `None` if no file names it.
fn last_version(path: &Path) -> Result<Option<[u32; 3]>> {
    let Some(file) = foreign::newest_options(path)? else {
        return Ok(None);
    };
    let text = std::fs::read(&file).map_err(|e| Error::io("read", &file, e))?;
    Ok(version_of(&String::from_utf8_lossy(&text)))
}

/// Returns the version in the text of an `OPTIONS` file.
fn version_of(text: &str) -> Option<[u32; 3]> {
    let mut lines = text.lines();
    parse(lines.find_map(|line| line.trim().strip_prefix("rocksdb_version="))?)
}

fn parse(version: &str) -> Option<[u32; 3]> {
    let mut parts = version.split('.').map(|part| part.parse().ok());
    Some([parts.next()??, parts.next()??, parts.next()??])
}

fn has_foreign_table(path: &Path) -> Result<bool> {
    for file in list_if_present(path)? {
        if file.extension().is_some_and(|end| end == "sst") {
            let format = table_format(&file).map_err(|e| Error::io("read", &file, e))?;
            if format.is_some_and(|format| format > TABLE_FORMAT) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Returns the format of a table, `None` if the file does not end like one.
fn table_format(file: &Path) -> std::io::Result<Option<u32>> {
    let mut end = [0; 12];
    let mut file = File::open(file)?;
    let read = file
        .seek(SeekFrom::End(-(end.len() as i64)))
        .and_then(|_| file.read_exact(&mut end));
    match read {
        // Shorter than a footer.
        Err(e) if matches!(e.kind(), ErrorKind::InvalidInput | ErrorKind::UnexpectedEof) => {
            return Ok(None);
        }
        read => read?,
    }
    let [f0, f1, f2, f3, magic @ ..] = end;
    let is_table = u64::from_le_bytes(magic) == TABLE_MAGIC;
    Ok(is_table.then(|| u32::from_le_bytes([f0, f1, f2, f3])))
}

fn display(version: [u32; 3]) -> String {
    version.map(|part| part.to_string()).join(".")
}

/// Describes the failed check without its remedy, which assumes corruption.
fn reason(error: &Error) -> String {
    match error {
        Error(Reason::Corruption {
            kind,
            key,
            expected,
            found,
            ..
        }) => format!("{kind} at {key}: expected {expected}, found {found}"),
        Error(Reason::AcknowledgedWritesLost { synced, recovered }) => {
            format!("WAL: expected sequence numbers up to {synced}, found {recovered}")
        }
        Error(Reason::Rocks { source, .. }) => source.to_string(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::StoreOptions;
    use crate::error::RocksOp;
    use crate::rocks::options::{open, rocks_options};

    /// Before Cargo.toml admits another RocksDB, compare the checks of this crate with its formats.
    #[test]
    fn supported_version_is_that_of_the_linked_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default();
        let (db, _) = open(dir.path(), &rocks_options(&options), &options, []).unwrap();
        db.put("key", "value").unwrap();
        db.flush().unwrap();
        assert_eq!(last_version(dir.path()).unwrap(), parse(VERSION));
        assert_eq!(newer_version(dir.path(), dir.path()).unwrap(), None);
        let tables = list_if_present(dir.path()).unwrap().into_iter();
        let mut tables = tables.filter(|file| file.extension().is_some_and(|end| end == "sst"));
        let format = table_format(&tables.next().unwrap()).unwrap().unwrap();
        assert!(format <= TABLE_FORMAT, "{format}");
    }

    #[test]
    fn explain_converts_unsupported_features_of_newer_version_only() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default();
        let (db, _) = open(dir.path(), &rocks_options(&options), &options, []).unwrap();
        let unsupported = || {
            let source = db.merge("key", "without an operator").unwrap_err();
            let op = RocksOp::Read;
            explain(dir.path(), dir.path(), Error(Reason::Rocks { op, source }))
        };
        assert!(matches!(unsupported(), Error(Reason::Rocks { .. })));
        let newer = "rocksdb_version=99.0.0\n";
        std::fs::write(dir.path().join("OPTIONS-999999"), newer).unwrap();
        let error = unsupported();
        assert!(
            matches!(&error, Error(Reason::UnsupportedRocksDb { found, .. }) if found == "99.0.0"),
            "{error}"
        );
    }

    #[test]
    fn version_of_reads_only_complete_versions() {
        let text = |version: &str| format!("[Version]\n  rocksdb_version={version}\n  options=1\n");
        assert_eq!(version_of(&text("11.13.2")), Some([11, 13, 2]));
        for other in ["", "11", "11.8", "11.8.x", "-1.0.0"] {
            assert_eq!(version_of(&text(other)), None, "{other}");
        }
        assert_eq!(version_of(""), None);
    }
}
