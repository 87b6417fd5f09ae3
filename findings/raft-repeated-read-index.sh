#!/usr/bin/env bash
# raft 0.7.0 (crates.io): repeated messages make a deposed leader confirm a stale read, in the mode
# `ReadOnlyOption::Safe` and although each read has a unique context.
#
# The leader matches heartbeat responses to reads by their context, and a confirmed read also confirms all earlier
# ones in its queue. A late copy of a follower's request puts an old context at the end of this queue, and a late
# response with this context then confirms the whole queue.
#
# Here node 2 reads once. Node 1, the leader, is then cut off, and the others commit up to index 3. Node 1 begins
# a read, and gets copies of the old messages. Observed:
#
#   copies of the responses:             committed 3, node 1 may read at None
#   copies of the request and responses: committed 3, node 1 may read at Some(1)
#
# Remedy: the leader makes the context of each received `MsgReadIndex` unique, or the transport never repeats it.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
mkdir "$dir/src"

cat >"$dir/Cargo.toml" <<'TOML'
[package]
name = "repeated-read-index"
version = "0.0.0"
edition = "2021"
[dependencies]
raft = { version = "=0.7.0", default-features = false, features = ["protobuf-codec"] }
slog = "2"
[workspace]
TOML

cat >"$dir/src/main.rs" <<'RUST'
use raft::eraftpb::{Message, MessageType};
use raft::{storage::MemStorage, Config, RawNode};

/// Runs these nodes until they are idle, and returns all messages that they have sent.
fn settle(nodes: &mut [RawNode<MemStorage>]) -> Vec<Message> {
    let mut all = Vec::new();
    while let Some(node) = nodes.iter_mut().find(|node| node.has_ready()) {
        let mut ready = node.ready();
        node.store().wl().append(ready.entries()).unwrap();
        let sent = [ready.take_messages(), ready.take_persisted_messages(), node.advance(ready).take_messages()];
        node.advance_apply();
        for message in sent.concat() {
            if let Some(to) = nodes.iter_mut().find(|node| node.raft.id == message.to) {
                to.step(message.clone()).unwrap();
            }
            all.push(message);
        }
    }
    all
}

fn trial(repeats_request: bool) -> (u64, Option<u64>) {
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    let store = || MemStorage::new_with_conf_state((vec![1, 2, 3], vec![]));
    let mut nodes = [1, 2, 3].map(|id| RawNode::new(&Config::new(id), store(), &logger).unwrap());
    nodes[0].campaign().unwrap();
    settle(&mut nodes);
    nodes[1].read_index(b"first".to_vec());
    let copies = settle(&mut nodes);

    nodes[1].campaign().unwrap();
    settle(&mut nodes[1..]);
    nodes[1].propose(vec![], b"write".to_vec()).unwrap();
    settle(&mut nodes[1..]);

    nodes[0].read_index(b"second".to_vec());
    for copy in copies {
        if copy.to == 1 && (repeats_request || copy.get_msg_type() != MessageType::MsgReadIndex) {
            nodes[0].step(copy).unwrap();
        }
    }
    let read = nodes[0].ready().take_read_states().into_iter().find(|read| read.request_ctx == b"second");
    (nodes[1].raft.raft_log.committed, read.map(|read| read.index))
}

fn main() {
    for (copies, repeats_request, expected) in [("responses", false, None), ("request and responses", true, Some(1))] {
        let (committed, read) = trial(repeats_request);
        println!("copies of the {copies}: committed {committed}, node 1 may read at {read:?}");
        assert_eq!((committed, read), (3, expected));
    }
}
RUST

cargo run --quiet --manifest-path "$dir/Cargo.toml" --target-dir "$dir/target"
