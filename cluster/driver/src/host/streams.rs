//! Snapshot streams: a task for each outgoing one, and the received frames. Their reads and writes
//! run in the snapshot pool, which no stream occupies while it waits for the network.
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

use super::group::{Group, OutgoingStream, Queue};
use super::mailbox::Event;
use super::state::Registration;
use crate::model::{BatchMachine, Error, LogStore};
use crate::protocol::{Body, Envelope, Outgoing, SendError, SnapshotFrame};
use crate::replica::Input;

/// The pause after the transport's queue was full.
const FULL_PAUSE: Duration = Duration::from_millis(10);
/// The maximum number of frames that wait for one side of a stream. Further ones are dropped, and
/// the protocol repeats them.
const FRAMES_MAX: usize = 32;
/// A silent receiver gets the offer about this many times before the stream times out.
const OFFERS_PER_TIMEOUT: u32 = 10;
/// The longest pause between these offers, which applies if the timeout is long.
const OFFER_INTERVAL_MAX: Duration = Duration::from_secs(1);

impl<S: LogStore, M: BatchMachine> Group<S, M> {
    /// Passes a received frame to the incoming or outgoing stream that it belongs to. `reply` is
    /// addressed to the frame's sender.
    pub(super) fn on_frame(self: &Arc<Self>, stream: u64, frame: SnapshotFrame, reply: Envelope) {
        let from = reply.packet.to.0;
        let is_response = !matches!(frame, SnapshotFrame::Begin(_) | SnapshotFrame::Chunk(_));
        if is_response {
            if let Some(outgoing) = self.outgoing.lock().get(&from)
                && outgoing.id == stream
            {
                let _ = outgoing.responses.try_send(frame);
            }
            return;
        }

        let jobs = self.jobs(Queue::Frames);
        let waiting_frames = jobs.lock().as_ref().map_or(0, |jobs| jobs.len());
        if waiting_frames >= FRAMES_MAX {
            return;
        }

        self.call(Queue::Frames, move |group| {
            let Registration { host, mailbox, .. } = &group.registration;
            let mut incoming = group.incoming.lock();
            let response = incoming.on_frame(from, stream, frame);

            if let Some((message, staged)) = incoming.finished.take() {
                // The binding keeps a refused snapshot until the replica is unlocked, because its
                // drop deletes a file.
                let _refused = group.replica.lock().on_snapshot_received(message, staged);
                mailbox.send(Event::Wake);
            }

            if let Some(response) = response {
                host.send_for(mailbox, reply.with_body(Body::Snapshot(stream, response)));
            }
            Ok(())
        });
    }

    /// Starts a task that streams the snapshot of `message`, and reports the outcome to the
    /// replica. A second stream to the same receiver fails at once.
    pub(super) fn send_snapshot(self: &Arc<Self>, message: Message, envelope: Envelope) {
        let to = message.to;
        let stream = fastrand::u64(..);
        let (sender, responses) = mpsc::channel(FRAMES_MAX);

        let mut outgoing = self.outgoing.lock();
        let Entry::Vacant(slot) = outgoing.entry(to) else {
            self.registration
                .mailbox
                .input(Input::SnapshotSent(to, SnapshotStatus::Failure));
            return;
        };
        slot.insert(OutgoingStream {
            id: stream,
            responses: sender,
        });

        let group = Arc::clone(self);
        let executor = &self.registration.host.state.executor;
        executor.handle.spawn(async move {
            let sent = group.stream(&message, stream, &envelope, responses).await;
            if let Err(e) = &sent {
                log::info!(
                    "group {}: snapshot stream to node {to} failed: {e}",
                    group.registration.group
                );
            }
            #[cfg(feature = "metrics")]
            if sent.is_ok() {
                let metrics = group.registration.host.metrics();
                metrics.record(|metrics| metrics.snapshots_sent.increment(1));
            }

            group.outgoing.lock().remove(&to);
            let status = match sent {
                Ok(()) => SnapshotStatus::Finish,
                Err(_) => SnapshotStatus::Failure,
            };
            group
                .registration
                .mailbox
                .input(Input::SnapshotSent(to, status));
            group.release();
        });
    }

    /// Offers the stored snapshot, and sends its chunks until the receiver reports the end.
    async fn stream(
        &self,
        message: &Message,
        stream: u64,
        envelope: &Envelope,
        mut responses: mpsc::Receiver<SnapshotFrame>,
    ) -> io::Result<()> {
        let host = &self.registration.host;
        let stopped = || io::Error::other("the sender has stopped, or the receiver was removed");
        let _permit = tokio::select! {
            permit = host.stream_permits(&envelope.address).acquire_owned() => permit,
            _ = responses.recv() => return Err(stopped()),
        };

        let mut outgoing = Outgoing::new(self.store.clone(), message)?;
        let progress_timeout = self.registration.options.snapshot_timeout;
        let offer_interval = (progress_timeout / OFFERS_PER_TIMEOUT).min(OFFER_INTERVAL_MAX);
        let mut unsent = Some(outgoing.offer());
        let mut progress_at = Instant::now();

        while progress_at.elapsed() < progress_timeout {
            // 1. Read the next chunk. The time for that does not count towards the timeout.
            if let Some(offset) = outgoing.next_offset()
                && unsent.is_none()
            {
                let started_at = Instant::now();
                let read = move || outgoing.read(offset).map(|chunk| (outgoing, chunk));
                let result = host.state.snapshot_pool.run(read).await;
                (outgoing, unsent) = result
                    .and_then(|read| read.map_err(Error::machine("read a snapshot")))
                    .inspect_err(|e| self.snapshot_failed("send a snapshot", e))
                    .map_err(io::Error::other)?;
                if unsent.is_none() {
                    return Err(io::Error::other("a newer snapshot has replaced it"));
                }
                progress_at += started_at.elapsed();
            }

            // 2. Send the frame. If the transport's queue is full, keep it for another attempt.
            let mut pause = offer_interval;
            if let Some(frame) = unsent.clone() {
                match host.send(envelope.with_body(Body::Snapshot(stream, frame))) {
                    Ok(Ok(())) => {
                        unsent = None;
                        continue;
                    }
                    Ok(Err(SendError::Full)) => pause = FULL_PAUSE,
                    _ => return Err(io::ErrorKind::HostUnreachable.into()),
                }
            }

            // 3. Wait for a response. A silent receiver gets the offer again.
            match timeout(pause, responses.recv()).await {
                Err(_elapsed) => unsent = unsent.or_else(|| Some(outgoing.offer())),
                Ok(None) => return Err(stopped()),
                Ok(Some(SnapshotFrame::Done(true))) => return Ok(()),
                Ok(Some(SnapshotFrame::Done(false))) => return Err(io::Error::other("refused")),
                Ok(Some(response)) => {
                    let is_progress = outgoing.on_frame(&response);
                    if is_progress {
                        progress_at = Instant::now();
                    }
                }
            }
        }
        Err(io::Error::other("no progress"))
    }
}
