//! The start of a `RawNode`, and the options with which it runs safely.

use std::sync::atomic::Ordering;

use raft::eraftpb::EntryType;
use raft::{Config, RawNode};

use super::RaftMachineStorage;
use super::admission::Admission;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::format::record::ConfState;
use crate::log::batch::request::{Rewind, Write};
use crate::log::group_state::GroupState;
use crate::log::raft_log::RaftLog;
use crate::log::safeguards::{DataPlace, Declaration, Import};
use crate::log::start_rule::StartingNode;

/// The most bytes of entries that a node reads at once in order to apply them.
const APPLY_BYTES_MAX: u64 = 4 << 20;

#[cfg(not(feature = "fork-jopemachine"))]
type Logger<'a> = &'a slog::Logger;
#[cfg(feature = "fork-jopemachine")]
type Logger<'a> = std::sync::Arc<dyn raft::logger::Logger>;

/// Returns options of raft-rs for the node `id` that are safe under faults and load.
///
/// The defaults of raft-rs leave its memory unlimited. These fields differ from them:
///
/// | field | value | reason |
/// |---|---|---|
/// | `pre_vote` | on | A removed or returning node cannot force an election. |
/// | `check_quorum` | on | A leader without a majority steps down. |
/// | `max_size_per_msg` | 256 KiB | By default, each message has one entry. |
/// | `max_inflight_msgs` | 32 | A leader pauses after 32 unacknowledged appends to a follower. |
/// | `max_uncommitted_size` | 16 MiB | Beyond it, `propose` returns `ProposalDropped`. |
/// | `max_committed_size_per_ready` | 4 MiB | A restart reads its log in parts. |
///
/// A single entry may exceed each of the sizes, so 32 appends stay within 8 MiB only if no entry
/// exceeds 256 KiB. raft-rs also sends one more append for each response to a heartbeat, so a
/// transport has to limit its own queue.
///
/// The leader sends a heartbeat every 2 ticks, and a follower campaigns after 20 to 40 ticks
/// without one.
///
/// ```
/// use raft_rocks::raft::Config;
///
/// let config = Config { election_tick: 10, ..raft_rocks::raft_config(1) };
/// assert!(config.validate().is_ok());
/// ```
pub fn raft_config(id: u64) -> Config {
    Config {
        pre_vote: true,
        check_quorum: true,
        max_size_per_msg: 256 << 10,
        max_inflight_msgs: 32,
        max_uncommitted_size: 16 << 20,
        max_committed_size_per_ready: APPLY_BYTES_MAX,
        ..Config::new(id)
    }
}

/// The place of a state machine's data, and the last entry that it contains at a
/// [start](RaftMachineStorage::start_node).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateIndex {
    /// The state is in memory, and has just restored the stored snapshot, which has this
    /// [index](crate::SnapshotReader::index). On a node without a snapshot, it is empty and has 0.
    Memory(u64),
    /// The data is in this store, and each write of it has also recorded the
    /// [applied index](RaftMachineStorage::applied_index).
    Store,
    /// The data is in another database, which has stored this index with it. The node returns every
    /// entry after it. Store the index of each entry, also of an empty one or a configuration
    /// change, because a compaction or a snapshot must not pass it.
    ///
    /// It may be ahead of the store's applied index, up to the end of the log. The node then starts
    /// at the store's index, because that is where the store knows the members. Skip the commands
    /// that the data has already, but apply the configuration changes among them. Until then, the
    /// store refuses to create a snapshot, whose data would be newer than its index.
    External(u64),
}

impl StateIndex {
    fn place(self) -> DataPlace {
        match self {
            StateIndex::Memory(_) => DataPlace::Memory,
            StateIndex::Store => DataPlace::Store,
            StateIndex::External(_) => DataPlace::External,
        }
    }
}

