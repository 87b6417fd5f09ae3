//! Distinguishes the files of another RocksDB version from corrupt ones.
//!
//! The checks of an open know the files of [`VERSION`]. RocksDB keeps its formats compatible, but
//! not forever, so a failed check proves corruption only if no newer version has written to the
//! database. Two kinds of evidence reveal a newer version:
//!
//! 1. The newest `OPTIONS` file names a newer version. RocksDB writes this file at the end of each
//!    open.
//! 2. A file has content that [`VERSION`] does not know, in a record with a valid checksum or in an
//!    SST file's footer. If the newer version was interrupted before it wrote `OPTIONS`, such
//!    content is the only evidence.
//!
//! The evidence alone never fails an open. It only changes the error of a check that has failed.

use std::path::Path;

use crate::error::{Error, Reason, Result};
use crate::files::listing::list_numbered;
use crate::rocksdb_files::manifest;
use crate::rocksdb_files::options_file::newest_options;
use crate::rocksdb_files::sst_file;
use crate::rocksdb_files::wals;

/// The version of RocksDB whose headers this crate is built with.
const VERSION: &str = env!("RAFT_ROCKS_ROCKSDB_VERSION");

/// The major, minor and patch number of a version of RocksDB.
type Version = [u32; 3];

/// Converts the error of a failed open to [`Reason::UnsupportedRocksDb`] if a newer RocksDB has
/// written to the database, because the error then does not prove corruption.
pub(crate) fn explain(db_dir: &Path, wal_dir: &Path, error: Error) -> Error {
    // RocksDB reports some features of later versions as unsupported, and others as corruption.
    let is_unsupported = matches!(&error, Error(Reason::Rocks { source, .. })
        if source.kind() == rocksdb::ErrorKind::NotSupported);
    if !error.is_corruption() && !is_unsupported {
        return error;
    }

    match newer_version(db_dir, wal_dir) {
        Ok(Some(found)) => Error(Reason::UnsupportedRocksDb {
            found,
            supported: VERSION.to_owned(),
            reason: reason(&error),
        }),
        Ok(None) => error,
        // A newer version cannot be ruled out, so return the I/O error and claim no corruption.
        Err(e) => {
            log::error!("{error}");
            e
        }
    }
}

/// Returns the newer version that has written to the database, if any. The version is `unknown` if
/// the only evidence is content that this crate does not know.
fn newer_version(db_dir: &Path, wal_dir: &Path) -> Result<Option<String>> {
    if let Some(version) = last_version(db_dir)?
        && Some(version) > parse(VERSION)
    {
        return Ok(Some(display(version)));
    }

    let has_unknown_content = manifest::has_unknown_record(db_dir)?
        || wals::have_unknown_record(wal_dir)?
        || has_sst_of_newer_format(db_dir)?;
    if has_unknown_content {
        Ok(Some("unknown".to_owned()))
    } else {
        Ok(None)
    }
}

/// Returns the version that opened the database last, `None` if no file names it.
fn last_version(db_dir: &Path) -> Result<Option<Version>> {
    let Some(file) = newest_options(db_dir)? else {
        return Ok(None);
    };

    let text = std::fs::read(&file).map_err(|e| Error::io("read", &file, e))?;
    Ok(version_of(&String::from_utf8_lossy(&text)))
}

/// Returns the version in the text of an `OPTIONS` file.
fn version_of(text: &str) -> Option<Version> {
    let version = text
        .lines()
        .find_map(|line| line.trim().strip_prefix("rocksdb_version="))?;
    parse(version)
}

/// Parses a version such as `11.8.1`.
fn parse(version: &str) -> Option<Version> {
    let mut parts = version.split('.');
    let major = parts.next()?.parse().ok()?;
    let minor = parts.next()?.parse().ok()?;
    let patch = parts.next()?.parse().ok()?;
    Some([major, minor, patch])
}

/// Returns whether an SST file has a newer format than the supported versions of RocksDB read.
fn has_sst_of_newer_format(db_dir: &Path) -> Result<bool> {
    for (_, file) in list_numbered(db_dir, ".sst")? {
        if sst_file::read(&file)?.properties == Err(sst_file::Fault::NewerFormat) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn display(version: Version) -> String {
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
    use crate::db::rocks::options::{open_briefly, rocks_options};
    use crate::error::RocksOp;

    /// Fails if the linked RocksDB is not the version that the checks of an open were written for.
    /// Before Cargo.toml admits another version, compare these checks with its file formats.
    #[test]
    fn supported_version_is_that_of_the_linked_rocksdb() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default();
        let db = open_briefly(dir.path(), &rocks_options(&options), &options, []).unwrap();
        db.put("key", "value").unwrap();
        db.flush().unwrap();

        assert_eq!(last_version(dir.path()).unwrap(), parse(VERSION));
        assert_eq!(newer_version(dir.path(), dir.path()).unwrap(), None);

        // The store's own reader understands the SST files of this version.
        let (number, sst) = list_numbered(dir.path(), ".sst").unwrap().remove(0);
        let properties = sst_file::read(&sst).unwrap().properties.unwrap();
        assert_eq!(properties.unwrap().origin.number, number);
    }

    /// RocksDB's error "not supported" stays as it is, until an `OPTIONS` file shows that a newer
    /// version has opened the database. A merge without a merge operator provokes that error.
    #[test]
    fn explain_converts_unsupported_features_of_newer_version_only() {
        let dir = tempfile::tempdir().unwrap();
        let options = StoreOptions::default();
        let db = open_briefly(dir.path(), &rocks_options(&options), &options, []).unwrap();
        let explain_unsupported_merge = || {
            let source = db.merge("key", "without an operator").unwrap_err();
            let op = RocksOp::Read;
            explain(dir.path(), dir.path(), Error(Reason::Rocks { op, source }))
        };

        assert!(matches!(
            explain_unsupported_merge(),
            Error(Reason::Rocks { .. })
        ));

        let newer = "rocksdb_version=99.0.0\n";
        std::fs::write(dir.path().join("OPTIONS-999999"), newer).unwrap();
        let error = explain_unsupported_merge();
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
