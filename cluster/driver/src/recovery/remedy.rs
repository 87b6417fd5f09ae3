//! Chooses the remedy for a corrupt store. The module does no I/O, so that the simulator can run it
//! too.

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::ConfState;

use crate::consensus::peer::RaftStatus;
use crate::model::ids::{GroupId, NodeId, RaftId, node_number, zone_of};
use crate::model::membership::contains;

/// The way in which corruption was found. Later variants are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Corruption {
    /// The scrub has confirmed corruption that stops no node.
    Latent,
    /// The store, a group or a state machine could not be opened.
    AtStart,
    /// A failed read has stopped a running node.
    WhileRunning,
    /// The data may be readable, but is wrong or outdated
    /// ([`Error::needs_new_store`](crate::Error::needs_new_store)).
    Unusable,
}

/// The remedies that have not helped against this corruption.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tried {
    /// Whether [`Remedy::Reread`] was tried.
    pub reread: bool,
    /// Whether [`Remedy::Repair`] was tried.
    pub repair: bool,
    /// Whether [`Remedy::Verify`] was tried.
    pub verify: bool,
}

/// The remedies that the options and the history of the disk still allow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Whether the store may be changed at all.
    pub is_enabled: bool,
    /// Repairs and verifications that are left for today.
    pub repairs_left: usize,
    /// Replacements that are left for today.
    pub replacements_left: usize,
}

/// The state of a member of the same cluster, read after it has served a linearizable read.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// The member's id.
    pub id: RaftId,
    /// Its configuration.
    pub conf_state: ConfState,
    /// The learners that the leader promotes by itself, perhaps just after this report.
    pub promoted: Vec<RaftId>,
    /// The [zones](crate::PeerOptions::commit_zones) that apply while this member leads.
    pub commit_zones: BTreeMap<NodeId, u64>,
    /// Whether its host neither suspects corruption in any group nor has a stalled or full disk.
    pub is_intact: bool,
}

impl Report {
    /// Returns the report of the node with this status. A leader does not count as intact while a
    /// change is pending, which may remove it or another intact voter.
    pub fn new(status: &RaftStatus, is_intact: bool) -> Self {
        let mut promoted = status.conf_state.get_learners().to_vec();
        promoted.retain(|id| status.membership.node(*id).is_some_and(|node| node.promote));
        Report {
            id: status.id.0,
            conf_state: status.conf_state.clone(),
            promoted,
            commit_zones: status.commit_zones.clone(),
            is_intact: is_intact && !status.has_pending_change && !status.storage_full,
        }
    }
}

/// A group of the corrupt store, and the reports of its members.
#[derive(Clone, Debug, PartialEq)]
pub struct GroupReports {
    /// The group.
    pub group: GroupId,
    /// The id of the corrupt node; `None` if the id or the other members are unknown, or there are
    /// none.
    pub id: Option<RaftId>,
    /// Whether the group has committed the removal of that id, or the application destroys the
    /// replica.
    pub has_ended: bool,
    /// The configuration of the corrupt node while it runs.
    pub conf_state: Option<ConfState>,
    /// The reports that were requested after the corrupt host began to report its own corruption.
    pub reports: Vec<Report>,
}

/// The input of [`remedy`].
///
/// Invariants of the result:
/// 1. [`Remedy::Replace`] needs a closed store, and in every group intact voters that are a
///    majority of each known configuration, also after the promotion of a learner. The corrupt node
///    is never one of them, under any of its ids. These voters also satisfy the commit zones of
///    every report: the join of the replacement needs a commit. Groups whose replicas have ended
///    are exempt, but one group must remain.
/// 2. A store that serves is closed under the same condition, so that its groups stay available.
///    The exception is the first repair for a node that has stopped: its group may need that node.
/// 3. A remedy that keeps the store precedes its replacement.
///
/// The caller ensures that a host reports its corruption before it requests reports, and until it
/// has acted on them. Two corrupt hosts then never count on each other.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The worst corruption.
    pub corruption: Corruption,
    /// Whether a node still runs on the store.
    pub is_serving: bool,
    /// The remedies so far.
    pub tried: Tried,
    /// The limits.
    pub limits: Limits,
    /// Every group of the store, started or not.
    pub groups: &'a [GroupReports],
}

