//! The two examples of a plain `RawNode`, with a follower that needs a snapshot. A tick is 50 ms.

mod limits;

use std::path::Path;
use std::sync::mpsc::{Receiver, channel};

use raft::RawNode;
use raft::eraftpb::{Message, MessageType};
use raft_rocks::{CatchUps, RaftMachineStorage, StoreOptions, raft_config};
use raft_rocks_testkit::{DEADLINE, Effort, brief_and_thorough, scratch};
use tempfile::TempDir;

use crate::common::sole_voter::{lead_waiting_learner, write_and_compact};
use crate::embed_async::{self, Written};
use crate::embed_storage;

const TICKS_PER_SECOND: u64 = 20;
const WRITES_PER_TICK: u64 = 50;
/// The kept entries of the asynchronous example. The blocking one has a smaller constant.
const KEPT_ENTRIES: u64 = 5_000;

const STARTS: [fn(u64, &Path) -> Example; 2] = [Example::blocking, Example::asynchronous];

enum Example {
    Blocking(embed_storage::Node),
    Asynchronous(embed_async::Node, Receiver<Written>),
}

impl Example {
    fn blocking(id: u64, dir: &Path) -> Example {
        Example::Blocking(embed_storage::Node::start(id, dir).unwrap())
    }

    fn asynchronous(id: u64, dir: &Path) -> Example {
        let storage = RaftMachineStorage::open(dir, StoreOptions::default()).unwrap();
        let (sender, completions) = channel();
        let node = embed_async::Node::start(&raft_config(id), storage, sender).unwrap();
        Example::Asynchronous(node, completions)
    }

    fn raw(&mut self) -> &mut RawNode<RaftMachineStorage> {
        match self {
            Example::Blocking(node) => &mut node.raw,
            Example::Asynchronous(node, _) => &mut node.raw,
        }
    }

    /// Gives the node its messages and a tick, and returns the messages that it sends.
    fn run_round(&mut self, inbox: Vec<Message>) -> Vec<Message> {
        for message in inbox {
            self.raw().step(message).unwrap();
        }

        let mut sent = Vec::new();
        match self {
            Example::Blocking(node) => {
                node.tick();
                node.handle_readies(|message| sent.push(message)).unwrap();
            }
            Example::Asynchronous(node, completions) => {
                node.tick();
                while node.raw.has_ready() {
                    sent.extend(node.submit_ready().unwrap());
                    while node.pending_writes > 0 {
                        let written = completions.recv_timeout(DEADLINE).unwrap();
                        sent.extend(node.on_written(written).unwrap());
                    }
                }
                node.snapshot_and_compact(KEPT_ENTRIES).unwrap();
            }
        }
        sent
    }
}

/// The follower's reaction to a snapshot.
#[derive(Clone, Copy)]
enum OnSnapshot {
    Drop,
    /// The follower's thread is busy for this many seconds.
    Restore(u64),
}

/// A leader and a learner, whose entries the leader has compacted.
struct Pair {
    leader: Example,
    follower: Example,
    to_leader: Vec<Message>,
    to_follower: Vec<Message>,
    /// The remaining ticks of the follower's restore, during which it sends nothing.
    busy_ticks: u64,
    sent_snapshots: u64,
    _root: TempDir,
}

impl Pair {
    fn new(start: fn(u64, &Path) -> Example) -> Pair {
        let root = scratch().unwrap();
        let [mut leader, follower] = [1, 2].map(|id| {
            let dir = root.path().join(id.to_string());
            let storage = RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap();
            storage.bootstrap(([1], [2]), b"{}").unwrap();
            storage.close().unwrap();
            start(id, &dir)
        });
        leader.raw().campaign().unwrap();

        let mut pair = Pair {
            leader,
            follower,
            to_leader: Vec::new(),
            to_follower: Vec::new(),
            busy_ticks: 0,
            sent_snapshots: 0,
            _root: root,
        };
        pair.propose(2 * KEPT_ENTRIES);
        pair.leader.run_round(Vec::new());
        pair
    }

    fn propose(&mut self, count: u64) {
        for _ in 0..count {
            self.leader.raw().propose(vec![], b"x".to_vec()).unwrap();
        }
    }

