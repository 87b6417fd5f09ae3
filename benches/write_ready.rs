//! Cost of `write_ready` under each fsync policy, with otherwise default options.
//!
//! The Readies are those of a follower under load: each has new entries, and a commit index that
//! covers the previous ones. Only the write is timed, not the work of raft-rs.
#![allow(
    clippy::unwrap_used,
    missing_docs,
    reason = "a bench is not a library, and may panic"
)]

mod support;

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use raft_rocks::raft::eraftpb::{Message, MessageType};
use raft_rocks::raft::{Config, RawNode};
use raft_rocks::{FsyncPolicy, RaftMachineStorage, StoreOptions};
use tempfile::TempDir;

const ENTRY_BYTES: usize = 256;
const BATCHES: [usize; 3] = [1, 16, 64];

const LEADER: u64 = 1;
const FOLLOWER: u64 = 2;
const TERM: u64 = 2;

struct Follower {
    node: RawNode<RaftMachineStorage>,
    payload: Vec<u8>,
    _dir: TempDir,
}

impl Follower {
    fn new(fsync: FsyncPolicy) -> Self {
        let dir = support::new_dir();
        let options = StoreOptions::default().with_fsync(fsync);
        let storage = RaftMachineStorage::create(&dir, options).unwrap();
        storage.bootstrap(([LEADER, FOLLOWER], []), b"").unwrap();
        // A producer allows compactions without a snapshot. It gets no requests here.
        storage.set_snapshot_producer(Some(Arc::new(drop)));

        let logger = slog::Logger::root(slog::Discard, slog::o!());
        Follower {
            node: RawNode::new(&Config::new(FOLLOWER), storage, &logger).unwrap(),
            payload: support::noise(ENTRY_BYTES),
            _dir: dir,
        }
    }

    /// Returns the leader's next message, with `count` entries.
    fn next_append(&self, count: usize) -> Message {
        let log = &self.node.raft.raft_log;
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        message.from = LEADER;
        message.to = FOLLOWER;
        message.term = TERM;
        message.index = log.last_index();
        message.log_term = log.last_term();
        message.commit = log.last_index();
        message.entries = support::entries(log.last_index() + 1, count, TERM, &self.payload).into();
        message
    }

    /// Receives `count` entries, and returns the duration of their write.
    fn receive(&mut self, count: usize) -> Duration {
        self.node.step(self.next_append(count)).unwrap();
        let ready = self.node.ready();
        assert!(ready.entries().len() == count && ready.hs().is_some());

        let start = Instant::now();
        self.node.store().write_ready(&ready).unwrap();
        let elapsed = start.elapsed();

        self.node.advance(ready);
        support::compact_if_long(self.node.store());
        elapsed
    }
}

fn write_ready(criterion: &mut Criterion) {
    for batch in BATCHES {
        let name = format!("write_ready/{ENTRY_BYTES}_bytes/batch_{batch}");
        let mut cases = criterion.benchmark_group(name);
        cases.throughput(Throughput::Elements(batch as u64));

        // The policies are innermost, so that the disk rests between bursts of syncs.
        for (policy, fsync) in support::POLICIES {
            let mut follower = LazyCell::new(|| Follower::new(fsync));
            cases.bench_function(policy, |bencher| {
                bencher.iter_custom(|writes| (0..writes).map(|_| follower.receive(batch)).sum());
            });
        }
        cases.finish();
    }
}

criterion_group! {
    name = benches;
    config = support::short_bursts();
    targets = write_ready
}
criterion_main!(benches);
