//! The state that the handles, the services, the background task and the thread of a node share.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks::RaftMachineStorage;
use raft_rocks::raft::eraftpb::ConfState;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::{Contact, Header, Invitation, MemberTable};
use crate::mailbox::Mailbox;
use crate::members::address_book::AddressBook;
use crate::members::callers::Callers;
use crate::members::plan::{contains, is_joint};
use crate::net::budget::Budget;
use crate::options::Options;
use crate::outgoing_backup::Backups;
use crate::status::{Member, Phase, Status};

/// The size of each budget. It equals the default limit of a leader's uncommitted commands.
const BUDGET_BYTES: u32 = 16 << 20;

/// The receiver in the header of a call to a seed, whose Raft id the caller does not know.
pub(crate) const ANY_RECEIVER: u64 = 0;

/// A node's place in its cluster.
pub(crate) struct Identity {
    pub cluster: String,
    pub contact: Arc<Contact>,
    /// The same as [`Shared::instance`].
    pub instance: String,
}

impl Identity {
    pub(crate) fn header_to(&self, receiver: u64) -> Header {
        Header {
            cluster: self.cluster.clone(),
            sender: Some(Contact::clone(&self.contact)),
            receiver,
            instance: self.instance.clone(),
        }
    }
}

/// The state that the thread publishes after each step, before it responds to a caller.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct View {
    pub phase: Phase,
    pub raft: Option<raft_rocks::node::Status>,
    /// The Raft id of the leader.
    pub leader: Option<u64>,
    /// The term in which this node leads, once it has applied all commands of earlier terms.
    pub leading_term: Option<u64>,
    pub configuration: Arc<ConfState>,
    pub table: Arc<MemberTable>,
    pub is_corrupt: bool,
}

impl View {
    /// Returns whether this node leads, and knows that `id` was a member and has left. The answer
    /// of a deposed leader is right too, because a Raft id is never assigned again.
    pub(crate) fn proves_removal(&self, id: u64) -> bool {
        let was_assigned = id < self.table.next_id;
        self.leading_term.is_some()
            && !is_joint(&self.configuration)
            && was_assigned
            && !contains(&self.configuration, id)
    }
}

/// The memory of each kind of input. They are separate, so that no kind can crowd out another.
pub(crate) struct Budgets {
    pub messages: Budget,
    pub commands: Budget,
    /// Queries and administration.
    pub other_requests: Budget,
    /// The calls of other processes, which are refused instead of waiting for this budget.
    pub remote_calls: Budget,
}

/// Invariant: the thread holds none of these locks while it calls the store or the machine.
pub(crate) struct Shared {
    pub options: Options,
    /// The runtime that has started the node. A caller's runtime may pause or end before the node.
    pub runtime: Handle,
    /// A random id of this start, by which the node recognises its own probes, and the others its
    /// restart.
    pub instance: String,
    pub store_id: Vec<u8>,
    /// Set once the node runs as a member.
    pub identity: OnceLock<Identity>,
    pub address_book: Mutex<AddressBook>,
    pub callers: Mutex<Callers>,
    pub mailbox: Arc<Mailbox>,
    pub budgets: Budgets,
    pub view: watch::Sender<View>,
    /// The Raft id of the leader. Unlike the view, it does not wake its watchers at each command.
    pub leader: watch::Sender<Option<u64>>,
    /// Held during an attempt to create or to join a cluster.
    pub first_start: Arc<tokio::sync::Mutex<()>>,
    pub invitation: Mutex<Option<Invitation>>,
    /// The reason for which the survivor of a forced cluster refuses commands, if it does.
    pub rival: Mutex<Option<String>>,
    /// The bytes that the node should publish.
    pub metadata: Mutex<Vec<u8>>,
    pub backups: Backups,
    /// A call holds a read lock while it lets the commands in progress end before a stop.
    pub draining: tokio::sync::RwLock<()>,
    /// The thread takes this handle before it closes the store.
    pub storage: Mutex<Option<RaftMachineStorage>>,
    /// Whether calls can also arrive through a server of the application.
    pub has_shared_routes: AtomicBool,
    pub stopping: CancellationToken,
}

