//! Finds and changes the directory of a store's WALs.
//!
//! By default, the WALs are in the directory of the database. With
//! [`StoreOptions::wal_dir`](crate::StoreOptions::wal_dir) they are *outside*, usually on another
//! device, in a subdirectory that belongs to this store alone. Two files then link the directories:
//!
//! ```text
//! <store>/wal-dir                      the path of the subdirectory
//! <wal_dir>/raft-rocks-<id>/owner      the identity and the path of the store
//! ```
//!
//! An open calls [`locate`] and [`lock`]. If [`destination`] finds that the options name another
//! directory, the open empties the WALs and calls [`change`]; no WAL is ever copied. A device that
//! is not mounted, is empty or belongs to another store lacks the subdirectory, so the open fails
//! instead of starting without the last writes.
//!
//! In all functions, `dir` is the store's directory, `wal_dir` is the directory that contains the
//! WALs, and `wanted` is the directory that the options name.
//!
//! Invariants:
//! 1. The file `wal-dir` alone decides which WALs the store uses. It changes atomically, and only
//!    while the WALs hold no writes, so that a crash before or after the change loses nothing.
//! 2. Each change makes a subdirectory with a new random name, so that the remains of an earlier
//!    change are never mistaken for the present WALs.
//! 3. The file `owner` names the store by the identity of its directory ([`Owner`]). A copy of the
//!    store cannot use the WALs, because it would take the last writes away from the original.
//! 4. Both files end with a checksum, so that corruption is not mistaken for a missing device or a
//!    copy.

use std::ffi::OsStr;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::files::changes::{make_dir, remove_dir, remove_file, sync_dir, write_whole};
use crate::files::listing::{canonical, creation_nanos, list_if_present};
use crate::files::lock::Lock;
use crate::files::paths::DATABASE_DIR;
use crate::files::random::random_id;

/// The file in the store's directory that names the WAL directory, if that is outside.
pub(crate) const FILE: &str = "wal-dir";
/// The file in an outside WAL directory that names the store.
const OWNER_FILE: &str = "owner";
/// The start of the name of an outside WAL directory. A random id follows.
const PREFIX: &str = "raft-rocks-";
/// The number of hexadecimal digits in the random id of a WAL directory.
const ID_DIGITS: usize = 32;

/// Returns the directory of the store's WALs.
///
/// # Errors
/// - [`Reason::WalDirMissing`]: the recorded directory does not exist.
/// - [`Reason::InvalidArgument`]: this store is a copy, and the WALs belong to the original.
/// - [`Reason::Corruption`], [`Reason::Io`]: `wal-dir` or `owner` is invalid or unreadable.
pub(crate) fn find(dir: &Path) -> Result<PathBuf> {
    let Some(path) = recorded_path(dir)? else {
        return Ok(dir.join(DATABASE_DIR));
    };

    if !is_dir(&path)? {
        return Err(Error(Reason::WalDirMissing { path }));
    }
    Owner::of(dir)?.check(&path)?;
    Ok(path)
}

/// Locks the WAL directory if it is outside of the store's directory, and otherwise returns `None`.
///
/// The store's lock does not protect such WALs: a copy of the store has another lock file, but
/// names the same WAL directory.
///
/// # Errors
/// [`Reason::Locked`], [`Reason::Io`].
pub(crate) fn lock(dir: &Path, wal_dir: &Path) -> Result<Option<Lock>> {
    if wal_dir == dir.join(DATABASE_DIR) {
        return Ok(None);
    }
    Lock::directory(wal_dir).map(Some)
}

/// Returns the recorded WAL directory, or `None` if the WALs are in the directory of the database.
/// Does not check that the recorded directory exists.
///
/// # Errors
/// [`Reason::Corruption`]: the file `wal-dir` does not contain a valid path. [`Reason::Io`].
pub(crate) fn recorded_path(dir: &Path) -> Result<Option<PathBuf>> {
    let file = dir.join(FILE);
    let expected = "the directory of the WALs";
    let Some(text) = read_with_checksum(&file, expected)? else {
        return Ok(None);
    };

    let path = PathBuf::from(OsStr::from_bytes(&text));
    let name = path.file_name().and_then(OsStr::to_str);
    let id = name.and_then(|name| name.strip_prefix(PREFIX));
    let is_id = |id: &str| id.len() == ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !path.is_absolute() || !id.is_some_and(is_id) {
        return Err(corrupt(&file, expected, &text));
    }

    Ok(Some(path))
}