/// # The start of a node
impl RaftMachineStorage {
    /// Starts a `RawNode` that continues the state machine from `state`.
    ///
    /// Use it in place of `RawNode::new`, with a `config` from [`raft_config`] or your own. The
    /// call sets `Config::applied`, and lowers an unlimited `max_committed_size_per_ready` to
    /// 4 MiB. Handle the pending Readies before you call `campaign`, for which raft-rs would read
    /// all unapplied entries at once.
    ///
    /// If the state is behind the stored applied index, the call lowers that index and resets the
    /// stored configuration to match. The node then returns the entries after the state again. If
    /// the last entry has a later term than the hard state, the call raises the term.
    ///
    /// The group records the id of the node, the place of its data, and the identity of the store
    /// and its directory, without a sync. An id that cannot become a member by any entry of the log
    /// may start on any store or copy, and is recorded with the first write that names it.
    ///
    /// # Errors
    /// Nothing was written after [`ErrorKind::InvalidInput`]. Its text names the index that the
    /// state needs, or the option:
    /// - The state is past the log, before it, or before the stored snapshot. Or it is in memory,
    ///   and not at that snapshot.
    /// - The members at the index of external data are unknown, because a migration or an earlier
    ///   release has recorded a later configuration change, and no snapshot has this index.
    /// - The state is in the store, but the [import](crate::OwnedFamilies::import) of its snapshot
    ///   is missing or incomplete.
    /// - The node could vote twice. Its id is or can become that of a member, but the group has
    ///   recorded another. Or the node is not the only member, and the store is a
    ///   [restored](crate::RaftStore::restore) backup, or a copy whose move is not
    ///   [confirmed](crate::RaftStore::confirm_move); [`Error::provenance`] says which.
    /// - A driver such as `DurableNode` is running on the group.
    /// - raft-rs refuses `config`, or it has `batch_append`. With that option, raft-rs 0.7 adds
    ///   entries to a queued append even if they do not follow its index (`try_batching`).
    ///
    /// Otherwise as [`wait_until_durable`](Self::wait_until_durable) and
    /// [`read_entries`](Self::read_entries).
    #[doc(alias("RawNode", "restart"))]
    pub fn start_node(
        self,
        config: &Config,
        state: StateIndex,
        logger: Logger<'_>,
    ) -> Result<RawNode<Self>> {
        check_config(config)?;
        let log = &self.group.log;
        log.check_writable()?;

        // A node on the wrong store has a wrong state too, so the refusal of its id comes first.
        let stored = log.state(GroupState::clone);
        let rewind = plan_rewind(log, &stored, state);
        let mut members = self.members_of(&stored)?;
        if let Ok(Some(rewind)) = &rewind {
            members.add_past(&rewind.conf_state, &log.read_changes(&rewind.conf_changes)?);
        }

        let admission = self.admit_among(StartingNode::Id(config.id), &members)?;
        let claim = admission.claim_among(&members, &stored);
        admission.launch(config, state, rewind?, Some(claim), logger)
    }
}

impl Admission {
    /// Starts the `RawNode` of the admitted node, as [`RaftMachineStorage::start_node`] does. It
    /// records the place of the data, and leaves the id to [`record`](Self::record).
    ///
    /// # Errors
    /// As `start_node`. [`ErrorKind::InvalidInput`]: `config` has another id than the admitted one.
    pub fn start_node(
        &self,
        config: &Config,
        state: StateIndex,
        logger: Logger<'_>,
    ) -> Result<RawNode<RaftMachineStorage>> {
        check_config(config)?;
        if self.id() != Some(config.id) {
            let reason = "it has another id than the admitted node; pass the same one to admit";
            return Err(Error::invalid("config", reason));
        }

        let log = &self.storage.group.log;
        let rewind = plan_rewind(log, &log.state(GroupState::clone), state)?;
        self.launch(config, state, rewind, None, logger)
    }

    /// Carries out a start that has passed its checks.
    fn launch(
        &self,
        config: &Config,
        state: StateIndex,
        rewind: Option<Rewind>,
        claim: Option<Declaration>,
        logger: Logger<'_>,
    ) -> Result<RawNode<RaftMachineStorage>> {
        let storage = &self.storage;
        let log = &storage.group.log;
        if let Some(rewind) = rewind {
            write_rewind(log, rewind)?;
        }
        if let StateIndex::External(index) = state {
            storage.group.external_index.store(index, Ordering::Relaxed);
        }

        let mut config = config.clone();
        config.applied = storage.applied_index();
        if config.max_committed_size_per_ready == raft::NO_LIMIT {
            config.max_committed_size_per_ready = APPLY_BYTES_MAX;
        }

        // raft-rs would wrap an error of this wait in one of its own, which has no kind.
        storage.wait_until_durable()?;
        let node = RawNode::new(&config, storage.clone(), logger);
        let node = node.map_err(|error| start_error(storage, &error))?;

        // This write comes last, because `RawNode::new` would wait for its sync.
        let start = [Declaration::Data(state.place()), Declaration::Start];
        log.declare(claim.into_iter().chain(start).collect())?;
        log.note_applied_before_node();
        Ok(node)
    }
}

/// Returns the way back to the index of `state`, or `None` if the state has reached the stored
/// applied index. Refuses a state from which the log cannot continue.
///
/// Only telling raft-rs the lower index would not do. It would apply the configuration changes
/// again to their own result, and the store would refuse the next `set_applied`.
fn plan_rewind(log: &RaftLog, stored: &GroupState, state: StateIndex) -> Result<Option<Rewind>> {
    let state_index = checked_index(stored, state)?;
    if state_index >= stored.applied {
        return Ok(None);
    }

    let mut conf_changes = find_conf_changes(log, state_index + 1, stored.applied + 1)?;
    let (index, conf_state) = match conf_changes.first() {
        None => (state_index, ConfState::clone(&stored.conf_state)),
        Some(&change) => known_members(stored, state_index, change)?,
    };
    conf_changes.splice(..0, find_conf_changes(log, index + 1, state_index + 1)?);

    Ok(Some(Rewind {
        index,
        conf_state,
        conf_changes,
    }))
}

