//! The starts of a node: a restart, a move, a new cluster, a join and a forced cluster.
//!
//! Invariants:
//! 1. The node's [`LocalRecord`] is durable before its first start. The record's name contains the
//!    cluster's id, so a record that an interrupted start has left behind is never used.
//! 2. A node runs only at the address in its record. A copy of its store at another address thus
//!    sends nothing, not even while it would replay its log.
//! 3. A node keeps its cluster's id at a new address or in a new directory only after a
//!    confirmation.
//! 4. The option `force_new_cluster` takes effect on one node and once, because it names a number,
//!    and a cluster whose id the forced one does not have.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use prost::Message as _;
use raft_rocks::{Provenance, RaftMachineStorage};
use raft_rocks_node::{DurableNode, NodeConfig, stored_node};

use super::event_loop::EventLoop;
use super::records::{self, RECORD_PREFIX, lineage_name, record_name, removal_name};
use super::timed::{Timed, TimedNode};
use crate::calls::vacancy::check_none_runs;
use crate::error::{Error, Result};
use crate::generated::peer::{Contact, DesiredRole, Join, Lineage, LocalRecord, MemberTable};
use crate::machine::Machine;
use crate::mailbox::Start;
use crate::members::survivor::Survivor;
use crate::shared::Shared;
use crate::shared::own_member::{Identity, random_id};
use crate::shared::view::View;
use crate::status::Phase;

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
    lineage: Option<Lineage>,
}

/// Restarts the node of the store. Returns `Waiting` if the store is empty, or if it may be a copy,
/// because the node has a new directory or a new address. A sole member does not wait in that
/// case, but forms a new cluster from its data. So does the survivor of `force_new_cluster`.
///
/// Fails if the store belongs to another number or program, or may have lost votes.
pub(super) fn resume<M: Machine>(shared: &Arc<Shared>, machine: M) -> Result<Opened<M>> {
    let storage = shared.storage()?;
    let membership = Membership::load(&storage)?;

    if let Some(survivor) = shared.options.survivor()?
        && let Some(stored) = stored_node(&storage)?
    {
        if stored.cluster == survivor.former_cluster {
            check_may_force(shared, &survivor, membership.as_ref())?;

            let lineage = match &membership {
                Some(former) => former.lineage_of_successor(&storage)?,
                None => None,
            };
            return force_new_cluster(shared, machine, membership, lineage).map(Opened::Running);
        }
        log::info!("force_new_cluster has no effect: the store belongs to another cluster");
    }

    let Some(membership) = membership else {
        check_is_unused(shared, &storage)?;
        if let Err(error) = DurableNode::check_join(&storage, &machine) {
            shared.first_start.join_refusal.get_or_init(|| error.into());
        }
        return Ok(Opened::Waiting(machine));
    };
    let Contact {
        id,
        number,
        address,
        ..
    } = &membership.contact;

    // A backup, and a repair that loses data, give a store a new id.
    if membership
        .table
        .replica(*id)
        .is_some_and(|replica| replica.store_id != shared.own.store_id)
    {
        return Err(Error::invalid(format!(
            "the store is a restored backup, or was repaired with a loss, and can lack votes; if \
             the other members have a leader, move the directory aside and start again; if the \
             cluster is lost and no node has later data, give up the writes that this store lacks, \
             and {}",
            membership.as_survivor(shared).advice()
        )));
    }

    if let Some(expected) = shared.options.number
        && expected != *number
    {
        return Err(Error::invalid(format!(
            "the directory belongs to node {number}, not to node {expected}; correct the path, the \
             number or the certificate"
        )));
    }

    let is_copy = storage.provenance() == Provenance::Copy;
    if *address == shared.options.address && !is_copy {
        return membership.restart(shared, machine).map(Opened::Running);
    }

    // The only member has all commands, so a forced cluster loses none. It may still be a copy,
    // whose original has gained members since. The new id of the cluster keeps the two apart.
    if membership.is_sole_member() {
        let lineage = membership.lineage.clone();
        return force_new_cluster(shared, machine, Some(membership), lineage).map(Opened::Running);
    }

    let place = if is_copy {
        "in another directory".to_owned()
    } else {
        format!("at {address}")
    };
    log::warn!(
        "node {number} of cluster {} last ran {place}, so its store may be an older copy; if it is \
         the newest one and the original will never run again, confirm the move at {}; otherwise \
         move the directory aside to replace the node; to form a separate cluster, {}",
        membership.cluster,
        shared.options.address,
        membership.as_survivor(shared).advice()
    );
    shared.published.replace(View {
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
                Timed::new(machine, shared),
                &voters,
            )?;
            membership.into_event_loop(shared, node)
        }
        Start::Join { cluster, record } => {
            let membership = Membership::from_record(cluster, record);
            membership.store(&storage)?;

            let node = DurableNode::join(
                storage,
                membership.config(shared),
                Timed::new(machine, shared),
            )?;
            membership.into_event_loop(shared, node)
        }
        Start::ConfirmMove => match Membership::load(&storage)? {
            Some(membership) => {
                storage.store().confirm_move()?;
                membership.restart(shared, machine)
            }
            None => Err(shared.not_running()),
        },
    }
}

