//! Snapshot streams: a task for each outgoing one, and the received frames. Their reads and writes run in the
//! snapshot pool, which no stream occupies while it waits for the network.

use std::collections::hash_map::Entry;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft::SnapshotStatus;
use raft::eraftpb::Message;
use raft_rocks::{RaftMessage, SnapshotReference};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::group::{Group, ReceivedFrame, Worker};
use super::mailbox::Event;
use crate::model::error::{Error, Result};
use crate::model::log_store::LogStore;
use crate::model::state_machine::StateMachine;
use crate::protocol::snapshot_stream::{Action, Outgoing};
use crate::protocol::transport::{Body, Chunk, Envelope, Packet, SendError, SnapshotFrame};
use crate::replica::Input;

/// The pause after the transport's queue was full.
const FULL_PAUSE: Duration = Duration::from_millis(10);
/// Frames that wait for one side of a stream. It misses further ones, and the protocol repeats them.
const FRAMES_MAX: usize = 32;

impl<S: LogStore, M: StateMachine> Group<S, M> {
    const RECEIVER: Worker<Self, ReceivedFrame> = Worker {
        name: "the receiver of a snapshot",
        parts: |group| (&group.frames, &group.place.host.0.snapshot_pool),
        run: Self::receive_frame,
    };

    /// Passes a frame to its side of a stream.
    pub(super) fn on_frame(self: &Arc<Self>, packet: Packet, reply: Envelope) {
        let Body::Snapshot(stream, frame) = packet.body else {
            return;
        };
        if let SnapshotFrame::Begin(_) | SnapshotFrame::Chunk(_) = frame {
            self.push(Self::RECEIVER, |frames| {
                frames.extend((frames.len() < FRAMES_MAX).then_some((stream, frame, reply)));
            });
        } else if let Some((_, sender)) = self
            .outgoing
            .lock()
            .get(&packet.from)
            .filter(|(id, _)| *id == stream)
        {
            let _ = sender.try_send(frame);
        }
    }

    fn receive_frame(self: &Arc<Self>, (stream, frame, reply): ReceivedFrame) -> Result<()> {
        let (mailbox, mut incoming) = (&self.place.mailbox, self.incoming.lock());
        if mailbox.is_closed() {
            return Ok(());
        }
        let frame = incoming.on_frame(reply.packet.to, stream, frame);
        if let Some((message, staged)) = incoming.finished.take() {
            self.replica.lock().on_snapshot_received(message, staged);
            mailbox.send(Event::Wake);
        }
        if let Some(frame) = frame {
            self.place
                .host
                .send_for(mailbox, reply.with_body(Body::Snapshot(stream, frame)));
        }
        Ok(())
    }

    /// Streams the snapshot of a message, unless its receiver has a stream, and reports the end.
    pub(super) fn send_snapshot(self: &Arc<Self>, message: Message, envelope: Envelope) {
        let (to, stream, (sender, frames)) =
            (message.to, fastrand::u64(..), mpsc::channel(FRAMES_MAX));
        let mut outgoing = self.outgoing.lock();
        let Entry::Vacant(place) = outgoing.entry(to) else {
            self.place
                .mailbox
                .input(Input::SnapshotSent(to, SnapshotStatus::Failure));
            return;
        };
        place.insert((stream, sender));
        let group = Arc::clone(self);
        self.place.host.0.runtime.spawn(async move {
            let sent = group.stream(&message, stream, &envelope, frames).await;
            let sent = sent.inspect_err(|e| {
                log::info!(
                    "group {}: snapshot stream to node {to} failed: {e}",
                    group.place.group
                );
            });
            group.outgoing.lock().remove(&to);
            let status = sent.map_or(SnapshotStatus::Failure, |()| SnapshotStatus::Finish);
            group.place.mailbox.input(Input::SnapshotSent(to, status));
            group.release();
        });
    }

