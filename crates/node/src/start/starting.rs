//! The first two steps of a [start](super), which lead from the stored records to the state of the
//! machine.

use crc32c::Crc32cWriter;
use raft::eraftpb::ConfState;
use raft_rocks::{Admission, OwnedFamilies, RaftMachineStorage};

use super::checks::{StoreContents, check_join, check_start};
use super::launch::Resumed;
use crate::envelope::content::UNKNOWN_ORIGIN;
use crate::error::{Error, Result};
use crate::machine::applier::{Applier, snapshot_metadata};
use crate::machine::ownership::{self, RowLayout};
use crate::machine::{DataLocation, StateMachine};
use crate::membership::changes::check_member_count;
use crate::membership::data::MembershipData;
use crate::membership::identity::{BOOTSTRAP_INDEX, Identity};
use crate::mode::Mode;
use crate::node::DurableNode;
use crate::options::NodeConfig;
use crate::snapshot::streams::Attempt;
use crate::state::AppliedState;

/// The term of the snapshot with which each initial member begins.
const BOOTSTRAP_TERM: u64 = 1;

/// A node that has passed the checks of its start. Each constructor has the name, the arguments and
/// the errors of a start of `DurableNode`.
pub(crate) struct Starting<M> {
    storage: RaftMachineStorage,
    config: NodeConfig,
    applier: Applier<M>,
    identity: Identity,
    admission: Admission,
    mode: Mode,
    /// The name of the public function, for the debug message.
    kind: &'static str,
}

impl<M: StateMachine> Starting<M> {
    pub(crate) fn bootstrap(
        storage: RaftMachineStorage,
        config: NodeConfig,
        machine: M,
        voters: &[u64],
        mode: Mode,
    ) -> Result<Self> {
        let (identity, admission) = check_start(&storage, &config, StoreContents::Nothing)?;
        let members = initial_members(voters, identity.node)?;
        let applier = Applier::new(machine, &storage, RowLayout::of_first_start(mode))?;

        let mut starting = Starting {
            storage,
            config,
            applier,
            identity,
            admission,
            mode,
            kind: "bootstrap",
        };
        starting.store_initial_state(members)?;
        Ok(starting)
    }

    /// Stores the owner, the identity, the state and the membership data in one atomic write.
    fn store_initial_state(&mut self, members: ConfState) -> Result<()> {
        let storage = &self.storage;
        let identity = &mut self.identity;
        let metadata = snapshot_metadata(BOOTSTRAP_INDEX, BOOTSTRAP_TERM, &members);

        // The machine's initial state becomes the first snapshot, unless it consists of rows, which
        // can stay where they are.
        let mut snapshot = None;
        let state_checksum = match &self.applier.families {
            Some(families) => {
                ownership::record_families(storage, families, identity)?;
                identity.has_data_in_store = true;
                rows_checksum(storage, families)?
            }
            None => {
                // An `Attempt` serves to watch or cancel the writing, which is not needed here.
                let attempt = Attempt::default();
                let staged = self.applier.stage_snapshot(storage, &metadata, &attempt)?;
                snapshot.insert(staged).checksum()
            }
        };

        // The origin is a fingerprint of the arguments on which the initial members must agree.
        // Each envelope carries it, and a node refuses the envelopes of another origin.
        let membership_data = &self.config.initial_membership_data;
        identity.origin = initial_origin(state_checksum, &members.voters, membership_data);

        // For a group without records, this only notes the owner, and the batch below stores it.
        self.admission.record()?;
        let mut batch = identity.batch(storage);
        if members.voters.len() == 1 {
            // Otherwise only a leader draws the history id, but a sole voter has nobody to agree
            // with. External data then gets the id together with its first index.
            batch = self.applier.history.draw_first(batch)?;
        }

        let no_former_data = MembershipData::default();
        let batch = no_former_data.replace_in(batch, BOOTSTRAP_INDEX, membership_data);
        match snapshot {
            Some(snapshot) => snapshot.install(batch, self.mode),
            None => self
                .mode
                .end_step(batch.bootstrap_without_snapshot(members)),
        }
    }

    pub(crate) fn join(
        storage: RaftMachineStorage,
        config: NodeConfig,
        machine: M,
        mode: Mode,
    ) -> Result<Self> {
        let (mut identity, admission) = check_start(&storage, &config, StoreContents::Nothing)?;
        identity.is_joining = true;
        let applier = Applier::new(machine, &storage, RowLayout::of_first_start(mode))?;

        // Check the owners first, because the remedy for rows would be wrong for another group's.
        if let Some(families) = &applier.families {
            ownership::record_families(&storage, families, &mut identity)?;
        }
        check_join(&storage, &applier.machine)?;

        Ok(Starting {
            storage,
            config,
            applier,
            identity,
            admission,
            mode,
            kind: "join",
        })
    }

