//! Nodes in one thread, and their state machines.

use std::io::{self, Read, Write};

use anyhow::{Context as _, Result, bail, ensure};
use raft_rocks::RaftStore;
use raft_rocks_node::{
    Context, DurableNode, MachineResult, NodeConfig, Outcome, RowMachine, StateMachine,
};

use crate::run::{ROWS, Run, VALUE_LEN, key, noise, options};

/// The name of all clusters.
pub const NAME: &str = "growth";

/// A machine in memory that ignores its commands, and whose snapshots have this length.
pub struct Blank(pub u64);

impl StateMachine for Blank {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context<'_>) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context<'_>) -> MachineResult<()> {
        Ok(out.write_all(&noise(self.0))?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context<'_>) -> MachineResult<()> {
        self.0 = io::copy(snapshot, &mut io::sink())?;
        Ok(())
    }
}

/// A machine with rows that runs a function for each command.
pub struct Rows<F>(pub F);

impl<F: FnMut(&mut Context<'_>) -> MachineResult<()>> RowMachine for Rows<F> {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![ROWS]
    }

    fn apply(&mut self, _: &[u8], context: &mut Context<'_>) -> MachineResult<()> {
        self.0(context)
    }
}

/// The function of a [`Rows`] that adds a row for each command.
pub fn put_row(context: &mut Context<'_>) -> MachineResult<()> {
    context.put(ROWS, key(context.index()), noise(VALUE_LEN));
    Ok(())
}

pub fn config(id: u64) -> NodeConfig {
    NodeConfig::new(NAME, id)
}

/// Returns the sole voter of a new group, which leads it.
pub fn leader<M: StateMachine>(
    store: &RaftStore,
    group: u64,
    machine: M,
) -> Result<DurableNode<M>> {
    let mut node = DurableNode::bootstrap(store.group(group)?, config(1), machine, &[1])?;
    finish(&mut node)?;
    Ok(node)
}

/// Handles the inputs of a sole voter, and fails if a request has no success.
pub fn finish<M: StateMachine>(node: &mut DurableNode<M>) -> Result<()> {
    for (_, outcome) in node.handle_readies(drop)? {
        check_success(&outcome)?;
    }
    Ok(())
}

/// Proposes `count` commands of `len` bytes.
pub fn propose<M: StateMachine>(node: &mut DurableNode<M>, count: u64, len: u64) -> Result<()> {
    for _ in 0..count {
        node.propose(vec![7; len as usize])?;
    }
    Ok(())
}

/// Lets a sole voter apply `count` commands of the usual size, 100 at a time.
pub fn apply<M: StateMachine>(node: &mut DurableNode<M>, count: u64) -> Result<()> {
    for done in (0..count).step_by(100) {
        propose(node, (count - done).min(100), VALUE_LEN)?;
        finish(node)?;
    }
    Ok(())
}

fn check_success<T>(outcome: &Outcome<T>) -> Result<()> {
    match outcome {
        Outcome::Refused(refusal) => bail!("a request was refused: {refusal}"),
        Outcome::Dropped | Outcome::Unknown => bail!("a request was lost"),
        _ => Ok(()),
    }
}

/// The voters 1 to 3, each with its own store. Node 1 leads.
pub struct Cluster(Vec<DurableNode<Blank>>);

impl Cluster {
    pub fn new(run: &Run) -> Result<Cluster> {
        let voters = [1, 2, 3];
        let mut cluster = Cluster(Vec::new());
        for id in voters {
            let storage = RaftStore::create(run.path(&id.to_string()), options())?.group(0)?;
            let node = DurableNode::bootstrap(storage, config(id), Blank(0), &voters)?;
            cluster.0.push(node);
        }

        cluster.node(1)?.campaign();
        cluster.finish(0)?;
        Ok(cluster)
    }

    pub fn node(&mut self, id: u64) -> Result<&mut DurableNode<Blank>> {
        self.0.get_mut(id as usize - 1).context("unknown node")
    }

    /// Ticks each member, and delivers the heartbeats that are due.
    pub fn tick(&mut self) -> Result<()> {
        self.0.iter_mut().for_each(DurableNode::tick);
        self.finish(0)
    }

    /// Delivers envelopes until there is none, and fails unless `requests` requests succeed.
    pub fn finish(&mut self, requests: u64) -> Result<()> {
        let mut successes = 0;
        loop {
            let mut sent = Vec::new();
            for node in &mut self.0 {
                for (_, outcome) in node.handle_readies(|envelope| sent.push(envelope))? {
                    check_success(&outcome)?;
                    successes += 1;
                }
            }

            if sent.is_empty() {
                ensure!(
                    successes == requests,
                    "{successes} of {requests} requests have ended"
                );
                return Ok(());
            }
            for envelope in sent {
                self.node(envelope.to())?.step(envelope)?;
            }
        }
    }
}
