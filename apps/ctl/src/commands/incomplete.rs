//! The message and the exit code for a backup that lacks the data of some groups.

use anyhow::Result;
use raft_rocks::tools::{DataPlace, View};
use raft_rocks_node::tools as node_records;

use crate::exit::Exit;
use crate::scan::is_of_openraft;

/// Returns the groups whose data a backup or a restored store lacks.
pub fn groups(view: &View) -> Result<Vec<u64>> {
    // Earlier releases have left the place of the data only in the records of their drivers.
    let unrecorded_place = |group| {
        let is_durable = node_records::has_machine_in_memory(view, group) == Some(false);
        if is_durable && !node_records::has_machine_in_store(view, group) {
            return Some(DataPlace::External);
        }

        is_of_openraft(view, group).then_some(DataPlace::OtherLibrary)
    };
    Ok(view.incomplete_groups(unrecorded_place)?)
}

/// Names the groups whose data a backup lacks, if there are any, and returns the exit code.
pub fn report(incomplete_groups: &[u64]) -> Exit {
    if incomplete_groups.is_empty() {
        return Exit::Sound;
    }

    for group in incomplete_groups {
        eprintln!("group {group}: its data is in another database, and not in the backup");
    }
    eprintln!(
        "The backup is incomplete: no snapshot covers the compacted entries of these groups, so \
         they need a copy of their database. A backup of a running DurableNode by `fetch-backup` or \
         begin_backup has all data; with openraft, keep a snapshot of the state machine."
    );
    Exit::Incomplete
}
