//! A `RawNode` for each replica, with one `StoreBatch` for the Readies of a store and one for their
//! rows. The loop does only what this load needs: it has no snapshots, requests or checks of space.

use anyhow::{Context as _, Result};
use raft_rocks::raft::eraftpb::{Entry, Message};
use raft_rocks::raft::{RawNode, Ready};
use raft_rocks::{CatchUps, RaftMachineStorage, RaftStore, StateIndex, StoreBatch, raft_config};

use super::load::{Contender, FAMILY, KEY_LEN, VOTERS, command};

type Node = RawNode<RaftMachineStorage>;

/// A store, and its nodes in the order of their groups.
struct Member {
    nodes: Vec<(Node, CatchUps)>,
    store: RaftStore,
}

pub struct PlainLoop {
    /// The members from 1 on.
    members: Vec<Member>,
}

/// The results of a pass over the Readies of one store.
#[derive(Default)]
struct Pass {
    has_had_readies: bool,
    commands: u64,
    /// The messages with their groups.
    sent: Vec<(usize, Message)>,
}

impl Member {
    fn start(store: &RaftStore, id: u64, groups: u64) -> Result<Self> {
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut nodes = Vec::new();
        for group in 0..groups {
            let storage = store.group(group)?;
            let node = storage.start_node(&raft_config(id), StateIndex::Store, &logger)?;
            nodes.push((node, CatchUps::default()));
        }

        let store = store.clone();
        Ok(Member { nodes, store })
    }

    fn handle_readies(&mut self) -> Result<Pass> {
        let mut batch = self.store.batch();
        let mut readies = Vec::new();
        for (group, (node, _)) in self.nodes.iter_mut().enumerate() {
            if node.has_ready() {
                let ready = node.ready();
                batch = batch.push(node.store().batch().ready(&ready));
                readies.push((group, node, ready));
            }
        }

        let mut pass = Pass::default();
        if readies.is_empty() {
            return Ok(pass);
        }
        pass.has_had_readies = true;
        batch.write()?;

        let mut rows = self.store.batch();
        for (group, node, ready) in readies {
            let (messages, committed) = advance(node, ready);
            pass.sent
                .extend(messages.into_iter().map(|message| (group, message)));
            for entry in &committed {
                rows = apply(rows, node.store(), entry);
                pass.commands += u64::from(!entry.data.is_empty());
            }
            node.advance_apply();
        }
        rows.write()?;
        Ok(pass)
    }
}

/// Returns the messages and the committed entries of a Ready that is durable.
fn advance(node: &mut Node, mut ready: Ready) -> (Vec<Message>, Vec<Entry>) {
    let mut messages = ready.take_messages();
    messages.extend(ready.take_persisted_messages());
    let mut committed = ready.take_committed_entries();

    let mut light = node.advance_append(ready);
    messages.extend(light.take_messages());
    committed.extend(light.take_committed_entries());
    (messages, committed)
}

fn apply(rows: StoreBatch, storage: &RaftMachineStorage, entry: &Entry) -> StoreBatch {
    let part = storage.batch().set_applied(entry.index);
    match entry.data.split_at_checked(KEY_LEN) {
        Some((key, value)) => rows.push(part.put(FAMILY, key, value)),
        None => rows.push(part),
    }
}

impl PlainLoop {
    fn leaders(&mut self) -> Result<impl Iterator<Item = &mut Node>> {
        let first = self.members.first_mut().context("there is no member")?;
        Ok(first.nodes.iter_mut().map(|(node, _)| node))
    }

    fn node(&mut self, id: u64, group: usize) -> Option<&mut Node> {
        let member = self.members.get_mut(id as usize - 1)?;
        Some(&mut member.nodes.get_mut(group)?.0)
    }

    /// Returns the number of commands that the leaders have applied.
    fn settle(&mut self) -> Result<u64> {
        let mut applied = 0;
        let mut is_busy = true;
        while std::mem::take(&mut is_busy) {
            for id in VOTERS {
                let member = self.members.get_mut(id as usize - 1);
                let pass = member.context("unknown member")?.handle_readies()?;
                is_busy |= pass.has_had_readies;
                if id == 1 {
                    applied += pass.commands;
                }

                for (group, message) in pass.sent {
                    self.node(message.to, group)
                        .context("unknown receiver")?
                        .step(message)?;
                }
            }
        }
        Ok(applied)
    }
}

impl Contender for PlainLoop {
    fn create(stores: &[RaftStore], groups: u64) -> Result<Self> {
        let mut members = Vec::new();
        for (store, id) in stores.iter().zip(VOTERS) {
            let mut batch = store.batch();
            for group in 0..groups {
                let storage = store.group(group)?;
                batch = batch.push(storage.batch().bootstrap_without_snapshot((VOTERS, [])));
            }
            batch.write()?;
            members.push(Member::start(store, id, groups)?);
        }

        let mut plain = PlainLoop { members };
        plain.leaders()?.try_for_each(Node::campaign)?;
        plain.settle()?;
        Ok(plain)
    }

    fn restart(store: &RaftStore, groups: u64) -> Result<()> {
        Member::start(store, 1, groups).map(drop)
    }

    fn propose(&mut self) -> Result<u64> {
        for (group, leader) in (0..).zip(self.leaders()?) {
            leader.propose(Vec::new(), command(group))?;
        }
        self.settle()
    }

    fn tick(&mut self) -> Result<()> {
        for (node, catch_ups) in self.members.iter_mut().flat_map(|member| &mut member.nodes) {
            node.tick();
            catch_ups.tick(node);
        }
        self.settle().map(drop)
    }
}
