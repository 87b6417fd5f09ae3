//! Writes large files in parts, so that they do not delay the syncs of the WAL.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::{Error, Result};

/// The most bytes between two syncs.
const PART_LEN: usize = 4 << 20;

/// The WALs have no backlog once none has synced for this long.
const IDLE_TIME: Duration = Duration::from_millis(1);

/// The stores of a process share this, because they usually share a disk.
pub(crate) static WAL_ACTIVITY: WalActivity = WalActivity::new();

/// The syncs of WALs, to which large files give way.
///
/// A sync that waits behind a part of a large file delays the appends after it. If the next part
/// followed at once, a slow disk would serve one append per part, and the backlog would grow until
/// the end of the file.
#[derive(Debug)]
pub(crate) struct WalActivity {
    syncs: Mutex<Syncs>,
    ended: Condvar,
}

#[derive(Debug)]
struct Syncs {
    running: usize,
    last_end: Option<Instant>,
}

/// Counts as a running sync until it is dropped.
pub(crate) struct WalSync<'a>(&'a WalActivity);

impl Drop for WalSync<'_> {
    fn drop(&mut self) {
        let mut syncs = self.0.syncs.lock();
        syncs.running -= 1;
        syncs.last_end = Some(Instant::now());
        self.0.ended.notify_all();
    }
}

impl WalActivity {
    const fn new() -> Self {
        WalActivity {
            syncs: Mutex::new(Syncs {
                running: 0,
                last_end: None,
            }),
            ended: Condvar::new(),
        }
    }

    pub(crate) fn begin_sync(&self) -> WalSync<'_> {
        self.syncs.lock().running += 1;
        WalSync(self)
    }

    pub(crate) fn wait_until_idle(&self, deadline: Instant) {
        while let Some(pause) = self.pause(Instant::now(), deadline) {
            let mut syncs = self.syncs.lock();
            match syncs.running {
                0 => self.ended.wait_for(&mut syncs, pause),
                _ => self.ended.wait_until(&mut syncs, deadline),
            };
        }
    }

    /// Returns how long to wait before the next look, or `None` if the WALs are idle or the
    /// deadline has come.
    fn pause(&self, now: Instant, deadline: Instant) -> Option<Duration> {
        let syncs = self.syncs.lock();
        let busy_until = match syncs.running {
            0 => syncs.last_end?,
            _ => now,
        };
        let end = deadline.min(busy_until + IDLE_TIME);
        (now < end).then(|| end - now)
    }
}

/// A file that is synced part by part. After a single sync at the end, each sync of the WAL would
/// wait until the disk has the whole file.
///
/// Invariants:
/// 1. At most [`PART_LEN`] bytes are unsynced.
/// 2. A failed sync fails its write. The caller has to give the file up, because a later sync may
///    succeed although the kernel has dropped pages.
/// 3. A part waits for busy WALs, but no longer than the previous part took. The pauses thus take
///    at most half of the time.
#[derive(Debug)]
pub(crate) struct IncrementalFile {
    file: File,
    unsynced: usize,
    /// The time from which the next part no longer waits for the WALs.
    deadline: Instant,
}

impl IncrementalFile {
    pub(crate) fn new(file: File) -> Self {
        IncrementalFile {
            file,
            unsynced: 0,
            deadline: Instant::now(),
        }
    }

    fn sync_part(&mut self) -> io::Result<()> {
        WAL_ACTIVITY.wait_until_idle(self.deadline);
        let start = Instant::now();
        self.file.sync_data()?;
        self.deadline = Instant::now() + start.elapsed();
        self.unsynced = 0;
        Ok(())
    }

    /// Frees the space of an abandoned file. If this fails, the deletion of the file frees it
    /// later.
    pub(crate) fn clear(&self) {
        let _ = self.file.set_len(0);
    }

    pub(crate) fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for IncrementalFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.unsynced == PART_LEN {
            self.sync_part()?;
        }
        let part = bytes.get(..PART_LEN - self.unsynced).unwrap_or(bytes);
        let written = self.file.write(part)?;
        self.unsynced += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Copies a file into a directory.
pub(crate) fn copy_into(file: &Path, dir: &Path) -> Result<()> {
    copy(file, &dir.join(file.file_name().unwrap_or_default()))
        .map_err(|e| Error::io("copy", file, e))
}

/// Links an immutable file into a directory, or copies it if that fails.
pub(crate) fn link_into(file: &Path, dir: &Path) -> Result<()> {
    std::fs::hard_link(file, dir.join(file.file_name().unwrap_or_default()))
        .or_else(|_| copy_into(file, dir))
}

/// Copies a file with its permissions, and syncs the copy.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let (mut source, copy) = (File::open(from)?, File::create(to)?);
    copy.set_permissions(source.metadata()?.permissions())?;
    let mut copy = BufWriter::with_capacity(256 << 10, IncrementalFile::new(copy));
    io::copy(&mut source, &mut copy)?;
    copy.into_inner()?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_of_several_parts_equals_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
        let bytes = b"abcdefg".repeat(PART_LEN / 3);
        std::fs::write(&from, &bytes).unwrap();
        copy(&from, &to).unwrap();
        assert!(std::fs::read(to).unwrap() == bytes);
    }

    #[test]
    fn parts_wait_for_busy_logs_until_their_deadline() {
        let (logs, start) = (WalActivity::new(), Instant::now());
        let far = start + Duration::from_secs(3600);
        assert_eq!(logs.pause(start, far), None);
        let [first, second] = [logs.begin_sync(), logs.begin_sync()];
        drop(first);
        assert_eq!(logs.pause(far - 2 * IDLE_TIME, far), Some(IDLE_TIME));
        assert_eq!(logs.pause(far - IDLE_TIME / 2, far), Some(IDLE_TIME / 2));
        assert_eq!(logs.pause(far, far), None);
        drop(second);
        assert!(logs.pause(start, far).is_some());
        assert_eq!(logs.pause(Instant::now() + IDLE_TIME, far), None);
    }

    /// The null device accepts writes, but no sync.
    #[cfg(target_os = "linux")]
    #[test]
    fn byte_after_a_full_part_needs_a_sync() {
        let write =
            |len| IncrementalFile::new(File::create("/dev/null").unwrap()).write_all(&vec![0; len]);
        assert!(write(PART_LEN).is_ok() && write(PART_LEN + 1).is_err());
    }
}
