//! Recipes for a node on a plain `RawNode`: its first start, joins, restarts, the `Ready` loop, and
//! the three places for the application's data. Copy the files that you need.
//!
//! `cargo run --example recipes` creates a group of three, adds a fourth node, and restarts all of
//! them. `tests/engine/plain_cluster.rs` runs the same files with random faults.

mod elsewhere;
mod in_memory;
mod in_store;
mod machine;
mod node;
mod pipeline;
#[expect(dead_code, reason = "this program imports no store")]
mod start;
mod support;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};

use raft_rocks::StoreOptions;
use raft_rocks::raft::eraftpb::{ConfChange, ConfChangeType, Message};
use raft_rocks::raft::{Config, StateRole};

use machine::Machine;
use node::Node;
use pipeline::{Pipeline, Written};
use support::Result;

const INITIAL_MEMBERS: [u64; 3] = [1, 2, 3];
/// This node also shows the asynchronous writes.
const JOINER: u64 = 4;

fn options() -> StoreOptions {
    StoreOptions::default().with_column_families([in_store::FAMILY])
}

enum Input {
    Message(Box<Message>),
    Written(Written),
}

/// All nodes in one thread, with a channel as their network.
struct Cluster {
    nodes: BTreeMap<u64, Node>,
    pipeline: Pipeline,
    sender: Sender<(u64, Input)>,
    inputs: Receiver<(u64, Input)>,
}

impl Cluster {
    fn start(root: &Path) -> Result<Cluster> {
        let (mut nodes, (sender, inputs)) = (BTreeMap::new(), channel());
        for id in 1..=JOINER {
            let storage = start::open(&root.join(id.to_string()), options(), id)?;
            let machine: Box<dyn Machine> = match id {
                1 => Box::new(in_memory::InMemory::default()),
                2 => Box::new(elsewhere::Elsewhere::open(root.join("data-of-2"))?),
                _ => Box::new(in_store::InStore),
            };
            // With these two options, a removed node cannot disturb the group.
            let config = Config {
                pre_vote: true,
                check_quorum: true,
                ..Config::new(id)
            };
            let sender = sender.clone();
            let send = move |m: Message| drop(sender.send((m.to, Input::Message(Box::new(m)))));
            nodes.insert(id, Node::start(config, storage, machine, Box::new(send))?);
        }
        Ok(Cluster {
            nodes,
            pipeline: Pipeline::default(),
            sender,
            inputs,
        })
    }

    /// Runs the nodes for some ticks, and returns the leader.
    fn run(&mut self) -> Result<&mut Node> {
        for _ in 0..1000 {
            for id in 1..=JOINER {
                self.handle(id, None)?;
            }
            while let Ok((id, input)) = self.inputs.try_recv() {
                self.handle(id, Some(input))?;
            }
        }
        let is_leader = |node: &&mut Node| node.raw.raft.state == StateRole::Leader;
        Ok(self.nodes.values_mut().find(is_leader).ok_or("no leader")?)
    }

    /// Passes an input to a node, or else a tick.
    fn handle(&mut self, id: u64, input: Option<Input>) -> Result<()> {
        let node = self.nodes.get_mut(&id).ok_or("no such node")?;
        match input {
            // raft-rs refuses the responses of nodes that are not members.
            Some(Input::Message(message)) => drop(node.raw.step(*message)),
            Some(Input::Written(written)) => self.pipeline.on_written(node, written)?,
            None if id == JOINER => self.pipeline.tick(node),
            None => drop(node.raw.tick()),
        }
        if id != JOINER {
            return node.handle_readies();
        }
        let sender = self.sender.clone();
        let notify = move |written| drop(sender.send((id, Input::Written(written))));
        self.pipeline.submit_readies(node, notify)?;
        // A real node does not wait here. These ticks take no time, and would outrun the disk.
        Ok(node.raw.store().wait_until_durable()?)
    }
}

fn main() -> Result<()> {
    let root = tempfile::tempdir()?;
    for id in 1..=JOINER {
        let initial_members = (id != JOINER).then_some(&INITIAL_MEMBERS[..]);
        start::create(
            &root.path().join(id.to_string()),
            options(),
            id,
            initial_members,
        )?;
    }
    let mut cluster = Cluster::start(root.path())?;
    cluster.run()?.raw.propose(vec![], b"visits".to_vec())?;
    // The new node catches up as a learner, so that no majority has to wait for it.
    for kind in [ConfChangeType::AddLearnerNode, ConfChangeType::AddNode] {
        let mut change = ConfChange::default();
        change.node_id = JOINER;
        change.set_change_type(kind);
        cluster.run()?.raw.propose_conf_change(vec![], change)?;
    }
    cluster.run()?;
    drop(cluster);

    let mut cluster = Cluster::start(root.path())?;
    cluster.run()?.raw.propose(vec![], b"visits".to_vec())?;
    cluster.run()?;
    for (id, node) in &cluster.nodes {
        let (_, counters) = node.machine.read(node.raw.store())?;
        let mut voters = node.raw.raft.prs().conf().to_conf_state().voters;
        voters.sort_unstable();
        println!("node {id}: voters {voters:?}, counters {counters:?}");
        assert_eq!(
            (voters, counters.get("visits")),
            (vec![1, 2, 3, 4], Some(&2))
        );
    }
    Ok(())
}

#[test]
fn group_grows_and_restarts() -> Result<()> {
    main()
}