/// Lowers the stored applied index, and stores the configuration at that index.
fn write_rewind(log: &RaftLog, rewind: Rewind) -> Result<()> {
    log::info!(
        "group {}: the node applies the entries from {} to {} again",
        log.group(),
        rewind.index + 1,
        log.state(|state| state.applied)
    );

    let mut write = Write::default();
    write.rare_parts().rewind = Some(Box::new(rewind));
    log.write(write)
}

/// Returns the last index up to `state_index` whose members are known, and these members.
/// `next_change` is the first configuration change after the state, and is applied.
///
/// The index is a lower one if a write has passed several changes at once. That suits external
/// data, whose loop skips the commands that it has already.
fn known_members(
    stored: &GroupState,
    state_index: u64,
    next_change: u64,
) -> Result<(u64, ConfState)> {
    if let Some(snapshot) = &stored.snapshot
        && snapshot.index == state_index
    {
        return Ok((state_index, snapshot.conf_state.clone()));
    }

    if let Some(former) = stored.member_history.former_up_to(next_change)
        && former.change > first_startable_index(stored)
    {
        return Ok((state_index.min(former.change - 1), former.members.clone()));
    }

    let reason = format!(
        "the members at its index {state_index} are unknown, because the store has applied the \
         configuration change at {next_change}; {}",
        remedy(stored)
    );
    Err(Error::invalid("state", reason))
}

/// Returns the lowest index from which a group can continue. The log may reach further back than
/// the snapshot, but the applied index never does.
fn first_startable_index(stored: &GroupState) -> u64 {
    stored.snapshot_index().max(stored.first_index() - 1)
}

/// Returns the indexes of the configuration changes in `[low, high)`.
fn find_conf_changes(log: &RaftLog, mut low: u64, high: u64) -> Result<Vec<u64>> {
    let mut indexes = Vec::new();
    while low < high {
        for entry in log.fetch(low, high, Some(APPLY_BYTES_MAX))? {
            if entry.get_entry_type() != EntryType::EntryNormal {
                indexes.push(entry.index);
            }
            low = entry.index + 1;
        }
    }
    Ok(indexes)
}

/// Returns the error for a failure of `RawNode::new`, whose `Config` is known to be valid.
fn start_error(storage: &RaftMachineStorage, error: &raft::Error) -> Error {
    if let Err(store_error) = storage.group.log.check_writable() {
        return store_error;
    }

    let reason = format!("raft-rs refuses the stored members: {error}; replace this node");
    Error::invalid("conf_state", reason)
}

fn check_config(config: &Config) -> Result<()> {
    if let Err(error) = config.validate() {
        let reason = format!("{error}; correct it, or begin with raft_config");
        return Err(Error::invalid("config", reason));
    }

    if config.batch_append {
        let reason = "with batch_append, raft-rs 0.7 can send entries under a wrong index; turn \
                      it off";
        return Err(Error::invalid("config", reason));
    }
    Ok(())
}

/// Returns the index of a state, unless the log cannot continue from it.
fn checked_index(stored: &GroupState, state: StateIndex) -> Result<u64> {
    let snapshot = stored.snapshot_index();
    let index = match state {
        // Any other index is most likely the recorded one, whose entries the state has lost.
        StateIndex::Memory(index) if index != snapshot => {
            let reason = format!(
                "it is in memory and claims the index {index}, but the stored snapshot has \
                 {snapshot}; {}",
                remedy(stored)
            );
            return Err(Error::invalid("state", reason));
        }
        StateIndex::Memory(index) | StateIndex::External(index) => index,
        StateIndex::Store => match stored.safeguards.import {
            None => stored.applied,
            Some(Import::Behind) => snapshot,
            Some(missing) => return Err(missing.refusal(snapshot)),
        },
    };

    let last = stored.last_index();
    if index > last {
        let reason = format!(
            "it is at index {index}, but the log ends at {last}; correct the paths, or give a new \
             node an empty state"
        );
        return Err(Error::invalid("state", reason));
    }

    let needed = first_startable_index(stored);
    if index < needed {
        let reason = format!(
            "it is at index {index}, but the group continues only from {needed}; {}",
            remedy(stored)
        );
        return Err(Error::invalid("state", reason));
    }
    Ok(index)
}

/// Returns the advice for a state that is too old.
fn remedy(stored: &GroupState) -> String {
    let snapshot = stored.snapshot_index();
    if snapshot > 0 && snapshot + 1 >= stored.first_index() {
        return format!("restore the stored snapshot, and pass its index {snapshot}");
    }
    if stored.first_index() == 1 && stored.conf_state.voters.is_empty() {
        return "start with an empty state, and pass the index 0".to_owned();
    }

    format!(
        "start with the data that has reached index {}, or replace this node under a new id",
        stored.applied
    )
}
