//! Power cuts. A child process writes to many groups on the image of a file system, and reports
//! acknowledged writes outside of it. Some dirty pages are written back; then the file system is
//! shut down without the rest, and mounted again. Every group must hold its acknowledged writes,
//! and at most some pending ones. The next child continues with the same store.
//!
//! The WALs may be on a second image, and then either or both images lose power. One more thread of
//! the child writes batches of several groups, which must stay atomic. Another keeps the store
//! sealing, moving and dropping segments. The store may also be in a [`borrowed`] database.
//!
//! The *control* is the same experiment without syncs. It must lose writes, which proves that the
//! simulated cuts do discard unsynced data.
//!
//! `RAFT_ROCKS_CUT_ROUNDS` sets the number of cuts (5; at least 20 for the control), and
//! `RAFT_ROCKS_SEED` repeats the random choices.
//! `RAFT_ROCKS_CUT_FS` selects `ext4` (the default), `xfs` or `btrfs`.
//! `RAFT_ROCKS_CUT_MEMTABLE` sets the memtable size, and 0 selects the default options.
//! `RAFT_ROCKS_CUT_RECYCLE=0` or `1` disables or enables recycled WALs.
//! `RAFT_ROCKS_CUT_KEEP=1` counts failures instead of stopping at the first.

mod borrowed;
mod recording;
mod volatile_cache;

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use self::borrowed::{OwnWrites, ROW_FAMILY, WalMode};
use crate::common::groups::{Group, Place};
use crate::common::report;
use crate::common::workload::{Expected, Workload};
use crate::common::{self, churn};
use crate::process::{test_name, test_process};
use raft::eraftpb::HardState;
use raft_rocks::{FsyncPolicy, RaftStore, Result, StoreOptions, SyncMarkerPolicy};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::environment::{seed, skip, var};
use raft_rocks_testkit::{OutputLines, Process, Signal};

const CHILD: &str = "RAFT_ROCKS_CUT_CHILD";
/// mkfs.xfs refuses less than 300 MiB.
const DISK_BYTES: u64 = 320 << 20;
/// Power cuts per file system.
const CUTS_PER_DISK: u64 = 20;
/// The most pending writes per group. The store may have so many more than the child has reported.
const UNDER_WAY_MAX: u64 = 8;
/// The fewest cuts with a loss that the control has to see.
const CONTROL_LOSSES_MIN: u64 = 20;
/// The control gives up after this many cuts for each loss that it has to see.
const CONTROL_CUTS_PER_LOSS_MAX: u64 = 5;
/// The most cuts that a run adds until the application has both kept and lost writes of its own.
const EXTRA_CUTS_MAX: u64 = 100;

/// The group whose large entries fill memtables of the default size.
const BULK: u64 = 600;
/// The groups that every batch of several groups appends to.
const TWINS: [u64; 2] = [1_000, 1_001];
/// The base of the ids of short-lived groups: batch `n` creates group `TOKEN + n`, and destroys the
/// group of the batch before it.
const TOKEN: u64 = 2_000;

/// A result whose error is the store's, or that of RocksDB's open of a borrowed database.
type OpenResult<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// When a write is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Syncs {
    /// Before the call returns: no loss.
    Always,
    /// Before the callback, with several pending writes: no loss.
    Submitted,
    /// Never: the control, which must lose writes.
    Never,
}

impl Syncs {
    const ALL: [Syncs; 3] = [Syncs::Always, Syncs::Submitted, Syncs::Never];

    fn may_lose(self) -> bool {
        self == Syncs::Never
    }
}

/// Whether the store reuses its WAL files, and where they are.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wals {
    NotRecycled,
    Recycled,
    RecycledOnOwnDisk,
    /// The WALs belong to a database of the application.
    Borrowed,
}

/// The settings for one disk, passed to the child as text.
#[derive(Clone, Debug)]
struct Setup {
    store: PathBuf,
    /// Empty if the WALs are on the same disk.
    wal_dir: PathBuf,
    /// The file in which the child reports its counts, in slots of eight bytes: the acknowledged
    /// writes of each group, then the acknowledged batches, then the acknowledged steps of
    /// [`churn`], then the application's [`OwnWrites`], then the sealed, moved and dropped
    /// segments.
    acknowledged: PathBuf,
    seed: u64,
    groups: u64,
    /// 0 stands for the default options.
    memtable_bytes: usize,
    syncs: Syncs,
    recycle_wal: bool,
    /// Whether the sync marker is synced before each acknowledgement.
    strict: bool,
    /// Whether the application has a column family, with its own memtable.
    application: bool,
    /// Whether another group keeps the store rewriting its SST files, which switches WALs.
    rewrites: bool,
    /// Whether a thread writes batches of several groups.
    batches: bool,
    /// The child asks for the cut after so many acknowledgements; 0: before it opens the store.
    cut_after: u64,
    /// `None` unless the database is borrowed.
    borrowed: Option<WalMode>,
}