/// The next step for a corrupt store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Serve with the corruption, and ask again later.
    KeepRunning(Obstacle),
    /// Stop all nodes and close the store; then ask again, with new reports.
    Close,
    /// Open the store again, from the disk instead of the page cache.
    Reread,
    /// Copy corrupt entries from other members, or delete corrupt data that is not needed.
    Repair,
    /// Read the whole store from the disk, and use it again if it is intact.
    Verify,
    /// Set the store aside, and join every group again under a new id.
    Replace,
    /// Leave the closed store as it is.
    Refuse(Obstacle),
}

/// The reason why a corrupt store is not replaced.
///
/// The message names the remedy. The variants are not part of the API.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}; {}", self.reason(), self.advice())]
#[non_exhaustive]
pub enum Obstacle {
    /// Recovery is switched off.
    #[doc(hidden)]
    Disabled,
    /// The daily limit is reached.
    #[doc(hidden)]
    TooManyReplacements,
    /// The record lists no group.
    #[doc(hidden)]
    NoGroups,
    /// A group has no other members, or the record does not know them.
    #[doc(hidden)]
    NoPeers {
        /// The group.
        group: GroupId,
    },
    /// No member of a group has served a linearizable read.
    #[doc(hidden)]
    NoLeader {
        /// The group.
        group: GroupId,
    },
    /// Too few voters of a group are intact.
    #[doc(hidden)]
    NoMajority {
        /// The group.
        group: GroupId,
        /// The intact voters, ascending.
        intact: Vec<NodeId>,
        /// The voters of one configuration, ascending.
        voters: Vec<NodeId>,
    },
    /// The intact voters of a group are a majority, but its commit zones also need another voter.
    #[doc(hidden)]
    NoSecondZone {
        /// The group.
        group: GroupId,
        /// The intact voters, ascending.
        intact: Vec<NodeId>,
    },
    /// A member neither has this node in its configuration nor reports its removal, so it lags.
    #[doc(hidden)]
    UnknownToMember {
        /// The group.
        group: GroupId,
    },
    /// All replicas of the store have ended, so a replacement would copy nothing.
    #[doc(hidden)]
    NotMember {
        /// The first group.
        group: GroupId,
    },
}

impl Obstacle {
    pub(super) fn reason(&self) -> String {
        match self {
            Self::Disabled => "recovery is switched off, so the store is kept as it is".into(),
            Self::TooManyReplacements => "the store was replaced too often within a day".into(),
            Self::NoGroups => "no members are known to copy the data from".into(),
            Self::NoPeers { group } => {
                format!("group {group} has no other members to copy the data from")
            }
            Self::NoLeader { group } => {
                format!("the other members of group {group} have no leader")
            }
            Self::NoMajority {
                group,
                intact,
                voters,
            } => format!(
                "the intact voters {intact:?} are no majority of {voters:?} in group {group}"
            ),
            Self::NoSecondZone { group, intact } => format!(
                "the intact voters {intact:?} of group {group} do not span two commit zones"
            ),
            Self::UnknownToMember { group } => {
                format!("a member of group {group} knows neither this node nor its removal")
            }
            Self::NotMember { group } => {
                format!("neither group {group} nor any other has this node as a member")
            }
        }
    }

