//! Starts the parts of a store on an open database.

use std::sync::Arc;

use parking_lot::Mutex;

use super::groups::Groups;
use super::owned_families::sharing_record::load_shared_families;
use super::{CloseEvent, Group, LastWrite, RaftStore, StoreInner};
use crate::commit::GroupCommit;
use crate::config::StoreOptions;
use crate::db::Db;
use crate::db::Reclaimer;
use crate::db::rocks::build_warnings;
use crate::error::Result;
use crate::log::entry_cache::budget::CacheBudget;
use crate::log::recovery;
use crate::log::scrub::Scrubber;
use crate::log::watchdog::Watchdog;
use crate::snapshots::SnapshotDir;

impl RaftStore {
    /// Builds the store on an open database. Deletes the snapshot files of groups that no longer
    /// exist, creates the reserve files, and starts the background threads.
    pub(super) fn start(
        mut db: Db,
        mut snapshots: SnapshotDir,
        options: StoreOptions,
    ) -> Result<Self> {
        build_warnings::log_once(db.families().path());

        // Delete the snapshot files of groups that have no record at all. A corrupt group can be
        // missing from the list although it has records, and keeps its files.
        let stored_groups = db.records().groups()?;
        let is_absent = |group| {
            stored_groups.binary_search(&group).is_err()
                && recovery::check_absent(&db, group).is_ok()
        };
        snapshots.load(|group, _| is_absent(group))?;

        load_shared_families(&db, &stored_groups)?;
        db.start(&mut snapshots)?;

        let db = Arc::new(db);
        let commits = GroupCommit::start(Arc::clone(&db), &options)?;
        let groups = Arc::new(Groups::<Group>::new());

        // The scrubber visits the open groups in the order of their ids through this callback.
        let open_groups = Arc::clone(&groups);
        let next_log = Box::new(move |id| open_groups.first_log_from(id));
        let scrubber = Scrubber::start(Arc::clone(&db), snapshots.path(), next_log, options.scrub)?;

        let inner = StoreInner {
            _watchdog: Watchdog::start(Arc::clone(&db))?,
            scrubber,
            fetcher: Mutex::new(None),
            last_write: LastWrite(Some(Arc::clone(&db))),
            reclaimer: Reclaimer::start(Arc::clone(&db))?,
            _close_event: CloseEvent {
                database: db.families().path().to_owned(),
            },
            db,
            commits: Arc::new(commits),
            snapshots: Arc::new(snapshots),
            cache_budget: Arc::new(CacheBudget::new(options.entry_cache_capacity())),
            groups,
            prefix_claims: Mutex::default(),
            options,
        };
        Ok(RaftStore {
            inner: Arc::new(inner),
        })
    }

    /// Returns the options with which the store was opened.
    pub fn options(&self) -> &StoreOptions {
        &self.inner.options
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use raft::eraftpb::{ConfState, Entry};

    use super::*;
    use crate::db::open::apply::open_or_create;
    use crate::error::{Error, Reason};
    use crate::files::paths::default_snapshot_dir;

    /// The bytes of a snapshot that gets a file, because it exceeds the 64 KiB of a record.
    const SNAPSHOT_LEN: usize = 100_000;

    /// Returns a store whose group 1 has two entries and a snapshot file, and whose next sync
    /// fails.
    fn failing_store(dir: &Path) -> RaftStore {
        let options = StoreOptions::default().with_reserve_bytes(0);
        let store = RaftStore::open_or_create(dir, options.clone()).unwrap();
        let group = store.group(1).unwrap();

        let mut entries = vec![Entry::default(); 2];
        for (index, entry) in (1..).zip(&mut entries) {
            entry.index = index;
            entry.term = 1;
        }

        group.append(&entries).unwrap();
        let voters = ConfState::from(([1], []));
        let data = vec![7; SNAPSHOT_LEN];
        group.create_snapshot(1, &voters, &data).unwrap();
        drop((group, store));

        // Open the store again step by step, to make its sync marker unwritable before it starts.
        let db = open_or_create(dir, &options).unwrap();
        db.wal().break_sync_marker(dir);
        let snapshots = SnapshotDir::open(&default_snapshot_dir(dir)).unwrap();
        RaftStore::start(db, snapshots, options).unwrap()
    }

    /// After a destruction whose sync has failed, the group looks empty, but its records may still
    /// be on the disk. Opening the group must therefore not delete the file that they name.
    #[test]
    fn failed_destruction_keeps_the_snapshot_file() {
        let dir = tempfile::tempdir().unwrap();
        let store = failing_store(dir.path());

        store.destroy_group(1).unwrap_err();

        store.group(1).unwrap();
        assert!(store.disk_usage().unwrap().snapshot_bytes > SNAPSHOT_LEN as u64);
    }

    /// RocksDB applies the truncation before its sync fails, so entry 2 is gone although the state
    /// in memory still lists it. A read must report the failure, and not a corrupt log.
    #[test]
    fn entries_that_a_failed_write_has_deleted_are_no_corruption() {
        let dir = tempfile::tempdir().unwrap();
        let group = failing_store(dir.path()).group(1).unwrap();

        group.batch().truncate(2).write().unwrap_err();

        let error = group.read_entries(2..3, None).unwrap_err();
        assert!(matches!(error, Error(Reason::Poisoned { .. })), "{error}");
    }
}
