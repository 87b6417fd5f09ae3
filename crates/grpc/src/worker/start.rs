//! The starts of a node: a restart, a move, a new cluster, a join and a recovery.
//!
//! Invariants:
//! 1. The node's [`LocalRecord`] is durable before its first start. The record's name contains the
//!    cluster's id, so a record that an interrupted start has left behind is never used.
//! 2. A node runs only at the address in its record. A copy of its store at another address thus
//!    sends nothing, not even while it would replay its log.
//! 3. A node keeps its cluster's id at a new address only after a confirmation.

use std::sync::Arc;

use prost::Message as _;
use raft_rocks::RaftMachineStorage;
use raft_rocks::node::{DurableNode, NodeConfig, stored_node};

use super::event_loop::EventLoop;
use crate::error::{Error, Result};
use crate::generated::peer::{Contact, DesiredRole, Join, LocalRecord, MemberTable};
use crate::mailbox::Start;
use crate::output::Machine;
use crate::shared::{Identity, Shared, View, random_id};
use crate::status::Phase;

pub(super) const REMEDY: &str = "if the other members have a leader, move the directory aside and \
    start again; otherwise keep it, and repair or recover it";

/// The name of the metadata record is this prefix and the cluster's id.
const RECORD_PREFIX: &str = "grpc/";

pub(super) enum Opened<M: Machine> {
    /// The store is empty or has moved.
    Waiting(M),
    Running(Box<EventLoop<M>>),
}

/// The facts with which a member starts.
struct Membership {
    cluster: String,
    contact: Contact,
    table: MemberTable,
}

/// The member to which a store belongs.
#[cfg(feature = "internal")]
#[derive(Debug)]
pub struct StoredMember {
    /// The id of its cluster.
    pub cluster: String,
    /// Its number.
    pub number: u64,
}

/// Returns the member of a store without starting it. A restored backup names its original.
#[cfg(feature = "internal")]
pub fn stored_member(storage: &RaftMachineStorage) -> Result<Option<StoredMember>> {
    Ok(Membership::load(storage)?.map(|membership| StoredMember {
        cluster: membership.cluster,
        number: membership.contact.number,
    }))
}

/// Restarts the node of the store. Returns `Waiting` if the store is empty, or if the node has a
/// new address, because the store may then be a copy. A sole member with a new address does not
/// wait, but forms a new cluster from its data.
///
/// Fails if the store belongs to another number or program, or may have lost votes.
pub(super) fn resume<M: Machine>(shared: &Arc<Shared>, machine: M) -> Result<Opened<M>> {
    let storage = shared.storage()?;
    let Some(membership) = Membership::load(&storage)? else {
        check_is_unused(&storage)?;
        return Ok(Opened::Waiting(machine));
    };

    let Contact {
        id,
        number,
        address,
        ..
    } = &membership.contact;
    if let Some(expected) = shared.options.number
        && expected != *number
    {
        return Err(Error::invalid(format!(
            "the directory belongs to node {number}, not to node {expected}; correct the path, the \
             number or the certificate"
        )));
    }

    // A backup, and a repair that loses data, give a store a new id.
    if membership
        .table
        .row(*id)
        .is_some_and(|row| row.store_id != shared.store_id)
    {
        return Err(Error::invalid(format!(
            "the store is a restored backup, or was repaired with a loss, and can lack votes; \
             {REMEDY}"
        )));
    }

    if *address == shared.options.address {
        return membership.restart(shared, machine).map(Opened::Running);
    }

    // The only member has all commands, so a recovery loses none. It may still be a copy, whose
    // original has gained members since. The new id of the cluster keeps the two apart.
    let is_sole_member = membership.table.rows.iter().all(|row| row.id == *id);
    if is_sole_member {
        return recover(shared, machine).map(Opened::Running);
    }

    log::warn!(
        "node {number} of cluster {} last ran at {address}, so this directory may be a copy; if \
         the original is gone, confirm the move at {}; to form a separate cluster, use recover",
        membership.cluster,
        shared.options.address
    );
    shared.publish(View {
        phase: Phase::Moved,
        ..View::default()
    });
    Ok(Opened::Waiting(machine))
}

