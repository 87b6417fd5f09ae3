//! Reads and verifies snapshot data.

use std::fmt;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::{
    CHUNK_BYTES, CHUNK_BYTES_MAX, CHUNK_HEADER_LEN, END_LEN, HEADER_LEN, SnapshotDir, SnapshotId,
    SnapshotReference, chunk_crc, encode_end, encode_header, reference_of,
};
use crate::error::{CorruptionKind, Error, Result, copy_io_error};
use crate::format::record;

/// Reads a stored snapshot's data and verifies each chunk before returning its bytes. Reports
/// corruption as an [`io::Error`] of kind `InvalidData`. Each error wraps an [`Error`].
#[derive(Debug)]
pub struct SnapshotReader {
    source: Source,
    reference: SnapshotReference,
    observer: Option<Observer>,
}

/// The place from which a [`SnapshotReader`] takes the data.
#[derive(Debug)]
enum Source {
    /// The data is stored in the snapshot record itself.
    Record(Cursor<Vec<u8>>),
    /// The data is in a file. The path and the id are kept for error messages.
    File(ChunkReader, PathBuf, SnapshotId),
}

/// A callback for the errors of a reader. The application reads through `io::Read`, so the store
/// would not otherwise learn of the corruption that a read finds.
struct Observer(Box<dyn Fn(&Error) + Send + Sync>);

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

impl SnapshotReader {
    /// Opens the data of a snapshot record. If the data is in a file, verifies the file's header.
    pub(crate) fn open(
        dir: &SnapshotDir,
        group: u64,
        record: &record::SnapshotRecord,
    ) -> Result<Self> {
        let reference = reference_of(record);
        let Some(file) = &record.file else {
            let source = Source::Record(Cursor::new(record.data.clone()));
            return Ok(SnapshotReader {
                source,
                reference,
                observer: None,
            });
        };

        let path = dir.file_path(file);
        let id = SnapshotId {
            group,
            index: record.index,
            term: record.term,
        };

        let input = File::open(&path)
            .and_then(lock_against_truncation)
            .map_err(|e| match e.kind() {
                io::ErrorKind::NotFound => corrupt(
                    &path,
                    id,
                    "the file that the snapshot record names",
                    "no file (check the option snapshot_dir first)",
                ),
                _ => Error::io("open", &path, e),
            })?;
        let chunks = ChunkReader::new(io::BufReader::new(input), id, file.clone())
            .map_err(|e| read_error(&path, id, &e))?;

        Ok(SnapshotReader {
            source: Source::File(chunks, path, id),
            reference,
            observer: None,
        })
    }

    /// Returns a reader of a snapshot whose data is in its message.
    #[cfg(not(any(feature = "fork-jopemachine", feature = "fork-rmqtt")))]
    pub(crate) fn of_message(snapshot: &raft::eraftpb::Snapshot) -> Self {
        let reference = SnapshotReference {
            index: snapshot.get_metadata().index,
            term: snapshot.get_metadata().term,
            data_bytes: snapshot.data.len() as u64,
            data_crc: crc32c::crc32c(&snapshot.data),
        };
        SnapshotReader {
            source: Source::Record(Cursor::new(snapshot.data.to_vec())),
            reference,
            observer: None,
        }
    }

    /// Makes the reader call `on_error` with each error of [`Read::read`] and of `read_range`.
    pub(crate) fn observed(mut self, on_error: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        self.observer = Some(Observer(Box::new(on_error)));
        self
    }

    /// Returns the expected length and checksum of the data.
    pub fn reference(&self) -> &SnapshotReference {
        &self.reference
    }

