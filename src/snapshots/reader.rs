//! Reads and verifies snapshot data.

use std::fmt;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use super::{
    CHUNK_BYTES, CHUNK_BYTES_MAX, CHUNK_HEADER_LEN, END_LEN, HEADER_LEN, SnapshotDir, SnapshotId,
    SnapshotReference, chunk_crc, encode_end, encode_header, reference_of,
};
use crate::error::{CorruptionKind, Error, Result, copy_io_error};
use crate::format::record;

/// Reads a stored snapshot's data and verifies each chunk before returning its bytes. Reports
/// corruption as an [`io::Error`] of kind `InvalidData`. Each error of a read wraps an
/// [`Error`].
///
/// The reader can [seek](Seek), for a transfer in chunks. A seek reads nothing, and a read beyond
/// the end returns no bytes. The checksum of all data is verified at the end only if the reader has
/// passed all chunks in their order.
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

        let input = File::open(&path).map_err(|e| match e.kind() {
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

    /// Makes the reader call `on_error` with each error of [`Read::read`].
    pub(crate) fn observed(mut self, on_error: impl Fn(&Error) + Send + Sync + 'static) -> Self {
        self.observer = Some(Observer(Box::new(on_error)));
        self
    }

    /// Returns the index of the last entry that the snapshot contains.
    pub fn index(&self) -> u64 {
        self.reference.index
    }

    /// Returns the expected length and checksum of the data.
    pub fn reference(&self) -> &SnapshotReference {
        &self.reference
    }

    /// Verifies and discards up to `bytes_max` more bytes of data, and returns their number.
    /// Returns 0 at the end of the data.
    pub(crate) fn skip(&mut self, bytes_max: u64) -> Result<u64> {
        match &mut self.source {
            // The data was verified with its record.
            Source::Record(data) => {
                let remaining = (data.get_ref().len() as u64).saturating_sub(data.position());
                let skipped = remaining.min(bytes_max);
                data.set_position(data.position() + skipped);
                Ok(skipped)
            }
            Source::File(chunks, path, id) => {
                io::copy(&mut chunks.take(bytes_max), &mut io::sink())
                    .map_err(|e| read_error(path, *id, &e))
            }
        }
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

impl Seek for SnapshotReader {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        match &mut self.source {
            Source::Record(data) => data.seek(target),
            Source::File(chunks, ..) => chunks.seek(target),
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
///
/// Invariant: unless `state` is `Moved`, the unread bytes of `chunk` begin at `position`, and
/// `input` is at the end of that chunk.
#[derive(Debug)]
struct ChunkReader {
    input: io::BufReader<File>,
    /// The length and the checksum that the snapshot record states for the data.
    file: record::SnapshotFile,
    header_crc: u32,
    /// The offset in the snapshot's data of the next byte to return.
    position: u64,
    state: ReadState,
    /// The data of the current chunk, and the position up to which it was returned. It is empty
    /// before the first chunk, and after an error.
    chunk: Cursor<Vec<u8>>,
    /// The number of the chunk at which `input` is, counted from 0.
    next_number: u64,
    verified: VerifiedPrefix,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum ReadState {
    InOrder,
    /// A seek or an error has left the chunk in memory behind. The next read finds its own.
    Moved,
    /// The end of the file is verified.
    AtEnd,
}

/// The chunks that were verified in their order, from the first one on.
#[derive(Debug, Default)]
struct VerifiedPrefix {
    chunks: u64,
    data_bytes: u64,
    data_crc: u32,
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
            position: 0,
            state: ReadState::InOrder,
            chunk: Cursor::default(),
            next_number: 0,
            verified: VerifiedPrefix::default(),
        })
    }

    /// Returns the next bytes from the chunk at `position`, and loads that chunk if necessary.
    fn read_chunk(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.state == ReadState::Moved {
            if self.position > self.file.data_bytes {
                return Ok(0);
            }
            self.find_chunk()?;
        }

        loop {
            let len = self.chunk.read(out)?;
            if len > 0 || out.is_empty() || self.state == ReadState::AtEnd {
                return Ok(len);
            }
            self.next_chunk()?;
        }
    }

    /// Resumes reading in order after a seek or an error. Loads and verifies the chunk at
    /// `position`, unless it is in memory. All chunks but the last have [`CHUNK_BYTES`], so the
    /// position determines the place in the file.
    fn find_chunk(&mut self) -> io::Result<()> {
        self.state = ReadState::InOrder;

        let number = self.position / CHUNK_BYTES as u64;
        let was_read_last = number + 1 == self.next_number;
        let is_in_memory = was_read_last && !self.chunk.get_ref().is_empty();
        if !is_in_memory {
            let offset = HEADER_LEN as u64 + number * (CHUNK_HEADER_LEN + CHUNK_BYTES) as u64;
            self.input.seek(SeekFrom::Start(offset))?;
            self.next_number = number;
            self.next_chunk()?;
        }

        self.chunk.set_position(self.position % CHUNK_BYTES as u64);
        Ok(())
    }

    /// Reads and verifies the next chunk, or the end of the file.
    fn next_chunk(&mut self) -> io::Result<()> {
        // `input` is about to leave the end of this chunk, so a seek must not reuse it.
        self.chunk = Cursor::default();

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
        if chunk_crc(self.header_crc, self.next_number, &data) != crc {
            let reason = format!("a wrong checksum of chunk {}", self.next_number);
            return Err(invalid(&reason));
        }
        if is_end {
            return self.check_end(&data);
        }

        if self.verified.chunks == self.next_number {
            self.verified.chunks += 1;
            self.verified.data_bytes += data.len() as u64;
            self.verified.data_crc = crc32c::crc32c_append(self.verified.data_crc, &data);
        }
        self.next_number += 1;
        self.chunk = Cursor::new(data);
        Ok(())
    }

    /// Checks the totals in `end` against the snapshot record, and against the data unless a seek
    /// has left chunks out. Also checks that no bytes follow.
    fn check_end(&mut self, end: &[u8]) -> io::Result<()> {
        let verified = &self.verified;
        let matches_record = end == encode_end(self.file.data_bytes, self.file.data_crc);
        let matches_data = end == encode_end(verified.data_bytes, verified.data_crc);
        let has_seen_all_data = verified.chunks == self.next_number;
        if !matches_record || (has_seen_all_data && !matches_data) {
            return Err(invalid("a length or checksum that differs from the record"));
        }

        if self.input.read(&mut [0])? != 0 {
            return Err(invalid("data after the end of the snapshot"));
        }

        self.state = ReadState::AtEnd;
        Ok(())
    }
}

impl Read for ChunkReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let result = self.read_chunk(out);
        match result {
            Ok(len) => self.position += len as u64,
            Err(_) => {
                // The place of `input` is unknown.
                self.state = ReadState::Moved;
                self.chunk = Cursor::default();
            }
        }
        result
    }
}

impl Seek for ChunkReader {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let position = match target {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(step) => self.file.data_bytes.checked_add_signed(step),
            SeekFrom::Current(step) => self.position.checked_add_signed(step),
        };
        let Some(position) = position else {
            let reason = "the position in the snapshot is negative or overflows";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, reason));
        };

        if position != self.position {
            self.position = position;
            self.state = ReadState::Moved;
        }
        Ok(position)
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_owned())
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
    fn seeks_reach_ranges_in_any_order() {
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
            let mut range = vec![0; len];
            reader.seek(SeekFrom::Start(offset as u64)).unwrap();
            reader.read_exact(&mut range).unwrap();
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
