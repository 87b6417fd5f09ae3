//! Snapshot files: their format, their directory, and references to their data.
//!
//! ```text
//! header      "RRSNAP" 0x00 0x01 | group: 8 | index: 8 | term: 8 | CRC-32C of these 32: 4
//! chunk       length: 4 (1 to 1 MiB) | CRC-32C: 4 | data
//! ...
//! end         length: 4 (0)          | CRC-32C: 4 | data bytes: 8 | CRC-32C of the data: 4
//! ```
//!
//! Invariants:
//! 1. A file ends in `.tmp` until all its bytes are synced. The directory is synced after the
//!    rename, before a record names the file.
//! 2. A chunk's checksum covers the header's checksum and the chunk's number, so that a chunk of
//!    another file or position is refused.
//! 3. A final name is never reused while a record may name it.
//! 4. A staged file that is not installed is deleted when it is dropped or, after a crash, when
//!    its group is opened: no record names it.
//! 5. The names of all files are in memory, so that only the open of the store lists the directory.

pub(crate) mod reader;
pub(crate) mod writer;

use std::collections::BTreeMap;
use std::fmt;
use std::fs::OpenOptions;
use std::io::{self, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use prost::Message;

#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};
use crate::files::fs::{LOCK_FILE, Lock, canonical, create_empty, list, make_dir, remove_file};
use crate::files::incremental::IncrementalFile;
use crate::format::record;

const MAGIC: [u8; 8] = *b"RRSNAP\0\x01";
const HEADER_LEN: usize = 36;
const CHUNK_HEADER_LEN: usize = 8;
const CHUNK_BYTES: usize = 256 << 10;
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

/// The content of `Snapshot.data` under
/// [`SnapshotPayload::Reference`](crate::SnapshotPayload::Reference). The receiver fetches the data
/// from the sender and checks it against the reference.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SnapshotReference {
    /// The snapshot's index.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The term at that index.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The length of the data in bytes.
    #[prost(uint64, tag = "3")]
    pub data_bytes: u64,
    /// The CRC-32C of the data.
    #[prost(uint32, tag = "4")]
    pub data_crc: u32,
}

const REFERENCE_MAGIC: &[u8] = b"RRSREF\0\x01";

impl SnapshotReference {
    /// Encodes the reference for `Snapshot.data`.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = REFERENCE_MAGIC.to_vec();
        out.extend_from_slice(&self.encode_to_vec());
        out
    }

    /// Decodes the data of a received snapshot.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: `data` is no reference; the sender uses
    /// [`SnapshotPayload::Inline`](crate::SnapshotPayload::Inline).
    pub fn from_bytes(data: &[u8]) -> Result<Self> {
        data.strip_prefix(REFERENCE_MAGIC)
            .and_then(|rest| SnapshotReference::decode(rest).ok())
            .ok_or(Error(Reason::SnapshotPayloadMismatch))
    }
}

/// Returns the reference to a record's data.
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

/// The disk space of an open store, as its snapshot files use it.
pub(crate) trait SnapshotSpace: Send + Sync {
    /// Calls `write` if the store can spare `bytes` for it, and otherwise fails with `StorageFull`.
    fn admit(&self, bytes: u64, write: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()>;

    /// Deletes a file, and only logs a failure. Its space may return later.
    fn delete(&self, path: &Path);
}

impl fmt::Debug for dyn SnapshotSpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SnapshotSpace")
    }
}

/// The space of a closed store.
struct Unlimited;

impl SnapshotSpace for Unlimited {
    fn admit(&self, _: u64, write: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
        write()
    }

    fn delete(&self, path: &Path) {
        remove_or_warn(path);
    }
}

/// The sizes of the snapshot files by group and name. A file that is being written has both of its
/// names, and its size under the temporary one.
#[derive(Debug, Default)]
pub(crate) struct SnapshotFiles(Mutex<BTreeMap<(u64, String), u64>>);