/// Returns whether the store already has outside WALs in `wanted`, which may be either the store's
/// subdirectory or the parent of that subdirectory.
pub(crate) fn is_in_use(dir: &Path, wanted: &Path) -> Result<bool> {
    let Some(path) = recorded_path(dir)? else {
        return Ok(false);
    };

    // The subdirectory's random name identifies it even under another mount point (invariant 2).
    let name = path.file_name().unwrap_or_default();
    Ok(wanted.join(name).is_dir() || canonical(wanted).is_ok_and(|wanted| wanted.ends_with(name)))
}

/// Returns the directory of the WALs like [`find`], but also finds it after a change of the mount
/// point: if the recorded directory is missing, looks for its name in `wanted`. Writes nothing.
///
/// # Errors
/// [`Reason::InvalidArgument`]: the WALs are outside, but `wanted` is `None`. Otherwise as
/// [`find`].
pub(crate) fn locate(dir: &Path, wanted: Option<&Path>) -> Result<PathBuf> {
    if let Some(recorded_dir) = recorded_path(dir)? {
        let wanted = wanted.ok_or_else(|| missing_option_error(dir, &recorded_dir))?;
        let remounted_dir = wanted.join(recorded_dir.file_name().unwrap_or_default());
        if !is_dir(&recorded_dir)? && is_dir(&remounted_dir)? {
            Owner::of(dir)?.check(&remounted_dir)?;
            return canonical(&remounted_dir);
        }
    }

    find(dir)
}

/// Returns the directory that the WALs have to use from now on, or `None` if they are in `wanted`
/// already.
///
/// Also creates `wanted`, and updates the files `owner` and `wal-dir` if the path of the store or
/// of its WALs has changed. `wal_dir` is the result of [`locate`], and the caller has locked it.
///
/// # Errors
/// As [`find`].
pub(crate) fn destination(dir: &Path, wal_dir: &Path, wanted: &Path) -> Result<Option<PathBuf>> {
    let recorded_dir = recorded_path(dir)?;
    if let Some(recorded_dir) = &recorded_dir {
        Owner::of(dir)?.claim(wal_dir)?;
        if recorded_dir != wal_dir {
            // `locate` found the WALs in `wanted`, under a new mount point.
            record_wal_dir(dir, wal_dir)?;
            return Ok(None);
        }
    }

    make_dir(wanted)?;
    let wanted = canonical(wanted)?;

    let is_in_place = match recorded_dir {
        Some(recorded_dir) => {
            // Resolve the path again, because a part of it may have become a symbolic link.
            let current_dir = canonical(&recorded_dir)?;
            // The options usually name the parent, but may name the store's subdirectory itself.
            current_dir.parent() == Some(&wanted) || wanted.starts_with(current_dir)
        }
        None => is_database(dir, &wanted)?,
    };
    if is_in_place {
        Ok(None)
    } else {
        Ok(Some(wanted))
    }
}

/// Makes the store use WALs in `to`, the result of [`destination`], and deletes the old WALs. The
/// store must be closed, and its WALs must hold no writes.
///
/// # Errors
/// [`Reason::Io`], [`Reason::RandomSource`]. After an error, the store uses either the old
/// directory or the new one.
pub(crate) fn change(dir: &Path, to: &Path) -> Result<()> {
    let old_wal_dir = recorded_path(dir)?;
    let database = dir.join(DATABASE_DIR);

    if is_database(dir, to)? {
        // An earlier change away from this directory may have been interrupted before it deleted
        // its old WALs. Delete them before the store uses the directory again.
        remove_wals(&database)?;
        remove_file(&dir.join(FILE))?;
        sync_dir(dir)?;
    } else {
        let wal_dir = create_subdirectory(dir, to)?;
        record_wal_dir(dir, &wal_dir)?;
    }

    match old_wal_dir {
        Some(old_wal_dir) => remove_dir(&old_wal_dir),
        None => remove_wals(&database),
    }
}

