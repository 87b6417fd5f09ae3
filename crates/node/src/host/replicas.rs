//! The starts of a host's replicas, and their destruction.

use std::collections::BTreeSet;
use std::sync::Arc;

use raft_rocks::{RaftMachineStorage, RaftStore};

use super::nodes::{Nodes, catch_panic};
use super::{Host, HostConfig};
use crate::budget::Budget;
use crate::error::{Error, ErrorKind, Reason, Result};
use crate::machine::{MachineResult, StateMachine, into_node_result};
use crate::membership::destroyed::{RECORDS_GROUP, Replica};
use crate::membership::identity::{IDENTITY_RECORD, Identity};
use crate::mode::Mode;
use crate::options::NodeConfig;
use crate::snapshot::permit::SnapshotPermit;
use crate::start::starting::Starting;

/// The groups for which a step of their start has failed.
type Failures = Vec<(u64, Error)>;

/// # Starts and destructions
/// Each call takes any number of groups, which share a few syncs. It blocks for these syncs.
impl<M: StateMachine> Host<M> {
    /// Creates the host of a store, and [restarts](crate::DurableNode::restart) each node that the
    /// store has. `new_machine` returns the machine of a group, for this and for each later start.
    ///
    /// A group whose start fails, for example because its log is corrupt, does not hold up the
    /// others. The first [`handle_readies`](Self::handle_readies) reports it as stopped.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: `config` is invalid, or does not suit a stored group, and nor
    ///   does its machine. That includes a `RowMachine` that has begun without a host. The error
    ///   names the [group](Error::group).
    /// - [`ErrorKind::Failed`]: the store has failed.
    pub fn open(
        store: RaftStore,
        config: HostConfig,
        new_machine: impl FnMut(u64) -> MachineResult<M> + Send + 'static,
    ) -> Result<Self> {
        config.check()?;
        let mut host = Host {
            nodes: Nodes::new(),
            budget: Budget::new(config.snapshots_max),
            wakes: Arc::default(),
            new_machine: Box::new(new_machine),
            config,
            store,
        };

        let mut replicas = Vec::new();
        let mut failures = Vec::new();
        for group in host.store.groups()? {
            match stored_id(&host.store, group) {
                Ok(Some(id)) => replicas.push(Replica { group, id }),
                // Another driver has written this group, or it has the records of destructions.
                Ok(None) => {}
                Err(error) => failures.push((group, error)),
            }
        }
        failures.extend(host.start(&replicas, Starting::restart)?);

        for (group, error) in failures {
            if error.kind() == ErrorKind::InvalidInput {
                return Err(error.in_group(group));
            }
            host.nodes.stop(group, error);
        }
        Ok(host)
    }

    /// Creates these groups, in each of which this host is the initial member `id`. The rules of
    /// [`DurableNode::bootstrap`](crate::DurableNode::bootstrap) apply, so call it once, on a
    /// command of the operator.
    ///
    /// A crash in this call can leave some of the groups. Repeat it for those that are not among
    /// the [`groups`](Self::groups).
    ///
    /// # Errors
    /// Each error names its [group](Error::group). No group was created after these two:
    /// - [`ErrorKind::AlreadyExists`]: the store has a replica of a group.
    /// - [`ErrorKind::InvalidInput`]: a group is `u64::MAX`, in which the host keeps records of its
    ///   own. Or `id` was [destroyed](Self::destroy) in a group.
    ///
    /// Otherwise the first error of `new_machine` or `DurableNode::bootstrap`. The groups without an
    /// error are running. For each other group, [`get`](Self::get) tells the next step: repeat this
    /// call after `NotFound`, and [`restart`](Self::restart) the group after `Failed`.
    pub fn bootstrap(
        &mut self,
        groups: impl IntoIterator<Item = u64>,
        id: u64,
        voters: &[u64],
    ) -> Result<()> {
        let replicas = self.new_replicas(groups, id)?;
        let bootstrap = |storage, config, machine, mode| {
            Starting::bootstrap(storage, config, machine, voters, mode)
        };
        self.start_new(&replicas, bootstrap)
    }