    /// Reads `len` bytes from `offset` on, which must be within the data.
    ///
    /// This verifies each chunk that it reads. Seeking invalidates the running checksum of all
    /// data, so a later sequential read to the end could report corruption in an intact file. Drop
    /// the reader after an error.
    #[cfg_attr(
        any(feature = "fork-jopemachine", feature = "fork-rmqtt"),
        allow(dead_code, reason = "only `DurableNode` reads ranges")
    )]
    pub(crate) fn read_range(&mut self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut data = vec![0; len as usize];
        let result = match &mut self.source {
            Source::Record(record) => {
                record.set_position(offset);
                let result = record.read_exact(&mut data);
                result.map_err(|e| Error::io("read", Path::new("the snapshot record"), e))
            }
            Source::File(chunks, path, id) => {
                let result = chunks
                    .seek(offset)
                    .and_then(|()| chunks.read_exact(&mut data));
                result.map_err(|e| read_error(path, *id, &e))
            }
        };

        if let (Err(error), Some(Observer(observe))) = (&result, &self.observer) {
            observe(error);
        }
        result.map(|()| data)
    }

    /// Verifies and discards up to `bytes_max` more bytes of data, and returns their number.
    /// Returns 0 at the end of the file, and for a snapshot without a file.
    pub(crate) fn skip(&mut self, bytes_max: u64) -> Result<u64> {
        let Source::File(chunks, path, id) = &mut self.source else {
            return Ok(0);
        };

        io::copy(&mut chunks.take(bytes_max), &mut io::sink())
            .map_err(|e| read_error(path, *id, &e))
    }
}

impl Read for SnapshotReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match &mut self.source {
            Source::Record(data) => data.read(out),
            Source::File(chunks, path, id) => chunks.read(out).map_err(|e| {
                let error = read_error(path, *id, &e);
                if let Some(Observer(observe)) = &self.observer {
                    observe(&error);
                }
                io::Error::new(e.kind(), error)
            }),
        }
    }
}

/// Reads all the data of a record into memory.
pub(crate) fn read_all(
    dir: &SnapshotDir,
    group: u64,
    record: &record::SnapshotRecord,
) -> Result<Vec<u8>> {
    let Some(file) = &record.file else {
        return Ok(record.data.clone());
    };

    let mut data = Vec::new();
    SnapshotReader::open(dir, group, record)?
        .read_to_end(&mut data)
        .map_err(|e| {
            // Unwrap the `Error` that the reader has put into the `io::Error`.
            e.downcast()
                .unwrap_or_else(|e| Error::io("read", &dir.file_path(file), e))
        })?;
    Ok(data)
}

/// Checks that a record's file exists and that its header matches the record. If `all_data` is set,
/// also verifies every chunk.
pub(crate) fn verify(
    dir: &SnapshotDir,
    group: u64,
    record: &record::SnapshotRecord,
    all_data: bool,
) -> Result<()> {
    if record.file.is_none() {
        return Ok(());
    }

    let mut reader = SnapshotReader::open(dir, group, record)?;
    if all_data {
        // The reader verifies the data that it skips.
        reader.skip(u64::MAX)?;
    }
    Ok(())
}

/// Classifies an error of a [`ChunkReader`]: invalid or missing bytes are corruption, and anything
/// else is an I/O error.
fn read_error(path: &Path, id: SnapshotId, e: &io::Error) -> Error {
    match e.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            corrupt(path, id, "the written data", &e.to_string())
        }
        _ => Error::io("read", path, copy_io_error(e)),
    }
}

/// Returns the error for a corrupt snapshot file, with the group and the index of the snapshot.
fn corrupt(path: &Path, id: SnapshotId, expected: &str, found: &str) -> Error {
    let path = path.display().to_string();
    Error::corruption(CorruptionKind::SnapshotFile, path, expected, found)
        .located(id.group, id.index)
}

/// Reads a snapshot file chunk by chunk, and returns only bytes of verified chunks.
#[derive(Debug)]
struct ChunkReader {
    input: io::BufReader<File>,
    /// The length and the checksum that the snapshot record states for the data.
    file: record::SnapshotFile,
    header_crc: u32,
    /// The data of the current chunk, and the position up to which it was returned.
    chunk: Cursor<Vec<u8>>,
    /// The number of chunks verified so far.
    chunk_count: u64,
    /// The length of the data in the verified chunks.
    data_bytes: u64,
    /// The checksum of the data in the verified chunks.
    data_crc: u32,
    is_at_end: bool,
}

impl ChunkReader {
    /// Reads the header, and checks that the file belongs to the snapshot `id`.
    fn new(
        mut input: io::BufReader<File>,
        id: SnapshotId,
        file: record::SnapshotFile,
    ) -> io::Result<Self> {
        let mut header = [0; HEADER_LEN];
        input.read_exact(&mut header)?;
        if header != encode_header(id) {
            return Err(invalid("a header of another group, index or term"));
        }

        Ok(ChunkReader {
            input,
            file,
            header_crc: crc32c::crc32c(&header),
            chunk: Cursor::default(),
            chunk_count: 0,
            data_bytes: 0,
            data_crc: 0,
            is_at_end: false,
        })
    }

