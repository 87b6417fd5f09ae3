//! The configuration changes in a log: their decoding, and their effect. Does no I/O.

use raft::eraftpb::{
    self, ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType,
};
use raft::storage::MemStorage;
use raft::{Config, RawNode};

#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::format::messages::RaftMessage;
use crate::format::record::ConfState;

/// Returns the configuration change in `entry`. A `ConfChange` is converted, and keeps its context.
///
/// # Errors
/// [`ErrorKind::InvalidInput`]: `entry` is a command, or cannot be decoded.
pub fn decode_conf_change(entry: &Entry) -> Result<ConfChangeV2> {
    match entry.get_entry_type() {
        EntryType::EntryConfChangeV2 => decode(entry),
        EntryType::EntryConfChange => decode(entry).map(into_v2),
        EntryType::EntryNormal => {
            let reason = format!("entry {} is a command; check its type first", entry.index);
            Err(Error::invalid("entry", reason))
        }
    }
}

fn decode<C: RaftMessage>(entry: &Entry) -> Result<C> {
    C::from_bytes(&entry.data).map_err(|error| {
        let reason = format!(
            "entry {} has no valid configuration change ({error}); propose changes with \
             propose_conf_change",
            entry.index
        );
        Error::invalid("entry", reason)
    })
}

fn into_v2(old: ConfChange) -> ConfChangeV2 {
    let mut single = ConfChangeSingle::default();
    single.change_type = old.change_type;
    single.node_id = old.node_id;

    let mut change = ConfChangeV2::default();
    change.changes.push(single);
    change.context = old.context;
    change
}

/// Returns the ids that the change in `entry` adds. An undecodable change adds none.
pub(crate) fn added_ids(entry: &Entry) -> impl Iterator<Item = u64> + use<> {
    let change = decode_conf_change(entry).unwrap_or_default();
    let additions = change.changes.into_iter().filter(|single| {
        single.get_change_type() != ConfChangeType::RemoveNode && single.node_id != raft::INVALID_ID
    });
    additions.map(|single| single.node_id)
}

/// Returns whether raft-rs would end with other members after the changes in `entries`. It skips
/// a change that is undecodable or invalid.
pub(crate) fn alter_members(members: &ConfState, entries: &[Entry]) -> bool {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    #[cfg(not(feature = "fork-jopemachine"))]
    let logger = &logger;
    #[cfg(feature = "fork-jopemachine")]
    let logger = std::sync::Arc::new(raft::logger::Slogger { slog: logger });

    // The rules of a change are those of raft-rs, which offers them only through a node.
    let storage = MemStorage::new();
    storage
        .wl()
        .set_conf_state(eraftpb::ConfState::from(members));
    let Ok(mut node) = RawNode::new(&Config::new(1), storage, logger) else {
        return false;
    };

    for change in entries.iter().flat_map(decode_conf_change) {
        let _ = node.apply_conf_change(&change);
    }
    let result = node.raft.prs().conf().to_conf_state();
    !members.has_same_members(&(&result).into())
}
