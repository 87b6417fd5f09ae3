//! Random work on disks with space only for eight memtables, the reserve, and two snapshots per
//! group. With odd seeds, the groups also write rows to a column family, which can outgrow the
//! disk.
//!
//! `RAFT_ROCKS_SPACE_SEEDS` sets the number of seeds (4), and `RAFT_ROCKS_SEED` the first one.

use std::collections::BTreeMap;
use std::path::PathBuf;

use fastrand::Rng;
use raft::eraftpb::Entry;
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::environment::{seed, skip, var};
use raft_rocks_testkit::{Effort, brief_and_thorough, until_work_ends};

use super::{MIB, fits};
use crate::common::{
    conf_state, database_dir, entry_of_size, hard_state, noise, shrinking_entry, snapshot,
};

const FAMILY: &str = "rows";
/// The most files that the database may have. About ten of them are neither WALs nor SST files.
const FILES_MAX: usize = 80;

/// The expected contents of a group.
struct Group {
    id: u64,
    /// Whether the group's work is only small appends, so that its entries stay in old segments.
    is_idle: bool,
    term: u64,
    /// The term and the length of each entry.
    log: BTreeMap<u64, (u64, usize)>,
    snapshot_len: usize,
    /// The keys in the application's family, if the store has one.
    rows: Option<Vec<[u8; 8]>>,
    random: Rng,
    refused_appends: u64,
    refused_snapshots: u64,
}

/// The entries of every second term shrink, so a group's data begins and stops shrinking.
fn entry_of((&index, &(term, len)): (&u64, &(u64, usize))) -> Entry {
    if term.is_multiple_of(2) {
        shrinking_entry(index, term, len)
    } else {
        entry_of_size(index, term, len)
    }
}

impl Group {
    /// Writes entries from index `first` on, with up to about `bytes_max` in total, by a random one
    /// of the three ways to write. Returns whether they fitted.
    fn append(&mut self, log: &RaftMachineStorage, first: u64, bytes_max: usize) -> bool {
        let count = self.random.u64(1..20);
        let len = 1 + self.random.usize(..bytes_max) / count as usize;
        let new =
            BTreeMap::from_iter((first..first + count).map(|index| (index, (self.term, len))));
        let entries = Vec::from_iter(new.iter().map(entry_of));
        let batch = log.batch().append(&entries);
        let is_written = fits(match self.random.u8(..3) {
            0 => batch.write(),
            1 => batch.submit(Result::unwrap),
            _ => log.store().batch().push(batch).write(),
        });

        if is_written {
            self.log.split_off(&first);
            self.log.extend(new);
            self.put_row(log, len);
        }
        self.refused_appends += u64::from(!is_written);
        is_written
    }

    /// Writes a row if the store has the family. The store never refuses the application's data, so
    /// the row is no larger than the entry of `len` bytes that it has just accepted.
    fn put_row(&mut self, log: &RaftMachineStorage, len: usize) {
        if let Some(rows) = &mut self.rows {
            let key = self.random.u64(..).to_be_bytes();
            log.batch()
                .put(FAMILY, key, noise(len.min(256 << 10)))
                .write()
                .unwrap();
            rows.push(key);
        }
    }

    fn delete_rows(&mut self, store: &RaftStore) {
        let log = store.group(self.id).unwrap();
        for key in self.rows.iter_mut().flat_map(|rows| rows.drain(..)) {
            assert!(store.database().get(FAMILY, key).unwrap().is_some());
            log.batch().delete(FAMILY, key).write().unwrap();
        }
    }

    /// Compacts the log up to `to`, after a snapshot if necessary. Returns false if the snapshot
    /// does not fit.
    fn compact(&mut self, log: &RaftMachineStorage, to: u64) -> bool {
        if to - 1 > log.applied_index()
            && !fits(log.create_snapshot(to - 1, &conf_state(&[1]), &vec![7; self.snapshot_len]))
        {
            self.refused_snapshots += 1;
            return false;
        }
        log.compact(to).unwrap();
        self.log = self.log.split_off(&to);
        true
    }

    /// Performs one random action. `segment` is the size of a memtable, in bytes.
    fn work(&mut self, store: &RaftStore, segment: usize) {
        let log = store.group(self.id).unwrap();
        let range = log.log_range();
        let commit = log.hard_state().commit;

        match self.random.u8(..12) {
            _ if self.is_idle => drop(self.append(&log, range.end, segment / 16)),
            0 | 1 => {
                let to = self.random.u64(range.start..=range.end);
                self.compact(&log, to);
            }
            // A new leader replaces uncommitted entries.
            2 => {
                self.term += 1;
                log.set_hard_state(&hard_state(self.term, 1, commit))
                    .unwrap();
                let first = self.random.u64(commit + 1..=range.end);
                self.append(&log, first, segment / 4);
            }
            // The leader sends a snapshot beyond the end of the log.
            3 => {
                let received = snapshot(range.end + 9, self.term, &[1], vec![7; self.snapshot_len]);
                if fits(log.apply_snapshot(&received)) {
                    self.log.clear();
                }
            }
            // One write that can be larger than a memtable.
            4 => drop(self.append(&log, range.end, 2 * segment)),
            // Ten appends, or fewer if one is refused.
            _ => drop((0..10).all(|_| self.append(&log, log.log_range().end, segment / 4))),
        }
    }

    fn check(&self, store: &RaftStore) {
        let log = store.group(self.id).unwrap();
        let found = log.read_entries(log.log_range(), None).unwrap();
        assert!(
            found.into_iter().eq(self.log.iter().map(entry_of)),
            "group {}",
            self.id
        );
    }
}

