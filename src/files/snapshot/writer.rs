//! Writes snapshot files and stages them until a batch installs them.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use raft::eraftpb;

use super::{
    CHUNK_BYTES, FINAL_SUFFIX, SnapshotDir, SnapshotId, SnapshotReference, TMP_SUFFIX, chunk_crc,
    encode_end, encode_header, reference_of,
};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};
use crate::files::fs::sync_dir;
use crate::files::incremental::IncrementalFile;
use crate::format::record;

/// Writes a snapshot's data to a file. Pass the data through [`io::Write`], and then call
/// [`finish`](SnapshotWriter::finish). Dropping an unfinished writer deletes the file.
///
/// To avoid delaying appends, the writer syncs after each 4 MiB, and pauses while the stores of
/// this process sync their WALs. The pauses can halve its speed.
///
/// A write that would take the space of the log fails with [`io::ErrorKind::StorageFull`]. After
/// any failed write, the data is deleted and all further calls fail.
#[derive(Debug)]
pub struct SnapshotWriter {
    dir: SnapshotDir,
    id: SnapshotId,
    conf_state: record::ConfState,
    out: BufWriter<IncrementalFile>,
    name: String,
    chunk: Vec<u8>,
    chunks: u64,
    header_crc: u32,
    data_bytes: u64,
    data_crc: u32,
    finished: bool,
    /// The kind of the first failed write.
    failed: Option<io::ErrorKind>,
}

impl SnapshotWriter {
    pub(crate) fn create(
        dir: &SnapshotDir,
        id: SnapshotId,
        conf_state: record::ConfState,
    ) -> Result<Self> {
        let (out, name) = dir.create(id)?;
        let header = encode_header(id);
        let mut writer = SnapshotWriter {
            dir: dir.clone(),
            id,
            conf_state,
            out,
            name,
            chunk: Vec::with_capacity(CHUNK_BYTES),
            chunks: 0,
            header_crc: crc32c::crc32c(&header),
            data_bytes: 0,
            data_crc: 0,
            finished: false,
            failed: None,
        };
        let written = writer.out.write_all(&header);
        written.map_err(|e| Error::io("write", &writer.tmp_path(), e))?;
        Ok(writer)
    }

    fn tmp_path(&self) -> PathBuf {
        self.dir.path.join(format!("{}{TMP_SUFFIX}", self.name))
    }

    /// Writes all of `data`.
    pub(crate) fn add(&mut self, data: &[u8]) -> Result<()> {
        let added = self.write_all(data);
        added.map_err(|e| Error::io("write", &self.tmp_path(), e))
    }

    fn put_chunk(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let crc = chunk_crc(self.header_crc, self.chunks, &self.chunk);
        self.put_chunk_header(self.chunk.len(), crc)?;
        let len = self.chunk.len() as u64;
        self.dir
            .space
            .admit(len, &mut || self.out.write_all(&self.chunk))?;
        self.data_bytes += len;
        self.set_size(TMP_SUFFIX);
        self.data_crc = crc32c::crc32c_append(self.data_crc, &self.chunk);
        self.chunks += 1;
        self.chunk.clear();
        Ok(())
    }

    fn set_size(&self, suffix: &str) {
        let name = format!("{}{suffix}", self.name);
        self.dir
            .files
            .set_size(self.id.group, name, self.data_bytes);
    }

    fn put_chunk_header(&mut self, len: usize, crc: u32) -> io::Result<()> {
        let len = u32::try_from(len).map_err(io::Error::other)?;
        self.out.write_all(&len.to_be_bytes())?;
        self.out.write_all(&crc.to_be_bytes())
    }

    /// Runs a write, unless an earlier one failed.
    fn unless_failed(&mut self, write: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        if let Some(kind) = self.failed {
            return Err(io::Error::new(
                kind,
                "an earlier write failed; begin a new snapshot",
            ));
        }
        write(self).inspect_err(|error| {
            // The log needs the space now, and the caller may keep this writer.
            self.out.get_ref().clear();
            (self.failed, self.data_bytes) = (Some(error.kind()), 0);
            self.set_size(TMP_SUFFIX);
        })
    }