impl Setup {
    fn to_text(&self) -> String {
        [
            self.store.display().to_string(),
            self.wal_dir.display().to_string(),
            self.acknowledged.display().to_string(),
            self.seed.to_string(),
            self.groups.to_string(),
            self.memtable_bytes.to_string(),
            (self.syncs as u8).to_string(),
            u8::from(self.recycle_wal).to_string(),
            u8::from(self.strict).to_string(),
            u8::from(self.application).to_string(),
            u8::from(self.rewrites).to_string(),
            u8::from(self.batches).to_string(),
            self.cut_after.to_string(),
            self.borrowed.map_or(u8::MAX, |mode| mode as u8).to_string(),
        ]
        .join("\n")
    }

    fn from_text(text: &str) -> Setup {
        let mut parts = text.split('\n');
        let mut part = || parts.next().unwrap();
        let store = part().into();
        let wal_dir = part().into();
        let acknowledged = part().into();
        let mut number = || part().parse::<u64>().unwrap();
        Setup {
            store,
            wal_dir,
            acknowledged,
            seed: number(),
            groups: number(),
            memtable_bytes: number() as usize,
            syncs: Syncs::ALL[number() as usize],
            recycle_wal: number() == 1,
            strict: number() == 1,
            application: number() == 1,
            rewrites: number() == 1,
            batches: number() == 1,
            cut_after: number(),
            borrowed: WalMode::ALL.get(number() as usize).copied(),
        }
    }

    /// Opens a refused store again, and keeps a copy for inspection.
    fn keep_refused(&self, test: &str, cuts: u64) {
        let kept = Path::new(env!("CARGO_TARGET_TMPDIR")).join("refused");
        let kept = kept.join(format!("{test}-{}-{cuts}", self.seed));
        common::copy_store(&self.store, &kept);
        eprintln!("kept at {}", kept.display());
        match self.open() {
            Ok(_) => eprintln!("opened the second time"),
            Err(e) => eprintln!("refused again: {e}"),
        }
    }

    fn open(&self) -> OpenResult<RaftStore> {
        let mut options = StoreOptions::default();
        if self.memtable_bytes > 0 && self.seed.is_multiple_of(2) {
            options.compress_bytes_min = Some(16);
        }
        if self.application {
            options.column_families = vec![ROW_FAMILY.to_owned()];
        }
        if self.syncs.may_lose() {
            options.fsync = FsyncPolicy::Never;
        }

        let Some(mode) = self.borrowed else {
            return Ok(self.open_own(options)?);
        };

        // The path is that of a store's own database, where the recordings look for the MANIFEST.
        let db = borrowed::open_database(&self.store.join("db"), mode, self.memtable_bytes)?;
        let family = borrowed::STORE_FAMILY;
        Ok(RaftStore::open_or_create_with_db(db, family, options)?)
    }

    /// Adds the options that need a database of the store's own, and opens that.
    fn open_own(&self, mut options: StoreOptions) -> Result<RaftStore> {
        options.recycle_wal = self.recycle_wal;
        if self.memtable_bytes > 0 {
            options.memtable_bytes = Some(self.memtable_bytes);
            // A small reserve leaves `write_back_some` few pages to visit.
            options.reserve_bytes = Some(1 << 20);
        }
        if self.rewrites {
            // This reserve never fits. A store that lacks its reserve rewrites SST files directly
            // after a deletion.
            options.reserve_bytes = Some(DISK_BYTES);
        }
        if self.strict {
            options.sync_marker = SyncMarkerPolicy::Strict;
        }
        if !self.wal_dir.as_os_str().is_empty() {
            options.wal_dir = Some(self.wal_dir.clone());
        }

        RaftStore::open_or_create(&self.store, options)
    }

    /// Returns the workload of a group after `done` writes. The control has no snapshot files,
    /// because every policy syncs them.
    fn workload(&self, group: u64, done: u64) -> Workload {
        Workload::after(self.seed ^ (group << 32), !self.syncs.may_lose(), done)
    }

    /// Returns the models of the groups in a new store.
    fn empty_groups(&self) -> Vec<Group> {
        (0..self.groups)
            .map(|id| Group::new(id, self.workload(id, 0)))
            .collect()
    }

    fn read_acknowledged(&self) -> Vec<u64> {
        let bytes = std::fs::read(&self.acknowledged).unwrap();
        let (slots, _) = bytes.as_chunks();
        slots.iter().copied().map(u64::from_le_bytes).collect()
    }

    fn write_acknowledged(&self, done: &[u64]) {
        let bytes: Vec<u8> = done.iter().flat_map(|n| n.to_le_bytes()).collect();
        std::fs::write(&self.acknowledged, bytes).unwrap();
    }
}

/// Opens the store, and writes to it until the power is cut. Prints "cut me" to ask for the cut.
fn child(setup: &Setup) {
    if setup.cut_after == 0 {
        println!("cut me");
    }
    let store = setup.open().unwrap();
    if setup.cut_after == 0 {
        // This cut is meant for the recovery, and the parent expects no new writes.
        std::thread::park();
    }

    let report = File::options()
        .write(true)
        .open(&setup.acknowledged)
        .unwrap();
    write_until_cut(setup, &store, move |slot, count| {
        report.write_all_at(&count.to_le_bytes(), slot * 8).unwrap();
    });
}

