//! The outgoing stream to one receiver in one lane.
//!
//! A link is a queue and a task. The task opens a stream for the first packet, and lends the queue
//! to that stream. When the stream fails, the task takes the queue back, pauses, and opens another
//! stream for the next packet. The task ends when the link is idle or dropped.
//!
//! Invariants:
//! 1. Packets are sent in the order in which they were enqueued. When the stream breaks, all
//!    packets in transit and in the queue are lost together.
//! 2. The queue is bounded in packets and bytes. A packet is encoded only once it has a place.
//! 3. After a failure the link refuses packets for a pause that doubles with each further failure,
//!    and the node is notified: raft returns to probing, and a snapshot transfer fails at once.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks_driver::{Lane, NodeNumber, SendError, TransportHandle};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_stream::Stream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::call::{AddVersion, MESSAGE_BYTES_MAX};
use crate::connector::{connector, with_pings};
use crate::proto::Frame;
use crate::proto::peer_client::PeerClient;
use crate::tls::{ANY_NODE, Tls};

/// The idle timeout of a stream to [`ANY_NODE`], such as a joining node that gets one response.
const RESPONSE_IDLE: Duration = Duration::from_secs(5);
/// A stream that lasted this long resets the pause after a failure.
const STABLE_STREAM_DURATION: Duration = Duration::from_secs(10);

/// Limits and timeouts of a transport.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TransportOptions {
    /// The maximum number of queued packets per receiver and lane. Further packets are refused.
    /// Default: 65,536.
    pub packets_max: usize,
    /// The maximum bytes of queued messages per receiver. Default: 32 MiB.
    pub message_bytes_max: usize,
    /// The maximum bytes of queued snapshot chunks per receiver. Default: 8 MiB.
    pub snapshot_bytes_max: usize,
    /// Timeout for connecting, and for the TLS handshake. Default: 2 s.
    pub connect_timeout: Duration,
    /// A connection fails if the receiver's operating system does not respond for this long.
    /// Default: 4 s.
    pub keep_alive: Duration,
    /// The pause before reconnecting after the first failure. It doubles with each further one.
    /// Default: 50 ms.
    pub reconnect_min: Duration,
    /// The longest pause before reconnecting. Default: 2 s.
    pub reconnect_max: Duration,
    /// A stream is closed after it has carried no packets for this long. Default: 5 min.
    pub idle: Duration,
}

impl Default for TransportOptions {
    fn default() -> Self {
        TransportOptions {
            packets_max: 1 << 16,
            message_bytes_max: 32 << 20,
            snapshot_bytes_max: 8 << 20,
            connect_timeout: Duration::from_secs(2),
            keep_alive: Duration::from_secs(4),
            reconnect_min: Duration::from_millis(50),
            reconnect_max: Duration::from_secs(2),
            idle: Duration::from_secs(300),
        }
    }
}

/// State of a transport that all its links use.
pub(crate) struct LinkContext {
    pub options: TransportOptions,
    pub tls: Option<Tls>,
    pub runtime: Handle,
    /// The host that is notified of unreachable receivers.
    pub handle: OnceLock<TransportHandle>,
}

impl LinkContext {
    /// Returns a channel that connects at its first use, with the current certificates.
    fn channel(&self, address: &str, to: u64) -> Result<Channel, tonic::transport::Error> {
        let options = &self.options;
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}"))?;
        let mut endpoint = with_pings(endpoint, options.keep_alive);
        if let Some(tls) = &self.tls {
            // tonic's handshake has no timeout.
            let config = tls.client_config(to).timeout(options.connect_timeout);
            endpoint = endpoint.tls_config(config)?;
        }

        let connector = connector(options.connect_timeout, options.keep_alive);
        Ok(endpoint.connect_with_connector_lazy(connector))
    }
}

type Queue = mpsc::Receiver<Vec<u8>>;

/// The handle through which the transport queues packets for one receiver.
#[derive(Clone)]
pub(crate) struct Link {
    queue: mpsc::Sender<Vec<u8>>,
    state: Arc<LinkState>,
}

#[derive(Default)]
struct LinkState {
    queued_bytes: AtomicUsize,
    /// Whether the link pauses after a failure, and so refuses packets.
    is_down: AtomicBool,
}

impl Link {
    /// Spawns the task of a link to the node with the number `to`, or to [`ANY_NODE`].
    pub(crate) fn start(
        context: &Arc<LinkContext>,
        address: &str,
        to: u64,
        lane: Lane,
    ) -> Result<Self, tonic::transport::Error> {
        let (queue, queued) = mpsc::channel(context.options.packets_max);
        let state = Arc::<LinkState>::default();

        // The channel needs a runtime, and the driver's threads do not belong to one.
        let _entered = context.runtime.enter();
        let task = Task {
            context: Arc::clone(context),
            channel: context.channel(address, to)?,
            state: Arc::clone(&state),
            address: address.to_owned(),
            to,
            lane,
        };
        context.runtime.spawn(task.run(queued));
        Ok(Link { queue, state })
    }

