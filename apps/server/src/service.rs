//! The requests that both protocols share, as calls of the runtime's [`Node`].
//!
//! The runtime finds the leader, and repeats the attempts that have had no effect. This module adds
//! the levels of consistency, the redirects, and the names by which clients know the members.
//!
//! Invariant: a node that is no member yet refuses each request at once. The runtime would let the
//! request wait for the join, and might apply it after its client has given up and written again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_rocks::PinnedReader;
use raft_rocks_grpc::{
    AdminClient, Consistency, ErrorKind, NewMember, Node, Phase, Rows, Status, Tls,
};
use tokio::task::spawn_blocking;

use crate::config::{Config, ReadLevel, Redirect};
use crate::kv::{self, Outcome, Strings, Write};
use crate::members::{Addresses, Role, numbers_with_name};

/// The timeout of requests that may copy the whole state.
const COPY_TIMEOUT: Duration = Duration::from_secs(25);

pub type Result<T, E = RequestError> = std::result::Result<T, E>;

/// Why a request has failed. It has had no effect, unless the runtime's error says otherwise.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RequestError {
    #[error("this node serves no requests: {}", describe_phase(*.0))]
    NotRunning(Phase),
    #[error("this node does not lead; ask node {number}, which `GET /cluster` lists")]
    NotLeader { number: u64, addresses: Addresses },
    /// The text is that of finn, whose clients look for it.
    #[error("leader not known")]
    NoLeader,
    #[error("no member has the id or address {0:.100}")]
    UnknownMember(String),
    #[error("{0}")]
    Invalid(String),
    #[error(transparent)]
    Runtime(#[from] raft_rocks_grpc::Error),
}

/// Says what a node in `phase` waits for.
pub fn describe_phase(phase: Phase) -> &'static str {
    match phase {
        Phase::Empty => "it has no cluster yet; the log says what it waits for",
        Phase::Moved => {
            "it has a new peer address or directory; if its original is gone, run `raft-rocks-ctl confirm-move`"
        }
        Phase::Joining => "it is copying the data of its cluster",
        Phase::Running => "it is a member with a copy of the data",
        _ => "it has stopped",
    }
}

/// A node, with the settings for its clients.
pub struct Service {
    pub node: Node<Strings>,
    pub config: Config,
    tls: Option<Tls>,
    /// Spares the requests of a member the copy of its status.
    has_joined: AtomicBool,
}

/// # Data
impl Service {
    pub fn new(node: Node<Strings>, config: Config, tls: Option<Tls>) -> Self {
        Service {
            node,
            config,
            tls,
            has_joined: AtomicBool::new(false),
        }
    }

    /// Applies `writes` in one log entry, and returns an outcome for each.
    pub async fn write(&self, writes: &[Write]) -> Result<Vec<Outcome>> {
        self.check_is_responsible()?;

        let outcomes = self.node.propose(kv::encode(writes)).await;
        outcomes.map_err(|error| self.explain(error))
    }

    /// Applies one write that has not been checked yet.
    pub async fn write_one(&self, write: Write) -> Result<Option<Outcome>> {
        write
            .check_size()
            .map_err(|error| RequestError::Invalid(error.to_string()))?;

        Ok(self.write(&[write]).await?.pop())
    }

    /// Returns a view of the map, at the level of `--consistency`.
    pub async fn view(&self) -> Result<View> {
        let rows = match self.config.consistency {
            ReadLevel::Low => {
                self.check_has_joined()?;
                self.node.rows(Consistency::Local).await
            }
            ReadLevel::Medium => {
                self.check_is_responsible()?;
                self.rows_of_leader().await
            }
            ReadLevel::High => {
                self.check_is_responsible()?;
                self.node.rows(Consistency::Linearizable).await
            }
        };

        let rows = rows.map_err(|error| self.explain(error))?;
        Ok(View(Arc::new(rows)))
    }

    /// Returns the rows of a leader at once. A follower first catches up with its leader.
    async fn rows_of_leader(&self) -> raft_rocks_grpc::Result<Rows> {
        match self.node.rows(Consistency::Leader).await {
            Err(error) if error.kind() == ErrorKind::NotLeader => {
                self.node.rows(Consistency::Linearizable).await
            }
            result => result,
        }
    }

