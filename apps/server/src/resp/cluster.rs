//! Commands about the cluster, its members and its leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::command::ClusterCommand;
use super::data::frontend_error;
use super::reply::Reply;
use super::session::ClientContext;
use crate::service::address::client_address;
use crate::service::admin::{self, AdminError, Newcomer};
use crate::service::frontend::{Frontend, FrontendError};
use crate::service::leader_view::LeaderView;
use crate::status::{NodeInfo, NodeStatus};

/// Clients of a Redis cluster map keys to slots; here every node serves all of them.
const SLOT_LAST: i64 = 16_383;

/// How long a client that looks for another node waits for the leader's view.
const VIEW_TIMEOUT: Duration = Duration::from_millis(200);

pub async fn execute(context: &ClientContext, command: ClusterCommand) -> Reply {
    let frontend = &context.frontend;
    let status = frontend.status();

    match command {
        ClusterCommand::Slots => slots(&status, &members(frontend, &status).await),
        ClusterCommand::Nodes => nodes(&status, &members(frontend, &status).await),
        ClusterCommand::Shards => shards(&status, &members(frontend, &status).await),
        ClusterCommand::Info => cluster_info(&status),
        ClusterCommand::MyId => Reply::text(redis_id(status.id)),
        ClusterCommand::Peers => peers(&status),
        ClusterCommand::Leader => match status.leader.as_ref() {
            Some(leader) => Reply::text(client_address(leader)),
            None => Reply::Null,
        },
        ClusterCommand::State => Reply::text(own_state(&status)),
        ClusterCommand::Stats => stats(frontend, &status),
        ClusterCommand::Snapshot => {
            admin::start_snapshot(frontend);
            Reply::OK
        }
        ClusterCommand::Add(address) => {
            let newcomer = Newcomer::new(text(&address));
            admin_reply(admin::add(frontend, newcomer).await.map(drop))
        }
        ClusterCommand::Remove(name) => admin_reply(admin::remove(frontend, &text(&name)).await),
        ClusterCommand::Role => role(&status),
        // An acknowledged write is on a majority of the voters. WAIT does not count the leader.
        ClusterCommand::Wait => Reply::count(status.voter_count() / 2),
        ClusterCommand::Transfer(to) => admin_reply(admin::transfer(frontend, &text(&to)).await),
    }
}

/// Returns an address or id as text; no member has an address that is not UTF-8.
fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

fn admin_reply(result: Result<(), AdminError>) -> Reply {
    match result {
        Ok(()) => Reply::OK,
        // The text says more than that of a data command, such as which voters are silent.
        Err(AdminError::Frontend(e @ FrontendError::Unavailable(_))) => Reply::error(e),
        Err(AdminError::Frontend(error)) => frontend_error(error),
        Err(e @ AdminError::UnknownMember(_)) => {
            Reply::error(format!("{e}; RAFTPEERS lists the members"))
        }
        Err(e) => Reply::error(e),
    }
}

fn own_state(status: &NodeStatus) -> &'static str {
    if status.is_leader() {
        "Leader"
    } else if status.is_candidate {
        "Candidate"
    } else {
        "Follower"
    }
}

fn state_of(status: &NodeStatus, node: &NodeInfo) -> &'static str {
    if status.is_led_by(node) {
        "Leader"
    } else if node.is_voter {
        "Follower"
    } else {
        "Learner"
    }
}

/// Returns address and state of each member, in a flat array.
fn peers(status: &NodeStatus) -> Reply {
    let nodes = status.members.iter();
    let pairs = nodes.flat_map(|node| {
        let state = state_of(status, node);
        [Reply::text(client_address(node)), Reply::text(state)]
    });
    Reply::Array(pairs.collect())
}

/// Returns the other members from which this leader has recently received a message, each with its
/// matched index.
pub fn connected_replicas(status: &NodeStatus) -> impl Iterator<Item = (&NodeInfo, u64)> {
    status.members.iter().filter_map(|member| {
        let progress = member.progress.as_ref()?;
        progress.is_live.then_some((member, progress.matched_index))
    })
}

/// Returns the reply to ROLE: a leader lists its replicas, and a replica names its leader.
fn role(status: &NodeStatus) -> Reply {
    let offset = Reply::count(status.applied);
    let leader = status.leader.as_ref().map(host_and_port);
    if status.is_leader() {
        let replicas = connected_replicas(status).map(|(node, matched)| {
            let (host, port) = host_and_port(node);
            let port = Reply::text(port.to_string());
            Reply::Array(vec![
                Reply::text(host),
                port,
                Reply::text(matched.to_string()),
            ])
        });
        let replicas = Reply::Array(replicas.collect());
        return Reply::Array(vec![Reply::text("master"), offset, replicas]);
    }

    let state = if leader.is_some() {
        "connected"
    } else {
        "connect"
    };
    let (host, port) = leader.unwrap_or_default();
    Reply::Array(vec![
        Reply::text("slave"),
        Reply::text(host),
        Reply::Integer(port),
        Reply::text(state),
        offset,
    ])
}

