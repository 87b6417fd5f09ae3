//! The state of the disk, and the number of bytes written to it.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::harness::{idle, join};
use crate::statistics::{median, percentile};

const PAGE_BYTES: usize = 4096;
/// The unit in which `stat` counts the blocks of a file.
const STAT_BLOCK_BYTES: u64 = 512;
/// A disk counts as throttled when a sync takes this many times the fastest one.
const THROTTLED_FACTOR: f64 = 2.5;
/// Syncs of each file that [`SyncLatency::measure`] measures.
const SYNCS: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Delays turns while the disk is throttled: shared disks have a budget of syncs, after which each
/// sync takes milliseconds.
pub struct Pace {
    /// Directory in RAM and number of bytes to touch before a turn.
    touched: Option<(PathBuf, u64)>,
    /// The file whose syncs show whether the disk is throttled; `None` for a directory in RAM.
    probe: Option<File>,
    fastest_sync_seconds: f64,
    pause: Duration,
    recovery_left: Duration,
    waited: Duration,
}

impl Pace {
    /// Creates the pace for a directory on a disk. Each turn waits for `pause`, and all turns
    /// together wait at most `recovery` for a throttled disk.
    pub fn new(dir: &Path, pause: Duration, recovery: Duration) -> Result<Self> {
        Ok(Pace {
            touched: None,
            probe: Some(create_probe(dir)?),
            fastest_sync_seconds: f64::INFINITY,
            pause,
            recovery_left: recovery,
            waited: Duration::ZERO,
        })
    }

    /// Creates the pace for a directory in RAM.
    pub fn in_ram(dir: &Path, pause: Duration, touched_bytes: u64) -> Self {
        Pace {
            touched: Some((dir.to_owned(), touched_bytes)),
            probe: None,
            fastest_sync_seconds: f64::INFINITY,
            pause,
            recovery_left: Duration::ZERO,
            waited: Duration::ZERO,
        }
    }

    /// Waits before a turn.
    pub fn wait(&mut self) -> Result<()> {
        // Background threads of the last contender also finish in this time.
        idle(self.pause);
        if let Some((dir, bytes)) = &self.touched {
            touch_memory(dir, *bytes)?;
        }

        let Some(probe) = &self.probe else {
            return Ok(());
        };
        loop {
            let time = sync_time(probe)?;
            self.fastest_sync_seconds = self.fastest_sync_seconds.min(time);
            let is_fast = time <= THROTTLED_FACTOR * self.fastest_sync_seconds;
            if is_fast || self.recovery_left.is_zero() {
                return Ok(());
            }

            idle(POLL_INTERVAL);
            self.recovery_left = self.recovery_left.saturating_sub(POLL_INTERVAL);
            self.waited += POLL_INTERVAL;
        }
    }

    /// Returns the total time spent waiting for a throttled disk.
    pub fn waited(&self) -> Duration {
        self.waited
    }
}

/// Creates a temporary file with one durable page.
fn create_probe(dir: &Path) -> Result<File> {
    let mut probe = tempfile::tempfile_in(dir)?;
    probe.write_all(&[1; PAGE_BYTES])?;
    probe.sync_all()?;
    Ok(probe)
}

/// Returns the median time, in seconds, to overwrite and sync a page.
fn sync_time(probe: &File) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..5 {
        times.push(sync_page(probe)?);
    }
    Ok(median(times))
}

/// Overwrites and syncs a page, and returns the seconds that it took.
fn sync_page(file: &File) -> Result<f64> {
    let start = Instant::now();
    file.write_all_at(&[2; PAGE_BYTES], 0)?;
    file.sync_data()?;
    Ok(start.elapsed().as_secs_f64())
}

/// Latencies of overwriting and syncing a page, in microseconds.
#[derive(Clone, Copy, Debug)]
pub struct SyncLatency {
    /// The median.
    pub p50_us: f64,
    /// The 99th percentile.
    pub p99_us: f64,
}

impl SyncLatency {
    /// Measures the latency while `writers` files are synced at the same time.
    pub fn measure(dir: &Path, writers: usize) -> Result<Self> {
        let measure_writer = || -> Result<Vec<f64>> {
            let file = create_probe(dir)?;
            let micros = |_| Ok(sync_page(&file)? * 1e6);
            (0..SYNCS).map(micros).collect()
        };

        let latencies = thread::scope(|scope| {
            let threads: Vec<_> = (0..writers).map(|_| scope.spawn(measure_writer)).collect();
            threads.into_iter().map(join).collect::<Result<Vec<_>>>()
        });

        let mut latencies = latencies?.concat();
        latencies.sort_unstable_by(f64::total_cmp);
        Ok(SyncLatency {
            p50_us: percentile(&latencies, 50),
            p99_us: percentile(&latencies, 99),
        })
    }
}

/// Syncs all files of a directory, so that no turn pays for earlier writes.
pub fn sync_all(dir: &Path) -> Result<()> {
    for_each_file(dir, |file| Ok(file.sync_all()?))
}

