//! The state of a cluster: the status of one node, and the members' progress from its leader.

use std::time::Duration;

use anyhow::Result;
use raft_rocks_grpc::proto::{Member, Phase, Progress, RaftStatus, Role, StatusResponse};
use raft_rocks_grpc::{AdminClient, Tls};
use serde_json::{Value, json};

use crate::exit::Failure;

/// The time to wait for the leader. Without its response, a view lacks only the members' progress.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

pub struct View {
    pub status: StatusResponse,
    pub raft: RaftStatus,
    /// The leader's status; `None` when the leader is unknown or does not respond.
    leader: Option<StatusResponse>,
}

impl View {
    pub async fn fetch(client: &AdminClient, tls: Option<&Tls>) -> Result<View> {
        let status = client.status().await?;
        let Some(raft) = status.raft else {
            return Err(Failure::refused(match status.phase() {
                Phase::Moved => {
                    "the node has a new address or directory; run `confirm-move` if its original is gone"
                }
                Phase::Stopped => "the node has stopped; its log has the cause",
                _ => {
                    "the node has no cluster yet, and its log says what it waits for; run `init` only \
                     at the first start of a cluster, and never after a loss of volumes"
                }
            }));
        };

        let leader = if raft.role() == Role::Leader {
            Some(status.clone())
        } else {
            fetch_from_leader(&status, tls).await
        };
        Ok(View {
            status,
            raft,
            leader,
        })
    }

    pub fn is_from_leader(&self) -> bool {
        self.leader.is_some()
    }

    /// Finds a member by its id, or by its address for nodes or clients.
    ///
    /// # Errors
    /// Members with different ids have this address, as when each publishes one on loopback.
    pub fn find(&self, name: &str) -> Result<Option<&Member>> {
        let is_named = |member: &&Member| {
            member.address == name
                || member.number.to_string() == name
                || published_address(member, "client").as_str() == Some(name)
        };

        let mut named = self.status.members.iter().filter(is_named);
        let Some(first) = named.next() else {
            return Ok(None);
        };

        if named.any(|other| other.number != first.number) {
            return Err(Failure::refused(format!(
                "several members have the address {name}; name one of {} by its id",
                self.member_list()
            )));
        }
        Ok(Some(first))
    }

    /// Returns the member that [`find`](Self::find) finds, or fails.
    pub fn member(&self, name: &str) -> Result<&Member> {
        self.find(name)?.ok_or_else(|| {
            let members = self.member_list();
            Failure::refused(format!("no member {name}; the members are {members}"))
        })
    }

    /// Returns the number of the member with this name. A number needs no member.
    pub fn number_of(&self, name: &str) -> Result<u64> {
        match name.parse() {
            Ok(number) => Ok(number),
            Err(_) => Ok(self.member(name)?.number),
        }
    }

    /// Returns the ids and addresses of all members, separated by commas.
    fn member_list(&self) -> String {
        let members = self.status.members.iter();
        let named: Vec<_> = members
            .map(|member| format!("{} ({})", member.number, member.address))
            .collect();
        named.join(", ")
    }

    /// Returns whether the node finds itself among the members. A joining node knows none yet.
    pub fn is_listed(&self) -> bool {
        let mut members = self.status.members.iter();
        members.any(|member| member.raft_id == self.raft.id)
    }

    fn is_removed(&self) -> bool {
        !self.is_listed() && self.status.phase() != Phase::Joining
    }

    /// Returns whether two members have this id, because one replaces the other.
    pub fn is_being_replaced(&self, id: u64) -> bool {
        let members = self.status.members.iter();
        members.filter(|member| member.number == id).count() > 1
    }