    fn check_has_joined(&self) -> Result<()> {
        if !self.has_joined.load(Ordering::Relaxed) {
            self.status()?;
            self.has_joined.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Fails if the client has to send a request for the leader to another node.
    fn check_is_responsible(&self) -> Result<()> {
        if self.config.redirect == Redirect::Forward {
            return self.check_has_joined();
        }

        let status = self.status()?;
        match &status.leader {
            _ if Role::own(&status) == Role::Leader => Ok(()),
            Some(leader) => Err(RequestError::NotLeader {
                number: leader.number,
                addresses: Addresses::of(leader),
            }),
            None => Err(RequestError::NoLeader),
        }
    }

    fn explain(&self, error: raft_rocks_grpc::Error) -> RequestError {
        if error.kind() == ErrorKind::Unavailable && self.node.status().leader.is_none() {
            return RequestError::NoLeader;
        }
        error.into()
    }
}

/// # Members
///
/// A `name` is the number, the peer address or the Redis address of a member.
impl Service {
    /// Returns the status of a member, with the members in the order of their numbers.
    pub fn status(&self) -> Result<Status> {
        let mut status = self.node.status();
        if status.phase != Phase::Running {
            return Err(RequestError::NotRunning(status.phase));
        }

        status.members.sort_by_key(|member| member.number);
        Ok(status)
    }

    /// Invites the node that waits at a peer address, or promotes a member. Returns its number.
    pub async fn add(&self, newcomer: Newcomer) -> Result<u64> {
        self.check_is_responsible()?;

        let address = match self.find(&newcomer.name) {
            Ok(number) => self.peer_address_of(number, newcomer.is_voter)?,
            Err(RequestError::UnknownMember(_)) => newcomer.name,
            Err(error) => return Err(error),
        };

        // The runtime would keep trying a wrong address until the timeout.
        if let Err(error) = AdminClient::connect(&address, self.tls.as_ref()).await {
            return Err(RequestError::Invalid(format!(
                "{error}; start the new node with --await-invitation, and give its --peer-listen"
            )));
        }

        let mut member = if newcomer.is_voter {
            NewMember::voter(address)
        } else {
            NewMember::learner(address)
        };
        if let Some(number) = newcomer.number {
            member = member.number(number);
        }
        Ok(self.node.with_timeout(COPY_TIMEOUT).add(member).await?)
    }

    pub async fn remove(&self, name: &str) -> Result<()> {
        self.check_is_responsible()?;
        Ok(self.node.remove(self.find(name)?).await?)
    }

    /// Makes a voter the leader.
    pub async fn transfer(&self, name: &str) -> Result<()> {
        self.check_is_responsible()?;
        Ok(self.node.hand_over_to(self.find(name)?).await?)
    }

    /// Stores a snapshot on this node.
    pub async fn snapshot(&self) -> Result<()> {
        self.check_has_joined()?;
        self.node.with_timeout(COPY_TIMEOUT).snapshot().await?;
        Ok(())
    }

    fn find(&self, name: &str) -> Result<u64> {
        match numbers_with_name(&self.status()?, name).as_slice() {
            [] => Err(RequestError::UnknownMember(name.to_owned())),
            [number] => Ok(*number),
            numbers => Err(RequestError::Invalid(format!(
                "the members {numbers:?} share the address {name}; give an id"
            ))),
        }
    }

    /// Returns the peer address of a member that a client adds again. Fails if the member is a voter
    /// and the client asks for a learner, because the runtime would leave it a voter.
    fn peer_address_of(&self, number: u64, is_voter: bool) -> Result<String> {
        let mut members = self.status()?.members.into_iter();
        match members.rfind(|member| member.number == number) {
            Some(member) if member.is_voter && !is_voter => Err(RequestError::Invalid(format!(
                "node {number} is a voter, and cannot become a learner; remove it first"
            ))),
            Some(member) => Ok(member.address),
            None => Err(RequestError::UnknownMember(number.to_string())),
        }
    }
}

/// A node that is to become a member, or a voter.
pub struct Newcomer {
    /// Its peer address, or any name of a member.
    pub name: String,
    /// Without it, the node keeps its own number or gets an unused one.
    pub number: Option<u64>,
    pub is_voter: bool,
}

/// The map at one moment. Later writes do not change it.
pub struct View(Arc<Rows>);

impl View {
    /// Calls `read` on a thread that may block on the disk, which tokio's workers must not.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&PinnedReader) -> raft_rocks::Result<T> + Send + 'static,
    ) -> Result<T> {
        let rows = Arc::clone(&self.0);

        match spawn_blocking(move || read(&rows)).await {
            Ok(result) => Ok(result.map_err(raft_rocks_grpc::Error::from)?),
            // The process is ending, or `read` has panicked.
            Err(_) => Err(RequestError::NotRunning(Phase::Stopped)),
        }
    }
}
