//! The start of a `RawNode`, and the options with which it runs safely.

use std::sync::atomic::Ordering;

use raft::eraftpb::EntryType;
use raft::{Config, RawNode};

use super::RaftMachineStorage;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::format::record::{ConfState, Owner};
use crate::log::batch::request::{Rewind, Write};
use crate::log::group_state::GroupState;
use crate::log::raft_log::RaftLog;
use crate::log::safeguards::{DataPlace, Declaration, Import, StartedNode};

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
    /// The data is in another database, which has stored this index with it. Store the index of
    /// each entry, also of an empty one, because a compaction must not pass it.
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
    /// The group records the id of the node, and that of the store, without a sync. An id that is
    /// not yet a member may start on a copy of another node's store, and is recorded once it is
    /// one.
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
    /// - The node could vote twice. Its id is that of a member, but the group has recorded another.
    ///   Or it is the recorded id, the store is a [restored](crate::RaftStore::restore) backup, and
    ///   the group has other members.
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
        let log = &self.group.log;
        check_config(config)?;
        log.check_writable()?;

        let stored = log.state(GroupState::clone);
        let identity = Owner::new(config.id, self.store.store_id()?);
        if self.checks_node_id {
            stored.check_identity(identity)?;
        }

        let data = state.place();
        let state = match state {
            StateIndex::Memory(_) => state,
            // Rows that equal the snapshot continue from its index, whatever was applied before.
            StateIndex::Store => match stored.safeguards.import {
                None => state,
                Some(Import::Behind) => StateIndex::Memory(stored.snapshot_index()),
                Some(missing) => return Err(missing.refusal(stored.snapshot_index())),
            },
            StateIndex::External(index) => {
                StateIndex::External(skip_to_next_command(log, &stored, index)?)
            }
        };

        let index = checked_index(&stored, state)?;
        if index < stored.applied {
            rewind(log, &stored, index)?;
        }

        if let StateIndex::External(index) = state {
            self.group.external_index.store(index, Ordering::Relaxed);
        }

        let mut config = config.clone();
        config.applied = self.applied_index();
        if config.max_committed_size_per_ready == raft::NO_LIMIT {
            config.max_committed_size_per_ready = APPLY_BYTES_MAX;
        }

        // raft-rs would wrap an error of this wait in one of its own, which has no kind.
        self.wait_until_durable()?;
        let node = RawNode::new(&config, self.clone(), logger);
        let node = node.map_err(|error| start_error(&self, &error))?;

        // This write comes last, because `RawNode::new` would wait for its sync.
        log.declare(Declaration::Start(StartedNode { identity, data }))?;
        log.note_applied_before_node();
        Ok(node)
    }

    /// Returns a handle whose [`start_node`](Self::start_node) accepts any id, also on the store of
    /// another member and on a restored backup. Its clones do so too, and other handles do not.
    ///
    /// **The node can then vote twice in a term.** This is for a driver that records and checks the
    /// identity of its node by itself, as `DurableNode` does. One such start also corrects the
    /// record if the first start of a group has had the id of another member.
    #[must_use]
    pub fn with_unchecked_node_id(mut self) -> Self {
        self.checks_node_id = false;
        self
    }
}

/// Returns the last index up to the stored applied one at which the data is the same as at `index`.
///
/// A database that records only its commands is behind after each configuration change, and after
/// the empty entry of each new leader.
fn skip_to_next_command(log: &RaftLog, stored: &GroupState, mut index: u64) -> Result<u64> {
    while index < stored.applied && index + 1 >= stored.first_index() {
        for entry in log.fetch(index + 1, stored.applied + 1, Some(APPLY_BYTES_MAX))? {
            let is_empty = entry.data.is_empty() && entry.context.is_empty();
            if entry.get_entry_type() == EntryType::EntryNormal && !is_empty {
                return Ok(index);
            }
            index = entry.index;
        }
    }
    Ok(index)
}

/// Lowers the stored applied index to `state_index`, and stores the configuration at that index.
///
/// Only telling raft-rs the lower index would not do. It would apply the configuration changes
/// again to their own result, and the store would refuse the next `set_applied`.
fn rewind(log: &RaftLog, stored: &GroupState, state_index: u64) -> Result<()> {
    let mut conf_changes = find_conf_changes(log, state_index + 1, stored.applied + 1)?;
    let (index, conf_state) = match conf_changes.first() {
        None => (state_index, ConfState::clone(&stored.conf_state)),
        Some(&change) => known_members(stored, state_index, change)?,
    };
    conf_changes.splice(..0, find_conf_changes(log, index + 1, state_index + 1)?);

    let mut write = Write::default();
    write.rare_parts().rewind = Some(Box::new(Rewind {
        index,
        conf_state,
        conf_changes,
    }));
    log.write(write)?;

    log::info!(
        "group {}: the state is at index {state_index}, so the node applies the entries up to {} again",
        log.group(),
        stored.applied
    );
    Ok(())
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
        StateIndex::Store => stored.applied,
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