/// Creates a WAL directory with a random name in `parent`, and makes the store its owner.
fn create_subdirectory(dir: &Path, parent: &Path) -> Result<PathBuf> {
    let id = u128::from_be_bytes(random_id()?);
    let wal_dir = parent.join(format!("{PREFIX}{id:0ID_DIGITS$x}"));

    // Only this user gets access. The mode of the store's directory does not protect outside WALs.
    fs::DirBuilder::new()
        .mode(0o700)
        .create(&wal_dir)
        .map_err(|e| Error::io("create", &wal_dir, e))?;
    sync_dir(parent)?;

    let owner = Owner::of(dir)?;
    if fs::metadata(parent).is_ok_and(|metadata| metadata.dev() == owner.device) {
        log::warn!(
            "{} is on the file system of the store; check that its device is mounted",
            parent.display()
        );
    }
    owner.write(&wal_dir)?;
    Ok(wal_dir)
}

/// The identity of a store. A store keeps its identity when it is renamed, but a copy has another.
struct Owner {
    /// The inode of the database directory.
    inode: u64,
    /// The creation time of that directory since 1970, or 0 if its file system records none.
    creation_nanos: u64,
    /// The device of the database directory. It tells the store from its image in a snapshot of the
    /// file system, which has the same id. It is not stored, because it can change at a reboot.
    device: u64,
    /// The canonical path of the store's directory.
    path: PathBuf,
}

impl Owner {
    /// Returns the identity of the store in `dir`. A missing database is reported as corruption.
    fn of(dir: &Path) -> Result<Owner> {
        let database = dir.join(DATABASE_DIR);
        let metadata = fs::metadata(&database).map_err(|e| match e.kind() {
            ErrorKind::NotFound => corrupt(&database, "the database of the WALs", b""),
            _ => Error::io("find", &database, e),
        })?;

        Ok(Owner {
            inode: metadata.ino(),
            creation_nanos: creation_nanos(&metadata).unwrap_or(0),
            device: metadata.dev(),
            path: canonical(dir)?,
        })
    }

    /// Returns the id in the file `owner`, which consists of the inode and the creation time.
    fn id(&self) -> String {
        format!("{} {}", self.inode, self.creation_nanos)
    }

    /// Returns whether `recorded_id` can be a former id of this store.
    ///
    /// An overlay with `xino=off` gives its directories other inodes at each mount, so the creation
    /// time suffices where it is known. That is safe only on Linux, whose copies cannot keep it.
    fn has_id(&self, recorded_id: &[u8]) -> bool {
        if cfg!(target_os = "linux") && self.creation_nanos != 0 {
            return recorded_id.ends_with(format!(" {}", self.creation_nanos).as_bytes());
        }
        recorded_id == self.id().as_bytes()
    }

    /// Writes the file `owner`: a line with the id, and then the path.
    fn write(&self, wal_dir: &Path) -> Result<()> {
        let id = self.id();
        let text = [id.as_bytes(), b"\n", self.path.as_os_str().as_bytes()].concat();
        write_with_checksum(&wal_dir.join(OWNER_FILE), &text)
    }

    /// Checks that the WALs belong to no other store. Then writes the file `owner` if it is missing
    /// or has an outdated path.
    fn claim(&self, wal_dir: &Path) -> Result<()> {
        let recorded_store_path = self.check(wal_dir)?;
        if recorded_store_path.as_ref() == Some(&self.path) {
            return Ok(());
        }
        self.write(wal_dir)
    }

    /// Checks that the WALs belong to no other store, and returns the recorded path of the store.
    ///
    /// Returns `None` if there is no file `owner`. The operator can delete that file to give the
    /// WALs to another store.
    fn check(&self, wal_dir: &Path) -> Result<Option<PathBuf>> {
        let file = wal_dir.join(OWNER_FILE);
        let expected = "the store of these WALs; delete the file if no other store uses them";
        let Some(text) = read_with_checksum(&file, expected)? else {
            return Ok(None);
        };

        let mut lines = text.splitn(2, |byte| *byte == b'\n');
        let recorded_id = lines.next().unwrap_or_default();
        let Some(path) = lines.next() else {
            return Err(corrupt(&file, expected, &text));
        };
        let path = PathBuf::from(OsStr::from_bytes(path));

        // A matching id is not enough, because a snapshot of the file system keeps the id. If the
        // recorded path leads to another directory with this id, that store is the original.
        let is_original = |other: Owner| {
            other.has_id(recorded_id) && (other.device, other.inode) != (self.device, self.inode)
        };
        if self.has_id(recorded_id) && !Owner::of(&path).is_ok_and(is_original) {
            return Ok(Some(path));
        }
        Err(self.refusal(wal_dir, &path))
    }