    /// Returns the remedy for a store that is closed.
    fn advice(&self) -> &'static str {
        match self {
            Self::Disabled => "switch it on, or run `raft-rocks-ctl doctor`",
            Self::TooManyReplacements => {
                "check the disk, then wait a day or raise replacements_max"
            }
            Self::NoGroups => "run `raft-rocks-ctl doctor`",
            Self::NoPeers { .. } => "restore a backup, or give the group up with Store::destroy",
            Self::NoLeader { .. } => {
                "start a majority of them, or call Store::destroy if the group has ended; if all of \
                 them have moved, move the store away and start with a new address in \
                 NodeOptions::seeds"
            }
            Self::UnknownToMember { .. } => "try again when it has caught up",
            Self::NoMajority { .. } | Self::NoSecondZone { .. } | Self::NotMember { .. } => {
                self.advice_while_serving()
            }
        }
    }

    /// Returns the remedy for a host that still serves. It may have the only usable copy of the
    /// state, and might not start again.
    pub(super) fn advice_while_serving(&self) -> &'static str {
        match self {
            Self::Disabled => "add a member in its place before you stop this host",
            Self::TooManyReplacements => "move its groups to a host with another disk",
            Self::NoGroups | Self::NoPeers { .. } => "add two members before you stop this host",
            Self::NoLeader { .. } | Self::NoMajority { .. } => "start or add other members",
            Self::NoSecondZone { .. } => {
                "start a voter of another zone, or remove the zones on the members"
            }
            Self::UnknownToMember { .. } => "wait until it has caught up",
            Self::NotMember { .. } => "join again with an empty directory",
        }
    }

    /// Returns the group that lacks intact members, if later reports can remove the obstacle.
    pub fn awaited_group(&self) -> Option<GroupId> {
        match self {
            Obstacle::NoLeader { group }
            | Obstacle::NoMajority { group, .. }
            | Obstacle::UnknownToMember { group }
            | Obstacle::NoSecondZone { group, .. } => Some(*group),
            Obstacle::Disabled
            | Obstacle::TooManyReplacements
            | Obstacle::NoGroups
            | Obstacle::NoPeers { .. }
            | Obstacle::NotMember { .. } => None,
        }
    }
}

/// Returns the next step for a corrupt store. Missing reports never make it more drastic.
pub fn remedy(situation: &Situation<'_>) -> Remedy {
    let Situation {
        corruption,
        tried,
        limits,
        ..
    } = *situation;
    let may_repair =
        limits.is_enabled && limits.repairs_left > 0 && corruption != Corruption::Unusable;

    if situation.is_serving {
        // Corruption that is not latent keeps a node from running, and its group may need that
        // node.
        if corruption != Corruption::Latent && may_repair && !tried.repair {
            return Remedy::Close;
        }
        return match check_replaceable(situation) {
            Ok(()) => Remedy::Close,
            Err(obstacle) => Remedy::KeepRunning(obstacle),
        };
    }

    if corruption == Corruption::AtStart && !tried.reread {
        Remedy::Reread
    } else if may_repair && !tried.repair {
        Remedy::Repair
    } else if may_repair && !tried.verify && corruption != Corruption::AtStart {
        Remedy::Verify
    } else {
        match check_replaceable(situation) {
            Ok(()) => Remedy::Replace,
            Err(obstacle) => Remedy::Refuse(obstacle),
        }
    }
}

/// Checks that the limits allow a replacement, and that every remaining group can do without the
/// store.
fn check_replaceable(situation: &Situation<'_>) -> Result<(), Obstacle> {
    if !situation.limits.is_enabled {
        return Err(Obstacle::Disabled);
    }

    let group = situation.groups.first().ok_or(Obstacle::NoGroups)?.group;
    let remaining = || situation.groups.iter().filter(|known| !known.has_ended);
    if remaining().next().is_none() {
        return Err(Obstacle::NotMember { group });
    }

    if situation.limits.replacements_left == 0 {
        return Err(Obstacle::TooManyReplacements);
    }
    remaining().try_for_each(check_group)
}