/// Runs all workloads, and calls `report` with each new count and its slot.
fn write_until_cut(
    setup: &Setup,
    store: &RaftStore,
    report: impl Fn(u64, u64) + Send + Sync + 'static,
) {
    let reports = Arc::new(Reports {
        report: Box::new(report),
        total: AtomicU64::new(0),
        cut_after: setup.cut_after,
    });
    let own_writes = setup.borrowed.map(|_| OwnWrites::resume(store));
    if setup.rewrites {
        delete_a_long_log(store, setup.groups).unwrap();
    }

    std::thread::scope(|threads| {
        if setup.memtable_bytes == 0 {
            // A default WAL holds 16 MiB. Write 13 to 16 MiB after zero, one or two whole WALs, so
            // that the cut comes near the end of the first or second WAL, or of a recycled one.
            let mib = 13 + 16 * (setup.cut_after % 3) + setup.cut_after % 4;
            (0..mib).for_each(|_| slide_bulk(store).unwrap());
            threads.spawn(|| while slide_bulk(store).is_ok() {});
        }
        if setup.rewrites {
            threads.spawn(|| while delete_a_long_log(store, setup.groups).is_ok() {});
        }
        if !setup.syncs.may_lose() {
            threads.spawn(|| while write_churn_step(setup, store, &reports).is_ok() {});
        }
        if setup.batches {
            threads.spawn(|| while write_batch(setup, store, &reports).is_ok() {});
        }
        for (group, done) in (0..setup.groups).zip(setup.read_acknowledged()) {
            let reports = Arc::clone(&reports);
            let own_writes = own_writes.as_ref();
            threads.spawn(move || write_group(setup, store, group, done, own_writes, &reports));
        }
    });
}

/// Writes one step of [`churn`], and reports the numbers of steps and segments.
fn write_churn_step(setup: &Setup, store: &RaftStore, reports: &Reports) -> Result<()> {
    churn::step(store)?;

    reports.record(setup.groups + 1, churn::step_count(store)?);
    for (slot, count) in (setup.groups + 3..).zip(churn::counts(store)) {
        reports.record(slot, count);
    }
    Ok(())
}

/// Appends 1 MiB to a log that keeps 12 MiB.
fn slide_bulk(store: &RaftStore) -> Result<()> {
    let storage = store.group(BULK)?;
    // With a producer, even one that does nothing, the log can be compacted without a snapshot.
    storage.set_snapshot_producer(Some(Arc::new(drop)));
    let index = storage.log_range().end;
    storage.append(&[common::entry_of_size(index, 1, 1 << 20)])?;
    storage
        .batch()
        .set_applied(index)
        .compact(index.saturating_sub(11).max(1))
        .write_unsynced()
}

/// Writes 5 MiB to a group and destroys it. The store then has SST files of deleted entries to
/// rewrite while the other groups write.
fn delete_a_long_log(store: &RaftStore, id: u64) -> Result<()> {
    let storage = store.group(id)?;
    storage.append(&[common::entry(
        storage.log_range().end,
        1,
        random_bytes(5 << 20),
    )])?;
    storage.batch().put_metadata("switch", "the log").write()?;
    let wait = raft_rocks::rocksdb::WaitForCompactOptions::default();
    // An error after a cut can be ignored here, because the next write fails too.
    drop(store.raw_database().wait_for_compact(&wait));
    store.destroy_group(id)
}

/// Appends entry `n` to both [`TWINS`], and replaces the group `TOKEN + n - 1` by `TOKEN + n`.
fn write_batch(setup: &Setup, store: &RaftStore, to: &Reports) -> Result<()> {
    let number = store.group(TWINS[0])?.log_range().end;
    let mut batch = store.batch();
    let entries = [common::entry(number, 1, random_bytes(100))];
    batch = batch.push(store.group(TWINS[0])?.batch().append(&entries));
    batch = batch.destroy_group(TOKEN + number - 1);
    // Every eighth snapshot exceeds 64 KiB, and so gets a file.
    let len = if number.is_multiple_of(8) { 70_000 } else { 1 };
    let snapshot = common::snapshot(number, 1, &[1], random_bytes(len));
    batch = batch.push(
        store
            .group(TOKEN + number)?
            .batch()
            .apply_snapshot(&snapshot),
    );
    batch = batch.push(store.group(TWINS[1])?.batch().append(&entries));

    if setup.syncs == Syncs::Submitted {
        let (ended, end) = mpsc::channel();
        batch.submit(move |result| drop(ended.send(result)))?;
        end.recv().unwrap()?;
    } else {
        batch.write()?;
    }

    to.record(setup.groups, number);
    Ok(())
}

