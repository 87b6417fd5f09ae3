//! The start of a node: of a new cluster, of a new member, or after a restart.
//!
//! Invariants:
//! 1. The identity is the first record in a store.
//! 2. A store takes part only under its own id and in one cluster. A restored copy is another
//!    store, and so is a group that was destroyed and created again.
//! 3. The data that a machine has from an earlier replica is never read or replicated.
//! 4. A node starts only from durable state, however its predecessor has ended. Every start begins
//!    with [`Builder::identity`], which waits for the writes of the group and refuses a failed
//!    store.

pub(crate) mod decision;
mod force;
mod join;
mod start;

use std::fmt;
use std::sync::Arc;

use raft::eraftpb::ConfState;

use super::{Node, Running};
use crate::apply::Applier;
use crate::host::{Host, Registration, task};
use crate::model::error::{ErrorKind, MAJORITY_LOST};
use crate::model::membership::STORE_ID_BYTES;
use crate::model::{
    BatchMachine, DataLocation, Error, GroupId, Identity, LogStore, MemberChange, Membership,
    MembershipError, NodeId, NodeInfo, RequestError, destruction, encode_changes, identity,
};
use crate::options::{HostOptions, NodeOptions};
use crate::protocol::Transport;

/// The reason why a node did not start.
///
/// Programs decide on its [`kind`](Self::kind). The variants are not part of the API.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The store or the state machine failed.
    #[doc(hidden)]
    #[error(transparent)]
    Node(#[from] Error),
    /// An option or argument is invalid.
    #[doc(hidden)]
    #[error("invalid {name}: {rule}")]
    InvalidOption {
        /// The option.
        name: &'static str,
        /// The rule that it breaks.
        rule: &'static str,
    },
    /// The host has a node or a builder of this group, or a dropped one has not released the store
    /// yet.
    #[doc(hidden)]
    #[error("group {0} is in use on this host; shut its node down, or wait until it has ended")]
    GroupInUse(GroupId),
    /// The store belongs to a node.
    #[doc(hidden)]
    #[error(
        "store belongs to node {0}; start it with Origin::Existing, because another bootstrap would create a second cluster"
    )]
    HasIdentity(NodeId),
    /// The store belongs to no node.
    #[doc(hidden)]
    #[error(
        "store belongs to no node; check the directory, or join the cluster; bootstrap only if no cluster exists yet"
    )]
    NoIdentity,
    /// The store belongs to another node.
    #[doc(hidden)]
    #[error("store belongs to node {stored}, not to {requested}; start each node on its own store")]
    WrongId {
        /// The node of the store.
        stored: NodeId,
        /// The node to start.
        requested: NodeId,
    },
    /// The store is a restored copy, without the node's latest votes.
    #[doc(hidden)]
    #[error(
        "store is a restored copy of node {0}, which might vote twice; join with an empty \
         directory, or force a new cluster"
    )]
    RestoredCopy(NodeId),
    /// The store has a log but no node.
    #[doc(hidden)]
    #[error("store has a log but belongs to no node; use an empty directory")]
    NotEmpty,
    /// The log is empty, but the state machine has applied the entries of another one.
    #[doc(hidden)]
    #[error(
        "state machine has the data of an earlier replica; open the store of that replica, or \
         delete the data: in the store with destroy_replica, elsewhere by hand"
    )]
    LeftoverData,
    /// An attempt to force a new cluster is incomplete.
    #[doc(hidden)]
    #[error("forcing a new cluster was interrupted; repeat it")]
    ForceInterrupted,
    /// The store of a new member has no state of the cluster yet.
    #[doc(hidden)]
    #[error("store has no state of its cluster yet; start the node while the cluster is running")]
    NoState,
    /// The group has removed the stored node.
    #[doc(hidden)]
    #[error(
        "store belongs to node {0}, which was removed from its group; to join again, destroy this \
         replica or use an empty directory"
    )]
    Removed(NodeId),
    /// No member accepted the request to join.
    #[doc(hidden)]
    #[error("join failed: {}", join_advice(.0))]
    Join(RequestError),
}

