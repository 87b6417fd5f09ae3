//! Client of the `Cluster` service, for operators and applications.

mod error;

use std::fmt;
use std::future::Future;
use std::time::Duration;

use raft_rocks_driver::{Applied, Consistency, MemberChange, NodeId, Session};
use tokio::time::{Instant, sleep, timeout_at};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

pub use self::error::ClientError;
use crate::call::{AddVersion, LEADER_KEY, MESSAGE_BYTES_MAX};
use crate::connector::{connector, with_pings};
use crate::convert::{change_to_proto, consistency_to_proto};
use crate::proto::cluster_client::ClusterClient as Calls;
use crate::proto::{
    AddRequest, ChangeMembershipRequest, Empty, ProposeRequest, ReadRequest, StatusResponse,
    TransferLeaderRequest,
};
#[cfg(feature = "internal")]
use crate::proto::{EntriesRequest, EntriesResponse};
use crate::tls::{ANY_NODE, Tls};

/// Timeout for connecting.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A connection fails if the node's kernel does not respond for this long.
const KEEP_ALIVE: Duration = Duration::from_secs(6);
/// Default timeout of a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer timeouts are shortened to one year, because their deadlines could overflow.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Extra time in which a node can report that its own timeout has expired.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before a retry.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The maximum number of redirects that one attempt follows.
const REDIRECTS_MAX: usize = 4;

type VersionedCalls = Calls<InterceptedService<Channel, AddVersion>>;

/// A connection to one node.
///
/// If a request needs the leader, the node forwards it, or the client follows a redirect. The
/// client retries requests that the cluster cannot serve yet, until its timeout.
///
/// ```no_run
/// # async fn run() -> Result<(), raft_rocks_driver_grpc::ClientError> {
/// let mut client = raft_rocks_driver_grpc::ClusterClient::connect("127.0.0.1:7482", None).await?;
/// let status = client.status().await?;
/// println!("node {} of {}", status.id, status.members.len());
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ClusterClient {
    /// The connection to the node that the caller named. Every attempt begins there.
    home: Connection,
    tls: Option<Tls>,
    timeout: Duration,
}

impl fmt::Debug for ClusterClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterClient")
            .field("address", &self.home.address)
            .field("tls", &self.tls)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

#[derive(Clone)]
struct Connection {
    address: String,
    calls: VersionedCalls,
}

/// The reaction of the client when a node cannot serve a request.
#[derive(Clone, Copy)]
struct CallPolicy {
    follow_redirects: bool,
    retry: bool,
}

/// The policy of requests that need the leader.
const ON_LEADER: CallPolicy = CallPolicy {
    follow_redirects: true,
    retry: true,
};
/// The policy of requests that concern the connected node itself.
const ON_NODE: CallPolicy = CallPolicy {
    follow_redirects: false,
    retry: false,
};

impl ClusterClient {
    /// Connects to a node at the `host:port` on which it listens for other nodes.
    ///
    /// With `tls`, the node must have a certificate of the same cluster. A client uses a
    /// certificate for [`Party::Client`](crate::Party::Client).
    ///
    /// # Errors
    /// [`ClientError`]: no node responds there, or one side refuses the other's certificate.
    pub async fn connect(address: &str, tls: Option<Tls>) -> Result<Self, ClientError> {
        Ok(ClusterClient {
            home: Connection::open(address, tls.as_ref()).await?,
            tls,
            timeout: REQUEST_TIMEOUT,
        })
    }

