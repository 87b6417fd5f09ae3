//! `DurableNode`. The time of a request includes the calls of `handle_readies` that end it.

mod cluster;

use std::time::Duration;

use anyhow::Result;
use raft_rocks::raft::eraftpb::{ConfChangeType, Message, MessageType};
use raft_rocks_node::{Context, DurableNode, Envelope, StateMachine};
use raft_rocks_testkit::envelope::Wire;

use self::cluster::{Blank, Cluster, NAME, Rows, apply, config, finish, leader, propose, put_row};
use crate::case::{Case, case};
use crate::clock::{mean, once, refusal, repeated};
use crate::run::{ROWS, Run, VALUE_LEN, entries, index, key};

pub const CASES: &[Case] = &[
    case("propose N commands", 500, |run| {
        commands_alone(run, run.n, VALUE_LEN)
    }),
    case("propose a command of N bytes", 65_536, |run| {
        commands_alone(run, 1, run.n)
    }),
    case("propose N commands to the leader of three", 500, |run| {
        commands_in_cluster(run, 1)
    }),
    case("propose N commands to a follower", 500, |run| {
        commands_in_cluster(run, 2)
    }),
    case("propose a command after N", 2000, |run| {
        let mut node = node_after_commands(run, Blank(0))?;
        mean(200, |_| apply(&mut node, 1))
    }),
    case("propose N commands that put a row", 500, |run| {
        let mut node = leader(&run.store()?, 0, Rows(put_row))?;
        once(|| apply(&mut node, run.n))
    }),
    case("a command with N delete_ranges and gets", 2000, |run| {
        let machine = Rows(|context: &mut Context<'_>| {
            for number in 0..run.n {
                context.delete_range(ROWS, key(2 * number)..key(2 * number + 1));
                context.get(ROWS, key(2 * number + 1))?;
            }
            Ok(())
        });
        let mut node = leader(&run.store()?, 0, machine)?;
        once(|| apply(&mut node, 1))
    }),
    case("N reads on a follower", 500, |run| {
        let mut cluster = Cluster::new(run)?;
        once(|| {
            for _ in 0..run.n {
                cluster.node(2)?.read();
            }
            cluster.finish(run.n)
        })
    }),
    case("add N learners", 100, |run| {
        let mut node = leader(&run.store()?, 0, Blank(0))?;
        once(|| add_learners(&mut node, run.n))
    }),
    case("refuse 10,000 and N learners", 10_000, |run| {
        let mut node = leader(&run.store()?, 0, Blank(0))?;
        let changes = learners(10_000 + run.n);
        refusal(|| node.change_members(&changes))
    }),
    case("status with N learners", 10, |run| {
        let node = node_with_learners(run)?;
        repeated(|| Ok(node.status()))
    }),
    case("tick with N learners", 10, |run| {
        let mut node = node_with_learners(run)?;
        mean(100, |_| tick(&mut node))
    }),
    case("propose a command with N learners", 10, |run| {
        let mut node = node_with_learners(run)?;
        mean(100, |_| apply(&mut node, 1))
    }),
    case("tick N idle nodes with snapshots of 70 KB", 50, |run| {
        let store = run.store()?;
        let mut nodes = Vec::new();
        for group in 1..=run.n {
            let mut node = leader(&store, group, Blank(70_000))?;
            apply(&mut node, 1)?;
            create_snapshot(&mut node)?;
            nodes.push(node);
        }
        mean(20, |_| nodes.iter_mut().try_for_each(tick))
    }),
    case(
        "N ticks of each member of an idle group of three",
        1000,
        |run| {
            let mut cluster = Cluster::new(run)?;
            once(|| (0..run.n).try_for_each(|_| cluster.tick()))
        },
    ),
    case("snapshot of N rows", 2000, |run| {
        let mut node = node_after_commands(run, Rows(put_row))?;
        once(|| create_snapshot(&mut node))
    }),
    case("restart and apply N commands", 2000, |run| {
        let storage = node_after_commands(run, Blank(0))?.storage().clone();
        let storage = run.reopen(storage)?;
        once(|| {
            let mut node = DurableNode::restart(storage, config(1), Blank(0))?;
            finish(&mut node)?;
            Ok(node)
        })
    }),
    case("to_bytes with N entries", 100, |run| {
        let envelope = Envelope::from_bytes(&append_envelope(run.n))?;
        repeated(|| Ok(envelope.to_bytes()?))
    }),
    case("from_bytes with N entries", 100, |run| {
        let bytes = append_envelope(run.n);
        repeated(|| Ok(Envelope::from_bytes(&bytes)?))
    }),
    case("refuse an envelope with N blank entries", 200_000, |run| {
        let mut message = append_message();
        message.entries = vec![Default::default(); run.n as usize].into();
        let bytes = Wire::raft(NAME, message).encode();
        refusal(|| Envelope::from_bytes(&bytes))
    }),
];

/// Times `count` commands of `len` bytes, which a sole voter gets at once.
fn commands_alone(run: &Run, count: u64, len: u64) -> Result<Duration> {
    let mut node = leader(&run.store()?, 0, Blank(0))?;
    mean(5, |_| {
        propose(&mut node, count, len)?;
        finish(&mut node)
    })
}

/// Times N commands, which the node `id` of three gets at once.
fn commands_in_cluster(run: &Run, id: u64) -> Result<Duration> {
    let mut cluster = Cluster::new(run)?;
    once(|| {
        propose(cluster.node(id)?, run.n, VALUE_LEN)?;
        cluster.finish(run.n)
    })
}

fn node_after_commands<M: StateMachine>(run: &Run, machine: M) -> Result<DurableNode<M>> {
    let mut node = leader(&run.store()?, 0, machine)?;
    apply(&mut node, run.n)?;
    Ok(node)
}

fn node_with_learners(run: &Run) -> Result<DurableNode<Blank>> {
    let mut node = leader(&run.store()?, 0, Blank(0))?;
    add_learners(&mut node, run.n)?;
    Ok(node)
}

fn add_learners(node: &mut DurableNode<Blank>, count: u64) -> Result<()> {
    node.change_members(&learners(count))?;
    finish(node)
}

fn learners(count: u64) -> Vec<(ConfChangeType, u64)> {
    Vec::from_iter((2..2 + count).map(|id| (ConfChangeType::AddLearnerNode, id)))
}

fn tick(node: &mut DurableNode<Blank>) -> Result<()> {
    node.tick();
    finish(node)
}

fn create_snapshot<M: StateMachine>(node: &mut DurableNode<M>) -> Result<()> {
    node.request_snapshot();
    finish(node)?;
    Ok(node.wait_for_snapshot()?)
}

/// Returns an append from node 1 to node 2 without entries.
fn append_message() -> Message {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgAppend);
    message.from = 1;
    message.to = 2;
    message.term = 1;
    message.index = index(0) - 1;
    message.log_term = 1;
    message
}

/// Returns an encoded envelope with `count` entries.
fn append_envelope(count: u64) -> Vec<u8> {
    let mut message = append_message();
    message.entries = entries(0..count, 1).into();
    Wire::raft(NAME, message).encode()
}
