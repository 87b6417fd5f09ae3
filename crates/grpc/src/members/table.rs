//! The table of members, which is the membership data of the `DurableNode`.
//!
//! A member has two names. People and certificates use its *number*, which an empty store takes
//! over when it replaces a lost one. Raft uses its *id*, which belongs to one store. A number is
//! *retired* once its member has been removed without a replacement. The table has a *replica* for
//! each id.
//!
//! Invariants:
//! 1. No Raft id is assigned twice, so a store that has lost its votes never votes again.
//! 2. A replica stays until its id has left the configuration, also a joint one. The cluster may
//!    need the member's vote until then.
//! 3. Apart from removed replicas, a number has at most two replicas: a member, and its
//!    replacement.
//! 4. A retired number gets no further replica until a member has readmitted it. Its certificate
//!    cannot be revoked, so no claim of a joiner is enough.

use std::collections::BTreeSet;

use prost::Message as _;

use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::edit::Kind as EditKind;
use crate::generated::peer::{Contact, DesiredRole, Join, MemberTable, Replica};

/// The number in a join or an invitation that leaves the choice to its receiver.
pub(crate) const ANY_NUMBER: u64 = 0;

const METADATA_BYTES_MAX: usize = 1 << 10;

/// The members whose state the leader is sure of. The others may only be restarting.
#[derive(Default)]
pub(crate) struct Liveness {
    /// The leader, and the ids that have responded within an election timeout.
    pub live: BTreeSet<u64>,
    /// The ids that may become voters.
    pub caught_up: BTreeSet<u64>,
    /// The ids that have been silent for so long that they may be replaced.
    pub dead: BTreeSet<u64>,
}

impl Liveness {
    /// Returns whether the store of `replica` may be replaced by one that runs at `new_address`.
    /// Two stores cannot share an address, so the leader need not wait for the old one's silence
    /// then.
    pub(crate) fn is_gone(&self, replica: &Replica, new_address: &str) -> bool {
        replica.address == new_address || self.dead.contains(&replica.id)
    }
}

impl Replica {
    pub(crate) fn contact(&self) -> Contact {
        Contact {
            id: self.id,
            number: self.number,
            address: self.address.clone(),
            address_version: self.address_version,
        }
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.desired_role() == DesiredRole::Removed
    }
}

impl MemberTable {
    pub(crate) fn from_bytes(bytes: &[u8]) -> Result<MemberTable> {
        MemberTable::decode(bytes)
            .map_err(|error| Error::failed(format!("cannot decode the table of members: {error}")))
    }

