//! The calls of clients, on the port of the node.

use std::time::Duration;

use prost::Message as _;
use raft_rocks_grpc::node::MachineResult;
use raft_rocks_grpc::{Consistency, Member, Node, Options, Rows};
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::items;
use crate::machine::Locks;
use crate::proto::command::Kind;
use crate::proto::locks_server::{self, LocksServer};
use crate::proto::{
    self, Changes, Command, Empty, EnableVersion, OpenSession, Position, RenewSession, Reply,
};

/// The longest wait of a watch for a change.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which the calls of clients can end after the stop of the node.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

type RpcResult<T> = Result<Response<T>, Status>;

/// Adds the options that a node of this service needs.
pub fn with_service_options(options: Options, build_version: u32) -> Options {
    options
        .without_listener()
        .metadata(build_version.to_be_bytes())
}

/// Serves the clients and the other nodes until the node has stopped, and returns the cause.
pub async fn serve(node: Node<Locks>, port: TcpIncoming) -> MachineResult<()> {
    let service = LocksServer::new(Service { node: node.clone() });
    let router = node
        .server_builder()
        .add_routes(node.routes())
        .add_service(service);

    let stop = async { drop(node.stopped().await) };
    let serving = router.serve_with_incoming_shutdown(port.with_nodelay(Some(true)), stop);

    // tonic alone would wait forever for a client that is frozen.
    let deadline = async {
        drop(node.stopped().await);
        tokio::time::sleep(GRACE_PERIOD).await;
    };
    tokio::select! {
        result = serving => result?,
        () = deadline => {}
    }
    Ok(node.stopped().await?)
}

struct Service {
    node: Node<Locks>,
}

#[tonic::async_trait]
impl locks_server::Locks for Service {
    async fn open(&self, request: Request<OpenSession>) -> RpcResult<Reply> {
        self.propose(Kind::Open(request.into_inner())).await
    }

    async fn renew(&self, request: Request<RenewSession>) -> RpcResult<Reply> {
        self.propose(Kind::Renew(request.into_inner())).await
    }

    async fn execute(&self, request: Request<proto::Request>) -> RpcResult<Reply> {
        self.propose(Kind::Request(request.into_inner())).await
    }

    async fn list(&self, _: Request<Empty>) -> RpcResult<Changes> {
        let rows = self.node.rows(Consistency::Linearizable).await?;
        scan(rows, items::list).await.map(Response::new)
    }

    async fn watch(&self, request: Request<Position>) -> RpcResult<Changes> {
        let position = request.get_ref().index;
        let node = self.node.with_timeout(WATCH_TIMEOUT);

        // A node that is cut off sees no change either. The linearizable read then fails, and the
        // client moves on to another member.
        let consistency = match node.wait_for_index(position.saturating_add(1)).await {
            Ok(()) => Consistency::Local,
            Err(_) => Consistency::Linearizable,
        };
        let rows = node.rows(consistency).await?;

        match scan(rows, move |rows| items::changes_after(position, rows)).await? {
            Some(changes) => Ok(Response::new(changes)),
            None => Err(Status::out_of_range("the history is gone; list again")),
        }
    }

    async fn ready(&self, _: Request<Empty>) -> RpcResult<Empty> {
        self.node.check_ready().await?;
        Ok(Response::new(Empty {}))
    }

    async fn enable(&self, request: Request<EnableVersion>) -> RpcResult<Reply> {
        let enable = request.into_inner();

        // After this read, the status has all members and the versions that they have published.
        self.node
            .query(Consistency::Linearizable, |_, _| ())
            .await?;
        for member in self.node.status().members {
            if published_version(&member) < enable.version {
                let text = format!("node {} runs an older build; upgrade it", member.number);
                return Err(Status::failed_precondition(text));
            }
        }

        self.propose(Kind::Enable(enable)).await
    }
}

impl Service {
    async fn propose(&self, kind: Kind) -> RpcResult<Reply> {
        let command = Command { kind: Some(kind) };
        let reply = self.node.propose(command.encode_to_vec()).await?;
        Ok(Response::new(reply))
    }
}

/// Returns the version of a member's build. A build that publishes none has version 1.
fn published_version(member: &Member) -> u32 {
    match member.metadata.as_slice().try_into() {
        Ok(bytes) => u32::from_be_bytes(bytes),
        Err(_) => 1,
    }
}

/// Reads rows on a thread that may block on the disk.
async fn scan<T: Send + 'static>(
    rows: Rows,
    read: impl FnOnce(&Rows) -> MachineResult<T> + Send + 'static,
) -> Result<T, Status> {
    match tokio::task::spawn_blocking(move || read(&rows)).await {
        Ok(result) => result.map_err(|error| Status::internal(error.to_string())),
        Err(panic) => Err(Status::internal(panic.to_string())),
    }
}