impl SnapshotFiles {
    /// Returns the size of the largest current snapshot, and the total size of the newer files that
    /// will replace current ones. A group's current snapshot is its complete file with the lowest
    /// index.
    pub(crate) fn largest_and_new(&self) -> (u64, u64) {
        let (mut largest, mut new, mut last_group) = (0, 0, None);
        for ((group, name), &bytes) in self.0.lock().iter().filter(|(_, bytes)| **bytes > 0) {
            if name.ends_with(FINAL_SUFFIX) && last_group.replace(*group) != Some(*group) {
                largest = bytes.max(largest);
            } else {
                new += bytes;
            }
        }
        (largest, new)
    }

    fn set_size(&self, group: u64, name: String, bytes: u64) {
        self.0
            .lock()
            .entry((group, name))
            .and_modify(|size| *size = bytes);
    }
}

pub(crate) fn remove_or_warn(path: &Path) {
    if let Err(e) = remove_file(path) {
        log::warn!("{e}");
    }
}

/// The directory of a store's snapshot files. Opening a group deletes unknown files, so two stores
/// must not share the directory, and a staged file must not outlive its store: every handle keeps
/// the directory locked.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotDir {
    path: PathBuf,
    files: Arc<SnapshotFiles>,
    space: Arc<dyn SnapshotSpace>,
    retention: Arc<Mutex<Retention>>,
    /// `None` if no store is open on the directory.
    lock: Option<Arc<Lock>>,
}

#[derive(Debug, Default)]
struct Retention {
    holds: usize,
    /// Files to delete after the last hold.
    pending: Vec<PathBuf>,
}

/// Delays the deletion of files, so that a copy of the records still finds all their files.
pub(crate) struct Hold<'a>(&'a SnapshotDir);

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        let mut retention = self.0.retention.lock();
        retention.holds -= 1;
        if retention.holds == 0 {
            retention
                .pending
                .drain(..)
                .for_each(|path| self.0.space.delete(&path));
        }
    }
}

impl SnapshotDir {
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

    /// Makes later writes and deletions use the space of an open store.
    pub(crate) fn use_space(&mut self, space: Arc<dyn SnapshotSpace>) -> Arc<SnapshotFiles> {
        self.space = space;
        Arc::clone(&self.files)
    }

    /// Returns the lock; its strong count is the number of handles that keep the directory locked.
    pub(crate) fn lock_handle(&self) -> Weak<Lock> {
        self.lock.as_ref().map(Arc::downgrade).unwrap_or_default()
    }

