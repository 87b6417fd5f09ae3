//! The confirmation that a store has moved to a new directory.
//!
//! It is one synced write of the format record, so a crash leaves it complete or missing. The file
//! of an operator is deleted after that write, and a repeated confirmation changes nothing.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::RaftStore;
use crate::commit::Caller;
use crate::commit::demand::{Demand, SyncNeed};
use crate::db::rocks::format_record;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Provenance, Result};
use crate::files::changes::{remove_file, sync_dir};
use crate::format::write_batch::BatchEncoder;
use crate::format::{keys, record};
use crate::log::recovery;
use crate::log::safeguards::Safeguards;

/// # Moves
impl RaftStore {
    /// Confirms that this directory is the newest copy of the store, and that the original will
    /// never run again. The nodes of all groups can then start here, now or after later opens. The
    /// confirmation is durable on return, and does not cover a further copy.
    ///
    /// **If it is wrong, a node can vote twice in a term,** so call it only at an operator's
    /// request. The operator can also create the empty file `move-confirmed` in the store's
    /// directory, or in the snapshot directory after [`open_with_db`](Self::open_with_db). The next
    /// open then makes this call, which deletes the file.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: the store has a new [id](Self::store_id), under which none of
    ///   its groups has run. Nothing was written.
    /// - [`ErrorKind::Failed`]: as for [`Batch::write`](crate::Batch::write).
    /// - [`ErrorKind::Io`]: the move is confirmed, but that file cannot be deleted.
    pub fn confirm_move(&self) -> Result<()> {
        let db = &self.inner.db;
        let store = &db.incarnation;
        if self.are_all_groups_restored()? {
            return store.check(Provenance::Restored);
        }

        let mut format = format_record::decode_present(db.records().record(keys::FORMAT)?)?;
        format.confirmed_directory = store.directory;
        let encoded = record::encode_format(&format);
        let mut changes = BatchEncoder::default();
        db.records()
            .put_record(&mut changes, keys::FORMAT, &encoded)?;

        let demand = Demand {
            bytes: encoded.len(),
            entries: 0,
            bulk: None,
            data_bytes: 0,
            is_unchecked: false,
        };
        let reserved = self.inner.commits.reserve(db, demand, Caller::Waits)?;
        reserved.commit(Some(Arc::new(changes.finish())), SyncNeed::Force)?;

        store.is_confirmed.store(true, Ordering::Release);
        log::info!(
            "confirmed the move of the store to {}",
            db.families().path().display()
        );
        self.remove_move_file()
    }

    /// Confirms the move if an operator has created the file for that.
    pub(super) fn confirm_move_by_file(self) -> Result<Self> {
        let Some(file) = self.move_file()? else {
            return Ok(self);
        };

        match self.confirm_move() {
            // A restored store still opens, and its starts name the remedy.
            Err(error) if error.provenance().is_some() => {
                log::warn!("{} has no effect: {}", file.display(), error.facts());
                self.remove_move_file()?;
            }
            confirmed => confirmed?,
        }
        Ok(self)
    }

    /// Returns the path of the operator's file if that exists.
    fn move_file(&self) -> Result<Option<&Path>> {
        let file = self.inner.db.incarnation.move_file.as_path();
        let exists = file.try_exists().map_err(|e| Error::io("find", file, e))?;
        Ok(exists.then_some(file))
    }

    /// Deletes the operator's file, which would also confirm each further copy.
    fn remove_move_file(&self) -> Result<()> {
        let Some(file) = self.move_file()? else {
            return Ok(());
        };
        remove_file(file)?;
        file.parent().map_or(Ok(()), sync_dir)
    }

    /// Returns whether the store has groups, and each is known to be from before its present id.
    fn are_all_groups_restored(&self) -> Result<bool> {
        let db = &self.inner.db;
        let is_restored = |group: &u64| {
            // A corrupt group reports that at its own open, and must not keep the others down.
            let record = recovery::applied_record(db, *group).ok().flatten();
            let owner = record.and_then(|record| Safeguards::decode(&record, 0).owner);
            db.incarnation.provenance(owner) == Provenance::Restored
        };

        let groups = db.records().groups()?;
        Ok(!groups.is_empty() && groups.iter().all(is_restored))
    }
}
