//! The protocol of a snapshot stream, for both sides: no threads, no clock, no sockets.
//!
//! ```text
//! sender    Begin(message) ............ Chunk Chunk Chunk ................. Chunk
//! receiver  ............... Resume(n) ........... Ack ... Ack ... Ack ........... Done(ok)
//! ```
//!
//! Invariants:
//! 1. A snapshot reaches raft only if every byte arrived in order and the whole has the checksum
//!    in raft's message.
//! 2. The received data survives a broken stream: the next offer of the same snapshot, by any
//!    sender, continues from there.
//! 3. Neither side holds more than the window in memory.
//! 4. The receiver ignores every chunk but the next one. After a silence the sender repeats its
//!    offer, and continues where the response says.

use std::error::Error;
use std::io::{self, Read, Write};
use std::ops::Range;

use raft::eraftpb::{Message, MessageType};
use raft_rocks::{BulkWrite, RaftMessage, SnapshotReference};

use crate::model::log_store::restore_bytes;
use crate::model::{LogStore, RaftId};
use crate::protocol::transport::{Chunk, SnapshotFrame};

/// Bytes of data in one frame.
const CHUNK_BYTES: u64 = 256 << 10;
/// Bytes of data sent but not acknowledged.
const WINDOW_BYTES: u64 = 8 * CHUNK_BYTES;
/// Larger snapshots are refused.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 40;

/// The sender's side.
pub(crate) struct Outgoing<S: LogStore> {
    store: S,
    message: Vec<u8>,
    reference: SnapshotReference,
    /// The reader of the data, and its offset.
    source: Option<(S::Reader, u64)>,
    /// The data in transit; `None` until the receiver has responded.
    window: Option<Range<u64>>,
    /// Whether the last frame was an offer. The response to an earlier one is outdated.
    has_offered: bool,
}

impl<S: LogStore> Outgoing<S> {
    pub(crate) fn new(store: S, message: &Message) -> io::Result<Self> {
        let reference = SnapshotReference::from_bytes(&message.get_snapshot().data);
        Ok(Outgoing {
            store,
            message: message.to_bytes()?,
            reference: reference.map_err(io::Error::other)?,
            source: None,
            window: None,
            has_offered: false,
        })
    }

    pub(crate) fn offer(&mut self) -> SnapshotFrame {
        self.has_offered = true;
        SnapshotFrame::Begin(self.message.clone())
    }

    /// Returns the offset of the next chunk, unless the window is full or all data is sent.
    pub(crate) fn next_offset(&self) -> Option<u64> {
        let Range { start, end } = self.window.clone()?;
        (end < self.reference.data_bytes.min(start + WINDOW_BYTES)).then_some(end)
    }

    /// Reads the chunk at `offset`, and counts it as sent. Returns `None` if a newer snapshot is
    /// stored.
    pub(crate) fn read(&mut self, offset: u64) -> io::Result<Option<SnapshotFrame>> {
        let end = self.reference.data_bytes.min(offset + CHUNK_BYTES);

        // A reader cannot go back, so a repeated chunk needs a new one.
        let (mut reader, at) = match self.source.take().filter(|(_, at)| *at <= offset) {
            Some(source) => source,
            None => match self.store.open_snapshot().map_err(io::Error::other)? {
                Some((index, reader)) if index == self.reference.index => (reader, 0),
                _ => return Ok(None),
            },
        };
        io::copy(&mut (&mut reader).take(offset - at), &mut io::sink())?;

        let mut data = vec![0; (end - offset) as usize];
        reader.read_exact(&mut data)?;
        if end == self.reference.data_bytes {
            // The reader verifies the checksum at the end of the data.
            io::copy(&mut reader, &mut io::sink())?;
        }

        self.window = self.window.take().map(|sent| sent.start..end);
        self.source = Some((reader, end));
        self.has_offered = false;
        let crc = crc32c::crc32c(&data);
        Ok(Some(SnapshotFrame::Chunk(Chunk { offset, crc, data })))
    }

    /// Handles a response of the receiver. Returns whether it shows progress.
    pub(crate) fn on_frame(&mut self, frame: &SnapshotFrame) -> bool {
        let (SnapshotFrame::Resume(offset) | SnapshotFrame::Ack(offset)) = *frame else {
            return false;
        };
        let offset = offset.min(self.reference.data_bytes);
        let is_new = self.window.as_ref().is_none_or(|sent| sent.start < offset);

        if self.has_offered && matches!(frame, SnapshotFrame::Resume(_)) {
            self.window = Some(offset..offset);
        } else if is_new && let Some(sent) = &mut self.window {
            *sent = offset..sent.end.max(offset);
        }
        is_new
    }
}