/// Records that the cluster has removed this node, for a later forced cluster.
pub(super) fn record_removal(shared: &Shared) -> Result<()> {
    let Some(identity) = shared.own.identity.get() else {
        return Ok(());
    };

    let storage = shared.storage()?;
    let batch = storage
        .batch()
        .put_metadata(removal_name(&identity.cluster), []);
    Ok(batch.must_sync().write()?)
}

/// Returns the value of `force_new_cluster` for this store, if it has a readable node.
fn stored_survivor(shared: &Shared) -> Option<Survivor> {
    let storage = shared.storage().ok()?;
    if let Some(membership) = Membership::load(&storage).ok()? {
        return Some(membership.as_survivor(shared));
    }

    Some(Survivor {
        former_cluster: stored_node(&storage).ok()??.cluster,
        number: shared.options.number.unwrap_or(1),
    })
}

/// Fails unless this node is the survivor, and no seed runs in a cluster. `former` is `None` in the
/// store of a bare `DurableNode`. Blocks on the network.
fn check_may_force(
    shared: &Arc<Shared>,
    survivor: &Survivor,
    former: Option<&Membership>,
) -> Result<()> {
    let options = &shared.options;
    let has_moved = former.is_none_or(|former| former.contact.address != options.address);

    // All nodes may have got the same backup, so its number counts only at its own address.
    let number = match (options.number, former) {
        (Some(number), _) => number,
        (None, Some(former)) if !has_moved => former.contact.number,
        (None, _) => {
            return Err(Error::invalid(format!(
                "force_new_cluster names node {}, but this node has no number, and its store has \
                 not run at {}; give each node its number",
                survivor.number, options.address
            )));
        }
    };
    if number != survivor.number {
        return Err(Error::invalid(format!(
            "node {number} has a store of cluster {}, which the option force_new_cluster replaces \
             by that of node {}; once that node is ready, move this directory aside and start \
             again; to keep the former cluster, remove the option from all nodes",
            survivor.former_cluster, survivor.number
        )));
    }

    let mut addresses = options.seeds.clone();
    if let Some(former) = former {
        // These stores may form a cluster next to their former one.
        if former.was_removed(&shared.storage()?)? || (has_moved && former.is_sole_member()) {
            return Ok(());
        }

        // The seeds may omit members. A copy at a foreign address asks none, because it may run
        // next to its original.
        let members = Vec::from_iter(
            former
                .table
                .members()
                .map(|replica| replica.address.clone()),
        );
        if !has_moved || members.contains(&options.address) {
            addresses.extend(members);
        }
    }

    addresses.sort();
    addresses.dedup();
    shared
        .tasks
        .runtime
        .block_on(check_none_runs(shared, &addresses))
}

/// Forms a new cluster from the store's data, with this node as its only member. The new cluster
/// inherits the retired numbers, so it keeps refusing the certificates of removed members.
fn force_new_cluster<M: Machine>(
    shared: &Arc<Shared>,
    machine: M,
    former: Option<Membership>,
    lineage: Option<Lineage>,
) -> Result<Box<EventLoop<M>>> {
    let storage = shared.storage()?;
    let former_number = former.as_ref().map(|former| former.contact.number);
    let number = shared.options.number.or(former_number).unwrap_or(1);

    let was_removed = match &former {
        Some(former) => former.was_removed(&storage)?,
        None => false,
    };

    // The node itself may be a removed member, and its number must work in the new cluster.
    let mut retired_numbers = former
        .map(|former| former.table.retired_numbers)
        .unwrap_or_default();
    retired_numbers.retain(|retired| *retired != number);

    let mut membership = Membership::for_new_cluster(shared, number, retired_numbers)?;
    membership.table.needs_invitation = was_removed;
    membership.lineage = lineage;
    membership.store(&storage)?;

    let config = membership.initial_config(shared);
    let min_index = index_by_clock(shared, &storage);
    let node =
        DurableNode::force_new_cluster(storage, config, Timed::new(machine, shared), min_index)?;
    membership.into_event_loop(shared, node)
}

/// Returns the microseconds since 1970. No cluster appends an entry per microsecond, so this index
/// is above those of all earlier clusters, including the ones that the store knows nothing of.
fn index_by_clock(shared: &Shared, storage: &RaftMachineStorage) -> u64 {
    let index = clock_micros();

    let last_index = storage.log_range().end - 1;
    if last_index >= index {
        log::warn!(
            "the log of the node at {} ends at {last_index}, but the clock shows only {index} \
             microseconds since 1970; the new cluster can repeat indexes of the former one; check \
             the clock",
            shared.options.address
        );
    }
    index
}

fn clock_micros() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64
}

/// Refuses the store of another program at once, before a join adds a member that cannot start.
fn check_is_unused(shared: &Shared, storage: &RaftMachineStorage) -> Result<()> {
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
    if !has_other_records && !has_log && !has_other_groups {
        return Ok(());
    }

    let error = Error::invalid(
        "the directory has a store that raft-rocks-grpc has not created; pass an empty directory",
    );
    let Some(survivor) = stored_survivor(shared) else {
        return Err(error);
    };
    let advice = format!("to form a cluster from its data, {}", survivor.advice());
    Err(error.with_advice(&advice))
}

