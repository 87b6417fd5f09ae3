//! The start of a node: of a new cluster, of a new member, or after a restart.
//!
//! Invariants:
//! 1. The identity is the first record in a store.
//! 2. A store takes part only under its own id and in one cluster. A restored copy is another
//!    store, and so is a group that was destroyed and created again.
//! 3. The data that a machine has from an earlier replica is never read or replicated.

mod force;

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use raft::eraftpb::ConfState;
use tokio::sync::oneshot;

use crate::apply::applier::Applier;
use crate::host::runtime;
use crate::host::shared::Shared;
use crate::host::transport_handle::TransportHandle;
use crate::model::destruction;
use crate::model::error::Error;
use crate::model::identity::{self, Identity};
use crate::model::log_store::LogStore;
use crate::model::membership::{Membership, MembershipError, NodeInfo, node_number};
use crate::model::request::{Request, RequestError, RequestResult, Response};
use crate::model::state_machine::{Durability, StateMachine};
use crate::node::Node;
use crate::options::NodeOptions;
use crate::protocol::transport::Transport;

/// The reason why a node did not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The store or the state machine failed.
    #[error(transparent)]
    Node(#[from] Error),
    /// An option or argument is invalid.
    #[error("invalid {name}: {rule}")]
    InvalidOption {
        /// The option.
        name: &'static str,
        /// The rule that it breaks.
        rule: &'static str,
    },
    /// The store belongs to a node.
    #[error("store belongs to node {0}; open it, or use an empty directory")]
    HasIdentity(u64),
    /// The store belongs to no node.
    #[error("store belongs to no node; bootstrap a cluster, or join one")]
    NoIdentity,
    /// The store belongs to another node.
    #[error("store belongs to node {stored}, not to {requested}; start each node on its own store")]
    WrongId {
        /// The node of the store.
        stored: u64,
        /// The node to start.
        requested: u64,
    },
    /// The store is a restored copy, without the node's latest votes.
    #[error(
        "store is a restored copy of node {0}, which might vote twice; join with an empty \
         directory and a new id, or force a new cluster"
    )]
    RestoredCopy(u64),
    /// The store has a log but no node.
    #[error("store has a log but belongs to no node; use an empty directory")]
    NotEmpty,
    /// The log is empty, but the state machine has applied the entries of another one.
    #[error(
        "state machine has the data of an earlier replica; open the store of that replica, or \
         delete the data with destroy_replica"
    )]
    LeftoverData,
    /// An attempt to force a new cluster is incomplete.
    #[error("forcing a new cluster was interrupted; repeat it")]
    ForceInterrupted,
    /// The store of a new member has no state of the cluster yet.
    #[error("store has no state of its cluster yet; start the node while the cluster is running")]
    NoState,
    /// No member accepted the request to join.
    #[error("join failed: {0}")]
    Join(RequestError),
}

impl From<raft_rocks::Error> for StartError {
    fn from(error: raft_rocks::Error) -> Self {
        StartError::Node(Error::Store(error))
    }
}

impl StartError {
    /// Returns whether the node's data is damaged or lost ([`Error::is_damage`]).
    pub fn is_damage(&self) -> bool {
        matches!(self, StartError::Node(error) if error.is_damage())
    }
}

fn invalid(name: &'static str, rule: &'static str) -> StartError {
    StartError::InvalidOption { name, rule }
}

/// The options of a new member.
#[derive(Clone, Debug)]
pub struct JoinOptions {
    /// Its id; `None` lets the leader assign one.
    pub id: Option<u64>,
    /// Whether it becomes a voter once it has caught up. Default: yes.
    pub promote: bool,
    /// The id under which this node was a member before it lost its store. If that is also `id`, and no
    /// member has it, the node joins as usual. Otherwise the leader assigns a new id and the former
    /// role, and removes the former member once this node has caught up. It refuses while that one is
    /// running.
    pub replaces: Option<u64>,
    /// Whether a future voter without an id [replaces](Self::replaces) a silent member that has its
    /// address. Other nodes get [`MembershipError::AddressInUse`]. Turn it off if an empty store may
    /// be a disk that is not mounted. Default: yes.
    pub replaces_by_address: bool,
}

impl Default for JoinOptions {
    fn default() -> Self {
        JoinOptions {
            id: None,
            promote: true,
            replaces: None,
            replaces_by_address: true,
        }
    }
}