/// Returns names and values in a flat array.
fn stats(frontend: &Frontend, status: &NodeStatus) -> Reply {
    let voters = status.voter_count();
    let learners = status.members.len() - voters;
    let pairs = [
        ("state", own_state(status).to_owned()),
        ("id", status.id.to_string()),
        ("raft_id", status.raft_id.to_string()),
        ("term", status.term.to_string()),
        ("leader", status.leader_id().unwrap_or_default().to_string()),
        ("commit_index", status.commit.to_string()),
        ("applied_index", status.applied.to_string()),
        ("first_log_index", status.first_index.to_string()),
        ("last_log_index", status.last_index.to_string()),
        (
            "num_peers",
            status.members.len().saturating_sub(1).to_string(),
        ),
        ("voters", voters.to_string()),
        ("learners", learners.to_string()),
        (
            "proposals_waiting",
            frontend.proposals().pending.count().to_string(),
        ),
        ("reads_waiting", frontend.pending_reads().to_string()),
    ];
    let pairs = pairs.into_iter();
    let flat = pairs.flat_map(|(name, value)| [Reply::text(name), Reply::text(value)]);
    Reply::Array(flat.collect())
}

/// Returns a node's id as clients of a Redis cluster expect it, with 40 digits.
fn redis_id(id: u64) -> String {
    format!("{id:040x}")
}

/// A member, and whether it can be reached as far as the leader knows.
struct Member<'a> {
    node: &'a NodeInfo,
    is_active: bool,
}

/// Returns the members, the leader first.
async fn members<'a>(frontend: &Arc<Frontend>, status: &'a NodeStatus) -> Vec<Member<'a>> {
    let frontend = Arc::clone(frontend);
    let own_status = status.clone();
    // The timeout ends only the wait, so that the next client gets the response.
    let request = tokio::spawn(async move { frontend.leader_view(&own_status).await });
    let view = match timeout(VIEW_TIMEOUT, request).await {
        Ok(Ok(Some(view))) => view,
        _ => LeaderView::default(),
    };

    let others = status.members.iter();
    let others = others.filter(|node| !status.is_led_by(node));
    let members = status.leader.iter().chain(others);
    let members = members.map(|node| Member {
        node,
        is_active: status.is_own(node)
            || status.is_led_by(node)
            || view.node(node.raft_id).is_none_or(|member| member.active),
    });
    members.collect()
}

/// Returns a node's address for Redis clients.
pub fn host_and_port(node: &NodeInfo) -> (String, i64) {
    let address = client_address(node);
    let (host, port) = address.rsplit_once(':').unwrap_or((&address, "0"));
    let host = host.trim_start_matches('[').trim_end_matches(']');
    (host.to_owned(), port.parse().unwrap_or(0))
}

/// Returns the reply to CLUSTER SLOTS. As in Redis, it omits unreachable replicas, because clients
/// would read from them.
fn slots(status: &NodeStatus, members: &[Member]) -> Reply {
    if status.leader.is_none() {
        return Reply::Array(Vec::new());
    }

    let mut range = vec![Reply::Integer(0), Reply::Integer(SLOT_LAST)];
    let active = members.iter().filter(|member| member.is_active);
    range.extend(active.map(|Member { node, .. }| {
        let (host, port) = host_and_port(node);
        let name = Reply::text(redis_id(node.id));
        Reply::Array(vec![Reply::text(host), Reply::Integer(port), name])
    }));
    Reply::Array(vec![Reply::Array(range)])
}

/// Returns the reply to CLUSTER NODES, with one line per member.
fn nodes(status: &NodeStatus, members: &[Member]) -> Reply {
    let mut lines = String::new();
    for Member { node, is_active } in members {
        let address = client_address(node);
        let myself = if status.is_own(node) { "myself," } else { "" };
        let (role, leader, slots) = if status.is_led_by(node) {
            ("master", "-".to_owned(), format!(" 0-{SLOT_LAST}"))
        } else {
            (
                "slave",
                redis_id(status.leader_id().unwrap_or_default()),
                String::new(),
            )
        };
        let (failed, link) = match is_active {
            true => ("", "connected"),
            false => (",fail", "disconnected"),
        };

        let name = redis_id(node.id);
        let term = status.term;
        lines.push_str(&format!(
            "{name} {address}@0 {myself}{role}{failed} {leader} 0 0 {term} {link}{slots}\n"
        ));
    }
    Reply::text(lines)
}

/// Returns the reply to CLUSTER SHARDS: one shard has all slots and all members.
fn shards(status: &NodeStatus, members: &[Member]) -> Reply {
    let nodes = members.iter().map(|Member { node, is_active }| {
        let (host, port) = host_and_port(node);
        let is_leader = status.is_led_by(node);
        let role = if is_leader { "master" } else { "replica" };
        let health = if *is_active { "online" } else { "failed" };
        let text = Reply::text;
        Reply::Map(vec![
            (text("id"), Reply::text(redis_id(node.id))),
            (text("port"), Reply::Integer(port)),
            (text("ip"), Reply::text(host.clone())),
            (text("endpoint"), Reply::text(host)),
            (text("role"), text(role)),
            (text("replication-offset"), Reply::count(status.applied)),
            (text("health"), text(health)),
        ])
    });

    let range = vec![Reply::Integer(0), Reply::Integer(SLOT_LAST)];
    Reply::Array(vec![Reply::Map(vec![
        (Reply::text("slots"), Reply::Array(range)),
        (Reply::text("nodes"), Reply::Array(nodes.collect())),
    ])])
}

fn cluster_info(status: &NodeStatus) -> Reply {
    let (state, slots) = match status.leader.as_ref() {
        Some(_) => ("ok", SLOT_LAST + 1),
        None => ("fail", 0),
    };
    let known = status.members.len();
    let term = status.term;
    Reply::text(format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{slots}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:0\r\ncluster_known_nodes:{known}\r\n\
         cluster_size:1\r\ncluster_current_epoch:{term}\r\ncluster_my_epoch:{term}\r\n"
    ))
}
