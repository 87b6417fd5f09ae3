//! The progress of all nodes, as the leader reports it.

use std::time::{Duration, Instant};

use raft_rocks_grpc::proto::{Role, StatusResponse};
use raft_rocks_grpc::{AdminClient, Error, Tls};
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::status::{NodeInfo, NodeStatus};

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
    pub raft_id: u64,
    pub matched: u64,
    pub active: bool,
    pub pending_snapshot: u64,
}

impl LeaderView {
    /// Returns a view with only the leader's own progress.
    fn of_leader(raft_id: u64, commit: u64, last_index: u64) -> Self {
        let own = NodeProgress {
            raft_id,
            matched: last_index,
            active: true,
            pending_snapshot: 0,
        };
        LeaderView {
            commit,
            last_index,
            progress: vec![own],
        }
    }

    pub fn node(&self, raft_id: u64) -> Option<&NodeProgress> {
        self.progress
            .iter()
            .find(|progress| progress.raft_id == raft_id)
    }
}

/// Requests the leader's view and caches it.
pub struct LeaderClient {
    tls: Option<Tls>,
    cache: Mutex<Cache>,
}

#[derive(Default)]
struct Cache {
    client: Option<(NodeInfo, AdminClient)>,
    /// Time, leader and response of the last request.
    view: Option<(Instant, u64, Option<LeaderView>)>,
}

impl LeaderClient {
    pub fn new(tls: Option<Tls>) -> Self {
        LeaderClient {
            tls,
            cache: Mutex::default(),
        }
    }

    /// Returns the leader's view; `None` without a leader or a response.
    pub async fn view(&self, status: &NodeStatus) -> Option<LeaderView> {
        if status.is_leader() {
            return Some(local_view(status));
        }
        self.request(status).await
    }

    /// Asks the leader, unless its last response is recent. Concurrent callers share one response.
    async fn request(&self, status: &NodeStatus) -> Option<LeaderView> {
        let leader = status.leader.as_ref()?;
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
                remote_view(&response)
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
        client: Option<(NodeInfo, AdminClient)>,
    ) -> Result<(StatusResponse, AdminClient), Error> {
        let client = match client {
            Some((_, client)) => client,
            None => AdminClient::connect(&leader.address, self.tls.as_ref()).await?,
        };
        Ok((client.status().await?, client))
    }
}

fn local_view(status: &NodeStatus) -> LeaderView {
    let mut view = LeaderView::of_leader(status.raft_id, status.commit, status.last_index);
    for member in &status.members {
        view.progress
            .extend(member.progress.as_ref().map(|progress| NodeProgress {
                raft_id: member.raft_id,
                matched: progress.matched_index,
                active: progress.is_live,
                pending_snapshot: if progress.awaits_snapshot {
                    status.snapshot_index
                } else {
                    0
                },
            }));
    }
    view
}

/// Returns `None` if the node has lost its leadership.
fn remote_view(response: &StatusResponse) -> Option<LeaderView> {
    let raft = response.raft.filter(|raft| raft.role() == Role::Leader)?;

    let mut view = LeaderView::of_leader(raft.id, raft.commit_index, raft.last_index);
    for member in &response.members {
        view.progress
            .extend(member.progress.map(|progress| NodeProgress {
                raft_id: member.raft_id,
                matched: progress.matched_index,
                active: progress.is_live,
                pending_snapshot: if progress.awaits_snapshot {
                    raft.snapshot_index
                } else {
                    0
                },
            }));
    }
    Some(view)
}
