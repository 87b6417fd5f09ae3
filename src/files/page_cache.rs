//! Evicts files from the system's page cache.

use std::fs::File;
use std::path::{Path, PathBuf};

use super::listing::list;

/// Evicts the SST, blob and snapshot files of a directory from the page cache, as far as the system
/// allows, so that the next reads come from the disk.
///
/// No other file is opened, because closing any descriptor of RocksDB's `LOCK` file would release
/// RocksDB's lock on it (fcntl(2)).
pub(crate) fn forget_cached_pages(dir: &Path) {
    for path in list(dir).unwrap_or_default() {
        let extension = path.extension().unwrap_or_default();
        if extension == "sst" || extension == "blob" || extension == "snap" {
            evict_from_page_cache(path);
        }
    }
}

/// Evicts a file from the page cache, on Linux only. A failure is ignored: the next read then just
/// gets the cached pages.
pub(crate) fn evict_from_page_cache(path: PathBuf) {
    let _file = File::open(path);
    #[cfg(target_os = "linux")]
    if let Ok(file) = _file {
        use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
        // An offset and a length of 0 mean the whole file.
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
    }
}