    /// Sets the timeout of each request. Default: 10 s. A timeout ends after a year at the latest.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        let timeout = timeout.min(TIMEOUT_MAX);
        ClusterClient { timeout, ..self }
    }

    /// Returns the address given to [`connect`](Self::connect).
    pub fn address(&self) -> &str {
        &self.home.address
    }

    /// Returns the state of the node.
    ///
    /// # Errors
    /// The node cannot be reached, refuses the request, or does not respond in time. See
    /// [`ClientError::kind`].
    pub async fn status(&mut self) -> Result<StatusResponse, ClientError> {
        self.request(ON_NODE, (), |mut calls, ()| async move {
            calls.status(Empty {}).await
        })
        .await
    }

    /// Replicates a command and returns once it is applied. With a session, a command that is sent
    /// several times is applied once. [`read`](Self::read) returns an index for [`Session::since`].
    ///
    /// # Errors
    /// The node cannot be reached, refuses the request, or does not respond in time. See
    /// [`ClientError::kind`].
    pub async fn propose(
        &mut self,
        command: impl Into<Vec<u8>>,
        session: Option<Session>,
    ) -> Result<Applied, ClientError> {
        let request = ProposeRequest {
            command: command.into().into(),
            client: session.map(|session| session.client),
            sequence: session.map_or(0, |session| session.sequence),
            since: session.map_or(0, |session| session.since),
        };
        let call = |mut calls: VersionedCalls, request| async move { calls.propose(request).await };
        let proposed = self.request(ON_LEADER, request, call).await?;
        Ok(Applied::new(
            proposed.index,
            proposed.answer.map(Into::into),
        ))
    }

    /// Waits until the node's state machine can be read with this consistency. Returns a lower
    /// bound of its applied index.
    ///
    /// # Errors
    /// The node cannot be reached, refuses the request, or does not respond in time. See
    /// [`ClientError::kind`].
    pub async fn read(&mut self, consistency: Consistency) -> Result<u64, ClientError> {
        let request = ReadRequest {
            consistency: consistency_to_proto(consistency).into(),
        };
        let call = |mut calls: VersionedCalls, request| async move { calls.read(request).await };
        Ok(self.request(ON_NODE, request, call).await?.index)
    }

    /// Changes the membership; several changes are applied as one joint change.
    ///
    /// # Errors
    /// The node cannot be reached, refuses the request, or does not respond in time. See
    /// [`ClientError::kind`].
    pub async fn change_membership(
        &mut self,
        changes: Vec<MemberChange>,
    ) -> Result<(), ClientError> {
        let changes = changes.into_iter().map(change_to_proto).collect();
        let request = ChangeMembershipRequest { changes };
        let call = |mut calls: VersionedCalls, request| async move {
            calls.change_membership(request).await
        };
        self.request(ON_LEADER, request, call).await.map(drop)
    }

    /// Invites the node that waits at `address`, or promotes a learner there. Without an `id` the
    /// node or the leader chooses one. Returns the id once the node is a member and, if `as_voter`,
    /// a voter.
    ///
    /// # Errors
    /// [`ClientError`]; the node may still become a member after an error with
    /// [`is_outcome_unknown`](ClientError::is_outcome_unknown).
    pub async fn add(
        &mut self,
        address: &str,
        id: Option<NodeId>,
        as_voter: bool,
    ) -> Result<NodeId, ClientError> {
        let timeout_ms = self.timeout.as_millis().try_into().unwrap_or(u64::MAX);
        let request = AddRequest {
            address: address.to_owned(),
            id: id.map_or(0, u64::from),
            voter: as_voter,
            timeout_ms,
        };
        let call = |mut calls: VersionedCalls, request| async move { calls.add(request).await };

        // Wait longer than the node does, because its timeout error has more detail than ours.
        let client = self.clone().with_timeout(self.timeout + REPORT_TIMEOUT);
        Ok(NodeId(client.request(ON_LEADER, request, call).await?.id))
    }

    /// Transfers leadership to a voter and returns once it is the leader.
    ///
    /// # Errors
    /// The node cannot be reached, refuses the request, or does not respond in time. See
    /// [`ClientError::kind`].
    pub async fn transfer_leader(&mut self, to: impl Into<NodeId>) -> Result<(), ClientError> {
        let to = to.into().0;
        let request = TransferLeaderRequest { to };
        let call = |mut calls: VersionedCalls, request| async move {
            calls.transfer_leader(request).await
        };
        self.request(ON_LEADER, request, call).await.map(drop)
    }

    /// Removes the node from its cluster.
    ///
    /// # Errors
    /// The node cannot be reached, refuses the request, or does not respond in time. See
    /// [`ClientError::kind`].
    pub async fn leave(&mut self) -> Result<(), ClientError> {
        let policy = CallPolicy {
            retry: true,
            ..ON_NODE
        };
        let call = |mut calls: VersionedCalls, ()| async move { calls.leave(Empty {}).await };
        self.request(policy, (), call).await.map(drop)
    }

    /// Starts a snapshot of the node's state in the background. [`status`](Self::status) returns
    /// the index of the last one.
    ///
    /// # Errors
    /// The node cannot be reached, refuses the request, or does not respond in time. See
    /// [`ClientError::kind`].
    pub async fn snapshot(&mut self) -> Result<(), ClientError> {
        let call = |mut calls: VersionedCalls, ()| async move { calls.snapshot(Empty {}).await };
        self.request(ON_NODE, (), call).await.map(drop)
    }

    /// Makes the node read its whole store to find corruption.
    ///
    /// # Errors
    /// As [`status`](Self::status), or the server has no
    /// [scrub function](crate::Server::with_scrub).
    pub async fn scrub(&mut self) -> Result<(), ClientError> {
        let call = |mut calls: VersionedCalls, ()| async move { calls.scrub(Empty {}).await };
        self.request(ON_NODE, (), call).await.map(drop)
    }

    /// Returns entries of the node's log.
    #[cfg(feature = "internal")]
    pub(crate) async fn entries(
        &mut self,
        request: EntriesRequest,
    ) -> Result<EntriesResponse, ClientError> {
        let call = |mut calls: VersionedCalls, request| async move { calls.entries(request).await };
        self.request(ON_NODE, request, call).await
    }

    /// Sends a request with `call`. Follows redirects and retries as far as `policy` and the
    /// timeout allow.
    async fn request<Q: Clone, R, F>(
        &self,
        policy: CallPolicy,
        request: Q,
        call: impl Fn(VersionedCalls, Q) -> F,
    ) -> Result<R, ClientError>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let deadline = Instant::now() + self.timeout;
        let mut redirects = 0;
        let mut target = self.home.clone();

        loop {
            let called = timeout_at(deadline, call(target.calls.clone(), request.clone())).await;
            let status = match called {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => {
                    return Err(ClientError::Timeout {
                        address: target.address,
                        timeout: self.timeout,
                    });
                }
            };

            let may_follow = policy.follow_redirects && redirects < REDIRECTS_MAX;
            let error = match leader_address(&status) {
                Some(leader) if may_follow => {
                    match Connection::open(&leader, self.tls.as_ref()).await {
                        Ok(leader) => {
                            target = leader;
                            redirects += 1;
                            continue;
                        }
                        // The node may know another leader soon.
                        Err(error) => error,
                    }
                }
                _ => ClientError::of_call(&target.address, &status),
            };

            let has_time = Instant::now() + RETRY_PAUSE < deadline;
            if !policy.retry || !error.is_retryable() || !has_time {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
            target = self.home.clone();
            redirects = 0;
        }
    }
}