/// Returns the number of batches in a store, or `None` if it has a part of one.
fn whole_batches(store: &RaftStore) -> Result<Option<u64>> {
    let last = |id| Ok::<_, raft_rocks::Error>(store.group(id)?.log_range().end - 1);
    let number = last(TWINS[0])?;
    let mut tokens = store.groups()?;
    tokens.retain(|id| *id >= TOKEN);
    let is_whole = last(TWINS[1])? == number
        && last(TOKEN + number)? == number
        && tokens == Vec::from_iter((number > 0).then_some(TOKEN + number));
    Ok(is_whole.then_some(number))
}

fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(0).fill(&mut bytes);
    bytes
}

/// Reports acknowledged writes to the parent.
struct Reports {
    report: Box<dyn Fn(u64, u64) + Send + Sync>,
    total: AtomicU64,
    cut_after: u64,
}

impl Reports {
    fn record(&self, slot: u64, done: u64) {
        (self.report)(slot, done);
    }

    fn has_asked_for_cut(&self) -> bool {
        self.total.load(Ordering::Relaxed) >= self.cut_after
    }

    fn acknowledged(&self, group: u64, done: u64) {
        self.record(group, done);
        if self.total.fetch_add(1, Ordering::Relaxed) + 1 == self.cut_after {
            println!("cut me");
        }
    }
}

/// Writes to one group until the power is cut. In a borrowed database, one of the application's
/// own writes precedes each write.
fn write_group(
    setup: &Setup,
    store: &RaftStore,
    group: u64,
    mut done: u64,
    own_writes: Option<&OwnWrites>,
    to: &Arc<Reports>,
) {
    let storage = store.group(group).unwrap();
    let mut workload = setup.workload(group, done);
    let (ended, ends) = mpsc::channel();
    let mut under_way = 0;

    loop {
        // The control stops writing once it has asked for the cut, because further writes would
        // lead to a WAL switch, which syncs under every policy. The thread parks and does not
        // return, because the close of the store would sync too.
        while setup.syncs.may_lose() && to.has_asked_for_cut() {
            std::thread::park();
        }

        let report = |count| to.record(setup.groups + 2, count);
        if let Some(own_writes) = own_writes
            && own_writes.write(store, report).is_err()
        {
            return;
        }

        done += 1;
        let op = workload.next();
        if setup.application && done.is_multiple_of(16) {
            let batch = storage
                .batch()
                .put(ROW_FAMILY, group.to_le_bytes(), done.to_le_bytes());
            if batch.write().is_err() {
                return;
            }
        }

        let to = Arc::clone(to);
        let ended = ended.clone();
        let on_durable = move |result: Result<()>| {
            if result.is_ok() {
                to.acknowledged(group, done);
            }
            let _ = ended.send(result);
        };
        let submitted = if setup.syncs == Syncs::Submitted {
            op.submit(&storage, on_durable)
        } else {
            on_durable(op.perform(&storage));
            Ok(())
        };

        under_way += 1;
        let has_to_wait = setup.syncs != Syncs::Submitted || under_way == UNDER_WAY_MAX;
        let result = submitted.and_then(|()| {
            if has_to_wait {
                under_way -= 1;
                return ends.recv().unwrap();
            }
            Ok(())
        });

        if let Err(e) = result {
            // Writes are expected to fail after the cut. The parent notices a child that exits
            // before it has asked for the cut.
            eprintln!("group {group}, write {done}: {e}");
            return;
        }
    }
}

/// The child process. The drop kills it, because its open files keep the disk mounted.
struct Child {
    process: Process,
    lines: OutputLines,
    stderr: PathBuf,
}

impl Child {
    fn start(setup: &Setup, mut command: Command) -> Child {
        let stderr = setup.acknowledged.with_file_name("stderr");
        command
            .env(CHILD, setup.to_text())
            .stderr(File::create(&stderr).unwrap());

        let (process, lines) = Process::with_lines(&mut command).unwrap();
        Child {
            process,
            lines,
            stderr,
        }
    }

    /// Waits until the child asks for the power cut.
    fn wait_for_cut_request(&mut self) {
        let said = self
            .lines
            .any(|line| line.is_ok_and(|line| line.contains("cut me")));
        let stderr = || std::fs::read_to_string(&self.stderr).unwrap();
        assert!(said, "the child exited: {}", stderr());
    }

    /// Stops the child with SIGSTOP, and waits until the signal has taken effect.
    fn pause(&self) {
        let pid = self.process.id();
        self.process.signal(Signal::SIGSTOP).unwrap();

        // Linux gives the signal to one thread, and the others keep running while that one waits
        // for a disk. After the first thread has stopped, the others only complete their system
        // calls.
        let has_stopped = |thread: std::fs::DirEntry| {
            let status = std::fs::read_to_string(thread.path().join("status")).unwrap_or_default();
            status.contains("State:\tT") || status.contains("State:\tZ")
        };
        raft_rocks_testkit::until_blocking("the child stops", || {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
            threads.flatten().any(has_stopped).then_some(())
        });
    }
}