    fn role_of(&self, member: &Member) -> &'static str {
        if !member.is_voter {
            "learner"
        } else if Some(member.number) == self.status.leader {
            "leader"
        } else {
            "follower"
        }
    }

    /// Returns the leader's status, and the member's progress in it.
    fn progress(&self, member: &Member) -> Option<(RaftStatus, Progress)> {
        let leader = self.leader.as_ref()?;
        let raft = leader.raft?;
        if member.raft_id == raft.id {
            let own = Progress {
                matched_index: raft.last_index,
                is_live: true,
                ..Progress::default()
            };
            return Some((raft, own));
        }

        let mut members = leader.members.iter();
        let listed = members.find(|listed| listed.raft_id == member.raft_id)?;
        Some((raft, listed.progress?))
    }

    /// Returns the number of entries in the leader's log that the member has not acknowledged.
    pub fn lag(&self, member: &Member) -> Option<u64> {
        let (leader, progress) = self.progress(member)?;
        Some(leader.last_index.saturating_sub(progress.matched_index))
    }

    /// Returns the index of the snapshot that the member is being sent, or 0.
    fn pending_snapshot(&self, member: &Member) -> Option<u64> {
        let (leader, progress) = self.progress(member)?;
        Some(if progress.awaits_snapshot {
            leader.snapshot_index
        } else {
            0
        })
    }

    pub fn node_json(&self) -> Value {
        let View { status, raft, .. } = self;
        let differing = status.members.iter().filter(|member| member.differs);
        json!({
            "id": status.number,
            "role": role(raft),
            "term": raft.term,
            "leader": status.leader,
            "commit": raft.commit_index,
            "applied": raft.applied_index,
            "first_index": raft.first_index,
            "last_index": raft.last_index,
            "snapshot_index": raft.snapshot_index,
            "disk_stall_ms": status.disk_wait_ms,
            "certificate_expiry_ms": status.certificate_expiry_ms,
            "differing_members": Vec::from_iter(differing.map(|member| member.number)),
            "removed": self.is_removed(),
        })
    }

    pub fn member_json(&self, member: &Member) -> Value {
        let progress = self.progress(member).map(|(_, progress)| progress);
        json!({
            "id": member.number,
            "raft_id": member.raft_id,
            "address": member.address,
            "client_address": published_address(member, "client"),
            "http_address": published_address(member, "http"),
            "role": self.role_of(member),
            "voter": member.is_voter,
            "matched": progress.map(|progress| progress.matched_index),
            "lag": self.lag(member),
            "active": progress.map(|progress| progress.is_live),
            "pending_snapshot": self.pending_snapshot(member),
        })
    }

    pub fn members_json(&self) -> Vec<Value> {
        let members = self.status.members.iter();
        members.map(|member| self.member_json(member)).collect()
    }

    pub fn json(&self) -> Value {
        json!({
            "cluster_id": self.status.cluster,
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
        .find(|member| member.is_voter && Some(member.number) == status.leader)?;

    let response = async {
        let client = AdminClient::connect(&leader.address, tls).await?;
        client.status().await
    };
    let response = tokio::time::timeout(LEADER_TIMEOUT, response);
    let response = response.await.ok()?.ok()?;

    // The node may have lost its leadership meanwhile.
    (response.raft?.role() == Role::Leader).then_some(response)
}

/// Returns an additional address that the member has published, or null.
fn published_address(member: &Member, name: &str) -> Value {
    let metadata: Value = serde_json::from_slice(&member.metadata).unwrap_or_default();
    match metadata.get(name) {
        Some(Value::String(address)) if !address.is_empty() => address.as_str().into(),
        _ => Value::Null,
    }
}

/// Returns the role that a node reports for itself.
fn role(raft: &RaftStatus) -> &'static str {
    match raft.role() {
        Role::Leader => "leader",
        Role::Candidate => "candidate",
        Role::Follower => "follower",
        _ => "learner",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view_without_members(phase: Phase) -> View {
        let mut status = StatusResponse::default();
        status.set_phase(phase);
        View {
            status,
            raft: RaftStatus::default(),
            leader: None,
        }
    }

    #[test]
    fn joining_node_is_not_reported_as_removed() {
        assert!(!view_without_members(Phase::Joining).is_removed());
        assert!(view_without_members(Phase::Running).is_removed());
    }
}
