//! The two kinds of running nodes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::Receiver;

use raft::eraftpb::{ConfChange, ConfChangeType};
use raft::{RawNode, StateRole};
use raft_rocks::RaftMachineStorage;
use raft_rocks_node::{DurableNode, Envelope, ErrorKind, Outcome, RequestId, StateMachine, Status};
use raft_rocks_testkit::DEADLINE;
use raft_rocks_testkit::envelope::Forward;

use super::counters::{Counters, Machine};
use super::embed_async::{self, Result, Written};
use super::history::{Request, membership_value};
use super::probe::Probe;
use super::setup::Setup;
use super::wire::{Inspect, envelope_of};
use crate::common::deadline::LoopDeadline;

pub type Ended<T> = Vec<(RequestId, Outcome<T>)>;

pub enum Running<M: StateMachine = Machine> {
    /// A `DurableNode` with its pending requests.
    Durable(Box<DurableNode<M>>, BTreeMap<RequestId, Request>),
    /// The plain `RawNode` of `examples/embed_async.rs`, the channel on which the store reports
    /// completed writes, and the reports that the test has not passed to the node yet.
    Plain(Box<embed_async::Node>, Receiver<Written>, VecDeque<Written>),
}

use Running::{Durable, Plain};

impl<M: StateMachine> Running<M> {
    pub fn raw(&self) -> &RawNode<RaftMachineStorage> {
        match self {
            Durable(node, _) => node.raw(),
            Plain(node, ..) => &node.raw,
        }
    }

    pub fn status(&self) -> Option<Status> {
        match self {
            Durable(node, _) => Some(node.status()),
            Plain(..) => None,
        }
    }

    pub fn set_election_timeout(&mut self, ticks: usize) {
        match self {
            Durable(node, _) => node.set_election_timeout(ticks).unwrap(),
            Plain(node, ..) => node.raw.raft.set_randomized_election_timeout(ticks),
        }
    }

    pub fn tick(&mut self) {
        match self {
            Durable(node, _) => node.tick(),
            Plain(node, ..) => node.tick(),
        }
    }

    pub fn step(&mut self, envelope: Envelope) {
        match self {
            // An injected fault can fail the step. The next `handle_readies` then fails too, and
            // `Member` checks that error.
            Durable(node, requests) => {
                node.step(envelope)
                    .unwrap_or_else(|e| assert_eq!(e.kind(), ErrorKind::Failed, "{e}"));
                requests
                    .values_mut()
                    .for_each(|request| notice_entry(request, node));
            }
            Plain(node, ..) => drop(node.raw.step(envelope.message().unwrap().clone())),
        }
    }

    /// Handles all Readies. A plain node is first notified of at most `writes` completed writes.
    pub fn handle_readies(
        &mut self,
        probe: &Probe,
        writes: usize,
        setup: &Setup,
        send: impl Fn(Envelope),
    ) -> Result<Ended<M::Output>> {
        let config = &setup.config;
        match self {
            Durable(node, requests) => {
                let send = |envelope: Envelope| {
                    if envelope.is_forward() {
                        notice_tags(requests, &envelope.wire().header.forward.unwrap());
                    }
                    send(envelope);
                };

                if setup.waits_for_jobs {
                    node.wait_for_snapshot()?;
                }

                let mut commands = 0;
                let should_pause = || {
                    commands += 1;
                    setup
                        .commands_per_call
                        .is_some_and(|limit| commands >= limit)
                };
                Ok(node.handle_readies_until(send, should_pause)?)
            }
            Plain(node, channel, ended) => {
                // The simulated network carries only envelopes.
                let send = |message| send(envelope_of(message));
                for written in ended.drain(..writes.min(ended.len())) {
                    node.on_written(written)?.into_iter().for_each(send);
                }

                let deadline = LoopDeadline::start("the node has no Ready left");
                while node.raw.has_ready() {
                    deadline.check();
                    let messages = node.submit_ready();
                    // The test waits for each write, so that a seed repeats its run.
                    for _ in 0..node.pending_writes - ended.len() {
                        ended.push_back(channel.recv_timeout(DEADLINE).unwrap());
                    }
                    let messages = messages?;
                    probe.stop_point(node.raw.raft.raft_log.applied);
                    messages.into_iter().for_each(send);
                }

                node.snapshot_and_compact(config.kept_entries.unwrap_or(10_000))?;
                Ok(Vec::new())
            }
        }
    }
}