/// Starts a node that has waited for `init`, for a join or for the confirmation of its move.
pub(super) fn begin<M: Machine>(
    shared: &Arc<Shared>,
    machine: M,
    start: Start,
) -> Result<Box<EventLoop<M>>> {
    let storage = shared.storage()?;
    match start {
        Start::Init => {
            let number = shared.options.number.unwrap_or(1);
            let membership = Membership::for_new_cluster(shared, number, Vec::new())?;
            membership.store(&storage)?;

            let voters = [membership.contact.id];
            let node = DurableNode::bootstrap(
                storage,
                membership.initial_config(shared),
                machine,
                &voters,
            )?;
            membership.into_event_loop(shared, node)
        }
        Start::Join { cluster, record } => {
            let membership = Membership::from_record(cluster, record);
            membership.store(&storage)?;

            let node = DurableNode::join(storage, membership.config(shared), machine)?;
            membership.into_event_loop(shared, node)
        }
        Start::ConfirmMove => match Membership::load(&storage)? {
            Some(membership) => membership.restart(shared, machine),
            None => Err(shared.not_running()),
        },
    }
}

/// Records that the cluster has removed this node, for a later [`recover`].
pub(super) fn record_removal(shared: &Shared) -> Result<()> {
    let Some(identity) = shared.identity.get() else {
        return Ok(());
    };

    let storage = shared.storage()?;
    let batch = storage
        .batch()
        .put_metadata(removal_name(&identity.cluster), []);
    Ok(batch.must_sync().write()?)
}

/// Forms a new cluster from the store's data, with this node as its only member. The new cluster
/// inherits the retired numbers, so it keeps refusing the certificates of removed members.
pub(super) fn recover<M: Machine>(shared: &Arc<Shared>, machine: M) -> Result<Box<EventLoop<M>>> {
    let storage = shared.storage()?;
    let former = Membership::load(&storage)?;
    let former_number = former.as_ref().map(|former| former.contact.number);
    let number = shared.options.number.or(former_number).unwrap_or(1);

    // Keep the node's published metadata, unless the options have new ones.
    if let Some(former) = &former
        && let Some(row) = former.table.row(former.contact.id)
    {
        shared.metadata.lock().get_or_insert(row.metadata.clone());
    }

    let was_removed = match &former {
        Some(former) => storage.metadata(removal_name(&former.cluster))?.is_some(),
        None => false,
    };

    // The node itself may be a removed member, and its number must work in the new cluster.
    let mut retired_numbers = former
        .map(|former| former.table.retired_numbers)
        .unwrap_or_default();
    retired_numbers.retain(|retired| *retired != number);

    let mut membership = Membership::for_new_cluster(shared, number, retired_numbers)?;
    membership.table.needs_invitation = was_removed;
    membership.store(&storage)?;

    let config = membership.initial_config(shared);
    let node = DurableNode::force_new_cluster(storage, config, machine, 0)?;
    membership.into_event_loop(shared, node)
}

/// Refuses the store of another program at once, before a join adds a member that cannot start.
fn check_is_unused(storage: &RaftMachineStorage) -> Result<()> {
    let records = storage.metadata_with_prefix("")?;
    let has_other_records = records
        .iter()
        .any(|(name, _)| !name.starts_with(RECORD_PREFIX.as_bytes()));
    let has_log = storage.log_range().end > 1 || storage.hard_state().term > 0;
    let has_other_groups = storage
        .store()
        .groups()?
        .iter()
        .any(|group| *group != storage.group_id());

    if has_other_records || has_log || has_other_groups {
        return Err(Error::invalid(
            "the directory has a store that raft-rocks-grpc has not created; pass an empty \
             directory, or form a cluster from the store of a DurableNode with Node::recover",
        ));
    }
    Ok(())
}

