//! Time of synced appends while another program writes to the disk of the store, with the write-ahead logs
//! there and on a second disk.
//!
//! `cargo bench --bench wal_dir --features tools,metrics -- DIR1 DIR2`: directories on two equal disks. Prints a
//! Markdown table for `docs/reference/performance.md`. The contenders take turns in short bursts.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    missing_docs,
    reason = "a bench is not a library, and may panic"
)]

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use raft_rocks::raft::eraftpb::Entry;
use raft_rocks::{RaftMachineStorage, StoreOptions};

const BURST: u32 = 50;
const TURNS: usize = 21;
/// Bytes that the other program writes before each of its syncs.
const LOAD_BYTES: usize = 8 << 20;

fn append(storage: &RaftMachineStorage, times: &mut Vec<Duration>) {
    for _ in 0..BURST {
        let mut entry = Entry::default();
        (entry.index, entry.term) = (storage.log_range().end, 1);
        entry.data = vec![7; 256].into();
        let start = Instant::now();
        storage.append(&[entry]).unwrap();
        times.push(start.elapsed());
    }
}

/// Writes files, like a snapshot or a backup, until `stop`.
fn load(dir: &Path, stop: &AtomicBool) {
    let data = vec![7; LOAD_BYTES];
    while !stop.load(Ordering::Relaxed) {
        let mut file = File::create(dir.join("load")).unwrap();
        file.write_all(&data).unwrap();
        file.sync_all().unwrap();
    }
}

fn main() {
    let arguments = std::env::args()
        .skip(1)
        .filter(|argument| !argument.starts_with("--"));
    let scratch = tempfile::tempdir().unwrap();
    let given: Vec<PathBuf> = arguments.map(PathBuf::from).collect();
    let (disks, turns) = match <[PathBuf; 2]>::try_from(given) {
        Ok(disks) => (disks, TURNS),
        // Only shows that the bench runs.
        Err(_) => (["1", "2"].map(|name| scratch.path().join(name)), 1),
    };
    let dirs = disks.map(|disk| {
        std::fs::create_dir_all(&disk).unwrap();
        tempfile::tempdir_in(disk).unwrap()
    });
    let open = |name: &str, wal_dir: Option<&Path>| {
        let mut options = StoreOptions::default().with_reserve_bytes(0);
        options.wal_dir = wal_dir.map(Path::to_path_buf);
        RaftMachineStorage::open_or_create(dirs[0].path().join(name), options).unwrap()
    };
    let stores = [open("one", None), open("two", Some(dirs[1].path()))];
    println!("| load | WALs | median, us | 99th percentile, us |\n|---|---|---|---|");
    for is_loaded in [false, true] {
        let mut times = [Vec::new(), Vec::new()];
        let stop = AtomicBool::new(!is_loaded);
        thread::scope(|threads| {
            threads.spawn(|| load(dirs[0].path(), &stop));
            for _ in 0..turns {
                for (store, times) in stores.iter().zip(&mut times) {
                    append(store, times);
                }
            }
            stop.store(true, Ordering::Relaxed);
        });
        for (place, times) in ["same disk", "second disk"].iter().zip(&mut times) {
            times.sort_unstable();
            let at = |part: usize| times[times.len() * part / 100].as_micros();
            let load = if is_loaded { "yes" } else { "no" };
            println!("| {load} | {place} | {} | {} |", at(50), at(99));
        }
    }
}