/// The receiver's side: one snapshot at a time.
pub(crate) struct Incoming<S: LogStore> {
    store: S,
    /// Whether a restore writes the data to the disk of the store.
    pub restores_to_store: bool,
    partial: Option<Partial<S::Writer>>,
    /// The last stream that has ended, for a sender that missed its result.
    last: Option<EndedStream>,
    /// A complete and durable snapshot, to be taken after each frame.
    pub finished: Option<(Message, S::Staged)>,
}

/// The result of a stream.
struct EndedStream {
    stream: u64,
    is_received: bool,
}

/// A snapshot whose first bytes have arrived.
struct Partial<W> {
    stream: u64,
    message: Message,
    reference: SnapshotReference,
    writer: W,
    offset: u64,
    crc: u32,
}

impl<S: LogStore> Incoming<S> {
    pub(crate) fn new(store: S) -> Self {
        Incoming {
            store,
            restores_to_store: false,
            partial: None,
            last: None,
            finished: None,
        }
    }

    /// Handles a frame of a sender, and returns the response.
    pub(crate) fn on_frame(
        &mut self,
        from: RaftId,
        stream: u64,
        frame: SnapshotFrame,
    ) -> Option<SnapshotFrame> {
        if let Some(last) = &self.last
            && last.stream == stream
        {
            return Some(SnapshotFrame::Done(last.is_received));
        }

        let response = match frame {
            SnapshotFrame::Begin(message) => self
                .begin(from, stream, &message)
                .map(SnapshotFrame::Resume),
            SnapshotFrame::Chunk(chunk) => {
                let partial = self.partial.as_mut().filter(|own| own.stream == stream)?;
                partial.write(&chunk).map(SnapshotFrame::Ack)
            }
            // The other frames are for a sender.
            _ => return None,
        };

        let response = response.and_then(|response| self.finish_or(response));
        let response = response.unwrap_or_else(|e| {
            log::warn!("snapshot of node {from} refused: {e}");
            self.partial.take_if(|failed| failed.stream == stream);
            SnapshotFrame::Done(false)
        });

        if let SnapshotFrame::Done(is_received) = response {
            self.last = Some(EndedStream {
                stream,
                is_received,
            });
        }
        Some(response)
    }

    /// Accepts an offer, and returns the bytes of its snapshot that have arrived.
    fn begin(&mut self, from: RaftId, stream: u64, message: &[u8]) -> Result<u64, Box<dyn Error>> {
        let message = Message::from_bytes(message)?;
        let metadata = message.get_snapshot().get_metadata();
        let index = metadata.index;
        let term = metadata.term;
        let reference = SnapshotReference::from_bytes(&message.get_snapshot().data)?;
        if message.get_msg_type() != MessageType::MsgSnapshot
            || message.from != from
            || (reference.index, reference.term) != (index, term)
        {
            return Err("inconsistent message".into());
        }
        if reference.data_bytes > SNAPSHOT_BYTES_MAX {
            let bytes = reference.data_bytes;
            return Err(format!("{bytes} bytes exceed {SNAPSHOT_BYTES_MAX}").into());
        }

        if let Some(partial) = &mut self.partial {
            if message.term < partial.message.term {
                return Err("a snapshot of a later term is being received".into());
            }
            if partial.reference == reference {
                partial.stream = stream;
                partial.message = message;
                return Ok(partial.offset);
            }
        }
        // Free the disk space of the earlier snapshot before the new one takes any.
        self.partial = None;

        // A restore that runs out of space would be repeated by each start.
        let needed = restore_bytes(reference.data_bytes);
        if self.restores_to_store && !self.store.has_space(BulkWrite::Snapshot, needed) {
            return Err(format!(
                "disk full: its restore needs {needed} free bytes; enlarge the disk"
            )
            .into());
        }

        let conf_state = metadata.get_conf_state();
        self.partial = Some(Partial {
            writer: self.store.stage_snapshot(index, term, conf_state)?,
            stream,
            message,
            reference,
            offset: 0,
            crc: 0,
        });
        Ok(0)
    }

    /// Finishes a complete snapshot, or returns `response`.
    fn finish_or(&mut self, response: SnapshotFrame) -> Result<SnapshotFrame, Box<dyn Error>> {
        let is_complete = |part: &mut Partial<_>| part.offset == part.reference.data_bytes;
        let Some(whole) = self.partial.take_if(is_complete) else {
            return Ok(response);
        };
        if whole.crc != whole.reference.data_crc {
            return Err("checksum mismatch".into());
        }

        self.finished = Some((whole.message, self.store.finish_snapshot(whole.writer)?));
        Ok(SnapshotFrame::Done(true))
    }
}

