//! The column families that only one group may change.

use std::collections::BTreeMap;

use parking_lot::RwLock;

use super::changes::ApplicationChange;
use crate::error::{Error, Result};

/// The group that owns each claimed family, by the family's name.
#[derive(Default)]
pub(crate) struct FamilyOwners(RwLock<BTreeMap<String, u64>>);

impl FamilyOwners {
    /// Makes `group` the owner of these families. Fails without a change if any of them already has
    /// an owner, or if the group has another claim, whose writes [`check`](Self::check) could not
    /// distinguish.
    pub(crate) fn claim(&self, group: u64, names: &[String]) -> Result<()> {
        let mut owners = self.0.write();
        for name in names {
            if let Some(owner) = owners.get(name) {
                let reason = format!(
                    "the column family {name:?} is claimed by group {owner}; give each group its \
                     own families"
                );
                return Err(Error::invalid("families", reason));
            }
        }

        if owners.values().any(|owner| *owner == group) {
            let reason = format!(
                "group {group} has claimed other column families; drop that claim, and name all \
                 families in one call"
            );
            return Err(Error::invalid("families", reason));
        }

        owners.extend(names.iter().map(|name| (name.clone(), group)));
        Ok(())
    }

    /// Frees these families for other writers.
    pub(crate) fn release(&self, names: &[String]) {
        self.0.write().retain(|name, _| !names.contains(name));
    }

    /// Refuses a change of a family that belongs to another group than `writer`.
    ///
    /// `writer` is the group whose claim makes the changes, or `None` for any other caller.
    /// A family without an owner accepts all writers.
    pub(crate) fn check(&self, writer: Option<u64>, changes: &[ApplicationChange]) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }

        let owners = self.0.read();
        for ApplicationChange { family, .. } in changes {
            if let Some(&owner) = owners.get(family)
                && writer != Some(owner)
            {
                let reason = format!(
                    "{family:?} is claimed by group {owner}; propose a command to that group, or \
                     keep local data in another column family"
                );
                return Err(Error::invalid("family", reason));
            }
        }
        Ok(())
    }
}
