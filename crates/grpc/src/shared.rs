//! The state that the handles, the services, the background task and the thread of a node share.
//! Each of its parts has one subject.

pub(crate) mod first_start;
pub(crate) mod intake;
pub(crate) mod own_member;
mod status;
pub(crate) mod succession;
pub(crate) mod view;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use raft_rocks::RaftMachineStorage;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::first_start::FirstStart;
use self::intake::Intake;
use self::own_member::{Identity, OwnMember};
use self::succession::Succession;
use self::view::Published;
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::{Contact, MemberTable};
use crate::mailbox::Mailbox;
use crate::members::address_book::AddressBook;
use crate::options::Options;
use crate::outgoing_backup::Backups;
use crate::status::Phase;

/// Invariant: the thread holds none of these locks while it calls the store or the machine.
pub(crate) struct Shared {
    pub options: Options,
    pub own: OwnMember,
    pub address_book: Mutex<AddressBook>,
    pub first_start: FirstStart,
    pub intake: Intake,
    pub mailbox: Arc<Mailbox>,
    pub published: Published,
    pub store: SharedStore,
    pub succession: Succession,
    pub tasks: Tasks,
}

/// The access of other threads to the store.
pub(crate) struct SharedStore {
    /// The node's thread takes this handle before it closes the store.
    pub storage: Mutex<Option<RaftMachineStorage>>,
    pub backups: Backups,
}

/// The place and the end of the node's asynchronous work.
pub(crate) struct Tasks {
    /// The runtime that has started the node. A caller's runtime may pause or end before the node.
    pub runtime: Handle,
    /// Whether calls can also arrive through a server of the application. That server may trust
    /// further authorities, so the services then verify each caller's certificate themselves.
    pub has_shared_routes: AtomicBool,
    pub stopping: CancellationToken,
}

impl Shared {
    pub(crate) fn new(
        options: Options,
        storage: &RaftMachineStorage,
        backups: Backups,
        stopping: CancellationToken,
    ) -> Result<Shared> {
        Ok(Shared {
            own: OwnMember::new(storage.store(), options.metadata.clone())?,
            address_book: Mutex::default(),
            first_start: FirstStart::default(),
            intake: Intake::new(),
            mailbox: Arc::default(),
            published: Published::default(),
            store: SharedStore {
                storage: Mutex::new(Some(storage.clone())),
                backups,
            },
            succession: Succession::default(),
            tasks: Tasks {
                runtime: Handle::current(),
                has_shared_routes: AtomicBool::new(false),
                stopping,
            },
            options,
        })
    }

    /// Stops the node without waiting for its thread. The first call decides the cause.
    pub(crate) fn stop(&self, exit_result: Result<()>) {
        self.mailbox.close(exit_result);
        self.published.mark_stopped();
        self.tasks.stopping.cancel();
    }

    pub(crate) fn takes_no_commands(&self, reason: &str) -> Error {
        let address = &self.options.address;
        Error::unavailable(format!("the node at {address} takes no commands: {reason}"))
    }

    pub(crate) fn phase(&self) -> Phase {
        self.published.view().phase
    }

    /// Returns the identity, or an error that says what the node waits for.
    pub(crate) fn identity(&self) -> Result<&Identity> {
        match self.own.identity.get() {
            Some(identity) if !self.tasks.stopping.is_cancelled() => Ok(identity),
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
            Phase::Moved => {
                "has a new address or directory; confirm the move there if the original is gone"
            }
            Phase::Joining | Phase::Running => "waits for its first snapshot",
        };
        Error::unavailable(format!("the node at {} {reason}", self.options.address))
    }

    /// Fails if the node already has a cluster, or has stopped.
    pub(crate) fn check_is_empty(&self) -> Result<()> {
        match self.phase() {
            Phase::Empty if self.own.identity.get().is_none() => Ok(()),
            Phase::Stopped => Err(self.mailbox.stopped_error()),
            _ => Err(already_in_cluster(&self.options.address)),
        }
    }

    /// Returns the storage, unless the node has closed it.
    pub(crate) fn storage(&self) -> Result<RaftMachineStorage> {
        let storage = self.store.storage.lock().clone();
        storage.ok_or_else(|| self.mailbox.stopped_error())
    }

    /// Waits until a backup is ready, or the node stops. There is no deadline, because the time of
    /// its snapshot grows with the data, as that of the copy does.
    pub(crate) async fn wait_for_backup(&self, backup: &raft_rocks_node::Backup) -> Result<()> {
        while !backup.is_ready()? {
            let pause = tokio::time::sleep(self.options.tick);
            if self
                .tasks
                .stopping
                .run_until_cancelled(pause)
                .await
                .is_none()
            {
                return Err(self.mailbox.stopped_error());
            }
        }
        Ok(())
    }

    pub(crate) fn table(&self) -> Arc<MemberTable> {
        Arc::clone(self.address_book.lock().table())
    }

    pub(crate) fn is_provisional(&self) -> bool {
        self.succession.is_provisional(&self.options, &self.table())
    }

    pub(crate) fn leader_contact(&self) -> Option<Contact> {
        let id = self.published.leader()?;
        self.address_book.lock().contact(id)
    }

    /// Returns the error for a request that needs this node to lead.
    pub(crate) fn not_leading(&self) -> Error {
        let own_id = self.own.identity.get().map(|identity| identity.contact.id);
        match self.status().leader {
            Some(leader) if Some(leader.raft_id) != own_id => Error::not_leader(leader),
            _ => no_leader(),
        }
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
