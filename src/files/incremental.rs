//! Writes large files in parts, so that they do not delay the syncs of the WAL.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::{Error, Result};
use crate::files::changes::try_hard_link;
use crate::files::copy::file::copy_through;
use crate::fork;

/// The size of a part: the most bytes that an [`IncrementalFile`] writes between two syncs.
const PART_LEN: usize = 4 << 20;

/// The WALs count as idle once no sync of a WAL has run for this long.
const IDLE_TIME: Duration = Duration::from_millis(1);

/// The WAL activity of all stores in this process. It is global because they usually share a disk.
pub(crate) static WAL_ACTIVITY: WalActivity = WalActivity::new();

/// Tracks the syncs of WALs, so that work on large files can wait until the WALs are idle.
///
/// A sync that waits behind a part of a large file delays the appends after it. If the next part
/// followed at once, a slow disk would serve one append per part, and the backlog would grow until
/// the end of the file.
#[derive(Debug)]
pub(crate) struct WalActivity {
    syncs: Mutex<Syncs>,
    sync_ended: Condvar,
}

#[derive(Debug)]
struct Syncs {
    /// The number of syncs in progress.
    running: usize,
    /// The time at which a sync last ended, or `None` if none has ended yet.
    last_end: Option<Instant>,
}

/// A guard that counts as a running sync of a WAL until it is dropped.
pub(crate) struct WalSync<'a>(&'a WalActivity);

impl Drop for WalSync<'_> {
    fn drop(&mut self) {
        let mut syncs = self.0.syncs.lock();
        syncs.running -= 1;
        syncs.last_end = Some(Instant::now());
        self.0.sync_ended.notify_all();
    }
}

impl WalActivity {
    const fn new() -> Self {
        WalActivity {
            syncs: Mutex::new(Syncs {
                running: 0,
                last_end: None,
            }),
            sync_ended: Condvar::new(),
        }
    }

    /// Registers a sync of a WAL, which lasts until the returned guard is dropped.
    pub(crate) fn begin_sync(&self) -> WalSync<'_> {
        self.syncs.lock().running += 1;
        WalSync(self)
    }

    /// Blocks until no WAL has synced for [`IDLE_TIME`], or until `deadline`.
    pub(crate) fn wait_until_idle(&self, deadline: Instant) {
        while let Some(pause) = self.time_to_wait(Instant::now(), deadline) {
            let mut syncs = self.syncs.lock();
            // While a sync runs, the WALs cannot become idle before its end wakes this thread.
            match syncs.running {
                0 => self.sync_ended.wait_for(&mut syncs, pause),
                _ => self.sync_ended.wait_until(&mut syncs, deadline),
            };
        }
    }

    /// Returns how long to wait before checking again, or `None` if the WALs are idle or the
    /// deadline has passed.
    fn time_to_wait(&self, now: Instant, deadline: Instant) -> Option<Duration> {
        let syncs = self.syncs.lock();
        // Without a running or an earlier sync, the WALs are idle.
        let busy_until = match syncs.running {
            0 => syncs.last_end?,
            _ => now,
        };

        let end = deadline.min(busy_until + IDLE_TIME);
        if now < end { Some(end - now) } else { None }
    }
}

/// A file that is synced part by part while it is written.
///
/// If a large file were synced only at its end, a concurrent sync of the WAL would have to wait
/// until the disk had written the whole file.
///
/// Invariants:
/// 1. At most [`PART_LEN`] bytes are unsynced.
/// 2. If the sync of a part fails, the call of `write` fails. The caller must then abandon the
///    file, because a later sync may succeed although the kernel has dropped pages.
/// 3. The sync of a part waits for busy WALs, but no longer than the sync of the previous part
///    took. The pauses thus take at most half of the time.
/// 4. The child of a fork changes nothing, because it shares the file and its position.
#[derive(Debug)]
pub(crate) struct IncrementalFile {
    file: File,
    unsynced_bytes: usize,
    /// The time from which the next part no longer waits for the WALs.
    deadline: Instant,
}

