//! Stores to corrupt, with their allowed states.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use raft::eraftpb::ConfState;
use raft_rocks::{FsyncPolicy, RaftStore, Result, StoreOptions, tools};

use crate::common::workload::{Expected, Workload};
use crate::common::{copy_store, entry, mount_logs, snapshot_files, wal_files_in};

/// The data of every group, by id.
pub type State = BTreeMap<u64, (Expected, ConfState)>;

/// The number of votes that fill a few hundred KiB of a WAL with small records.
const VOTES: u64 = 4_000;

/// The options that differ between the stores.
#[derive(Clone, Copy, Debug)]
struct Options {
    memtable_bytes: usize,
    recycle_wal: bool,
    /// Whether the WALs have a directory of their own.
    wal_dir: bool,
    fsync: FsyncPolicy,
}

impl Options {
    fn open(self, root: &Path) -> Result<RaftStore> {
        let mut options = StoreOptions::default();
        options.memtable_bytes = Some(self.memtable_bytes);
        options.recycle_wal = self.recycle_wal;
        options.wal_dir = self.wal_dir.then(|| root.join("logs"));
        options.fsync = self.fsync;
        // `disk_full` tests the reserve.
        options.reserve_bytes = Some(0);
        RaftStore::open_or_create(root.join("store"), options)
    }
}

/// A store to copy and corrupt.
pub struct Base {
    /// The directory of the store, and of its WALs if they are separate.
    pub dir: tempfile::TempDir,
    options: Options,
    /// The allowed states: each one since the last synced write. A closed store has a single one.
    pub states: Vec<State>,
    /// The unsynced part of a crashed store.
    pub unsynced: Option<Unsynced>,
    /// A description of the store for failure messages.
    pub story: String,
    /// The only kind of file to corrupt, if not all.
    pub only_kind: Option<&'static str>,
}

/// The newest WAL of a crashed store, which ends with unsynced writes.
pub struct Unsynced {
    pub log: PathBuf,
    /// The contents of the file at its last sync.
    pub synced: Vec<u8>,
    /// The offset of the unsynced writes.
    pub from: usize,
}

impl Base {
    /// Creates a store with random options and writes. With `is_crashed`, its files are copied
    /// while it is open, if possible with writes after the last sync.
    pub fn new(seed: u64, is_crashed: bool) -> Base {
        let mut random = fastrand::Rng::with_seed(seed);
        let options = Options {
            memtable_bytes: [64 << 10, 1 << 20][random.usize(..2)],
            recycle_wal: random.bool(),
            // The stores of a run have consecutive seeds, so this alternates after every three.
            wal_dir: seed % 6 < 3,
            fsync: FsyncPolicy::Always,
        };
        let end = if is_crashed { "crashed" } else { "closed" };
        let story = format!("base {seed}, {end}, {options:?}");

        let live = scratch();
        let mut groups = Groups::open(live.path(), options, &mut random);
        (0..random.u64(60..200)).for_each(|_| groups.write(&mut random));
        if random.u8(..4) == 0 {
            // Among so many small records, some end exactly at the end of a WAL block. If data is
            // lost at such a boundary, no broken record reveals the loss.
            (0..VOTES).for_each(|_| groups.vote());
        }

        let dir = scratch();
        let (states, unsynced) = if is_crashed {
            crash(groups, live.path(), dir.path(), options, &mut random)
        } else {
            let states = vec![groups.state()];
            // `close` flushes the WAL, so most stores are only dropped, which leaves its records.
            if random.u8(..4) == 0 {
                groups.close();
            }
            drop(groups);
            copy_store(live.path(), dir.path());
            (states, None)
        };

        Base {
            dir,
            options,
            states,
            unsynced,
            story,
            only_kind: None,
        }
    }

    /// Returns a closed store whose applied entries fill several SST files.
    ///
    /// The open has to find corruption of these entries by the checksums of the files. The other
    /// stores do not test that: their logs are so short that the open reads each block anyway.
    pub fn with_long_logs(seed: u64) -> Base {
        let mut random = fastrand::Rng::with_seed(seed);
        let options = Options {
            memtable_bytes: 1 << 20,
            recycle_wal: true,
            wal_dir: false,
            fsync: FsyncPolicy::Never,
        };
        let dir = scratch();
        let store = options.open(dir.path()).unwrap();

        for id in 0..random.u64(1..=2) {
            let log = store.group(id).unwrap();
            for index in 1..=1500 {
                let entries = [entry(index, 1, vec![random.u8(..); random.usize(..2000)])];
                log.batch()
                    .append(&entries)
                    .set_applied(index)
                    .write()
                    .unwrap();
            }
        }

        let states = vec![read(&store).unwrap()];
        store.close().unwrap();
        Base {
            dir,
            options,
            states,
            unsynced: None,
            story: format!("base {seed}, long logs"),
            only_kind: Some("sst"),
        }
    }

    /// Copies the store.
    pub fn copy(&self) -> tempfile::TempDir {
        let copy = scratch();
        copy_store(self.dir.path(), copy.path());
        mount_logs(copy.path());
        copy
    }