    /// Starts an empty replica of each of these groups, under an `id` that the group has never had.
    /// As after [`DurableNode::join`](crate::DurableNode::join), it gets its state once the leader
    /// has [added it](crate::DurableNode::change_members).
    ///
    /// # Errors
    /// As [`bootstrap`](Self::bootstrap).
    pub fn join(&mut self, groups: impl IntoIterator<Item = u64>, id: u64) -> Result<()> {
        let replicas = self.new_replicas(groups, id)?;
        self.start_new(&replicas, Starting::join)
    }

    /// Starts the nodes of these [stopped](super::HostEvent::Stopped) groups again, with new
    /// machines. A running group stays as it is.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]: the store has no replica of a group; no node has started. Otherwise
    /// the first error of `new_machine` or [`DurableNode::restart`](crate::DurableNode::restart).
    /// The groups without an error are running.
    pub fn restart(&mut self, groups: impl IntoIterator<Item = u64>) -> Result<()> {
        let mut replicas = Vec::new();
        for group in BTreeSet::from_iter(groups) {
            if self.nodes.get(group).is_ok() {
                continue;
            }

            let id = stored_id(&self.store, group).map_err(|error| error.in_group(group))?;
            let id = id.ok_or(Error(Reason::UnknownGroup { group }))?;
            replicas.push(Replica { group, id });
        }
        first_error(self.start(&replicas, Starting::restart)?)
    }

    /// Deletes the replica `id` of each of these groups, with its log, its votes and the rows of a
    /// `RowMachine`, in one durable write. **Call it only after the group has removed `id`**, or to
    /// give up the whole group. It also works for a stopped group. The data of any other machine is
    /// yours to delete.
    ///
    /// The store remembers the id for good, also in a group that it does not have, and refuses it
    /// in each later `bootstrap` and `join`. A repetition of the call has no effect, even if the
    /// group has returned under another id.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`]: the replica of a group has another id, or belongs to another
    ///   driver. Nothing has changed.
    /// - [`ErrorKind::Failed`]: the store has failed, and the outcome is unknown until it is opened
    ///   again.
    pub fn destroy(&mut self, groups: impl IntoIterator<Item = u64>, id: u64) -> Result<()> {
        let stored_groups = self.store.groups()?;
        let mut replicas = Vec::new();
        for group in BTreeSet::from_iter(groups) {
            let replica = Replica { group, id };
            let is_stored = stored_groups.binary_search(&group).is_ok();
            let check = self.needs_destruction(replica, is_stored);
            if check.map_err(|error| error.in_group(group))? {
                replicas.push(replica);
            }
        }
        if replicas.is_empty() {
            return Ok(());
        }

        let records = self.store.group(RECORDS_GROUP)?;
        let mut ids = records.batch();
        let mut batch = self.store.batch();
        for replica in replicas {
            self.nodes.remove(replica.group);
            ids = replica.record_destruction(ids);
            batch = batch.destroy_group(replica.group);
        }
        Ok(batch.push(ids).write()?)
    }

