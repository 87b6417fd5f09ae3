//! Writers, and the check of their writes.
//!
//! Each write increments a decimal digit of its own, and is never sent again. That digit thus
//! counts how often the cluster has applied the write. For example, the write 20 adds 100 to the
//! key 1. With a key for each write, the checks could not keep up with the writers.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use raft_rocks_server::testing::Endpoints;
use raft_rocks_testkit::until_blocking;

/// A value has 64 bits.
const DIGITS_PER_KEY: usize = 18;

/// The requests and replies of this many reads fit into the buffers of a socket.
const READS_PER_PIPELINE: usize = 1000;

/// One writer for each node. The drop stops them.
#[derive(Default)]
pub struct Load {
    history: Arc<History>,
    writers: Vec<Writer>,
}

#[derive(Default)]
struct History {
    /// Whether each write was acknowledged, in the order of their numbers.
    writes: Mutex<Vec<bool>>,
    is_closed: AtomicBool,
}

struct Writer {
    acknowledged: Arc<AtomicUsize>,
    thread: JoinHandle<()>,
}

impl Load {
    /// Starts a writer that keeps to `node`, also while that is down.
    pub fn add_writer(&mut self, node: &Endpoints) {
        let acknowledged = Arc::new(AtomicUsize::new(0));

        let node = node.clone();
        let history = Arc::clone(&self.history);
        let count = Arc::clone(&acknowledged);
        let thread = thread::spawn(move || {
            while history.write_until_acknowledged(&node) {
                count.fetch_add(1, Ordering::Relaxed);
            }
        });

        self.writers.push(Writer {
            acknowledged,
            thread,
        });
    }

    /// Waits until each node has acknowledged `count` further writes.
    pub fn wait_for_writes(&self, count: usize) {
        let read = |writer: &Writer| writer.acknowledged.load(Ordering::Relaxed);
        let goals = Vec::from_iter(self.writers.iter().map(|writer| read(writer) + count));

        for (writer, goal) in self.writers.iter().zip(goals) {
            until_blocking("writes through each node", || {
                (read(writer) >= goal).then_some(())
            });
        }
    }

    /// Asserts that `node` has applied each acknowledged write once, and no write twice. The read
    /// is linearizable, and returns the node's own rows.
    pub fn check(&self, node: &Endpoints) {
        let writes = self.history.writes.lock().unwrap().clone();
        let values = read_values(node, writes.len().div_ceil(DIGITS_PER_KEY));

        for (number, is_acknowledged) in writes.into_iter().enumerate() {
            let (key, unit) = key_and_unit(number);
            let times = values[key] / unit % 10;
            assert!(
                times == 1 || (times == 0 && !is_acknowledged),
                "{} has applied the write {number} {times} times; acknowledged: {is_acknowledged}",
                node.redis
            );
        }
    }

    /// Stops the writers, and returns the number of acknowledged writes.
    pub fn stop(&mut self) -> usize {
        self.history.is_closed.store(true, Ordering::Relaxed);
        for writer in self.writers.drain(..) {
            writer.thread.join().unwrap();
        }

        let writes = self.history.writes.lock().unwrap();
        writes
            .iter()
            .filter(|&&is_acknowledged| is_acknowledged)
            .count()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.history.is_closed.store(true, Ordering::Relaxed);
    }
}

impl History {
    /// Sends new writes until `node` acknowledges one. Returns `false` if the load has stopped.
    fn write_until_acknowledged(&self, node: &Endpoints) -> bool {
        until_blocking("an acknowledged write", || {
            if self.is_closed.load(Ordering::Relaxed) {
                return Some(false);
            }
            self.write(node).then_some(true)
        })
    }

    /// Sends a new write, and returns whether `node` has acknowledged it.
    fn write(&self, node: &Endpoints) -> bool {
        let number = {
            let mut writes = self.writes.lock().unwrap();
            writes.push(false);
            writes.len() - 1
        };

        let (key, unit) = key_and_unit(number);
        let reply = node.ask(&format!("INCRBY {key} {unit}"));
        let is_acknowledged = reply.is_some_and(|reply| reply.starts_with(':'));
        self.writes.lock().unwrap()[number] = is_acknowledged;
        is_acknowledged
    }
}

/// Returns the key of a write, and the power of ten that the write adds.
fn key_and_unit(number: usize) -> (usize, u64) {
    let digit = (number % DIGITS_PER_KEY) as u32;
    (number / DIGITS_PER_KEY, 10_u64.pow(digit))
}

/// Returns the values of the first `count` keys, with 0 for a missing one.
fn read_values(node: &Endpoints, count: usize) -> Vec<u64> {
    let requests = Vec::from_iter((0..count).map(|key| format!("GET {key}")));

    let mut values = Vec::new();
    for pipeline in requests.chunks(READS_PER_PIPELINE) {
        let replies = until_blocking("a read without an error", || {
            let replies = node.ask(&pipeline.join("\r\n"))?;
            let has_failed = replies.lines().any(|line| line.starts_with('-'));
            (!has_failed).then_some(replies)
        });

        for line in replies.lines() {
            match line.strip_prefix('$') {
                Some("-1") => values.push(0),
                Some(_length) => {}
                None => values.push(line.parse().unwrap()),
            }
        }
    }

    assert_eq!(values.len(), count);
    values
}