    /// Keeps all present files until the hold is dropped.
    pub(crate) fn hold(&self) -> Hold<'_> {
        self.retention.lock().holds += 1;
        Hold(self)
    }

    /// Deletes a file, now or after the last hold. After a failure, which is logged, the next open
    /// finds the file again.
    fn remove(&self, name: &str) {
        self.forget(name);
        let path = self.path.join(name);
        let mut retention = self.retention.lock();
        if retention.holds == 0 {
            self.space.delete(&path);
        } else {
            retention.pending.push(path);
        }
    }

    fn knows(&self, group: u64, name: &str) -> bool {
        self.files.0.lock().contains_key(&(group, name.to_owned()))
    }

    fn forget(&self, name: &str) {
        if let Some(group) = group_of_file(name) {
            self.files.0.lock().remove(&(group, name.to_owned()));
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the file that makes an open verify the whole group. The file is among
    /// the snapshots because a store in a caller's database has no other directory. It is empty, so
    /// it needs no free block.
    fn corruption_mark(&self, group: u64) -> PathBuf {
        self.path.join(format!("{group:016x}.corrupt"))
    }

    pub(crate) fn mark_corrupt(&self, group: u64) {
        if self.corruption_mark(group).exists() {
            return;
        }
        if let Err(e) = create_empty(&self.corruption_mark(group)) {
            log::warn!("the next open will not know of the corruption in group {group}: {e}");
        }
    }

    pub(crate) fn is_marked_corrupt(&self, group: u64) -> bool {
        self.corruption_mark(group).try_exists().unwrap_or(true)
    }

    pub(crate) fn unmark_corrupt(&self, group: u64) {
        remove_or_warn(&self.corruption_mark(group));
    }

    pub(crate) fn file_path(&self, file: &record::SnapshotFile) -> PathBuf {
        self.path.join(&file.name)
    }

    /// Creates a file under a name that is new since the store was opened.
    fn create(&self, id: SnapshotId) -> Result<(BufWriter<IncrementalFile>, String)> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        loop {
            let SnapshotId { group, index, term } = id;
            let number = NEXT.fetch_add(1, Ordering::Relaxed);
            let name = format!("{group:016x}-{index:016x}-{term:016x}-{number:x}");
            if self.path.join(format!("{name}{FINAL_SUFFIX}")).exists() {
                continue;
            }
            let path = self.path.join(format!("{name}{TMP_SUFFIX}"));
            match OpenOptions::new().write(true).create_new(true).open(&path) {
                Ok(file) => {
                    let names =
                        [TMP_SUFFIX, FINAL_SUFFIX].map(|end| ((group, format!("{name}{end}")), 0));
                    self.files.0.lock().extend(names);
                    return Ok((
                        BufWriter::with_capacity(CHUNK_BYTES, IncrementalFile::new(file)),
                        name,
                    ));
                }
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(Error::io("create", &path, e)),
            }
        }
    }

    /// Lists the snapshot files, and deletes those for which `is_orphan` returns true, given group
    /// and name. Leaves other files alone.
    pub(crate) fn load(&self, is_orphan: impl Fn(u64, &str) -> bool) -> Result<()> {
        for path in list(&self.path)? {
            let name = path.file_name().and_then(|name| name.to_str());
            match name.and_then(group_of_file).zip(name) {
                Some((group, name)) if is_orphan(group, name) => self.remove_orphan(name),
                Some((group, name)) => {
                    let bytes = path.metadata().map_or(0, |file| file.len());
                    self.files.0.lock().insert((group, name.to_owned()), bytes);
                }
                None => {}
            }
        }
        Ok(())
    }

    /// Deletes the files of a group except `kept`, also staged and unfinished ones.
    pub(crate) fn remove_of_group(&self, group: u64, kept: Option<&record::SnapshotFile>) {
        let names = self.files.0.lock();
        let orphans: Vec<String> = names
            .range((group, String::new())..)
            .map_while(|((id, name), _)| (*id == group).then(|| name.clone()))
            .filter(|name| kept.is_none_or(|kept| kept.name != *name))
            .collect();
        drop(names);
        // The temporary name first: a writer may rename its file meanwhile.
        orphans
            .iter()
            .rev()
            .for_each(|name| self.remove_orphan(name));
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
    let mut parts = stem.split('-');
    let group = parts.next().filter(|hex| hex.len() == 16)?;
    let group = u64::from_str_radix(group, 16).ok()?;
    (parts.count() == 3).then_some(group)
}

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

fn chunk_crc(header_crc: u32, number: u64, data: &[u8]) -> u32 {
    let seeded = crc32c::crc32c_append(header_crc, &number.to_be_bytes());
    crc32c::crc32c_append(seeded, data)
}

/// Encodes the length and checksum of the data, as the end of a file states them.
fn encode_end(data_bytes: u64, data_crc: u32) -> Vec<u8> {
    [&data_bytes.to_be_bytes()[..], &data_crc.to_be_bytes()].concat()
}

#[cfg(test)]
mod tests {
    use super::writer::tests::{staged, temp};
    use super::*;

    #[test]
    fn remove_of_group_keeps_named_and_foreign_files() {
        let (_temp, dir) = temp();
        let staged_snapshot = staged(&dir, b"kept");
        let kept = staged_snapshot.record().file.unwrap();
        let orphan = staged(&dir, b"orphan");
        let orphan_path = dir.file_path(&orphan.record().file.unwrap());
        orphan.keep();
        let unfinished = dir.path.join(format!("{:016x}-1-1-9{TMP_SUFFIX}", 3));
        let foreign = dir.path.join("README.snap");
        std::fs::write(&unfinished, b"").unwrap();
        std::fs::write(&foreign, b"").unwrap();
        dir.load(|_, _| false).unwrap();
        dir.remove_of_group(3, Some(&kept));
        assert!(!orphan_path.exists() && !unfinished.exists());
        assert!(foreign.exists() && dir.file_path(&kept).exists());
        drop(staged_snapshot);
        assert!(dir.files.0.lock().is_empty());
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