/// Describes the last error of a failed join, with its remedy.
fn join_advice(error: &RequestError) -> String {
    match error {
        RequestError::OutcomeUnknown | RequestError::Dropped => {
            "no response; check that the seeds are the addresses of other hosts that run this \
             group, and that it has a majority; the log messages of the transport name the seeds \
             that it cannot reach"
                .to_owned()
        }
        RequestError::NotLeader { leader: None } => {
            format!("the members have no leader; start a majority of the voters; {MAJORITY_LOST}")
        }
        RequestError::Rejected(reason) => format!("the group refuses this node: {reason}"),
        RequestError::InvalidChange(MembershipError::RetiredId(id)) => {
            format!(
                "node id {id} belonged to a removed node; join as a new member, not as its replacement"
            )
        }
        RequestError::InvalidChange(MembershipError::AddressInUse(id)) => format!(
            "the address belongs to member {id}; if this host has lost that member's store, start \
             it with the number {} and the list of members; otherwise use another address",
            id.number()
        ),
        error => error.to_string(),
    }
}

impl From<raft_rocks::Error> for StartError {
    fn from(error: raft_rocks::Error) -> Self {
        StartError::Node(Error::Store(error))
    }
}

impl StartError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::Node(Error::Store(error))
                if error.kind() == raft_rocks::ErrorKind::InvalidInput =>
            {
                ErrorKind::InvalidInput
            }
            Self::Node(error) => error.kind(),
            Self::InvalidOption { .. } => ErrorKind::InvalidInput,
            Self::NoIdentity => ErrorKind::NotFound,
            Self::Removed(_) => ErrorKind::Removed,
            Self::HasIdentity(_) => ErrorKind::AlreadyExists,
            Self::GroupInUse(_)
            | Self::WrongId { .. }
            | Self::RestoredCopy(_)
            | Self::NotEmpty
            | Self::LeftoverData
            | Self::ForceInterrupted
            | Self::NoState => ErrorKind::Refused,
            // These errors describe the seed, not the node that starts.
            Self::Join(RequestError::Removed | RequestError::Stopped { .. }) => {
                ErrorKind::Unavailable
            }
            Self::Join(error) => error.kind(),
        }
    }

    /// Returns the error of the log store, if that is the cause.
    pub fn store_error(&self) -> Option<&raft_rocks::Error> {
        match self {
            Self::Node(error) => error.store_error(),
            _ => None,
        }
    }

    /// Returns the error of the state machine, if that is the cause.
    pub fn machine_error(&self) -> Option<&std::io::Error> {
        match self {
            Self::Node(error) => error.machine_error(),
            _ => None,
        }
    }

    /// Returns whether the node's data is corrupt or lost ([`Error::is_corruption`]).
    pub fn is_corruption(&self) -> bool {
        matches!(self, StartError::Node(error) if error.is_corruption())
    }
}

/// Refuses a stored node other than the requested one or its replacement.
fn check_id(stored: NodeId, requested: Option<NodeId>) -> Result<(), StartError> {
    match requested {
        Some(requested) if requested != stored && requested != stored.number().first_id() => {
            Err(StartError::WrongId { stored, requested })
        }
        _ => Ok(()),
    }
}

pub(super) fn invalid(name: &'static str, rule: &'static str) -> StartError {
    StartError::InvalidOption { name, rule }
}

/// Refuses an id whose number differs from that in the host's certificate. The host could send no
/// packet under it.
fn check_number(host: &Host, id: NodeId) -> Result<(), StartError> {
    match host.certified_number() {
        Some(number) if number != id.number() => Err(invalid(
            "id",
            "must have the number in the certificate of this host",
        )),
        _ => Ok(()),
    }
}

impl Host {
    /// Creates a host. Pass its [`transport_handle`](Host::transport_handle) to the transport next.
    ///
    /// # Errors
    /// An option is invalid, or a thread could not be started.
    pub fn new(transport: Arc<dyn Transport>, options: HostOptions) -> Result<Self, StartError> {
        options
            .check()
            .map_err(|(name, rule)| invalid(name, rule))?;
        Ok(Host::start(transport, options)?)
    }

    /// Prepares the node of the group in `store`. Groups may have different kinds of machines.
    ///
    /// `store` is a [`RaftMachineStorage`](raft_rocks::RaftMachineStorage); its trait is sealed.
    ///
    /// # Errors
    /// - [`InvalidInput`](crate::ErrorKind::InvalidInput): an option is invalid, the store was
    ///   opened without [`store_options`](crate::store_options), or the machine is a
    ///   [`StateMachine`](raft_rocks::node::StateMachine) whose data is not in memory.
    /// - [`Refused`](crate::ErrorKind::Refused): this host already has a node or a builder of the
    ///   group.
    /// - Other kinds: the store or the system's random generator failed.
    pub fn builder<S: LogStore, M: BatchMachine>(
        &self,
        store: S,
        machine: M,
        options: NodeOptions,
    ) -> Result<Builder<S, M>, StartError> {
        options
            .check(self.options().tick)
            .map_err(|(name, rule)| invalid(name, rule))?;
        if !machine.supports_location() {
            let rule = "a StateMachine must have DataLocation::Memory; implement BatchMachine for durable data";
            return Err(invalid("machine", rule));
        }
        if self.options().unpersisted_bytes_max > store.write_queue_bytes() / 2 {
            let rule = "must be at most half of the store's write_queue_bytes";
            return Err(invalid("unpersisted_bytes_max", rule));
        }

        let group = GroupId(store.group_id());
        let incarnation = u64::from_be_bytes(random()?);
        let registration = self
            .register(group, incarnation, options)
            .ok_or(StartError::GroupInUse(group))?;

        // This read fails if the store lacks the driver's column family, before anything is
        // written.
        destruction::has_machine_data(&store)?;
        Ok(Builder {
            store,
            machine,
            registration,
            expected_id: None,
        })
    }
}

