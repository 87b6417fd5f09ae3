//! Compares the SST files of the entries with their checksums in the MANIFEST.
//!
//! The comparison finds altered bytes about ten times faster than a scan of the entries. It never
//! refuses a store: if it cannot prove the files intact, each group scans its log instead. That
//! scan locates a corrupt entry, and ignores the corruption of deleted entries.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// The size of a read: small enough that the bytes stay in the CPU cache until they are hashed.
const READ_LEN: usize = 128 << 10;

const THREADS_MAX: usize = 4;
/// The verification uses one thread per this many bytes, up to [`THREADS_MAX`].
const BYTES_PER_THREAD_MIN: u64 = 16 << 20;

/// An SST file of entries, as the MANIFEST lists it.
pub(crate) struct EntryFile {
    pub path: PathBuf,
    pub len: u64,
    pub checksum: Option<u32>,
}

/// The reason why the checksums do not prove that all entries are intact.
#[derive(Debug, thiserror::Error)]
pub(super) enum Doubt {
    #[error("{} has no checksum", .0.display())]
    NoChecksum(PathBuf),
    #[error("{} does not match its checksum", .0.display())]
    Mismatch(PathBuf),
    #[error("{} cannot be read: {}", .0.display(), .1)]
    Unreadable(PathBuf, io::Error),
    #[error("a log has entries that are in no SST file")]
    Uncovered,
}

/// Compares all files with their checksums, and returns their total size in bytes.
pub(super) fn verify(files: &[EntryFile]) -> Result<u64, Doubt> {
    if let Some(file) = files.iter().find(|file| file.checksum.is_none()) {
        return Err(Doubt::NoChecksum(file.path.clone()));
    }

    let bytes: u64 = files.iter().map(|file| file.len).sum();
    let next_file = AtomicUsize::new(0);
    let verify_remaining = || {
        while let Some(file) = files.get(next_file.fetch_add(1, Ordering::Relaxed)) {
            if let Err(doubt) = file.verify() {
                // One doubt decides the result, so the other threads need not begin further files.
                next_file.store(files.len(), Ordering::Relaxed);
                return Err(doubt);
            }
        }
        Ok(())
    };

    let threads = THREADS_MAX.min((bytes / BYTES_PER_THREAD_MIN) as usize);
    thread::scope(|scope| {
        // The calling thread is one of the `threads`. If a helper does not start, the others do its
        // work.
        let spawn = |_| {
            thread::Builder::new()
                .name("raft-rocks-verify".to_owned())
                .spawn_scoped(scope, verify_remaining)
        };
        let helpers = Vec::from_iter((1..threads).flat_map(spawn));

        verify_remaining()?;
        for helper in helpers {
            helper
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Ok(bytes)
    })
}

impl EntryFile {
    fn verify(&self) -> Result<(), Doubt> {
        match self.compute_checksum() {
            Ok(checksum) if Some(checksum) == self.checksum => Ok(()),
            Ok(_) => Err(Doubt::Mismatch(self.path.clone())),
            Err(error) => Err(Doubt::Unreadable(self.path.clone(), error)),
        }
    }

    fn compute_checksum(&self) -> io::Result<u32> {
        let mut reader = BufReader::with_capacity(READ_LEN, File::open(&self.path)?);
        let mut checksum = 0;
        while !reader.fill_buf()?.is_empty() {
            checksum = crc32c::crc32c_append(checksum, reader.buffer());
            reader.consume(reader.buffer().len());
        }
        Ok(checksum)
    }
}