    /// Returns whether the task has ended because the link was idle.
    pub(crate) fn has_ended(&self) -> bool {
        self.queue.is_closed()
    }

    /// Queues a packet. It calls `encode` only if the estimated size fits into the queue.
    pub(crate) fn send(
        &self,
        estimated_bytes: usize,
        bytes_max: usize,
        encode: impl FnOnce() -> Result<Vec<u8>, SendError>,
    ) -> Result<(), SendError> {
        if self.state.is_down.load(Ordering::Acquire) {
            return Err(SendError::Unreachable);
        }

        let place = self.queue.try_reserve().map_err(|e| match e {
            mpsc::error::TrySendError::Full(()) => SendError::Full,
            mpsc::error::TrySendError::Closed(()) => SendError::Unreachable,
        })?;

        // Reserve the estimated size. An empty queue accepts a packet of any size.
        let add = |queued: usize| {
            let total = queued + estimated_bytes;
            let fits = queued == 0 || total <= bytes_max;
            fits.then_some(total)
        };
        let queued_bytes = &self.state.queued_bytes;
        let reserved = queued_bytes.fetch_update(Ordering::AcqRel, Ordering::Acquire, add);
        reserved.map_err(|_| SendError::Full)?;

        // Replace the estimate by the real size.
        let packet = encode();
        queued_bytes.fetch_add(packet.as_ref().map_or(0, Vec::len), Ordering::AcqRel);
        queued_bytes.fetch_sub(estimated_bytes, Ordering::AcqRel);
        place.send(packet?);
        Ok(())
    }
}

impl LinkState {
    /// Frees the queue capacity of a packet that has left the queue.
    fn release_bytes_of(&self, packet: &[u8]) {
        self.queued_bytes.fetch_sub(packet.len(), Ordering::AcqRel);
    }
}

/// The task that sends the packets of a link.
struct Task {
    context: Arc<LinkContext>,
    channel: Channel,
    state: Arc<LinkState>,
    address: String,
    /// The receiver's number, or [`ANY_NODE`].
    to: u64,
    lane: Lane,
}

impl Task {
    async fn run(mut self, mut queued: Queue) {
        let options = &self.context.options;
        let mut pause = options.reconnect_min;
        let idle = match self.to {
            ANY_NODE => options.idle.min(RESPONSE_IDLE),
            _ => options.idle,
        };

        // Each turn runs one stream. The loop ends when the link is idle or dropped.
        while let Ok(Some(first)) = timeout(idle, queued.recv()).await {
            self.state.release_bytes_of(&first);
            let start = Instant::now();
            let (packets, lent) = Packets::new(first, queued, idle, Arc::clone(&self.state));
            let ended = self.send_stream(packets).await;

            // Take the queue back from the stream.
            let returned = lent.lock().take();
            let Some(LentQueue {
                queue,
                is_exhausted,
            }) = returned
            else {
                return;
            };
            queued = queue;
            let cause = match ended {
                Ok(()) if is_exhausted => continue,
                // A receiver that ends a stream without an error is shutting down.
                Ok(()) => Status::unavailable("the receiver ended the stream"),
                Err(cause) => cause,
            };

            if start.elapsed() > STABLE_STREAM_DURATION {
                pause = options.reconnect_min;
            }
            self.pause_after(&cause, pause, &mut queued).await;
            pause = (pause * 2).min(options.reconnect_max);

            // The certificates may have been renewed.
            match self.context.channel(&self.address, self.to) {
                Ok(channel) => self.channel = channel,
                Err(e) => log::warn!("cannot use the new certificates for {}: {e}", self.address),
            }
        }
    }

    /// Sends packets on one stream until it ends.
    async fn send_stream(&self, packets: Packets) -> Result<(), Status> {
        let mut client = PeerClient::with_interceptor(self.channel.clone(), AddVersion)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
            .max_decoding_message_size(MESSAGE_BYTES_MAX);
        let ended = match self.lane {
            Lane::Messages => client.messages(packets).await,
            Lane::Snapshots => client.snapshots(packets).await,
        };
        ended.map(drop)
    }

