//! Known keys of a cluster, to compare with the data of a node.
//!
//! A write with an unknown outcome may take effect later. Its key is not used again, so each other
//! key has exactly one allowed value.

use std::net::SocketAddr;
use std::time::Duration;

use fastrand::Rng;
use redis::{Pipeline, RedisError, RedisResult};

use crate::admin::connect;

const KEYS: usize = 40;
const KEYS_PER_WRITE: usize = 12;
/// The length of a value. With small memtables, a few writes fill a table.
const VALUE_BYTES: std::ops::Range<usize> = 20..3_000;
/// The timeout of a request, which is longer than a node's wait for a leader.
const TIMEOUT: Duration = Duration::from_secs(8);

/// The keys with their acknowledged values.
#[derive(Debug)]
pub struct Keys {
    keys: Vec<Key>,
    /// The number of the last write.
    written: u64,
}

#[derive(Clone, Debug, Default)]
struct Key {
    /// Rises after each unknown outcome.
    generation: u64,
    /// The write that was acknowledged last.
    written: Option<u64>,
}

/// Why the data of a node was not found to be complete.
#[derive(Debug)]
pub enum Difference {
    /// The node returned a wrong value.
    Wrong(String),
    /// The node returned errors, but no wrong value.
    Failed(RedisError),
}

impl Default for Keys {
    fn default() -> Self {
        Keys {
            keys: vec![Key::default(); KEYS],
            written: 0,
        }
    }
}

impl Keys {
    /// Writes random keys through a node.
    ///
    /// # Errors
    /// The outcome of a write is unknown.
    pub async fn write(&mut self, node: SocketAddr, rng: &mut Rng) -> RedisResult<()> {
        self.written += 1;
        let first = rng.usize(..KEYS);
        let written: Vec<usize> = (first..first + KEYS_PER_WRITE)
            .map(|at| at % KEYS)
            .collect();
        let mut sets = redis::pipe();
        for (at, key) in self.keys.iter().enumerate() {
            if written.contains(&at) {
                let name = key.name(at);
                sets.set(&name, value(&name, self.written));
            }
        }

        let results = send::<String>(node, sets).await;
        let (mut results, mut failed) = match results {
            Ok(results) => (results.into_iter(), None),
            Err(e) => (Vec::new().into_iter(), Some(e)),
        };

        for (at, key) in self.keys.iter_mut().enumerate() {
            if !written.contains(&at) {
                continue;
            }
            match results.next() {
                Some(Ok(_)) => key.written = Some(self.written),
                other => {
                    key.generation += 1;
                    key.written = None;
                    failed = other.and_then(Result::err).or(failed);
                }
            }
        }
        failed.map_or(Ok(()), Err)
    }

    /// Compares the values that a node returns.
    ///
    /// # Errors
    /// A value is wrong, or the node did not return all of them.
    pub async fn compare(&self, node: SocketAddr) -> Result<(), Difference> {
        let mut gets = redis::pipe();
        for (at, key) in self.keys.iter().enumerate() {
            gets.get(key.name(at));
        }
        let found = send::<Option<String>>(node, gets).await;
        let found = found.map_err(Difference::Failed)?;

        let mut failed = None;
        for ((at, key), found) in self.keys.iter().enumerate().zip(found) {
            let name = key.name(at);
            match (found, key.written) {
                (Err(e), _) => failed = Some(e),
                (Ok(found), Some(written)) if found.as_ref() != Some(&value(&name, written)) => {
                    let found = found.map(|found| found.chars().take(40).collect::<String>());
                    let text = format!("key {name} is {found:?}, expected write {written}");
                    return Err(Difference::Wrong(text));
                }
                (Ok(_), _) => {}
            }
        }
        failed.map_or(Ok(()), |e| Err(Difference::Failed(e)))
    }
}

impl Key {
    fn name(&self, at: usize) -> String {
        format!("key-{at}.{}", self.generation)
    }
}

/// Returns the value of a key after a write, with the number of the write first.
fn value(name: &str, written: u64) -> String {
    let mut rng = Rng::with_seed(written);
    let len = rng.usize(VALUE_BYTES);
    let rest: String = (0..len).map(|_| rng.alphanumeric()).collect();
    format!("{written} {name} {rest}")
}

async fn send<T: redis::FromRedisValue>(
    node: SocketAddr,
    mut commands: Pipeline,
) -> RedisResult<Vec<RedisResult<T>>> {
    let mut connection = connect(node, TIMEOUT).await?;
    commands.ignore_errors().query_async(&mut connection).await
}