/// Removes all files of a directory from the page cache.
pub fn evict_all(dir: &Path) -> Result<()> {
    sync_all(dir)?;
    #[cfg(target_os = "linux")]
    for_each_file(dir, |file| {
        use nix::fcntl::{PosixFadviseAdvice::POSIX_FADV_DONTNEED, posix_fadvise};
        Ok(posix_fadvise(file, 0, 0, POSIX_FADV_DONTNEED)?)
    })?;
    Ok(())
}

fn for_each_file(dir: &Path, visit: fn(&File) -> Result<()>) -> Result<()> {
    for file in fs::read_dir(dir)? {
        let file = file?;
        if file.file_type()?.is_dir() {
            for_each_file(&file.path(), visit)?;
        } else {
            match File::open(file.path()) {
                Ok(open) => visit(&open)?,
                // RocksDB may delete files at any time.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(error).context(file.path().display().to_string()),
            }
        }
    }
    Ok(())
}

/// Allocates and frees memory. A virtual machine may receive its memory only on first use, which
/// can take ten times as long as the use itself, and may return memory that is free for some
/// seconds.
pub fn touch_memory(ram_dir: &Path, bytes: u64) -> Result<()> {
    let zeros = vec![0; 1 << 20];
    let mut file = tempfile::tempfile_in(ram_dir)?;
    let mut written = 0;
    while written < bytes {
        match file.write_all(&zeros) {
            Ok(()) => written += zeros.len() as u64,
            Err(error) if raft_rocks::is_out_of_space(&error) => break,
            Err(error) => return Err(error).context("writing to the RAM disk"),
        }
    }
    Ok(())
}

/// Returns the bytes that this process has written to disks. The kernel counts pages when they
/// become dirty.
fn bytes_written() -> Result<u64> {
    io_counter("write_bytes:")
}

/// Returns the bytes that this process has written, also to a file system in RAM.
pub fn bytes_passed_to_write() -> Result<u64> {
    io_counter("wchar:")
}

/// Returns the allocated size of all files in a directory, without those that are deleted
/// meanwhile.
pub fn bytes_used(dir: &Path) -> u64 {
    let Ok(files) = fs::read_dir(dir) else {
        return 0;
    };

    let size = |file: fs::DirEntry| match file.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_used(&file.path()),
        Ok(metadata) => metadata.blocks() * STAT_BLOCK_BYTES,
        Err(_) => 0,
    };
    files.flatten().map(size).sum()
}

/// Returns the allocated size of the deleted files of a directory that this process still has open.
pub fn bytes_held(dir: &Path) -> u64 {
    let dir = dir.canonicalize().unwrap_or_default();
    let Ok(descriptors) = fs::read_dir("/proc/self/fd") else {
        return 0;
    };

    let mut bytes = 0;
    for descriptor in descriptors.flatten() {
        let link = descriptor.path();
        if link.read_link().is_ok_and(|file| file.starts_with(&dir))
            && let Ok(metadata) = fs::metadata(link)
            && metadata.nlink() == 0
        {
            bytes += metadata.blocks() * STAT_BLOCK_BYTES;
        }
    }
    bytes
}

/// Returns the bytes that this process has read, also from the page cache.
pub fn bytes_read() -> Result<u64> {
    io_counter("rchar:")
}

/// Returns the directory in `/sys` of the block device that holds `dir`.
#[cfg(target_os = "linux")]
pub fn block_device(dir: &Path) -> Option<PathBuf> {
    use nix::sys::stat::{major, minor};

    let id = dir.metadata().ok()?.dev();
    fs::canonicalize(format!("/sys/dev/block/{}:{}", major(id), minor(id))).ok()
}

/// Returns `None`, because only Linux has `/sys`.
#[cfg(not(target_os = "linux"))]
pub fn block_device(_: &Path) -> Option<PathBuf> {
    None
}

/// Returns the reads and writes that the block device of `dir` has completed for all processes.
pub fn requests(dir: &Path) -> Option<u64> {
    // The kernel's Documentation/block/stat.rst lists the fields.
    const READS: usize = 0;
    const WRITES: usize = 4;

    let fields = fs::read_to_string(block_device(dir)?.join("stat")).ok()?;
    let count = |field| fields.split_whitespace().nth(field)?.parse::<u64>().ok();
    Some(count(READS)? + count(WRITES)?)
}

fn io_counter(name: &str) -> Result<u64> {
    let io = fs::read_to_string("/proc/self/io").context("reading /proc/self/io")?;
    let line = io.lines().find_map(|line| line.strip_prefix(name));
    let bytes = line.with_context(|| format!("/proc/self/io has no {name}"))?;
    Ok(bytes.trim().parse()?)
}

/// Waits until the process has read and written next to nothing for `quiet`.
pub fn settled(quiet: Duration) -> Result<()> {
    const NOISE_BYTES: u64 = 4 << 20;
    loop {
        let before = bytes_written()? + bytes_read()?;
        idle(quiet);
        if bytes_written()? + bytes_read()? - before < NOISE_BYTES {
            return Ok(());
        }
    }
}