    /// Moves to `offset` in the snapshot's data, and loads and verifies the chunk there unless it
    /// is in memory. All chunks but the last have [`CHUNK_BYTES`], so the offset determines the
    /// position in the file.
    fn seek(&mut self, offset: u64) -> io::Result<()> {
        let number = offset / CHUNK_BYTES as u64;
        // Chunks are numbered from 0, and the count includes the chunk in memory.
        let is_current_chunk = number + 1 == self.chunk_count;
        if !is_current_chunk {
            let position = HEADER_LEN as u64 + number * (CHUNK_HEADER_LEN + CHUNK_BYTES) as u64;
            self.input.seek(SeekFrom::Start(position))?;
            self.chunk_count = number;
            self.next_chunk()?;
        }

        self.chunk.set_position(offset % CHUNK_BYTES as u64);
        Ok(())
    }

    /// Reads and verifies the next chunk, or the end of the file.
    fn next_chunk(&mut self) -> io::Result<()> {
        let mut header = [0; CHUNK_HEADER_LEN];
        self.input.read_exact(&mut header)?;
        let [l0, l1, l2, l3, c0, c1, c2, c3] = header;
        let crc = u32::from_be_bytes([c0, c1, c2, c3]);

        // The length may be corrupt: check it before allocating memory.
        let len = u32::from_be_bytes([l0, l1, l2, l3]) as usize;
        if len > CHUNK_BYTES_MAX {
            return Err(invalid("a chunk longer than 1 MiB"));
        }

        // A length of 0 marks the end of the file, which has the totals in place of data.
        let is_end = len == 0;
        let mut data = vec![0; if is_end { END_LEN } else { len }];
        self.input.read_exact(&mut data)?;
        if chunk_crc(self.header_crc, self.chunk_count, &data) != crc {
            let reason = format!("a wrong checksum of chunk {}", self.chunk_count);
            return Err(invalid(&reason));
        }
        if is_end {
            return self.check_end(&data);
        }

        self.chunk_count += 1;
        self.data_bytes += data.len() as u64;
        self.data_crc = crc32c::crc32c_append(self.data_crc, &data);
        self.chunk = Cursor::new(data);
        Ok(())
    }

    /// Checks the length and the checksum of the data against the totals in `end` and in the
    /// snapshot record, and checks that no bytes follow.
    fn check_end(&mut self, end: &[u8]) -> io::Result<()> {
        let matches_end = end == encode_end(self.data_bytes, self.data_crc);
        let matches_record =
            self.file.data_bytes == self.data_bytes && self.file.data_crc == self.data_crc;
        if !matches_end || !matches_record {
            return Err(invalid("a length or checksum that differs from the record"));
        }

        if self.input.read(&mut [0])? != 0 {
            return Err(invalid("data after the end of the snapshot"));
        }

        self.is_at_end = true;
        Ok(())
    }
}

impl Read for ChunkReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.chunk.read(out)?;
            if read > 0 || out.is_empty() || self.is_at_end {
                return Ok(read);
            }
            self.next_chunk()?;
        }
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_owned())
}