    fn put_end(&mut self) -> io::Result<()> {
        self.put_chunk()?;
        let end = encode_end(self.data_bytes, self.data_crc);
        self.put_chunk_header(0, chunk_crc(self.header_crc, self.chunks, &end))?;
        self.out.write_all(&end)?;
        self.out.flush()?;
        self.out.get_ref().sync_all()
    }

    /// Syncs the file and renames it to its final name.
    ///
    /// # Errors
    /// [`ErrorKind::StorageFull`], [`ErrorKind::Io`], or [`ErrorKind::OutOfDate`] if the group was
    /// destroyed: the file is deleted.
    pub fn finish(mut self) -> Result<StagedSnapshot> {
        let tmp = self.tmp_path();
        self.unless_failed(Self::put_end)
            .map_err(|e| Error::io("write", &tmp, e))?;
        let name = format!("{}{FINAL_SUFFIX}", self.name);
        fs::rename(&tmp, self.dir.path.join(&name)).map_err(|e| {
            if self
                .dir
                .knows(self.id.group, &format!("{}{TMP_SUFFIX}", self.name))
            {
                return Error::io("rename", &tmp, e);
            }
            Error(Reason::GroupDestroyed {
                group: self.id.group,
            })
        })?;
        self.finished = true;
        self.set_size(FINAL_SUFFIX);
        let staged = StagedSnapshot {
            dir: self.dir.clone(),
            id: self.id,
            conf_state: std::mem::take(&mut self.conf_state),
            file: record::SnapshotFile {
                name,
                data_bytes: self.data_bytes,
                data_crc: self.data_crc,
            },
            keep: false,
        };
        sync_dir(&self.dir.path)?;
        Ok(staged)
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let taken = data.get(..CHUNK_BYTES - self.chunk.len()).unwrap_or(data);
        self.chunk.extend_from_slice(taken);
        if self.chunk.len() == CHUNK_BYTES {
            self.unless_failed(Self::put_chunk)?;
        }
        Ok(taken.len())
    }

    /// Passes complete chunks to the operating system. Only [`finish`](SnapshotWriter::finish)
    /// makes them durable.
    fn flush(&mut self) -> io::Result<()> {
        self.unless_failed(|writer| writer.out.flush())
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        self.dir.forget(&format!("{}{TMP_SUFFIX}", self.name));
        if !self.finished {
            self.dir.forget(&format!("{}{FINAL_SUFFIX}", self.name));
            self.dir.space.delete(&self.tmp_path());
        }
    }
}

/// A complete and durable snapshot file that is not installed yet. Dropping it deletes the file.
#[derive(Debug)]
pub struct StagedSnapshot {
    dir: SnapshotDir,
    id: SnapshotId,
    conf_state: record::ConfState,
    file: record::SnapshotFile,
    keep: bool,
}

impl StagedSnapshot {
    /// Returns the snapshot's index.
    pub fn index(&self) -> u64 {
        self.id.index
    }

    /// Returns the term at that index.
    pub fn term(&self) -> u64 {
        self.id.term
    }

    /// Returns the configuration at that index.
    pub fn conf_state(&self) -> eraftpb::ConfState {
        (&self.conf_state).into()
    }

    /// Returns the reference that raft sends to other nodes.
    pub fn reference(&self) -> SnapshotReference {
        reference_of(&self.record())
    }

    /// Returns an error if the file was deleted.
    pub(crate) fn check_present(&self) -> Result<()> {
        let path = self.dir.file_path(&self.file);
        match fs::metadata(&path) {
            Ok(_) => Ok(()),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Err(Error(Reason::GroupDestroyed {
                group: self.id.group,
            })),
            Err(e) => Err(Error::io("find", &path, e)),
        }
    }