/// Counts over many cuts.
#[derive(Debug, Default)]
struct Seen {
    cuts: u64,
    /// Cuts during recovery.
    cuts_in_recovery: u64,
    acknowledged: u64,
    /// Groups with unacknowledged writes.
    under_way: u64,
    /// Stores with batches of several groups.
    batches: u64,
    /// Segments that the children have sealed, moved and dropped.
    segments: [u64; 3],
    /// Cuts after which a borrowed database had some of the application's own writes.
    own_writes_kept: u64,
    /// Cuts that lost such a write after its call had returned, which shows that it was unsynced.
    own_writes_lost: u64,
    /// Stores in a borrowed database that were rightly refused for a gap between two WALs.
    wal_gaps: u64,
    /// Other refused stores.
    refused: u64,
    /// Cuts that lost an acknowledged write.
    lost: u64,
    /// Groups in a state that they never had.
    wrong: u64,
    /// Groups with an older term, vote or commit than a synced one.
    regressed: u64,
    /// Groups with missing entries.
    holes: u64,
    /// Whether the control has given up.
    is_weak_control: bool,
}

impl Seen {
    fn cuts_after_writes(&self) -> u64 {
        self.cuts - self.cuts_in_recovery
    }

    fn has_kept_and_lost_own_writes(&self) -> bool {
        self.own_writes_kept > 0 && self.own_writes_lost > 0
    }

    fn assert_nothing_is_lost(&self) {
        assert_eq!(self.refused, 0, "{self:?}");
        assert_eq!(self.lost, 0, "{self:?}");
        assert_eq!(self.wrong, 0, "{self:?}");
        assert_eq!(self.regressed, 0, "{self:?}");
        assert_eq!(self.holes, 0, "{self:?}");
    }

    /// Appends the counts to the report of `make crash`.
    fn figures(&self, syncs: Syncs) {
        if syncs.may_lose() {
            return report::figures(&[
                ("control_rounds", self.cuts_after_writes()),
                ("control_rounds_with_loss", self.lost),
                ("weak_controls", u64::from(self.is_weak_control)),
            ]);
        }
        report::figures(&[
            ("power_cuts", self.cuts),
            ("cut_refused", self.refused),
            ("cut_wal_gaps", self.wal_gaps),
            ("acknowledged", self.acknowledged),
            ("lost", self.lost),
            ("power_cut_wrong", self.wrong),
            ("hard_state_regressed", self.regressed),
            ("holes", self.holes),
            ("cuts_with_own_writes_lost", self.own_writes_lost),
        ]);
    }
}

/// Returns whether a hard state is older than another.
fn is_older(found: &HardState, than: &HardState) -> bool {
    let forgot_vote = than.vote != 0 && found.vote != than.vote;
    found.term < than.term
        || (found.term == than.term && (forgot_vote || found.commit < than.commit))
}

fn has_hole(found: &Expected) -> bool {
    (found.first..)
        .zip(&found.entries)
        .any(|(index, entry)| entry.index != index)
}

/// The disks of a store.
struct Disks {
    store: Disk,
    wal: Option<Disk>,
}

impl Disks {
    fn new(system: FileSystem, has_wal_disk: bool) -> std::result::Result<Disks, String> {
        let disk = || Disk::with_power_switch(system, DISK_BYTES);
        Ok(Disks {
            store: disk()?,
            wal: has_wal_disk.then(disk).transpose()?,
        })
    }

    fn write_back_some(&self, random: &mut fastrand::Rng, whole: bool) {
        for disk in std::iter::once(&self.store).chain(&self.wal) {
            disk.write_back_some(random, whole).unwrap();
        }
    }

    /// Cuts the power of at least one disk, and returns the disks that were cut.
    ///
    /// Unlike in a real power cut, a running sync can succeed on a disk that has just been cut,
    /// although its data is lost. ext4 and xfs of Linux 6.18 do that for new blocks. A running
    /// child would record such a sync of a WAL in the sync marker on the other disk, and the next
    /// open would report lost writes. The disk of the WALs therefore loses power first, or alone,
    /// only if the child is paused.
    fn cut(&mut self, random: &mut fastrand::Rng, is_paused: bool) -> Vec<&mut Disk> {
        let mut disks: Vec<&mut Disk> = vec![&mut self.store];
        disks.extend(&mut self.wal);
        if is_paused {
            random.shuffle(&mut disks);
        }
        disks.truncate(random.usize(1..=disks.len()));
        disks.iter().for_each(|disk| disk.cut().unwrap());
        disks
    }
}

/// A test with its settings and counts.
struct Run {
    test: &'static str,
    syncs: Syncs,
    recycle_wal: bool,
    has_wal_disk: bool,
    /// The mode of the latest round, or `None` unless the database is borrowed.
    borrowed: Option<WalMode>,
    stop_at_first: bool,
    memtable_bytes: Option<usize>,
    system: FileSystem,
    random: fastrand::Rng,
    seen: Seen,
}

