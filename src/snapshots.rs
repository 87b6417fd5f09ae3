//! Snapshot files: their format, their directory, and references to their data.
//!
//! ```text
//! header      "RRSNAP" 0x00 0x01 | group: 8 | index: 8 | term: 8 | CRC-32C of these 32: 4
//! chunk       length: 4 (1 to 1 MiB) | CRC-32C: 4 | data
//! ...
//! end         length: 4 (0)          | CRC-32C: 4 | data bytes: 8 | CRC-32C of the data: 4
//! ```
//!
//! # Life of a file
//!
//! 1. A [`SnapshotWriter`](writer::SnapshotWriter) writes the data to the file
//!    `<group>-<index>-<term>-<number>.snap.tmp`. The numbers are hexadecimal.
//! 2. The writer syncs the file and gives it its *final* name, without `.tmp`. The snapshot is now
//!    *staged*.
//! 3. A write to the database *installs* the snapshot: the group's snapshot record names the file.
//! 4. The file is deleted once the durable record no longer names it. A [`Hold`] delays the
//!    deletion during a backup.
//!
//! A crash between these steps leaves an *orphan*, a file that no record names.
//!
//! Invariants:
//! 1. A file ends in `.tmp` until all its bytes are synced. The directory is synced after the
//!    rename, before a record names the file.
//! 2. A chunk's checksum covers the header's checksum and the chunk's number, so that a chunk of
//!    another file or position is refused.
//! 3. A final name is never reused while a record may name it.
//! 4. A staged file that is never installed is deleted when its handle is dropped. After a crash,
//!    it is deleted as an orphan when its group is opened.
//! 5. The names of all files are in memory, so that only the open of the store lists the directory.

pub(crate) mod reader;
pub(crate) mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{FairMutex, Mutex};
use prost::Message;

#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::files::changes::{create_empty, make_dir};
use crate::files::incremental::IncrementalFile;
use crate::files::listing::{canonical, list};
use crate::files::lock::Lock;
use crate::files::paths::LOCK_FILE;
use crate::format::record;

const MAGIC: [u8; 8] = *b"RRSNAP\0\x01";
const HEADER_LEN: usize = 36;
const CHUNK_HEADER_LEN: usize = 8;
/// The length of the result of [`encode_end`].
const END_LEN: usize = 12;
/// The length of the data in each chunk that the writer produces, except the last. Seeks depend
/// on it, so it is a part of the format.
const CHUNK_BYTES: usize = 256 << 10;
/// The length of the data in the longest chunk that a reader accepts.
const CHUNK_BYTES_MAX: usize = 1 << 20;
const FINAL_SUFFIX: &str = ".snap";
const TMP_SUFFIX: &str = ".snap.tmp";

/// The group, index and term of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SnapshotId {
    pub group: u64,
    pub index: u64,
    pub term: u64,
}

/// The content of `Snapshot.data` if the sender uses
/// [references](crate::RaftMachineStorage::with_snapshot_references). The receiver fetches the data
/// from the sender and checks it against the reference.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotReference {
    /// The snapshot's index.
    pub index: u64,
    /// The term at that index.
    pub term: u64,
    /// The length of the data in bytes.
    pub data_bytes: u64,
    /// The CRC-32C of the data.
    pub data_crc: u32,
}

/// The encoding of a [`SnapshotReference`]. A separate type keeps prost out of the public API.
#[derive(Message)]
struct ReferenceMessage {
    #[prost(uint64, tag = "1")]
    index: u64,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    data_bytes: u64,
    #[prost(uint32, tag = "4")]
    data_crc: u32,
}

const REFERENCE_MAGIC: &[u8] = b"RRSREF\0\x01";

impl SnapshotReference {
    /// Encodes the reference for `Snapshot.data`.
    pub fn to_bytes(&self) -> Vec<u8> {
        let message = ReferenceMessage {
            index: self.index,
            term: self.term,
            data_bytes: self.data_bytes,
            data_crc: self.data_crc,
        };
        [REFERENCE_MAGIC, &message.encode_to_vec()].concat()
    }

    /// Decodes the data of a received snapshot.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: `data` is not a reference, because the sender has put the
    /// snapshot's data itself into the message.
    pub fn from_bytes(data: &[u8]) -> Result<Self> {
        SnapshotReference::decode(data).ok_or_else(|| {
            let reason = "its data is not a reference; store it without a staged file, or call \
                          with_snapshot_references on the sender";
            Error::invalid("snapshot", reason)
        })
    }

