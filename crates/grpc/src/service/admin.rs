//! The service for administration. `proto/admin.proto` describes its calls.

use std::sync::Arc;
use std::time::Duration;

use raft_rocks::RaftMachineStorage;
use tonic::{Request, Response, Status};

use super::access::{admit, check_operator};
use super::convert::status_response;
use crate::backup::sender;
use crate::calls::attempt::Call;
use crate::calls::invitation::NewMember;
use crate::calls::joining::confirm_move;
use crate::calls::readiness::check_ready;
use crate::calls::stop_check::check_ok_to_stop;
use crate::error::{Error, Result};
use crate::generated::admin::admin_server::Admin;
use crate::generated::admin::{
    AddRequest, Empty, EntriesRequest, EntriesResponse, MemberNumber, SnapshotResponse,
    StatusResponse,
};
use crate::shared::Shared;

/// The metadata with the timeout of a call. At gRPC's own deadline, tonic would end the call
/// without the reason.
pub(crate) const TIMEOUT_KEY: &str = "raft-rocks-timeout-ms";
/// The bytes of the entries in a response. Only a single entry can exceed it.
const ENTRIES_BYTES_MAX: u64 = 512 << 10;

type RpcResult<T> = Result<Response<T>, Status>;

pub(super) struct AdminService {
    shared: Arc<Shared>,
}

#[tonic::async_trait]
impl Admin for AdminService {
    type BackupStream = sender::Parts;

    async fn status(&self, request: Request<Empty>) -> RpcResult<StatusResponse> {
        check_operator(&self.shared, &request)?;
        Ok(Response::new(status_response(self.shared.status())))
    }

    async fn check_ready(&self, request: Request<Empty>) -> RpcResult<Empty> {
        empty_response(check_ready(&self.authorize(&request)?).await)
    }

    async fn check_ok_to_stop(&self, request: Request<MemberNumber>) -> RpcResult<Empty> {
        let number = request.get_ref().number;
        empty_response(check_ok_to_stop(&self.authorize(&request)?, number).await)
    }

    async fn init(&self, request: Request<Empty>) -> RpcResult<Empty> {
        empty_response(self.authorize(&request)?.init().await)
    }

    async fn confirm_move(&self, request: Request<Empty>) -> RpcResult<Empty> {
        empty_response(confirm_move(&self.authorize(&request)?).await)
    }

    async fn add(&self, request: Request<AddRequest>) -> RpcResult<MemberNumber> {
        let call = self.authorize(&request)?;
        let AddRequest {
            address,
            number,
            stays_learner,
        } = request.into_inner();

        let number = call
            .add(&NewMember {
                address,
                number,
                stays_learner,
            })
            .await?;
        Ok(Response::new(MemberNumber { number }))
    }

    async fn promote(&self, request: Request<MemberNumber>) -> RpcResult<Empty> {
        let number = request.get_ref().number;
        empty_response(self.authorize(&request)?.promote(number).await)
    }

    async fn remove(&self, request: Request<MemberNumber>) -> RpcResult<Empty> {
        let number = request.get_ref().number;
        empty_response(self.authorize(&request)?.remove(number).await)
    }

    async fn leave(&self, request: Request<Empty>) -> RpcResult<Empty> {
        empty_response(self.authorize(&request)?.leave().await)
    }

    async fn hand_over(&self, request: Request<MemberNumber>) -> RpcResult<Empty> {
        let number = request.get_ref().number;
        empty_response(self.authorize(&request)?.hand_over_to(number).await)
    }

    async fn snapshot(&self, request: Request<Empty>) -> RpcResult<SnapshotResponse> {
        let index = self.authorize(&request)?.snapshot().await?;
        Ok(Response::new(SnapshotResponse { index }))
    }

    async fn backup(&self, request: Request<Empty>) -> RpcResult<Self::BackupStream> {
        let call = self.authorize(&request)?;
        let turn = self.shared.store.backups.take_turn();
        let outgoing = call.wait("an earlier backup", turn).await?;

        let backup = call.begin_backup().await?;

        // A node that has lagged knows only now whether the caller was removed.
        check_operator(&self.shared, &request)?;
        Ok(Response::new(sender::send(&self.shared, backup, outgoing)))
    }

    async fn scrub(&self, request: Request<Empty>) -> RpcResult<Empty> {
        check_operator(&self.shared, &request)?;
        self.shared.storage()?.store().request_scrub();
        empty_response(Ok(()))
    }

    async fn entries(&self, request: Request<EntriesRequest>) -> RpcResult<EntriesResponse> {
        let call = self.authorize(&request)?;
        let cluster = self.shared.identity()?.cluster.clone();
        let storage = self.shared.storage()?;
        let reservation = admit(&self.shared, ENTRIES_BYTES_MAX as usize)?;

        let reading = tokio::task::spawn_blocking(move || {
            let _reservation = reservation;
            read_entries(&storage, cluster, request.into_inner())
        });
        match call.wait("the disk", reading).await? {
            Ok(response) => Ok(Response::new(response?)),
            Err(panic) => Err(Error::failed(panic.to_string()).into()),
        }
    }
}

impl AdminService {
    pub(super) fn new(shared: &Arc<Shared>) -> Self {
        AdminService {
            shared: Arc::clone(shared),
        }
    }

    /// Checks the caller's rights, and returns a `Call` with the timeout in the request's metadata,
    /// or else with the node's own timeout.
    fn authorize<T>(&self, request: &Request<T>) -> Result<Call> {
        check_operator(&self.shared, request)?;
        let Some(value) = request.metadata().get(TIMEOUT_KEY) else {
            return Ok(Call::new(&self.shared, self.shared.options.timeout));
        };

        match value.to_str().unwrap_or_default().parse() {
            Ok(millis) => Ok(Call::new(&self.shared, Duration::from_millis(millis))),
            Err(_) => Err(Error::invalid(format!(
                "{TIMEOUT_KEY} is {value:?}; pass a number"
            ))),
        }
    }
}

/// Reads stored entries for the repair of another node. The *anchor* is an intact entry of that
/// node, whose term here shows whether both logs match.
fn read_entries(
    storage: &RaftMachineStorage,
    cluster: String,
    request: EntriesRequest,
) -> Result<EntriesResponse> {
    let entries = storage.entry_supplier().read(
        request.first..request.end,
        request.anchor,
        ENTRIES_BYTES_MAX,
    )?;
    let entries = entries.ok_or_else(|| Error::unavailable("the store is closed"))?;

    Ok(EntriesResponse {
        cluster,
        first: entries.first,
        records: entries.records,
        anchor: entries.anchor.index,
        anchor_term: entries.anchor.term,
        commit: entries.commit,
    })
}

fn empty_response(result: Result<()>) -> RpcResult<Empty> {
    result?;
    Ok(Response::new(Empty {}))
}