impl Connection {
    /// Connects and verifies that a node responds.
    async fn open(address: &str, tls: Option<&Tls>) -> Result<Self, ClientError> {
        let channel = connect(address, tls).await?;
        let calls = Calls::with_interceptor(channel, AddVersion);
        let calls = calls.max_decoding_message_size(MESSAGE_BYTES_MAX);

        let mut probe = calls.clone();
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        match timeout_at(deadline, probe.status(Empty {})).await {
            Ok(Ok(_)) => {}
            Ok(Err(status)) if is_starting(&status) => {}
            Ok(Err(status)) => {
                return Err(ClientError::of_first_call(address, &status, tls.is_some()));
            }
            Err(_) => {
                return Err(ClientError::Timeout {
                    address: address.to_owned(),
                    timeout: CONNECT_TIMEOUT,
                });
            }
        }

        Ok(Connection {
            address: address.to_owned(),
            calls,
        })
    }
}

/// Returns whether the status comes from a node that is starting, not from the connection.
fn is_starting(status: &Status) -> bool {
    status.code() == tonic::Code::Unavailable && std::error::Error::source(status).is_none()
}

/// Connects without verifying that the receiver is a node.
pub(crate) async fn connect(address: &str, tls: Option<&Tls>) -> Result<Channel, ClientError> {
    let invalid = || ClientError::Address(address.to_owned());
    let (_, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    port.parse::<u16>().map_err(|_| invalid())?;

    let scheme = if tls.is_some() { "https" } else { "http" };
    let endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(|_| invalid())?;
    let endpoint = with_pings(endpoint, KEEP_ALIVE);

    let failed = |e| ClientError::of_connecting(address, &e);
    let endpoint = match tls {
        None => endpoint,
        Some(tls) => {
            let config = tls.client_config(ANY_NODE).timeout(CONNECT_TIMEOUT);
            endpoint.tls_config(config).map_err(failed)?
        }
    };

    let connected = endpoint.connect_with_connector(connector(CONNECT_TIMEOUT, KEEP_ALIVE));
    connected.await.map_err(failed)
}

/// Returns the leader's address if the status is a redirect.
fn leader_address(status: &Status) -> Option<String> {
    let leader = status.metadata().get(LEADER_KEY)?;
    leader.to_str().ok().map(str::to_owned)
}
