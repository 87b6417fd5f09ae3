//! The limits that hold only for the application's own writes.
//!
//! Every member has to store replicated data, so its refusal would stop the whole group. A write
//! with such data has only the limit of RocksDB, which the builder of a batch checks.

use super::part::Part;
use crate::error::{Error, Result};
use crate::format::limits::{KEY_BYTES_MAX, MEMBERS_MAX, WRITE_BYTES_MAX};
use crate::log::batch::request::{RareParts, Write};
use crate::rows::changes::RowChange;

/// Refuses a write of about `bytes` that exceeds a limit, unless it has replicated data.
///
/// One part exempts all others, because a command that changes several groups has its applied index
/// in only one of them.
#[inline]
pub(super) fn check(parts: &[Part<'_>], bytes: usize) -> Result<()> {
    let writes = parts.iter().filter_map(|part| match part {
        Part::Write(_, write) => Some(write),
        Part::Destroy { .. } => None,
    });
    if writes.clone().any(is_replicated) {
        return Ok(());
    }

    if bytes as u64 > WRITE_BYTES_MAX {
        let excess = format!("it has {bytes} bytes, the limit is {WRITE_BYTES_MAX}; split it");
        return Err(refusal("batch", &excess));
    }
    for rare_parts in writes.filter_map(|write| write.rare_parts.as_deref()) {
        check_keys(rare_parts)?;
        check_member_count(rare_parts)?;
    }
    Ok(())
}

/// Returns whether the caller has marked a write as replicated, or its parts show that it is.
#[inline]
fn is_replicated(write: &Write<'_>) -> bool {
    if write.is_marked_replicated || write.is_from_raft_ready {
        return true;
    }
    let Some(parts) = write.rare_parts.as_deref() else {
        return false;
    };

    let has_applied_index = parts.applied.is_some() || parts.conf_state.is_some();
    let has_snapshot = parts.create.is_some() || (parts.install.is_some() && !is_bootstrap(parts));

    // An unsynced write is for data that the node can rebuild from its log or its snapshot.
    has_applied_index || has_snapshot || parts.is_unsynced
}

fn is_bootstrap(parts: &RareParts<'_>) -> bool {
    parts.initialize.is_some() && parts.install.is_some()
}

/// Refuses the put of a long key. Its deletion is accepted, because such a key can be stored.
fn check_keys(parts: &RareParts<'_>) -> Result<()> {
    for row in &parts.application {
        if let RowChange::Put { key, .. } = &row.change {
            check_key("key", key)?;
        }
    }
    for (name, value) in &parts.metadata {
        if value.is_some() {
            check_key("name", name)?;
        }
    }
    Ok(())
}

fn check_key(field: &'static str, key: &[u8]) -> Result<()> {
    let len = key.len();
    if len as u64 > KEY_BYTES_MAX {
        let excess = format!("it has {len} bytes, the limit is {KEY_BYTES_MAX}; shorten it");
        return Err(refusal(field, &excess));
    }
    Ok(())
}

fn check_member_count(parts: &RareParts<'_>) -> Result<()> {
    let Some(members) = &parts.initialize else {
        return Ok(());
    };

    let count = members.voters.len() + members.learners.len();
    if is_bootstrap(parts) && count > MEMBERS_MAX {
        let excess = format!("it has {count} members, the limit is {MEMBERS_MAX}; pass fewer");
        return Err(refusal("conf_state", &excess));
    }
    Ok(())
}

#[cold]
fn refusal(field: &'static str, excess: &str) -> Error {
    let reason =
        format!("{excess}, or call Batch::replicated if it comes from a log or a snapshot");
    Error::invalid(field, reason)
}