/// # The inputs and checks of a cluster with a history
impl Running {
    pub fn hand_over_to(&mut self, id: u64) {
        match self {
            Durable(node, requests) => {
                let term = node.status().term;
                if let Ok(request) = node.hand_over_to(id).or_else(|_| node.hand_over()) {
                    requests.insert(request, Request::Handover { term });
                }
            }
            Plain(node, ..) if node.raw.raft.state == StateRole::Leader => {
                node.raw.transfer_leader(id);
            }
            Plain(..) => {}
        }
    }

    /// Completes the open job of the machine, and returns whether there was one.
    pub fn finish_job(&mut self) -> bool {
        let Durable(node, _) = self else {
            return false;
        };

        // As in `step`, the next `handle_readies` reports an injected fault again.
        let had_job = node.machine().end_job(|_| Ok(()));
        node.wait_for_snapshot()
            .unwrap_or_else(|e| assert_eq!(e.kind(), ErrorKind::Failed, "{e}"));
        had_job
    }

    pub fn report_unreachable(&mut self, id: u64) {
        match self {
            Durable(node, _) => node.report_unreachable(id),
            Plain(node, ..) => node.raw.report_unreachable(id),
        }
    }

    /// Reports a dead node, unless this is a plain one.
    pub fn report_dead(&mut self, id: u64) {
        if let Durable(node, _) = self {
            node.report_dead(id);
        }
    }

    pub fn take_request(&mut self, id: RequestId) -> Request {
        match self {
            Durable(_, requests) => requests.remove(&id).unwrap(),
            Plain(..) => unreachable!("a plain node has no outcomes"),
        }
    }

    /// Returns the index of the data, and the data.
    pub fn data(&self) -> (u64, Counters) {
        let applied = self.raw().raft.raft_log.applied;
        match self {
            Durable(node, _) => {
                let machine = node.machine();
                let store = node.storage().store();
                (machine.index.max(applied), machine.read(&store.database()))
            }
            Plain(node, ..) => (applied, node.counters.clone()),
        }
    }

    pub fn has_requests(&self) -> bool {
        matches!(self, Durable(_, requests) if !requests.is_empty())
    }

    /// Proposes a command. A plain follower does nothing, because raft-rs would forward it in a way
    /// that the network can repeat.
    pub fn propose(&mut self, command: Vec<u8>) {
        let is_leader = self.raw().raft.state == StateRole::Leader;
        match self {
            Durable(node, requests) if is_leader => {
                requests.extend(proposal(node.propose(command), node))
            }
            Durable(node, requests) => {
                if let Some((id, _)) = proposal(node.propose(command.clone()), node) {
                    requests.insert(id, Request::Forwarded { command, tag: None });
                }
            }
            Plain(node, ..) if is_leader => drop(node.raw.propose(vec![], command)),
            Plain(..) => {}
        }
    }

    /// Proposes a configuration change. A plain node proposes only the first of `changes`, as a
    /// `ConfChange` instead of a `ConfChangeV2`.
    pub fn change_members(&mut self, changes: &[(ConfChangeType, u64)]) {
        match self {
            Durable(node, requests) => {
                let Status {
                    last_index, term, ..
                } = node.status();
                if let Some((id, _)) = proposal(change_with_some_data(node, changes), node) {
                    let index = last_index + 1;
                    let mut request = Request::HeldChange { index, term };
                    notice_entry(&mut request, node);
                    requests.insert(id, request);
                }
            }
            Plain(node, ..) => {
                let (action, id) = changes[0];
                let mut change = ConfChange::default();
                change.node_id = id;
                change.set_change_type(action);

                // raft-rs lacks the checks of `DurableNode`, so skip the changes that could leave
                // the group unable to elect a leader.
                if (will_vote(&node.raw, id) || action != ConfChangeType::AddNode)
                    && can_elect_after(&node.raw, &change)
                {
                    drop(node.raw.propose_conf_change(vec![], change));
                }
            }
        }
    }

