//! The claim of a `RowMachine`'s rows, and the checks of a start whose machine has other families
//! than at its previous start.
//!
//! A running node holds its families through [`OwnedFamilies`]. A stopped node holds them through
//! its stored [`Identity`], until its group is destroyed. The checks run while the starting node
//! holds the families, so no other start or write can change their results.

use raft_rocks::{OwnedFamilies, RaftMachineStorage};

use crate::error::{Error, Result};
use crate::machine::StateMachine;
use crate::membership::identity::{IDENTITY_RECORD, Identity};
use crate::mode::Mode;

/// The part of its families that a `RowMachine` owns. A group keeps that of its first start.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum RowLayout {
    WholeFamilies,
    /// The keys with the prefix of its group.
    Prefix,
}

impl RowLayout {
    pub(crate) fn of_first_start(mode: Mode) -> Self {
        match mode {
            Mode::Lone => RowLayout::WholeFamilies,
            Mode::Hosted => RowLayout::Prefix,
        }
    }

    /// Returns the layout of a group that has run before. Refuses a machine that would not find its
    /// rows, and rows that a host could not delete with their group.
    pub(crate) fn of_later_start(
        mode: Mode,
        identity: &Identity,
        machine: &impl StateMachine,
    ) -> Result<Self> {
        let is_row_machine = machine.row_families().is_some();
        let reason = match (identity.has_prefix(), is_row_machine) {
            (true, true) => return Ok(RowLayout::Prefix),
            (true, false) => "the group has the rows of a host's RowMachine; start it with one",
            (false, true) if mode == Mode::Hosted => {
                "the group has not begun as a RowMachine of a host, so its keys have no prefix; run \
                 it as a DurableNode, and let a host on another store join it"
            }
            (false, _) => return Ok(RowLayout::WholeFamilies),
        };
        Err(Error::invalid("machine", reason))
    }

    pub(crate) fn claim(
        self,
        storage: &RaftMachineStorage,
        names: &[&str],
    ) -> Result<OwnedFamilies> {
        Ok(match self {
            RowLayout::WholeFamilies => storage.claim_families(names)?,
            RowLayout::Prefix => storage.claim_prefix(names)?,
        })
    }
}

/// Notes the families in `identity`. Refuses to leave out a former family that still has rows, or
/// to add one of another group, because a restore would then lose rows.
pub(crate) fn record_families(
    storage: &RaftMachineStorage,
    families: &OwnedFamilies,
    identity: &mut Identity,
) -> Result<()> {
    check_covers(storage, families, identity)?;
    check_stopped_owners(storage, families, identity)?;

    identity.set_families(families);
    Ok(())
}

/// Refuses an upgrade that adds a family with rows. No command has written them, so the other
/// members may have different ones.
pub(crate) fn check_upgrade(
    storage: &RaftMachineStorage,
    families: &OwnedFamilies,
    identity: &Identity,
) -> Result<()> {
    // The first `RowMachine` of a node takes over the rows of the previous machine.
    if identity.row_families.is_empty() {
        return Ok(());
    }

    // Check the owners first. The error below advises the deletion of the rows, which would be
    // wrong for those of another group.
    check_stopped_owners(storage, families, identity)?;

    let group = storage.group_id();
    for name in added_families(families, identity) {
        if has_rows(storage, name)? {
            let reason = format!(
                "its new column family {name:?} has local rows of the application, which group \
                 {group} has not replicated; choose another family, or delete the rows with \
                 Batch::delete_range before the start"
            );
            return Err(Error::invalid("machine", reason));
        }
    }
    Ok(())
}

/// Refuses a newly added family if the stored identity of another group names it. This node's own
/// stored identity cannot match, because it lacks the added families.
fn check_stopped_owners(
    storage: &RaftMachineStorage,
    families: &OwnedFamilies,
    identity: &Identity,
) -> Result<()> {
    // An ordinary restart must not depend on the records of other groups, which may be corrupt.
    // A shared family has no sole owner: the store shares only a family without rows, and then
    // refuses that owner's start.
    let added = added_families(families, identity);
    if added.is_empty() || families.is_shared() {
        return Ok(());
    }

    let store = storage.store();
    for group in store.groups()? {
        let Some(record) = store.group_metadata(group, IDENTITY_RECORD)? else {
            continue;
        };

        let owned = Identity::from_record(&record).row_families;
        if let Some(name) = added.iter().find(|name| owned.contains(name)) {
            let reason = format!(
                "its column family {name:?} belongs to group {group}; give each group its own \
                 families, or call RaftStore::destroy_group if that group is obsolete"
            );
            return Err(Error::invalid("machine", reason));
        }
    }
    Ok(())
}

/// Returns the families that the machine did not have at its previous start.
fn added_families<'a>(families: &'a OwnedFamilies, identity: &Identity) -> Vec<&'a String> {
    let is_added = |name: &&String| !identity.row_families.contains(name);
    families.names().iter().filter(is_added).collect()
}

/// Fails if the machine has given up a column family that still has rows. `identity` is that of
/// its last start.
///
/// The snapshots of this node would lack those rows, and so would each member that restores
/// such a snapshot.
fn check_covers(
    storage: &RaftMachineStorage,
    families: &OwnedFamilies,
    identity: &Identity,
) -> Result<()> {
    for name in identity.families() {
        if !families.names().contains(name) && has_rows(storage, name)? {
            let reason = format!(
                "it no longer names the column family {name:?}, which has rows; run the version \
                 that names it, and delete the rows with a command if they are obsolete"
            );
            return Err(Error::invalid("machine", reason));
        }
    }
    Ok(())
}

pub(crate) fn has_rows(storage: &RaftMachineStorage, family: &str) -> Result<bool> {
    let reader = storage.reader();
    let first_row = reader.scan(family, ..)?.next().transpose()?;
    Ok(first_row.is_some())
}