    /// Returns the error for WALs that belong to another store, whose path was `recorded_path`.
    fn refusal(&self, wal_dir: &Path, recorded_path: &Path) -> Error {
        let cause = if recorded_path == self.path {
            "whose directory had another identity: a copy has replaced it, or its file system \
             keeps no identities between mounts, as an overlay with xino=off may; keep the store \
             on a volume that does"
        } else {
            "and this is a copy; copy stores with raft-rocks-ctl"
        };

        let reason = format!(
            "the WALs in {} belong to the store in {}, {cause}, or delete {} if no other store \
             uses these WALs",
            wal_dir.display(),
            recorded_path.display(),
            wal_dir.join(OWNER_FILE).display()
        );
        Error::invalid("wal_dir", reason)
    }
}

/// Returns the corruption error for a `file` that contains `found` instead of what was `expected`.
fn corrupt(file: &Path, expected: &str, found: &[u8]) -> Error {
    let key = file.display().to_string();
    let found = format!("{:?}", String::from_utf8_lossy(found));
    Error::corruption(CorruptionKind::Database, key, expected, found)
}

/// Returns the error for an open without the option `wal_dir`, when the store has outside WALs in
/// `path`.
fn missing_option_error(dir: &Path, path: &Path) -> Error {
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

/// Replaces the file `wal-dir`, which makes the store use the WALs in `wal_dir` (invariant 1).
fn record_wal_dir(dir: &Path, wal_dir: &Path) -> Result<()> {
    write_with_checksum(&dir.join(FILE), wal_dir.as_os_str().as_bytes())
}

/// Returns the line with the CRC-32C of `text` that ends a file. Its length is constant.
fn checksum_line(text: &[u8]) -> Vec<u8> {
    format!("\n{:08x}\n", crc32c::crc32c(text)).into_bytes()
}

/// Replaces a file atomically and durably with `text` and its checksum.
fn write_with_checksum(file: &Path, text: &[u8]) -> Result<()> {
    write_whole(file, ".tmp", &[text, &checksum_line(text)].concat())
}

/// Verifies a file of [`write_with_checksum`] and returns its text, or `None` if the file does not
/// exist. `expected` describes the content in the error for a wrong checksum.
fn read_with_checksum(file: &Path, expected: &str) -> Result<Option<Vec<u8>>> {
    let bytes = match fs::read(file) {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|e| Error::io("read", file, e))?,
    };

    let checksum_line_len = checksum_line(b"").len();
    let text_len = bytes.len().saturating_sub(checksum_line_len);
    let (text, checksum) = bytes.split_at(text_len);
    if checksum != checksum_line(text) {
        return Err(corrupt(file, expected, &bytes));
    }
    Ok(Some(text.to_vec()))
}

/// Durably deletes the WALs in a directory. RocksDB gives them the extension `log`.
fn remove_wals(path: &Path) -> Result<()> {
    for file in list_if_present(path)? {
        if file.extension().is_some_and(|extension| extension == "log") {
            remove_file(&file)?;
        }
    }
    sync_dir(path)
}

/// Returns whether `path`, which is canonical, is the directory of the store's database.
fn is_database(dir: &Path, path: &Path) -> Result<bool> {
    let database = dir.join(DATABASE_DIR);
    Ok(is_dir(&database)? && canonical(&database)? == *path)
}

/// Returns whether `path` is a directory. Unlike [`Path::is_dir`], reports I/O errors.
fn is_dir(path: &Path) -> Result<bool> {
    match fs::metadata(path) {
        Ok(metadata) => Ok(metadata.is_dir()),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(false),
        Err(e) => Err(Error::io("find", path, e)),
    }
}