impl<W: Write> Partial<W> {
    /// Writes a chunk if it is the next one and intact. Returns the bytes that have arrived.
    fn write(&mut self, Chunk { offset, crc, data }: &Chunk) -> Result<u64, Box<dyn Error>> {
        let end = self.offset + data.len() as u64;
        if *offset == self.offset
            && end <= self.reference.data_bytes
            && crc32c::crc32c(data) == *crc
        {
            self.writer.write_all(data)?;
            self.offset = end;
            self.crc = crc32c::crc32c_append(self.crc, data);
        }
        Ok(self.offset)
    }
}

#[cfg(test)]
mod tests {
    use raft_rocks::RaftMachineStorage;

    use super::*;
    use crate::scratch::Scratch;

    fn data(len: u64) -> Vec<u8> {
        (0..len).map(|at| (at % 251) as u8).collect()
    }

    /// Returns raft's message, with the length and checksum of the data.
    fn offer(data: &[u8], term: u64) -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        message.from = 1;
        message.to = 2;
        message.term = term;
        let reference = SnapshotReference {
            index: 10,
            term: 3,
            data_bytes: data.len() as u64,
            data_crc: crc32c::crc32c(data),
        };
        let snapshot = message.mut_snapshot();
        snapshot.data = reference.to_bytes().into();
        snapshot.mut_metadata().index = 10;
        snapshot.mut_metadata().term = 3;
        message
    }

    fn begin(message: &Message) -> SnapshotFrame {
        let message = message.to_bytes().unwrap();
        SnapshotFrame::Begin(message)
    }

    fn chunk_of(data: &[u8], offset: u64, len: u64) -> SnapshotFrame {
        let data = data[offset as usize..(offset + len) as usize].to_vec();
        let crc = crc32c::crc32c(&data);
        SnapshotFrame::Chunk(Chunk { offset, crc, data })
    }

    type Receiver = Incoming<RaftMachineStorage>;

    /// Returns the sender of a stored snapshot with this data.
    fn sender(scratch: &Scratch, data: &[u8]) -> Outgoing<RaftMachineStorage> {
        let mut writer =
            LogStore::stage_snapshot(&scratch.store, 10, 3, &(vec![1], vec![]).into()).unwrap();
        writer.write_all(data).unwrap();
        scratch.store.begin_with(writer.finish().unwrap()).unwrap();
        Outgoing::new(scratch.store.clone(), &offer(data, 5)).unwrap()
    }

    fn next_chunk(outgoing: &mut Outgoing<RaftMachineStorage>) -> Option<SnapshotFrame> {
        outgoing.read(outgoing.next_offset()?).unwrap()
    }

    /// Runs a stream through a network that may change or lose frames, until 30 offers in a row
    /// have no effect.
    fn stream(
        incoming: &mut Receiver,
        stream: u64,
        data: &[u8],
        mut network: impl FnMut(SnapshotFrame) -> Option<SnapshotFrame>,
    ) -> bool {
        let scratch = Scratch::new();
        let mut outgoing = sender(&scratch, data);
        let mut offers = 0;
        while offers < 30 {
            let frame = next_chunk(&mut outgoing).unwrap_or_else(|| {
                offers += 1;
                outgoing.offer()
            });
            match network(frame).and_then(|frame| network(incoming.on_frame(1, stream, frame)?)) {
                Some(SnapshotFrame::Done(ok)) => return ok,
                Some(response) if outgoing.on_frame(&response) => offers = 0,
                _ => {}
            }
        }
        false
    }

    #[test]
    fn snapshot_arrives_over_network_that_loses_and_changes_chunks() {
        let scratch = Scratch::new();
        let data = data(5 * CHUNK_BYTES + 17);
        for seed in 0..20 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut incoming = Incoming::new(scratch.store.clone());
            // Of 256 frames, about 50 are lost. Of 256 chunks, about 30 are corrupted.
            let ok = stream(&mut incoming, 1, &data, |mut frame| {
                if let SnapshotFrame::Chunk(chunk) = &mut frame {
                    chunk.data[0] ^= u8::from(rng.u8(..) < 30);
                }
                (rng.u8(..) >= 50).then_some(frame)
            });
            assert!(ok && incoming.finished.is_some(), "seed {seed}");
        }
    }

    #[test]
    fn empty_snapshot_needs_no_chunk() {
        let scratch = Scratch::new();
        let mut incoming = Incoming::new(scratch.store.clone());
        let response = incoming.on_frame(1, 1, begin(&offer(&[], 5)));
        assert_eq!(response, Some(SnapshotFrame::Done(true)));
    }

    #[test]
    fn broken_stream_is_continued_by_another_sender() {
        let scratch = Scratch::new();
        let data = data(8 * CHUNK_BYTES);
        let mut incoming = Incoming::new(scratch.store.clone());

        let mut chunks = 0;
        assert!(!stream(&mut incoming, 1, &data, |frame| {
            chunks += usize::from(matches!(frame, SnapshotFrame::Chunk(_)));
            (chunks <= 5).then_some(frame)
        }));

        let mut offsets = Vec::new();
        assert!(stream(&mut incoming, 2, &data, |frame| {
            if let SnapshotFrame::Chunk(Chunk { offset, .. }) = frame {
                offsets.push(offset);
            }
            Some(frame)
        }));
        assert_eq!(offsets, [5, 6, 7].map(|chunk| chunk * CHUNK_BYTES));
    }

    /// Returns the numbers of the chunks that a sender sends next.
    fn next_chunks(outgoing: &mut Outgoing<RaftMachineStorage>) -> Vec<u64> {
        let number = |frame| match frame {
            SnapshotFrame::Chunk(chunk) => chunk.offset / CHUNK_BYTES,
            other => panic!("{other:?}"),
        };
        std::iter::from_fn(|| next_chunk(outgoing))
            .map(number)
            .collect()
    }

    #[test]
    fn unacknowledged_data_is_bounded_by_the_window() {
        let scratch = Scratch::new();
        let mut outgoing = sender(&scratch, &data(12 * CHUNK_BYTES));
        outgoing.offer();
        assert_eq!(next_chunks(&mut outgoing), []);
        assert!(outgoing.on_frame(&SnapshotFrame::Resume(0)));
        assert_eq!(next_chunks(&mut outgoing), Vec::from_iter(0..8));
        assert!(outgoing.on_frame(&SnapshotFrame::Ack(2 * CHUNK_BYTES)));
        assert!(!outgoing.on_frame(&SnapshotFrame::Ack(2 * CHUNK_BYTES)));
        assert_eq!(next_chunks(&mut outgoing), [8, 9]);
    }

    /// Regression: on a slow network, each repeated offer made the sender repeat the chunks that
    /// had followed it.
    #[test]
    fn late_response_to_an_offer_repeats_no_chunk() {
        let scratch = Scratch::new();
        let mut outgoing = sender(&scratch, &data(20 * CHUNK_BYTES));
        outgoing.offer();
        outgoing.on_frame(&SnapshotFrame::Resume(0));
        next_chunks(&mut outgoing);

        outgoing.offer();
        outgoing.on_frame(&SnapshotFrame::Ack(WINDOW_BYTES));
        assert_eq!(next_chunks(&mut outgoing), Vec::from_iter(8..16));
        assert!(!outgoing.on_frame(&SnapshotFrame::Resume(WINDOW_BYTES)));
        assert_eq!(next_chunks(&mut outgoing), []);
    }

    #[test]
    fn snapshot_with_wrong_checksum_is_refused() {
        let scratch = Scratch::new();
        let good = data(10);
        let mut message = offer(&good, 5);
        let mut reference = SnapshotReference::from_bytes(&message.get_snapshot().data).unwrap();
        reference.data_crc ^= 1;
        message.mut_snapshot().data = reference.to_bytes().into();

        let mut incoming = Incoming::new(scratch.store.clone());
        incoming.on_frame(1, 1, begin(&message));
        let reply = incoming.on_frame(1, 1, chunk_of(&good, 0, 10));
        assert_eq!(reply, Some(SnapshotFrame::Done(false)));
        assert!(incoming.finished.is_none());
    }

    #[test]
    fn offer_is_refused_if_too_large_or_of_earlier_term() {
        let scratch = Scratch::new();
        let mut incoming = Incoming::new(scratch.store.clone());
        let mut is_refused = |stream, message: &Message| {
            incoming.on_frame(1, stream, begin(message)) == Some(SnapshotFrame::Done(false))
        };
        let mut large = offer(&[], 5);
        let mut reference = SnapshotReference::from_bytes(&large.get_snapshot().data).unwrap();
        reference.data_bytes = SNAPSHOT_BYTES_MAX + 1;
        large.mut_snapshot().data = reference.to_bytes().into();

        assert!(is_refused(1, &large));
        assert!(!is_refused(2, &offer(&data(10), 5)));
        assert!(is_refused(3, &offer(&data(11), 4)));
        assert!(!is_refused(4, &offer(&data(11), 6)));
    }

    #[test]
    fn sender_that_missed_the_result_gets_it_again() {
        let scratch = Scratch::new();
        let data = data(10);
        let mut incoming = Incoming::new(scratch.store.clone());
        incoming.on_frame(1, 1, begin(&offer(&data, 5)));
        incoming.on_frame(1, 1, chunk_of(&data, 0, 10));
        assert!(incoming.finished.take().is_some());

        let again = incoming.on_frame(1, 1, begin(&offer(&data, 5)));
        assert_eq!(again, Some(SnapshotFrame::Done(true)));
        assert!(incoming.finished.is_none());
    }
}
