//! The reserve: a file without content that keeps disk space free, so that a store on a full disk
//! can still be opened, vote, and compact.
//!
//! An open writes tables from the write-ahead logs, a new MANIFEST and a new log. If the disk has no
//! room for them, the open deletes the reserve first. A later open or compaction creates it again
//! when twice its size is free, so that it does not take back the space that it has just released.
//!
//! `statvfs(2)` does not show all limits: a quota of the user or directory, or a lack of inodes. After
//! a failed open, and before it creates the reserve, the store therefore tries to allocate the space.
//!
//! The file needs no sync: if a crash or power cut loses it, the next open creates it again. Only
//! its deletion is followed by a sync of the directory, which releases the space.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::error::{Error, Reason, Result, is_out_of_space};
use crate::files::fs::{list_if_present, remove_file, sync_dir};

/// The name of the file.
pub(crate) const FILE: &str = "reserve";
/// The file that measures the space; it has no name while it takes any.
const PROBE_FILE: &str = "reserve.probe";
const PAGE_LEN: u64 = 4096;
/// The size of the files that an open writes in addition to tables: a MANIFEST, the options, the
/// first blocks of a log.
const OPEN_BYTES: u64 = 1 << 20;
/// The free space required to create the file, as a multiple of its size.
const FREE_TO_CREATE: u64 = 2;
/// The unit of `st_blocks` on every file system (`stat(2)`).
const STAT_BLOCK_LEN: u64 = 512;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// The reserve of a store that owns its directory.
pub(crate) struct Reserve {
    dir: PathBuf,
    bytes: u64,
    /// The bytes that this open may write.
    needed: u64,
    /// Whether the file has to be created; the lock is held meanwhile.
    missing: Mutex<bool>,
    /// Whether the open has met a limit that `statvfs` does not show.
    has_quota: AtomicBool,
}

impl Reserve {
    /// Deletes the file if an open that writes `tables_len` bytes of tables needs more than the free space.
    ///
    /// # Errors
    /// [`Reason::Io`]: the file cannot be deleted.
    pub(crate) fn make_room(dir: &Path, tables_len: u64, bytes: u64) -> Result<Reserve> {
        let reserve = Reserve {
            dir: dir.to_path_buf(),
            bytes,
            needed: tables_len.saturating_add(OPEN_BYTES),
            missing: Mutex::new(false),
            has_quota: AtomicBool::new(false),
        };
        if reserve.path().exists() && (bytes == 0 || free(dir)? < reserve.needed) {
            reserve.delete()?;
        }
        Ok(reserve)
    }

    fn path(&self) -> PathBuf {
        self.dir.join(FILE)
    }

    /// Calls `open`. If it fails for lack of space, deletes the file and calls `open` again.
    ///
    /// # Errors
    /// [`Reason::NoSpace`]: even without the file, there is too little space. Otherwise the error of
    /// `open`.
    fn open_with_room<T>(&self, open: impl Fn() -> Result<T>) -> Result<T> {
        let failed = |error| match self.shortage(&error) {
            Some(free) => {
                log::error!("{error}");
                let (path, needed) = (self.dir.clone(), self.needed);
                Error(Reason::NoSpace { path, needed, free })
            }
            None => error,
        };
        match open() {
            Err(e) if self.path().exists() && self.shortage(&e).is_some() => {
                self.has_quota.store(true, Ordering::Relaxed);
                self.delete()?;
                open().map_err(failed)
            }
            opened => opened.map_err(failed),
        }
    }

    /// Returns the bytes that can be allocated if they are too few and may have caused `error`.
    fn shortage(&self, error: &Error) -> Option<u64> {
        if !error.may_be_full_disk() {
            return None;
        }
        let free = allocatable(&self.dir, self.needed);
        free.ok().filter(|free| *free < self.needed)
    }

    /// Returns whether the file was deleted, or could not be created, for lack of space.
    pub(crate) fn is_missing(&self) -> bool {
        *self.missing.lock()
    }

