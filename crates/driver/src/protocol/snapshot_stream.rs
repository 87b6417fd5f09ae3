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
//! 3. A stream fails after a time without progress, never because of its total duration.
//! 4. Neither side holds more than the window in memory.

use std::io::Write;
use std::time::Duration;

use raft::eraftpb::{Message, MessageType};
use raft_rocks::{RaftMessage, SnapshotReference};

use crate::model::log_store::LogStore;
use crate::protocol::transport::{Chunk, SnapshotFrame};

/// Bytes of data in one frame.
pub(crate) const CHUNK_BYTES: u64 = 256 << 10;
/// Bytes of data sent but not acknowledged.
const WINDOW_BYTES: u64 = 8 * CHUNK_BYTES;
/// Larger snapshots are refused.
const SNAPSHOT_BYTES_MAX: u64 = 1 << 40;

/// The sender's side.
#[derive(Debug)]
pub(crate) struct Outgoing {
    total: u64,
    /// The next byte to send; `None` until the receiver requests the data.
    next: Option<u64>,
    acked: u64,
    timeout: Duration,
    progress_at: Duration,
    offered_at: Option<Duration>,
}

/// The sender's next action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Offer,
    Send { offset: u64, len: u64 },
    Wait(Duration),
    GiveUp,
}

impl Outgoing {
    /// Starts a stream of `total` bytes that fails after `timeout` without progress.
    pub(crate) fn new(total: u64, timeout: Duration, now: Duration) -> Self {
        Outgoing {
            total,
            next: None,
            acked: 0,
            timeout,
            progress_at: now,
            offered_at: None,
        }
    }

    pub(crate) fn next_action(&self, now: Duration) -> Action {
        if now >= self.progress_at + self.timeout {
            return Action::GiveUp;
        }
        let Some(offered_at) = self.offered_at else {
            return Action::Offer;
        };
        if let Some(offset) = self.next
            && offset < self.total
            && offset < self.acked + WINDOW_BYTES
        {
            let len = CHUNK_BYTES.min(self.total - offset);
            return Action::Send { offset, len };
        }
        let retry = (self.timeout / 10).min(Duration::from_secs(1));
        let retry_at = offered_at.max(self.progress_at) + retry;
        if now >= retry_at {
            Action::Offer
        } else {
            Action::Wait(retry_at - now)
        }
    }

    /// Notes that the frame of an action was sent.
    pub(crate) fn sent(&mut self, action: Action, now: Duration) {
        if let Action::Send { offset, len } = action {
            self.next = Some(offset + len);
        } else {
            self.offered_at = Some(now);
        }
    }

    /// Handles a frame of the receiver. Returns whether the stream succeeded, once it has ended.
    pub(crate) fn on_frame(&mut self, frame: &SnapshotFrame, now: Duration) -> Option<bool> {
        match *frame {
            SnapshotFrame::Resume(offset) if offset <= self.total => {
                // A receiver that repeats itself makes no progress.
                if self.next.is_none() || offset > self.acked {
                    self.progress_at = now;
                }
                self.next = Some(offset);
                self.acked = offset;
            }
            SnapshotFrame::Ack(offset) if offset > self.acked && offset <= self.total => {
                self.acked = offset;
                self.next = self.next.map(|next| next.max(offset));
                self.progress_at = now;
            }
            SnapshotFrame::Done(ok) => return Some(ok),
            _ => {}
        }
        None
    }
}

/// The receiver's side: one snapshot at a time.
pub(crate) struct Incoming<S: LogStore> {
    store: S,
    partial: Option<Partial<S::Writer>>,
    /// The result of the last stream, for a sender that missed it.
    last: Option<(u64, bool)>,
    /// A complete and durable snapshot, to be taken after each frame.
    pub finished: Option<(Message, S::Staged)>,
}

/// A snapshot whose first bytes have arrived.
struct Partial<W> {
    stream: u64,
    message: Message,
    reference: SnapshotReference,
    writer: W,
    offset: u64,
    crc: u32,
    /// The offset that the receiver requested last after a gap.
    gap_at: Option<u64>,
}

impl<S: LogStore> Incoming<S> {
    pub(crate) fn new(store: S) -> Self {
        Incoming {
            store,
            partial: None,
            last: None,
            finished: None,
        }
    }

    /// Handles a frame of a sender, and returns the reply.
    pub(crate) fn on_frame(
        &mut self,
        from: u64,
        stream: u64,
        frame: SnapshotFrame,
    ) -> Option<SnapshotFrame> {
        match frame {
            SnapshotFrame::Begin(message) => self.begin(from, stream, &message),
            SnapshotFrame::Chunk(Chunk { offset, crc, data }) => {
                self.chunk(stream, offset, crc, &data)
            }
            // These are for a sender.
            _ => None,
        }
    }

