//! Requests and responses between the supervisors of two hosts. They need no running group.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use parking_lot::Mutex;
use prost::{Message, Oneof};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::host::state::Host;
use crate::model::ids::{GroupId, NodeId, RaftId};
use crate::protocol::transport::{Body, Envelope, Packet};

/// The time that a host has to respond.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The first pause before a request is repeated; each later one is twice as long. Repetitions are
/// needed because a transport drops packets while it connects.
const REPEAT_PAUSE: Duration = Duration::from_millis(200);

/// A request or its response: the content of a [`Body::Recovery`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct RecoveryMessage {
    /// A random number of the request, which its response repeats.
    #[prost(uint64, tag = "1")]
    pub key: u64,
    #[prost(oneof = "Content", tags = "2, 3, 4, 5")]
    pub content: Option<Content>,
}

#[derive(Clone, PartialEq, Oneof)]
pub(super) enum Content {
    #[prost(message, tag = "2")]
    ReportsRequest(ReportsRequest),
    #[prost(message, tag = "3")]
    Reports(Reports),
    #[prost(message, tag = "4")]
    EntriesRequest(EntriesRequest),
    #[prost(message, tag = "5")]
    Entries(Entries),
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct ReportsRequest {
    #[prost(uint64, repeated, tag = "1")]
    pub groups: Vec<u64>,
    /// The id of the sender in each group.
    #[prost(btree_map = "uint64, uint64", tag = "2")]
    pub ids: BTreeMap<u64, RaftId>,
}

/// The reports of those requested groups whose nodes have just served a linearizable read.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Reports {
    #[prost(message, repeated, tag = "1")]
    pub members: Vec<MemberReport>,
    /// Whether the host suspects no corruption, and its disk does not stall.
    #[prost(bool, tag = "2")]
    pub is_intact: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct MemberReport {
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// The id of the cluster in hexadecimal digits.
    #[prost(string, tag = "2")]
    pub cluster: String,
    #[prost(uint64, tag = "3")]
    pub id: RaftId,
    /// The member's encoded `ConfState`.
    #[prost(bytes = "vec", tag = "4")]
    pub conf_state: Vec<u8>,
    /// The addresses of the other members, which the record of the corrupt host may lack.
    #[prost(string, repeated, tag = "5")]
    pub peers: Vec<String>,
    /// The learners that the leader is about to promote.
    #[prost(uint64, repeated, tag = "6")]
    pub promoted: Vec<RaftId>,
    #[prost(btree_map = "uint64, uint64", tag = "7")]
    pub commit_zones: BTreeMap<RaftId, u64>,
    /// The id in the request, if the group has removed that node and has no replacement of it.
    #[prost(uint64, optional, tag = "8")]
    pub removed: Option<RaftId>,
}

/// Asks for the entries `[first, end)` of a group, and for the term of the entry at `anchor`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct EntriesRequest {
    #[prost(uint64, tag = "1")]
    pub group: u64,
    /// The sender's cluster. The responder checks it, because logs of other clusters can have the
    /// same indexes and terms.
    #[prost(bytes = "vec", tag = "2")]
    pub cluster_id: Vec<u8>,
    #[prost(uint64, tag = "3")]
    pub first: u64,
    #[prost(uint64, tag = "4")]
    pub end: u64,
    #[prost(uint64, tag = "5")]
    pub anchor: u64,
}

/// The fields of [`raft_rocks::internal::SuppliedEntries`] that the request lacks. `records` is
/// empty if the host cannot supply the first requested entry.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Entries {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub records: Vec<Vec<u8>>,
    #[prost(uint64, tag = "2")]
    pub anchor_term: u64,
    #[prost(uint64, tag = "3")]
    pub commit: u64,
    /// Whether the sender should ask again, because the host cannot read this group before its own
    /// repair has begun, or does not know the sender yet.
    #[prost(bool, tag = "4")]
    pub is_pending: bool,
}

/// Sends requests, and matches their responses.
pub(super) struct Exchange {
    pub host: Host,
    /// The requests that wait for a response, by key.
    waiting: Mutex<HashMap<u64, oneshot::Sender<Content>>>,
}

impl Exchange {
    pub fn new(host: Host) -> Self {
        let waiting = Mutex::default();
        Exchange { host, waiting }
    }

    /// Sends one packet as the node `from`, whose number the transport may compare with the
    /// certificate.
    pub fn send(&self, from: NodeId, address: &str, key: u64, content: Content) {
        let content = Some(content);
        let body = Body::Recovery(RecoveryMessage { key, content }.encode_to_vec());

        // The packet is for the host, so it names no group, cluster or receiver.
        let packet = Packet {
            group: GroupId(0),
            cluster_id: Vec::new(),
            from,
            from_store: Vec::new(),
            from_address: self.host.options().address.clone(),
            level: 0,
            to: NodeId(0),
            to_store: Vec::new(),
            report: Default::default(),
            body,
        };

        // A failure is ignored, because the requester repeats its request.
        let address = address.into();
        drop(self.host.send(Envelope { address, packet }));
    }

    /// Returns the response of the host at `address`, unless it is silent.
    pub async fn request(&self, from: NodeId, address: &str, request: Content) -> Option<Content> {
        let key = fastrand::u64(..);
        let (sender, mut response) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            waiting.retain(|_, sender| !sender.is_closed());
            waiting.insert(key, sender);
        }

        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let mut pause = REPEAT_PAUSE;
        while Instant::now() < deadline {
            self.send(from, address, key, request.clone());
            let repeat_at = deadline.min(Instant::now() + pause);
            if let Ok(response) = timeout_at(repeat_at, &mut response).await {
                return response.ok();
            }
            pause *= 2;
        }
        None
    }

    /// Passes a response to its request, if that still waits.
    pub fn deliver(&self, key: u64, response: Content) {
        if let Some(sender) = self.waiting.lock().remove(&key) {
            // The request may have timed out.
            drop(sender.send(response));
        }
    }
}