impl Shared {
    pub(crate) fn new(
        options: Options,
        storage: &RaftMachineStorage,
        backups: Backups,
    ) -> Result<Shared> {
        Ok(Shared {
            runtime: Handle::current(),
            instance: random_id()?,
            store_id: storage.store().store_id()?.into(),
            identity: OnceLock::new(),
            address_book: Mutex::default(),
            callers: Mutex::default(),
            mailbox: Arc::default(),
            budgets: Budgets {
                messages: Budget::new(BUDGET_BYTES),
                commands: Budget::new(BUDGET_BYTES),
                other_requests: Budget::new(BUDGET_BYTES),
                remote_calls: Budget::new(BUDGET_BYTES),
            },
            view: watch::Sender::default(),
            leader: watch::Sender::default(),
            first_start: Arc::default(),
            invitation: Mutex::default(),
            rival: Mutex::default(),
            metadata: Mutex::new(options.metadata.clone()),
            backups,
            draining: tokio::sync::RwLock::default(),
            storage: Mutex::new(Some(storage.clone())),
            has_shared_routes: AtomicBool::new(false),
            stopping: CancellationToken::new(),
            options,
        })
    }

    /// Stops the node without waiting for its thread. The first call decides the cause.
    pub(crate) fn stop(&self, exit_result: Result<()>) {
        self.mailbox.close(exit_result);
        self.view.send_modify(|view| {
            view.phase = Phase::Stopped;
            view.leader = None;
            view.leading_term = None;
            if let Some(raft) = &mut view.raft {
                raft.role = raft_rocks::node::Role::Stopped;
                raft.leader = None;
            }
        });
        self.stopping.cancel();
    }

    /// Replaces the view, unless the node has stopped.
    pub(crate) fn publish(&self, new: View) {
        self.view.send_if_modified(|view| {
            if view.phase == Phase::Stopped || *view == new {
                return false;
            }

            // This happens under the view's lock, so that a status never names an older leader than
            // the one that requests use.
            self.leader
                .send_if_modified(|leader| std::mem::replace(leader, new.leader) != new.leader);
            *view = new;
            true
        });
    }

    /// Returns whether the thread has been in one step for so long that it may have missed an
    /// election.
    pub(crate) fn is_thread_hanging(&self) -> bool {
        self.mailbox.busy_time() > self.options.election_timeout()
    }

    /// Describes the wait of a node whose thread or disk has hung for an election timeout.
    pub(crate) fn hang_reason(&self) -> Option<String> {
        let disk_wait = self.disk_wait(&self.view.borrow());
        let hangs = disk_wait > self.options.election_timeout();
        hangs
            .then(|| format!("its disk or its state machine has not responded for {disk_wait:.1?}"))
    }

    pub(crate) fn takes_no_commands(&self, reason: &str) -> Error {
        let address = &self.options.address;
        Error::unavailable(format!("the node at {address} takes no commands: {reason}"))
    }

    pub(crate) fn phase(&self) -> Phase {
        self.view.borrow().phase
    }

    /// Returns the identity, or an error that says what the node waits for.
    pub(crate) fn identity(&self) -> Result<&Identity> {
        match self.identity.get() {
            Some(identity) if !self.stopping.is_cancelled() => Ok(identity),
            _ => Err(self.not_running()),
        }
    }

    /// Returns the error for a request that needs a member with a copy of the state.
    pub(crate) fn not_running(&self) -> Error {
        let reason = match self.phase() {
            Phase::Stopped => return self.mailbox.stopped_error(),
            Phase::Empty => {
                "has no cluster yet; it waits for a join or for init, and logs the details"
            }
            Phase::Moved => "has a new address; confirm the move there if the original is gone",
            Phase::Joining | Phase::Running => "waits for its first snapshot",
        };
        Error::unavailable(format!("the node at {} {reason}", self.options.address))
    }

    /// Fails if the node already has a cluster, or has stopped.
    pub(crate) fn check_is_empty(&self) -> Result<()> {
        match self.phase() {
            Phase::Empty if self.identity.get().is_none() => Ok(()),
            Phase::Stopped => Err(self.mailbox.stopped_error()),
            _ => Err(already_in_cluster(&self.options.address)),
        }
    }

    pub(crate) fn storage(&self) -> Result<RaftMachineStorage> {
        let storage = self.storage.lock().clone();
        storage.ok_or_else(|| self.mailbox.stopped_error())
    }

    pub(crate) fn table(&self) -> Arc<MemberTable> {
        Arc::clone(self.address_book.lock().table())
    }

