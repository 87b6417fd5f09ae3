//! The progress of all nodes, as the leader reports it.

use std::time::{Duration, Instant};

use raft_rocks_driver::{NodeId, NodeInfo, RaftStatus};
use raft_rocks_driver_grpc::proto::StatusResponse;
use raft_rocks_driver_grpc::{ClientError, ClusterClient, Tls};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// Timeout for the leader's response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a response is cached.
const CACHE_TIME: Duration = Duration::from_millis(500);

/// State of the cluster on its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderView {
    pub commit: u64,
    pub last_index: u64,
    pub progress: Vec<NodeProgress>,
}

/// Progress of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeProgress {
    pub id: NodeId,
    pub matched: u64,
    pub active: bool,
    pub pending_snapshot: u64,
}

impl LeaderView {
    pub fn node(&self, id: NodeId) -> Option<&NodeProgress> {
        self.progress.iter().find(|progress| progress.id == id)
    }
}

/// Requests the leader's view and caches it.
pub struct LeaderClient {
    tls: Option<Tls>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    client: Option<(NodeInfo, ClusterClient)>,
    /// Time, leader and response of the last request.
    view: Option<(Instant, NodeId, Option<LeaderView>)>,
}

impl LeaderClient {
    pub fn new(tls: Option<Tls>) -> Self {
        LeaderClient {
            tls,
            cache: Mutex::default(),
        }
    }

    /// Returns the leader's view; `None` without a leader or a response.
    pub async fn view(&self, status: &RaftStatus) -> Option<LeaderView> {
        if status.leader == Some(status.id) {
            return Some(local_view(status));
        }
        self.request(status).await
    }

    /// Asks the leader, unless its last response is recent. Concurrent callers share one response.
    async fn request(&self, status: &RaftStatus) -> Option<LeaderView> {
        let leader = status.membership.node(status.leader?)?;
        let mut cache = self.cache.lock().await;
        if let Some((cached_at, id, view)) = &cache.view
            && *id == leader.id
            && cached_at.elapsed() < CACHE_TIME
        {
            return view.clone();
        }

        let client = cache.client.take().filter(|(node, _)| node == leader);
        let view = match timeout(REQUEST_TIMEOUT, self.call(leader, client)).await {
            Ok(Ok((response, client))) => {
                cache.client = Some((leader.clone(), client));
                // The node may have lost its leadership.
                (response.leader == response.id).then(|| remote_view(&response))
            }
            Ok(Err(e)) => {
                tracing::debug!("no status of the leader, node {}: {e}", leader.id);
                None
            }
            Err(_) => None,
        };

        cache.view = Some((Instant::now(), leader.id, view.clone()));
        view
    }

    /// Requests the leader's status over `client` or a new connection, and returns both.
    async fn call(
        &self,
        leader: &NodeInfo,
        client: Option<(NodeInfo, ClusterClient)>,
    ) -> Result<(StatusResponse, ClusterClient), ClientError> {
        let mut client = match client {
            Some((_, client)) => client,
            None => ClusterClient::connect(&leader.address, self.tls.clone()).await?,
        };
        Ok((client.status().await?, client))
    }
}

fn local_view(status: &RaftStatus) -> LeaderView {
    let progress = status.progress.iter().map(|node| NodeProgress {
        id: node.id,
        matched: node.matched,
        active: node.recent_active,
        pending_snapshot: node.pending_snapshot,
    });
    LeaderView {
        commit: status.commit,
        last_index: status.last_index,
        progress: progress.collect(),
    }
}

fn remote_view(response: &StatusResponse) -> LeaderView {
    let progress = response.progress.iter().map(|node| NodeProgress {
        id: NodeId(node.id),
        matched: node.matched,
        active: node.active,
        pending_snapshot: node.pending_snapshot,
    });
    LeaderView {
        commit: response.commit,
        last_index: response.last_index,
        progress: progress.collect(),
    }
}