    /// Returns the reference in the data of a snapshot, or `None` if it is other data.
    pub(crate) fn decode(data: &[u8]) -> Option<Self> {
        let encoded = data.strip_prefix(REFERENCE_MAGIC)?;
        let message = ReferenceMessage::decode(encoded).ok()?;

        Some(SnapshotReference {
            index: message.index,
            term: message.term,
            data_bytes: message.data_bytes,
            data_crc: message.data_crc,
        })
    }
}

/// Returns the index and term of a snapshot record, with the length and checksum of its data.
pub(crate) fn reference_of(record: &record::SnapshotRecord) -> SnapshotReference {
    let (data_bytes, data_crc) = match &record.file {
        Some(file) => (file.data_bytes, file.data_crc),
        None => (record.data.len() as u64, crc32c::crc32c(&record.data)),
    };
    SnapshotReference {
        index: record.index,
        term: record.term,
        data_bytes,
        data_crc,
    }
}

/// The store's accounting of disk space, through which snapshot files are written and deleted.
pub(crate) trait SnapshotSpace: Send + Sync {
    /// Calls `write` if the store can spare `bytes` for it, and otherwise fails with `StorageFull`.
    fn admit(&self, bytes: u64, write: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()>;

    /// Deletes a file, and only logs a failure. The disk space may become free only later.
    fn delete(&self, path: &Path);
}

impl fmt::Debug for dyn SnapshotSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SnapshotSpace")
    }
}

/// The [`SnapshotSpace`] of a closed store, which admits every write and deletes files at once.
struct Unlimited;

impl SnapshotSpace for Unlimited {
    fn admit(&self, _: u64, write: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        write()
    }

    fn delete(&self, path: &Path) {
        remove_or_warn(path);
    }
}

/// The sizes of the snapshot files in bytes, by group and name.
///
/// A file that is being written is listed twice: under its temporary name with its size so far, and
/// under its final name with size 0. [`SnapshotDir::remove_group_files_except`] thus finds the file
/// both before and after its rename.
#[derive(Debug, Default)]
pub(crate) struct SnapshotFiles {
    sizes: Mutex<BTreeMap<(u64, String), u64>>,
    /// The groups whose snapshots only copy rows of the store. Such a file is deleted before the
    /// next one is written. It fits in the space that the store keeps free for a compaction of
    /// those rows, so no space is kept for its successor.
    redundant_groups: Mutex<BTreeSet<u64>>,
}

/// The sizes of snapshot files that decide how much disk space the store keeps free.
pub(crate) struct SnapshotUsage {
    /// The size of the largest current snapshot of any group.
    pub largest_current_bytes: u64,
    /// The total size of all other files, which are usually about to replace current snapshots.
    pub new_bytes: u64,
}

impl SnapshotFiles {
    /// Returns the sizes of the current snapshots and of the new ones.
    ///
    /// A group's *current* snapshot is its complete file with the lowest index. All files of a
    /// group in `redundant_groups` count as new.
    pub(crate) fn usage(&self) -> SnapshotUsage {
        let mut largest_current = 0;
        let mut new_bytes = 0;
        let mut group_of_last_current = None;
        let redundant_groups = self.redundant_groups.lock();

        // The map is sorted by group and name, and the names of a group sort by index. The first
        // complete file of each group is therefore its current snapshot.
        for ((group, name), &bytes) in self.sizes.lock().iter() {
            // An unfinished file is also listed under its final name, with size 0. That entry must
            // not be taken for the current snapshot.
            if bytes == 0 {
                continue;
            }

            let is_current = name.ends_with(FINAL_SUFFIX) && group_of_last_current != Some(*group);
            if is_current && !redundant_groups.contains(group) {
                group_of_last_current = Some(*group);
                largest_current = largest_current.max(bytes);
            } else {
                new_bytes += bytes;
            }
        }

        SnapshotUsage {
            largest_current_bytes: largest_current,
            new_bytes,
        }
    }

    /// Updates the size of a listed file. A file that was deleted meanwhile is not listed again.
    fn set_size(&self, group: u64, name: String, bytes: u64) {
        self.sizes
            .lock()
            .entry((group, name))
            .and_modify(|size| *size = bytes);
    }
}

