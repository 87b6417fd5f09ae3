//! Records the workloads of the power cuts on a disk with a volatile cache.
//!
//! A recording has two child processes. The first opens the store, writes, and is killed. The
//! second only recovers the store, whose unsynced data is still in the page cache. Both put marks
//! between the requests to the disk, so the trace shows what was acknowledged before each flush.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use raft_rocks_testkit::disk::cache::{BLOCK_BYTES, CacheDisk};
use raft_rocks_testkit::disk::trace::{Event, Image, Marker};
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::repeat_during;

use super::{Child, Setup, write_until_cut};
use crate::process::test_process;

/// The variable with the path of the trace.
const TRACE: &str = "CUT_TRACE";
const WRITEBACK_INTERVAL: Duration = Duration::from_millis(20);

// The keys of the marks. Smaller keys are the slots of `Setup::acknowledged`.
const CREATION_BEGINS: u64 = 1_000;
const RECOVERY_BEGINS: u64 = 1_001;
const OPEN_ENDS: u64 = 1_002;
const KILLED: u64 = 1_003;
const MANIFEST_SYNC_BEGINS: u64 = 1_004;
/// The value of this mark is the disk block that holds the end of the MANIFEST.
const MANIFEST_SYNC_ENDS: u64 = 1_005;
const CLOSED: u64 = 1_006;

/// The state of the store at a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No process uses the store.
    Closed,
    Creating,
    Recovering,
    Writing,
    /// The writing process has just been killed.
    Killed,
    /// The second process closes the store, or has just done so.
    Closing,
}

/// A moment for a power cut: the end of a child, or the last moment before a flush completes. An
/// earlier moment would have no other images, and fewer acknowledged writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cut {
    /// The number of events before the cut.
    position: usize,
    pub phase: Phase,
    /// Whether the first open of the recording has returned.
    pub follows_open: bool,
    /// During a sync of the current MANIFEST, the disk block that holds its end.
    pub manifest_block: Option<u64>,
}

/// The requests to the disk and the marks of one run of the workloads.
pub(super) struct Recording {
    events: Vec<Event>,
}

impl Recording {
    /// Runs both children on the present contents of the disk, which stay unchanged.
    pub fn new(disk: &CacheDisk, setup: &Setup, test: &str, random: &mut fastrand::Rng) -> Self {
        // The neighbour and the writeback reorder more writes, but each can hide a missing sync.
        let has_neighbour = random.bool();
        let has_writeback = random.bool();
        let mut writeback_random = random.fork();

        let start_child = |setup: &Setup| {
            let mut command = test_process(test);
            command.env("LD_PRELOAD", shim(disk));
            command.env(TRACE, disk.trace_path());
            command.env("CUT_CURRENT", setup.store.join("db/CURRENT"));
            if has_neighbour {
                command.env("CUT_NEIGHBOUR", disk.mount_point().join("neighbour"));
            }
            Child::start(setup, command)
        };

        let recorded = disk.record(|| {
            let mut writer = start_child(setup);
            let kill_on_request = move || {
                writer.wait_for_cut_request();
                drop(writer);
            };
            if has_writeback {
                let write_back = || {
                    disk.write_back_some(&mut writeback_random).unwrap();
                };
                repeat_during(WRITEBACK_INTERVAL, write_back, kill_on_request);
            } else {
                kill_on_request();
            }

            let marker = Marker::open(&disk.trace_path()).unwrap();
            marker.mark(KILLED, 0).unwrap();

            let mut only_recovery = setup.clone();
            only_recovery.cut_after = 0;
            start_child(&only_recovery).wait_for_cut_request();
            marker.mark(CLOSED, 0).unwrap();
        });

        let events = recorded.unwrap().unwrap();
        Recording { events }
    }