    /// Returns whether the file is missing, or the disk has too little space for [`Reserve::refill`] to create it.
    pub(crate) fn is_unavailable(&self) -> bool {
        let wanted = self.bytes.saturating_mul(FREE_TO_CREATE);
        !self.is_whole() && self.lacks(wanted.saturating_sub(self.present_bytes()))
    }

    /// Returns whether the file is missing, or fewer than `bytes` are free next to it.
    pub(crate) fn lacks(&self, bytes: u64) -> bool {
        self.is_missing() || free(&self.dir).is_ok_and(|free| free < bytes)
    }

    /// Checks that an open has space after `bytes` more were written, if it cannot rely on the file.
    ///
    /// # Errors
    /// [`Reason::NoSpaceForEntries`].
    pub(crate) fn check_room(&self, bytes: u64) -> Result<()> {
        let needed = bytes.saturating_add(OPEN_BYTES);
        // A failed measurement is no reason to refuse a write.
        let free = free(&self.dir).map_or(u64::MAX, |free| {
            free.saturating_add(free_for_root(&self.dir) + self.present_bytes())
        });
        if free < needed && self.is_missing() {
            let path = self.dir.clone();
            return Err(Error(Reason::NoSpaceForEntries { path, needed, free }));
        }
        Ok(())
    }

    pub(crate) fn has_quota(&self) -> bool {
        self.has_quota.load(Ordering::Relaxed)
    }

    /// Returns the space that [`Reserve::delete`] would free.
    pub(crate) fn present_bytes(&self) -> u64 {
        fs::metadata(self.path()).map_or(0, |file| file.blocks().saturating_mul(STAT_BLOCK_LEN))
    }

    /// Deletes the file until the next refill.
    pub(crate) fn delete(&self) -> Result<()> {
        let (path, mut missing) = (self.path(), self.missing.lock());
        remove_file(&path)?;
        *missing = self.bytes > 0;
        sync_dir(&self.dir)?;
        log::warn!("deleted the reserve {} to free its space", path.display());
        Ok(())
    }

    /// Creates the file if it is missing and the disk has room. Only logs a failure: a store works
    /// without a reserve.
    pub(crate) fn refill(&self) {
        let mut missing = self.missing.lock();
        *missing = self.bytes > 0 && !self.is_whole();
        if *missing {
            match self.create() {
                Ok(created) => *missing = !created,
                Err(e) => log::warn!("cannot create the reserve: {e}"),
            }
        }
    }

    /// Creates the file if an earlier attempt failed; called after disk space was freed.
    pub(crate) fn refill_if_missing(&self) {
        if *self.missing.lock() {
            self.refill();
        }
    }

    /// Returns whether the file has its full size on disk, without holes.
    fn is_whole(&self) -> bool {
        fs::metadata(self.path()).is_ok_and(|file| {
            let allocated = file.blocks().saturating_mul(STAT_BLOCK_LEN);
            file.len() == self.bytes && allocated >= self.bytes
        })
    }

    fn create(&self) -> Result<bool> {
        let path = self.path();
        let wanted = self.bytes.saturating_mul(FREE_TO_CREATE);
        // A file of another size stays until there is room for the new one.
        let free = free(&self.dir)?.saturating_add(self.present_bytes());
        if free < wanted {
            log::warn!(
                "cannot create the reserve: {free} bytes are free, it needs twice its size of {}; \
                 compact the logs or free disk space",
                self.bytes
            );
            return Ok(false);
        }
        let failed = |e| Error::io("allocate", &path, e);
        let mut options = File::options();
        let file = options
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(failed)?;
        let before = file.metadata().map_err(failed)?.len().min(self.bytes);
        // The space that has to stay free is probed with another file, because btrfs counts the whole of an
        // allocation against a quota for as long as a file keeps a part of it.
        let allocated = allocate(&file, 0, self.bytes)
            .and_then(|()| file.set_len(self.bytes))
            .and_then(|()| allocate(&probe_file(&self.dir)?, 0, wanted - self.bytes));
        if let Err(e) = allocated {
            // A quota has refused it. The added part only takes space.
            let _ = if before == 0 {
                fs::remove_file(&path)
            } else {
                file.set_len(before)
            };
            return Err(failed(e));
        }
        Ok(true)
    }
}

