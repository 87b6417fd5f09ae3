//! Checks a history when all nodes run again.
//!
//! Three properties must hold: no acknowledged write is lost; every node returns the same state;
//! and the operations on each key, the final reads included, are linearizable.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use raft_rocks_testkit::try_until;
use raft_storage_conformance::linearizability::{Operation, Verdict, check_within};
use redis::aio::MultiplexedConnection;

use crate::history::{Action, Outcome, Recorder, State};
use crate::load::{is_cumulative, key_name};
use crate::{admin, replicas};

/// Limit of the search for an order; beyond it a key is undecided.
const CONFIGURATIONS_MAX: usize = 2_000_000;
const KEYS_PER_REQUEST: usize = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The violations in a history.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// Lost acknowledged writes.
    pub lost: Vec<String>,
    /// Keys whose operations are not linearizable.
    pub nonlinearizable: Vec<String>,
    /// Keys whose check was too expensive.
    pub undecided: Vec<String>,
    /// Differences between the replicas.
    pub differences: Vec<String>,
    /// The number of keys that were compared between the replicas.
    pub compared_keys: usize,
}

impl Findings {
    /// Returns whether there are no findings.
    pub fn is_clean(&self) -> bool {
        self.lines().is_empty()
    }

    /// Returns the texts of all findings.
    pub fn lines(&self) -> Vec<String> {
        let all = [
            &self.lost,
            &self.nonlinearizable,
            &self.undecided,
            &self.differences,
        ];
        all.into_iter().flatten().cloned().collect()
    }
}

/// Reads all keys from each node and checks the history.
///
/// # Errors
/// No node responds to reads.
pub async fn check(recorder: &Recorder, prefix: &str, nodes: &[SocketAddr]) -> Result<Findings> {
    let comparison = replicas::compare(nodes).await?;
    let mut findings = Findings {
        differences: comparison.differences,
        compared_keys: comparison.keys,
        ..Findings::default()
    };

    let mut readable = 0;
    for (at, node) in nodes.iter().enumerate() {
        if read_keys(recorder, prefix, *node).await? {
            readable += 1;
            let lost = lost_unique_writes(recorder, *node).await;
            let lost = lost.with_context(|| format!("reading from node {}", at + 1))?;
            findings.lost.extend(lost);
        }
    }

    // A write may be lost on several nodes.
    findings.lost.sort_unstable();
    findings.lost.dedup();
    anyhow::ensure!(readable > 0, "no node responds to reads");

    let operations = recorder.operations();
    findings.lost.extend(lost_additions(&operations, prefix));

    let verdict =
        tokio::task::spawn_blocking(move || check_within(&operations, CONFIGURATIONS_MAX));
    match verdict.await? {
        Verdict::Linearizable => {}
        Verdict::Undecided(key) => {
            let finding = format!("{}: undecided, too many orders", key_name(prefix, key));
            findings.undecided.push(finding);
        }
        Verdict::Violated(key, operations) => {
            let mut finding = format!("{}: not linearizable", key_name(prefix, key));
            for operation in &operations {
                finding.push_str(&format!("\n    {}", describe(operation)));
            }
            findings.nonlinearizable.push(finding);
        }
    }
    Ok(findings)
}

/// Describes an operation in one line.
pub fn describe(operation: &Operation<Action>) -> String {
    let returned = match operation.returned {
        Some(returned) => format!("{:.3}", returned as f64 / 1e6),
        None => "never".to_owned(),
    };
    let invoked = operation.invoked as f64 / 1e6;
    format!("{invoked:.3} to {returned} ms: {:?}", operation.action)
}

async fn connect(node: SocketAddr) -> Result<MultiplexedConnection> {
    let connected = || async { admin::connect(node, REQUEST_TIMEOUT).await.ok() };
    Ok(try_until("the node accepts a connection", connected).await?)
}

/// Reads every key of the history from a node, as further operations of the history. Returns
/// whether the node serves reads: a follower may redirect them.
async fn read_keys(recorder: &Recorder, prefix: &str, node: SocketAddr) -> Result<bool> {
    let operations = recorder.operations();
    let mut keys: Vec<u64> = operations.iter().map(|operation| operation.key).collect();
    keys.sort_unstable();
    keys.dedup();

    let mut connection = connect(node).await?;
    for key in keys {
        let name = key_name(prefix, key);
        let invoked = recorder.now();
        match admin::request::<Option<String>>(&mut connection, &["GET", &name]).await {
            Ok(value) => {
                let seen = Action::Get(value.map(Into::into));
                recorder.record(key, invoked, Outcome::Done(seen));
            }
            Err(e) if admin::redirect(&e).is_some() => return Ok(false),
            Err(e) => return Err(e).with_context(|| format!("reading {name}")),
        }
    }
    Ok(true)
}

