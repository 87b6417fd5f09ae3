//! The directory of the WALs: that of the database, or one on another device.
//!
//! The file `wal-dir` in the store's directory names the latter: a subdirectory of
//! [`StoreOptions::wal_dir`](crate::StoreOptions::wal_dir) that belongs to this store alone. A
//! device that is missing, empty or that of another store has no such subdirectory.
//!
//! Invariants:
//! 1. The file alone decides which WALs count. It changes atomically, and only while the WALs hold
//!    no writes, so that a crash before or after the change loses nothing.
//! 2. Each move makes a directory with a new random name, so that nothing that remains of an
//!    earlier one is mistaken for the present WALs.
//! 3. The WALs name their store by the identity of its directory ([`Owner`]). A copy of the store
//!    cannot use them: it would take the last writes from the original.
//! 4. Both files end with a checksum, so that corruption is not mistaken for a missing device or a
//!    copy.

use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::fs::{
    DATABASE_DIR, Lock, canonical, list_if_present, make_dir, remove_dir, remove_file, sync_dir,
    write_whole,
};

/// The file that names the directory.
pub(crate) const FILE: &str = "wal-dir";
/// The file in that directory that names the store.
const OWNER_FILE: &str = "owner";
/// The start of a directory's name; 32 hexadecimal digits follow.
const PREFIX: &str = "raft-rocks-";

/// Returns the directory of the store's WALs.
///
/// # Errors
/// [`Reason::WalDirMissing`]; [`Reason::InvalidArgument`]: they belong to another store, of which
/// this is a copy. [`Reason::Corruption`], [`Reason::Io`].
pub(crate) fn find(dir: &Path) -> Result<PathBuf> {
    let Some(path) = outside(dir)? else {
        return Ok(dir.join(DATABASE_DIR));
    };
    if !is_dir(&path)? {
        return Err(Error(Reason::WalDirMissing { path }));
    }
    Owner::of(dir)?.check(&path)?;
    Ok(path)
}

/// Locks the `logs` if they are outside of the store's directory, whose lock a copy does not share.
///
/// # Errors
/// [`Reason::Locked`], [`Reason::Io`].
pub(crate) fn lock(dir: &Path, logs: &Path) -> Result<Option<Lock>> {
    let is_outside = logs != dir.join(DATABASE_DIR);
    is_outside.then(|| Lock::directory(logs)).transpose()
}

/// Returns the directory of the WALs if it is not that of the database. It may be missing.
///
/// # Errors
/// [`Reason::Corruption`]: the file does not name such a directory. [`Reason::Io`].
pub(crate) fn outside(dir: &Path) -> Result<Option<PathBuf>> {
    let file = dir.join(FILE);
    let expected = "the directory of the WALs";
    let Some(text) = read_checked(&file, expected)? else {
        return Ok(None);
    };
    let path = PathBuf::from(OsStr::from_bytes(&text));
    let name = path.file_name().and_then(OsStr::to_str);
    let id = name.and_then(|name| name.strip_prefix(PREFIX));
    let is_id = |id: &str| id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !path.is_absolute() || !id.is_some_and(is_id) {
        return Err(corrupt(&file, expected, &text));
    }
    Ok(Some(path))
}

/// Returns whether `wanted` holds the WALs that are outside of the store's directory, or is their
/// own subdirectory.
pub(crate) fn is_in_use(dir: &Path, wanted: &Path) -> Result<bool> {
    let Some(path) = outside(dir)? else {
        return Ok(false);
    };
    let name = path.file_name().unwrap_or_default();
    Ok(wanted.join(name).is_dir() || canonical(wanted).is_ok_and(|wanted| wanted.ends_with(name)))
}

/// Returns the directory of the WALs as [`find`] does, and also after their device was mounted at
/// `wanted`. Writes nothing.
///
/// # Errors
/// [`Reason::InvalidArgument`]: the WALs are outside, but `wanted` names no directory. Otherwise as
/// [`find`].
pub(crate) fn locate(dir: &Path, wanted: Option<&Path>) -> Result<PathBuf> {
    if let Some(path) = outside(dir)? {
        let wanted = wanted.ok_or_else(|| not_named(dir, &path))?;
        let moved = wanted.join(path.file_name().unwrap_or_default());
        if !is_dir(&path)? && is_dir(&moved)? {
            Owner::of(dir)?.check(&moved)?;
            return canonical(&moved);
        }
    }
    find(dir)
}

