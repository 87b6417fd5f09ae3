//! The text of packets, results and states. An entry is `index@term`.

use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType};
use raft::{GetEntriesContext, Storage};
use raft_rocks_cluster_testkit::MemoryLog;
use raft_rocks_driver::core::{Body, Request, RequestResult, Response};
use raft_rocks_driver::{Applied, Membership, NodeInfo, NodeStatus, RequestError};

pub fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    format!("[{}]", items.join(" "))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end().to_owned()
}

pub fn entries(entries: &[Entry]) -> String {
    list(entries.iter().map(|entry| {
        let content = match entry.get_entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => String::new(),
            EntryType::EntryNormal => format!("={}", text(&entry.data)),
            _ => "=change".to_owned(),
        };
        format!("{}@{}{content}", entry.index, entry.term)
    }))
}

pub fn message(message: &Message) -> String {
    let kind = message.get_msg_type();
    let term = message.term;
    let details = match kind {
        _ if message.reject => " rejected".to_owned(),
        MessageType::MsgAppend => format!(
            " after {}@{} {} commit {}",
            message.index,
            message.log_term,
            entries(message.get_entries()),
            message.commit
        ),
        MessageType::MsgAppendResponse | MessageType::MsgReadIndexResp => {
            format!(" index {}", message.index)
        }
        MessageType::MsgHeartbeat if !message.context.is_empty() => " for reads".to_owned(),
        _ => String::new(),
    };
    format!("{} term {term}{details}", &format!("{kind:?}")[3..])
}

fn node(node: &NodeInfo) -> String {
    format!("{}@{}", node.id, node.address)
}

fn request(request: &Request) -> String {
    match request {
        Request::Propose(proposal) => match (text(&proposal.command), proposal.term) {
            (command, Some(term)) => format!("propose {command}, traced in term {term}"),
            (command, None) => format!("propose {command}"),
        },
        Request::ChangeMembership(..) => "change".to_owned(),
        Request::Join(new) => new
            .replaces
            .map_or("join".to_owned(), |id| format!("replace {id}")),
        Request::TransferLeader(to) => format!("transfer to {to}"),
        Request::Publish(moved) => format!("publish {}", node(moved)),
    }
}

pub fn result(result: &RequestResult) -> String {
    match result {
        Ok(Response::Applied(Applied { index, output, .. })) => match output {
            Some(output) => format!("applied at {index} with output {}", text(output)),
            None => format!("applied at {index}"),
        },
        Ok(Response::Joined { id, .. }) => format!("joined as {id}"),
        Err(RequestError::NotLeader { leader }) => {
            format!(
                "NotLeader({})",
                leader.as_deref().map_or("none".into(), node)
            )
        }
        Err(error) => format!("{error:?}"),
    }
}

/// Describes a packet without raft's messages.
pub fn body(body: &Body) -> String {
    match body {
        Body::Request(key, content) => format!("Request {}: {}", key.counter, request(content)),
        Body::Response(key, content) => format!("Response {}: {}", key.counter, result(content)),
        Body::Removed(None) => "Removed".to_owned(),
        Body::Removed(Some(successor)) => format!("Removed, replaced by {}", node(successor)),
        Body::Members(nodes) => format!("Members {}", list(nodes.iter().map(node))),
        other => format!("{other:?}"),
    }
}

/// Describes the members; an address appears only if it is not the one that belongs to the id.
pub fn members(conf_state: &ConfState, membership: &Membership) -> String {
    let member = |id: u64| match membership.node(id) {
        Some(known) if known.address != format!("n{id}") => node(known),
        _ => id.to_string(),
    };
    let retired = Vec::from_iter(membership.retired.iter().map(|id| id.0));
    let roles = [
        ("voters", conf_state.get_voters()),
        ("outgoing", conf_state.get_voters_outgoing()),
        ("learners", conf_state.get_learners()),
        ("retired", &retired),
    ];

    let mut parts = Vec::new();
    for (role, ids) in roles.into_iter().filter(|(_, ids)| !ids.is_empty()) {
        let mut ids = ids.to_vec();
        ids.sort_unstable();
        parts.push(format!("{role} {}", list(ids.into_iter().map(member))));
    }
    parts.extend((membership.level > 0).then(|| format!("level {}", membership.level)));
    parts.join(", ")
}

pub fn status(status: &NodeStatus, commands: &[String]) -> String {
    let raft = &status.raft;
    let mut text = format!(
        "{:?} in term {}, last {}, commit {}, applied {} {}",
        raft.role,
        raft.term,
        raft.last_index,
        raft.commit,
        raft.applied,
        list(commands)
    );
    let counts = [
        ("requests", status.requests as u64),
        ("dropped messages", status.messages_dropped),
        ("refused packets", status.packets_refused),
    ];
    for (name, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
        text += &format!(", {name} {count}");
    }
    text + if status.removed { ", removed" } else { "" }
}

/// Describes what a crash would leave of a store.
pub fn durable(store: &MemoryLog) -> String {
    let store = store.after_crash(0);
    let first = store.first_index().unwrap();
    let last = store.last_index().unwrap();
    let log = store.entries(first, last + 1, None, GetEntriesContext::empty(false));
    let state = store.durable_hard_state();
    format!(
        "term {}, vote {}, commit {}, log after {} {}",
        state.term,
        state.vote,
        state.commit,
        first - 1,
        entries(&log.unwrap())
    )
}