/// Calls `open`, and after a lack of space on one of the devices deletes its reserve and tries again.
///
/// # Errors
/// As [`Reserve::open_with_room`].
pub(crate) fn open_with_room<T>(reserves: &[Reserve], open: &dyn Fn() -> Result<T>) -> Result<T> {
    match reserves {
        [] => open(),
        [first, others @ ..] => first.open_with_room(|| open_with_room(others, open)),
    }
}

/// Returns the bytes that are free for users other than root.
pub(crate) fn free(dir: &Path) -> Result<u64> {
    let stat = nix::sys::statvfs::statvfs(dir).map_err(|e| Error::io("find", dir, e.into()))?;
    // The types differ between systems.
    #[allow(clippy::useless_conversion, reason = "not on every system")]
    let (blocks, len) = (
        u64::from(stat.blocks_available()),
        u64::from(stat.fragment_size()),
    );
    Ok(blocks.saturating_mul(len))
}

/// Returns the bytes that are free in addition to [`free`] if this process is root's. On a disk that
/// root has filled, they include the space of a deleted reserve.
pub(crate) fn free_for_root(dir: &Path) -> u64 {
    /// The most that ext4 keeps from root as well.
    const INTERNAL_BYTES: u64 = 16 << 20;
    let stat = nix::sys::statvfs::statvfs(dir).ok();
    let Some(stat) = stat.filter(|_| nix::unistd::geteuid().is_root()) else {
        return 0;
    };
    let blocks = u64::from(stat.blocks_free().saturating_sub(stat.blocks_available()));
    let bytes = blocks.saturating_mul(u64::from(stat.fragment_size()));
    bytes.saturating_sub(INTERNAL_BYTES)
}

/// Returns the total length of the files with an extension in a directory.
///
/// # Errors
/// [`Reason::Io`]: the files cannot be listed.
pub(crate) fn files_len(dir: &Path, extension: &str) -> Result<u64> {
    let mut len = 0u64;
    for file in list_if_present(dir)? {
        if file.extension().is_some_and(|end| end == extension) {
            match fs::metadata(&file) {
                Ok(found) => len = len.saturating_add(found.len()),
                // An open store deletes and renames files at any time.
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                Err(e) => return Err(Error::io("find", &file, e)),
            }
        }
    }
    Ok(len)
}

/// Creates a file without a name, which no crash leaves behind.
fn probe_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(PROBE_FILE);
    let file = File::create(&path)?;
    fs::remove_file(&path).map(|()| file)
}

/// Returns whether neither the disk nor a quota refuses `bytes` in `dir`.
pub(crate) fn can_allocate(dir: &Path, bytes: u64) -> bool {
    let probed = || probe_file(dir).and_then(|file| allocate(&file, 0, bytes));
    bytes == 0 || !probed().is_err_and(|e| is_out_of_space(&e))
}

/// Returns how many of the `wanted` bytes can be allocated in `dir`, to the page.
fn allocatable(dir: &Path, wanted: u64) -> io::Result<u64> {
    let file = match probe_file(dir) {
        Err(e) if is_out_of_space(&e) => return Ok(0),
        file => file?,
    };
    let (mut len, mut piece) = (0, wanted);
    while piece >= PAGE_LEN && len < wanted {
        match allocate(&file, len, piece.min(wanted - len)) {
            Ok(()) => len = wanted.min(len + piece),
            Err(e) if is_out_of_space(&e) => piece /= 2,
            Err(e) => return Err(e),
        }
    }
    Ok(len)
}