/// A node that is not started yet. First pass its [`transport_handle`](Builder::transport_handle)
/// to the transport.
pub struct Builder<S: LogStore, M: StateMachine> {
    store: S,
    machine: M,
    shared: Arc<Shared>,
}

impl<S: LogStore, M: StateMachine> Builder<S, M> {
    /// Prepares a node.
    ///
    /// # Errors
    /// [`StartError::InvalidOption`]; [`StartError::Node`]: the store failed, or no random bytes.
    pub fn new(
        store: S,
        machine: M,
        transport: Arc<dyn Transport>,
        options: NodeOptions,
    ) -> Result<Self, StartError> {
        options
            .check()
            .map_err(|(name, rule)| invalid(name, rule))?;
        destruction::adopt_records(&store)?;
        let shared = Shared::new(options, u64::from_be_bytes(random()?), transport);
        Ok(Builder {
            store,
            machine,
            shared,
        })
    }

    /// Returns the handle for the transport's received packets.
    pub fn transport_handle(&self) -> TransportHandle {
        TransportHandle::new(&self.shared)
    }

    /// Returns this node's description for the others, under this id. An empty group is stored first,
    /// with nothing but its creation id, so that the description stays true over a restart.
    ///
    /// # Errors
    /// The store's id could not be read.
    pub fn node_info(&self, id: u64) -> Result<NodeInfo, StartError> {
        Ok(NodeInfo {
            id,
            address: self.shared.options.address.clone(),
            store_id: self.store.store_id()?.to_vec(),
            context: self.shared.options.context.clone(),
            promote: false,
            replaces: 0,
        })
    }

    /// Returns the identity of the node that the store belongs to, if any.
    ///
    /// # Errors
    /// It could not be read.
    pub fn identity(&self) -> Result<Option<Identity>, StartError> {
        Ok(identity::load(&self.store)?)
    }

    /// Starts a new cluster with this node as its only member.
    ///
    /// # Errors
    /// [`StartError::HasIdentity`]; [`StartError::NotEmpty`]; [`StartError::LeftoverData`]; or
    /// the store failed.
    pub fn bootstrap(self, id: u64) -> Result<Node<M>, StartError> {
        self.check_founder()?;
        let members = vec![self.node_info(id)?];
        let cluster_id = random()?;
        self.bootstrap_with(id, cluster_id, members)
    }

    /// Starts one node of a new cluster. Start every other one with the same cluster id, members and
    /// version. Describe them with [`node_info`](Builder::node_info): their store ids prevent a
    /// node that lost its disk from returning under its old id.
    ///
    /// # Errors
    /// As [`bootstrap`](Builder::bootstrap); [`StartError::InvalidOption`]: the members.
    pub fn bootstrap_with(
        self,
        id: u64,
        cluster_id: [u8; 16],
        members: Vec<NodeInfo>,
    ) -> Result<Node<M>, StartError> {
        self.check_founder()?;
        for (at, member) in members.iter().enumerate() {
            let mut earlier = members.iter().take(at);
            if member.id == 0
                || earlier.any(|other| other.id == member.id || other.address == member.address)
            {
                return Err(invalid(
                    "members",
                    "must have unique ids other than 0 and unique addresses",
                ));
            }
        }
        let Some(own) = members.iter().find(|member| member.id == id) else {
            return Err(invalid("members", "must include this node"));
        };
        if !own.store_id.is_empty() && own.store_id != self.store.store_id()? {
            let rule = "must name this node's store; a node that has lost its store must join";
            return Err(invalid("members", rule));
        }
        self.start_as(Identity {
            node_id: id,
            cluster_id: cluster_id.to_vec(),
            members,
            is_initial_member: true,
            ..Identity::default()
        })
    }

    /// Joins the cluster of the members at these addresses. If the store belongs to a node, opens
    /// it instead. After a failure the group belongs to no node, but keeps its creation id, by which
    /// the leader recognises a repeated request.
    ///
    /// # Errors
    /// As [`open`](Builder::open); [`StartError::Join`]. [`StartError::LeftoverData`]: only with
    /// [`Durability::Own`]. The leader's snapshot replaces data in the store, and reads are
    /// [dropped](RequestError::Dropped) until then.
    pub async fn join(self, seeds: Vec<String>, join: JoinOptions) -> Result<Node<M>, StartError> {
        // It blocks, and may restore a machine: unsuited for an executor.
        let (sender, started) = oneshot::channel();
        let thread = std::thread::Builder::new().name("raft-join".to_owned());
        let thread = thread.spawn(move || {
            // The future may have been dropped.
            drop(sender.send(self.join_now(&seeds, &join)));
        });
        thread.map_err(Error::thread("raft-join"))?;
        let lost = |_| StartError::Join(RequestError::OutcomeUnknown);
        started.await.map_err(lost)?
    }