/// Deletes all backups and rows, compacts all logs, and checks that each group accepts entries.
fn recover(store: &RaftStore, groups: &mut [Group], backups: &mut Vec<PathBuf>) {
    backups
        .drain(..)
        .for_each(|backup| std::fs::remove_dir_all(backup).unwrap());

    if groups[0].rows.is_some() {
        groups.iter_mut().for_each(|group| group.delete_rows(store));
        until_work_ends("a compaction of the rows", || {
            fits(store.compact_family(FAMILY)).then_some(())
        });
    }

    for group in &mut *groups {
        group.check(store);
        let log = store.group(group.id).unwrap();
        until_work_ends("a compaction", || {
            group.compact(&log, log.log_range().end).then_some(())
        });
    }

    for group in groups {
        let log = store.group(group.id).unwrap();
        until_work_ends("an append", || {
            group
                .append(&log, log.log_range().end, 64 << 10)
                .then_some(())
        });
    }
}

/// Runs 30 steps of concurrent work on a new disk, and adds the events to `counts`. Returns an
/// error only if the machine cannot create the disk.
fn run(seed: u64, counts: &mut BTreeMap<&str, u64>) -> Result<(), String> {
    let mut random = Rng::with_seed(seed);
    let segment = [2 << 20, 4 << 20][random.usize(..2)];
    let first = random.u64(..2);
    let count = random.u64(1..6);
    let has_family = seed % 2 == 1;
    let mut groups = Vec::from_iter((first..first + count).map(|id| Group {
        id,
        is_idle: id > first && random.u8(..3) == 0,
        term: 1,
        log: BTreeMap::new(),
        // The shift divides by 1, 8, 64 or 512, so that there are inline snapshots as well as
        // files.
        snapshot_len: random.usize(..2 * segment) >> (3 * random.u32(..4)),
        rows: has_family.then(Vec::new),
        random: random.fork(),
        refused_appends: 0,
        refused_snapshots: 0,
    }));

    let snapshots: usize = groups.iter().map(|group| 2 * group.snapshot_len).sum();
    // Eight memtables, the snapshots, and the reserve, which is two more memtables and 2 MiB.
    let bytes = (10 * segment + snapshots) as u64 + 2 * MIB;
    let disk = if random.bool() {
        Disk::tmpfs(bytes)?
    } else {
        // ext4 takes some of the image for itself, so create a larger one, and fill the excess.
        let disk = Disk::new(FileSystem::Ext4, bytes * 5 / 4 + 8 * MIB)?;
        disk.make_room(disk.fill() - bytes);
        disk
    };

    let options = StoreOptions::default()
        .with_memtable_bytes(segment)
        .with_column_families(has_family.then_some(FAMILY));
    let mut store = RaftStore::create(disk.store(), options.clone()).unwrap();
    let mut backups = Vec::new();
    for group in &groups {
        let first = snapshot(1, 1, &[1], vec![7; group.snapshot_len]);
        store
            .group(group.id)
            .unwrap()
            .apply_snapshot(&first)
            .unwrap();
    }

    let mut add = |name, count| *counts.entry(name).or_default() += count;
    for step in 1..=30 {
        std::thread::scope(|scope| {
            for group in &mut groups {
                scope.spawn(|| group.work(&store, segment));
            }
            if random.u8(..4) == 0 {
                let backup = disk.mount_point().join(format!("backup-{step}"));
                let is_made = fits(store.backup(&backup));
                add(
                    if is_made {
                        "backups"
                    } else {
                        "refused backups"
                    },
                    1,
                );
                backups.extend(is_made.then_some(backup));
            }
        });

        store.sync().unwrap();
        let files = database_dir(&disk.store()).read_dir().unwrap().count();
        assert!(files <= FILES_MAX, "{files} files");

        if backups.len() > random.usize(..8) {
            std::fs::remove_dir_all(backups.remove(0)).unwrap();
        }
        if random.u8(..8) == 0 {
            if random.bool() {
                store.close().unwrap()
            } else {
                drop(store)
            }
            store = RaftStore::open(disk.store(), options.clone()).unwrap();
            add("restarts", 1);
        }
        if step % 15 == 0 {
            recover(&store, &mut groups, &mut backups);
        }
    }

    store.close().unwrap();
    for group in groups {
        add("refused appends", group.refused_appends);
        add("refused snapshots", group.refused_snapshots);
    }
    Ok(())
}

/// Groups append, compact and install snapshots at random, among backups and restarts. The store
/// may refuse writes for lack of space, but must return no other error, keep its entries, and
/// accept new ones after a clean-up.
fn random_work_never_poisons_a_store_on_a_small_disk(effort: Effort) {
    let first = seed();
    let seeds_min = var("RAFT_ROCKS_SPACE_SEEDS").unwrap_or(effort.choose(1, 4));
    let mut counts = BTreeMap::new();

    // The test proves nothing unless a disk fills, which also depends on the speed of the
    // reclaimer. Try up to 20 further seeds until an append has been refused.
    for seeds in 1..=seeds_min + 20 {
        let seed = first.wrapping_add(seeds - 1);
        eprintln!("RAFT_ROCKS_SEED={seed}");
        if let Err(error) = run(seed, &mut counts) {
            return skip("a small disk needs root and loop devices", &error);
        }
        if seeds >= seeds_min && counts["refused appends"] > 0 {
            return eprintln!("{seeds} seeds from {first}, never poisoned: {counts:?}");
        }
    }
    panic!("no disk has filled");
}
brief_and_thorough!(random_work_never_poisons_a_store_on_a_small_disk);
