//! The streams of Raft messages to one node.
//!
//! A link drops the messages that it cannot send, and the `DurableNode` repeats them. It has two
//! [lanes](Lane), so that no heartbeat waits behind a large command. Each has its own connection,
//! because the streams of one connection would share the buffers of the kernel and of each proxy.
//!
//! A stream fails if its receiver refuses it, for instance because another node has that address by
//! now, or returns no [receipt](super::frames) for too long. The next stream has a new connection.
//! It follows after a back-off of one to two ticks, or as soon as the receiver has started again.

use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

use raft_rocks_node::Envelope;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::{IntervalStream, UnboundedReceiverStream};
use tokio_stream::{StreamExt, once};

use super::budget::{Budget, Reservation};
use super::connector::closable_channel;
use super::frames::split;
use super::rate_limited_log::RateLimitedLog;
use super::tls::Tls;
use crate::error::{Error, Result};
use crate::generated::peer::frame::Kind;
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, Empty, Frame, Header};

/// The pings that a sender makes within the time for which it waits for a receipt.
const PINGS_PER_TIMEOUT: u32 = 4;
/// The capacity of the urgent lane, which is about 2,000 messages.
const URGENT_QUEUE_BYTES: u32 = 1 << 20;
/// The least time between two warnings about one receiver.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The settings that all links of a node share.
pub(crate) struct LinkOptions {
    pub tls: Option<Tls>,
    /// The capacity of the bulk lane.
    pub queue_bytes: u32,
    /// The time for which a link drops all messages after a failure.
    pub pause: Duration,
    /// The time without a receipt after which a stream fails.
    pub silence_timeout: Duration,
}

/// A frame in a queue. The last one of an envelope has the reservation for all.
type Queued = (Frame, Option<Reservation>);

/// The messages of one lane keep their order.
#[derive(Clone, Copy)]
pub(crate) enum Lane {
    /// Small messages that may overtake the others.
    Urgent,
    /// Messages that can be large, and those that have to follow them.
    Bulk,
}

/// The queues and the streams of messages to one receiver.
pub(crate) struct Link {
    route: Arc<Route>,
    urgent: Sender,
    bulk: Sender,
}

/// The queue and the stream of one lane.
///
/// Invariant: the queued messages stay within the budget, including those of a failed stream.
struct Sender {
    budget: Budget,
    stream: Option<Stream>,
}

/// The part of a link that all its streams share.
struct Route {
    options: Arc<LinkOptions>,
    header: Header,
    receiver: Contact,
    failures: RateLimitedLog,
}

struct Stream {
    queue: mpsc::UnboundedSender<Queued>,
    /// Ends after the stream's failure and the pause. After a drop of the queue, it still sends the
    /// queued frames, because the last messages of a leader that leaves start the next election.
    task: JoinHandle<()>,
}

impl Link {
    pub(crate) fn new(options: &Arc<LinkOptions>, header: Header, receiver: Contact) -> Link {
        let route = Route {
            options: Arc::clone(options),
            header,
            receiver,
            failures: RateLimitedLog::new(WARNING_INTERVAL),
        };
        Link {
            route: Arc::new(route),
            urgent: Sender::new(URGENT_QUEUE_BYTES),
            bulk: Sender::new(options.queue_bytes),
        }
    }

    pub(crate) fn receiver(&self) -> &Contact {
        &self.route.receiver
    }

    /// Opens the missing streams.
    pub(crate) fn connect(&mut self) {
        self.urgent.connect(&self.route);
        self.bulk.connect(&self.route);
    }

    /// Queues an envelope without blocking, and opens the missing streams. Drops the envelope
    /// before encoding it if the queue of its lane is full or that stream has failed.
    pub(crate) fn send(&mut self, envelope: &Envelope, lane: Lane) {
        self.connect();

        match lane {
            Lane::Urgent => self.urgent.send(envelope),
            Lane::Bulk => self.bulk.send(envelope),
        }
    }

    /// Returns whether the bulk stream has failed, which can have lost entries. Lets the next
    /// message replace each failed stream.
    pub(crate) fn take_failure(&mut self) -> bool {
        self.urgent.take_failure();
        self.bulk.take_failure()
    }