    fn begin(&mut self, from: u64, stream: u64, message: &[u8]) -> Option<SnapshotFrame> {
        if let Some((last, ok)) = self.last
            && last == stream
        {
            return Some(SnapshotFrame::Done(ok));
        }
        if let Err(reason) = self.accept(from, stream, message) {
            log::warn!("snapshot of node {from} refused: {reason}");
            return Some(SnapshotFrame::Done(false));
        }
        self.finish_or(SnapshotFrame::Resume)
    }

    fn accept(&mut self, from: u64, stream: u64, message: &[u8]) -> Result<(), String> {
        let message = Message::from_bytes(message).map_err(|e| e.to_string())?;
        let snapshot = message.get_snapshot();
        let metadata = snapshot.get_metadata().clone();
        let reference = SnapshotReference::from_bytes(&snapshot.data).map_err(|e| e.to_string())?;
        if message.get_msg_type() != MessageType::MsgSnapshot
            || message.from != from
            || (reference.index, reference.term) != (metadata.index, metadata.term)
        {
            return Err("inconsistent message".to_owned());
        }
        if reference.data_bytes > SNAPSHOT_BYTES_MAX {
            let bytes = reference.data_bytes;
            return Err(format!("{bytes} bytes exceed {SNAPSHOT_BYTES_MAX}"));
        }
        if let Some(partial) = &mut self.partial {
            if message.term < partial.message.term {
                return Err("a snapshot of a later term is being received".to_owned());
            }
            if partial.reference == reference {
                (partial.stream, partial.message) = (stream, message);
                partial.gap_at = None;
                return Ok(());
            }
        }
        // Frees its disk space before the next one takes any.
        self.partial = None;
        let conf_state = metadata.get_conf_state();
        let writer = self
            .store
            .stage_snapshot(metadata.index, metadata.term, conf_state)
            .map_err(|e| e.to_string())?;
        self.partial = Some(Partial {
            stream,
            message,
            reference,
            writer,
            offset: 0,
            crc: 0,
            gap_at: None,
        });
        Ok(())
    }

    fn chunk(&mut self, stream: u64, offset: u64, crc: u32, data: &[u8]) -> Option<SnapshotFrame> {
        let partial = self.partial.as_mut();
        let partial = partial.filter(|partial| partial.stream == stream)?;
        let expected = partial.offset;
        if offset < expected {
            // A repetition: the acknowledgement may be lost.
            return Some(SnapshotFrame::Ack(expected));
        }
        let end = offset.saturating_add(data.len() as u64);
        let is_valid = crc32c::crc32c(data) == crc && end <= partial.reference.data_bytes;
        if offset > expected || !is_valid {
            let is_repeated = partial.gap_at.replace(expected) == Some(expected);
            let resume = SnapshotFrame::Resume(expected);
            return (!is_repeated).then_some(resume);
        }
        if let Err(e) = partial.writer.write_all(data) {
            log::warn!("cannot write a received snapshot: {e}");
            return self.end(stream, false);
        }
        partial.offset = end;
        partial.crc = crc32c::crc32c_append(partial.crc, data);
        self.finish_or(SnapshotFrame::Ack)
    }

    /// Finishes a complete snapshot, or replies with the received bytes.
    fn finish_or(&mut self, reply: impl FnOnce(u64) -> SnapshotFrame) -> Option<SnapshotFrame> {
        let is_complete = |part: &mut Partial<_>| part.offset == part.reference.data_bytes;
        let Some(partial) = self.partial.take_if(is_complete) else {
            return self.partial.as_ref().map(|partial| reply(partial.offset));
        };
        let stream = partial.stream;
        if partial.crc != partial.reference.data_crc {
            log::warn!("checksum mismatch in a received snapshot");
            return self.end(stream, false);
        }
        match self.store.finish_snapshot(partial.writer) {
            Ok(staged) => {
                self.finished = Some((partial.message, staged));
                self.end(stream, true)
            }
            Err(e) => {
                log::warn!("cannot store a received snapshot: {e}");
                self.end(stream, false)
            }
        }
    }

    fn end(&mut self, stream: u64, ok: bool) -> Option<SnapshotFrame> {
        self.partial = None;
        self.last = Some((stream, ok));
        Some(SnapshotFrame::Done(ok))
    }
}

#[cfg(test)]
mod tests {
    use raft_rocks::RaftMachineStorage;