    pub(super) fn adopt(
        storage: RaftMachineStorage,
        config: NodeConfig,
        machine: M,
    ) -> Result<Self> {
        let (identity, admission) = check_start(&storage, &config, StoreContents::Log)?;
        let applier = Applier::new(machine, &storage, RowLayout::WholeFamilies)?;

        Ok(Starting {
            storage,
            config,
            applier,
            identity,
            admission,
            mode: Mode::Lone,
            kind: "adopt",
        })
    }

    pub(crate) fn restart(
        storage: RaftMachineStorage,
        config: NodeConfig,
        machine: M,
        mode: Mode,
    ) -> Result<Self> {
        let (mut identity, admission) = check_start(&storage, &config, StoreContents::Node)?;
        let layout = RowLayout::of_later_start(mode, &identity, &machine)?;
        let applier = Applier::new(machine, &storage, layout)?;
        if let Some(families) = &applier.families {
            ownership::check_upgrade(&storage, families, &identity)?;
        }

        // An attempt to force a new cluster may have reached only the external data.
        identity.check_not_forced(applier.known_commit(&storage))?;
        identity.first_uncommitted_index = None;

        Ok(Starting {
            storage,
            config,
            applier,
            identity,
            admission,
            mode,
            kind: "restart",
        })
    }

    /// Takes the remaining steps of a lone node.
    pub(super) fn finish(self) -> Result<DurableNode<M>> {
        self.resume()?.launch()
    }

    /// Brings the machine to the stored applied index, and stores the identity.
    pub(crate) fn resume(mut self) -> Result<Resumed<M>> {
        let state = resume_machine(
            &self.storage,
            &self.config,
            self.applier,
            &mut self.identity,
        )?;
        self.admission.record()?;
        self.identity.save(&self.storage, self.mode)?;

        Ok(Resumed {
            config: self.config,
            state,
            identity: self.identity,
            admission: self.admission,
            kind: self.kind,
        })
    }
}

/// Returns the first configuration of the node `id`, or refuses its `voters`.
fn initial_members(voters: &[u64], id: u64) -> Result<ConfState> {
    check_member_count("voters", voters.len())?;
    if !voters.contains(&id) {
        let reason =
            format!("{voters:?} lacks this node; start it with DurableNode::join or Host::join");
        return Err(Error::invalid("voters", reason));
    }

    let mut members = ConfState::from((voters.to_vec(), []));
    members.voters.sort_unstable();
    if raft_rocks::check_members(&members).is_err() {
        let reason = format!("{voters:?} has the id 0, or an id twice; correct the list");
        return Err(Error::invalid("voters", reason));
    }
    Ok(members)
}

/// Returns the checksum that a snapshot of these rows would have.
fn rows_checksum(storage: &RaftMachineStorage, families: &OwnedFamilies) -> Result<u32> {
    let mut checksum = Crc32cWriter::new(std::io::sink());
    let rows = storage.pinned_reader()?;
    rows.export(families.names(), &mut checksum)?;
    Ok(checksum.crc32c())
}

/// Returns the [origin](Identity::origin) of a new group. Initial members get the same one if their
/// states, voters and membership data are the same.
fn initial_origin(state_checksum: u32, voters: &[u64], membership_data: &[u8]) -> u32 {
    let mut checksum = state_checksum;
    for id in voters {
        checksum = crc32c::crc32c_append(checksum, &id.to_be_bytes());
    }
    known_origin(crc32c::crc32c_append(checksum, membership_data))
}

/// Turns a checksum into an origin that cannot be mistaken for [`UNKNOWN_ORIGIN`].
pub(super) fn known_origin(checksum: u32) -> u32 {
    checksum.max(UNKNOWN_ORIGIN + 1)
}

/// Brings a machine to the stored applied index. Notes the location of its data and the families of
/// a `RowMachine` in `identity`, which the caller has to store. Refuses a change of these families
/// that would lose rows.
pub(super) fn resume_machine<M: StateMachine>(
    storage: &RaftMachineStorage,
    config: &NodeConfig,
    mut applier: Applier<M>,
    identity: &mut Identity,
) -> Result<AppliedState<M>> {
    if let Some(families) = &applier.families {
        ownership::record_families(storage, families, identity)?;
    }

    let was_in_store_at_last_start = identity.has_data_in_store;
    applier.resume(storage, was_in_store_at_last_start)?;
    applier.history.save(storage)?;

    // Both flags are false for a machine with an external database.
    identity.has_data_in_store = applier.is_in_store();
    identity.has_data_in_memory = Some(applier.location == DataLocation::Memory);
    AppliedState::new(storage, config, applier)
}