    /// Replaces the failed streams without waiting for the ends of their pauses. Returns whether
    /// the bulk stream was one of them.
    pub(crate) fn end_back_off(&mut self) -> bool {
        self.urgent.end_back_off();
        let has_bulk_failed = self.bulk.end_back_off();

        self.connect();
        has_bulk_failed
    }
}

impl Sender {
    fn new(queue_bytes: u32) -> Sender {
        Sender {
            budget: Budget::new(queue_bytes),
            stream: None,
        }
    }

    fn connect(&mut self, route: &Arc<Route>) {
        self.stream
            .get_or_insert_with(|| Stream::open(Arc::clone(route)));
    }

    fn send(&self, envelope: &Envelope) {
        if let Some(stream) = &self.stream
            && !stream.queue.is_closed()
            && let Some(reservation) = self.budget.try_reserve(envelope.payload_bytes() as usize)
            && let Ok(bytes) = envelope.to_bytes()
        {
            let mut frames = split(bytes.into());
            let last = frames.pop();
            for frame in frames {
                let _ = stream.queue.send((frame, None));
            }
            if let Some(last) = last {
                let _ = stream.queue.send((last, Some(reservation)));
            }
        }
    }

    fn take_failure(&mut self) -> bool {
        self.stream
            .take_if(|stream| stream.task.is_finished())
            .is_some()
    }

    fn end_back_off(&mut self) -> bool {
        self.stream
            .take_if(|stream| stream.queue.is_closed())
            .is_some()
    }
}

impl Stream {
    /// Spawns the task that connects, and sends the queued messages until the stream fails. The
    /// task then pauses before it ends, which delays the link's next connection.
    fn open(route: Arc<Route>) -> Stream {
        let (queue, queued) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            if let Err(error) = route.send_all(queued).await {
                let number = route.receiver.number;
                route
                    .failures
                    .warn(|| format!("cannot send to node {number}: {}", error.without_effect()));
            }
            tokio::time::sleep(route.options.pause).await;
        });

        Stream { queue, task }
    }
}

impl Route {
    /// Sends the header and then the queue, on a new connection with the current certificates.
    async fn send_all(&self, queued: mpsc::UnboundedReceiver<Queued>) -> Result<()> {
        let tls = self.options.tls.as_ref();
        let (channel, _close_on_return) =
            closable_channel(&self.receiver.address, tls, Some(self.receiver.number)).await?;

        let mut client = PeerClient::new(channel);
        let response = self.wait(client.send(self.frames(queued))).await?;

        let mut receipts = response.into_inner();
        while self.wait(receipts.message()).await?.is_some() {}
        Ok(())
    }

    /// Returns the header, and then the queued frames with pings between them. The result ends
    /// with the queue.
    fn frames(
        &self,
        queued: mpsc::UnboundedReceiver<Queued>,
    ) -> impl tokio_stream::Stream<Item = Frame> + use<> {
        let mut ticks = interval(self.options.silence_timeout / PINGS_PER_TIMEOUT);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let pings = IntervalStream::new(ticks).map(|_| Some(Kind::Ping(Empty {}).into()));

        // `None` marks the end of the queue, after which the pings would continue.
        let messages = UnboundedReceiverStream::new(queued).map(|(frame, _)| Some(frame));
        let frames = messages.chain(once(None)).merge(pings);

        let header = Kind::Header(self.header.clone());
        once(header.into()).chain(frames.map_while(identity))
    }