    use super::*;
    use crate::scratch::Scratch;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn data(len: u64) -> Vec<u8> {
        (0..len).map(|at| (at % 251) as u8).collect()
    }

    /// Returns raft's message, with the length and checksum of the data.
    fn offer(data: &[u8], term: u64) -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgSnapshot);
        (message.from, message.to, message.term) = (1, 2, term);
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

    /// Runs a stream that loses some frames; returns its result and its seconds.
    fn stream(
        incoming: &mut Receiver,
        stream: u64,
        data: &[u8],
        mut is_lost: impl FnMut(&SnapshotFrame) -> bool,
    ) -> (bool, u64) {
        let message = offer(data, 5);
        let mut outgoing = Outgoing::new(data.len() as u64, TIMEOUT, at(0));
        let mut seconds = 0;
        loop {
            let action = outgoing.next_action(at(seconds));
            let frame = match action {
                Action::Offer => begin(&message),
                Action::Send { offset, len } => chunk_of(data, offset, len),
                Action::Wait(_) => {
                    seconds += 1;
                    continue;
                }
                Action::GiveUp => return (false, seconds),
            };
            outgoing.sent(action, at(seconds));
            if is_lost(&frame) {
                continue;
            }
            let reply = incoming.on_frame(1, stream, frame);
            if let Some(reply) = reply.filter(|reply| !is_lost(reply))
                && let Some(ok) = outgoing.on_frame(&reply, at(seconds))
            {
                return (ok, seconds);
            }
        }
    }

    #[test]
    fn snapshot_arrives_over_lossy_network() {
        let scratch = Scratch::new();
        let data = data(5 * CHUNK_BYTES + 17);
        for seed in 0..20 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut incoming = Incoming::new(scratch.store.clone());
            let (ok, _) = stream(&mut incoming, 1, &data, |_| rng.u8(..) < 50);
            assert!(ok, "seed {seed}");
        }
    }

    #[test]
    fn empty_snapshot_needs_no_chunk() {
        let scratch = Scratch::new();
        let mut incoming = Incoming::new(scratch.store.clone());
        assert_eq!(stream(&mut incoming, 1, &[], |_| false), (true, 0));
    }

    #[test]
    fn broken_stream_is_continued_by_another_sender() {
        let scratch = Scratch::new();
        let data = data(8 * CHUNK_BYTES);
        let mut incoming = Incoming::new(scratch.store.clone());
        let mut chunks = 0;
        let broken = stream(&mut incoming, 1, &data, |frame| {
            chunks += usize::from(matches!(frame, SnapshotFrame::Chunk(Chunk { .. })));
            chunks > 5
        });
        assert_eq!(broken, (false, TIMEOUT.as_secs()));
        let mut offsets = Vec::new();
        let (ok, _) = stream(&mut incoming, 2, &data, |frame| {
            if let SnapshotFrame::Chunk(Chunk { offset, .. }) = frame {
                offsets.push(*offset);
            }
            false
        });
        assert!(ok);
        assert_eq!(offsets, [5, 6, 7].map(|chunk| chunk * CHUNK_BYTES));
    }

    /// Pitfall 7: a timeout for the whole stream.
    #[test]
    fn stream_fails_without_progress_but_not_when_slow() {
        let mut outgoing = Outgoing::new(1000 * CHUNK_BYTES, TIMEOUT, at(0));
        outgoing.sent(Action::Offer, at(0));
        outgoing.on_frame(&SnapshotFrame::Resume(0), at(0));
        let mut now = 0;
        for chunk in 1..=1000 {
            outgoing.sent(outgoing.next_action(at(now)), at(now));
            now += 29;
            assert_ne!(outgoing.next_action(at(now)), Action::GiveUp);
            let offset = chunk * CHUNK_BYTES;
            outgoing.on_frame(&SnapshotFrame::Ack(offset), at(now));
        }
        assert_ne!(outgoing.next_action(at(now + 29)), Action::GiveUp);
        assert_eq!(outgoing.next_action(at(now + 30)), Action::GiveUp);
    }

    #[test]
    fn unacknowledged_data_is_bounded_by_the_window() {
        let mut outgoing = Outgoing::new(1 << 30, TIMEOUT, at(0));
        outgoing.sent(Action::Offer, at(0));
        outgoing.on_frame(&SnapshotFrame::Resume(0), at(0));
        let mut sent = 0;
        while let action @ Action::Send { len, .. } = outgoing.next_action(at(0)) {
            outgoing.sent(action, at(0));
            sent += len;
        }
        assert_eq!(sent, WINDOW_BYTES);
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
