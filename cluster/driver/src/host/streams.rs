//! Snapshot streams: a task for each outgoing one, and the received frames. Their reads and writes run in the
//! snapshot pool, which no stream occupies while it waits for the network.
//!
//! A stream fails after a time without progress, never because of its total duration.

use std::collections::hash_map::Entry;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft::SnapshotStatus;
use raft::eraftpb::Message;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::group::{Group, Queue};
use super::mailbox::Event;
use crate::model::{BatchMachine, Error, LogStore};
use crate::protocol::{Body, Envelope, Outgoing, SendError, SnapshotFrame};
use crate::replica::Input;

/// The pause after the transport's queue was full.
const FULL_PAUSE: Duration = Duration::from_millis(10);
/// Frames that wait for one side of a stream. It misses further ones, and the protocol repeats them.
const FRAMES_MAX: usize = 32;

impl<S: LogStore, M: BatchMachine> Group<S, M> {
    /// Passes a frame to its side of a stream.
    pub(super) fn on_frame(self: &Arc<Self>, stream: u64, frame: SnapshotFrame, reply: Envelope) {
        let (from, jobs) = (reply.packet.to.0, self.queue(Queue::Frames).0);
        if !matches!(frame, SnapshotFrame::Begin(_) | SnapshotFrame::Chunk(_)) {
            let outgoing = self.outgoing.lock();
            if let Some((_, sender)) = outgoing.get(&from).filter(|(id, _)| *id == stream) {
                let _ = sender.try_send(frame);
            }
        } else if jobs
            .lock()
            .as_ref()
            .is_none_or(|jobs| jobs.len() < FRAMES_MAX)
        {
            self.call(Queue::Frames, move |group| {
                let (place, mut incoming) = (&group.place, group.incoming.lock());
                let response = incoming.on_frame(from, stream, frame);
                if let Some((message, staged)) = incoming.finished.take() {
                    // Its file is deleted outside of the lock.
                    let _refused = group.replica.lock().on_snapshot_received(message, staged);
                    place.mailbox.send(Event::Wake);
                }
                if let Some(body) = response.map(|frame| Body::Snapshot(stream, frame)) {
                    place.host.send_for(&place.mailbox, reply.with_body(body));
                }
                Ok(())
            });
        }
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
        self.place.host.0.executor.handle.spawn(async move {
            let sent = group.stream(&message, stream, &envelope, frames).await;
            let sent = sent.inspect_err(|e| {
                log::info!(
                    "group {}: snapshot stream to node {to} failed: {e}",
                    group.place.group
                );
            });
            #[cfg(feature = "metrics")]
            if sent.is_ok() {
                let metrics = group.place.host.metrics();
                metrics.record(|m| m.snapshots_sent.increment(1));
            }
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
        let host = &self.place.host;
        let stopped = || io::Error::other("the sender has stopped, or the receiver was removed");
        let _place = tokio::select! {
            place = host.streams_to(&envelope.address).acquire_owned() => place,
            _ = frames.recv() => return Err(stopped()),
        };
        let mut outgoing = Outgoing::new(self.store.clone(), message)?;
        let patience = self.place.options.snapshot_timeout;
        let silence = (patience / 10).min(Duration::from_secs(1));
        let (mut frame, mut progress_at) = (Some(outgoing.offer()), Instant::now());
        while progress_at.elapsed() < patience {
            if let Some(offset) = outgoing.next_offset().filter(|_| frame.is_none()) {
                let begun = Instant::now();
                let read = move || outgoing.read(offset).map(|chunk| (outgoing, chunk));
                let read = host.0.snapshot_pool.run(read).await;
                let read = read.and_then(|read| read.map_err(Error::machine("read a snapshot")));
                let read = read.inspect_err(|e| self.snapshot_failed("send a snapshot", e));
                (outgoing, frame) = read.map_err(io::Error::other)?;
                if frame.is_none() {
                    return Err(io::Error::other("a newer snapshot has replaced it"));
                }
                progress_at += begun.elapsed();
            }
            let send = |frame| host.send(envelope.with_body(Body::Snapshot(stream, frame)));
            let pause = match frame.clone().map(send) {
                None => silence,
                Some(Ok(Err(SendError::Full))) => FULL_PAUSE,
                Some(Ok(Ok(()))) => {
                    frame = None;
                    continue;
                }
                Some(_) => return Err(io::ErrorKind::HostUnreachable.into()),
            };
            match timeout(pause, frames.recv()).await {
                Err(_) => frame = frame.or_else(|| Some(outgoing.offer())),
                Ok(None) => return Err(stopped()),
                Ok(Some(SnapshotFrame::Done(true))) => return Ok(()),
                Ok(Some(SnapshotFrame::Done(false))) => return Err(io::Error::other("refused")),
                Ok(Some(response)) if outgoing.on_frame(&response) => progress_at = Instant::now(),
                Ok(Some(_)) => {}
            }
        }
        Err(io::Error::other("no progress"))
    }
}
