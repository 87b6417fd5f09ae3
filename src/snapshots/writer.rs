//! Writes snapshot files and stages them until a batch installs them.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;

use raft::eraftpb;

use super::reader::SnapshotReader;
use super::{
    CHUNK_BYTES, FINAL_SUFFIX, SnapshotDir, SnapshotId, SnapshotReference, TMP_SUFFIX, chunk_crc,
    encode_end, encode_header, reference_of,
};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};
use crate::files::changes::sync_dir;
use crate::files::incremental::IncrementalFile;
use crate::fork;
use crate::format::record;

/// Writes a snapshot's data to a file. Pass the data through [`io::Write`], and then call
/// [`finish`](SnapshotWriter::finish). Dropping an unfinished writer deletes the file.
///
/// To avoid delaying appends, the writer syncs after each 4 MiB, and pauses while the stores of
/// this process sync their WALs. The pauses can halve its speed.
///
/// A write fails with [`io::ErrorKind::StorageFull`] if it would take disk space that the log
/// needs. After any failed write, the data is deleted and all further calls fail. Each
/// [`io::Error`] wraps an [`Error`].
#[derive(Debug)]
pub struct SnapshotWriter {
    dir: SnapshotDir,
    id: SnapshotId,
    conf_state: record::ConfState,
    out: BufWriter<IncrementalFile>,
    /// The name of the file without its suffix.
    stem: String,
    /// The data of the next chunk, which is written when it is full or the snapshot ends.
    chunk: Vec<u8>,
    /// The number of chunks written so far.
    chunk_count: u64,
    header_crc: u32,
    /// The length of the data in the written chunks.
    data_bytes: u64,
    /// The checksum of the data in the written chunks.
    data_crc: u32,
    /// Whether the file has its final name. From then on, a [`StagedSnapshot`] owns it.
    is_finished: bool,
    /// The error kind of the first failed write.
    failure: Option<io::ErrorKind>,
}

impl SnapshotWriter {
    /// Creates the temporary file of a snapshot, and writes its header.
    pub(crate) fn create(
        dir: &SnapshotDir,
        id: SnapshotId,
        conf_state: record::ConfState,
    ) -> Result<Self> {
        let (out, stem) = dir.create(id)?;
        let header = encode_header(id);
        let mut writer = SnapshotWriter {
            dir: dir.clone(),
            id,
            conf_state,
            out,
            stem,
            chunk: Vec::with_capacity(CHUNK_BYTES),
            chunk_count: 0,
            header_crc: crc32c::crc32c(&header),
            data_bytes: 0,
            data_crc: 0,
            is_finished: false,
            failure: None,
        };

        writer
            .out
            .write_all(&header)
            .map_err(|e| Error::io("write", &writer.tmp_path(), e))?;
        Ok(writer)
    }

