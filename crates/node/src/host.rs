//! `Host`, which runs the nodes of one store on one thread.
//!
//! A host adds no step to the order of a [Ready](crate::ready). In a *round*, it lets each busy node
//! handle its Readies as a node with a waker does, except that the store
//! [defers](raft_rocks::Batch::deferred) the writes. At the end of the round, they become one write
//! to RocksDB with one sync. The store has checked each by itself, so a refusal concerns one group.
//!
//! - [`replicas`] starts and destroys the nodes.
//! - [`nodes`] knows which are busy, and stops one that fails.
//! - [`wakes`] collects the groups whose writes have ended.
//! - [`config`] has the options, and [`budget`](crate::budget) the limits that they set.

mod config;
mod nodes;
mod replicas;
mod wakes;

use std::fmt;
use std::sync::Arc;
use std::task::Waker;

use raft_rocks::RaftStore;

pub use self::config::HostConfig;
pub use self::nodes::HostEvent;
use self::nodes::{Nodes, catch_panic};
use self::wakes::Wakes;
use crate::budget::{Budget, log_limit};
use crate::envelope::Envelope;
use crate::error::Result;
use crate::machine::{MachineResult, StateMachine};
use crate::membership::destroyed::Replica;
use crate::mode::{Mode, Upkeep};
use crate::node::DurableNode;
#[cfg(doc)]
use crate::{ErrorKind, RowMachine};

/// The [`DurableNode`]s of many groups on one store, whose Readies share their writes and syncs.
///
/// Like a node, a host has no clock or sockets. Pass it [ticks](Self::tick) and
/// [messages](Self::step), make requests on its [nodes](Self::node), and then call
/// [`handle_readies`](Self::handle_readies). The book's chapter "A host for many groups" is the
/// guide.
///
/// The [`RowMachine`]s of a host share their column families, so a new group needs no new family.
/// Each sees only its own rows. Read them through `storage().reader()` of its node.
///
/// ```
/// use raft_rocks_node::store::{RaftStore, StoreOptions};
/// use raft_rocks_node::{Context, Host, HostConfig, MachineResult, RowMachine};
///
/// struct Note;
///
/// impl RowMachine for Note {
///     type Output = ();
///
///     fn families(&self) -> Vec<&str> {
///         vec!["notes"]
///     }
///     fn apply(&mut self, text: &[u8], context: &mut Context) -> MachineResult<()> {
///         context.put("notes", "latest", text);
///         Ok(())
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let options = StoreOptions::default().with_column_families(Note.families());
/// let store = RaftStore::create(&dir, options)?;
/// let mut host = Host::open(store, HostConfig::new("notes"), |_group| Ok(Note))?;
/// host.bootstrap(0..100, 1, &[1])?;
///
/// host.node(7)?.propose("seven")?;
/// host.node(8)?.propose("eight")?;
/// host.handle_readies(|_no_peers| {})?;
///
/// let rows = host.get(7)?.storage().reader();
/// assert_eq!(rows.get("notes", "latest")?, Some(b"seven".to_vec()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Invariants, in addition to those of each node:
/// 1. No write of a node is still deferred when a call of the host returns.
/// 2. An error or a panic of one node stops only its group. After a failure of the store, the host
///    reports no further outcome.
/// 3. Only `open`, `bootstrap`, `join` and `restart` start a node, and none of them starts a
///    destroyed replica.
pub struct Host<M: StateMachine> {
    nodes: Nodes<M>,
    budget: Arc<Budget>,
    wakes: Arc<Wakes>,
    new_machine: Box<dyn FnMut(u64) -> MachineResult<M> + Send>,
    config: HostConfig,
    store: RaftStore,
}

/// # Inputs and their results
impl<M: StateMachine> Host<M> {
    /// Advances the clock of each node, as [`DurableNode::tick`] does. The compactions and snapshots
    /// of a node that gets only messages wait for this call.
    pub fn tick(&mut self) {
        let logs = self.nodes.iter().map(|node| &node.state.policy.retention);
        let log_bytes = logs.map(|log| log.bytes()).collect();
        let log_bytes_max = log_limit(log_bytes, self.config.kept_bytes);

        self.nodes.input_all(|node| {
            node.state.policy.retention.limit(log_bytes_max);
            node.tick();
        });
    }

