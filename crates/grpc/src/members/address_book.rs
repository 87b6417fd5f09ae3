//! The addresses that a node knows, and the senders that it accepts.
//!
//! A *contact* is a member's Raft id, number and address. The replicated [table](super::table) of
//! members has one for each member, and explains the difference between an id and a number.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::{Error, Result};
use crate::generated::peer::{Contact, MemberTable, Replica};

/// The table, and the contacts that are newer than it.
///
/// A node must respond to a leader whose join or move it has missed, and cannot wait for the table,
/// which only that leader can send.
///
/// Invariants:
/// 1. An id keeps its number, and only a higher `address_version` replaces its address.
/// 2. Each announced contact is newer than the table.
#[derive(Default)]
pub(crate) struct AddressBook {
    table: Arc<MemberTable>,
    /// The contacts that nodes have reported and that the table lacks so far, by Raft id.
    announced: BTreeMap<u64, Contact>,
}

impl AddressBook {
    /// The most announced contacts, which bounds the memory that a faulty peer can take.
    const ANNOUNCED_MAX: usize = 256;

    pub(crate) fn table(&self) -> &Arc<MemberTable> {
        &self.table
    }

    /// Replaces the table, and keeps only the announced contacts that are still newer.
    pub(crate) fn set_table(&mut self, table: Arc<MemberTable>) {
        self.table = table;
        for contact in std::mem::take(&mut self.announced).values() {
            self.learn(contact);
        }
    }

    pub(crate) fn contact(&self, id: u64) -> Option<Contact> {
        let announced = self.announced.get(&id).cloned();
        announced.or_else(|| self.table.replica(id).map(Replica::contact))
    }

    /// Returns the newest known contact of each Raft id.
    pub(crate) fn contacts(&self) -> Vec<Contact> {
        let mut contacts = self.announced.clone();
        for replica in &self.table.replicas {
            contacts
                .entry(replica.id)
                .or_insert_with(|| replica.contact());
        }
        Vec::from_iter(contacts.into_values())
    }

    /// Refuses a sender that is removed, has the id of another number, or has an outdated address.
    pub(crate) fn check(&self, sender: &Contact) -> Result<()> {
        let Contact { id, number, .. } = *sender;
        let Some(known) = self.contact(id) else {
            self.table.check_not_retired(number)?;

            // An assigned id without a replica was removed. A higher id has joined after this
            // node's table was written.
            if id < self.table.next_id {
                return Err(Error::removed(number));
            }
            return Ok(());
        };

        if known.number != number {
            return Err(Error::denied(format!(
                "node {number} uses the Raft id of node {}",
                known.number
            )));
        }
        if sender.address_version <= known.address_version && *sender != known {
            return Err(Error::denied(format!(
                "node {number} has moved to {}; stop its copy at {}, or start that with an empty \
                 directory to replace the node",
                known.address, sender.address
            )));
        }
        Ok(())
    }

    /// [Checks](Self::check) a sender, and uses its address from now on.
    pub(crate) fn accept(&mut self, sender: &Contact) -> Result<()> {
        if self.contact(sender.id).as_ref() == Some(sender) {
            return Ok(());
        }
        self.check(sender)?;
        self.announce(sender);
        Ok(())
    }

    /// Uses a contact that a current member has reported, as `learn` does. If its id is newer than
    /// the table, its number may be retired there, because the table lacks its readmission too.
    pub(crate) fn learn_from_member(&mut self, contact: &Contact) {
        if contact.id >= self.table.next_id && self.contact(contact.id).is_none() {
            self.announce(contact);
        } else {
            self.learn(contact);
        }
    }

    fn announce(&mut self, contact: &Contact) {
        // The leader assigns ids without gaps, so those of real members follow the table's closely.
        // The highest id is thus the most likely one to come from a faulty peer. If it was a real
        // member after all, its next message adds it again.
        if self.announced.len() >= Self::ANNOUNCED_MAX {
            self.announced.pop_last();
        }
        self.announced.insert(contact.id, contact.clone());
    }

    /// Uses a contact from now on, or ignores it if `check` refuses it.
    pub(crate) fn learn(&mut self, contact: &Contact) {
        let _ = self.accept(contact);
    }
}
