//! Compares the copies of the state that the members hold.
//!
//! A node answers a linearizable read from its own copy. Keys still expire after the clients have
//! stopped, so copies that are read one after the other may differ. A difference counts once a
//! second round of reads has found each copy unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use raft_rocks_testkit::{DEADLINE, try_until};
use redis::RedisResult;

use crate::admin;

const KEYS_PER_REQUEST: usize = 100;

/// The result of a comparison.
#[derive(Debug)]
pub struct Comparison {
    /// The number of keys that any node has.
    pub keys: usize,
    /// One line for each difference.
    pub differences: Vec<String>,
}

/// The state of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Replica {
    /// The number of keys, which the machine stores separately.
    count: u64,
    entries: BTreeMap<String, Entry>,
}

/// The state of one key. Its version is a hash of these fields.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    value: Option<String>,
    /// The response to PEXPIRETIME.
    expiry_ms: i64,
}

/// Compares all keys with their values and expiries on nodes without other clients.
///
/// # Errors
/// A node serves no reads, or the state keeps changing.
pub async fn compare(nodes: &[SocketAddr]) -> Result<Comparison> {
    let mut previous = Ok(Vec::new());
    let compared = try_until("all replicas are read at rest", async || {
        let current = read_all(nodes).await;
        if let Ok(replicas) = &current {
            let comparison = Comparison::of(replicas);
            if comparison.differences.is_empty() || current == previous {
                return Some(comparison);
            }
        }

        previous = current;
        None
    })
    .await;
    compared.with_context(|| format!("the last error was {:?}", previous.err()))
}

async fn read_all(nodes: &[SocketAddr]) -> RedisResult<Vec<Replica>> {
    let mut replicas = Vec::new();
    for node in nodes {
        replicas.push(read(*node).await?);
    }
    Ok(replicas)
}

async fn read(node: SocketAddr) -> RedisResult<Replica> {
    let mut connection = admin::connect(node, DEADLINE).await?;
    let all_keys: Vec<String> = admin::request(&mut connection, &["KEYS", "*"]).await?;
    let count = admin::request(&mut connection, &["DBSIZE"]).await?;

    let mut entries = BTreeMap::new();
    for keys in all_keys.chunks(KEYS_PER_REQUEST) {
        let mut reads = redis::pipe();
        for key in keys {
            reads.get(key).cmd("PEXPIRETIME").arg(key);
        }

        let responses: Vec<(Option<String>, i64)> = reads.query_async(&mut connection).await?;
        for (key, (value, expiry_ms)) in keys.iter().zip(responses) {
            entries.insert(key.clone(), Entry { value, expiry_ms });
        }
    }
    Ok(Replica { count, entries })
}

impl Comparison {
    fn of(replicas: &[Replica]) -> Self {
        let mut differences = Vec::new();

        let counts = Vec::from_iter(replicas.iter().map(|replica| replica.count));
        if !are_equal(&counts) {
            differences.push(format!("the replicas count {counts:?} keys"));
        }

        let keys = BTreeSet::from_iter(replicas.iter().flat_map(|replica| replica.entries.keys()));
        for &key in &keys {
            let entries = Vec::from_iter(replicas.iter().map(|replica| replica.entries.get(key)));
            if !are_equal(&entries) {
                differences.push(format!("{key}: the replicas have {entries:?}"));
            }
        }

        Comparison {
            keys: keys.len(),
            differences,
        }
    }
}

fn are_equal<T: PartialEq>(items: &[T]) -> bool {
    items.iter().all(|item| Some(item) == items.first())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(count: u64, key: &str, value: &str, expiry_ms: i64) -> Replica {
        let value = Some(value.to_owned());
        let entries = BTreeMap::from([(key.to_owned(), Entry { value, expiry_ms })]);
        Replica { count, entries }
    }

    #[test]
    fn comparison_finds_other_counts_keys_values_and_expiries() {
        let intact = replica(1, "a", "x", -1);
        for (third, expected) in [
            (intact.clone(), 0),
            (replica(2, "a", "x", -1), 1),
            (replica(1, "b", "x", -1), 2),
            (replica(1, "a", "y", -1), 1),
            (replica(1, "a", "x", 7), 1),
        ] {
            let comparison = Comparison::of(&[intact.clone(), intact.clone(), third]);
            assert_eq!(comparison.differences.len(), expected, "{comparison:?}");
        }
    }
}