    /// Returns all moments for a cut, in order.
    pub fn cuts(&self) -> Vec<Cut> {
        let mut cuts: Vec<Cut> = Vec::new();
        let mut cuts_before_sync = 0;
        let mut cut = Cut {
            position: 0,
            phase: Phase::Closed,
            follows_open: false,
            manifest_block: None,
        };

        for event in &self.events {
            match *event {
                // The mount and the unmount overwrite the file system's metadata in place. A cut
                // there tests only whether the kernel tolerates torn blocks, and it often does not.
                Event::Flush if cut.phase == Phase::Closed => {}
                Event::Flush => cuts.push(cut),
                Event::Mark(CREATION_BEGINS, _) => cut.phase = Phase::Creating,
                Event::Mark(RECOVERY_BEGINS, _) => cut.phase = Phase::Recovering,
                Event::Mark(OPEN_ENDS, _) if cut.follows_open => cut.phase = Phase::Closing,
                Event::Mark(OPEN_ENDS, _) => {
                    cut.phase = Phase::Writing;
                    cut.follows_open = true;
                }
                Event::Mark(KILLED, _) => {
                    cut.phase = Phase::Killed;
                    cuts.push(cut);
                    cut.phase = Phase::Closed;
                }
                Event::Mark(CLOSED, _) => {
                    cuts.push(cut);
                    cut.phase = Phase::Closed;
                }
                Event::Mark(MANIFEST_SYNC_BEGINS, _) => cuts_before_sync = cuts.len(),
                Event::Mark(MANIFEST_SYNC_ENDS, block) => {
                    for during_sync in &mut cuts[cuts_before_sync..] {
                        during_sync.manifest_block = Some(block);
                    }
                }
                Event::Mark(..) | Event::Write(_) => {}
            }
            cut.position += 1;
        }
        cuts
    }

    /// Raises the count in each slot to the highest one that the child has reported before `cut`.
    pub fn add_acknowledged(&self, cut: Cut, slots: &mut [u64]) {
        for event in &self.events[..cut.position] {
            if let Event::Mark(key, count) = *event
                && let Some(slot) = slots.get_mut(key as usize)
            {
                *slot = count.max(*slot);
            }
        }
    }

    /// Returns whether the child has reported a write between the last flush and `cut`.
    pub fn has_new_acknowledgement(&self, cut: Cut) -> bool {
        let newest_first = self.events[..cut.position].iter().rev();
        newest_first
            .take_while(|event| !matches!(event, Event::Flush))
            .any(|event| matches!(event, Event::Mark(key, _) if *key < CREATION_BEGINS))
    }

    /// Returns the image of `cut` in which the whole cache survives.
    pub fn image(&self, cut: Cut) -> Image<'_> {
        Image::after(&self.events[..cut.position])
    }

    /// Returns an image in which a write to the MANIFEST's last block has lost its first sector and
    /// kept the others. Returns `None` unless the cache has several such sectors at `cut`.
    pub fn image_with_manifest_gap(&self, cut: Cut) -> Option<Image<'_>> {
        let block = cut.manifest_block?;
        let mut image = self.image(cut);

        let offsets = image.cached.iter().map(|sector| sector.offset);
        let in_block = offsets.filter(|offset| offset / BLOCK_BYTES == block);
        let first = in_block.clone().min()?;
        if in_block.max() == Some(first) {
            return None;
        }

        image.cached.retain(|sector| sector.offset != first);
        Some(image)
    }
}

/// Runs a child process of a recording.
pub(super) fn child(setup: &Setup) {
    // An orphan would keep the disk mounted. The input ends when the parent dies.
    std::thread::spawn(|| {
        std::io::stdin().lines().for_each(drop);
        #[expect(clippy::disallowed_methods, reason = "the store is never read again")]
        std::process::exit(1);
    });

    let marker = Marker::open(&var::<PathBuf>(TRACE).unwrap()).unwrap();
    let mark = move |key, value| marker.mark(key, value).unwrap();

    if setup.store.join("db/CURRENT").exists() {
        mark(RECOVERY_BEGINS, 0);
    } else {
        mark(CREATION_BEGINS, 0);
    }
    let store = setup.open().unwrap();
    mark(OPEN_ENDS, 0);

    if setup.cut_after == 0 {
        store.close().unwrap();
        println!("cut me");
    } else {
        write_until_cut(setup, &store, mark);
    }
}

/// Returns the library of `syncs.c`, which is compiled once for each disk.
fn shim(disk: &CacheDisk) -> PathBuf {
    let library = disk.outside("syncs.so");
    if library.exists() {
        return library;
    }

    let source = disk.outside("syncs.c");
    std::fs::write(&source, include_str!("syncs.c")).unwrap();

    let status = Command::new("cc")
        .arg(format!("-DBLOCK_BYTES={BLOCK_BYTES}"))
        .arg(format!("-DMANIFEST_SYNC_BEGINS={MANIFEST_SYNC_BEGINS}"))
        .arg(format!("-DMANIFEST_SYNC_ENDS={MANIFEST_SYNC_ENDS}"))
        .args(["-Wall", "-Werror", "-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .status();
    assert!(status.unwrap().success());
    library
}
