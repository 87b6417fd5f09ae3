//! Asks the other members of every group for their state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use raft::eraftpb::ConfState;
use raft_rocks::RaftMessage;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::exchange::{Content, RESPONSE_TIMEOUT, Reports, ReportsRequest};
use super::record::GroupRecord;
use super::remedy::{GroupReports, Report};
use super::site::Site;
use crate::model::ids::{GroupId, NodeId};

/// Groups in one request, so that the response fits a packet.
const GROUPS_MAX: usize = 2048;

/// Returns all groups of the record, without reports.
pub(super) fn unasked(site: &Site) -> Vec<GroupReports> {
    let describe = |(group, known): (&GroupId, &GroupRecord)| GroupReports {
        group: *group,
        id: known.has_peers().then_some(known.id.0),
        has_ended: known.ending.is_some(),
        conf_state: None,
        reports: Vec::new(),
    };
    site.record
        .get(|record| record.groups.iter().map(describe).collect())
}

/// Returns all groups of the record with new reports. A group that was listed meanwhile has none.
/// The record learns of the removals that the members report.
pub(super) async fn gather(site: &Arc<Site>) -> Vec<GroupReports> {
    let known = site.record.get(|record| record.groups.clone());
    let mut round = Round {
        site,
        asked: BTreeSet::new(),
        requests: JoinSet::new(),
    };
    round.ask(
        known
            .iter()
            .map(|(group, known)| (*group, known.peers.clone())),
    );
    let mut reports: BTreeMap<GroupId, Vec<Report>> = BTreeMap::new();
    while let Some(response) = round.requests.join_next().await {
        let Ok(Some(Content::Reports(Reports { members, is_intact }))) = response else {
            continue;
        };
        let mut peers = Vec::new();
        for member in members {
            let group = GroupId(member.group);
            let is_of_cluster = known
                .get(&group)
                .is_some_and(|own| own.cluster == member.cluster);
            if is_of_cluster && let Ok(conf_state) = ConfState::from_bytes(&member.conf_state) {
                if let Some(own) = member.removed {
                    site.record.retire(group, NodeId(own));
                }
                let (id, zones) = (member.id, member.commit_zones.into_iter());
                reports.entry(group).or_default().push(Report {
                    id,
                    conf_state,
                    promoted: member.promoted,
                    commit_zones: zones.map(|(id, zone)| (NodeId(id), zone)).collect(),
                    is_intact,
                });
                peers.push((group, member.peers));
            }
        }
        // Members may have joined or moved while this host was down.
        round.ask(peers);
    }
    let mut conf_states = own_configurations(site, known.into_keys()).await;
    let mut groups = unasked(site);
    for known in &mut groups {
        known.reports = reports.remove(&known.group).unwrap_or_default();
        known.conf_state = conf_states.remove(&known.group);
    }
    groups
}

async fn own_configurations(
    site: &Site,
    groups: impl Iterator<Item = GroupId>,
) -> BTreeMap<GroupId, ConfState> {
    let nodes = groups.filter_map(|group| Some((group, site.replicas.get(group)?)));
    let statuses = nodes.map(|(group, node)| {
        timeout(RESPONSE_TIMEOUT, async move {
            Some((group, node.status().await?.raft.conf_state))
        })
    });
    let statuses = statuses.collect::<JoinSet<_>>().join_all().await;
    statuses.into_iter().flatten().flatten().collect()
}

/// The requests of one [`gather`].
struct Round<'a> {
    site: &'a Arc<Site>,
    asked: BTreeSet<(GroupId, String)>,
    requests: JoinSet<Option<Content>>,
}

impl Round<'_> {
    /// Asks each address once about each of its groups.
    fn ask(&mut self, peers: impl IntoIterator<Item = (GroupId, Vec<String>)>) {
        let mut by_address: BTreeMap<String, Vec<GroupId>> = BTreeMap::new();
        for (group, addresses) in peers {
            for address in addresses {
                if address != self.site.exchange.host.options().address
                    && self.asked.insert((group, address.clone()))
                {
                    by_address.entry(address).or_default().push(group);
                }
            }
        }
        for (address, groups) in by_address {
            for groups in groups.chunks(GROUPS_MAX) {
                let (site, address) = (Arc::clone(self.site), address.clone());
                let own = |group: &GroupId| Some((group.0, site.record.group(*group)?.id.0));
                let ids = groups.iter().filter_map(own).collect();
                let groups = groups.iter().map(|group| group.0).collect();
                let request = Content::ReportsRequest(ReportsRequest { groups, ids });
                self.requests.spawn(async move {
                    site.exchange
                        .request(site.any_id()?, &address, request)
                        .await
                });
            }
        }
    }
}