/// Deletes a file if it exists, and only logs a failure.
pub(crate) fn remove_or_warn(path: &Path) {
    match fs::remove_file(path) {
        Ok(()) => log_deletion(path),
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => log::warn!("{}", Error::io("remove", path, e)),
    }
}

/// Logs the deletion of a snapshot file. Ignores other files, such as corruption marks.
fn log_deletion(path: &Path) {
    let name = path.file_name().and_then(|name| name.to_str());
    if let Some(group) = name.and_then(group_of_file) {
        log::debug!(
            "group {group}: deleted the snapshot file {}",
            path.display()
        );
    }
}

/// A handle of the directory of a store's snapshot files.
///
/// Opening a group deletes the files that its record does not name. No other store may therefore
/// open the directory while this store, or one of its writers or staged snapshots, still exists.
/// Each of these has a clone of the handle, and every clone keeps the directory locked.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotDir {
    path: PathBuf,
    files: Arc<SnapshotFiles>,
    space: Arc<dyn SnapshotSpace>,
    retention: Arc<FairMutex<FileRetention>>,
    /// `None` if no store is open on the directory.
    lock: Option<Arc<Lock>>,
}

/// The deletions that wait for the end of all [`Hold`]s.
#[derive(Debug, Default)]
struct FileRetention {
    /// The number of existing holds.
    holds: usize,
    /// The files to delete when the last hold is dropped.
    pending_deletions: Vec<PathBuf>,
}

/// A guard that delays the deletion of snapshot files. A backup holds it so that the files named by
/// its copy of the records still exist when it copies them.
pub(crate) struct Hold<'a>(&'a SnapshotDir);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let dir = self.0;
        let mut retention = dir.retention.lock();
        retention.holds -= 1;

        if retention.holds == 0 {
            for path in retention.pending_deletions.drain(..) {
                dir.space.delete(&path);
            }
        }
    }
}

impl SnapshotDir {
    /// Creates the directory if necessary, and locks it. [`SnapshotDir::load`] lists its files.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        make_dir(path)?;
        let path = canonical(path)?;
        let lock = Lock::exclusive(&path.join(LOCK_FILE))?;