/// A node that is ready to [`start`](Builder::start). [`Host::builder`] creates it.
///
/// [`identity`](Builder::identity) and [`node_info`](Builder::node_info) may block for a sync.
///
/// After a failed write or sync, every start fails with [`Failed`](raft_rocks::ErrorKind::Failed).
/// Stop the nodes of all groups of the store, drop all its handles, and open it again.
pub struct Builder<S: LogStore, M: BatchMachine> {
    store: S,
    machine: M,
    registration: Registration,
    expected_id: Option<NodeId>,
}

impl<S: LogStore, M: BatchMachine> fmt::Debug for Builder<S, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Builder")
            .field("group", &self.registration.group)
            .finish_non_exhaustive()
    }
}

/// Starts the task of a node whose machine is loaded, and returns the first handle of the node.
fn launch<M: BatchMachine>(
    applier: Applier<impl LogStore, M>,
    identity: Identity,
    registration: Registration,
) -> Result<Node<M>, StartError> {
    let running = Arc::new(Running {
        id: identity.node_id,
        group: registration.group,
        incarnation: registration.incarnation,
        host: registration.host.clone(),
        mailbox: Arc::clone(&registration.mailbox),
        queries: task::start(applier, identity, registration)?,
    });
    Ok(Node { running })
}

impl<S: LogStore, M: BatchMachine> Builder<S, M> {
    /// Returns the host.
    pub fn host(&self) -> &Host {
        &self.registration.host
    }

    /// Returns the mailbox of the future node. Closing it ends a join, and halts the node.
    #[cfg(feature = "recovery")]
    pub(crate) fn mailbox(&self) -> Arc<crate::host::Mailbox> {
        Arc::clone(&self.registration.mailbox)
    }

    #[cfg(feature = "recovery")]
    pub(crate) fn store(&self) -> &S {
        &self.store
    }

    /// Describes this node for [`BootstrapWith`](crate::Origin::BootstrapWith) or for a membership
    /// change.
    ///
    /// The description contains the id of the storage. The first call writes that id, so the
    /// description stays valid after a restart.
    ///
    /// # Errors
    /// The store's id could not be read.
    pub fn node_info(&self, id: impl Into<NodeId>) -> Result<NodeInfo, StartError> {
        let id = id.into();
        Ok(NodeInfo {
            id,
            address: self.host().options().address.clone(),
            store_id: self.store.store_id()?.to_vec(),
            context: self.registration.options.context.clone(),
            promote: false,
            replaces: None,
        })
    }

    /// Returns the identity of the node that the store belongs to, if any, once the group's writes
    /// are durable.
    ///
    /// # Errors
    /// It could not be read, or a write or sync of the store has failed.
    pub fn identity(&self) -> Result<Option<Identity>, StartError> {
        self.store.wait_until_durable()?;
        Ok(identity::load(&self.store)?)
    }

    /// Refuses a restart unless the storage belongs to node `id` or to its
    /// [replacement](crate::JoinOptions::replaces). This check reveals swapped directories.
    #[must_use]
    pub fn expect_id(mut self, id: impl Into<NodeId>) -> Self {
        self.expected_id = Some(id.into());
        self
    }