    /// Opens a copy.
    pub fn open(&self, root: &Path) -> Result<RaftStore> {
        self.options.open(root)
    }

    /// Returns a closed store with a snapshot file, which only one in four random ones has.
    pub fn with_snapshot_file(seed: u64) -> Base {
        let has_file = |base: &Base| !snapshot_files(&base.dir.path().join("store")).is_empty();
        let mut bases = (0..1_000).map(|number| Base::new(seed.wrapping_sub(number), false));
        bases.find(has_file).unwrap()
    }

    /// Returns a crashed store with unsynced writes.
    pub fn torn(seed: u64) -> Base {
        (seed..seed + 1_000)
            .map(|seed| Base::new(seed, true))
            .find(|base| base.unsynced.is_some())
            .unwrap()
    }
}

/// Returns a temporary directory, in memory if possible, because these tests need no real disk.
pub fn scratch() -> tempfile::TempDir {
    raft_rocks_testkit::scratch().unwrap()
}

/// Syncs the store in `live`, writes a little more without a sync, and copies it to `dir`.
///
/// Returns the states that a power cut could leave, and the unsynced end of the WAL if it is known.
fn crash(
    mut groups: Groups,
    live: &Path,
    dir: &Path,
    options: Options,
    random: &mut fastrand::Rng,
) -> (Vec<State>, Option<Unsynced>) {
    groups.close();
    let unsynced = Options {
        fsync: FsyncPolicy::Never,
        ..options
    };
    groups.reopen(live, unsynced);
    (0..random.u64(1..20)).for_each(|_| groups.write(random));

    // Pause the reclaimer, whose drops and moves would sync the writes that must stay unsynced.
    let store = groups.store().clone();
    let _paused = store.pause_reclaiming();
    let copy_to = |to: &Path| {
        raft_rocks_testkit::settle(&store);
        copy_store(live, to);
    };

    store.sync().unwrap();
    groups.synced_by_files = 0;
    let before = scratch();
    copy_to(before.path());

    let mut states = vec![groups.state()];
    for _ in 0..random.u64(1..12) {
        groups.write(random);
        states.push(groups.state());
    }
    copy_to(dir);

    // Compare the newest WAL before and after these writes, to find where they begin.
    let logs = [before.path(), dir].map(|root| {
        mount_logs(root);
        wal_files_in(&tools::wal_dir(&root.join("store")).unwrap())
    });
    let (Some(old), Some(new)) = (logs[0].last(), logs[1].last()) else {
        return (states, None);
    };

    // A WAL switch or a snapshot file would have synced some of the writes.
    let is_end_unsynced = old.file_name() == new.file_name() && groups.synced_by_files == 0;
    let synced = std::fs::read(old).unwrap();
    let written = std::fs::read(new).unwrap();
    let from = synced
        .iter()
        .zip(&written)
        .take_while(|(a, b)| a == b)
        .count();
    let unsynced = (is_end_unsynced && from < written.len()).then(|| Unsynced {
        log: new.clone(),
        synced,
        from,
    });

    if unsynced.is_none() {
        // It is unknown which writes are synced, so sync them all, and allow only the last state.
        states = states.split_off(states.len() - 1);
        store.sync().unwrap();
        std::fs::remove_dir_all(dir).unwrap();
        copy_to(dir);
    }
    (states, unsynced)
}

/// The open groups of a store.
struct Groups {
    store: Option<RaftStore>,
    workloads: Vec<Workload>,
    /// The number of writes that may have involved a snapshot file. Such a write syncs all earlier
    /// ones under every policy.
    synced_by_files: u64,
}

impl Groups {
    fn open(root: &Path, options: Options, random: &mut fastrand::Rng) -> Groups {
        let count = [1, 3, 12][random.usize(..3)];
        let workloads = (0..count).map(|_| Workload::new(random.u64(..), random.u8(..3) == 0));
        Groups {
            store: Some(options.open(root).unwrap()),
            workloads: workloads.collect(),
            synced_by_files: 0,
        }
    }

    fn store(&self) -> &RaftStore {
        self.store.as_ref().unwrap()
    }

    fn write(&mut self, random: &mut fastrand::Rng) {
        let id = random.usize(..self.workloads.len());
        let workload = &mut self.workloads[id];
        let op = workload.next();
        self.synced_by_files += u64::from(workload.snapshot_files && op.concerns_snapshots());
        op.perform(&self.store().group(id as u64).unwrap()).unwrap();
    }

    fn vote(&mut self) {
        let op = self.workloads[0].vote();
        op.perform(&self.store().group(0).unwrap()).unwrap();
    }

    fn state(&self) -> State {
        read(self.store()).unwrap()
    }

    fn close(&mut self) {
        self.store.take().unwrap().close().unwrap();
    }

    fn reopen(&mut self, root: &Path, options: Options) {
        self.store = Some(options.open(root).unwrap());
        self.synced_by_files = 0;
    }
}

/// Reads all data of a store.
pub fn read(store: &RaftStore) -> Result<State> {
    let mut state = State::new();
    for id in store.groups()? {
        let group = store.group(id)?;
        state.insert(id, (Expected::read_from(&group)?, group.conf_state()));
    }
    Ok(state)
}
