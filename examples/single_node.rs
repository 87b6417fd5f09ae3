//! A raft group of one node, which runs on a thread and receives proposals through a channel. Each
//! proposal gets a response when it has been applied, and all data survives restarts.
//!
//! `cargo run --example single_node [DIRECTORY]`; the default is a temporary directory.

use std::collections::BTreeMap;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use raft_rocks::raft::eraftpb::{ConfState, Entry};
use raft_rocks::raft::{Config, RawNode, StateRole};
use raft_rocks::{RaftMachineStorage, StoreOptions};

const TICK: Duration = Duration::from_millis(100);
/// The column family of the state machine: keys and their latest values.
const PAIRS: &str = "pairs";

type Failure = Box<dyn Error + Send + Sync>;

struct Put {
    key: String,
    value: String,
    /// Receives the index once the put is applied. If it closes before, the outcome is unknown.
    applied: SyncSender<u64>,
}

fn main() -> Result<(), Failure> {
    let scratch = tempfile::tempdir()?;
    let dir = std::env::args_os()
        .nth(1)
        .map_or(scratch.path().join("node-1"), PathBuf::from);
    for _ in 0..3 {
        let (pairs, term) = put_ten(&dir)?;
        println!("term {term}: 10 puts applied, {pairs} pairs in all; stopping the node");
    }
    Ok(())
}

/// Starts the node, adds ten pairs and stops the node. Returns the number of all pairs, and the
/// term.
fn put_ten(dir: &Path) -> Result<(usize, u64), Failure> {
    let node = Node::open(dir)?;
    let storage = node.storage.clone();
    let (puts, inbox) = sync_channel(16);
    let thread = thread::spawn(move || node.run(&inbox));

    let before = count_pairs(&storage)?;
    let all_applied = (before..before + 10).all(|number| {
        let (applied, response) = sync_channel(1);
        let (key, value) = (format!("key-{number}"), format!("value-{number}"));
        puts.send(Put {
            key,
            value,
            applied,
        })
        .is_ok()
            && response.recv().is_ok()
    });
    drop(puts); // The node stops when the channel is closed.
    thread.join().map_err(|_| "the node panicked")??;
    if !all_applied {
        return Err("a put got no response; its outcome is unknown".into());
    }
    Ok((count_pairs(&storage)?, storage.hard_state().term))
}

fn count_pairs(storage: &RaftMachineStorage) -> Result<usize, Failure> {
    let database = storage.store().database();
    let pairs = database.scan(PAIRS, ..)?;
    Ok(pairs.collect::<Result<Vec<_>, _>>()?.len())
}

struct Node {
    raft: RawNode<RaftMachineStorage>,
    storage: RaftMachineStorage,
    /// The pending proposals by index, with the terms of their entries.
    proposed: BTreeMap<u64, (u64, SyncSender<u64>)>,
}

impl Node {
    fn open(dir: &Path) -> Result<Self, Failure> {
        let mut options = StoreOptions::default();
        options.column_families = vec![PAIRS.to_owned()];
        let storage = RaftMachineStorage::open_or_create(dir, options)?;
        if storage.conf_state() == ConfState::default() {
            storage.bootstrap((vec![1], vec![]), b"")?;
        }
        // The pairs match the stored applied index, because one write changes both.
        let config = Config {
            applied: storage.applied_index(),
            ..Config::new(1)
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raft = RawNode::new(&config, storage.clone(), &logger)?;
        raft.campaign()?; // The only voter need not wait for its election timeout.
        Ok(Node {
            raft,
            storage,
            proposed: BTreeMap::new(),
        })
    }

    fn run(mut self, inbox: &Receiver<Put>) -> Result<(), Failure> {
        let mut next_tick = Instant::now() + TICK;
        loop {
            while self.raft.has_ready() {
                self.handle_ready()?;
            }
            match inbox.recv_timeout(next_tick.saturating_duration_since(Instant::now())) {
                Ok(put) => {
                    self.propose(put)?;
                    // All waiting proposals share the next Ready, and therefore one sync.
                    for put in inbox.try_iter() {
                        self.propose(put)?;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.raft.tick();
                    next_tick = Instant::now() + TICK;
                }
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
        }
    }

    fn propose(&mut self, put: Put) -> Result<(), Failure> {
        if self.raft.raft.state != StateRole::Leader {
            return Ok(()); // Dropping `put.applied` notifies the client.
        }
        let Put {
            key,
            value,
            applied,
        } = put;
        self.raft
            .propose(vec![], format!("{key}={value}").into_bytes())?;
        // Index and term identify an entry, even after a change of leader or a restart.
        let (index, term) = (self.raft.raft.raft_log.last_index(), self.raft.raft.term);
        self.proposed.insert(index, (term, applied));
        Ok(())
    }

    /// Writes a Ready, applies the entries committed before it, and then those that the write
    /// itself has committed. A single node has no messages to send.
    fn handle_ready(&mut self) -> Result<(), Failure> {
        let mut ready = self.raft.ready();
        self.storage.write_ready(&ready)?;
        self.apply(&ready.take_committed_entries())?;
        let mut light = self.raft.advance(ready);
        self.apply(&light.take_committed_entries())?;
        self.raft.advance_apply();
        Ok(())
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<(), Failure> {
        let Some(last) = entries.last() else {
            return Ok(());
        };
        let mut batch = self.storage.batch().set_applied(last.index);
        for entry in entries {
            let command = std::str::from_utf8(&entry.data)?;
            // A new leader starts its term with an empty entry.
            if let Some((key, value)) = command.split_once('=') {
                batch = batch.put(PAIRS, key, value);
            }
        }
        batch.write()?;
        for entry in entries {
            if let Some((term, applied)) = self.proposed.remove(&entry.index)
                && term == entry.term
            {
                // The client may have stopped waiting.
                let _ = applied.try_send(entry.index);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[test]
fn pairs_survive_a_restart() -> Result<(), Failure> {
    let dir = tempfile::tempdir()?;
    assert_eq!(put_ten(dir.path())?, (10, 2));
    assert_eq!(put_ten(dir.path())?, (20, 3));
    Ok(())
}
