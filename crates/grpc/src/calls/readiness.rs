//! The check whether a node is ready for clients.

use std::time::SystemTime;

use super::attempt::Call;
use super::probe::probe_member;
use super::rivals::find_rival;
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::DesiredRole;
use crate::members::plan::is_joint;
use crate::shared::Shared;
use crate::shared::view::View;
use crate::status::Phase;

/// Fails with the reason if the node is not ready. Makes one attempt, which takes at most an
/// election timeout, because a probe needs the reason soon.
pub(crate) async fn check_ready(call: &Call) -> Result<()> {
    let shared = &call.shared;
    check_state(shared)?;

    let call = call.within(shared.options.election_timeout());
    match call.read_once().await {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::Stopped => return Err(error),
        Err(error) => return Err(not_ready(shared, &format!("a read has failed: {error}"))),
    }

    // If every node became unready with the cluster's disks, a load balancer would end the reads.
    if shared.published.view().is_disk_full() && may_leader_take_writes(&call).await {
        let reason = "its disk is full; free space or enlarge the disk";
        return Err(not_ready(shared, reason));
    }

    // Seeds that do not answer in time are no reason to keep clients away.
    if let Ok(Some(reason)) = call.wait("the seeds", find_rival(shared)).await {
        return Err(not_ready(shared, &reason));
    }

    // The first check may have seen an outdated configuration. This one follows the read.
    check_state(shared)
}

/// Returns true unless the leader says that it takes no writes.
async fn may_leader_take_writes(call: &Call) -> bool {
    let shared = &call.shared;
    let Some(leader) = shared.leader_contact() else {
        return true;
    };
    if leader.address == shared.options.address {
        return shared.published.view().takes_writes();
    }

    match call.wait("the leader", probe_member(shared, &leader)).await {
        Ok(Ok(response)) => response.takes_writes,
        _ => true,
    }
}

/// Checks everything that needs no message.
fn check_state(shared: &Shared) -> Result<()> {
    let view = shared.published.view().clone();
    if view.phase != Phase::Running {
        return Err(shared.not_running());
    }

    let own_id = shared.identity()?.contact.id;
    let certificate_expiry = shared.status().certificate_expiry;

    let reason = if view.is_corrupt {
        "its store is corrupt; the log has the details".to_owned()
    } else if let Some(reason) = shared.hang_reason() {
        reason
    } else if certificate_expiry.is_some_and(|expiry| expiry < SystemTime::now()) {
        "its certificate has expired; renew it".to_owned()
    } else if let Some(reason) = unsettled_role(&view, own_id) {
        reason.to_owned()
    } else if has_former_metadata(shared, &view, own_id) {
        "it has not published its metadata yet".to_owned()
    } else {
        return Ok(());
    };
    Err(not_ready(shared, &reason))
}

/// Returns whether the members still see the metadata of an earlier start, such as the version of
/// another build. A later call of `set_metadata` must not make a node unready, so it ends the
/// check.
fn has_former_metadata(shared: &Shared, view: &View, id: u64) -> bool {
    let initial = &shared.options.metadata;
    let is_published = view
        .table
        .replica(id)
        .is_some_and(|replica| replica.metadata == *initial);
    !is_published && *shared.own.metadata.lock() == *initial
}

/// Returns the reason why the store with the Raft id `id` does not have its final role yet.
fn unsettled_role(view: &View, id: u64) -> Option<&'static str> {
    let Some(replica) = view.table.members().find(|replica| replica.id == id) else {
        return Some("it is no member anymore");
    };

    let mut stores = view.table.with_number(replica.number);
    if stores.any(|other| other.id < id) {
        return Some("it has not replaced its former store yet");
    }
    if is_joint(&view.configuration) {
        return Some("a change of the members is incomplete");
    }
    if replica.desired_role() == DesiredRole::Voter && !view.configuration.voters.contains(&id) {
        return Some("it is catching up, and does not vote yet");
    }
    None
}

fn not_ready(shared: &Shared, reason: &str) -> Error {
    let address = &shared.options.address;
    Error::unavailable(format!("the node at {address} is not ready: {reason}"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft_rocks::raft::eraftpb::ConfState;

    use super::*;
    use crate::generated::peer::{Join, MemberTable};

    /// The id 3 replaces the id 2, and passes through each step of that.
    #[test]
    fn role_of_a_replacement_settles_with_the_end_of_the_joint_configuration() {
        let mut table = MemberTable::default();
        for number in [1, 2, 2] {
            table.push(number, "", Join::default(), DesiredRole::Voter);
        }
        let reason = |table: &MemberTable, configuration: &ConfState, id| {
            let view = View {
                table: Arc::new(table.clone()),
                configuration: Arc::new(configuration.clone()),
                ..View::default()
            };
            unsettled_role(&view, id).unwrap_or("settled")
        };

        let learning = ConfState::from(([1, 2], [3]));
        assert!(reason(&table, &learning, 3).contains("former store"));
        assert_eq!(reason(&table, &learning, 2), "settled");

        // A snapshot can bring a table that is newer than its configuration.
        table.remove(2);
        assert!(reason(&table, &learning, 3).contains("does not vote"));
        assert!(reason(&table, &learning, 2).contains("no member"));

        let mut swapped = ConfState::from(([1, 3], []));
        assert_eq!(reason(&table, &swapped, 3), "settled");
        swapped.voters_outgoing = vec![1, 2];
        assert!(reason(&table, &swapped, 3).contains("incomplete"));
    }
}