/// Records the present paths of the store and of its `logs`, which are located and locked. Returns
/// the directory to which the WALs have to move, `None` if they are where `wanted` says.
///
/// # Errors
/// As [`find`].
pub(crate) fn destination(dir: &Path, logs: &Path, wanted: &Path) -> Result<Option<PathBuf>> {
    let outside = outside(dir)?;
    if let Some(recorded) = &outside {
        Owner::of(dir)?.claim(logs)?;
        if recorded != logs {
            return write(dir, logs).map(|()| None);
        }
    }
    make_dir(wanted)?;
    let wanted = canonical(wanted)?;
    // A part of the stored path may have become a symbolic link.
    let is_there = match outside.as_deref().map(canonical).transpose()? {
        // Also if `wanted` names the subdirectory itself.
        Some(path) => path.parent() == Some(&wanted) || wanted.starts_with(path),
        None => is_database(dir, &wanted)?,
    };
    Ok((!is_there).then_some(wanted))
}

/// Makes the store use WALs in `to`, the result of [`destination`]. The store is closed, and its
/// WALs hold no writes.
///
/// # Errors
/// [`Reason::Io`], [`Reason::RandomSource`]: the store uses the old directory or the new one.
pub(crate) fn change(dir: &Path, to: &Path) -> Result<()> {
    let (old, database) = (outside(dir)?, dir.join(DATABASE_DIR));
    if is_database(dir, to)? {
        // An interrupted move may have left WALs here.
        remove_wals(&database)?;
        remove_file(&dir.join(FILE))?;
        sync_dir(dir)?;
    } else {
        let mut id = [0; 16];
        getrandom::getrandom(&mut id)
            .map_err(|e| Error(Reason::RandomSource { source: e.into() }))?;
        let path = to.join(format!("{PREFIX}{:032x}", u128::from_be_bytes(id)));
        // The permissions of the store's directory do not protect this one.
        let created = fs::DirBuilder::new().mode(0o700).create(&path);
        created.map_err(|e| Error::io("create", &path, e))?;
        sync_dir(to)?;
        let owner = Owner::of(dir)?;
        if fs::metadata(to).is_ok_and(|to| to.dev() == owner.device) {
            log::warn!(
                "{} is on the file system of the store; check that its device is mounted",
                to.display()
            );
        }
        owner.write(&path)?;
        write(dir, &path)?;
    }
    match old {
        Some(old) => remove_dir(&old),
        None => remove_wals(&database),
    }
}

/// Deletes the WALs outside of the store's directory, if they are known to belong to this store.
/// Afterwards the store is corrupt.
#[cfg(feature = "tools")]
pub(crate) fn delete(dir: &Path) -> Result<()> {
    let logs = match outside(dir) {
        Err(e) if e.is_corruption() => {
            log::warn!("the WALs of {} are not deleted: {e}", dir.display());
            None
        }
        found => found?,
    };
    let is_own = |logs: &PathBuf| Owner::of(dir).and_then(|owner| owner.check(logs)).is_ok();
    // If the WALs are locked, this store is a copy and the original is using them.
    let logs = logs.filter(|logs| is_own(logs) && Lock::directory(logs).is_ok());
    // This comes first, so that a crash cannot leave a store that reports a missing WAL device.
    remove_file(&dir.join(FILE))?;
    sync_dir(dir)?;
    logs.map_or(Ok(()), |logs| remove_dir(&logs))
}

/// Identifies a store's directory: a renamed one is the same, a copy is another.
struct Owner {
    /// The inode and the time of its creation, where the file system has one.
    id: String,
    /// Distinguishes snapshots of a file system, which keep the id. Not stored: it can change at a
    /// reboot.
    device: u64,
    path: PathBuf,
}

impl Owner {
    fn of(dir: &Path) -> Result<Owner> {
        let database = dir.join(DATABASE_DIR);
        let found = fs::metadata(&database).map_err(|e| match e.kind() {
            ErrorKind::NotFound => corrupt(&database, "the database of the WALs", b""),
            _ => Error::io("find", &database, e),
        })?;
        let created = found.created().ok();
        let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        let created = created.unwrap_or_default().as_nanos();
        Ok(Owner {
            id: format!("{} {created}", found.ino()),
            device: found.dev(),
            path: canonical(dir)?,
        })
    }