    /// Passes a message to the node of its [group](Envelope::group). Drops it if that group is
    /// unknown or stopped, or if its receiver was destroyed. No message creates a replica.
    ///
    /// If the message stops the node, the next [`handle_readies`](Self::handle_readies) reports it.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the message is for another node or cluster. It was ignored.
    pub fn step(&mut self, envelope: Envelope) -> Result<()> {
        let group = envelope.group();
        let upkeep = if envelope.message().is_some() && !envelope.is_snapshot() {
            Upkeep::AtNextTick
        } else {
            Upkeep::Now
        };
        let Ok(node) = self.nodes.make_busy(group, upkeep) else {
            return Ok(());
        };

        // The group may have returned to this store under a new id.
        let id = envelope.to();
        if id != node.raw.raft.id && (Replica { group, id }).is_destroyed(&self.store)? {
            return Ok(());
        }

        match catch_panic(|| node.step(envelope)).flatten() {
            Err(error) if error.is_fatal() => self.nodes.stop(group, error),
            Err(error) => return Err(error.in_group(group)),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Returns the node of a group, for a request such as [`propose`](DurableNode::propose). The
    /// next [`handle_readies`](Self::handle_readies) acts on it. Leave the node's ticks, messages,
    /// waker and Readies to the host.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]: the host has no replica of this group. [`ErrorKind::Failed`]: the
    /// group has [stopped](HostEvent::Stopped); the others still run.
    pub fn node(&mut self, group: u64) -> Result<&mut DurableNode<M>> {
        self.nodes.make_busy(group, Upkeep::Now)
    }

    /// Returns the node of a group, for its status, its machine or its rows.
    ///
    /// # Errors
    /// As [`node`](Self::node).
    pub fn get(&self, group: u64) -> Result<&DurableNode<M>> {
        self.nodes.get(group)
    }

    /// Returns the groups whose nodes are running, in ascending order.
    pub fn groups(&self) -> impl Iterator<Item = u64> {
        self.nodes.groups()
    }

    /// Returns the store, for its statistics and its backups.
    pub fn store(&self) -> &RaftStore {
        &self.store
    }

    /// Lets [`handle_readies`](Self::handle_readies) return before the writes are durable. This one
    /// waker serves all nodes, under the rules of [`DurableNode::set_waker`].
    pub fn set_waker(&mut self, waker: Waker) {
        self.wakes.set_waker(waker);
    }

    /// Writes, sends and applies the results of all inputs, as [`DurableNode::handle_readies`] does,
    /// and returns the requests that have ended and the groups that have stopped. It visits only the
    /// nodes that have had an input. The call waits for their sync unless the host has a
    /// [waker](Self::set_waker).
    ///
    /// # Errors
    /// [`ErrorKind::Failed`]: the store has failed, which stops all groups. The outcomes of their
    /// requests are unknown. Drop the host and all handles of its store, and open both again.
    pub fn handle_readies(
        &mut self,
        mut send: impl FnMut(Envelope),
    ) -> Result<Vec<HostEvent<M::Output>>> {
        // Send nothing after a failure of the store.
        self.store.write_deferred()?;
        self.budget.begin_call();

        while self.run_round(&mut send)? && self.has_to_wait() {
            // An empty write ends after all earlier ones, whose nodes are then woken.
            self.store.batch().write()?;
        }
        Ok(self.nodes.take_events())
    }

    /// Handles the Readies of the busy nodes, and writes them. Returns whether any of these nodes
    /// waits for the disk.
    fn run_round(&mut self, send: &mut impl FnMut(Envelope)) -> Result<bool> {
        for group in self.wakes.take_groups() {
            // The write of a group can end after its stop.
            let _ = self.nodes.make_busy(group, Upkeep::AtNextTick);
        }

        let mut has_pending_writes = false;
        self.nodes.handle_busy(|node, upkeep| {
            let never_pause = || false;
            let ended = node.handle_readies_as(Mode::Hosted, upkeep, &mut *send, never_pause)?;
            has_pending_writes |= !node.writes.is_empty();
            Ok(ended)
        });

        self.store.write_deferred()?;
        Ok(has_pending_writes)
    }

    /// Returns whether the caller has to wait for the pending writes. A node keeps its own within
    /// half of the store's queue, and the host does the same for their sum.
    fn has_to_wait(&self) -> bool {
        let bytes_max = self.store.options().write_queue_bytes / 2;
        !self.wakes.has_waker() || self.store.stats().queued_bytes > bytes_max
    }
}

impl<M: StateMachine> fmt::Debug for Host<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Host")
            .field("groups", &self.groups().count())
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}