    pub(crate) fn leader_contact(&self) -> Option<Contact> {
        let id = (*self.leader.borrow())?;
        self.address_book.lock().contact(id)
    }

    /// Returns the error for a request that needs this node to lead.
    pub(crate) fn not_leading(&self) -> Error {
        let own_id = self.identity.get().map(|identity| identity.contact.id);
        match self.status().leader {
            Some(leader) if Some(leader.raft_id) != own_id => Error::not_leader(leader),
            _ => no_leader(),
        }
    }

    pub(crate) fn status(&self) -> Status {
        let mut view = self.view.borrow().clone();
        let identity = self.identity.get();

        // The others replace a leader whose thread hangs, and that thread cannot notice it.
        if self.is_thread_hanging() {
            view.leading_term = None;
        }

        // A removed voter still votes until the joint configuration has ended.
        let is_listed = |id| {
            view.table
                .replica(id)
                .is_some_and(|replica| !replica.is_removed())
                || view.configuration.voters_outgoing.contains(&id)
        };
        let ids = view
            .table
            .replicas
            .iter()
            .map(|replica| replica.id)
            .filter(|id| is_listed(*id));

        Status {
            phase: view.phase,
            cluster: identity.map(|identity| identity.cluster.clone()),
            number: identity
                .map(|identity| identity.contact.number)
                .or(self.options.number),
            address: self.options.address.clone(),
            leader: view.leader.and_then(|id| self.member(&view, id)),
            leading_term: view.leading_term,
            members: Vec::from_iter(ids.filter_map(|id| self.member(&view, id))),
            disk_wait: self.disk_wait(&view),
            is_corrupt: view.is_corrupt,
            certificate_expiry: self.options.tls.as_ref().map(|tls| tls.validity().end),
            raft: view.raft,
        }
    }

    /// Returns the status of the member with the Raft id `id`, or `None` if its address is unknown.
    fn member(&self, view: &View, id: u64) -> Option<Member> {
        let contact = self.address_book.lock().contact(id)?;
        let configuration = &view.configuration;
        let mut followers = view.raft.iter().flat_map(|raft| &raft.followers);

        Some(Member {
            number: contact.number,
            raft_id: id,
            address: contact.address,
            is_voter: configuration.voters.contains(&id)
                || configuration.voters_outgoing.contains(&id),
            metadata: view
                .table
                .replica(id)
                .map(|replica| replica.metadata.clone())
                .unwrap_or_default(),
            progress: followers.find(|follower| follower.id == id).cloned(),
        })
    }

    /// Returns the time for which the oldest write has waited. The node counts it in ticks, and
    /// does not tick during a step of its thread, so the time of that step is added.
    fn disk_wait(&self, view: &View) -> Duration {
        if view.phase == Phase::Stopped {
            return Duration::ZERO;
        }

        // Do not count the first tick, which can come right after the write has begun.
        let ticks = view
            .raft
            .as_ref()
            .map_or(0, |raft| raft.write_wait_ticks.saturating_sub(1));
        self.options.tick * ticks as u32 + self.mailbox.busy_time()
    }
}

pub(crate) fn no_leader() -> Error {
    Error::unavailable("the node knows no leader; check that it reaches a majority of the voters")
}

pub(crate) fn already_in_cluster(address: &str) -> Error {
    Error::new(
        ErrorKind::AlreadyExists,
        format!("the node at {address} already belongs to a cluster"),
    )
}

/// Returns 128 random bits as hexadecimal digits.
pub(crate) fn random_id() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::getrandom(&mut bytes)
        .map_err(|error| Error::failed(format!("cannot draw a random id: {error}")))?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leader_outside_a_joint_configuration_proves_the_removal_of_an_assigned_id() {
        let removed = |view: &View| Vec::from_iter((1..=4).filter(|id| view.proves_removal(*id)));
        let mut view = View {
            configuration: Arc::new(ConfState::from(([1], [2]))),
            table: Arc::new(MemberTable {
                next_id: 4,
                ..MemberTable::default()
            }),
            ..View::default()
        };
        assert!(removed(&view).is_empty());

        view.leading_term = Some(1);
        assert_eq!(removed(&view), [3]);

        Arc::make_mut(&mut view.configuration).voters_outgoing = vec![1, 3];
        assert!(removed(&view).is_empty());
    }
}