    /// Reports the failure of a stream, refuses packets for about `pause`, and empties the queue.
    async fn pause_after(&self, cause: &Status, pause: Duration, queued: &mut Queue) {
        // Warn of an unreachable seed: it has no id yet, so the node's status cannot show it.
        let is_first_failure = pause == self.context.options.reconnect_min;
        let level = if self.to == ANY_NODE && is_first_failure {
            log::Level::Warn
        } else {
            log::Level::Info
        };
        let address = &self.address;
        let code = cause.code();
        log::log!(
            level,
            "stream to {address} failed: {code}: {}",
            cause.message()
        );

        self.state.is_down.store(true, Ordering::Release);
        // Only the lane of messages notifies the host. A snapshot transfer sees the failure itself.
        if let Some(handle) = self.context.handle.get()
            && self.to != ANY_NODE
            && self.lane == Lane::Messages
        {
            // Without certificates, `to` is not the receiver's real number.
            let certified = self.context.tls.is_some().then_some(NodeNumber(self.to));
            handle.unreachable(address, certified);
        }

        // The jitter keeps senders from returning to a restarted receiver all at once.
        tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64())).await;

        // Packets from before the failure are outdated.
        while let Ok(packet) = queued.try_recv() {
            self.state.release_bytes_of(&packet);
        }
        self.state.is_down.store(false, Ordering::Release);
    }
}

/// The queue of a link while a stream sends from it.
struct LentQueue {
    queue: Queue,
    /// Whether the stream has ended for lack of packets, because the link is idle or dropped.
    is_exhausted: bool,
}

/// The packets of one stream. tonic reads them directly from the link's queue.
struct Packets {
    /// The packet that opened the stream, until it is sent.
    first: Option<Vec<u8>>,
    /// The queue, or `None` once the link's task has taken it back.
    lent: Arc<Mutex<Option<LentQueue>>>,
    state: Arc<LinkState>,
    idle: Duration,
    last_packet_at: Instant,
    idle_timer: Pin<Box<Sleep>>,
}

impl Packets {
    /// Returns the stream, and the slot from which the caller takes `queue` back afterwards.
    fn new(
        first: Vec<u8>,
        queue: Queue,
        idle: Duration,
        state: Arc<LinkState>,
    ) -> (Self, Arc<Mutex<Option<LentQueue>>>) {
        let lent = LentQueue {
            queue,
            is_exhausted: false,
        };
        let lent = Arc::new(Mutex::new(Some(lent)));

        let packets = Packets {
            first: Some(first),
            lent: Arc::clone(&lent),
            state,
            idle,
            last_packet_at: Instant::now(),
            idle_timer: Box::pin(sleep(idle)),
        };
        (packets, lent)
    }
}

fn frame(packet: Vec<u8>) -> Frame {
    Frame {
        packet: packet.into(),
    }
}

impl Stream for Packets {
    type Item = Frame;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Frame>> {
        let packets = &mut *self;
        let mut lent = packets.lent.lock();
        let Some(lent) = &mut *lent else {
            return Poll::Ready(None);
        };
        if let Some(first) = packets.first.take() {
            return Poll::Ready(Some(frame(first)));
        }

        match lent.queue.poll_recv(context) {
            Poll::Ready(Some(packet)) => {
                packets.state.release_bytes_of(&packet);
                packets.last_packet_at = Instant::now();
                return Poll::Ready(Some(frame(packet)));
            }
            Poll::Ready(None) => lent.is_exhausted = true,
            Poll::Pending => {
                // The timer is set again when it expires, not for every packet.
                ready!(packets.idle_timer.as_mut().poll(context));
                let until = packets.last_packet_at + packets.idle;
                if until > Instant::now() {
                    packets.idle_timer.as_mut().reset(until);
                    context.waker().wake_by_ref();
                    return Poll::Pending;
                }
                lent.is_exhausted = true;
            }
        }
        Poll::Ready(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: leaders encoded 1,719 MiB to send 256 MiB to a returning host.
    #[test]
    fn full_queue_refuses_a_packet_before_it_is_encoded() {
        const PACKETS_MAX: usize = 2;
        const BYTES_MAX: usize = 100;
        let (queue, mut queued) = mpsc::channel(PACKETS_MAX);
        let link = Link {
            queue,
            state: Arc::default(),
        };
        let never = || panic!("a refused packet was encoded");

        // The encoded size of 60 replaces the estimate of 70, so 40 more bytes fit.
        assert_eq!(link.send(70, BYTES_MAX, || Ok(vec![0; 60])), Ok(()));
        assert_eq!(link.send(41, BYTES_MAX, never), Err(SendError::Full));
        assert_eq!(link.send(40, BYTES_MAX, || Ok(vec![0; 10])), Ok(()));
        // The queue has free bytes, but has reached its limit of packets.
        assert_eq!(link.send(1, BYTES_MAX, never), Err(SendError::Full));

        // An empty queue accepts a packet of any size.
        while let Ok(packet) = queued.try_recv() {
            link.state.release_bytes_of(&packet);
        }
        assert_eq!(link.send(200, BYTES_MAX, || Ok(vec![0; 200])), Ok(()));

        link.state.is_down.store(true, Ordering::Release);
        assert_eq!(link.send(1, 1000, never), Err(SendError::Unreachable));
    }
}
