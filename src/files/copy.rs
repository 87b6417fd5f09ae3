//! Copies of closed stores.

use std::fs;
use std::io;
use std::path::Path;

use crate::error::{Error, Reason, Result};
use crate::files::fs::{
    DATABASE_DIR, LOCK_FILE, LOST_AND_FOUND, RESERVE_FILE, canonical, check_vacant, check_whole,
    list, make_dir, sync_dir,
};
use crate::files::wal_dir;

/// Files that never change after they get their final name.
const IMMUTABLE: [&str; 3] = [".sst", ".blob", ".snap"];

/// Copies a closed store durably. The WALs of the copy are next to its SST files.
pub(crate) fn copy_store(from: &Path, to: &Path) -> Result<()> {
    check_whole(from)?;
    check_vacant(to, "dir")?;
    // The copy would contain itself.
    let absolute = std::path::absolute(to).map_err(|e| Error::io("find", to, e))?;
    let existing = absolute.ancestors().find_map(|dir| canonical(dir).ok());
    if existing.unwrap_or_default().starts_with(canonical(from)?) {
        return Err(Error(Reason::InvalidArgument {
            field: "dir",
            reason: format!(
                "the destination is inside {}; name a directory outside of it",
                from.display()
            ),
        }));
    }
    copy_dir(from, to)?;
    match wal_dir::outside(from)? {
        Some(_) => copy_dir(&wal_dir::find(from)?, &to.join(DATABASE_DIR)),
        None => Ok(()),
    }
}

fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    make_dir(to)?;
    for path in list(from)? {
        let name = path.file_name().unwrap_or_default();
        let target = to.join(name);
        if is_omitted(&name.to_string_lossy()) {
            continue;
        }
        if path.is_dir() {
            copy_dir(&path, &target)?;
        } else {
            copy_file(&path, &target).map_err(|e| Error::io("copy", &path, e))?;
        }
    }
    sync_dir(to)
}

/// Returns whether `name` is a lock file, an info log of RocksDB, a reserve, `lost+found`, or the
/// file that names the directory of the WALs.
fn is_omitted(name: &str) -> bool {
    [
        LOCK_FILE,
        "LOCK",
        LOST_AND_FOUND,
        RESERVE_FILE,
        wal_dir::FILE,
    ]
    .contains(&name)
        || name.starts_with("LOG")
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let name = from.to_string_lossy();
    let is_immutable = IMMUTABLE.iter().any(|suffix| name.ends_with(suffix));
    if is_immutable && fs::hard_link(from, to).is_ok() {
        return Ok(());
    }
    fs::copy(from, to)?;
    fs::File::open(to)?.sync_all()
}
