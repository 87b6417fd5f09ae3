//! The streams between a machine and its stored snapshot.
//!
//! A machine may wrap or ignore the error of a stream. The streams therefore keep their first
//! error, which takes precedence over the machine's result.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raft::eraftpb::SnapshotMetadata;

use crate::error::{Error, Result};
use crate::files::snapshot::reader::SnapshotReader;
use crate::files::snapshot::writer::SnapshotWriter;
use crate::log::batch::IncomingSnapshot;
use crate::storage::RaftMachineStorage;

/// The progress of an attempt at a snapshot, which another thread can observe and end.
#[derive(Default)]
pub(in crate::node) struct Attempt {
    written_bytes: AtomicU64,
    is_cancelled: AtomicBool,
}

impl Attempt {
    /// Returns the bytes that the machine has written, even if the attempt has failed.
    pub(in crate::node) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Makes all further writes fail.
    pub(in crate::node) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.is_cancelled.load(Ordering::Relaxed)
    }
}

/// Stages the data that `encode` writes as a snapshot, which the caller then has to store.
/// `attempt` counts the written bytes, and lets another thread cancel the writing.
///
/// Small data stays in memory for the snapshot's record, and larger data goes to a file.
pub(in crate::node) fn write_snapshot(
    storage: &RaftMachineStorage,
    metadata: &SnapshotMetadata,
    attempt: &Attempt,
    encode: impl FnOnce(&mut dyn Write) -> Result<()>,
) -> Result<IncomingSnapshot> {
    let sink = SnapshotSink {
        storage,
        metadata,
        attempt,
        inline: Vec::new(),
        file: None,
    };
    let mut out = BufWriter::new(WatchedStream::new(sink));
    let encode_result = encode(&mut out);

    // If the flush fails, the stream keeps the error, and `into_result` returns it below.
    let _ = out.flush();
    let (stream, _) = out.into_parts();
    let sink = stream.into_result()?;
    encode_result?;

    match sink.file {
        Some(file) => Ok(IncomingSnapshot::staged(file.finish()?)),
        None => Ok(IncomingSnapshot::inline(metadata, &sink.inline)),
    }
}

/// Passes the data of a stored snapshot to `decode`.
pub(in crate::node) fn read_snapshot(
    snapshot: SnapshotReader,
    decode: impl FnOnce(&mut dyn Read) -> Result<()>,
) -> Result<()> {
    let mut input = BufReader::new(WatchedStream::new(snapshot));
    let decode_result = decode(&mut input);

    input.into_inner().into_result()?;
    decode_result
}

/// Collects a snapshot in memory, and moves it to a file once it exceeds
/// `snapshot_inline_bytes_max`.
struct SnapshotSink<'a> {
    storage: &'a RaftMachineStorage,
    metadata: &'a SnapshotMetadata,
    attempt: &'a Attempt,
    /// The data, until it needs a file.
    inline: Vec<u8>,
    file: Option<SnapshotWriter>,
}

impl SnapshotSink<'_> {
    /// Appends `data` to the snapshot, unless the attempt was cancelled.
    fn add(&mut self, data: &[u8]) -> Result<()> {
        if self.attempt.is_cancelled() {
            let reason = "the node no longer needs it; return from the function that writes it";
            return Err(Error::invalid("snapshot", reason));
        }

        self.attempt
            .written_bytes
            .fetch_add(data.len() as u64, Ordering::Relaxed);
        if let Some(file) = &mut self.file {
            return file.add(data);
        }

        let storage = self.storage;
        let inline_bytes_max = storage.store().options().snapshot_inline_bytes_max;
        if self.inline.len() + data.len() <= inline_bytes_max {
            self.inline.extend(data);
            return Ok(());
        }

        let metadata = self.metadata;
        let mut file =
            storage.stage_snapshot(metadata.index, metadata.term, metadata.get_conf_state())?;
        file.add(&self.inline)?;
        self.file.insert(file).add(data)
    }
}

/// A stream that is not used again after its first error.
struct WatchedStream<T> {
    stream_or_error: Result<T>,
}

impl<T> WatchedStream<T> {
    fn new(stream: T) -> Self {
        WatchedStream {
            stream_or_error: Ok(stream),
        }
    }

    fn into_result(self) -> Result<T> {
        self.stream_or_error
    }

    /// Runs `call` on the stream, unless an earlier call has failed. The original error stays here,
    /// and the machine gets an `io::Error` with the same text.
    fn call(&mut self, call: impl FnOnce(&mut T) -> Result<usize>) -> io::Result<usize> {
        let stream = match &mut self.stream_or_error {
            Ok(stream) => stream,
            Err(error) => return Err(io::Error::other(error.to_string())),
        };

        match call(stream) {
            Ok(len) => Ok(len),
            Err(error) => {
                let io_error = io::Error::other(error.to_string());
                self.stream_or_error = Err(error);
                Err(io_error)
            }
        }
    }
}

impl Write for WatchedStream<SnapshotSink<'_>> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.call(|sink| sink.add(data).map(|()| data.len()))
    }

    /// Reports a cancellation or an earlier error. Only the end of the snapshot makes it durable.
    fn flush(&mut self) -> io::Result<()> {
        self.write(&[]).map(drop)
    }
}

impl Read for WatchedStream<SnapshotReader> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        // The reader's `io::Error` wraps an error of the store, which names the file. `Error::io`
        // extracts that error, so the path here is only a fallback.
        let to_store_error = |error| Error::io("read", Path::new("the snapshot"), error);
        self.call(|reader| reader.read(out).map_err(to_store_error))
    }
}