impl Run {
    fn new(test: &'static str, syncs: Syncs, wals: Wals) -> Run {
        let recycle_wal = matches!(wals, Wals::Recycled | Wals::RecycledOnOwnDisk);
        let has_wal_disk = wals == Wals::RecycledOnOwnDisk;
        Run {
            test,
            syncs,
            recycle_wal: var::<u8>("RAFT_ROCKS_CUT_RECYCLE").map_or(recycle_wal, |on| on == 1),
            has_wal_disk,
            borrowed: (wals == Wals::Borrowed).then_some(WalMode::Default),
            stop_at_first: !syncs.may_lose() && var::<u8>("RAFT_ROCKS_CUT_KEEP") != Some(1),
            memtable_bytes: var("RAFT_ROCKS_CUT_MEMTABLE"),
            system: var("RAFT_ROCKS_CUT_FS").unwrap_or(FileSystem::Ext4),
            random: fastrand::Rng::with_seed(seed()),
            seen: Seen::default(),
        }
    }

    /// Cuts the power until the run has had at least `cuts` cuts in total.
    fn cut_many(&mut self, cuts: u64) -> std::result::Result<(), String> {
        while self.seen.cuts < cuts {
            let disks = Disks::new(self.system, self.has_wal_disk)?;
            self.use_up(disks, (cuts - self.seen.cuts).min(CUTS_PER_DISK));
            eprintln!("{}: {:?}", self.test, self.seen);
            report::progress(self.seen.cuts, cuts);
        }
        Ok(())
    }

    /// Cuts the power until `losses` cuts have lost writes, or the control gives up.
    ///
    /// The kernel may write dirty pages at any time, for example while another program calls
    /// `sync`. Several cuts in a row then lose nothing, so a short run cannot demand a high share.
    fn cut_until_losses(&mut self, losses: u64) -> std::result::Result<(), String> {
        let cuts_max = losses * CONTROL_CUTS_PER_LOSS_MAX;
        while self.seen.lost < losses && self.seen.cuts_after_writes() < cuts_max {
            let missing = losses - self.seen.lost;
            self.cut_many(self.seen.cuts + missing)?;
        }

        self.seen.is_weak_control = self.seen.lost < losses;
        Ok(())
    }

    /// Returns whether a run on a borrowed database still has to show that the application makes
    /// writes of its own, and that they are unsynced.
    fn lacks_evidence_of_own_writes(&self) -> bool {
        self.borrowed.is_some() && !self.seen.has_kept_and_lost_own_writes()
    }

    /// Cuts the power `cuts` times, and then until the run has its evidence or gives up.
    fn cut_until_evidence(&mut self, cuts: u64) -> std::result::Result<(), String> {
        self.cut_many(cuts)?;

        let round_per_mode = WalMode::ALL.len() as u64;
        while self.lacks_evidence_of_own_writes() && self.seen.cuts < cuts + EXTRA_CUTS_MAX {
            self.cut_many(self.seen.cuts + round_per_mode)?;
        }
        Ok(())
    }

    /// Chooses the settings for a new store, whose WALs are in its own directory.
    fn random_setup(&mut self, store: PathBuf, acknowledged: PathBuf) -> Setup {
        // Small memtables cause flushes, which would sync the writes of a control.
        let sizes: &[usize] = if self.syncs.may_lose() {
            &[64 << 20]
        } else {
            &[64 << 10, 256 << 10, 4 << 20]
        };
        let varies_options = self.memtable_bytes != Some(0);
        Setup {
            store,
            wal_dir: PathBuf::new(),
            acknowledged,
            seed: self.random.u64(..),
            groups: [1, 8, 32][self.random.usize(..3)],
            memtable_bytes: self
                .memtable_bytes
                .unwrap_or(sizes[self.random.usize(..sizes.len())]),
            syncs: self.syncs,
            recycle_wal: self.recycle_wal,
            strict: varies_options && self.random.u8(..4) == 0,
            application: varies_options && self.random.bool(),
            rewrites: varies_options && !self.syncs.may_lose() && self.random.u8(..4) == 0,
            // The control has no batches, because they destroy groups, which every policy syncs.
            batches: !self.syncs.may_lose() && self.random.bool(),
            cut_after: 0,
            borrowed: self.borrowed,
        }
    }

    /// Makes the next child continue the workloads of `groups` for a random number of writes.
    fn prepare_round(&mut self, setup: &mut Setup, groups: &[Group]) {
        setup.write_acknowledged(&groups.iter().map(|group| group.done).collect::<Vec<_>>());

        self.borrowed = self.borrowed.map(WalMode::next);
        setup.borrowed = self.borrowed;

        // The control needs so many dirty pages that `write_back_some` is unlikely to save all.
        let at_least = if self.syncs.may_lose() { 100 } else { 1 };
        setup.cut_after = at_least + self.random.u64(..40 * (1 + setup.groups / 2));
    }