    fn write(&self, logs: &Path) -> Result<()> {
        let text = [self.id.as_bytes(), b"\n", self.path.as_os_str().as_bytes()].concat();
        write_checked(&logs.join(OWNER_FILE), &text)
    }

    /// Checks that the WALs belong to this store, and records its present path.
    fn claim(&self, logs: &Path) -> Result<()> {
        if self.check(logs)?.as_ref() == Some(&self.path) {
            return Ok(());
        }
        self.write(logs)
    }

    /// Checks that the WALs belong to no other store, and returns the recorded path. The operator
    /// can delete the file to give them to another store.
    fn check(&self, logs: &Path) -> Result<Option<PathBuf>> {
        let file = logs.join(OWNER_FILE);
        let expected = "the store of these WALs; delete the file if no other store uses them";
        let Some(text) = read_checked(&file, expected)? else {
            return Ok(None);
        };
        let mut lines = text.splitn(2, |byte| *byte == b'\n');
        let (Some(id), Some(path)) = (lines.next(), lines.next()) else {
            return Err(corrupt(&file, expected, &text));
        };
        let path = PathBuf::from(OsStr::from_bytes(path));
        let is_original = |other: Owner| other.id == self.id && other.device != self.device;
        if id == self.id.as_bytes() && !Owner::of(&path).is_ok_and(is_original) {
            return Ok(Some(path));
        }
        Err(Error(Reason::InvalidArgument {
            field: "wal_dir",
            reason: format!(
                "the WALs in {} belong to the store in {}, and this is a copy; copy stores \
                 with raft-rocks-ctl, or delete {} if the original no longer exists",
                logs.display(),
                path.display(),
                file.display()
            ),
        }))
    }
}

fn corrupt(file: &Path, expected: &str, found: &[u8]) -> Error {
    let (kind, key) = (CorruptionKind::Database, file.display().to_string());
    let found = format!("{:?}", String::from_utf8_lossy(found));
    Error::corruption(kind, key, expected, found)
}

fn not_named(dir: &Path, path: &Path) -> Error {
    Error(Reason::InvalidArgument {
        field: "wal_dir",
        reason: format!(
            "the WALs of this store are in {}; name {}, or {} to move them back",
            path.display(),
            path.parent().unwrap_or(path).display(),
            dir.join(DATABASE_DIR).display()
        ),
    })
}

fn write(dir: &Path, path: &Path) -> Result<()> {
    write_checked(&dir.join(FILE), path.as_os_str().as_bytes())
}

/// Returns the end of a file with this text: a line with its CRC-32C.
fn checksum_line(text: &[u8]) -> Vec<u8> {
    format!("\n{:08x}\n", crc32c::crc32c(text)).into_bytes()
}

fn write_checked(file: &Path, text: &[u8]) -> Result<()> {
    write_whole(file, ".tmp", &[text, &checksum_line(text)].concat())
}

/// Returns the text of a file without its checksum, `None` if the file does not exist.
fn read_checked(file: &Path, expected: &str) -> Result<Option<Vec<u8>>> {
    let bytes = match fs::read(file) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|e| Error::io("read", file, e))?,
    };
    let (text, end) = bytes.split_at(bytes.len().saturating_sub(checksum_line(b"").len()));
    if end != checksum_line(text) {
        return Err(corrupt(file, expected, &bytes));
    }
    Ok(Some(text.to_vec()))
}

fn remove_wals(path: &Path) -> Result<()> {
    for file in list_if_present(path)? {
        if file.extension().is_some_and(|end| end == "log") {
            remove_file(&file)?;
        }
    }
    sync_dir(path)
}

fn is_database(dir: &Path, path: &Path) -> Result<bool> {
    let database = dir.join(DATABASE_DIR);
    Ok(is_dir(&database)? && canonical(&database)? == *path)
}

fn is_dir(path: &Path) -> Result<bool> {
    match fs::metadata(path) {
        Ok(found) => Ok(found.is_dir()),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(Error::io("find", path, e)),
    }
}
