//! The state of a cluster: the status of one node, and the members' progress from its leader.

use std::time::Duration;

use raft_rocks_driver::NodeId;
use raft_rocks_driver_grpc::proto::{Member, Progress, Role, StatusResponse};
use raft_rocks_driver_grpc::{ClientError, ClusterClient, Tls};
use serde_json::{Value, json};

use crate::output::hex;

/// The time to wait for the leader. Without its response, a view lacks only the members' progress.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

pub struct View {
    pub status: StatusResponse,
    /// The leader's status; `None` when the leader is unknown or does not respond.
    leader: Option<StatusResponse>,
}

impl View {
    pub async fn fetch(client: &mut ClusterClient, tls: Option<&Tls>) -> Result<View, ClientError> {
        let status = client.status().await?;
        let leader = if status.leader == status.id {
            Some(status.clone())
        } else {
            fetch_from_leader(&status, tls).await
        };
        Ok(View { status, leader })
    }

    pub fn is_from_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Finds a member by its id, its number, or its address for nodes or clients.
    pub fn find(&self, name: &str) -> Option<&Member> {
        let mut members = self.status.members.iter();
        let is_named = |member: &&Member| {
            member.address == name
                || member.id.to_string() == name
                || published_address(member, "client").as_str() == Some(name)
        };
        let has_number = |member: &&Member| NodeId(member.id).number().to_string() == name;

        let found = members.clone().find(is_named);
        found.or_else(|| members.find(has_number))
    }

    /// Returns the ids and addresses of all members, separated by commas.
    pub fn member_list(&self) -> String {
        let members = self.status.members.iter();
        let named: Vec<_> = members
            .map(|member| format!("{} ({})", member.id, member.address))
            .collect();
        named.join(", ")
    }

    pub fn is_voter(&self, id: u64) -> bool {
        self.status.voters.contains(&id)
    }

    pub fn role_of(&self, id: u64) -> &'static str {
        if id == self.status.leader {
            "leader"
        } else if self.is_voter(id) {
            "follower"
        } else {
            "learner"
        }
    }

    /// Returns the leader's status, and the member's progress in it.
    fn progress(&self, id: u64) -> Option<(&StatusResponse, &Progress)> {
        let leader = self.leader.as_ref()?;
        let progress = leader.progress.iter().find(|progress| progress.id == id)?;
        Some((leader, progress))
    }

    /// Returns the number of entries in the leader's log that the member has not acknowledged.
    pub fn lag(&self, id: u64) -> Option<u64> {
        let (leader, progress) = self.progress(id)?;
        Some(leader.last_index.saturating_sub(progress.matched))
    }

    pub fn node_json(&self) -> Value {
        let status = &self.status;
        json!({
            "id": status.id,
            "role": role(status),
            "term": status.term,
            "leader": Some(status.leader).filter(|leader| *leader != 0),
            "commit": status.commit,
            "applied": status.applied,
            "first_index": status.first_index,
            "last_index": status.last_index,
            "snapshot_index": status.snapshot_index,
            "disk_stall_ms": status.disk_stall_ms,
            "differing_members": status.differing_members,
            "removed": status.removed,
        })
    }

    pub fn member_json(&self, member: &Member) -> Value {
        let progress = self.progress(member.id).map(|(_, progress)| progress);
        json!({
            "id": member.id,
            "address": member.address,
            "client_address": published_address(member, "client"),
            "http_address": published_address(member, "http"),
            "role": self.role_of(member.id),
            "voter": self.is_voter(member.id),
            "matched": progress.map(|progress| progress.matched),
            "lag": self.lag(member.id),
            "active": progress.map(|progress| progress.active),
            "pending_snapshot": progress.map(|progress| progress.pending_snapshot),
        })
    }

    pub fn members_json(&self) -> Vec<Value> {
        let members = self.status.members.iter();
        members.map(|member| self.member_json(member)).collect()
    }

    pub fn json(&self) -> Value {
        json!({
            "cluster_id": hex(&self.status.cluster_id),
            "node": self.node_json(),
            "members": self.members_json(),
            "from_leader": self.is_from_leader(),
        })
    }
}

async fn fetch_from_leader(status: &StatusResponse, tls: Option<&Tls>) -> Option<StatusResponse> {
    let leader = status
        .members
        .iter()
        .find(|member| member.id == status.leader)?;

    let response = async {
        let mut client = ClusterClient::connect(&leader.address, tls.cloned()).await?;
        client.status().await
    };
    let response = tokio::time::timeout(LEADER_TIMEOUT, response);
    let response = response.await.ok()?.ok()?;

    // The node may have lost its leadership meanwhile.
    (response.leader == response.id).then_some(response)
}

/// Returns an additional address that the member has published, or null.
fn published_address(member: &Member, name: &str) -> Value {
    let context: Value = serde_json::from_slice(&member.context).unwrap_or_default();
    match context.get(name) {
        Some(Value::String(address)) if !address.is_empty() => address.as_str().into(),
        _ => Value::Null,
    }
}

/// Returns the role that a node reports for itself.
fn role(status: &StatusResponse) -> &'static str {
    let is_voter = status.voters.contains(&status.id);
    match Role::try_from(status.role) {
        Ok(Role::LeaderRole) => "leader",
        Ok(Role::Candidate | Role::PreCandidate) => "candidate",
        _ if is_voter => "follower",
        _ => "learner",
    }
}
