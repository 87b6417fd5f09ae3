//! The random inputs of a cluster: commands, changes of members, lost messages and stops.

use std::collections::VecDeque;
use std::rc::Rc;

use fastrand::Rng;
use raft::StateRole;
use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, Message,
};

use super::history::History;
use super::node::{Node, REJECTED, ids_of};
use super::style::Protocol;
use super::values;

const NODES_MAX: usize = 5;
const ROUNDS: u32 = 150;
/// The rounds without faults after which a cluster that has not converged is stuck.
const QUIET_ROUNDS_MAX: u32 = 2000;

pub struct Cluster {
    protocol: Protocol,
    rng: Rng,
    history: Rc<History>,
    /// The node with the id `n` is at `n - 1`. Removed nodes keep running, and may return.
    nodes: Vec<Node>,
    network: VecDeque<Message>,
    isolated: Option<u64>,
}

impl Cluster {
    pub fn new(seed: u64, history: Rc<History>) -> Cluster {
        let mut rng = Rng::with_seed(seed);
        let voters = Vec::from_iter(1..=rng.u64(1..=3));
        let state = values::value(&mut rng, 1, 1);
        let mut cluster = Cluster {
            protocol: Protocol::choose(seed, &mut rng),
            rng,
            history,
            nodes: Vec::new(),
            network: VecDeque::new(),
            isolated: None,
        };

        for _ in &voters {
            let mut node = cluster.next_node();
            node.bootstrap(&voters, &state);
            cluster.nodes.push(node);
        }
        cluster
    }

    pub fn run(mut self) {
        for _ in 0..ROUNDS {
            self.disturb();
            self.round(true);
        }

        self.isolated = None;
        for node in &mut self.nodes {
            node.steps_left = None;
        }
        for _ in 0..QUIET_ROUNDS_MAX {
            self.round(false);
            if self.has_converged() {
                return;
            }
        }

        for node in &self.nodes {
            let raft = node.raft();
            let log = raft.raft_log.to_string();
            node.note("is stuck", (raft.state, raft.term, log, node.members()));
        }
        panic!("the members have not reached the leader's state");
    }

    fn next_node(&mut self) -> Node {
        let id = self.nodes.len() as u64 + 1;
        Node::new(id, self.protocol, self.rng.fork(), Rc::clone(&self.history))
    }

    /// Ticks each node, and delivers the messages that were sent before.
    fn round(&mut self, loses_messages: bool) {
        for message in std::mem::take(&mut self.network) {
            let is_cut_off = [Some(message.from), Some(message.to)].contains(&self.isolated);
            if !is_cut_off && !(loses_messages && self.rng.u8(..30) == 0) {
                // raft-rs refuses the responses of a node that it has removed.
                let _ = self.nodes[message.to as usize - 1].raw().step(message);
            }
        }

        for node in &mut self.nodes {
            node.tick();
            node.work();
            self.network.extend(node.outbox.drain(..));
        }
    }

    fn disturb(&mut self) {
        let some = self.rng.usize(..self.nodes.len());
        match self.rng.u8(..40) {
            0..5 => self.nodes[some].steps_left = Some(self.rng.u32(..12)),
            5 => self.isolated = Some(self.nodes[some].id),
            6..9 => self.isolated = None,
            9..16 => self.propose_change(),
            16..36 => self.propose_command(),
            _ => {}
        }
    }

    fn propose_command(&mut self) {
        let Some(leader) = self.leader() else { return };
        let raw = self.nodes[leader].raw();
        let index = raw.raft.raft_log.last_index() + 1;
        let command = values::command(&mut self.rng, index, raw.raft.term);
        // A dropped proposal is as good as a lost one.
        let _ = raw.propose(Vec::new(), command);
    }

    fn propose_change(&mut self) {
        use ConfChangeTransition::{Auto, Explicit, Implicit};

        let Some(leader) = self.leader() else { return };
        if self.nodes[leader].raft().has_pending_conf() {
            return;
        }
        let mut joint = ConfChangeV2::default();
        if !self.nodes[leader].members().voters_outgoing.is_empty() {
            let _ = self.nodes[leader]
                .raw()
                .propose_conf_change(Vec::new(), joint);
            return;
        }

        let is_rejected = self.protocol.rejects_changes && self.rng.u8(..3) == 0;
        let context = if is_rejected {
            REJECTED.to_vec()
        } else {
            Vec::new()
        };
        let first = self.single_change();
        if self.rng.bool() {
            let mut change = ConfChange::default();
            change.set_change_type(first.get_change_type());
            change.node_id = first.node_id;
            let _ = self.nodes[leader]
                .raw()
                .propose_conf_change(context, change);
        } else {
            joint.set_transition([Auto, Implicit, Explicit][self.rng.usize(..3)]);
            joint.changes = vec![first, self.single_change()].into();
            let _ = self.nodes[leader].raw().propose_conf_change(context, joint);
        }
    }

    /// Returns a change of any node, which may have no effect or be invalid. May start a new node.
    fn single_change(&mut self) -> ConfChangeSingle {
        use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};

        let mut change = ConfChangeSingle::default();
        let some = self.rng.usize(..self.nodes.len());
        if self.nodes.len() < NODES_MAX && self.rng.u8(..3) == 0 {
            let mut node = self.next_node();
            node.join(self.rng.bool().then(|| &self.nodes[some]));
            // The first writes that name a node decide whether its store accepts it again.
            node.steps_left = self.rng.bool().then(|| self.rng.u32(..24));
            change.node_id = node.id;
            change.set_change_type([AddLearnerNode, AddNode][self.rng.usize(..2)]);
            self.nodes.push(node);
        } else {
            change.node_id = self.nodes[some].id;
            let kinds = [AddLearnerNode, AddNode, AddNode, RemoveNode];
            change.set_change_type(kinds[self.rng.usize(..4)]);
        }
        change
    }

    /// Returns the position of the leader with the highest term.
    fn leader(&self) -> Option<usize> {
        let raft = |n: &usize| self.nodes[*n].raft();
        let leaders = (0..self.nodes.len()).filter(|n| raft(n).state == StateRole::Leader);
        leaders.max_by_key(|n| raft(n).term)
    }

    /// Returns whether each member has applied the whole log of the leader, and has its state.
    fn has_converged(&self) -> bool {
        let Some(leader) = self.leader() else {
            return false;
        };
        let leader = &self.nodes[leader];
        let expected = (leader.raft().raft_log.last_index(), leader.outcome().1);
        let ids = ids_of(&leader.members());
        ids.iter().all(|id| {
            let node = &self.nodes[*id as usize - 1];
            node.outcome() == expected && ids_of(&node.members()) == ids
        })
    }
}