impl Membership {
    /// Returns the membership in a cluster with a new random id, whose only voter is this node.
    fn for_new_cluster(shared: &Shared, number: u64, retired_numbers: Vec<u64>) -> Result<Self> {
        let join = Join {
            store_id: shared.own.store_id.clone(),
            metadata: shared.own.metadata.lock().clone(),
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
            lineage: None,
        })
    }

    fn from_record(cluster: String, record: LocalRecord) -> Self {
        Membership {
            cluster,
            contact: record.contact.unwrap_or_default(),
            table: record.first_table.unwrap_or_default(),
            lineage: None,
        }
    }

    /// Reads the membership from the store. Returns `None` unless this crate has completed a first
    /// start on it.
    fn load(storage: &RaftMachineStorage) -> Result<Option<Self>> {
        let Some(node) = stored_node(storage)? else {
            return Ok(None);
        };
        let Some(record) = records::read(storage, record_name(&node.cluster))? else {
            return Ok(None);
        };

        // The record's table serves only until the node has stored a replicated one.
        let mut membership = Membership::from_record(node.cluster, record);
        let has_replicated_table = node.membership_data.index > 0;
        if has_replicated_table {
            membership.table = MemberTable::from_bytes(&node.membership_data.bytes)?;
        }

        membership.lineage = records::read(storage, lineage_name(&membership.cluster))?;
        Ok(Some(membership))
    }

    /// Returns whether the node has stopped because of its removal.
    fn was_removed(&self, storage: &RaftMachineStorage) -> Result<bool> {
        Ok(storage.metadata(removal_name(&self.cluster))?.is_some())
    }

    /// Returns the lineage of a cluster that an operator forces from this store. That of a removed
    /// member has none, because it is meant to run next to its former cluster.
    fn lineage_of_successor(&self, storage: &RaftMachineStorage) -> Result<Option<Lineage>> {
        if self.was_removed(storage)? {
            return Ok(None);
        }

        let lineage = Lineage::forced_from(&self.cluster, self.lineage.clone(), clock_micros());
        Ok(Some(lineage))
    }

    fn is_sole_member(&self) -> bool {
        self.table
            .replicas
            .iter()
            .all(|replica| replica.id == self.contact.id)
    }

    /// Returns the value of `force_new_cluster` with which this node replaces its cluster.
    fn as_survivor(&self, shared: &Shared) -> Survivor {
        Survivor {
            former_cluster: self.cluster.clone(),
            number: shared.options.number.unwrap_or(self.contact.number),
        }
    }

    /// Writes and syncs the node's `LocalRecord` and its lineage.
    fn store(&self, storage: &RaftMachineStorage) -> Result<()> {
        let record = LocalRecord {
            contact: Some(self.contact.clone()),
            first_table: Some(self.table.clone()),
        };
        let mut batch = storage
            .batch()
            .put_metadata(record_name(&self.cluster), record.encode_to_vec());
        if let Some(lineage) = &self.lineage {
            batch = batch.put_metadata(lineage_name(&self.cluster), lineage.encode_to_vec());
        }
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
        let storage = shared.storage()?;
        let was_forced =
            stored_node(&storage)?.is_some_and(|node| node.has_incomplete_forced_start);

        let node =
            match DurableNode::restart(storage, self.config(shared), Timed::new(machine, shared)) {
                Ok(node) => node,
                Err(error)
                    if was_forced && error.kind() == raft_rocks_node::ErrorKind::InvalidInput =>
                {
                    let advice = self.as_survivor(shared).advice();
                    let advice = format!("to repeat the forced start, {advice}");
                    return Err(Error::from(error).with_remedy(&advice));
                }
                Err(error) => return Err(error.into()),
            };

        if self.contact.address != shared.options.address {
            self.contact.address.clone_from(&shared.options.address);
            self.contact.address_version += 1;
            self.store(node.storage())?;
        }

        // A sole voter leads at once. Other nodes look for rivals while they wait for an election.
        let may_have_rival = !self.is_sole_member() || shared.options.survivor()?.is_some();
        if may_have_rival && node.members().voters == [self.contact.id] {
            let reason = "it has not asked the other nodes for their cluster yet";
            *shared.intake.rival.lock() = Some(reason.to_owned());
        }
        self.into_event_loop(shared, node)
    }

    /// Sets the node's address book and identity, so that its services accept messages from now on.
    /// Returns the event loop, which the caller has to run.
    fn into_event_loop<M: Machine>(
        self,
        shared: &Arc<Shared>,
        node: TimedNode<M>,
    ) -> Result<Box<EventLoop<M>>> {
        let Membership {
            cluster,
            contact,
            table,
            lineage,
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

        if let Some(lineage) = lineage {
            shared.succession.set_stored(lineage);
        }

        let contact = Arc::new(contact);
        shared.own.identity.get_or_init(|| Identity {
            cluster,
            contact,
            instance: shared.own.instance.clone(),
        });
        EventLoop::new(shared, node).map(Box::new)
    }
}
