//! The leader's next configuration change, as a function of the table and the members' progress.

use raft_rocks::raft::eraftpb::ConfChangeType::{self, AddLearnerNode, AddNode, RemoveNode};
use raft_rocks::raft::eraftpb::ConfState;

use super::table::Liveness;
use crate::generated::peer::{DesiredRole, MemberRow, MemberTable};

/// One entry of the log: changes of the configuration, and the table that goes with them.
#[derive(Debug, PartialEq)]
pub(crate) struct Change {
    /// Empty if only the table changes.
    pub steps: Vec<(ConfChangeType, u64)>,
    pub table: MemberTable,
}

impl Change {
    /// Returns the change that stores `table`, adds its new members and removes its removed ones.
    pub(crate) fn to(table: MemberTable, configuration: &ConfState) -> Change {
        let mut steps = Vec::new();
        for row in &table.rows {
            let is_member = contains(configuration, row.id);
            if row.is_removed() && is_member {
                steps.push((RemoveNode, row.id));
            } else if !row.is_removed() && !is_member {
                steps.push((AddLearnerNode, row.id));
            }
        }
        Change { steps, table }
    }
}

/// Returns the change that the leader makes without a request: it promotes a learner, completes or
/// abandons a replacement, or prunes the table. `configuration` must not be joint.
pub(crate) fn next_change(
    table: &MemberTable,
    configuration: &ConfState,
    liveness: &Liveness,
) -> Option<Change> {
    let is_promotable = |row: &MemberRow| {
        row.desired_role() == DesiredRole::Voter
            && configuration.learners.contains(&row.id)
            && liveness.caught_up.contains(&row.id)
    };
    let removal_of = |row: &MemberRow| {
        let mut table = table.clone();
        table.remove(row.id);
        Change::to(table, configuration)
    };

    for row in table.members() {
        // An older row with the same number is the member that this row is to replace.
        let predecessor = table
            .with_number(row.number)
            .find(|other| other.id < row.id);
        let mut change = match predecessor {
            None if is_promotable(row) => Change::to(table.clone(), configuration),
            // Complete the replacement.
            Some(old)
                if liveness.is_gone(old, &row.address) && liveness.caught_up.contains(&row.id) =>
            {
                removal_of(old)
            }
            // Abandon the replacement: the old member has returned, or its number was given to
            // another node by mistake.
            Some(old) if liveness.live.contains(&old.id) && liveness.dead.contains(&row.id) => {
                removal_of(row)
            }
            _ => continue,
        };

        if is_promotable(row) {
            change.steps.push((AddNode, row.id));
        }
        return Some(change);
    }

    pruning(table, configuration)
}

/// Returns the change that deletes each row that is marked as removed and whose id has left the
/// configuration. Returns `None` if the table has no such row.
fn pruning(table: &MemberTable, configuration: &ConfState) -> Option<Change> {
    let mut pruned = table.clone();
    pruned
        .rows
        .retain(|row| !row.is_removed() || contains(configuration, row.id));
    if pruned.rows.len() == table.rows.len() {
        return None;
    }
    Some(Change::to(pruned, configuration))
}

pub(crate) fn is_joint(configuration: &ConfState) -> bool {
    !configuration.voters_outgoing.is_empty()
}

/// Returns whether `id` is a voter or a learner of a configuration that is not joint.
pub(crate) fn contains(configuration: &ConfState, id: u64) -> bool {
    configuration.voters.contains(&id) || configuration.learners.contains(&id)
}