    /// Waits for the receiver's next response, and fails if the receiver stays silent.
    async fn wait<T>(&self, response: impl Future<Output = Result<T, tonic::Status>>) -> Result<T> {
        let address = &self.receiver.address;
        let silence_timeout = self.options.silence_timeout;

        match timeout(silence_timeout, response).await {
            Ok(result) => result.map_err(|status| Error::from_status(address, &status)),
            Err(_) => Err(Error::unavailable(format!(
                "{address} has not responded for {silence_timeout:?}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_rocks::raft::eraftpb::{Message, MessageType};
    use raft_rocks_testkit::envelope::Wire;
    use raft_rocks_testkit::{DEADLINE, until};
    use tokio::net::{TcpListener, TcpSocket};

    use super::*;
    use crate::certs::Authority;
    use crate::net::tls::Party;

    const MESSAGE_BYTES: usize = 64 << 10;

    /// Returns a link to node 2 that has got more messages than its queue holds, and the port of
    /// that node, which does not read.
    fn flooded_link(tls: Option<Tls>) -> (Link, TcpListener) {
        flooded_link_with_timeout(tls, 2 * DEADLINE)
    }

    fn flooded_link_with_timeout(
        tls: Option<Tls>,
        silence_timeout: Duration,
    ) -> (Link, TcpListener) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(1).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(1).unwrap();

        let address = format!("localhost:{}", listener.local_addr().unwrap().port());
        let receiver = Contact {
            number: 2,
            address,
            ..Contact::default()
        };
        let options = LinkOptions {
            tls,
            queue_bytes: 1 << 20,
            pause: Duration::ZERO,
            silence_timeout,
        };
        let mut link = Link::new(&Arc::new(options), Header::default(), receiver);

        let mut message = Message {
            from: 1,
            term: 1,
            context: std::iter::repeat_n(0, MESSAGE_BYTES).collect(),
            ..Message::default()
        };
        message.set_msg_type(MessageType::MsgHeartbeat);
        let envelope = Envelope::from_bytes(&Wire::raft("blue", message).encode()).unwrap();
        for _ in 0..100 {
            link.send(&envelope, Lane::Bulk);
        }
        (link, listener)
    }

    #[tokio::test]
    async fn receiver_that_does_not_read_fills_the_queue_until_the_stream_fails() {
        let (mut link, _listener) = flooded_link(None);
        assert!(link.bulk.budget.try_reserve(MESSAGE_BYTES).is_none());

        until("a failure", async || link.take_failure().then_some(())).await;
        until("an empty queue", async || {
            link.bulk.budget.try_reserve(usize::MAX)
        })
        .await;
    }

    /// The receiver reads all bytes, but never opens its HTTP/2 window.
    #[tokio::test]
    async fn silent_receiver_loses_its_connection_and_frees_the_queue() {
        let (link, listener) = flooded_link_with_timeout(None, Duration::from_secs(1));
        let (mut connection, _) = listener.accept().await.unwrap();

        let mut sink = tokio::io::sink();
        let reading = tokio::io::copy(&mut connection, &mut sink);
        let _ = timeout(DEADLINE, reading).await.unwrap();

        until("an empty queue", async || {
            link.bulk.budget.try_reserve(usize::MAX)
        })
        .await;
    }

    /// Regression: the lookup counted as silence of the receiver, so the link never connected.
    #[test]
    fn slow_resolver_does_not_fail_the_stream() {
        let silence_timeout = Duration::from_secs(1);
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(1)
            .build()
            .unwrap();

        runtime.block_on(async {
            // The lookup has to wait for the only thread of the pool.
            let (release, released) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || released.recv());

            let (link, listener) = flooded_link_with_timeout(None, silence_timeout);
            let queue = &link.bulk.stream.as_ref().unwrap().queue;
            assert!(timeout(2 * silence_timeout, queue.closed()).await.is_err());

            drop(release);
            timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
        });
    }

    /// Regression: the handshake had no timeout.
    #[tokio::test]
    async fn stream_fails_without_a_tls_handshake() {
        let tls = Authority::new("blue").unwrap().issue_tls(Party::Node(1));
        let (mut link, _listener) = flooded_link(Some(tls.unwrap()));
        until("a failure", async || link.take_failure().then_some(())).await;
    }

    #[tokio::test]
    async fn receiver_needs_the_certificate_of_its_number() {
        let authority = Authority::new("blue").unwrap();
        let tls = |number| authority.issue_tls(Party::Node(number)).unwrap();

        for number in [2, 3] {
            let (_link, listener) = flooded_link(Some(tls(1)));
            let (connection, _) = listener.accept().await.unwrap();
            let handshake = tls(number).acceptor().accept(connection).await;
            assert_eq!(handshake.is_ok(), number == 2);
        }
    }
}
