//! The column families that only the state machine of a running node may change.
#![cfg_attr(
    any(feature = "fork-jopemachine", feature = "fork-rmqtt"),
    allow(dead_code, reason = "only `DurableNode` claims families")
)]

use std::collections::BTreeMap;

use parking_lot::RwLock;

use crate::error::{Error, Result};
use crate::rocks::records::application::ApplicationChange;

/// The group of the running node that owns each family, by the family's name.
#[derive(Default)]
pub(crate) struct FamilyOwners(RwLock<BTreeMap<String, u64>>);

impl FamilyOwners {
    /// Makes `group` the owner of these families. Fails without a change if any of them already has
    /// an owner.
    pub(crate) fn claim(&self, group: u64, names: &[String]) -> Result<()> {
        let mut owners = self.0.write();
        for name in names {
            if let Some(owner) = owners.get(name) {
                let reason = format!(
                    "its column family {name:?} belongs to another running node, of group {owner}; \
                     give each group its own families"
                );
                return Err(Error::invalid("machine", reason));
            }
        }

        owners.extend(names.iter().map(|name| (name.clone(), group)));
        Ok(())
    }

    /// Frees these families for other writers, because their node has stopped.
    pub(crate) fn release(&self, names: &[String]) {
        self.0.write().retain(|name, _| !names.contains(name));
    }

    /// Refuses a change of a family that belongs to another group than `writer`.
    ///
    /// `writer` is the group whose state machine makes the changes, or `None` for any other caller.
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
                    "{family:?} belongs to the running RowMachine of group {owner}; propose a \
                     command to that group, or keep local data in another column family"
                );
                return Err(Error::invalid("family", reason));
            }
        }
        Ok(())
    }
}
