//! The rule for the members of a group.

use std::collections::BTreeSet;

use crate::error::{Error, Reason, Result};
use crate::format::record::ConfState;

/// The most ids that an error lists.
const PRINTED_IDS_MAX: usize = 100;

/// Refuses a configuration with which a node could not restart, or would never be elected
/// (`confchange::restore` of raft-rs 0.7).
pub(crate) fn check_members(conf: &ConfState) -> Result<()> {
    // In a joint configuration, an outgoing voter may also be a new voter or a next learner, but
    // not yet a learner.
    let outgoing = &conf.voters_outgoing;
    let fault = if conf.voters.is_empty() {
        "has no voter"
    } else if !are_distinct_ids(&[&conf.voters, &conf.learners, &conf.learners_next])
        || !are_distinct_ids(&[outgoing, &conf.learners])
    {
        "has the id 0, or an id twice"
    } else if !is_subset(&conf.learners_next, outgoing) {
        "has a next learner that is not an outgoing voter"
    } else if conf.auto_leave && outgoing.is_empty() {
        "has auto_leave but is not joint"
    } else {
        return Ok(());
    };

    let subject = match conf.ids().count() {
        0..=PRINTED_IDS_MAX => format!("{conf:?}"),
        count => format!("a configuration with {count} ids"),
    };
    Err(Error(Reason::InvalidArgument {
        field: "conf_state",
        reason: format!(
            "{subject} {fault}; pass the initial members, or the last result of apply_conf_change"
        ),
    }))
}

fn is_subset(ids: &[u64], all_ids: &[u64]) -> bool {
    BTreeSet::from_iter(ids).is_subset(&BTreeSet::from_iter(all_ids))
}

/// Returns whether each id occurs only once in all `lists` together, and no id is 0.
fn are_distinct_ids(lists: &[&Vec<u64>]) -> bool {
    let mut seen_ids = BTreeSet::new();
    let mut ids = lists.iter().copied().flatten();
    ids.all(|&id| id != raft::INVALID_ID && seen_ids.insert(id))
}
