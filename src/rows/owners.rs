//! The column families that only one group may change, and those that groups share.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::RwLock;

use super::changes::ApplicationChange;
use crate::error::{Error, Result};

/// The part of its families that a group claims.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum ClaimedPart {
    Whole,
    /// The keys with the group's [prefix](super::prefix).
    Prefix,
}

/// The claims of the groups.
#[derive(Default)]
pub(crate) struct FamilyOwners(RwLock<Owners>);

/// Invariants:
/// 1. A family has a sole owner, is shared, or neither.
/// 2. A shared family stays so until the store is closed.
/// 3. A group has at most one claim, because its writes do not name one.
#[derive(Default)]
struct Owners {
    sole_owners: BTreeMap<String, u64>,
    shared: BTreeSet<String>,
    /// The families of each claim, by its group.
    claims: BTreeMap<u64, Vec<String>>,
}

impl FamilyOwners {
    /// Lets `group` claim a part of these families, and returns those that are not shared. The
    /// group is now their sole owner. For a prefix, that lasts until the caller has found them
    /// empty, and [shares](Self::share) them.
    ///
    /// Fails without a change if the claim would violate an invariant of the owners.
    pub(crate) fn claim(
        &self,
        group: u64,
        names: &[String],
        part: ClaimedPart,
    ) -> Result<Vec<String>> {
        let mut owners = self.0.write();
        for name in names {
            owners.check_claimable(name, part)?;
        }
        if owners.claims.contains_key(&group) {
            let reason = format!(
                "group {group} has claimed column families already; drop that claim, and name all \
                 families in one call"
            );
            return Err(Error::invalid("families", reason));
        }

        let mut unshared = names.to_vec();
        unshared.retain(|name| !owners.shared.contains(name));
        for name in &unshared {
            owners.sole_owners.insert(name.clone(), group);
        }
        owners.claims.insert(group, names.to_vec());
        Ok(unshared)
    }

    /// Notes that all keys of these families have prefixes.
    pub(crate) fn share(&self, names: Vec<String>) {
        let mut owners = self.0.write();
        for name in names {
            owners.sole_owners.remove(&name);
            owners.shared.insert(name);
        }
    }

    pub(crate) fn is_shared(&self, family: &str) -> bool {
        self.0.read().shared.contains(family)
    }

    pub(crate) fn shared_families(&self) -> Vec<String> {
        self.0.read().shared.iter().cloned().collect()
    }

    /// Ends the claim of a group.
    pub(crate) fn release(&self, group: u64) {
        let mut owners = self.0.write();
        for name in owners.claims.remove(&group).unwrap_or_default() {
            owners.sole_owners.remove(&name);
        }
    }

    /// Refuses a change of a claimed or shared family, unless the claim of `writer` covers it.
    ///
    /// `writer` is the group whose claim makes the changes, or `None` for any other caller.
    pub(crate) fn check(&self, writer: Option<u64>, changes: &[ApplicationChange]) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }

        let owners = self.0.read();
        let claimed = writer.and_then(|group| owners.claims.get(&group));
        for ApplicationChange { family, .. } in changes {
            if !claimed.is_some_and(|names| names.contains(family)) {
                owners.check_unowned(family)?;
            }
        }
        Ok(())
    }
}

impl Owners {
    fn check_claimable(&self, name: &str, part: ClaimedPart) -> Result<()> {
        let reason = if let Some(owner) = self.sole_owners.get(name) {
            format!(
                "the column family {name:?} is claimed by group {owner}; give each group its own \
                 families"
            )
        } else if part == ClaimedPart::Whole && self.shared.contains(name) {
            format!(
                "the column family {name:?} is shared by groups, whose rows a whole claim could \
                 delete; claim a prefix as a Host does, or choose another family"
            )
        } else {
            return Ok(());
        };
        Err(Error::invalid("families", reason))
    }

    fn check_unowned(&self, family: &str) -> Result<()> {
        let owner = match self.sole_owners.get(family) {
            Some(group) => format!("is claimed by group {group}; propose a command to that group"),
            None if self.shared.contains(family) => {
                "is shared by groups; propose a command to one of them".to_owned()
            }
            None => return Ok(()),
        };

        let reason = format!("{family:?} {owner}, or keep local data in another column family");
        Err(Error::invalid("family", reason))
    }
}