    /// Returns whether a replica is not destroyed yet. Refuses to destroy another one in its place.
    fn needs_destruction(&self, replica: Replica, is_stored: bool) -> Result<bool> {
        check_group(replica.group)?;
        if replica.is_destroyed(&self.store)? {
            return Ok(false);
        }

        if is_stored && !self.nodes.contains(replica.group) {
            let reason = "it belongs to another driver than this host; correct the group";
            return Err(Error::invalid("group", reason));
        }

        match stored_id(&self.store, replica.group) {
            Ok(Some(id)) if id != replica.id => {
                let reason =
                    format!("the replica on this store is node {id}; correct the group or the id");
                Err(Error::invalid("id", reason))
            }
            Ok(_) => Ok(true),
            // Only the caller knows the id of a replica whose record is corrupt.
            Err(error) if error.kind() == ErrorKind::Corruption => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns the replicas for a first start, unless the store has or had one of them.
    fn new_replicas(&self, groups: impl IntoIterator<Item = u64>, id: u64) -> Result<Vec<Replica>> {
        let mut replicas = Vec::new();
        for group in BTreeSet::from_iter(groups) {
            let replica = Replica { group, id };
            self.check_is_new(replica)
                .map_err(|error| error.in_group(group))?;
            replicas.push(replica);
        }
        Ok(replicas)
    }

    fn check_is_new(&self, replica: Replica) -> Result<()> {
        check_group(replica.group)?;
        if replica.id == raft::INVALID_ID {
            return Err(Error::invalid(
                "id",
                "0 is no id of a node; pass another one",
            ));
        }
        if stored_id(&self.store, replica.group)?.is_some() {
            return Err(Error(Reason::WrongStart {
                advice: "has a replica of it already; leave the group out, or destroy that replica \
                         after its removal",
                exists: true,
            }));
        }
        replica.check_is_new(&self.store)
    }

    /// Takes a first start. A replica whose start fails after it was stored counts as stopped.
    fn start_new(
        &mut self,
        replicas: &[Replica],
        begin: impl Fn(RaftMachineStorage, NodeConfig, M, Mode) -> Result<Starting<M>>,
    ) -> Result<()> {
        let failures = self.start(replicas, begin)?;
        for (group, error) in &failures {
            if stored_id(&self.store, *group)?.is_some() {
                self.nodes.insert_stopped(*group, error);
            }
        }
        first_error(failures)
    }

    /// Takes each step of a [start](crate::start) for all replicas, with one sync after it. `begin`
    /// takes the first step.
    ///
    /// # Errors
    /// The store has failed.
    fn start(
        &mut self,
        replicas: &[Replica],
        begin: impl Fn(RaftMachineStorage, NodeConfig, M, Mode) -> Result<Starting<M>>,
    ) -> Result<Failures> {
        let mut failures = Vec::new();
        if replicas.is_empty() {
            return Ok(failures);
        }

        let replicas = replicas.iter().map(|replica| (replica.group, *replica));
        let starting = take_step(replicas, &mut failures, |Replica { group, id }| {
            check_group(group)?;
            let storage = self.store.group(group)?;
            let machine = (self.new_machine)(group);
            let machine = into_node_result(machine, "open", storage.applied_index())?;
            begin(storage, self.config.of_node(id), machine, Mode::Hosted)
        });
        self.store.sync()?;

        let resumed = take_step(starting, &mut failures, Starting::resume);
        self.store.sync()?;

        for (group, mut node) in take_step(resumed, &mut failures, |node| node.launch()) {
            node.set_waker(self.wakes.waker_of(group));
            node.space.budget = Some(Arc::clone(&self.budget));
            let election_ticks = self.config.node.raft.election_tick;
            node.state.snapshots.permit =
                SnapshotPermit::new(Arc::clone(&self.budget), election_ticks);
            self.nodes.insert(group, node);
        }
        Ok(failures)
    }
}

/// Takes a step for the node of each group, and returns those for which it has succeeded.
fn take_step<T, U>(
    nodes: impl IntoIterator<Item = (u64, T)>,
    failures: &mut Failures,
    mut step: impl FnMut(T) -> Result<U>,
) -> Vec<(u64, U)> {
    let mut advanced = Vec::new();
    for (group, node) in nodes {
        match catch_panic(|| step(node)).flatten() {
            Ok(node) => advanced.push((group, node)),
            Err(error) => failures.push((group, error)),
        }
    }
    advanced
}

fn first_error(failures: Failures) -> Result<()> {
    match failures.into_iter().next() {
        Some((group, error)) => Err(error.in_group(group)),
        None => Ok(()),
    }
}

/// Returns the id of the node in a group. Reads only its identity, so the log may be corrupt.
fn stored_id(store: &RaftStore, group: u64) -> Result<Option<u64>> {
    let record = store.group_metadata(group, IDENTITY_RECORD)?;
    Ok(record.map(|record| Identity::from_record(&record).node))
}

fn check_group(group: u64) -> Result<()> {
    if group == RECORDS_GROUP {
        let reason = "a host keeps its own records in the group u64::MAX; choose another one";
        return Err(Error::invalid("group", reason));
    }
    Ok(())
}
