//! Measures the data directory and the free space on its disks, for `/metrics`.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::metrics::{Unit, describe_gauge, gauge};
use nix::sys::statvfs::statvfs;
use tokio::task::spawn_blocking;
use tokio::time::interval;

const INTERVAL: Duration = Duration::from_secs(10);
const DATA: &str = "raft_rocks_server_data_bytes";
const FREE: &str = "raft_rocks_server_disk_free_bytes";
const WAL_FREE: &str = "raft_rocks_server_wal_disk_free_bytes";
/// The unit of `st_blocks`, whatever the file system.
const STAT_BLOCK_LEN: u64 = 512;

/// Updates the gauges periodically, until the future is dropped.
pub async fn measure(dir: PathBuf, wal_dir: Option<PathBuf>) {
    describe_gauge!(DATA, Unit::Bytes, "Disk space of the data directory.");
    describe_gauge!(
        FREE,
        Unit::Bytes,
        "Free space on the disk of the data directory."
    );
    describe_gauge!(WAL_FREE, Unit::Bytes, "Free space on the disk of the WALs.");

    let mut period = interval(INTERVAL);
    loop {
        period.tick().await;
        let dir = dir.clone();
        let wal_dir = wal_dir.clone();
        // A hanging disk must not block a thread of the runtime.
        let measured = spawn_blocking(move || {
            let data = used_bytes(&dir, &mut HashSet::new())?;
            io::Result::Ok((
                data,
                free_bytes(&dir)?,
                free_bytes(&wal_dir.unwrap_or(dir))?,
            ))
        });

        // After an error the previous values stay.
        if let Ok(Ok((data, free, wal_free))) = measured.await {
            gauge!(DATA).set(data as f64);
            gauge!(WAL_FREE).set(wal_free as f64);
            gauge!(FREE).set(free as f64);
        }
    }
}

/// Returns the disk space of all files below `dir`. A file with several links counts once, because
/// a backup links to the files of the store.
fn used_bytes(dir: &Path, seen_inodes: &mut HashSet<u64>) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // RocksDB may have deleted the file meanwhile.
        let Ok(metadata) = entry.metadata() else {
            continue;
        };

        sum += if metadata.is_dir() {
            used_bytes(&entry.path(), seen_inodes)?
        } else if metadata.nlink() == 1 || seen_inodes.insert(metadata.ino()) {
            metadata.blocks() * STAT_BLOCK_LEN
        } else {
            0
        };
    }
    Ok(sum)
}

/// Returns the bytes that are free for users other than root.
fn free_bytes(dir: &Path) -> io::Result<u64> {
    let disk = statvfs(dir)?;
    // The integer types differ between systems.
    let blocks = u64::from(disk.blocks_available());
    let block_bytes = u64::from(disk.fragment_size());
    Ok(blocks.saturating_mul(block_bytes))
}