    pub(crate) fn check_owner(&self, dir: &SnapshotDir, group: u64) -> Result<()> {
        if self.dir.path == dir.path && self.id.group == group {
            Ok(())
        } else {
            Err(self.mismatch())
        }
    }

    /// Returns the error for a batch that installs another snapshot.
    pub(crate) fn mismatch(&self) -> Error {
        let SnapshotId { group, index, .. } = self.id;
        Error(Reason::StagedSnapshotMismatch { group, index })
    }

    pub(crate) fn record(&self) -> record::SnapshotRecord {
        record::SnapshotRecord {
            index: self.id.index,
            term: self.id.term,
            conf_state: self.conf_state.clone(),
            data: Vec::new(),
            file: Some(self.file.clone()),
        }
    }

    /// Keeps the file. Call it before the write that installs the snapshot: even after a failed
    /// write the stored record may name the file.
    pub(crate) fn keep(mut self) {
        self.keep = true;
    }
}

impl Drop for StagedSnapshot {
    fn drop(&mut self) {
        if !self.keep {
            self.dir.discard(&self.file);
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    const ID: SnapshotId = SnapshotId {
        group: 3,
        index: 40,
        term: 5,
    };

    fn writer(dir: &SnapshotDir) -> SnapshotWriter {
        SnapshotWriter::create(dir, ID, record::ConfState::default()).unwrap()
    }

    pub(in crate::files::snapshot) fn staged(dir: &SnapshotDir, data: &[u8]) -> StagedSnapshot {
        let mut writer = writer(dir);
        writer.write_all(data).unwrap();
        writer.finish().unwrap()
    }

    pub(in crate::files::snapshot) fn temp() -> (tempfile::TempDir, SnapshotDir) {
        let temp = tempfile::tempdir().unwrap();
        let dir = SnapshotDir::open(&temp.path().join("snapshots")).unwrap();
        (temp, dir)
    }

    pub(in crate::files::snapshot) fn noise(len: usize) -> Vec<u8> {
        let mut noise = vec![0; len];
        fastrand::Rng::with_seed(len as u64).fill(&mut noise);
        noise
    }

    /// After a partial write, further data would land at the wrong position.
    #[test]
    fn writer_stays_failed_after_failed_write() {
        let (_temp, dir) = temp();
        let mut writer = writer(&dir);
        // Writing to a file that was opened for reading fails, like a full disk.
        let read_only = IncrementalFile::new(fs::File::open(writer.tmp_path()).unwrap());
        let good = std::mem::replace(&mut writer.out, BufWriter::with_capacity(0, read_only));
        assert!(writer.write_all(&noise(2 * CHUNK_BYTES)).is_err());
        writer.out = good;
        assert!(writer.write(&noise(CHUNK_BYTES)).is_err());
        assert!(writer.finish().is_err());
        assert_eq!(fs::read_dir(&dir.path).unwrap().count(), 1, "the lock");
    }

    #[test]
    fn finish_tells_a_destroyed_group_from_a_lost_file() {
        use crate::error::ErrorKind;
        let (_temp, dir) = temp();
        let [lost, destroyed] = [writer(&dir), writer(&dir)];
        fs::remove_file(lost.tmp_path()).unwrap();
        assert_eq!(lost.finish().unwrap_err().kind(), ErrorKind::Io);
        dir.remove_of_group(ID.group, None);
        assert_eq!(destroyed.finish().unwrap_err().kind(), ErrorKind::OutOfDate);
    }

    #[test]
    fn drop_deletes_unfinished_and_staged_files() {
        let (_temp, dir) = temp();
        writer(&dir).write_all(b"unfinished").unwrap();
        drop(staged(&dir, b"finished, not installed"));
        assert_eq!(fs::read_dir(&dir.path).unwrap().count(), 1, "the lock");
    }
}