/// Takes a shared lock on a file, so that its data stays readable even if the file is deleted.
///
/// The store frees the space of a deleted file by truncating it step by step
/// (`rocks/space/deleter.rs`), but only while it can lock the file exclusively.
///
/// # Errors
/// `NotFound` if the file was deleted between its open and this call, because it may be truncated
/// already.
fn lock_against_truncation(file: File) -> io::Result<File> {
    // Check for a deletion before reporting a failure to lock: if the deleter holds the lock, the
    // caller has to get `NotFound`.
    let lock_result = file.try_lock_shared();
    if file.metadata()?.nlink() == 0 {
        return Err(io::ErrorKind::NotFound.into());
    }
    lock_result?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::writer::tests::{ID, noise, staged, temp};
    use super::*;
    use crate::error::Reason;

    // The values of the last argument of `verify`.
    const ALL_DATA: bool = true;
    const HEADER_ONLY: bool = false;

    #[test]
    fn file_cannot_be_pinned_after_its_deletion() {
        // `tempfile` returns an open file that has no name, like one that was deleted.
        let deleted = tempfile::tempfile().unwrap();
        assert_eq!(
            lock_against_truncation(deleted).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }

    #[test]
    fn read_all_returns_written_data_of_any_length() {
        let (_temp, dir) = temp();
        let full = CHUNK_BYTES;
        for len in [0, 1, full - 1, full, full + 1, 3 * full + 5] {
            let data = noise(len);
            let staged = staged(&dir, &data);
            assert_eq!(read_all(&dir, ID.group, &staged.record()).unwrap(), data);
        }
    }

    #[test]
    fn read_range_returns_ranges_in_any_order() {
        let (_temp, dir) = temp();
        let full = CHUNK_BYTES;
        let data = noise(3 * full + 5);
        let staged = staged(&dir, &data);
        let mut reader = SnapshotReader::open(&dir, ID.group, &staged.record()).unwrap();

        for (offset, len) in [
            (3 * full, 5),
            (7, 9),
            (0, full),
            (full - 1, full + 2),
            (0, data.len()),
        ] {
            let range = reader.read_range(offset as u64, len as u64).unwrap();
            assert!(range == data[offset..][..len], "{len} bytes at {offset}");
        }
    }

    #[test]
    fn verify_refuses_every_flipped_bit() {
        let (_temp, dir) = temp();
        let staged = staged(&dir, b"some data");
        let record = staged.record();
        let path = dir.file_path(record.file.as_ref().unwrap());
        let whole = fs::read(&path).unwrap();

        for bit in 0..whole.len() * 8 {
            let mut corrupt = whole.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, &corrupt).unwrap();

            let error = verify(&dir, ID.group, &record, ALL_DATA).unwrap_err();
            let is_corruption = matches!(error, Error(Reason::Corruption { .. }));
            assert!(is_corruption, "bit {bit}: {error}");
        }
    }

    #[test]
    fn verify_refuses_truncated_extended_and_missing_files() {
        let (_temp, dir) = temp();
        let staged = staged(&dir, &noise(2 * CHUNK_BYTES));
        let record = staged.record();
        let path = dir.file_path(record.file.as_ref().unwrap());
        let whole = fs::read(&path).unwrap();

        // Truncate the file: to nothing, in and after the header, in the first chunk, and by its
        // last byte.
        for cut in [0, 1, HEADER_LEN, HEADER_LEN + CHUNK_BYTES, whole.len() - 1] {
            fs::write(&path, &whole[..cut]).unwrap();
            assert!(
                verify(&dir, ID.group, &record, ALL_DATA).is_err(),
                "cut at {cut}"
            );
        }

        // Add a byte after the end.
        fs::write(&path, [&whole[..], b"x"].concat()).unwrap();
        assert!(verify(&dir, ID.group, &record, ALL_DATA).is_err());

        // A missing file is corruption too, and not an I/O error.
        fs::remove_file(&path).unwrap();
        let error = verify(&dir, ID.group, &record, HEADER_ONLY).unwrap_err();
        let kind = CorruptionKind::SnapshotFile;
        assert!(
            matches!(error, Error(Reason::Corruption { kind: found, .. }) if found == kind),
            "{error}"
        );
    }

    /// The header names the snapshot, so the file is refused under another index or group.
    #[test]
    fn verify_refuses_file_of_another_snapshot() {
        let (_temp, dir) = temp();
        let staged = staged(&dir, b"data");

        let mut record = staged.record();
        record.index += 1;
        assert!(verify(&dir, ID.group, &record, HEADER_ONLY).is_err());
        assert!(verify(&dir, ID.group + 1, &staged.record(), HEADER_ONLY).is_err());
    }

    /// The record has a wrong checksum, which the reader notices at the end of the file. A further
    /// read must fail too, because `Ok(0)` would tell the caller that the data is complete.
    #[test]
    fn read_after_an_error_does_not_report_a_clean_end() {
        let (_temp, dir) = temp();
        let staged = staged(&dir, b"data");
        let mut record = staged.record();
        record.file.as_mut().unwrap().data_crc ^= 1;

        let mut reader = SnapshotReader::open(&dir, ID.group, &record).unwrap();
        reader.read_to_end(&mut Vec::new()).unwrap_err();
        reader.read(&mut [0]).unwrap_err();
    }
}