    fn run(&mut self, seconds: u64, writes_per_tick: u64, on_snapshot: OnSnapshot) {
        let is_snapshot = |message: &Message| message.get_msg_type() == MessageType::MsgSnapshot;
        for _ in 0..seconds * TICKS_PER_SECOND {
            self.propose(writes_per_tick);
            let responses = match self.busy_ticks {
                0 => std::mem::take(&mut self.to_leader),
                _ => Vec::new(),
            };
            for message in self.leader.run_round(responses) {
                self.sent_snapshots += u64::from(is_snapshot(&message));
                self.to_follower.push(message);
            }

            if self.busy_ticks > 0 {
                self.busy_ticks -= 1;
                continue;
            }

            // Heartbeats overtake other messages, so their responses precede that to a snapshot.
            let mut inbox = std::mem::take(&mut self.to_follower);
            inbox.sort_by_key(|message| message.get_msg_type() != MessageType::MsgHeartbeat);
            if inbox.iter().any(is_snapshot) {
                match on_snapshot {
                    OnSnapshot::Drop => inbox.retain(|message| !is_snapshot(message)),
                    OnSnapshot::Restore(seconds) => self.busy_ticks = seconds * TICKS_PER_SECOND,
                }
            }
            self.to_leader = self.follower.run_round(inbox);
            self.leader.raw().ping();
        }
    }

    fn lag(&mut self) -> u64 {
        self.leader.raw().raft.raft_log.applied - self.follower.raw().raft.raft_log.applied
    }

    fn leader_entries(&mut self) -> u64 {
        let log = self.leader.raw().store().log_range();
        log.end - log.start
    }
}

/// Regression: the loops reported each snapshot as delivered, and so sent one per heartbeat.
#[test]
fn dropped_snapshot_is_repeated_after_growing_pauses() {
    for start in STARTS {
        let mut pair = Pair::new(start);

        pair.run(10, 0, OnSnapshot::Drop);
        assert_eq!(pair.sent_snapshots, 3);
        pair.run(50, 0, OnSnapshot::Drop);
        assert_eq!(pair.sent_snapshots, 5);

        pair.run(20, 0, OnSnapshot::Restore(0));
        assert_eq!(pair.lag(), 0);
    }
}

/// Regression: the leader compacted its log during each restore, so the follower never caught up.
fn slow_restore_under_load_needs_one_snapshot(effort: Effort) {
    for start in effort.first_or_all(STARTS) {
        let mut pair = Pair::new(start);

        pair.run(14, WRITES_PER_TICK, OnSnapshot::Restore(12));

        assert_eq!(pair.sent_snapshots, 1);
        assert!(pair.lag() <= WRITES_PER_TICK);
        assert!(pair.leader_entries() <= 2 * KEPT_ENTRIES);
    }
}
brief_and_thorough!(slow_restore_under_load_needs_one_snapshot);

#[test]
fn leader_keeps_limited_entries_for_a_restore_that_never_ends() {
    let mut pair = Pair::new(Example::blocking);
    let endless = OnSnapshot::Restore(3_600);
    pair.run(1, 0, endless);

    pair.run(1, 100_000 / TICKS_PER_SECOND, endless);
    assert!(pair.leader_entries() >= 100_000);

    pair.run(1, 1, endless);
    assert!(pair.leader_entries() <= 2 * KEPT_ENTRIES);
}

/// Regression: under load, a compaction overtook each snapshot before it was complete.
#[test]
fn leader_keeps_the_entries_after_a_snapshot_that_is_being_produced() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap();
    let mut node = lead_waiting_learner(&storage);
    let mut catch_ups = CatchUps::default();
    let pinned = node.raft.raft_log.applied;

    // The ticks include a check of the quorum, at which raft-rs forgets who has been active.
    for _ in 0..50 {
        write_and_compact(&mut node, &mut catch_ups, b"x".into());
        node.tick();
        catch_ups.tick(&mut node);
    }

    let members = storage.conf_state();
    storage.create_snapshot(pinned, &members, b"").unwrap();
}

/// The follower asks for a snapshot although it has all entries, so raft-rs ignores its response.
#[test]
fn follower_gets_entries_again_after_a_requested_snapshot() {
    let mut pair = Pair::new(Example::asynchronous);
    pair.run(1, 0, OnSnapshot::Restore(0));

    pair.follower.raw().request_snapshot().unwrap();
    pair.run(1, 0, OnSnapshot::Restore(0));
    pair.run(3, 1, OnSnapshot::Restore(0));

    assert_eq!(pair.sent_snapshots, 2);
    assert!(pair.lag() <= 1);
}
