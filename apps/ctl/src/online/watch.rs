//! `watch`: prints a line for each change.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use raft_rocks_grpc::{AdminClient, Tls};
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval};

use super::view::View;
use crate::args::Common;
use crate::args::online::{Target, WatchArgs};

/// The time after which a node counts as unreachable.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run(common: &Common, args: &WatchArgs) -> Result<()> {
    let tls = args.target.tls.read()?;
    let mut watcher = Watcher::connect(&args.target, tls).await?;
    let mut ticks = interval(Duration::from_millis(args.interval));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);

    loop {
        let poll = async {
            ticks.tick().await;
            watcher.poll().await
        };
        let changes = tokio::select! {
            result = &mut interrupted => return Ok(result?),
            changes = poll => changes,
        };
        for change in changes {
            print(common, change)?;
        }
    }
}

fn print(common: &Common, mut change: Change) -> Result<()> {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let now = now.unwrap_or_default();

    if common.json {
        if let Value::Object(fields) = &mut change.document {
            fields.insert("at_ms".to_owned(), (now.as_millis() as u64).into());
        }
        outln!("{}", change.document);
    } else {
        let seconds = now.as_secs();
        let millis = now.subsec_millis();
        outln!("{seconds}.{millis:03} {}", change.line);
    }
    Ok(())
}

/// A change of the cluster, in both output formats.
struct Change {
    document: Value,
    line: String,
}

/// The state of a member that was printed last.
#[derive(PartialEq)]
struct MemberState {
    address: String,
    is_voter: bool,
    lag: Option<u64>,
}

struct Watcher {
    client: AdminClient,
    tls: Option<Tls>,
    /// The nodes to try when the current one does not respond.
    addresses: Vec<String>,
    /// The leader's id and the term that were printed last.
    leader: Option<(u64, u64)>,
    members: BTreeMap<u64, MemberState>,
    is_unreachable: bool,
}

impl Watcher {
    async fn connect(target: &Target, tls: Option<Tls>) -> Result<Self> {
        Ok(Watcher {
            client: target
                .connect(tls.as_ref())
                .await?
                .with_timeout(POLL_TIMEOUT),
            tls,
            addresses: vec![target.node.clone()],
            leader: None,
            members: BTreeMap::new(),
            is_unreachable: false,
        })
    }

    async fn poll(&mut self) -> Vec<Change> {
        let viewed = match View::fetch(&self.client, self.tls.as_ref()).await {
            Ok(view) => Ok(view),
            Err(e) => self.poll_other_members().await.ok_or(e),
        };
        match viewed {
            Ok(view) => self.record_view(&view),
            Err(e) => self.record_failure(&e),
        }
    }

    /// Switches to the first member that responds, and returns its view.
    async fn poll_other_members(&mut self) -> Option<View> {
        for address in &self.addresses {
            let connected = AdminClient::connect(address, self.tls.as_ref()).await;
            let Ok(client) = connected else { continue };
            let client = client.with_timeout(POLL_TIMEOUT);
            // A removed node may still run, but receives no changes.
            if let Ok(view) = View::fetch(&client, self.tls.as_ref()).await
                && view.is_listed()
            {
                self.client = client;
                return Some(view);
            }
        }
        None
    }

    /// Notes that no member responds. Only the first failure in a row is a change.
    fn record_failure(&mut self, error: &anyhow::Error) -> Vec<Change> {
        if self.is_unreachable {
            return Vec::new();
        }

        self.is_unreachable = true;
        vec![Change {
            document: json!({ "event": "unreachable", "error": error.to_string() }),
            line: format!("no member responds: {error}"),
        }]
    }

    /// Remembers a view, and returns how it differs from the previous one.
    fn record_view(&mut self, view: &View) -> Vec<Change> {
        let mut changes = Vec::new();
        if self.is_unreachable {
            self.is_unreachable = false;
            let node = view.status.number();
            changes.push(Change {
                document: json!({ "event": "reachable", "node": node }),
                line: format!("node {node} responds"),
            });
        }

        let leader = (view.status.leader(), view.raft.term);
        if self.leader != Some(leader) {
            self.leader = Some(leader);
            changes.push(leader_change(leader));
        }

        let current = member_states(view);
        for (id, state) in &current {
            changes.extend(member_change(*id, self.members.get(id), state));
        }
        let left = self.members.keys().filter(|id| !current.contains_key(id));
        changes.extend(left.map(|id| Change {
            document: json!({ "event": "left", "id": id }),
            line: format!("node {id} has left"),
        }));

        if view.is_listed() {
            self.addresses = current
                .values()
                .map(|state| state.address.clone())
                .collect();
        }
        self.members = current;
        changes
    }
}

/// Returns the members by id. A voter keeps its id until the learner that replaces it votes.
fn member_states(view: &View) -> BTreeMap<u64, MemberState> {
    let mut states = BTreeMap::new();
    for member in &view.status.members {
        if member.is_voter || !states.contains_key(&member.number) {
            let state = MemberState {
                address: member.address.clone(),
                is_voter: member.is_voter,
                lag: view.lag(member),
            };
            states.insert(member.number, state);
        }
    }
    states
}

fn leader_change((leader, term): (u64, u64)) -> Change {
    Change {
        document: json!({
            "event": "leader",
            "leader": Some(leader).filter(|leader| *leader != 0),
            "term": term,
        }),
        line: match leader {
            0 => format!("no leader in term {term}"),
            leader => format!("node {leader} is the leader in term {term}"),
        },
    }
}

/// Returns the change of a member: a new address or role, or else a new lag.
fn member_change(id: u64, before: Option<&MemberState>, now: &MemberState) -> Option<Change> {
    let MemberState {
        address,
        is_voter,
        lag,
    } = now;
    let is_same = |before: &MemberState| before.address == *address && before.is_voter == *is_voter;
    if !before.is_some_and(is_same) {
        let role = if *is_voter { "voter" } else { "learner" };
        let behind = lag.map_or_else(String::new, |lag| format!(", {lag} entries behind"));
        return Some(Change {
            document: json!({
                "event": "member", "id": id, "address": address, "voter": is_voter, "lag": lag,
            }),
            line: format!("node {id} at {address} is a {role}{behind}"),
        });
    }

    if before == Some(now) {
        return None;
    }
    Some(Change {
        document: json!({ "event": "lag", "id": id, "lag": lag }),
        line: match lag {
            Some(lag) => format!("node {id} is {lag} entries behind"),
            None => format!("the lag of node {id} is unknown"),
        },
    })
}
