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

/// The time that a node has to serve a read. It is shorter than the requester's timeout.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// A disk that stalls for this long is not intact.
const STALL_MAX: Duration = Duration::from_secs(1);
/// The maximum size of the entries in one response, unless the first entry alone is larger.
const ENTRIES_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of requests in progress. Further ones are dropped, and their senders repeat
/// them.
const REQUESTS_MAX: usize = 32;

/// Lets the site receive the recovery packets of its host for as long as it exists.
pub(super) fn install(site: &Arc<Site>) {
    let weak_site = Arc::downgrade(site);
    let runtime = Handle::current();
    let in_progress = Arc::new(Mutex::new(HashSet::new()));

    let handler = move |packet: Packet| {
        let Some(site) = weak_site.upgrade() else {
            return;
        };
        let Body::Recovery(bytes) = &packet.body else {
            return;
        };
        let Ok(RecoveryMessage {
            key,
            content: Some(content),
        }) = RecoveryMessage::decode(&**bytes)
        else {
            return;
        };

        let is_response = matches!(content, Content::Reports(_) | Content::Entries(_));
        if is_response {
            return site.exchange.deliver(key, content);
        }

        // A sender repeats its request under the same key, and needs only one response.
        let mut keys = in_progress.lock();
        if keys.len() >= REQUESTS_MAX || keys.contains(&key) {
            return;
        }
        keys.insert(key);

        let in_progress = Arc::clone(&in_progress);
        runtime.spawn(async move {
            let response = respond(&site, &packet, content).await;
            if let Some(response) = response
                && let Some(id) = site.any_id()
            {
                site.exchange.send(id, &packet.from_address, key, response);
            }
            in_progress.lock().remove(&key);
        });
    };

    *site.exchange.host.state.recovery.write() = Some(Arc::new(handler));
}

/// Returns the response to a request, or `None` if the host does not respond.
async fn respond(site: &Arc<Site>, packet: &Packet, request: Content) -> Option<Content> {
    match request {
        Content::ReportsRequest(request) => Some(Content::Reports(reports(site, request).await)),
        Content::EntriesRequest(request) => {
            // Only members get entries. A certificate does not prove that: it is valid for all
            // groups, also after a removal. Without a node, the host relies on the addresses in its
            // record.
            let group = GroupId(request.group);
            if let Some(node) = site.replicas.get(group) {
                let membership = node.membership();
                let is_retired = membership.is_retired(packet.from);
                if is_retired || membership.node_with_number(packet.from).is_none() {
                    return Some(Content::Entries(Entries {
                        // This node may lag behind the sender's join.
                        is_pending: !is_retired && node.cluster_id() == request.cluster_id,
                        ..Entries::default()
                    }));
                }
            } else if let Some(known) = site.record.group(group)
                && !known.peers.contains(&packet.from_address)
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

/// Collects the reports of the requested groups. It omits a group whose node has none in time.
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

    // Check for corruption last, because the reads may have found some.
    let is_intact = !site.suspects_corruption() && stalls.iter().all(|stall| *stall < STALL_MAX);
    Reports { members, is_intact }
}

/// Returns the report of a node, and for how long its disk has stalled. Returns `None` if the
/// requester must not count on this node.
async fn report(
    group: GroupId,
    node: Arc<dyn AnyNode>,
    sender: Option<RaftId>,
) -> Option<(MemberReport, Duration)> {
    if !node.can_read().await {
        return None;
    }
    let status = node.status().await?;
    if status.removed {
        return None;
    }

    // The caller judges the host as a whole, so only the state of this node matters here.
    let is_host_intact = true;
    let raft = &status.raft;
    let own = Report::new(raft, is_host_intact);
    if !own.is_intact {
        return None;
    }

    let membership = &raft.membership;
    let GroupRecord {
        id, peers, cluster, ..
    } = GroupRecord::new(raft.id, &membership.cluster_id, &membership.nodes);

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
    let editor = site.editor.lock().upgrade();
    let store = site.store_if_open();
    if editor.is_none() && store.is_none() {
        return None;
    }

    let group = request.group;
    let indexes = request.first..request.end;
    let is_same_cluster = |identity: Option<Identity>| {
        identity.is_some_and(|own| own.cluster_id == request.cluster_id)
    };

    let mut is_pending = false;
    let read = || -> Result<Option<SuppliedEntries>> {
        if let Some(editor) = &editor
            && is_same_cluster(super::repair::identity_in(editor, GroupId(group))?)
        {
            let supplied = editor.supply(group, indexes, request.anchor, ENTRIES_BYTES_MAX)?;
            return Ok(Some(supplied));
        }

        let Some(store) = &store else { return Ok(None) };
        // Opening an unknown group would keep it in memory.
        if site.record.group(GroupId(group)).is_none() {
            return Ok(None);
        }

        // The entries of a corrupt group become readable when this host begins its own repair.
        let storage = store
            .group(group)
            .inspect_err(|e| is_pending = e.is_corruption())?;
        if !is_same_cluster(identity::load(&storage)?) {
            return Ok(None);
        }
        Ok(storage
            .entry_supplier()
            .read(indexes, request.anchor, ENTRIES_BYTES_MAX)?)
    };

    // After a failed read, the response has no entries.
    let supplied = read().ok().flatten().unwrap_or_default();
    Some(Entries {
        records: supplied.records,
        anchor_term: supplied.anchor.term,
        commit: supplied.commit,
        is_pending,
    })
}
