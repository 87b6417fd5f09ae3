//! The leader's next configuration change, as a function of the table and the members' progress.

use raft_rocks::raft::eraftpb::ConfChangeType::{self, AddLearnerNode, AddNode, RemoveNode};
use raft_rocks::raft::eraftpb::ConfState;

use super::table::Liveness;
use crate::generated::peer::{DesiredRole, MemberTable, Replica};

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
        for replica in &table.replicas {
            let is_member = contains(configuration, replica.id);
            if replica.is_removed() && is_member {
                steps.push((RemoveNode, replica.id));
            } else if !replica.is_removed() && !is_member {
                steps.push((AddLearnerNode, replica.id));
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
    let is_promotable = |replica: &Replica| {
        replica.desired_role() == DesiredRole::Voter
            && configuration.learners.contains(&replica.id)
            && liveness.caught_up.contains(&replica.id)
    };
    let removal_of = |replica: &Replica| {
        let mut table = table.clone();
        table.remove(replica.id);
        Change::to(table, configuration)
    };

    for replica in table.members() {
        // An older replica with the same number is the member that this replica is to replace.
        let predecessor = table
            .with_number(replica.number)
            .find(|other| other.id < replica.id);
        let mut change = match predecessor {
            None if is_promotable(replica) => Change::to(table.clone(), configuration),
            // Complete the replacement.
            Some(old)
                if liveness.is_gone(old, &replica.address)
                    && liveness.caught_up.contains(&replica.id) =>
            {
                removal_of(old)
            }
            // Abandon the replacement: the old member has returned, or its number was given to
            // another node by mistake.
            Some(old) if liveness.live.contains(&old.id) && liveness.dead.contains(&replica.id) => {
                removal_of(replica)
            }
            _ => continue,
        };

        if is_promotable(replica) {
            change.steps.push((AddNode, replica.id));
        }
        return Some(change);
    }

    pruning(table, configuration)
}

/// Returns the change that deletes each replica that is marked as removed and whose id has left the
/// configuration. Returns `None` if the table has no such replica.
fn pruning(table: &MemberTable, configuration: &ConfState) -> Option<Change> {
    let mut pruned = table.clone();
    pruned
        .replicas
        .retain(|replica| !replica.is_removed() || contains(configuration, replica.id));
    if pruned.replicas.len() == table.replicas.len() {
        return None;
    }
    Some(Change::to(pruned, configuration))
}

pub(crate) fn is_joint(configuration: &ConfState) -> bool {
    !configuration.voters_outgoing.is_empty()
}

/// Returns how many of the fit voters a majority could lose, in the weaker half of a joint
/// configuration. Returns `None` if they are no majority.
pub(crate) fn spare_voters(
    configuration: &ConfState,
    is_fit: impl Fn(u64) -> bool,
) -> Option<usize> {
    let spare_in = |voters: &[u64]| {
        let fit_voters = voters.iter().filter(|id| is_fit(**id)).count();
        fit_voters.checked_sub(voters.len() / 2 + 1)
    };

    let spare = spare_in(&configuration.voters)?;
    if !is_joint(configuration) {
        return Some(spare);
    }
    Some(spare.min(spare_in(&configuration.voters_outgoing)?))
}

/// Returns whether `id` is a voter or a learner of a configuration that is not joint.
pub(crate) fn contains(configuration: &ConfState, id: u64) -> bool {
    configuration.voters.contains(&id) || configuration.learners.contains(&id)
}
