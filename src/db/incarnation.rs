//! The identity that distinguishes a store from its copies.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use super::rocks::format_record;
use crate::error::{Error, Provenance, Reason, Result};
use crate::files::listing::creation_nanos;
use crate::format::record::Owner;

/// The store id, and the creation time of the database's directory.
///
/// A restore or a lossy repair changes the id, and a copy into a new directory the time. A rename,
/// a reboot and a new mount change neither. Nor does a copy by blocks or over the existing files,
/// which therefore stays invisible.
///
/// Invariants:
/// 1. A confirmation accepts one directory, so it does not cover a copy of the moved store.
/// 2. No confirmation accepts another store id.
/// 3. A directory whose time is unknown, now or in a record, counts as the same one.
#[derive(Default)]
pub(crate) struct Incarnation {
    pub store_id: [u8; 16],
    pub directory: Option<u64>,
    /// Whether the store has had another id. A group without an owner is then from that time.
    pub is_renewed: bool,
    /// Whether a move to `directory` is confirmed.
    pub is_confirmed: AtomicBool,
    /// The file with which an operator confirms a move.
    pub move_file: PathBuf,
}

impl Incarnation {
    /// Examines the store with this encoded format record, whose database is in `database`.
    pub(crate) fn read(
        format: Option<Vec<u8>>,
        database: &Path,
        move_file: PathBuf,
    ) -> Result<Self> {
        let metadata = std::fs::metadata(database).map_err(|e| Error::io("find", database, e))?;
        let directory = creation_nanos(&metadata);

        let store_id = format_record::store_id(format.clone())?;
        let format = format_record::decode_present(format)?;
        Ok(Incarnation {
            store_id,
            directory,
            is_renewed: format.is_renewed,
            is_confirmed: AtomicBool::new(format.confirmed_directory == directory),
            move_file,
        })
    }

    /// Returns the record of a node that runs here. `id` is `None` if it is unknown.
    pub(crate) fn owner(&self, id: Option<u64>) -> Owner {
        Owner::new(
            id.unwrap_or(raft::INVALID_ID),
            self.store_id,
            self.directory,
        )
    }

    /// Compares this store with the one in which the `owner` of a stored group last ran.
    pub(crate) fn provenance(&self, owner: Option<Owner>) -> Provenance {
        let Some(owner) = owner else {
            return match self.is_renewed {
                true => Provenance::Restored,
                false => Provenance::Original,
            };
        };

        let has_moved = matches!(
            (owner.directory, self.directory),
            (Some(recorded), Some(present)) if recorded != present
        );
        if owner.store_id() != self.store_id {
            Provenance::Restored
        } else if has_moved && !self.is_confirmed.load(Ordering::Acquire) {
            Provenance::Copy
        } else {
            Provenance::Original
        }
    }

    /// Fails unless `provenance` is that of the original.
    pub(crate) fn check(&self, provenance: Provenance) -> Result<()> {
        match provenance {
            Provenance::Original => Ok(()),
            Provenance::Copy => {
                let move_file = self.move_file.clone();
                Err(Error(Reason::CopiedStore { move_file }))
            }
            Provenance::Restored => Err(Error(Reason::RestoredStore)),
        }
    }
}
