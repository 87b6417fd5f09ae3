//! The client of the service for administration.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::backup::receiver::{BackupProgress, Receiver};
use crate::calls::invitation::NewMember;
use crate::error::{Error, ErrorKind, Result, is_from_node, is_tls_failure};
use crate::generated::admin::admin_client::AdminClient as Stub;
use crate::generated::admin::backup_part::Kind;
use crate::generated::admin::{AddRequest, Empty, MemberNumber, StatusResponse};
#[cfg(feature = "internal")]
use crate::generated::admin::{EntriesRequest, EntriesResponse};
use crate::net::connector::{CONNECT_TIMEOUT, channel};
use crate::net::tls::Tls;
use crate::options::{DEFAULT_TIMEOUT, TIMEOUT_MAX};
use crate::service::TIMEOUT_KEY;
use crate::status::settled_voters;

/// The further time in which a node can report its own timeout, whose error says more than ours.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to one node, for operators and scripts.
///
/// Each method has the effect and the errors of its namesake in [`Node`](crate::Node). If the
/// connection breaks during a change, the error is [`ErrorKind::OutcomeUnknown`]. After a call that
/// the node has not answered, the next one connects again.
///
/// ```no_run
/// # async fn run() -> raft_rocks_grpc::Result<()> {
/// let client = raft_rocks_grpc::AdminClient::connect("127.0.0.1:7482", None).await?;
/// client.init().await?;
/// println!("{:?}", client.status().await?.members);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct AdminClient {
    address: String,
    tls: Option<Tls>,
    channel: Arc<Mutex<Channel>>,
    timeout: Duration,
}

impl AdminClient {
    /// Connects to the node at `HOST:PORT`, and checks that it accepts this client.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: the address is malformed.
    /// - [`ErrorKind::Unavailable`]: no node responds there, or it has closed the connection.
    /// - [`ErrorKind::PermissionDenied`], [`ErrorKind::Removed`]: a certificate was refused.
    pub async fn connect(address: &str, tls: Option<&Tls>) -> Result<Self> {
        let client = AdminClient {
            address: address.to_owned(),
            tls: tls.cloned(),
            channel: Arc::new(Mutex::new(channel(address, tls, None)?)),
            timeout: DEFAULT_TIMEOUT,
        };

        // The channel connects at its first call. TCP and TLS each have a timeout.
        let status = match timeout(2 * CONNECT_TIMEOUT, client.stub().status(Empty {})).await {
            Ok(Ok(_)) => return Ok(client),
            Ok(Err(status)) => status,
            Err(_) => return Err(Error::unavailable(format!("{address} does not respond"))),
        };

        // In TLS 1.3, a server refuses a certificate after the client's handshake has ended. The
        // client may then see only a closed connection.
        let advice = "check that the address is the peer port of a node, and that both sides have \
                      certificates of one authority, or none";
        let error = Error::from_status(address, &status);
        if is_tls_failure(&status) {
            Err(error
                .with_kind(ErrorKind::PermissionDenied)
                .with_advice(advice))
        } else if error.is_outcome_unknown() {
            Err(error.without_effect().with_advice(advice))
        } else {
            Err(error)
        }
    }

