//! A node that supplies entries, and can falsify its responses.

use std::path::Path;

use raft_rocks::RaftStore;
use raft_rocks::repair::EntrySupplier;
use raft_rocks_grpc::proto::admin_server::{Admin, AdminServer};
use raft_rocks_grpc::proto::{
    AddRequest, BackupPart, Empty, EntriesRequest, EntriesResponse, MemberNumber, SnapshotResponse,
    StatusResponse,
};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::codegen::BoxStream;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

/// Changes a response before it is sent.
pub type Lie = fn(&mut EntriesResponse);

/// A running node. Its drop stops it.
pub struct Peer {
    pub address: String,
    pub store: RaftStore,
    _runtime: Runtime,
}

impl Peer {
    /// Serves group 0 of the store in `dir`.
    pub fn start(dir: &Path, lie: Lie) -> Peer {
        let store = super::open(dir);
        let service = Service {
            entries: store.group(0).unwrap().entry_supplier(),
            lie,
        };
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tonic::transport::Server::builder().add_service(AdminServer::new(service));
        runtime.spawn(server.serve_with_incoming(TcpIncoming::from(listener)));
        Peer {
            address,
            store,
            _runtime: runtime,
        }
    }
}

struct Service {
    entries: EntrySupplier,
    lie: Lie,
}

type Reply<T> = Result<Response<T>, Status>;

fn unused<T>() -> Reply<T> {
    Err(Status::unimplemented("not needed by the tests"))
}

#[tonic::async_trait]
impl Admin for Service {
    type BackupStream = BoxStream<BackupPart>;

    async fn status(&self, _: Request<Empty>) -> Reply<StatusResponse> {
        Ok(Response::new(StatusResponse::default()))
    }

    async fn entries(&self, request: Request<EntriesRequest>) -> Reply<EntriesResponse> {
        let request = request.into_inner();
        // The limit of one byte puts a single entry in each response.
        let read = self
            .entries
            .read(request.first..request.end, request.anchor, 1);
        let read = read.map_err(raft_rocks_grpc::Error::from)?;
        let read = read.unwrap();
        let mut response = EntriesResponse {
            cluster: String::new(),
            first: read.first,
            records: read.records,
            anchor: read.anchor.index,
            anchor_term: read.anchor.term,
            commit: read.commit,
        };
        (self.lie)(&mut response);
        Ok(Response::new(response))
    }

    async fn check_ready(&self, _: Request<Empty>) -> Reply<Empty> {
        unused()
    }

    async fn init(&self, _: Request<Empty>) -> Reply<Empty> {
        unused()
    }

    async fn confirm_move(&self, _: Request<Empty>) -> Reply<Empty> {
        unused()
    }

    async fn add(&self, _: Request<AddRequest>) -> Reply<MemberNumber> {
        unused()
    }

    async fn check_ok_to_stop(&self, _: Request<MemberNumber>) -> Reply<Empty> {
        unused()
    }

    async fn promote(&self, _: Request<MemberNumber>) -> Reply<Empty> {
        unused()
    }

    async fn remove(&self, _: Request<MemberNumber>) -> Reply<Empty> {
        unused()
    }

    async fn leave(&self, _: Request<Empty>) -> Reply<Empty> {
        unused()
    }

    async fn hand_over(&self, _: Request<MemberNumber>) -> Reply<Empty> {
        unused()
    }

    async fn snapshot(&self, _: Request<Empty>) -> Reply<SnapshotResponse> {
        unused()
    }

    async fn backup(&self, _: Request<Empty>) -> Reply<Self::BackupStream> {
        unused()
    }

    async fn scrub(&self, _: Request<Empty>) -> Reply<Empty> {
        unused()
    }
}
