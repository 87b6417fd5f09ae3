//! The message and the exit code for a backup that lacks the data of some groups.

use crate::exit::Exit;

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
         they need a copy of their database. A backup of a running node by `fetch-backup` or \
         DurableNode::begin_backup has all data."
    );
    Exit::Incomplete
}