        Ok(SnapshotDir {
            lock: Some(Arc::new(lock)),
            ..SnapshotDir::unlocked(path)
        })
    }

    /// Returns the directory of a closed store; creates and locks nothing.
    pub(crate) fn unlocked(path: PathBuf) -> Self {
        SnapshotDir {
            path,
            files: Arc::default(),
            space: Arc::new(Unlimited),
            retention: Arc::default(),
            lock: None,
        }
    }

    /// Routes later writes and deletions through an open store's accounting of disk space. Returns
    /// the sizes of the files, which that accounting needs.
    pub(crate) fn use_space(&mut self, space: Arc<dyn SnapshotSpace>) -> Arc<SnapshotFiles> {
        self.space = space;
        Arc::clone(&self.files)
    }

    /// Declares whether the snapshots of a group are *redundant*: they only copy application data
    /// that is in the database. The store keeps no extra disk space free for the next snapshot of
    /// such a group.
    pub(crate) fn set_redundant(&self, group: u64, is_redundant: bool) {
        let mut groups = self.files.redundant_groups.lock();
        if is_redundant {
            groups.insert(group);
        } else {
            groups.remove(&group);
        }
    }

    /// Returns whether the snapshots of a group are [redundant](Self::set_redundant).
    pub(crate) fn is_redundant(&self, group: u64) -> bool {
        self.files.redundant_groups.lock().contains(&group)
    }

    /// Returns a weak reference to the directory's lock. Its strong count is the number of handles
    /// that keep the directory locked, which is 0 for an `unlocked` directory.
    pub(crate) fn lock_handle(&self) -> Weak<Lock> {
        self.lock.as_ref().map(Arc::downgrade).unwrap_or_default()
    }

    /// Keeps all present files until the hold is dropped.
    pub(crate) fn hold(&self) -> Hold<'_> {
        self.retention.lock().holds += 1;
        Hold(self)
    }

    /// Deletes a file now, or when the last hold is dropped. A failure is only logged, because the
    /// next open finds the file again as an orphan.
    fn remove(&self, name: &str) {
        self.forget(name);
        let path = self.path.join(name);

        let mut retention = self.retention.lock();
        if retention.holds == 0 {
            self.space.delete(&path);
        } else {
            retention.pending_deletions.push(path);
        }
    }

    /// Returns whether a file is in the list in memory.
    fn is_listed(&self, group: u64, name: &str) -> bool {
        self.files
            .sizes
            .lock()
            .contains_key(&(group, name.to_owned()))
    }

    /// Removes a file from the list in memory, but not from the disk.
    fn forget(&self, name: &str) {
        if let Some(group) = group_of_file(name) {
            self.files.sizes.lock().remove(&(group, name.to_owned()));
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the file that marks a group as corrupt. While the file exists, an open
    /// verifies the whole group.
    ///
    /// The file is among the snapshots because a store in a borrowed database has no other
    /// directory. It is empty, so that creating it needs no free block.
    fn corruption_mark(&self, group: u64) -> PathBuf {
        self.path.join(format!("{group:016x}.corrupt"))
    }

    /// Creates the group's [corruption mark](Self::corruption_mark), and only logs a failure.
    pub(crate) fn mark_corrupt(&self, group: u64) {
        if self.corruption_mark(group).exists() {
            return;
        }

        if let Err(e) = create_empty(&self.corruption_mark(group)) {
            log::warn!("the next open will not know of the corruption in group {group}: {e}");
        }
    }

    /// Returns whether the group has a corruption mark. If the lookup fails, assumes that it has.
    pub(crate) fn is_marked_corrupt(&self, group: u64) -> bool {
        self.corruption_mark(group).try_exists().unwrap_or(true)
    }

    /// Deletes the group's [corruption mark](Self::corruption_mark), and only logs a failure.
    pub(crate) fn unmark_corrupt(&self, group: u64) {
        remove_or_warn(&self.corruption_mark(group));
    }

    pub(crate) fn file_path(&self, file: &record::SnapshotFile) -> PathBuf {
        self.path.join(&file.name)
    }

    /// Creates a temporary file under an unused name. Returns its writer, and its name without the
    /// suffix.
    fn create(&self, id: SnapshotId) -> Result<(BufWriter<IncrementalFile>, String)> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        let SnapshotId { group, index, term } = id;

        // The numbers restart in each process, so skip those that files of an earlier one still
        // use.
        loop {
            let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
            let stem = format!("{group:016x}-{index:016x}-{term:016x}-{number:x}");
            let final_name = format!("{stem}{FINAL_SUFFIX}");
            if self.path.join(&final_name).exists() {
                continue;
            }

            let tmp_name = format!("{stem}{TMP_SUFFIX}");
            let path = self.path.join(&tmp_name);
            let file = match OpenOptions::new().write(true).create_new(true).open(&path) {
                Ok(file) => file,
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => continue,
                Err(e) => return Err(Error::io("create", &path, e)),
            };

            // List both names, so that the destruction of the group finds the file before and after
            // its rename.
            let mut sizes = self.files.sizes.lock();
            sizes.insert((group, tmp_name), 0);
            sizes.insert((group, final_name), 0);
            drop(sizes);

            let out = BufWriter::with_capacity(CHUNK_BYTES, IncrementalFile::new(file));
            return Ok((out, stem));
        }
    }

    /// Reads the names and sizes of the snapshot files into memory, and deletes each file for which
    /// `is_orphan(group, name)` returns true. Ignores files that are not named like snapshots.
    pub(crate) fn load(&self, is_orphan: impl Fn(u64, &str) -> bool) -> Result<()> {
        for path in list(&self.path)? {
            let Some(name) = path.file_name().and_then(|name| name.to_str()) else {
                continue;
            };
            let Some(group) = group_of_file(name) else {
                continue;
            };

            if is_orphan(group, name) {
                self.remove_orphan(name);
            } else {
                let bytes = path.metadata().map_or(0, |file| file.len());
                self.files
                    .sizes
                    .lock()
                    .insert((group, name.to_owned()), bytes);
            }
        }
        Ok(())
    }

    /// Deletes all files of a group except `kept_file`, including staged and unfinished ones.
    pub(crate) fn remove_group_files_except(
        &self,
        group: u64,
        kept_file: Option<&record::SnapshotFile>,
    ) {
        // The empty name sorts first, so the range begins at the group's first file.
        let sizes = self.files.sizes.lock();
        let orphans: Vec<String> = sizes
            .range((group, String::new())..)
            .take_while(|((file_group, _), _)| *file_group == group)
            .map(|((_, name), _)| name.clone())
            .filter(|name| kept_file.is_none_or(|file| file.name != *name))
            .collect();
        drop(sizes);

        // The reverse order deletes a file's temporary name before its final name. Otherwise a
        // writer could rename the file between the two deletions, and both would miss it.
        for name in orphans.iter().rev() {
            self.remove_orphan(name);
        }
    }

    fn remove_orphan(&self, name: &str) {
        let path = self.path.join(name);
        log::info!("deleting {}: no record names it", path.display());
        self.remove(name);
    }

    /// Deletes a file that the durable record no longer names.
    pub(crate) fn discard(&self, file: &record::SnapshotFile) {
        self.remove(&file.name);
    }
}