/// Checks that a group continues without the corrupt node, and would accept it with a new store.
fn check_group(known: &GroupReports) -> Result<(), Obstacle> {
    let group = known.group;
    let own_number = node_number(known.id.ok_or(Obstacle::NoPeers { group })?);
    let is_own = |id: RaftId| node_number(id) == own_number;
    let reports = || known.reports.iter().filter(|report| !is_own(report.id));
    if reports().next().is_none() {
        return Err(Obstacle::NoLeader { group });
    }

    let is_intact = |report: &&Report| report.is_intact && contains(&report.conf_state, report.id);
    let intact: BTreeSet<RaftId> = reports()
        .filter(is_intact)
        .map(|report| report.id)
        .collect();
    let check_voters = |voters: &[RaftId]| {
        check_majority(group, voters, &intact)?;
        reports().try_for_each(|report| check_zones(group, voters, &intact, &report.commit_zones))
    };

    // Check every known configuration, because those of the other members may be later ones.
    let reported_conf_states = reports().map(|report| &report.conf_state);
    for conf_state in reported_conf_states.chain(&known.conf_state) {
        for voters in [conf_state.get_voters(), conf_state.get_voters_outgoing()] {
            check_voters(voters)?;
        }
    }

    for report in reports() {
        let conf_state = &report.conf_state;
        let voters = conf_state.get_voters();

        // The leader may still promote a learner, even one that has stopped just after it caught
        // up.
        for learner in &report.promoted {
            let mut future_voters = voters.to_vec();
            future_voters.retain(|id| node_number(*id) != node_number(*learner));
            future_voters.push(*learner);
            check_voters(&future_voters)?;
        }

        if voters.is_empty() {
            return Err(Obstacle::NoLeader { group });
        }
        let mut members = voters
            .iter()
            .chain(conf_state.get_voters_outgoing())
            .chain(conf_state.get_learners());
        if !members.any(|id| is_own(*id)) {
            return Err(Obstacle::UnknownToMember { group });
        }
    }
    Ok(())
}

/// Checks that most of `voters` are intact. An empty set passes, because only a joint configuration
/// has outgoing voters.
fn check_majority(
    group: GroupId,
    voters: &[RaftId],
    intact: &BTreeSet<RaftId>,
) -> Result<(), Obstacle> {
    let voters: BTreeSet<RaftId> = voters.iter().copied().collect();
    let intact: Vec<NodeId> = voters.intersection(intact).copied().map(NodeId).collect();
    if voters.is_empty() || 2 * intact.len() > voters.len() {
        return Ok(());
    }

    let voters = voters.into_iter().map(NodeId).collect();
    Err(Obstacle::NoMajority {
        group,
        intact,
        voters,
    })
}