    fn join_now(self, seeds: &[String], join: &JoinOptions) -> Result<Node<M>, StartError> {
        if self.identity()?.is_some() {
            return self.open();
        }
        self.check_empty()?;
        if seeds.is_empty() {
            return Err(invalid("seeds", "must contain at least one address"));
        }
        let mut node = self.node_info(join.id.unwrap_or(0))?;
        node.promote = join.promote;
        if join.id.is_none() {
            node.replaces = join.replaces.unwrap_or(0);
        }
        self.shared.network.set_identity(Identity {
            store_id: node.store_id.clone(),
            ..Identity::default()
        });
        let (id, membership) = self.request_to_join(seeds, node, join)?;
        self.start_as(Identity {
            node_id: id,
            cluster_id: membership.cluster_id,
            members: membership.nodes,
            ..Identity::default()
        })
    }

    fn request_to_join(
        &self,
        seeds: &[String],
        mut node: NodeInfo,
        join: &JoinOptions,
    ) -> Result<(u64, Membership), StartError> {
        let replaces = join.replaces;
        let responses = mpsc::channel();
        let deadline = Instant::now() + self.shared.options.join_timeout;
        let mut last = RequestError::NotLeader { leader: None };
        let mut leader = None;
        while Instant::now() < deadline {
            for seed in seeds {
                let address = leader.take().unwrap_or_else(|| seed.clone());
                match self.request_from(address, &node, &responses) {
                    Ok(Response::Joined { id, membership }) => return Ok((id, membership)),
                    Ok(_) => {}
                    Err(RequestError::NotLeader { leader: Some(node) }) => {
                        leader = Some(node.address);
                    }
                    Err(RequestError::InvalidChange(
                        MembershipError::StoreMismatch(id) | MembershipError::RetiredId(id),
                    )) if node.id == id && replaces == Some(id) => {
                        (node.id, node.replaces) = (0, id);
                    }
                    Err(e @ RequestError::InvalidChange(MembershipError::AddressInUse(id))) => {
                        if !(join.replaces_by_address && join.promote && node.id == 0) {
                            return Err(StartError::Join(e));
                        }
                        (node.replaces, last) = (id, e);
                    }
                    // The member at this address is running, or was removed meanwhile.
                    Err(RequestError::InvalidChange(_))
                        if node.replaces != 0 && replaces.is_none() =>
                    {
                        node.replaces = 0;
                    }
                    Err(e @ RequestError::InvalidChange(MembershipError::RetiredId(_))) => {
                        return Err(StartError::Join(e));
                    }
                    Err(e @ RequestError::InvalidChange(_)) if node.id != 0 => {
                        return Err(StartError::Join(e));
                    }
                    // An assigned id may have gone to another new member.
                    Err(e) => last = e,
                }
            }
        }
        // Errors of earlier requests may have preceded it.
        let joined = responses.1.try_iter().find_map(|response| match response {
            Ok(Response::Joined { id, membership }) => Some((id, membership)),
            _ => None,
        });
        joined.ok_or(StartError::Join(last))
    }

    /// Sends one request to join and returns the next response. A slow one may belong to an earlier
    /// request: it counts, or a cluster farther away than this timeout could never be joined.
    fn request_from(
        &self,
        address: String,
        node: &NodeInfo,
        (sender, responses): &(mpsc::Sender<RequestResult>, mpsc::Receiver<RequestResult>),
    ) -> RequestResult {
        let to = NodeInfo {
            address,
            ..NodeInfo::default()
        };
        let begun = Instant::now();
        let sender = sender.clone();
        // The node may have joined or given up.
        let responder = Box::new(move |result| drop(sender.send(result)));
        let request = match node.replaces {
            0 => Request::Join(node.clone()),
            _ => Request::Replace(node.clone()),
        };
        self.shared.forwarder.forward(&to, 0, request, responder);
        let tick = self.shared.options.tick;
        let result = responses.recv_timeout(tick * 10);
        let result = result.unwrap_or(Err(RequestError::OutcomeUnknown));
        if result.is_err() {
            // At most one request per tick.
            let (_sender, pause) = mpsc::channel::<()>();
            let rest = tick.saturating_sub(begun.elapsed());
            let _ = pause.recv_timeout(rest.max(Duration::from_millis(1)));
        }
        result
    }