    /// Returns a client whose requests have another timeout than 10 s.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        AdminClient {
            timeout: timeout.min(TIMEOUT_MAX),
            ..self.clone()
        }
    }

    /// Returns the address of the node.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the node's status, including the time on its clock.
    pub async fn status(&self) -> Result<StatusResponse> {
        let status = self.wait(self.stub().status(Empty {})).await;
        status.map_err(Error::without_effect)
    }

    /// Succeeds if the node is ready. Otherwise the error says why it is not.
    pub async fn check_ready(&self) -> Result<()> {
        let request = self.request(Empty {});
        let result = self.wait(self.stub().check_ready(request)).await;
        result.map(drop).map_err(Error::without_effect)
    }

    /// Succeeds if the cluster can do without the member `number`. Otherwise the error says why.
    pub async fn check_ok_to_stop(&self, number: u64) -> Result<()> {
        let request = self.request(MemberNumber { number });
        let result = self.wait(self.stub().check_ok_to_stop(request)).await;
        result.map(drop).map_err(Error::without_effect)
    }

    /// Creates a cluster on the node.
    pub async fn init(&self) -> Result<()> {
        let request = self.request(Empty {});
        self.wait(self.stub().init(request)).await.map(drop)
    }

    /// Confirms the node's new address or directory.
    pub async fn confirm_move(&self) -> Result<()> {
        let request = self.request(Empty {});
        self.wait(self.stub().confirm_move(request)).await.map(drop)
    }

    /// Invites an empty node, and returns its number.
    pub async fn add(&self, member: NewMember) -> Result<u64> {
        let request = self.request(AddRequest {
            address: member.address,
            number: member.number,
            stays_learner: member.stays_learner,
        });
        Ok(self.wait(self.stub().add(request)).await?.number)
    }

    /// Makes a learner a voter.
    pub async fn promote(&self, number: u64) -> Result<()> {
        let request = self.request(MemberNumber { number });
        self.wait(self.stub().promote(request)).await.map(drop)
    }

    /// Removes a member.
    pub async fn remove(&self, number: u64) -> Result<()> {
        let request = self.request(MemberNumber { number });
        self.wait(self.stub().remove(request)).await.map(drop)
    }

    /// Removes the node from its cluster.
    pub async fn leave(&self) -> Result<()> {
        let request = self.request(Empty {});
        self.wait(self.stub().leave(request)).await.map(drop)
    }

    /// Passes the lead to a voter.
    pub async fn hand_over_to(&self, number: u64) -> Result<()> {
        let request = self.request(MemberNumber { number });
        self.wait(self.stub().hand_over(request)).await.map(drop)
    }

    /// Stores a snapshot on the node, and returns its index.
    pub async fn snapshot(&self) -> Result<u64> {
        let request = self.request(Empty {});
        Ok(self.wait(self.stub().snapshot(request)).await?.index)
    }

    /// Writes a backup of the node to `dir` on this machine, and calls `on_progress` often. The
    /// backup has all commands that were acknowledged before the call.
    ///
    /// `dir` must be missing or empty, and gets the backup only once that is complete and verified.
    /// The timeout limits each silence of the node, but not the whole transfer. The node sends one
    /// backup at a time, and keeps no files of it.
    ///
    /// # Errors
    /// As [`Node::backup`](crate::Node::backup), and [`ErrorKind::Unavailable`] if the transfer is
    /// interrupted. After an error or a drop of the future, the received files are deleted.
    pub async fn backup(
        &self,
        dir: impl AsRef<Path>,
        on_progress: impl FnMut(BackupProgress),
    ) -> Result<()> {
        let receiver = Receiver::start(dir.as_ref().into());
        let transfer = tokio::select! {
            result = self.transfer_backup(&receiver, on_progress) => result,
            () = receiver.closed() => Ok(()),
        };

        // The failure of the transfer is the cause of that of the receiver.
        let written = receiver.finish().await;
        transfer.map_err(Error::without_effect).and(written)
    }

    /// Passes the parts of a backup to `receiver`, until the stream ends.
    async fn transfer_backup(
        &self,
        receiver: &Receiver,
        mut on_progress: impl FnMut(BackupProgress),
    ) -> Result<()> {
        let request = self.request(Empty {});
        let mut parts = self.wait(self.stub().backup(request)).await?;

        let mut progress = BackupProgress::default();
        loop {
            let next_part = async { parts.message().await.map(Response::new) };
            let Some(part) = self.wait(next_part).await? else {
                return Ok(());
            };

            let is_last = matches!(part.kind, Some(Kind::End(_)));
            if let Some(kind) = part.kind {
                progress.count(&kind);
                receiver.push(kind).await;
            }
            on_progress(progress);

            // A failure of the connection after the last part must not turn into an error.
            if is_last {
                return Ok(());
            }
        }
    }

    /// Makes the node read its whole store in the background. Its status then shows any corruption.
    pub async fn scrub(&self) -> Result<()> {
        self.wait(self.stub().scrub(Empty {})).await.map(drop)
    }

    #[cfg(feature = "internal")]
    pub(crate) async fn entries(&self, request: EntriesRequest) -> Result<EntriesResponse> {
        let entries = self.wait(self.stub().entries(self.request(request))).await;
        entries.map_err(Error::without_effect)
    }

    fn stub(&self) -> Stub<Channel> {
        Stub::new(self.channel.lock().clone())
    }

    /// Wraps a message in a request that passes this client's timeout to the node.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let millis = self.timeout.as_millis() as u64;
        request.metadata_mut().insert(TIMEOUT_KEY, millis.into());
        request
    }

    /// Waits for the response to `call`, a little longer than the timeout, so that the node can
    /// report its own timeout first. Without a response, the outcome is unknown.
    async fn wait<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T> {
        let error = match timeout(self.timeout + REPORT_TIMEOUT, call).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) if is_from_node(&status) => {
                return Err(Error::from_status(&self.address, &status));
            }
            Ok(Err(status)) => Error::from_status(&self.address, &status),
            Err(_) => Error::unknown(format!(
                "no response from {} within {:?}",
                self.address, self.timeout
            )),
        };

        self.reconnect().await;
        Err(error)
    }

    /// Gives the later calls of all clones a new connection, with the current certificates.
    async fn reconnect(&self) {
        if let Some(tls) = &self.tls
            && let Err(error) = tls.reload().await
        {
            log::warn!("the client keeps its old certificates: {error}");
        }

        // The same arguments have succeeded in `connect`.
        if let Ok(channel) = channel(&self.address, self.tls.as_ref(), None) {
            *self.channel.lock() = channel;
        }
    }
}

impl StatusResponse {
    /// Returns the numbers of the voters, as [`Status::voters`](crate::Status::voters) does.
    pub fn voters(&self) -> Vec<u64> {
        let members = self.members.iter();
        settled_voters(members.map(|member| (member.number, member.is_voter)))
    }
}