    async fn stream(
        &self,
        message: &Message,
        stream: u64,
        envelope: &Envelope,
        mut frames: mpsc::Receiver<SnapshotFrame>,
    ) -> io::Result<()> {
        let (host, stopped) = (&self.place.host, || {
            io::Error::other("the node has stopped")
        });
        let _place = tokio::select! {
            place = host.streams_to(&envelope.address).acquire_owned() => place,
            _ = frames.recv() => return Err(stopped()),
        };
        let reference = SnapshotReference::from_bytes(&message.get_snapshot().data)
            .map_err(io::Error::other)?;
        let offer = message.to_bytes()?;
        let (started, mut source) = (Instant::now(), None);
        let mut outgoing =
            Outgoing::new(reference.data_bytes, self.snapshot_timeout, Duration::ZERO);
        // The transport may have refused the last chunk.
        let mut chunk = Chunk::default();
        loop {
            let action = outgoing.next_action(started.elapsed());
            let frame = match action {
                Action::GiveUp => return Err(io::Error::other("no progress")),
                Action::Wait(pause) => Err(pause),
                Action::Offer => Ok(SnapshotFrame::Begin(offer.clone())),
                Action::Send { offset, len } => {
                    if (chunk.offset, chunk.data.len() as u64) != (offset, len) {
                        chunk = self
                            .read_chunk(&mut source, reference.clone(), offset, len)
                            .await?;
                    }
                    Ok(SnapshotFrame::Chunk(chunk.clone()))
                }
            };
            let pause = match frame
                .map(|frame| host.send(envelope.with_body(Body::Snapshot(stream, frame))))
            {
                Ok(Ok(Ok(()))) => {
                    outgoing.sent(action, started.elapsed());
                    None
                }
                Ok(Ok(Err(SendError::Full))) => Some(FULL_PAUSE),
                Ok(_) => return Err(io::ErrorKind::HostUnreachable.into()),
                Err(pause) => Some(pause),
            };
            let frame = match pause {
                None if frames.is_empty() && !frames.is_closed() => continue,
                pause => timeout(pause.unwrap_or_default(), frames.recv()).await,
            };
            let Ok(frame) = frame else { continue };
            match outgoing.on_frame(&frame.ok_or_else(stopped)?, started.elapsed()) {
                None => {}
                Some(true) => return Ok(()),
                Some(false) => return Err(io::Error::other("refused by the receiver")),
            }
        }
    }

    /// Reads a chunk. `source` keeps the reader and its position for the next one.
    async fn read_chunk(
        &self,
        source: &mut Option<(S::Reader, u64)>,
        reference: SnapshotReference,
        offset: u64,
        len: u64,
    ) -> io::Result<Chunk> {
        let (store, open) = (
            self.store.clone(),
            source.take().filter(|(_, position)| *position <= offset),
        );
        let read = move || -> io::Result<_> {
            let (mut reader, position) = match open {
                Some(open) => open,
                None => match store.open_snapshot().map_err(io::Error::other)? {
                    Some((index, reader)) if index == reference.index => (reader, 0),
                    _ => return Err(io::Error::other("a newer snapshot has replaced it")),
                },
            };
            io::copy(&mut (&mut reader).take(offset - position), &mut io::sink())?;
            let mut data = vec![0; len as usize];
            reader.read_exact(&mut data)?;
            if offset + len == reference.data_bytes {
                // The reader verifies the checksum at the end of the data.
                io::copy(&mut reader, &mut io::sink())?;
            }
            let crc = crc32c::crc32c(&data);
            Ok((reader, Chunk { offset, crc, data }))
        };
        let read = self.place.host.0.snapshot_pool.run(read).await;
        let read = read.and_then(|read| read.map_err(Error::machine("read a snapshot")));
        let read = read.inspect_err(|e| self.snapshot_failed("send a snapshot", e));
        let (reader, chunk) = read.map_err(io::Error::other)?;
        *source = Some((reader, offset + len));
        Ok(chunk)
    }
}
