//! The first failure of a store, and whether a full disk has caused it.

use std::path::Path;
use std::sync::OnceLock;

use crate::db::rocks::families::Families;
use crate::error::{Error, PoisonCause, Reason, Result};
use crate::files::probe::probe;

/// After a failure, a disk counts as full unless it can take this many further bytes.
const FULL_DISK_MARGIN_BYTES: u64 = 1 << 20;

/// The first failure of the store, if there was one.
#[derive(Default)]
pub(super) struct Poison {
    cause: OnceLock<PoisonCause>,
    /// Whether a lack of space was found after the first failure.
    is_disk_full: OnceLock<bool>,
}

impl Poison {
    /// Records a failure, and returns whether it is the first.
    pub(super) fn set(&self, cause: PoisonCause) -> bool {
        self.cause.set(cause).is_ok()
    }

    /// Returns whether the disk was full after the first failure. Only the first call diagnoses.
    pub(super) fn is_disk_full(&self, diagnose: impl FnOnce() -> bool) -> bool {
        *self.is_disk_full.get_or_init(diagnose)
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.cause.get().is_some() {
            return Err(self.error());
        }
        Ok(())
    }

    /// Returns the error with which a poisoned store refuses an operation. It names the first
    /// failure.
    pub(super) fn error(&self) -> Error {
        let cause = self.cause.get().cloned();
        let cause = cause.unwrap_or_else(|| "a write or sync failed".into());
        match self.is_disk_full.get() {
            Some(true) => Error(Reason::DiskFilled { cause }),
            _ => Error(Reason::Poisoned { cause }),
        }
    }
}

/// Returns whether a write, sync or switch has probably failed for lack of disk space.
pub(super) fn is_caused_by_full_disk(
    error: &Error,
    families: &Families,
    wal_dir: Option<&Path>,
) -> bool {
    // The error may be that of an earlier background flush. Trust its code in that case,
    // because the disk may have free space again by now.
    if families.has_background_errors() && error.has_no_space_code() {
        return true;
    }
    if !error.may_be_full_disk() {
        return false;
    }

    // RocksDB has no error code for an exceeded quota, so probe the disks. Ask for the size of
    // the memtables too: RocksDB deletes the output of a failed flush, which frees some space.
    let lacks_space = |dir: &Path, bytes: u64| probe(dir, bytes).is_too_full();
    let flush_bytes = families.memtable_bytes();
    lacks_space(families.path(), flush_bytes + FULL_DISK_MARGIN_BYTES)
        || wal_dir.is_some_and(|dir| lacks_space(dir, FULL_DISK_MARGIN_BYTES))
}