    /// Starts the node that the store belongs to.
    ///
    /// # Errors
    /// [`StartError::NoIdentity`]; [`StartError::RestoredCopy`]; [`StartError::ForceInterrupted`];
    /// or the store or the machine failed.
    pub fn open(self) -> Result<Node<M>, StartError> {
        let identity = self.identity()?.ok_or(StartError::NoIdentity)?;
        if identity.store_id != self.store.store_id()? {
            return Err(StartError::RestoredCopy(identity.node_id));
        }
        if identity.lost != 0 {
            let (acknowledged, last) =
                (identity.lost, self.store.last_index().map_err(Error::Raft)?);
            return Err(Error::AcknowledgedEntriesLost { acknowledged, last }.into());
        }
        if identity.diverged != 0 {
            let index = identity.diverged;
            return Err(Error::StateDiverged { index }.into());
        }
        if identity.removed && self.shared.options.alone_when_removed {
            return self.force_new_cluster();
        }
        if identity.forcing {
            return Err(StartError::ForceInterrupted);
        }
        self.start(identity)
    }

    /// Starts node `id`, which the store must belong to, or its
    /// [replacement](JoinOptions::replaces).
    ///
    /// # Errors
    /// As [`open`](Builder::open); [`StartError::WrongId`].
    pub fn open_as(self, id: u64) -> Result<Node<M>, StartError> {
        let stored = self.identity()?.ok_or(StartError::NoIdentity)?.node_id;
        if stored != id && node_number(stored) != id {
            let requested = id;
            return Err(StartError::WrongId { stored, requested });
        }
        self.open()
    }

    /// Writes the identity of a new node, and starts it.
    fn start_as(self, mut identity: Identity) -> Result<Node<M>, StartError> {
        identity.store_id = self.store.store_id()?.to_vec();
        identity::save(&self.store, &identity)?;
        self.start(identity)
    }

    fn start(self, identity: Identity) -> Result<Node<M>, StartError> {
        let level = self.shared.options.peer.level;
        let applier = load(self.store, self.machine, &identity, level)?;
        let running = Arc::new(runtime::start(&self.shared, identity, applier)?);
        Ok(Node {
            always_forwards: false,
            running,
        })
    }

    /// Checks the store of an initial member, whose machine's state becomes the first snapshot.
    fn check_founder(&self) -> Result<(), StartError> {
        self.check_empty()?;
        let is_shared = self.machine.durability() == Durability::Shared;
        if is_shared && destruction::has_machine_data(&self.store)? {
            return Err(StartError::LeftoverData);
        }
        Ok(())
    }

    fn check_empty(&self) -> Result<(), StartError> {
        // Such a machine would skip the entries up to its applied index.
        let has_applied = self.machine.durability() == Durability::Own
            && self.machine.applied_index().is_some_and(|index| index > 0);
        match self.identity()? {
            Some(identity) => Err(StartError::HasIdentity(identity.node_id)),
            None if !self.is_empty()? => Err(StartError::NotEmpty),
            None if has_applied => Err(StartError::LeftoverData),
            None => Ok(()),
        }
    }

    fn is_empty(&self) -> Result<bool, StartError> {
        let last_index = self.store.last_index().map_err(Error::Raft)?;
        Ok(self.store.snapshot_metadata().is_none() && last_index == 0)
    }
}

/// Brings the machine to the state in the store.
fn load<S: LogStore, M: StateMachine>(
    store: S,
    machine: M,
    identity: &Identity,
    level: u32,
) -> Result<Applier<S, M>, Error> {
    let mut applier = Applier::open(store, machine)?;
    // A repair may have deleted a damaged snapshot, so that its absence does not mean a new log.
    if identity.is_initial_member && applier.store().last_index()? == 0 {
        let members = identity.members.iter();
        let voters: Vec<u64> = members.clone().map(|member| member.id).collect();
        let mut membership = Membership::new(identity.cluster_id.clone(), members.cloned());
        membership.level = level;
        applier.begin(&ConfState::from((voters, vec![])), membership)?;
    }
    Ok(applier)
}

fn random<const N: usize>() -> Result<[u8; N], StartError> {
    let mut bytes = [0; N];
    getrandom::getrandom(&mut bytes).map_err(|e| Error::Random(e.into()))?;
    Ok(bytes)
}