impl Membership {
    /// Returns the membership in a cluster with a new random id, whose only voter is this node.
    fn for_new_cluster(shared: &Shared, number: u64, retired_numbers: Vec<u64>) -> Result<Self> {
        let join = Join {
            store_id: shared.store_id.clone(),
            metadata: shared.metadata.lock().clone().unwrap_or_default(),
            ..Join::default()
        };
        let mut table = MemberTable {
            retired_numbers,
            ..MemberTable::default()
        };
        let contact = table.push(number, &shared.options.address, join, DesiredRole::Voter);

        Ok(Membership {
            cluster: random_id()?,
            contact,
            table,
        })
    }

    fn from_record(cluster: String, record: LocalRecord) -> Self {
        Membership {
            cluster,
            contact: record.contact.unwrap_or_default(),
            table: record.first_table.unwrap_or_default(),
        }
    }

    /// Reads the membership from the store. Returns `None` unless this crate has completed a first
    /// start on it.
    fn load(storage: &RaftMachineStorage) -> Result<Option<Self>> {
        let Some(node) = stored_node(storage)? else {
            return Ok(None);
        };
        let Some(record) = storage.metadata(record_name(&node.cluster))? else {
            return Ok(None);
        };
        let record = LocalRecord::decode(record.as_slice()).map_err(|error| {
            Error::failed(format!(
                "cannot decode the node's record: {error}; {REMEDY}"
            ))
        })?;

        // The record's table serves only until the node has stored a replicated one.
        let mut membership = Membership::from_record(node.cluster, record);
        let has_replicated_table = node.membership_data.index > 0;
        if has_replicated_table {
            membership.table = MemberTable::from_bytes(&node.membership_data.bytes)?;
        }
        Ok(Some(membership))
    }

    /// Writes and syncs the node's `LocalRecord`.
    fn store(&self, storage: &RaftMachineStorage) -> Result<()> {
        let record = LocalRecord {
            contact: Some(self.contact.clone()),
            first_table: Some(self.table.clone()),
        };
        let batch = storage
            .batch()
            .put_metadata(record_name(&self.cluster), record.encode_to_vec());
        Ok(batch.must_sync().write()?)
    }

    fn config(&self, shared: &Shared) -> NodeConfig {
        let mut config = shared.options.node.clone();
        config.cluster.clone_from(&self.cluster);
        config.raft.id = self.contact.id;
        config
    }

    /// Returns the configuration for the first member of a new cluster, which includes the table.
    fn initial_config(&self, shared: &Shared) -> NodeConfig {
        let mut config = self.config(shared);
        config.initial_membership_data = self.table.encode_to_vec();
        config
    }

    /// Restarts the node at the address in the options. If that address is new, stores it in the
    /// node's record with a higher version.
    fn restart<M: Machine>(
        mut self,
        shared: &Arc<Shared>,
        machine: M,
    ) -> Result<Box<EventLoop<M>>> {
        let node = DurableNode::restart(shared.storage()?, self.config(shared), machine)?;
        if self.contact.address != shared.options.address {
            self.contact.address.clone_from(&shared.options.address);
            self.contact.address_version += 1;
            self.store(node.storage())?;
        }
        self.into_event_loop(shared, node)
    }

    /// Sets the node's address book and identity, so that its services accept messages from now on.
    /// Returns the event loop, which the caller has to run.
    fn into_event_loop<M: Machine>(
        self,
        shared: &Arc<Shared>,
        node: DurableNode<M>,
    ) -> Result<Box<EventLoop<M>>> {
        let Membership {
            cluster,
            contact,
            table,
        } = self;
        log::info!(
            "node {} of cluster {cluster} runs at {} with the Raft id {}",
            contact.number,
            contact.address,
            contact.id
        );

        let mut address_book = shared.address_book.lock();
        address_book.set_table(Arc::new(table));
        address_book.learn(&contact);
        drop(address_book);

        let contact = Arc::new(contact);
        shared
            .identity
            .get_or_init(|| Identity { cluster, contact });
        EventLoop::new(shared, node).map(Box::new)
    }
}

fn record_name(cluster: &str) -> String {
    format!("{RECORD_PREFIX}{cluster}")
}

fn removal_name(cluster: &str) -> String {
    format!("{RECORD_PREFIX}{cluster}/removed")
}
