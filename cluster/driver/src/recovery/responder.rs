//! Responds to corrupt hosts: with reports while nodes run, and with entries also during a repair.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message;
use raft_rocks::RaftMessage;
use raft_rocks::internal::SuppliedEntries;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::error::Result;
use super::exchange::{
    Content, Entries, EntriesRequest, MemberReport, RecoveryMessage, Reports, ReportsRequest,
};
use super::record::GroupRecord;
use super::remedy::Report;
use super::replicas::AnyNode;
use super::site::Site;
use crate::model::identity::{self, Identity};
use crate::model::ids::{GroupId, RaftId};
use crate::protocol::transport::{Body, Packet};

/// Time for a node to serve a read. It is shorter than that for the response.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A disk that stalls for this long is not intact.
const STALL_MAX: Duration = Duration::from_secs(1);
/// Size of the entries in one response, unless the first is larger.
const ENTRIES_BYTES_MAX: u64 = 1 << 20;
/// Requests in progress. Others are dropped, and their senders repeat them.
const REQUESTS_MAX: usize = 32;

/// Lets the site receive the recovery packets of its host for as long as it exists.
pub(super) fn install(site: &Arc<Site>) {
    let (weak, runtime) = (Arc::downgrade(site), Handle::current());
    let in_progress = Arc::new(Mutex::new(HashSet::new()));
    let handler = move |packet: Packet| {
        let (Some(site), Body::Recovery(bytes)) = (weak.upgrade(), &packet.body) else {
            return;
        };
        let Ok(RecoveryMessage {
            key,
            content: Some(content),
        }) = RecoveryMessage::decode(&**bytes)
        else {
            return;
        };
        if let Content::Reports(_) | Content::Entries(_) = content {
            return site.exchange.deliver(key, content);
        }
        let mut keys = in_progress.lock();
        if keys.len() >= REQUESTS_MAX || !keys.insert(key) {
            return;
        }
        let in_progress = Arc::clone(&in_progress);
        runtime.spawn(async move {
            let response = respond(&site, &packet, content).await;
            if let Some((response, id)) = response.zip(site.any_id()) {
                site.exchange.send(id, &packet.from_address, key, response);
            }
            in_progress.lock().remove(&key);
        });
    };
    *site.exchange.host.0.recovery.write() = Some(Arc::new(handler));
}

async fn respond(site: &Arc<Site>, packet: &Packet, request: Content) -> Option<Content> {
    match request {
        Content::ReportsRequest(request) => Some(Content::Reports(reports(site, request).await)),
        Content::EntriesRequest(request) => {
            // A certificate is valid for all groups, also after a removal. A closed store may not know the membership.
            if let Some(node) = site.replicas.get(GroupId(request.group)) {
                let membership = node.membership();
                let is_retired = membership.is_retired(packet.from);
                if is_retired || membership.node_with_number(packet.from).is_none() {
                    return Some(Content::Entries(Entries {
                        // This node may lag behind the sender's join.
                        is_pending: !is_retired && node.cluster_id() == request.cluster_id,
                        ..Entries::default()
                    }));
                }
            } else if site
                .record
                .group(GroupId(request.group))
                .is_some_and(|known| !known.peers.contains(&packet.from_address))
            {
                return None;
            }
            let shared = Arc::clone(site);
            let read = site.blocking(move || Ok(entries(&shared, &request))).await;
            read.ok()?.map(Content::Entries)
        }
        Content::Reports(_) | Content::Entries(_) => None,
    }
}

async fn reports(site: &Site, request: ReportsRequest) -> Reports {
    let mut reads = JoinSet::new();
    for group in request.groups.into_iter().map(GroupId) {
        if let Some(node) = site.replicas.get(group) {
            let sender = request.ids.get(&group.0).copied();
            reads.spawn(timeout(READ_TIMEOUT, report(group, node, sender)));
        }
    }
    let reads = reads.join_all().await.into_iter().flatten().flatten();
    let (members, stalls): (Vec<_>, Vec<_>) = reads.unzip();
    // After the reads, which may find corruption.
    let is_intact = !site.suspects_corruption() && stalls.iter().all(|stall| *stall < STALL_MAX);
    Reports { members, is_intact }
}

/// Returns the report of a node, and for how long its disk has stalled.
async fn report(
    group: GroupId,
    node: Arc<dyn AnyNode>,
    sender: Option<RaftId>,
) -> Option<(MemberReport, Duration)> {
    if !node.can_read().await {
        return None;
    }
    let status = node.status().await.filter(|status| !status.removed)?;
    let (raft, membership) = (&status.raft, &status.raft.membership);
    let GroupRecord {
        id, peers, cluster, ..
    } = GroupRecord::new(raft.id, &membership.cluster_id, &membership.nodes);
    let own = Some(Report::new(raft, true)).filter(|own| own.is_intact)?;
    let report = MemberReport {
        group: group.0,
        cluster,
        id: id.0,
        conf_state: raft.conf_state.to_bytes().ok()?,
        peers,
        promoted: own.promoted,
        commit_zones: own
            .commit_zones
            .iter()
            .map(|(id, zone)| (id.0, *zone))
            .collect(),
        removed: sender.filter(|id| membership.is_retired(*id) && membership.has_left(*id)),
    };
    Some((report, status.disk_stall))
}

/// Returns the response to a request for entries, or `None` while the store is not open in any way.
fn entries(site: &Site, request: &EntriesRequest) -> Option<Entries> {
    let (group, indexes) = (request.group, request.first..request.end);
    let is_member = |identity: Option<Identity>| {
        identity.is_some_and(|own| own.cluster_id == request.cluster_id)
    };
    let editor = site.editor.lock().upgrade();
    let store = site.open_store();
    let mut is_pending = false;
    let read = || -> Result<Option<SuppliedEntries>> {
        if let Some(editor) = &editor
            && is_member(super::repair::identity_in(editor, GroupId(group))?)
        {
            return Ok(Some(editor.supply(
                group,
                indexes,
                request.anchor,
                ENTRIES_BYTES_MAX,
            )?));
        }
        // Opening an unknown group would keep it in memory.
        let Some(store) = store
            .as_ref()
            .filter(|_| site.record.group(GroupId(group)).is_some())
        else {
            return Ok(None);
        };
        let storage = store
            .group(group)
            .inspect_err(|e| is_pending = e.is_corruption())?;
        if !is_member(identity::load(&storage)?) {
            return Ok(None);
        }
        Ok(storage
            .entry_supplier()
            .read(indexes, request.anchor, ENTRIES_BYTES_MAX)?)
    };
    if editor.is_none() && store.is_none() {
        return None;
    }
    let supplied = read().ok().flatten().unwrap_or_default();
    Some(Entries {
        records: supplied.records,
        anchor_term: supplied.anchor.term,
        commit: supplied.commit,
        is_pending,
    })
}