    pub fn read(&mut self, committed: u64) {
        if let Durable(node, requests) = self {
            requests.insert(node.read(), Request::Read { committed });
        }
    }
}

/// Gives the tags in a forward to the oldest requests that lack one. A fence has no request.
pub fn notice_tags(requests: &mut BTreeMap<RequestId, Request>, forward: &Forward) {
    let numbered = forward.commands.iter().zip(forward.first_number..);
    let mut commands = numbered.filter(|(command, _)| !command.is_empty());

    for request in requests.values_mut() {
        if let Request::Forwarded {
            tag: tag @ None, ..
        } = request
            && let Some((_, number)) = commands.next()
        {
            let parts = [forward.start.high, forward.start.low, number];
            *tag = Some(parts.map(u64::to_be_bytes).concat());
        }
    }
}

/// Turns a held change into a proposal if the leader has appended its entry.
pub fn notice_entry(request: &mut Request, node: &DurableNode<impl StateMachine>) {
    let raft = &node.raw().raft;
    if let Request::HeldChange { index, term } = *request
        && raft.term == term
        && raft.pending_conf_index >= index
    {
        let index = raft.pending_conf_index;
        *request = Request::Proposal { index, term };
    }
}

/// Proposes a change. It has membership data at every second index, and if it is refused without.
pub fn change_with_some_data(
    node: &mut DurableNode<Machine>,
    changes: &[(ConfChangeType, u64)],
) -> raft_rocks_node::Result<RequestId> {
    let status = node.status();
    let index = status.last_index + 1;
    if index.is_multiple_of(2)
        && let Ok(request) = node.change_members(changes)
    {
        return Ok(request);
    }
    node.change_members_with_data(changes, membership_value(index, status.term))
}

/// Returns whether a member has an entry of the leader's term, without which a `DurableNode` may
/// refuse to vote.
fn will_vote(leader: &RawNode<RaftMachineStorage>, id: u64) -> bool {
    let raft = &leader.raft;
    let matched = raft.prs().get(id).map_or(0, |progress| progress.matched);
    id == raft.id || raft.raft_log.match_term(matched, raft.term)
}

/// Returns whether a majority of the future voters will vote. A change that leaves no voter passes,
/// because the nodes have to refuse it.
fn can_elect_after(leader: &RawNode<RaftMachineStorage>, change: &ConfChange) -> bool {
    let raft = &leader.raft;
    let mut voters = raft.prs().conf().to_conf_state().voters;
    voters.retain(|id| *id != change.node_id);
    if change.get_change_type() == ConfChangeType::AddNode {
        voters.push(change.node_id);
    }

    let votes = voters.iter().filter(|id| will_vote(leader, **id)).count();
    voters.is_empty() || votes >= raft::majority(voters.len())
}

/// Describes a proposal that `node` has just accepted, so that the history can check its outcome.
/// Returns `None` after an expected refusal.
pub fn proposal(
    result: raft_rocks_node::Result<RequestId>,
    node: &DurableNode<Machine>,
) -> Option<(RequestId, Request)> {
    let raft = &node.raw().raft;
    let index = raft.raft_log.last_index();
    let term = raft.term;
    let is_poisoned = || node.storage().store().health().failure.is_some();
    let is_leader = raft.state == StateRole::Leader;
    match result {
        Err(e) if matches!(e.kind(), ErrorKind::Busy | ErrorKind::InvalidInput) => None,
        Err(e) if e.kind() == ErrorKind::NotLeader && !is_leader => None,
        // An injected fault has poisoned the store. The next Ready fails too, and is checked.
        Err(e) if e.kind() == ErrorKind::Failed && is_poisoned() => None,
        result => Some((result.unwrap(), Request::Proposal { index, term })),
    }
}