/// Checks that an intact majority can commit under the rule of raft-rs for zones.
fn check_zones(
    group: GroupId,
    voters: &[RaftId],
    intact: &BTreeSet<RaftId>,
    zones: &BTreeMap<NodeId, u64>,
) -> Result<(), Obstacle> {
    let zone = |id: &RaftId| zone_of(zones, *id);
    let all_zones: BTreeSet<_> = voters.iter().map(zone).collect();
    let is_one_zone = all_zones.len() == 1 && !all_zones.contains(&None);
    let are_all_intact = voters.iter().all(|id| intact.contains(id));

    let intact: Vec<RaftId> = intact
        .iter()
        .copied()
        .filter(|id| voters.contains(id))
        .collect();
    let intact_zones: BTreeSet<_> = intact.iter().filter_map(zone).collect();
    if zones.is_empty() || is_one_zone || are_all_intact || intact_zones.len() >= 2 {
        return Ok(());
    }

    let intact = intact.into_iter().map(NodeId).collect();
    Err(Obstacle::NoSecondZone { group, intact })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ids::GENERATION;

    const GROUP: GroupId = GroupId(7);
    const EAST: u64 = 7;
    const WEST: u64 = 8;
    const LIMITS: Limits = Limits {
        is_enabled: true,
        repairs_left: 1,
        replacements_left: 1,
    };

    /// Returns a group in which node 1 is corrupt, and the members in `intact` report that they are
    /// intact. `outgoing` has the former voters of a joint configuration.
    fn group(voters: &[u64], outgoing: &[u64], intact: &[u64]) -> GroupReports {
        let mut conf_state = ConfState::from((voters.to_vec(), vec![]));
        conf_state.set_voters_outgoing(outgoing.to_vec());
        let report = |id: &u64| Report {
            id: *id,
            conf_state: conf_state.clone(),
            promoted: Vec::new(),
            commit_zones: BTreeMap::new(),
            is_intact: true,
        };
        GroupReports {
            group: GROUP,
            id: Some(1),
            has_ended: false,
            conf_state: None,
            reports: intact.iter().map(report).collect(),
        }
    }

    /// Returns the situation of a closed store before any remedy.
    fn closed(corruption: Corruption, groups: &[GroupReports]) -> Situation<'_> {
        Situation {
            corruption,
            is_serving: false,
            tried: Tried::default(),
            limits: LIMITS,
            groups,
        }
    }

    fn is_replaced(groups: &[GroupReports]) -> bool {
        remedy(&closed(Corruption::Unusable, groups)) == Remedy::Replace
    }

    /// Returns the remedies in order if none helps.
    fn steps(mut situation: Situation<'_>) -> Vec<Remedy> {
        let mut steps = Vec::new();
        loop {
            steps.push(remedy(&situation));
            match steps.last().unwrap() {
                Remedy::Close => situation.is_serving = false,
                Remedy::Reread => situation.tried.reread = true,
                Remedy::Repair => situation.tried.repair = true,
                Remedy::Verify => situation.tried.verify = true,
                _ => return steps,
            }
        }
    }

    #[test]
    fn replacement_needs_a_majority_of_every_configuration() {
        let stable = |voters: &[u64], intact: &[u64]| is_replaced(&[group(voters, &[], intact)]);
        assert!(!stable(&[1], &[]));
        assert!(!stable(&[1, 2], &[2]));
        assert!(stable(&[1, 2, 3], &[2, 3]));
        assert!(!stable(&[1, 2, 3], &[2, 2]), "one member at two addresses");
        assert!(!stable(&[1, 2, 3, 4], &[2, 3]));
        assert!(stable(&[1, 2, 3, 4, 5], &[2, 3, 4]));
        assert!(!stable(&[2, 3], &[2, 3]), "a removed node");

        // In a joint configuration, both the old and the new voters need an intact majority.
        let old = &[1, 2, 3];
        let new = &[1, 2, 4];
        assert!(!is_replaced(&[group(new, old, &[2, 3])]));
        assert!(!is_replaced(&[group(new, old, &[2, 4])]));
        assert!(is_replaced(&[group(new, old, &[2, 3, 4])]));

        // The configuration of the corrupt node counts too.
        let mut own_differs = group(old, &[], &[2, 3]);
        own_differs.conf_state = Some(ConfState::from((new.to_vec(), vec![])));
        assert!(!is_replaced(&[own_differs]));

        // No majority needs a corrupt learner.
        let mut learner = group(&[2], &[], &[2]);
        learner.reports[0].conf_state.set_learners(vec![1]);
        assert!(is_replaced(&[learner]));
    }

    #[test]
    fn replacement_needs_a_majority_after_a_promotion() {
        let with_learner = |voters: &[u64], intact: &[u64], learner| {
            let mut known = group(voters, &[], intact);
            for report in &mut known.reports {
                report.conf_state.set_learners(vec![learner]);
                report.promoted = vec![learner];
            }
            is_replaced(&[known])
        };

        // The learner is the corrupt node, then a new node, then a replacement of the corrupt node.
        assert!(!with_learner(&[2], &[2], 1));
        assert!(with_learner(&[2, 3], &[2, 3], 1));
        assert!(!with_learner(&[1, 2, 3], &[2, 3], 4));
        assert!(with_learner(&[1, 2, 3], &[2, 3, 4], 4));
        assert!(with_learner(&[1, 2, 3], &[2, 3], GENERATION + 1));
    }

    /// Lets all members report these pairs of a node and its zone.
    fn in_zones(mut known: GroupReports, zones: &[(u64, u64)]) -> [GroupReports; 1] {
        for report in &mut known.reports {
            report.commit_zones = zones
                .iter()
                .map(|(id, zone)| (NodeId(*id), *zone))
                .collect();
        }
        [known]
    }

    #[test]
    fn replacement_needs_intact_voters_of_two_zones() {
        let replaces_one_of_three =
            |zones| is_replaced(&in_zones(group(&[1, 2, 3], &[], &[2, 3]), zones));
        assert!(replaces_one_of_three(&[(1, EAST), (2, EAST), (3, WEST)]));
        assert!(
            !replaces_one_of_three(&[(1, WEST), (2, EAST), (3, EAST)]),
            "the last voter of a zone"
        );
        assert!(
            replaces_one_of_three(&[(1, EAST), (2, EAST), (3, EAST), (4, WEST)]),
            "voters of one zone"
        );
        assert!(replaces_one_of_three(&[(2, EAST), (3, WEST)]));
        assert!(
            !replaces_one_of_three(&[(2, EAST), (3, EAST)]),
            "commits wait for all voters"
        );
        assert!(
            !replaces_one_of_three(&[(4, EAST)]),
            "commits wait for all voters"
        );

        // Only node 5, or its later store, can stand in for the zone of the corrupt node.
        let zones = [(1, WEST), (2, EAST), (3, EAST), (4, EAST), (5, WEST)];
        let replaces = |known| is_replaced(&in_zones(known, &zones));
        let later = GENERATION + 5;
        assert!(!replaces(group(&[1, 2, 3, 4, 5], &[], &[2, 3, 4])));
        assert!(replaces(group(&[1, 2, 3, 4, 5], &[], &[2, 3, 5])));
        assert!(replaces(group(&[1, 2, later], &[], &[2, later])));
        assert!(!replaces(group(&[2, 3, 5], &[1, 2, 3], &[2, 3, 5])));

        // The zone of a corrupt learner matters only if the learner is about to be promoted.
        let mut learner = group(&[2, 3], &[], &[2, 3]);
        for report in &mut learner.reports {
            report.conf_state.set_learners(vec![1]);
        }
        assert!(is_replaced(&in_zones(learner.clone(), &[(2, EAST)])));
        assert!(replaces(learner.clone()));
        learner.reports[0].promoted = vec![1];
        assert!(!replaces(learner));
    }

    #[test]
    fn last_voter_of_a_zone_serves_while_any_member_has_the_zones() {
        let zones = [(1, WEST), (2, EAST), (3, EAST)];
        let mut groups = in_zones(group(&[1, 2, 3], &[], &[2, 3]), &zones);
        let decide = |groups: &[_]| {
            let mut situation = closed(Corruption::Latent, groups);
            situation.is_serving = true;
            remedy(&situation)
        };
        let serves = Remedy::KeepRunning(Obstacle::NoSecondZone {
            group: GROUP,
            intact: vec![NodeId(2), NodeId(3)],
        });

        for member in 0..2 {
            assert_eq!(decide(&groups), serves);
            groups[0].reports[member].commit_zones.clear();
        }
        assert_eq!(decide(&groups), Remedy::Close);
    }

    #[test]
    fn corrupt_nodes_are_never_counted() {
        assert!(!is_replaced(&[group(&[1, 2, 3], &[], &[1, 2])]));

        // A report under a later id of the corrupt node does not count either.
        let later = GENERATION + 1;
        assert!(!is_replaced(&[group(&[later, 2, 3], &[], &[later, 2])]));

        let mut other_is_corrupt = group(&[1, 2, 3], &[], &[2, 3]);
        other_is_corrupt.reports[1].is_intact = false;
        assert!(!is_replaced(&[other_is_corrupt]));
    }

    #[test]
    fn replacement_needs_every_group() {
        let spare = group(&[1, 2, 3], &[], &[2, 3]);
        let unknown = GroupReports {
            id: None,
            ..spare.clone()
        };

        assert!(is_replaced(&[spare.clone(), spare.clone()]));
        assert!(!is_replaced(&[]));
        for other in [
            unknown,
            group(&[1, 2, 3], &[], &[2]),
            group(&[1, 2, 3], &[], &[]),
        ] {
            assert!(!is_replaced(&[spare.clone(), other.clone()]));
            assert!(!is_replaced(&[other, spare.clone()]));
        }
    }

    #[test]
    fn ended_replica_is_exempt_but_report_of_lagging_member_is_awaited() {
        // The members of the second group do not know node 1.
        let mut groups = [
            group(&[1, 2, 3], &[], &[2, 3]),
            group(&[2, 3], &[], &[2, 3]),
        ];
        let decide = |groups: &[_]| remedy(&closed(Corruption::Unusable, groups));
        let lags = Obstacle::UnknownToMember { group: GROUP };
        assert_eq!(lags.awaited_group(), Some(GROUP));
        assert_eq!(decide(&groups), Remedy::Refuse(lags));

        groups[1].has_ended = true;
        assert_eq!(decide(&groups), Remedy::Replace);

        groups[0].has_ended = true;
        assert_eq!(
            decide(&groups),
            Remedy::Refuse(Obstacle::NotMember { group: GROUP })
        );
    }

    #[test]
    fn remedies_that_keep_the_store_come_first() {
        use Remedy::{Repair, Replace, Reread, Verify};
        let groups = [group(&[1, 2, 3], &[], &[2, 3])];
        let after = |corruption| steps(closed(corruption, &groups));
        assert_eq!(after(Corruption::AtStart), [Reread, Repair, Replace]);
        assert_eq!(after(Corruption::WhileRunning), [Repair, Verify, Replace]);
        assert_eq!(after(Corruption::Latent), [Repair, Verify, Replace]);
        assert_eq!(after(Corruption::Unusable), [Replace]);
    }

    /// Only one other voter of three is intact, so the group needs the corrupt store.
    #[test]
    fn needed_store_closes_only_to_repair_a_stopped_node() {
        let groups = [group(&[1, 2, 3], &[], &[2])];
        let closes = |corruption, tried| {
            let mut situation = closed(corruption, &groups);
            situation.is_serving = true;
            situation.tried = tried;
            remedy(&situation) == Remedy::Close
        };
        let at_first = Tried::default();
        let after_repair = Tried {
            repair: true,
            ..at_first
        };

        assert!(!closes(Corruption::Latent, at_first));
        assert!(!closes(Corruption::Unusable, at_first));
        assert!(closes(Corruption::WhileRunning, at_first));
        assert!(!closes(Corruption::WhileRunning, after_repair));
    }

    #[test]
    fn limits_end_the_remedies() {
        let groups = [group(&[1, 2, 3], &[], &[2, 3])];
        let mut situation = closed(Corruption::WhileRunning, &groups);
        situation.limits.is_enabled = false;
        assert_eq!(steps(situation), [Remedy::Refuse(Obstacle::Disabled)]);

        situation.limits.is_enabled = true;
        situation.limits.repairs_left = 0;
        assert_eq!(steps(situation), [Remedy::Replace]);

        situation.limits.replacements_left = 0;
        assert_eq!(
            steps(situation),
            [Remedy::Refuse(Obstacle::TooManyReplacements)]
        );
    }
}