/// Returns whether `name` is the final name of a snapshot file.
pub(crate) fn is_final(name: &str) -> bool {
    name.ends_with(FINAL_SUFFIX) && group_of_file(name).is_some()
}

/// Returns the group of a snapshot file, `None` for names of other files.
fn group_of_file(name: &str) -> Option<u64> {
    let stem = name
        .strip_suffix(FINAL_SUFFIX)
        .or_else(|| name.strip_suffix(TMP_SUFFIX))?;

    // The group has 16 digits, and three parts follow it: index, term and number.
    let mut parts = stem.split('-');
    let group = parts.next().filter(|hex| hex.len() == 16)?;
    let group = u64::from_str_radix(group, 16).ok()?;
    (parts.count() == 3).then_some(group)
}

/// Returns the header with which the file of the snapshot `id` begins.
fn encode_header(id: SnapshotId) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    let (body, crc) = header.split_at_mut(HEADER_LEN - 4);
    let fields = [
        MAGIC,
        id.group.to_be_bytes(),
        id.index.to_be_bytes(),
        id.term.to_be_bytes(),
    ];
    body.copy_from_slice(fields.as_flattened());
    crc.copy_from_slice(&crc32c::crc32c(body).to_be_bytes());
    header
}

/// Returns the checksum of a chunk, bound to its file and its position in it (invariant 2).
fn chunk_crc(header_crc: u32, number: u64, data: &[u8]) -> u32 {
    let seed = crc32c::crc32c_append(header_crc, &number.to_be_bytes());
    crc32c::crc32c_append(seed, data)
}

/// Encodes the length and the checksum of all data, which are the last bytes of a file.
fn encode_end(data_bytes: u64, data_crc: u32) -> Vec<u8> {
    [&data_bytes.to_be_bytes()[..], &data_crc.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::writer::tests::{ID, staged, temp};
    use super::*;

    /// Of four files, the orphan and the unfinished snapshot are deleted. The file that the caller
    /// names and a file that is not a snapshot remain.
    #[test]
    fn removal_of_group_files_keeps_named_and_unrelated_files() {
        let (_temp, dir) = temp();
        let staged_snapshot = staged(&dir, b"kept");
        let kept = staged_snapshot.record().file.unwrap();

        // `keep` leaves the file on the disk, although no record names it.
        let orphan = staged(&dir, b"orphan");
        let orphan_path = dir.file_path(&orphan.record().file.unwrap());
        orphan.keep();

        let unfinished = dir
            .path
            .join(format!("{:016x}-1-1-9{TMP_SUFFIX}", ID.group));
        let unrelated = dir.path.join("README.snap");
        std::fs::write(&unfinished, b"").unwrap();
        std::fs::write(&unrelated, b"").unwrap();

        // List the files in memory, as an open does, but delete none of them yet.
        dir.load(|_, _| false).unwrap();
        dir.remove_group_files_except(ID.group, Some(&kept));

        assert!(!orphan_path.exists() && !unfinished.exists());
        assert!(unrelated.exists() && dir.file_path(&kept).exists());

        // Dropping the handle deletes the last snapshot file, so no name may remain in memory.
        drop(staged_snapshot);
        assert!(dir.files.sizes.lock().is_empty());
    }

    #[test]
    fn reference_round_trips_and_refuses_other_data() {
        let reference = SnapshotReference {
            index: 1,
            term: 2,
            data_bytes: 3,
            data_crc: 4,
        };

        assert_eq!(
            SnapshotReference::from_bytes(&reference.to_bytes()).unwrap(),
            reference
        );
        assert!(SnapshotReference::from_bytes(b"the state itself").is_err());
    }
}
