//! The stream of Raft messages to one node.
//!
//! A link drops the messages that it cannot send, and the `DurableNode` repeats them. One stream
//! carries all kinds, because the node limits its bytes in flight, and counts entries and chunks
//! as heartbeats.

use std::sync::Arc;
use std::time::Duration;

use raft_rocks::RaftMessage;
use raft_rocks::node::Envelope;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use super::budget::{Budget, Reservation};
use super::connector::channel;
use super::rate_limited_log::RateLimitedLog;
use super::tls::Tls;
use crate::error::{Error, Result};
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, Frame, Header};

/// The least time between two warnings about one receiver.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The settings that all links of a node share.
pub(crate) struct LinkOptions {
    pub tls: Option<Tls>,
    pub queue_bytes: u32,
    /// The time for which a link drops all messages after a failure.
    pub pause: Duration,
}

/// The way to one receiver.
///
/// Invariant: the queued messages stay within the budget, including those of a failed stream.
pub(crate) struct Link {
    route: Arc<Route>,
    budget: Budget,
    stream: Option<Stream>,
}

struct Route {
    options: Arc<LinkOptions>,
    header: Header,
    receiver: Contact,
    failures: RateLimitedLog,
}

struct Stream {
    queue: mpsc::UnboundedSender<(Frame, Reservation)>,
    /// Ends after the stream's failure and the pause.
    task: AbortOnDropHandle<()>,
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
            budget: Budget::new(options.queue_bytes),
            stream: None,
        }
    }

    pub(crate) fn receiver(&self) -> &Contact {
        &self.route.receiver
    }

    /// Queues or drops an envelope, without blocking. A dropped one is not encoded.
    pub(crate) fn send(&mut self, envelope: &Envelope) {
        let stream = self
            .stream
            .get_or_insert_with(|| Stream::open(Arc::clone(&self.route)));

        if !stream.queue.is_closed()
            && let Some(reservation) = self.budget.try_reserve(envelope.message().size() as usize)
            && let Ok(bytes) = envelope.to_bytes()
        {
            let frame = Frame {
                header: None,
                envelope: bytes.into(),
            };
            let _ = stream.queue.send((frame, reservation));
        }
    }

    /// Returns whether the stream has failed, and lets the next message open another one.
    pub(crate) fn take_failure(&mut self) -> bool {
        self.stream
            .take_if(|stream| stream.task.is_finished())
            .is_some()
    }
}

impl Stream {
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

        Stream {
            queue,
            task: AbortOnDropHandle::new(task),
        }
    }
}

impl Route {
    /// Sends the header and then the queue, on a new connection with the current certificates.
    async fn send_all(&self, queued: mpsc::UnboundedReceiver<(Frame, Reservation)>) -> Result<()> {
        let first = Frame {
            header: Some(self.header.clone()),
            ..Frame::default()
        };
        let rest = UnboundedReceiverStream::new(queued).map(|(frame, _)| frame);

        let address = &self.receiver.address;
        let channel = channel(
            address,
            self.options.tls.as_ref(),
            Some(self.receiver.number),
        )?;
        match PeerClient::new(channel)
            .send(tokio_stream::once(first).chain(rest))
            .await
        {
            Ok(_) => Ok(()),
            Err(status) => Err(Error::of_call(address, &status)),
        }
    }
}
