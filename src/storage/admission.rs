//! The one way by which a node gets to run on a group, whatever drives it.

use std::fmt;
use std::sync::atomic::Ordering;

use super::RaftMachineStorage;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Provenance, Result};
use crate::format::record::Owner;
use crate::log::group_state::GroupState;
use crate::log::safeguards::{DataPlace, Declaration};
use crate::log::start_rule::{self, Members, StartingNode};

/// The right of one node to run on a group, from [`admit`](RaftMachineStorage::admit). While it
/// exists, the group admits no other node. Like a handle, it keeps its store open.
pub struct Admission {
    pub(super) storage: RaftMachineStorage,
    node: StartingNode,
}

/// # Drivers of nodes
impl RaftMachineStorage {
    /// Checks that `node` may run on this group, and writes nothing.
    ///
    /// [`start_node`](Self::start_node) makes this check itself. The call is for a driver that has
    /// to know the result before it changes anything, or that has no `RawNode`. The driver then
    /// calls [`Admission::record`] before its node votes.
    ///
    /// ```
    /// use raft_rocks::{RaftMachineStorage, StartingNode};
    ///
    /// # let dir = tempfile::tempdir()?;
    /// let storage = RaftMachineStorage::create(&dir, Default::default())?;
    /// storage.bootstrap(([1, 2, 3], []), b"")?;
    /// storage.admit(StartingNode::Id(1))?.record()?;
    ///
    /// assert!(storage.admit(StartingNode::Id(2)).is_err());
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the node could vote twice, as `start_node` describes, or
    /// another admission of the group exists. Otherwise as [`read_entries`](Self::read_entries).
    pub fn admit(&self, node: StartingNode) -> Result<Admission> {
        let state = self.group.log.state(GroupState::clone);
        self.admit_among(node, &self.members_of(&state)?)
    }

    /// Returns the relation of this store to the one in which the group last ran.
    pub fn provenance(&self) -> Provenance {
        let store = &self.store.inner.db.incarnation;
        store.provenance(self.owner())
    }

    /// Returns a handle whose [`start_node`](Self::start_node) and [`admit`](Self::admit) accept
    /// any id, also on the store of another member, on a copy and on a restored backup. Its clones
    /// do so too, and other handles do not.
    ///
    /// **The node can then vote twice in a term,** so use it for one start, at an operator's
    /// request. That start corrects the record if an earlier one has had the id of another member.
    #[must_use]
    pub fn with_unchecked_node_id(mut self) -> Self {
        self.checks_node_id = false;
        self
    }

    /// Returns the ids that are or can become members if a node starts from `state`.
    pub(super) fn members_of(&self, state: &GroupState) -> Result<Members> {
        let changes = self.group.log.read_changes(&state.unapplied_changes)?;
        Ok(Members::of(state, &changes))
    }

    pub(super) fn admit_among(&self, node: StartingNode, members: &Members) -> Result<Admission> {
        self.group.log.check_writable()?;
        if self.group.has_admission.swap(true, Ordering::AcqRel) {
            let reason = format!(
                "group {} has a running node; drop it first",
                self.group_id()
            );
            return Err(Error::invalid("storage", reason));
        }

        // After an error, the drop of this value frees the group. The override ends with this start.
        let storage = RaftMachineStorage {
            checks_node_id: true,
            ..self.clone()
        };
        let admission = Admission { storage, node };

        if self.checks_node_id || matches!(node, StartingNode::Restart { .. }) {
            let store = &self.store.inner.db.incarnation;
            start_rule::decide(node, self.owner(), members, store)?;
        }
        Ok(admission)
    }

    /// Returns the group's owner. A group without records has nothing to lose, so it is from here.
    fn owner(&self) -> Option<Owner> {
        let store = &self.store.inner.db.incarnation;
        self.group.log.state(|state| match state.creation_id {
            Some(_) => state.safeguards.owner,
            None => Some(store.owner(None)),
        })
    }
}

impl Admission {
    /// Records that the group belongs to this node, and runs in this directory. An id that cannot
    /// become a member may be mistyped, so it replaces the node of an original store only with the
    /// first write that names it.
    ///
    /// The call takes no sync, because that of the next vote covers it. It writes nothing if the
    /// record is unchanged, and a group without records gets it with its first write.
    ///
    /// # Errors
    /// [`ErrorKind::GroupDestroyed`], [`ErrorKind::Failed`]: as for
    /// [`Batch::write`](crate::Batch::write).
    pub fn record(&self) -> Result<()> {
        let storage = &self.storage;
        let state = storage.group.log.state(GroupState::clone);
        let recorded = state.safeguards.owner.and_then(Owner::id);
        let claim = match recorded.zip(self.id()) {
            Some((recorded, id))
                if recorded != id && storage.provenance() == Provenance::Original =>
            {
                self.claim_among(&storage.members_of(&state)?, &state)
            }
            _ => Declaration::Owner(self.as_owner()),
        };

        let mut declarations = vec![claim];
        if self.node == StartingNode::OtherLibrary {
            declarations.push(Declaration::Data(DataPlace::OtherLibrary));
        }
        storage.group.log.declare(declarations)
    }

    /// Returns the declaration of a node that may have a mistyped id. It becomes the owner only if
    /// it is that already, can be a member, or is the first node of an empty group.
    pub(super) fn claim_among(&self, members: &Members, state: &GroupState) -> Declaration {
        let node = self.as_owner();
        let is_owner = match state.safeguards.owner.and_then(Owner::id) {
            Some(recorded) => recorded == node.node,
            None => state.conf_state.voters.is_empty(),
        };

        if is_owner || members.may_include(node.node) {
            Declaration::Owner(node)
        } else {
            Declaration::Guest(node)
        }
    }

    pub(super) fn id(&self) -> Option<u64> {
        self.node.id()
    }

    fn as_owner(&self) -> Owner {
        self.storage.store.inner.db.incarnation.owner(self.id())
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let group = &self.storage.group;
        group.has_admission.store(false, Ordering::Release);
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admission")
            .field("group", &self.storage.group_id())
            .field("node", &self.node)
            .finish()
    }
}
