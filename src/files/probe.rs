//! Allocates disk space, and tests whether a quota allows more.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use super::free_space::free_bytes;
use crate::error::is_out_of_space;

/// The temporary file of a [`probe`]. It is unlinked before any space is allocated for it.
const PROBE_FILE: &str = "reserve.probe";

/// The precision of a [`probe`].
const PAGE_LEN: u64 = 4096;

/// Creates a file in `dir` and unlinks it at once, so that its space returns when it is closed or
/// the process crashes.
pub(crate) fn probe_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(PROBE_FILE);
    let file = File::create(&path)?;
    fs::remove_file(&path).map(|()| file)
}

/// The result of a [`probe`].
pub(crate) enum Probe {
    Fits,
    /// Only `free` bytes are available, which is less than the wanted number.
    TooFull {
        free: u64,
    },
    /// The probe has failed for another reason than a lack of space.
    Inconclusive,
}

impl Probe {
    pub(crate) fn is_too_full(&self) -> bool {
        matches!(self, Probe::TooFull { .. })
    }
}

/// Tests whether `wanted` bytes can be allocated in `dir`.
///
/// Unlike `statvfs(2)`, this reveals a quota or a lack of inodes, but it takes the space meanwhile.
pub(crate) fn probe(dir: &Path, wanted: u64) -> Probe {
    let free = free_bytes(dir);
    if free < wanted {
        return Probe::TooFull { free };
    }

    let file = match probe_file(dir) {
        Ok(file) => file,
        Err(e) if is_out_of_space(&e) => return Probe::TooFull { free: 0 },
        Err(_) => return Probe::Inconclusive,
    };

    // Halve the request after each failure, until not even a page fits.
    let mut len = 0;
    let mut piece = wanted.max(PAGE_LEN);
    while piece >= PAGE_LEN && len < wanted {
        match allocate(&file, len, piece.min(wanted - len)) {
            Ok(()) => len += piece,
            Err(e) if is_out_of_space(&e) => piece /= 2,
            Err(_) => return Probe::Inconclusive,
        }
    }

    if len < wanted {
        Probe::TooFull { free: len }
    } else {
        Probe::Fits
    }
}

/// Allocates disk space for a range of a file.
pub(crate) fn allocate(file: &File, from: u64, len: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use nix::fcntl::{FallocateFlags, fallocate};
        let offset = |number| i64::try_from(number).map_err(io::Error::other);
        match fallocate(file, FallocateFlags::empty(), offset(from)?, offset(len)?) {
            Err(nix::errno::Errno::EOPNOTSUPP) => {}
            result => return result.map_err(io::Error::from),
        }
    }

    fill(file, from, len)
}

/// Writes zeros, for file systems without `fallocate`.
fn fill(mut file: &File, from: u64, len: u64) -> io::Result<()> {
    file.seek(SeekFrom::Start(from))?;
    io::copy(&mut io::repeat(0).take(len), &mut file).map(drop)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn fill_allocates_full_size() {
        let file = tempfile::tempfile().unwrap();

        fill(&file, 0, 100_000).unwrap();
        fill(&file, 100_000, 100_000).unwrap();
        file.sync_all().unwrap();

        // `blocks` counts the allocated space in units of 512 bytes.
        assert!(file.metadata().unwrap().blocks() * 512 >= 200_000);
    }

    #[test]
    fn probe_reports_only_a_lack_of_space_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let more_than_any_disk = 1 << 60;
        for wanted in [0, 1, 200_000, more_than_any_disk] {
            assert_eq!(
                probe(dir.path(), wanted).is_too_full(),
                wanted == more_than_any_disk
            );
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
