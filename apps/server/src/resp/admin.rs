//! The commands about the cluster. Their names and replies follow those of finn.

use raft_rocks_grpc::{Member, Status};

use super::reply::Reply;
use crate::members::{Addresses, Role};
use crate::service::{Newcomer, Result, Service};

#[derive(Debug)]
pub enum Admin {
    Add(String),
    Remove(String),
    Transfer(String),
    Snapshot,
    Leader,
    Peers,
    State,
    Stats,
}

impl Admin {
    pub async fn execute(self, service: &Service) -> Result<Reply> {
        match self {
            Admin::Add(name) => {
                let newcomer = Newcomer {
                    name,
                    number: None,
                    is_voter: true,
                };
                service.add(newcomer).await.map(|_| Reply::OK)
            }
            Admin::Remove(name) => service.remove(&name).await.map(|()| Reply::OK),
            Admin::Transfer(name) => service.transfer(&name).await.map(|()| Reply::OK),
            Admin::Snapshot => service.snapshot().await.map(|()| Reply::OK),

            Admin::Leader => Ok(match &service.status()?.leader {
                Some(leader) => redis_address(leader),
                None => Reply::Null,
            }),
            Admin::Peers => Ok(peers(&service.status()?)),
            Admin::State => Ok(role_name(Role::own(&service.status()?))),
            Admin::Stats => Ok(stats(&service.status()?)),
        }
    }
}

/// Returns the Redis address and the role of each member, in a flat array.
fn peers(status: &Status) -> Reply {
    let mut items = Vec::new();
    for member in &status.members {
        items.push(redis_address(member));
        items.push(role_name(Role::of(member, status)));
    }
    Reply::Array(items)
}

/// Returns names and values in a flat array.
fn stats(status: &Status) -> Reply {
    let members = status.members.len() as u64;
    let leader = status.leader.as_ref().map(|leader| leader.number);

    let mut numbers = vec![
        ("id", status.number.unwrap_or(0)),
        ("leader", leader.unwrap_or(0)),
        ("num_peers", members.saturating_sub(1)),
        ("voters", status.voters().len() as u64),
    ];
    if let Some(raft) = &status.raft {
        numbers.extend([
            ("term", raft.term),
            ("commit_index", raft.commit_index),
            ("applied_index", raft.applied_index),
            ("first_log_index", raft.first_index),
            ("last_log_index", raft.last_index),
            ("last_snapshot_index", raft.snapshot_index),
        ]);
    }

    let mut items = vec![Reply::text("state"), role_name(Role::own(status))];
    for (name, number) in numbers {
        items.extend([Reply::text(name), Reply::text(number)]);
    }
    Reply::Array(items)
}

fn redis_address(member: &Member) -> Reply {
    Reply::text(Addresses::of(member).redis.unwrap_or_default())
}

fn role_name(role: Role) -> Reply {
    Reply::text(format_args!("{role:?}"))
}
