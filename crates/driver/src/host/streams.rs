//! The threads that send and receive snapshots.

use std::collections::HashSet;
use std::convert::Infallible;
use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft::eraftpb::Message;
use raft_rocks::SnapshotReference;

use crate::host::mailbox::Event;
use crate::host::routes::ReceivedFrame;
use crate::host::shared::Shared;
use crate::model::log_store::LogStore;
use crate::model::membership::NodeInfo;
use crate::protocol::snapshot_stream::{Action, Incoming, Outgoing};
use crate::protocol::transport::{Body, SendError, SnapshotFrame};
use crate::protocol::wire;

/// The pause after the transport's queue was full.
const FULL_PAUSE: Duration = Duration::from_millis(10);

/// The outgoing streams, one per receiver.
pub(crate) struct Streams<S> {
    store: S,
    shared: Arc<Shared>,
    /// The receivers.
    running: HashSet<u64>,
    started: u64,
    /// Each thread holds a clone until it has released the store.
    alive: Sender<Infallible>,
}

impl<S: LogStore> Streams<S> {
    pub(crate) fn new(store: S, shared: Arc<Shared>, alive: Sender<Infallible>) -> Self {
        Streams {
            store,
            shared,
            running: HashSet::new(),
            started: 0,
            alive,
        }
    }

    /// Starts to stream the snapshot of a message. Returns `false` if that is impossible; otherwise
    /// one [`Event::SnapshotSent`] follows.
    pub(crate) fn start(&mut self, message: Message) -> bool {
        let to = message.to;
        let node = self.shared.network.node(to);
        let Some(node) = node.filter(|_| !self.running.contains(&to)) else {
            return false;
        };
        self.started += 1;
        let transfer = self.shared.incarnation.wrapping_add(self.started);
        let frames = self.shared.frames.outgoing(transfer);
        let (store, shared) = (self.store.clone(), Arc::clone(&self.shared));
        let alive = self.alive.clone();
        let thread = std::thread::Builder::new().name("raft-stream".to_owned());
        let thread = thread.spawn(move || {
            let stream = || {
                Stream::open(&store, &shared, node, &message, transfer)
                    .and_then(|mut stream| stream.run(&frames))
            };
            let sent = catch_unwind(AssertUnwindSafe(stream));
            let sent = sent.unwrap_or_else(|_| Err(io::Error::other("the thread panicked")));
            if let Err(e) = &sent {
                log::info!("snapshot stream to node {to} failed: {e}");
            }
            shared.frames.remove(transfer);
            drop(store);
            let ok = sent.is_ok();
            shared.mailbox.send(Event::SnapshotSent { to, ok });
            drop(alive);
        });
        if let Err(e) = thread {
            log::warn!("cannot start a thread for a snapshot stream: {e}");
            self.shared.frames.remove(transfer);
            return false;
        }
        self.running.insert(to)
    }

    pub(crate) fn ended(&mut self, to: u64) {
        self.running.remove(&to);
    }
}

/// An outgoing stream.
struct Stream<'a, S: LogStore> {
    store: &'a S,
    shared: &'a Shared,
    node: NodeInfo,
    transfer: u64,
    message: Vec<u8>,
    index: u64,
    reader: S::Reader,
    position: u64,
    /// The offset and data of the last chunk.
    chunk: (u64, Vec<u8>),
    outgoing: Outgoing,
    started: Instant,
}

impl<'a, S: LogStore> Stream<'a, S> {
    fn open(
        store: &'a S,
        shared: &'a Shared,
        node: NodeInfo,
        message: &Message,
        transfer: u64,
    ) -> io::Result<Self> {
        let index = message.get_snapshot().get_metadata().index;
        let reference = SnapshotReference::from_bytes(&message.get_snapshot().data);
        let total = reference.map_err(io::Error::other)?.data_bytes;
        let timeout = shared.options.snapshot_timeout;
        Ok(Stream {
            store,
            shared,
            node,
            transfer,
            message: wire::message_bytes(message).map_err(io::Error::other)?,
            index,
            reader: open_at(store, index)?,
            position: 0,
            chunk: (0, Vec::new()),
            outgoing: Outgoing::new(total, timeout, Duration::ZERO),
            started: Instant::now(),
        })
    }

    fn run(&mut self, frames: &Receiver<SnapshotFrame>) -> io::Result<()> {
        loop {
            let pause = match self.outgoing.next_action(self.started.elapsed()) {
                Action::GiveUp => return Err(io::Error::other("no progress")),
                Action::Wait(pause) => pause,
                action => {
                    let (transfer, frame) = (self.transfer, self.frame_for(action)?);
                    let body = Body::Snapshot { transfer, frame };
                    match self.shared.network.send(&self.node, body) {
                        Ok(()) => {
                            self.outgoing.sent(action, self.started.elapsed());
                            Duration::ZERO
                        }
                        Err(SendError::Full) => FULL_PAUSE,
                        Err(SendError::Unreachable) => {
                            return Err(io::ErrorKind::HostUnreachable.into());
                        }
                    }
                }
            };
            let frame = match frames.recv_timeout(pause) {
                Ok(frame) => frame,
                Err(RecvTimeoutError::Timeout) => continue,
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(io::Error::other("the node has stopped"));
                }
            };
            match self.outgoing.on_frame(&frame, self.started.elapsed()) {
                None => {}
                Some(true) => return Ok(()),
                Some(false) => return Err(io::Error::other("refused by the receiver")),
            }
        }
    }

    fn frame_for(&mut self, action: Action) -> io::Result<SnapshotFrame> {
        let Action::Send { offset, len } = action else {
            return Ok(SnapshotFrame::Begin(self.message.clone()));
        };
        // The transport may have refused the last chunk.
        if self.chunk.0 != offset || self.chunk.1.len() as u64 != len {
            if offset < self.position {
                self.reader = open_at(self.store, self.index)?;
                self.position = 0;
            }
            let skip = offset - self.position;
            io::copy(&mut (&mut self.reader).take(skip), &mut io::sink())?;
            let mut data = vec![0; len as usize];
            self.reader.read_exact(&mut data)?;
            self.position = offset + len;
            self.chunk = (offset, data);
        }
        let data = self.chunk.1.clone();
        let crc = crc32c::crc32c(&data);
        Ok(SnapshotFrame::Chunk { offset, crc, data })
    }
}

/// Opens the stored snapshot if it still has this index.
fn open_at<S: LogStore>(store: &S, index: u64) -> io::Result<S::Reader> {
    match store.open_snapshot().map_err(io::Error::other)? {
        Some((at, reader)) if at == index => Ok(reader),
        _ => Err(io::Error::other("a newer snapshot has replaced it")),
    }
}

/// A received snapshot for the raft task.
pub(crate) type Arrived<S> = Mutex<Option<(Message, <S as LogStore>::Staged)>>;

/// Receives snapshots until the frame router is closed.
pub(crate) fn receive<S: LogStore>(
    store: S,
    frames: Receiver<ReceivedFrame>,
    shared: &Shared,
    arrived: &Arrived<S>,
) {
    let mut incoming = Incoming::new(store);
    for ReceivedFrame {
        from,
        transfer,
        frame,
    } in frames
    {
        let reply = incoming.on_frame(from, transfer, frame);
        if let Some(snapshot) = incoming.finished.take() {
            *arrived.lock() = Some(snapshot);
            shared.mailbox.send(Event::SnapshotReceived);
        }
        if let (Some(frame), Some(node)) = (reply, shared.network.node(from)) {
            // The sender repeats its frame without a reply.
            let _ = shared
                .network
                .send(&node, Body::Snapshot { transfer, frame });
        }
    }
}
