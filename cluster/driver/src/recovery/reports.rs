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

/// The maximum number of groups in one request, so that the response fits into a packet.
const GROUPS_MAX: usize = 2048;

/// Returns all groups of the record, without reports.
pub(super) fn without_reports(site: &Site) -> Vec<GroupReports> {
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
    let records = site.record.get(|record| record.groups.clone());
    let mut round = Round {
        site,
        asked: BTreeSet::new(),
        requests: JoinSet::new(),
    };
    let recorded_peers = records
        .iter()
        .map(|(group, known)| (*group, known.peers.clone()));
    round.ask(recorded_peers);

    let mut reports: BTreeMap<GroupId, Vec<Report>> = BTreeMap::new();
    while let Some(response) = round.requests.join_next().await {
        let Ok(Some(Content::Reports(Reports { members, is_intact }))) = response else {
            continue;
        };

        let mut peers = Vec::new();
        for member in members {
            let group = GroupId(member.group);
            let is_same_cluster = records
                .get(&group)
                .is_some_and(|own| own.cluster == member.cluster);
            if !is_same_cluster {
                continue;
            }
            let Ok(conf_state) = ConfState::from_bytes(&member.conf_state) else {
                continue;
            };

            if let Some(own_id) = member.removed {
                site.record.retire(group, NodeId(own_id));
            }

            let zones = member.commit_zones.into_iter();
            reports.entry(group).or_default().push(Report {
                id: member.id,
                conf_state,
                promoted: member.promoted,
                commit_zones: zones.map(|(id, zone)| (NodeId(id), zone)).collect(),
                is_intact,
            });
            peers.push((group, member.peers));
        }

        // Members may have joined or moved while this host was down.
        round.ask(peers);
    }

    let mut conf_states = own_configurations(site, records.into_keys()).await;
    let mut groups = without_reports(site);
    for known in &mut groups {
        known.reports = reports.remove(&known.group).unwrap_or_default();
        known.conf_state = conf_states.remove(&known.group);
    }
    groups
}

/// Returns the configurations of this host's nodes. It omits a node that has stopped, or does not
/// respond in time.
async fn own_configurations(
    site: &Site,
    groups: impl Iterator<Item = GroupId>,
) -> BTreeMap<GroupId, ConfState> {
    let mut requests = JoinSet::new();
    for group in groups {
        if let Some(node) = site.replicas.get(group) {
            requests.spawn(timeout(RESPONSE_TIMEOUT, async move {
                let status = node.status().await?;
                Some((group, status.raft.conf_state))
            }));
        }
    }

    let responses = requests.join_all().await;
    responses
        .into_iter()
        .filter_map(Result::ok)
        .flatten()
        .collect()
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
                if address == self.site.exchange.host.options().address {
                    continue;
                }
                let is_new = self.asked.insert((group, address.clone()));
                if is_new {
                    by_address.entry(address).or_default().push(group);
                }
            }
        }

        for (address, groups) in by_address {
            for chunk in groups.chunks(GROUPS_MAX) {
                self.send_request(address.clone(), chunk);
            }
        }
    }

    fn send_request(&mut self, address: String, groups: &[GroupId]) {
        let mut request = ReportsRequest::default();
        for group in groups {
            request.groups.push(group.0);
            if let Some(known) = self.site.record.group(*group) {
                request.ids.insert(group.0, known.id.0);
            }
        }

        let site = Arc::clone(self.site);
        let request = Content::ReportsRequest(request);
        self.requests.spawn(async move {
            let own_id = site.any_id()?;
            site.exchange.request(own_id, &address, request).await
        });
    }
}