    /// Checks the identity that an initial member is about to get.
    fn check_initial_members(&self, identity: &Identity) -> Result<(), StartError> {
        let id = identity.node_id;
        let members = &identity.members;
        self.check_may_bootstrap()?;
        check_number(self.host(), id)?;

        // The members are valid if one change could add them all to an empty cluster.
        let voters = members.iter().cloned().map(MemberChange::Voter).collect();
        let (change, added) = encode_changes(voters);
        let empty = Membership::default();
        if empty.check(&change, &added).is_err() || empty.check_addresses(&change, &added).is_err()
        {
            let rule =
                "must be at most 64 valid nodes, with unique addresses and ids from 1 to 2^63 - 1";
            return Err(invalid("members", rule));
        }

        let Some(own) = members.iter().find(|member| member.id == id) else {
            return Err(invalid("members", "must include this node"));
        };
        if members
            .iter()
            .any(|member| member.store_id.len() != STORE_ID_BYTES)
        {
            let rule = "must have store ids, or a node that has lost its store could vote again; \
                        start with Origin::Members";
            return Err(invalid("members", rule));
        }
        if own.store_id != self.store.store_id()? {
            let rule = "must name this node's store; a node that has lost its store must join";
            return Err(invalid("members", rule));
        }
        Ok(())
    }

    /// Starts the node that the store belongs to.
    fn open(self, even_if_removed: bool) -> Result<Node<M>, StartError> {
        let identity = self.required_identity()?;
        check_id(identity.node_id, self.expected_id)?;
        if identity.store_id != self.store.store_id()? {
            return Err(StartError::RestoredCopy(identity.node_id));
        }

        // An earlier run may have recorded that this store must not be used again.
        if let Some(acknowledged) = identity.lost {
            let last = self.store.last_index().map_err(Error::Raft)?;
            return Err(Error::AcknowledgedEntriesLost { acknowledged, last }.into());
        }
        if let Some(index) = identity.diverged {
            return Err(Error::StateDiverged { index }.into());
        }
        if let Some(successor) = &identity.successor
            && successor.address == self.host().options().address
        {
            return Err(Error::StoreReplaced { by: successor.id }.into());
        }

        // A node with a successor must not continue alone: its store is an older copy, and would
        // serve old data next to its cluster.
        if identity.removed
            && identity.successor.is_none()
            && self.registration.options.alone_when_removed
        {
            return self.force_new_cluster();
        }
        if identity.forcing {
            return Err(StartError::ForceInterrupted);
        }
        if identity.removed && !even_if_removed {
            return Err(StartError::Removed(identity.node_id));
        }
        self.run(identity)
    }

    fn required_identity(&self) -> Result<Identity, StartError> {
        match self.identity()? {
            Some(identity) => Ok(identity),
            None if self.is_empty()? => Err(StartError::NoIdentity),
            None => Err(StartError::NotEmpty),
        }
    }

    /// Writes the identity of a new node, and starts it.
    fn start_as(self, mut identity: Identity) -> Result<Node<M>, StartError> {
        if identity.is_initial_member {
            self.check_initial_members(&identity)?;
            let id = identity.node_id;
            let group = self.registration.group;
            log::info!("node {id} is an initial member of a new cluster for group {group}");
        }

        identity.store_id = self.store.store_id()?.to_vec();
        identity::save(&self.store, &identity)?;
        self.run(identity)
    }

    /// Loads the machine, and starts the node whose identity is stored.
    fn run(self, identity: Identity) -> Result<Node<M>, StartError> {
        let applier = load(self.store, self.machine, &identity)?;
        launch(applier, identity, self.registration)
    }

    /// Checks the store of an initial member, whose machine's state becomes the first snapshot.
    fn check_may_bootstrap(&self) -> Result<(), StartError> {
        self.check_empty()?;
        let is_in_store = self.machine.location() == DataLocation::Store;
        if is_in_store && destruction::has_machine_data(&self.store)? {
            return Err(StartError::LeftoverData);
        }
        Ok(())
    }

    /// Checks that neither the store nor an external machine has the state of a node.
    fn check_empty(&self) -> Result<(), StartError> {
        // A machine that has applied another log would skip the entries up to its applied index.
        let has_applied = matches!(
            self.machine.location(),
            DataLocation::External { applied_index: 1.. }
        );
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
fn load<S: LogStore, M: BatchMachine>(
    store: S,
    machine: M,
    identity: &Identity,
) -> Result<Applier<S, M>, Error> {
    let mut applier = Applier::open(store, machine)?;

    // An initial member begins its log at its first start. Test the log and not the snapshot,
    // because a repair may have deleted a corrupt snapshot.
    if identity.is_initial_member && applier.store().last_index()? == 0 {
        let membership = identity.first_membership();
        let voters: Vec<_> = membership.nodes.iter().map(|member| member.id.0).collect();
        applier.begin(&ConfState::from((voters, vec![])), membership)?;
    }
    Ok(applier)
}

fn random<const N: usize>() -> Result<[u8; N], StartError> {
    let mut bytes = [0; N];
    getrandom::getrandom(&mut bytes).map_err(|e| Error::Random(e.into()))?;
    Ok(bytes)
}