    /// Runs `cuts` rounds of writes, a power cut and a check on one store with random settings.
    /// Ends early if the store refuses to open.
    fn use_up(&mut self, mut disks: Disks, cuts: u64) {
        let mut setup = self.random_setup(disks.store.store(), disks.store.outside("acknowledged"));
        if let Some(disk) = &disks.wal {
            setup.wal_dir = disk.mount_point();
        }

        let mut groups = setup.empty_groups();
        for _ in 0..cuts {
            self.prepare_round(&mut setup, &groups);

            let (acknowledged, reported) = self.cut(&mut disks, &setup);
            // One round in four cuts the power again, while the next child recovers the store.
            if self.random.u8(..4) == 0 {
                setup.cut_after = 0;
                self.seen.cuts_in_recovery += 1;
                self.cut(&mut disks, &setup);
            }

            let checked = setup.open().and_then(|store| {
                self.check(&store, &mut groups, &acknowledged, &reported)?;
                Ok(store.close()?)
            });
            if let Err(e) = checked {
                if self.tolerate_wal_gap(&*e) {
                    return;
                }

                eprintln!("refused after {setup:?}: {e}");
                setup.keep_refused(self.test, self.seen.cuts);
                self.seen.refused += 1;
                assert!(!self.stop_at_first, "{:?}", self.seen);
                return;
            }
            assert!(!self.stop_at_first || (self.seen.lost, self.seen.wrong) == (0, 0));
        }
    }