/// Allocates disk space for the range of the file at once.
fn allocate(file: &File, from: u64, len: u64) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    {
        use nix::fcntl::{FallocateFlags, fallocate};
        let offset = |number| i64::try_from(number).map_err(io::Error::other);
        match fallocate(file, FallocateFlags::empty(), offset(from)?, offset(len)?) {
            Err(nix::errno::Errno::EOPNOTSUPP) => {}
            done => return done.map_err(io::Error::from),
        }
    }
    fill(file, from, len)
}

/// Fills the range of the file, for file systems without `fallocate`.
fn fill(file: &File, from: u64, len: u64) -> io::Result<()> {
    let (mut at, end) = (from, from.saturating_add(len));
    while at < end {
        let len = (end - at).min(ZEROS.len() as u64);
        let zeros = ZEROS.get(..len as usize).unwrap_or(&ZEROS);
        file.write_all_at(zeros, at)?;
        at += len;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const BYTES: u64 = 200_000;

    fn reserve(dir: &Path, bytes: u64) -> Reserve {
        Reserve::make_room(dir, 0, bytes).unwrap()
    }

    fn taken(dir: &Path) -> Option<u64> {
        let file = fs::metadata(dir.join(FILE)).ok()?;
        Some(file.blocks() * STAT_BLOCK_LEN)
    }

    #[test]
    fn refill_allocates_and_make_room_deletes() {
        let dir = tempfile::tempdir().unwrap();
        reserve(dir.path(), BYTES).refill();
        assert!(taken(dir.path()) >= Some(BYTES));
        // A file with holes or of another size is replaced.
        for len in [BYTES, 1, 2 * BYTES] {
            File::create(dir.path().join(FILE))
                .unwrap()
                .set_len(len)
                .unwrap();
            reserve(dir.path(), BYTES).refill();
            assert!(taken(dir.path()) >= Some(BYTES));
        }
        reserve(dir.path(), 0).refill();
        assert_eq!(taken(dir.path()), None);
    }

    #[test]
    fn fill_allocates_full_size() {
        let dir = tempfile::tempdir().unwrap();
        let file = File::create(dir.path().join(FILE)).unwrap();
        fill(&file, 0, BYTES).unwrap();
        file.sync_all().unwrap();
        assert!(reserve(dir.path(), BYTES).is_whole());
    }

    #[test]
    fn refill_keeps_half_of_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let bytes = free(dir.path()).unwrap() / 2 + (1 << 30);
        let reserve = reserve(dir.path(), bytes);
        reserve.refill();
        assert_eq!(taken(dir.path()), None);
        assert!(*reserve.missing.lock());
    }

    #[test]
    fn smaller_reserve_stays_until_the_larger_one_fits() {
        let dir = tempfile::tempdir().unwrap();
        reserve(dir.path(), BYTES).refill();
        reserve(dir.path(), u64::MAX / 4).refill();
        assert!(taken(dir.path()) >= Some(BYTES));
    }

    #[test]
    fn allocatable_returns_wanted_bytes_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        for wanted in [0, BYTES, 1 << 20] {
            assert_eq!(allocatable(dir.path(), wanted).unwrap(), wanted);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    /// The test has a disk with enough space, so that no error may be explained by a lack of it.
    #[test]
    fn open_with_room_keeps_reserve_and_error_while_there_is_space() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = reserve(dir.path(), BYTES);
        reserve.refill();
        for kind in [
            io::ErrorKind::StorageFull,
            io::ErrorKind::QuotaExceeded,
            io::ErrorKind::PermissionDenied,
        ] {
            let failed: Result<()> =
                reserve.open_with_room(|| Err(Error::io("create", dir.path(), kind.into())));
            assert!(matches!(failed, Err(Error(Reason::Io { .. }))), "{kind}");
            assert!(taken(dir.path()) >= Some(BYTES), "{kind}");
        }
    }
}
