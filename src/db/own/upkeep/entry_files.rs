//! The work of the reclaimer's rounds on the SST files and WALs of a store's own database.

use super::merges::merge_runs;
use super::targets::entry_targets;
use super::wals::WalShrinker;
use crate::db::own::Own;
use crate::db::own::corrupt_states::replace_corrupt_states;
use crate::db::reclaim::backoff::Backoff;
use crate::db::reclaim::round::EntryFiles;
use crate::db::reclaim::target::Target;
use crate::error::Result;

pub(crate) struct OwnEntryFiles<'a> {
    db: &'a Own,
    wals: WalShrinker,
    merge_backoff: Backoff,
}

impl<'a> OwnEntryFiles<'a> {
    /// Also lets the deleter free the space of the WALs that the open has deleted.
    pub(crate) fn start(db: &'a Own) -> Self {
        db.subsystems
            .space
            .deleter()
            .add(db.old_wals.lock().drain(..));
        OwnEntryFiles {
            db,
            wals: WalShrinker::default(),
            merge_backoff: Backoff::default(),
        }
    }
}

impl<'a> EntryFiles<'a> for OwnEntryFiles<'a> {
    fn replace_corrupt_ssts(&self) {
        if let Err(e) = replace_corrupt_states(self.db) {
            log::error!("cannot replace a corrupt SST file of the states: {e}");
        }
    }

    fn entry_targets(&self) -> Result<Vec<Target<'a>>> {
        entry_targets(self.db)
    }

    fn shrink_wals(&mut self) -> Result<()> {
        self.wals.shrink(self.db)
    }

    /// Backs off if the merges do not reduce the number of runs. Does nothing during that back-off,
    /// or while another thread holds the checkpoint lock.
    fn merge_small_ssts(&mut self) {
        if self.merge_backoff.is_over()
            && let Some(_no_checkpoint) = self.db.subsystems.checkpoint_lock.try_lock()
        {
            self.merge_backoff.record(merge_runs(self.db));
        }
    }
}