/// Returns the keys written once that are missing or have another value.
async fn lost_unique_writes(recorder: &Recorder, node: SocketAddr) -> Result<Vec<String>> {
    let mut connection = connect(node).await?;
    let mut lost = Vec::new();
    for writes in recorder.unique_writes().chunks(KEYS_PER_REQUEST) {
        let mut words = vec!["MGET"];
        words.extend(writes.iter().map(|(key, _)| key.as_str()));
        let values: Vec<Option<String>> = admin::request(&mut connection, &words).await?;
        for ((key, value), found) in writes.iter().zip(&values) {
            if found.as_ref() != Some(value) {
                lost.push(format!("{key}: acknowledged {value}, found {found:?}"));
            }
        }
    }
    Ok(lost)
}

/// Returns the acknowledged increments and appended tokens that the last read lacks.
fn lost_additions(operations: &[Operation<Action>], prefix: &str) -> Vec<String> {
    let mut last_reads: BTreeMap<u64, &State> = BTreeMap::new();
    for operation in operations
        .iter()
        .filter(|operation| is_cumulative(operation.key))
    {
        if let Action::Get(state) = &operation.action {
            last_reads.insert(operation.key, state);
        }
    }

    let mut lost = Vec::new();
    for (key, state) in last_reads {
        let name = key_name(prefix, key);
        let value = state.as_deref().unwrap_or_default();
        let acknowledged = operations
            .iter()
            .filter(|operation| operation.key == key && operation.returned.is_some());

        let mut increments = 0_i64;
        for operation in acknowledged {
            match &operation.action {
                Action::Increment(_) => increments += 1,
                Action::Append(token, _) if !value.contains(token.as_ref()) => {
                    lost.push(format!("{name}: appended {token} is missing"));
                }
                _ => {}
            }
        }

        let sum = value.parse().unwrap_or(0);
        if increments > sum {
            lost.push(format!(
                "{name}: {increments} increments, but the sum is {sum}"
            ));
        }
    }
    lost
}

#[cfg(test)]
mod tests {
    use super::*;

    fn done(key: u64, action: Action, at: u64) -> Operation<Action> {
        Operation {
            key,
            action,
            invoked: at,
            returned: Some(at + 1),
        }
    }

    #[test]
    fn lost_additions_finds_missing_increments_and_tokens() {
        // Key 2 is a sum, and key 4 a list.
        let history = |sum: &str, list: &str| {
            [
                done(2, Action::Increment(Some(1)), 1),
                done(2, Action::Increment(Some(2)), 3),
                done(4, Action::Append("a,".into(), Some(2)), 5),
                done(2, Action::Get(Some(sum.into())), 7),
                done(4, Action::Get(Some(list.into())), 9),
            ]
        };
        assert_eq!(lost_additions(&history("2", "a,"), "t"), [""; 0]);
        assert_eq!(lost_additions(&history("1", "a,"), "t").len(), 1);
        assert_eq!(lost_additions(&history("2", "b,"), "t").len(), 1);
    }

    #[test]
    fn wrong_response_of_each_command_is_violation() {
        let history = [
            done(0, Action::Set("x".into()), 1),
            done(0, Action::Append("y".into(), Some(2)), 3),
            done(0, Action::Get(Some("xy".into())), 5),
            done(0, Action::Delete(Some(1)), 7),
            done(0, Action::Delete(Some(0)), 9),
            done(0, Action::Increment(Some(1)), 11),
            done(0, Action::Get(Some("1".into())), 13),
            done(0, Action::Replace(Some("1".into()), "2".into()), 15),
        ];
        assert_eq!(check_within(&history, 100), Verdict::Linearizable);

        for at in [1, 2, 3, 4, 5, 6, 7] {
            let mut wrong = history.clone();
            if let Some(operation) = wrong.get_mut(at) {
                operation.action = match &operation.action {
                    Action::Append(token, _) => Action::Append(token.clone(), Some(7)),
                    Action::Get(_) => Action::Get(None),
                    Action::Delete(_) => Action::Delete(Some(7)),
                    Action::Replace(_, value) => Action::Replace(None, value.clone()),
                    _ => Action::Increment(Some(7)),
                };
            }
            let verdict = check_within(&wrong, 100);
            assert!(matches!(verdict, Verdict::Violated(0, _)), "{at}");
        }
    }
}
