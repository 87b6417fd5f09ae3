//! Calls between the nodes of one process.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use openraft_0_10::base::{BoxFuture, BoxStream};
use openraft_0_10::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft_0_10::network::RPCOption;
use openraft_0_10::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft_0_10::type_config::alias::{SnapshotOf, VoteOf};
use openraft_0_10::{BasicNode, Raft, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;

use crate::machine::{History, Machine};
use crate::types::Types;

pub type Node = Raft<Types, Machine<Types>>;
type Response<T> = Result<T, RPCError<Types>>;

/// The reachable nodes by id.
#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<BTreeMap<u64, Node>>>);

impl Network {
    pub fn add(&self, id: u64, node: Node) {
        self.0.lock().insert(id, node);
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, target: u64, _node: &BasicNode) -> Connection {
        let network = self.clone();
        Connection { network, target }
    }
}

/// A connection to one node.
pub struct Connection {
    network: Network,
    target: u64,
}

impl Connection {
    fn node(&self) -> Response<Node> {
        let node = self.network.0.lock().get(&self.target).cloned();
        node.ok_or_else(|| Unreachable::from_string("not started").into())
    }
}

fn failed(error: impl Error + 'static) -> RPCError<Types> {
    Unreachable::new(&error).into()
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = History;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _option: RPCOption,
    ) -> Response<AppendResult<Types>> {
        self.node()?.append_entries(request).await.map_err(failed)
    }

    /// Unlike the default, this lets followers have several appends under way.
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Response<BoxStream<'s, Response<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            let responses = self.node()?.stream_append(requests);
            let responses = responses.map(|response| response.map_err(failed));
            Ok(Box::pin(responses) as BoxStream<'s, _>)
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _option: RPCOption,
    ) -> Response<VoteResponse<Types>> {
        self.node()?.vote(request).await.map_err(failed)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<Types>,
        snapshot: SnapshotOf<Types, History>,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let response = self.node()?.install_full_snapshot(vote, snapshot).await;
        Ok(response.map_err(failed)?)
    }
}