    /// Returns whether a store was refused for a gap between the WALs of a borrowed database, and
    /// counts that. Few cuts can leave such a gap, so frequent refusals would be false alarms.
    fn tolerate_wal_gap(&mut self, error: &(dyn std::error::Error + 'static)) -> bool {
        if self.borrowed.is_none() || !borrowed::is_gap_between_wals(error) {
            return false;
        }

        eprintln!("{error}");
        self.seen.wal_gaps += 1;
        let limit = 2 + self.seen.cuts / 20;
        assert!(self.seen.wal_gaps <= limit, "too many gaps between WALs");
        true
    }

    /// Starts a child, cuts the power when the child asks for it, and mounts the disks again.
    ///
    /// Returns the child's counts from just before the cut, and from after its end. Only the former
    /// writes have to survive, because a running sync may report success after the cut. The latter
    /// counts limit how many writes the store can have.
    fn cut(&mut self, disks: &mut Disks, setup: &Setup) -> (Vec<u64>, Vec<u64>) {
        self.seen.cuts += 1;
        let mut child = Child::start(setup, test_process(self.test));
        child.wait_for_cut_request();
        (0..self.random.u32(..1_000_000)).for_each(|_| std::hint::spin_loop());

        // Half of the cuts pause the child first. A running child would soon sync the writes that
        // are unsynced now, while the test is still writing pages back.
        let is_paused = self.random.bool();
        if is_paused {
            child.pause();
        }
        if self.random.u8(..4) > 0 {
            let whole_files = !self.syncs.may_lose();
            disks.write_back_some(&mut self.random, whole_files);
        }

        let acknowledged = setup.read_acknowledged();
        let cut = disks.cut(&mut self.random, is_paused);
        drop(child);
        let reported = setup.read_acknowledged();
        cut.into_iter().for_each(|disk| disk.remount().unwrap());
        (acknowledged, reported)
    }

    /// Compares the reopened store with the two counts from [`Run::cut`], and adds the findings to
    /// `self.seen`.
    fn check(
        &mut self,
        store: &RaftStore,
        groups: &mut [Group],
        acknowledged: &[u64],
        reported: &[u64],
    ) -> Result<()> {
        let mut lost = false;
        for (group, (acknowledged, reported)) in
            groups.iter_mut().zip(acknowledged.iter().zip(reported))
        {
            self.seen.acknowledged += acknowledged - group.done;
            let found = Expected::read_from(&store.group(group.id)?)?;

            let synced = group.synced_hard_state(*acknowledged);
            let regressed = !self.syncs.may_lose() && is_older(&found.hard_state, &synced);
            self.seen.regressed += u64::from(regressed);
            self.seen.holes += u64::from(has_hole(&found));

            let Some(Place {
                done,
                synced: needed,
            }) = group.go_to(&found, *acknowledged, reported + UNDER_WAY_MAX)
            else {
                self.seen.wrong += 1;
                eprintln!(
                    "group {}: neither its state after {acknowledged} writes nor a later or \
                     earlier one; hard state {:?}, last index {}",
                    group.id,
                    found.hard_state,
                    found.last()
                );
                return Ok(());
            };

            self.seen.under_way += u64::from(done > *acknowledged);
            if done < needed {
                lost = true;
                if !self.syncs.may_lose() {
                    eprintln!("group {}: found {done} of {needed} synced writes", group.id);
                }
            }
        }

        if self.borrowed.is_some() {
            let returned = acknowledged.get(groups.len() + 2).copied().unwrap_or(0);
            self.check_own_writes(store, returned);
        }

        // The counts of segments are in the last slots.
        for (sum, count) in self
            .seen
            .segments
            .iter_mut()
            .zip(acknowledged.iter().skip(groups.len() + 3))
        {
            *sum += count;
        }

        // The open of a group verifies all its entries.
        store.group(BULK)?;

        let churn_steps = acknowledged.get(groups.len() + 1).copied().unwrap_or(0);
        self.seen.wrong += u64::from(!churn::is_intact(store, churn_steps)?);

        match whole_batches(store)? {
            Some(found) => {
                self.seen.batches += u64::from(found > 0);
                lost |= acknowledged.get(groups.len()).is_some_and(|n| found < *n);
            }
            None => {
                eprintln!("a batch of several groups is not whole");
                self.seen.wrong += 1;
            }
        }

        self.seen.lost += u64::from(lost);
        Ok(())
    }

    /// Compares the application's own writes with the number of those that had `returned`.
    fn check_own_writes(&mut self, store: &RaftStore, returned: u64) {
        let Some(found) = borrowed::count_own_writes(store) else {
            eprintln!("the application's own family has a wrong value");
            self.seen.wrong += 1;
            return;
        };
        self.seen.own_writes_kept += u64::from(found > 0);
        self.seen.own_writes_lost += u64::from(found < returned);
    }
}

/// Runs a test, or its child process. Returns `None` in the child, and on machines without loop
/// devices.
fn run(test: &'static str, syncs: Syncs, wals: Wals) -> Option<Seen> {
    if let Ok(setup) = std::env::var(CHILD) {
        child(&Setup::from_text(&setup));
        return None;
    }

    let mut run = Run::new(test, syncs, wals);
    let cuts = var("RAFT_ROCKS_CUT_ROUNDS").unwrap_or(5);
    let ran = if syncs.may_lose() {
        run.cut_until_losses(CONTROL_LOSSES_MIN.max(cuts))
    } else {
        run.cut_until_evidence(cuts)
    };

    if let Err(error) = ran {
        skip(
            "power cuts need root, the file system and loop devices",
            &error,
        );
        return None;
    }
    run.seen.figures(syncs);
    Some(run.seen)
}

/// Cuts the power repeatedly, and checks that the store always opens with its synced writes.
fn check_nothing_is_lost(test: &'static str, syncs: Syncs, wals: Wals) {
    if let Some(seen) = run(test, syncs, wals) {
        seen.assert_nothing_is_lost();
    }
}

/// The power is cut during blocking writes. The store must open with each synced write whose call
/// had returned.
#[test]
fn synced_writes_survive() {
    check_nothing_is_lost(test_name!(), Syncs::Always, Wals::NotRecycled);
}

/// The power is cut during blocking writes to recycled WALs, which still contain old records. The
/// store must open with each synced write whose call had returned.
#[test]
fn synced_writes_survive_in_recycled_logs() {
    check_nothing_is_lost(test_name!(), Syncs::Always, Wals::Recycled);
}

/// The power is cut during submitted writes. The store must open with each synced write whose
/// callback had reported success.
#[test]
fn submitted_writes_survive() {
    check_nothing_is_lost(test_name!(), Syncs::Submitted, Wals::NotRecycled);
}

/// The power is cut during submitted writes to recycled WALs, which still contain old records. The
/// store must open with each synced write whose callback had reported success.
#[test]
fn submitted_writes_survive_in_recycled_logs() {
    check_nothing_is_lost(test_name!(), Syncs::Submitted, Wals::Recycled);
}

/// The power is cut during submitted writes, for the disk of the database, that of the WALs, or
/// both. The store must open with each synced write whose callback had reported success.
#[test]
fn submitted_writes_survive_with_logs_on_another_disk() {
    check_nothing_is_lost(test_name!(), Syncs::Submitted, Wals::RecycledOnOwnDisk);
}

/// The power is cut while the application makes unsynced writes next to the store's. Its database
/// must open with each acknowledged write of the store, although the cuts lose some of the others.
#[test]
fn submitted_writes_survive_in_a_borrowed_database() {
    if let Some(seen) = run(test_name!(), Syncs::Submitted, Wals::Borrowed) {
        seen.assert_nothing_is_lost();
        assert!(seen.has_kept_and_lost_own_writes(), "{seen:?}");
    }
}

/// The control experiment: without syncs, power cuts must lose writes. Otherwise the simulated cuts
/// are too weak for the tests above to prove anything.
#[test]
fn unsynced_writes_are_lost() {
    check_control_loses_writes(test_name!(), Wals::NotRecycled);
}

/// The control for a borrowed database. It also shows that the application's own writes do not sync
/// those of the store.
#[test]
fn unsynced_writes_are_lost_in_a_borrowed_database() {
    check_control_loses_writes(test_name!(), Wals::Borrowed);
}

fn check_control_loses_writes(test: &'static str, wals: Wals) {
    if let Some(seen) = run(test, Syncs::Never, wals) {
        // Even without syncs, the store must open, and be in a state that it once had.
        assert_eq!(seen.wrong, 0, "{seen:?}");
        assert_eq!(seen.refused, 0, "{seen:?}");
        assert!(!seen.is_weak_control, "too few losses: {seen:?}");
    }
}