    pub(crate) fn replica(&self, id: u64) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// Returns the replicas that are not removed.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| !replica.is_removed())
    }

    /// Returns the replica of the member with this number, and then that of its replacement, if
    /// any.
    pub(crate) fn with_number(&self, number: u64) -> impl Iterator<Item = &Replica> {
        self.members()
            .filter(move |replica| replica.number == number)
    }

    /// Returns the member with this number, or fails if there is none. During a replacement, it
    /// returns the older of the two replicas.
    pub(crate) fn member(&self, number: u64) -> Result<&Replica> {
        let member = self.with_number(number).next();
        member
            .ok_or_else(|| Error::invalid(format!("node {number} is no member; check the status")))
    }

    /// Returns the replica that the join of this store at this address has added.
    pub(crate) fn joined(&self, store_id: &[u8], address: &str) -> Option<&Replica> {
        self.members()
            .find(|replica| replica.store_id == store_id && replica.address == address)
    }

    pub(crate) fn check_not_retired(&self, number: u64) -> Result<()> {
        if self.retired_numbers.contains(&number) {
            return Err(Error::removed(number));
        }
        Ok(())
    }

    /// Returns the table after an edit that `sender` has requested. Fails if the edit names a
    /// number without a member, or if a join or metadata is refused. `voters` are the Raft ids of
    /// the current voters.
    pub(crate) fn edited(
        &self,
        edit: EditKind,
        sender: &Contact,
        voters: &[u64],
        liveness: &Liveness,
    ) -> Result<MemberTable> {
        let mut table = self.clone();
        match edit {
            EditKind::Join(join) => table.join(sender, join, voters, liveness)?,
            EditKind::Promote(number) => {
                self.member(number)?;
                for replica in self.with_number(number) {
                    table.set_desired_role(replica.id, DesiredRole::Voter);
                }
            }

            // A retry of a completed removal succeeds.
            EditKind::Remove(number) if self.retired_numbers.contains(&number) => {}
            EditKind::Remove(number) if self.readmitted_numbers.contains(&number) => {
                table.readmitted_numbers.retain(|other| *other != number);
                table.retired_numbers.push(number);
            }
            EditKind::Remove(number) => {
                self.member(number)?;
                for replica in self.with_number(number) {
                    table.remove(replica.id);
                }
            }

            EditKind::Readmit(number) if self.retired_numbers.contains(&number) => {
                table.retired_numbers.retain(|other| *other != number);
                table.readmitted_numbers.push(number);
            }
            EditKind::Readmit(_) => {}

            EditKind::Leave(_) => table.remove(sender.id),
            EditKind::Publish(metadata) => table.publish(sender, metadata)?,
        }

        Ok(table)
    }

    /// Stores the sender's address and metadata, unless the table has a newer address of it.
    fn publish(&mut self, sender: &Contact, metadata: Vec<u8>) -> Result<()> {
        check_metadata(&metadata)?;

        if let Some(replica) = self.replica_mut(sender.id)
            && replica.address_version <= sender.address_version
        {
            replica.address.clone_from(&sender.address);
            replica.address_version = sender.address_version;
            replica.metadata = metadata;
        }
        Ok(())
    }

    /// Marks a replica as removed, and retires its number unless another store has it.
    pub(crate) fn remove(&mut self, id: u64) {
        let Some(number) = self
            .members()
            .find(|replica| replica.id == id)
            .map(|replica| replica.number)
        else {
            return;
        };

        self.set_desired_role(id, DesiredRole::Removed);
        if self.with_number(number).next().is_none() {
            self.retired_numbers.push(number);
        }
    }

    /// Adds a replica under the next unused Raft id, and returns the new member's contact.
    pub(crate) fn push(
        &mut self,
        number: u64,
        address: &str,
        join: Join,
        desired_role: DesiredRole,
    ) -> Contact {
        let replica = Replica {
            // A new table has the `next_id` 0, which is no valid Raft id.
            id: self.next_id.max(1),
            number,
            address: address.to_owned(),
            address_version: 0,
            store_id: join.store_id,
            desired_role: desired_role.into(),
            metadata: join.metadata,
        };
        let contact = replica.contact();

        self.next_id = replica.id + 1;
        self.replicas.push(replica);
        contact
    }

    /// Adds the joiner as a new member, or as the replacement of the member with its number. A
    /// retried join changes nothing.
    fn join(
        &mut self,
        joiner: &Contact,
        join: Join,
        voters: &[u64],
        liveness: &Liveness,
    ) -> Result<()> {
        check_metadata(&join.metadata)?;
        let number = self.number_for(joiner, &join);
        self.check_address_is_free(&joiner.address, number)?;

        if self.retired_numbers.contains(&number) {
            let text = format!(
                "node {number} was removed from the cluster; to let it return, call add on a \
                 member with the address {}",
                joiner.address
            );
            return Err(Error::new(ErrorKind::Removed, text));
        }

        // Only empty stores join, and a voter's store is not empty. A joiner with the store id of a
        // voter is therefore an old copy of that store, which lacks its votes.
        if let Some(replica) = self
            .with_number(number)
            .find(|replica| replica.store_id == join.store_id)
            && voters.contains(&replica.id)
        {
            return Err(Error::invalid(format!(
                "the store is a copy from before node {number} joined; move the directory aside \
                 and start again"
            )));
        }
        if self.joined(&join.store_id, &joiner.address).is_some() {
            return Ok(());
        }

        let predecessor = self.with_number(number).next().cloned();
        let desired_role = match predecessor {
            Some(member) => {
                // An operator who invites a second node under a running member's number has
                // mistyped it.
                let is_mistake = join.is_invited
                    && member.address != joiner.address
                    && liveness.live.contains(&member.id);
                if is_mistake {
                    return Err(Error::invalid(format!(
                        "node {number} runs at {}; choose an unused number",
                        member.address
                    )));
                }

                self.remove_earlier_replacement(number, &joiner.address, liveness)?;
                member.desired_role()
            }
            None if self.needs_invitation && !join.is_invited => {
                return Err(Error::invalid(
                    "a seed was removed from its cluster, and has formed another one; correct the \
                     seeds, or let that cluster invite this node",
                ));
            }
            None if join.stays_learner => DesiredRole::Learner,
            None => DesiredRole::Voter,
        };

        self.readmitted_numbers.retain(|other| *other != number);
        self.push(number, &joiner.address, join, desired_role);
        Ok(())
    }

    /// Returns the joiner's own number, that of its earlier join, or the lowest unused one.
    fn number_for(&self, joiner: &Contact, join: &Join) -> u64 {
        if joiner.number != ANY_NUMBER {
            return joiner.number;
        }
        if let Some(replica) = self
            .members()
            .find(|replica| replica.store_id == join.store_id)
        {
            return replica.number;
        }

        let mut used = BTreeSet::from_iter(self.replicas.iter().map(|replica| replica.number));
        used.extend(&self.retired_numbers);
        used.extend(&self.readmitted_numbers);

        let mut number = 1;
        while used.contains(&number) {
            number += 1;
        }
        number
    }

    /// Fails if a member with another number than `number` has this address.
    fn check_address_is_free(&self, address: &str, number: u64) -> Result<()> {
        match self
            .members()
            .find(|replica| replica.address == address && replica.number != number)
        {
            None => Ok(()),
            Some(member) => Err(Error::invalid(format!(
                "{address} is the address of node {0}; start with the number {0} to replace that \
                 node, or remove it first",
                member.number
            ))),
        }
    }

    /// Removes an earlier replacement of a member, because a number can have only one. Fails unless
    /// that store is [gone](Liveness::is_gone).
    fn remove_earlier_replacement(
        &mut self,
        number: u64,
        new_address: &str,
        liveness: &Liveness,
    ) -> Result<()> {
        let Some(replacement) = self.replacement_of(number) else {
            return Ok(());
        };
        if !liveness.is_gone(replacement, new_address) {
            return Err(Error::unavailable(format!(
                "another store at {} is replacing node {number}, and has not been silent for long",
                replacement.address
            )));
        }

        self.remove(replacement.id);
        Ok(())
    }

    /// Returns the newer of two stores with this number.
    fn replacement_of(&self, number: u64) -> Option<&Replica> {
        self.with_number(number).nth(1)
    }

    fn set_desired_role(&mut self, id: u64, desired_role: DesiredRole) {
        if let Some(replica) = self.replica_mut(id) {
            replica.set_desired_role(desired_role);
        }
    }

    fn replica_mut(&mut self, id: u64) -> Option<&mut Replica> {
        self.replicas.iter_mut().find(|replica| replica.id == id)
    }
}

pub(crate) fn check_metadata(metadata: &[u8]) -> Result<()> {
    if metadata.len() > METADATA_BYTES_MAX {
        return Err(Error::invalid(format!(
            "the metadata has {} bytes; pass at most {METADATA_BYTES_MAX}",
            metadata.len()
        )));
    }
    Ok(())
}
