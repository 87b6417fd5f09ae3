//! The state that the threads of a node and its handles share.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, TryAcquireError, watch};

use crate::apply::comparison::Comparison;
use crate::host::mailbox::{Mailbox, Permit};
use crate::host::network::Network;
use crate::host::pending::PendingRequests;
use crate::host::routes::{Forwarder, FrameRouter};
use crate::model::error::Error;
use crate::model::request::RequestError;
use crate::options::NodeOptions;
use crate::protocol::forwarding::ReceivedRequests;
use crate::protocol::transport::{ReceiveError, Transport};

/// The leader that a node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The term.
    pub term: u64,
    /// The leader's id, 0 if unknown.
    pub leader: u64,
}

/// Bytes of commands in progress; later ones wait.
const REQUEST_BYTES_MAX: usize = 64 << 20;

pub(crate) struct Shared {
    pub options: NodeOptions,
    pub incarnation: u64,
    pub network: Arc<Network>,
    pub forwarder: Forwarder,
    pub frames: FrameRouter,
    pub mailbox: Mailbox,
    pub pending: PendingRequests,
    /// Each request that another node has forwarded holds a clone until it has a result.
    pub forwarded: Arc<()>,
    pub leadership: watch::Sender<Leadership>,
    /// The reason why the node has stopped.
    pub stopped: watch::Sender<Option<Arc<str>>>,
    /// Whether the node has stopped because its data is damaged or lost.
    pub is_damaged: AtomicBool,
    /// Whether its store is unusable even if it can be read.
    pub needs_new_store: AtomicBool,
    /// Every thread has ended and released the store.
    pub finished: watch::Sender<bool>,
    pub removed: AtomicBool,
    pub received_requests: Mutex<ReceivedRequests>,
    /// Logged refusals of packets, by sender.
    pub refusals: Mutex<HashSet<(u64, ReceiveError)>>,
    pub packets_refused: AtomicU64,
    pub comparison: Mutex<Comparison>,
    requests: Arc<Semaphore>,
    request_bytes: Arc<Semaphore>,
}

impl Shared {
    pub(crate) fn new(
        options: NodeOptions,
        incarnation: u64,
        transport: Arc<dyn Transport>,
    ) -> Arc<Self> {
        let network = Arc::new(Network::new(
            transport,
            options.address.clone(),
            options.peer.level,
        ));
        let requests = options.requests_max.min(Semaphore::MAX_PERMITS);
        Arc::new(Shared {
            comparison: Mutex::new(Comparison::new(&options.application_version)),
            forwarder: Forwarder::new(Arc::clone(&network), incarnation),
            network,
            requests: Arc::new(Semaphore::new(requests)),
            request_bytes: Arc::new(Semaphore::new(REQUEST_BYTES_MAX)),
            options,
            incarnation,
            frames: FrameRouter::default(),
            mailbox: Mailbox::default(),
            pending: PendingRequests::default(),
            forwarded: Arc::default(),
            leadership: watch::Sender::default(),
            stopped: watch::Sender::default(),
            is_damaged: AtomicBool::new(false),
            needs_new_store: AtomicBool::new(false),
            finished: watch::Sender::default(),
            removed: AtomicBool::new(false),
            received_requests: Mutex::default(),
            refusals: Mutex::default(),
            packets_refused: AtomicU64::new(0),
        })
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.removed.load(Ordering::Acquire)
    }

    fn check_request(&self, bytes: usize) -> Result<u32, RequestError> {
        if self.stopped.borrow().is_some() {
            return Err(self.stopped_error());
        }
        let max = self.options.command_bytes_max;
        match u32::try_from(bytes) {
            Ok(permits) if bytes <= max => Ok(permits),
            _ => Err(RequestError::TooLarge { bytes, max }),
        }
    }

    /// Waits for a place for a request.
    pub(crate) async fn admit(&self, bytes: usize) -> Result<Permit, RequestError> {
        let permits = self.check_request(bytes)?;
        let stopped = |_| self.stopped_error();
        let request = Arc::clone(&self.requests).acquire_owned().await;
        let request = request.map_err(stopped)?;
        let bytes = Arc::clone(&self.request_bytes);
        let bytes = bytes.acquire_many_owned(permits).await.map_err(stopped)?;
        Ok(Arc::new((request, bytes)))
    }

    /// Returns a place for a request, if there is one.
    pub(crate) fn try_admit(&self, bytes: usize) -> Result<Permit, RequestError> {
        let permits = self.check_request(bytes)?;
        let refused = |e| match e {
            TryAcquireError::Closed => self.stopped_error(),
            TryAcquireError::NoPermits => RequestError::Busy,
        };
        let request = Arc::clone(&self.requests).try_acquire_owned();
        let request = request.map_err(refused)?;
        let bytes = Arc::clone(&self.request_bytes).try_acquire_many_owned(permits);
        Ok(Arc::new((request, bytes.map_err(refused)?)))
    }

    /// Returns the number of requests in progress.
    pub(crate) fn requests(&self) -> usize {
        let free = self.requests.available_permits();
        self.options.requests_max.saturating_sub(free)
    }

    /// Returns the cause with which an error stops the node.
    pub(crate) fn cause_of(&self, error: &Error) -> String {
        self.is_damaged
            .fetch_or(error.is_damage(), Ordering::AcqRel);
        self.needs_new_store
            .fetch_or(error.needs_new_store(), Ordering::AcqRel);
        error.to_string()
    }

    pub(crate) fn stopped_error(&self) -> RequestError {
        let cause = self.stopped.borrow().clone();
        let cause = cause.unwrap_or_else(|| Arc::from("it was shut down"));
        RequestError::Stopped { cause }
    }

    /// Ends all requests, and refuses later ones with the first cause.
    pub(crate) fn stop(&self, cause: Arc<str>) {
        self.stopped.send_if_modified(|stopped| {
            let is_first = stopped.is_none();
            stopped.get_or_insert(cause);
            is_first
        });
        self.requests.close();
        self.request_bytes.close();
        self.mailbox.close();
        self.pending.abandon();
        self.frames.close();
        self.forwarder.close();
    }
}