    fn file_name(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.stem)
    }

    fn tmp_path(&self) -> PathBuf {
        self.dir.path.join(self.file_name(TMP_SUFFIX))
    }

    /// Writes all of `data` like `write_all`, but returns the store's error.
    pub(crate) fn add(&mut self, data: &[u8]) -> Result<()> {
        self.write_all(data)
            .map_err(|e| Error::io("write", &self.tmp_path(), e))
    }

    /// Returns an error of the same kind that wraps an [`Error`] with the path of the file.
    fn wrap_error(&self, error: io::Error) -> io::Error {
        io::Error::new(error.kind(), Error::io("write", &self.tmp_path(), error))
    }

    /// Writes the buffered data as one chunk, if the store can spare the disk space.
    fn put_chunk(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }

        let crc = chunk_crc(self.header_crc, self.chunk_count, &self.chunk);
        self.put_chunk_header(self.chunk.len(), crc)?;
        let len = self.chunk.len() as u64;
        self.dir
            .space
            .admit(len, &mut || self.out.write_all(&self.chunk))?;

        self.data_bytes += len;
        self.report_size(TMP_SUFFIX);
        self.data_crc = crc32c::crc32c_append(self.data_crc, &self.chunk);
        self.chunk_count += 1;
        self.chunk.clear();
        Ok(())
    }

    /// Records the length of the data so far in the directory's list of file sizes, from which the
    /// store computes the disk space to keep free. `suffix` selects the temporary or the final
    /// name.
    fn report_size(&self, suffix: &str) {
        let name = self.file_name(suffix);
        self.dir
            .files
            .set_size(self.id.group, name, self.data_bytes);
    }

    fn put_chunk_header(&mut self, len: usize, crc: u32) -> io::Result<()> {
        let len = u32::try_from(len).map_err(io::Error::other)?;
        self.out.write_all(&len.to_be_bytes())?;
        self.out.write_all(&crc.to_be_bytes())
    }

    /// Runs `write`, or fails if an earlier write has failed. If `write` fails, truncates the file
    /// to length 0 and makes all later calls fail.
    fn unless_failed(&mut self, write: impl FnOnce(&mut Self) -> io::Result<()>) -> io::Result<()> {
        if let Some(kind) = self.failure {
            return Err(io::Error::new(
                kind,
                "an earlier write failed; begin a new snapshot",
            ));
        }

        write(self).inspect_err(|error| {
            // Free the disk space now rather than in `drop`: the disk may be full, and the caller
            // may keep this writer for a long time.
            self.out.get_ref().clear();
            self.failure = Some(error.kind());
            let written_bytes = std::mem::take(&mut self.data_bytes);
            self.report_size(TMP_SUFFIX);

            log::debug!(
                "group {}: abandoned the snapshot at index {} after {written_bytes} bytes: {error}",
                self.id.group,
                self.id.index
            );
        })
    }

    /// Writes the last chunk and the end of the file, and syncs the file.
    fn put_end(&mut self) -> io::Result<()> {
        self.put_chunk()?;

        let end = encode_end(self.data_bytes, self.data_crc);
        // A chunk header with the length 0 marks the end.
        self.put_chunk_header(0, chunk_crc(self.header_crc, self.chunk_count, &end))?;
        self.out.write_all(&end)?;

        self.out.flush()?;
        self.out.get_ref().sync_all()
    }

    /// Returns the error for a failed rename to the final name.
    fn rename_error(&self, source: io::Error) -> Error {
        let group = self.id.group;
        if self.dir.is_listed(group, &self.file_name(TMP_SUFFIX)) {
            Error::io("rename", &self.tmp_path(), source)
        } else {
            // The store itself has deleted the file, as it does when it destroys the group.
            Error(Reason::GroupDestroyed { group })
        }
    }

    /// Writes the remaining data, syncs the file, and durably renames it to its final name. Returns
    /// the handle with which the snapshot can be installed.
    ///
    /// # Errors
    /// [`ErrorKind::StorageFull`], [`ErrorKind::Io`], or [`ErrorKind::GroupDestroyed`] if the group
    /// was destroyed. After any error, the file is deleted.
    pub fn finish(mut self) -> Result<StagedSnapshot> {
        fork::check()?;
        let tmp = self.tmp_path();
        self.unless_failed(Self::put_end)
            .map_err(|e| Error::io("write", &tmp, e))?;

        let name = self.file_name(FINAL_SUFFIX);
        fs::rename(&tmp, self.dir.path.join(&name)).map_err(|e| self.rename_error(e))?;
        self.is_finished = true;
        self.report_size(FINAL_SUFFIX);

        // The staged snapshot is created before the sync, so that its drop deletes the file if the
        // sync fails.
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

        log::debug!(
            "group {}: wrote the snapshot file {} at index {} ({} bytes)",
            self.id.group,
            self.dir.file_path(&staged.file).display(),
            self.id.index,
            self.data_bytes
        );
        Ok(staged)
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        // Take only the bytes that fit in the current chunk.
        let part = data.get(..CHUNK_BYTES - self.chunk.len()).unwrap_or(data);

        let written = self.unless_failed(|writer| {
            writer.chunk.extend_from_slice(part);
            if writer.chunk.len() == CHUNK_BYTES {
                writer.put_chunk()?;
            }
            Ok(())
        });
        written.map_err(|error| self.wrap_error(error))?;
        Ok(part.len())
    }

    /// Passes complete chunks to the operating system. Only [`finish`](SnapshotWriter::finish)
    /// makes them durable.
    fn flush(&mut self) -> io::Result<()> {
        let flushed = self.unless_failed(|writer| writer.out.flush());
        flushed.map_err(|error| self.wrap_error(error))
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        // `SnapshotDir` tracks the file in memory under both its temporary and its final name. The
        // final name of a finished file stays tracked, because a `StagedSnapshot` owns it.
        self.dir.forget(&self.file_name(TMP_SUFFIX));
        if !self.is_finished {
            self.dir.forget(&self.file_name(FINAL_SUFFIX));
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
    /// Whether the file stays when this value is dropped.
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

    /// Opens the data for reading, so that a node can check a received snapshot before it passes
    /// the message to raft-rs, which cannot refuse it later.
    ///
    /// # Errors
    /// [`ErrorKind::Corruption`]: the file is corrupt. [`ErrorKind::Io`]: reading failed.
    /// [`ErrorKind::GroupDestroyed`]: the destruction of the group has deleted the file.
    pub fn open(&self) -> Result<SnapshotReader> {
        self.check_present()?;
        SnapshotReader::open(&self.dir, self.id.group, &self.record())
    }

    /// Checks that the file still exists. The destruction of its group deletes a staged file.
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

    /// Checks that the snapshot was staged for this group, in the store that owns `dir`.
    pub(crate) fn check_owner(&self, dir: &SnapshotDir, group: u64) -> Result<()> {
        if self.dir.path == dir.path && self.id.group == group {
            Ok(())
        } else {
            Err(self.mismatch())
        }
    }

    /// Returns the error for a batch that does not match this staged snapshot.
    pub(crate) fn mismatch(&self) -> Error {
        let SnapshotId { group, index, .. } = self.id;
        Error(Reason::StagedSnapshotMismatch { group, index })
    }

    /// Returns the snapshot record that installs this file.
    pub(crate) fn record(&self) -> record::SnapshotRecord {
        record::SnapshotRecord {
            index: self.id.index,
            term: self.id.term,
            conf_state: self.conf_state.clone(),
            data: Vec::new(),
            file: Some(self.file.clone()),
        }
    }

    /// Consumes the handle without deleting the file.
    ///
    /// Call this before the write that installs the snapshot. Even a failed write may have reached
    /// the disk, and the stored record would then name the file.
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

    /// The identity of every snapshot that these helpers write. The numbers are arbitrary.
    pub(in crate::snapshots) const ID: SnapshotId = SnapshotId {
        group: 3,
        index: 40,
        term: 5,
    };

    fn writer(dir: &SnapshotDir) -> SnapshotWriter {
        SnapshotWriter::create(dir, ID, record::ConfState::default()).unwrap()
    }

    /// Writes `data` to a complete snapshot file, which exists until the result is dropped.
    pub(in crate::snapshots) fn staged(dir: &SnapshotDir, data: &[u8]) -> StagedSnapshot {
        let mut writer = writer(dir);
        writer.write_all(data).unwrap();
        writer.finish().unwrap()
    }

    /// Returns an empty snapshot directory, and the guard that deletes it.
    pub(in crate::snapshots) fn temp() -> (tempfile::TempDir, SnapshotDir) {
        let temp = tempfile::tempdir().unwrap();
        let dir = SnapshotDir::open(&temp.path().join("snapshots")).unwrap();
        (temp, dir)
    }

    /// Returns `len` random bytes, which are the same in each run.
    pub(in crate::snapshots) fn noise(len: usize) -> Vec<u8> {
        let mut noise = vec![0; len];
        fastrand::Rng::with_seed(len as u64).fill(&mut noise);
        noise
    }

    /// A writer must keep failing even if its file works again, because further data would land at
    /// the wrong position after a partial write.
    #[test]
    fn writer_stays_failed_after_failed_write() {
        let (_temp, dir) = temp();
        let mut writer = writer(&dir);

        // Writing to a file that was opened for reading fails, like a full disk.
        let read_only = IncrementalFile::new(fs::File::open(writer.tmp_path()).unwrap());
        let working_out =
            std::mem::replace(&mut writer.out, BufWriter::with_capacity(0, read_only));
        assert!(writer.write_all(&noise(2 * CHUNK_BYTES)).is_err());

        // Give the writer its working file back. It must still fail, and delete its file.
        writer.out = working_out;
        assert!(writer.write(&noise(CHUNK_BYTES)).is_err());
        assert!(writer.finish().is_err());
        assert_eq!(fs::read_dir(&dir.path).unwrap().count(), 1, "the lock");
    }

    /// Regression: the writer accepted data until its chunk was full, although the failure had
    /// deleted the earlier data.
    #[test]
    fn writer_stays_failed_after_failed_flush() {
        let (_temp, dir) = temp();
        let mut writer = writer(&dir);

        // The buffer holds a whole chunk, so only the flush reaches the read-only file.
        let read_only = IncrementalFile::new(fs::File::open(writer.tmp_path()).unwrap());
        writer.out = BufWriter::with_capacity(2 * CHUNK_BYTES, read_only);
        writer.write_all(&noise(CHUNK_BYTES)).unwrap();
        assert!(writer.flush().is_err());

        assert!(writer.write(b"less than a chunk").is_err());
    }

    #[test]
    fn finish_tells_a_destroyed_group_from_a_lost_file() {
        use crate::error::ErrorKind;
        let (_temp, dir) = temp();
        let lost = writer(&dir);
        let destroyed = writer(&dir);

        // Something other than the store deletes the file.
        fs::remove_file(lost.tmp_path()).unwrap();
        assert_eq!(lost.finish().unwrap_err().kind(), ErrorKind::Io);

        // The store deletes the file with its group.
        dir.remove_group_files_except(ID.group, None);
        assert_eq!(
            destroyed.finish().unwrap_err().kind(),
            ErrorKind::GroupDestroyed
        );
    }

    /// After a writer and a staged snapshot are dropped, the directory has only its lock file.
    #[test]
    fn drop_deletes_unfinished_and_staged_files() {
        let (_temp, dir) = temp();

        writer(&dir).write_all(b"unfinished").unwrap();
        drop(staged(&dir, b"finished, not installed"));

        assert_eq!(fs::read_dir(&dir.path).unwrap().count(), 1, "the lock");
    }
}
