//! The streams between a machine and its stored snapshot.
//!
//! A machine may wrap or ignore the error of a stream. The streams therefore keep their first
//! error, which takes precedence over the machine's result.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use raft::eraftpb::SnapshotMetadata;

use crate::error::{Error, Result};
use crate::files::snapshot::reader::SnapshotReader;
use crate::files::snapshot::writer::SnapshotWriter;
use crate::log::batch::IncomingSnapshot;
use crate::storage::RaftMachineStorage;

/// Stages the data of `encode`: small data for the snapshot's record, and other data in a file.
/// `written` counts the bytes, also after a failure.
pub(super) fn write_snapshot(
    storage: &RaftMachineStorage,
    metadata: &SnapshotMetadata,
    written: &mut u64,
    encode: impl FnOnce(&mut dyn Write) -> Result<()>,
) -> Result<IncomingSnapshot> {
    let sink = Sink {
        storage,
        metadata,
        written,
        inline: Vec::new(),
        file: None,
    };
    let mut out = BufWriter::new(Watched::new(sink));
    let encoded = encode(&mut out);

    // The stream keeps this error too.
    let _ = out.flush();
    let (watched, _) = out.into_parts();
    let sink = watched.into_result()?;
    encoded?;

    match sink.file {
        Some(file) => Ok(IncomingSnapshot::staged(file.finish()?)),
        None => Ok(IncomingSnapshot::inline(metadata, &sink.inline)),
    }
}

/// Passes the data of a stored snapshot to `decode`.
pub(super) fn read_snapshot(
    snapshot: SnapshotReader,
    decode: impl FnOnce(&mut dyn Read) -> Result<()>,
) -> Result<()> {
    let mut input = BufReader::new(Watched::new(snapshot));
    let decoded = decode(&mut input);

    input.into_inner().into_result()?;
    decoded
}

struct Sink<'a> {
    storage: &'a RaftMachineStorage,
    metadata: &'a SnapshotMetadata,
    written: &'a mut u64,
    /// The data, until it needs a file.
    inline: Vec<u8>,
    file: Option<SnapshotWriter>,
}

impl Sink<'_> {
    fn add(&mut self, data: &[u8]) -> Result<()> {
        *self.written += data.len() as u64;
        if let Some(file) = &mut self.file {
            return file.add(data);
        }

        let Sink {
            storage, metadata, ..
        } = self;
        if self.inline.len() + data.len() <= storage.store().options().snapshot_inline_bytes_max {
            self.inline.extend(data);
            return Ok(());
        }

        let mut file =
            storage.stage_snapshot(metadata.index, metadata.term, metadata.get_conf_state())?;
        file.add(&self.inline)?;
        self.file.insert(file).add(data)
    }
}

/// A stream that is not used again after its first error.
struct Watched<T>(Result<T>);

impl<T> Watched<T> {
    fn new(stream: T) -> Self {
        Watched(Ok(stream))
    }

    fn into_result(self) -> Result<T> {
        self.0
    }

    fn call(&mut self, call: impl FnOnce(&mut T) -> Result<usize>) -> io::Result<usize> {
        let copy = |error: &Error| io::Error::other(error.to_string());
        let stream = self.0.as_mut().map_err(|error| copy(error))?;
        call(stream).map_err(|error| {
            let copied = copy(&error);
            self.0 = Err(error);
            copied
        })
    }
}

impl Write for Watched<Sink<'_>> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.call(|sink| sink.add(data).map(|()| data.len()))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Watched<SnapshotReader> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        // The reader wraps an error of the store, which names the file.
        let unwrap = |error| Error::io("read", Path::new("the snapshot"), error);
        self.call(|reader| reader.read(out).map_err(unwrap))
    }
}