impl IncrementalFile {
    pub(crate) fn new(file: File) -> Self {
        IncrementalFile {
            file,
            unsynced_bytes: 0,
            deadline: Instant::now(),
        }
    }

    /// Waits for busy WALs (invariant 3), and syncs the bytes written so far.
    fn sync_part(&mut self) -> io::Result<()> {
        WAL_ACTIVITY.wait_until_idle(self.deadline);

        // The duration of this sync limits how long the next part may wait.
        let start = Instant::now();
        self.file.sync_data()?;
        self.deadline = Instant::now() + start.elapsed();
        self.unsynced_bytes = 0;
        Ok(())
    }

    /// Truncates an abandoned file to free its disk space at once. A failure is ignored, because
    /// the later deletion of the file also frees the space.
    pub(crate) fn clear(&self) {
        if !fork::is_child() {
            let _ = self.file.set_len(0);
        }
    }

    pub(crate) fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for IncrementalFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        fork::check().map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        if self.unsynced_bytes == PART_LEN {
            self.sync_part()?;
        }

        // Take only the bytes that fit in the current part.
        let part = bytes.get(..PART_LEN - self.unsynced_bytes).unwrap_or(bytes);
        let written = self.file.write(part)?;
        self.unsynced_bytes += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Copies a file into a directory under the same name. Syncs the copy, but not the directory.
pub(crate) fn copy_into(file: &Path, dir: &Path) -> Result<()> {
    copy(file, &dir.join(file.file_name().unwrap_or_default()))
}

/// Links an immutable file into a directory, or copies it if no link is possible.
pub(crate) fn link_into(file: &Path, dir: &Path) -> Result<()> {
    let link = dir.join(file.file_name().unwrap_or_default());
    if try_hard_link(file, &link)? {
        return Ok(());
    }
    copy_into(file, dir)
}

/// Copies a file with its permissions, and syncs the copy.
pub(crate) fn copy(from: &Path, to: &Path) -> Result<()> {
    let copy = copy_through(from, to, IncrementalFile::new)?;
    copy.sync_all().map_err(|e| Error::io("sync", to, e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_of_several_parts_equals_its_source() {
        let dir = tempfile::tempdir().unwrap();
        let from = dir.path().join("from");
        let to = dir.path().join("to");

        // The file has about 7/3 parts. The pattern's length does not divide `PART_LEN`, so each
        // part has different bytes.
        let bytes = b"abcdefg".repeat(PART_LEN / 3);
        std::fs::write(&from, &bytes).unwrap();

        copy(&from, &to).unwrap();

        assert!(std::fs::read(to).unwrap() == bytes);
    }

    #[test]
    fn parts_wait_for_busy_wals_until_their_deadline() {
        let wals = WalActivity::new();
        let start = Instant::now();
        let deadline = start + Duration::from_secs(3600);

        // No WAL has synced yet.
        assert_eq!(wals.time_to_wait(start, deadline), None);

        // While one of two syncs still runs, only the deadline ends the wait.
        let first = wals.begin_sync();
        let second = wals.begin_sync();
        drop(first);
        assert_eq!(
            wals.time_to_wait(deadline - 2 * IDLE_TIME, deadline),
            Some(IDLE_TIME)
        );
        assert_eq!(
            wals.time_to_wait(deadline - IDLE_TIME / 2, deadline),
            Some(IDLE_TIME / 2)
        );
        assert_eq!(wals.time_to_wait(deadline, deadline), None);

        // After the last sync, the WALs stay busy for `IDLE_TIME`.
        drop(second);
        assert!(wals.time_to_wait(start, deadline).is_some());
        assert_eq!(
            wals.time_to_wait(Instant::now() + IDLE_TIME, deadline),
            None
        );
    }

    /// `/dev/null` accepts writes but fails each sync, so an error shows that a sync was attempted.
    #[cfg(target_os = "linux")]
    #[test]
    fn byte_after_a_full_part_needs_a_sync() {
        let write =
            |len| IncrementalFile::new(File::create("/dev/null").unwrap()).write_all(&vec![0; len]);

        assert!(write(PART_LEN).is_ok());
        assert!(write(PART_LEN + 1).is_err());
    }
}
