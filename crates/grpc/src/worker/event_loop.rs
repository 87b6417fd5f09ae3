//! The loop around the `DurableNode`.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use raft_rocks_node::Envelope;

use super::commands::Commands;
use super::membership::Reconciler;
use super::peers::Peers;
use super::records;
use super::requests::Requests;
use super::timed::TimedNode;
use crate::error::Result;
use crate::machine::Machine;
use crate::mailbox::{Arrival, Task};
use crate::net::rate_limited_log::RateLimitedLog;
use crate::shared::view::View;
use crate::shared::{Shared, already_in_cluster};
use crate::status::Phase;

/// The time that one step may spend on each of these: taking tasks, proposing commands, and running
/// queries. The limit keeps a flood of any from delaying the Raft messages.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// The time after which a step applies no further command. It is longer, because the commands of a
/// step share one write.
const APPLY_SLICE: Duration = Duration::from_millis(10);

pub(super) struct EventLoop<M: Machine> {
    shared: Arc<Shared>,
    /// These two are declared before `node`, so that they are dropped first and their callers are
    /// notified at once. The drop of the node can wait for the disk.
    commands: Commands,
    requests: Requests,
    reconciler: Reconciler,
    peers: Peers,
    node: TimedNode<M>,
    /// Whether the store knew of corruption at the last tick.
    is_corrupt: bool,
    refused_messages: RateLimitedLog,
}

impl<M: Machine> EventLoop<M> {
    pub(super) fn new(shared: &Arc<Shared>, mut node: TimedNode<M>) -> Result<Self> {
        node.set_waker(Waker::from(Arc::clone(&shared.mailbox)));

        let mut event_loop = EventLoop {
            shared: Arc::clone(shared),
            commands: Commands::new(shared),
            requests: Requests::new(shared),
            reconciler: Reconciler::new(shared),
            peers: Peers::new(shared),
            node,
            is_corrupt: false,
            refused_messages: RateLimitedLog::default(),
        };
        event_loop.publish()?;
        Ok(event_loop)
    }

    /// Runs until the mailbox is closed, or the node has failed.
    pub(super) fn run(mut self) -> Result<()> {
        let mut next_tick = Instant::now();
        let mut next_step = next_tick;

        while let Some(arrivals) = self.shared.mailbox.wait(next_step) {
            for (arrival, _reservation) in arrivals {
                match arrival {
                    Arrival::Message(envelope) => self.receive(*envelope)?,
                    Arrival::Dead(id) => self.node.report_dead(id),
                    Arrival::Started(id) => self.greet(id),
                }
            }

            records::store_learned_lineage(&self.shared, self.node.storage());

            // Delayed ticks are not made up for, or a long step would cause an election.
            if Instant::now() >= next_tick {
                next_tick = Instant::now() + self.shared.options.tick;
                self.tick()?;
            }

            self.start_tasks()?;
            self.commands
                .begin(&mut self.node, Instant::now() + TIME_SLICE)?;
            self.handle_readies()?;
            self.requests
                .run_queries(&self.node, Instant::now() + TIME_SLICE);

            next_step = if self.node.is_paused() || self.requests.has_queries() {
                Instant::now()
            } else {
                let next_commit = self.peers.commit_delay.next_due();
                let next_command = self.commands.next_begin(&self.node);
                let times = next_commit.into_iter().chain(next_command);
                times.fold(next_tick, Instant::min)
            };
        }
        Ok(())
    }

    /// Lets the node write, send and apply, and responds to the requests that have ended.
    fn handle_readies(&mut self) -> Result<()> {
        let pause = Instant::now() + APPLY_SLICE;
        let send = |envelope| self.peers.send(envelope);
        let outcomes = self
            .node
            .handle_readies_until(send, || Instant::now() >= pause)?;
        self.peers.send_due();

        // A caller has to find the effect of its request in the status.
        self.publish()?;

        let now = Instant::now();
        for (request, outcome) in outcomes {
            if self.commands.has_begun(request) {
                self.commands.end(request, outcome, now);
            } else {
                self.requests.end(request, outcome);
            }
        }
        self.requests.end_waits(&self.node);
        Ok(())
    }

    /// Passes a message to the node. Returns only the errors that have stopped it.
    fn receive(&mut self, envelope: Envelope) -> Result<()> {
        if envelope.is_forward() {
            let proposer = envelope.sender();
            self.peers
                .commit_delay
                .record_forward(proposer, Instant::now());
        }

        match self.node.step(envelope) {
            Err(error) if error.is_fatal() => return Err(error.into()),
            Err(error) => self
                .refused_messages
                .warn(|| format!("refused a message: {error}")),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Prepares a node that has just started for an election, which may begin before the next tick.
    /// That node needs the messages of this one, and has to know the leader to notice its death.
    fn greet(&mut self, id: u64) {
        if self.peers.end_back_off(id) {
            self.node.report_unreachable(id);
        }

        // A read makes the leader send heartbeats at once. No caller waits for its outcome.
        if self.node.leading_term().is_some() {
            self.node.read();
        }
    }

    /// Refreshes `is_corrupt`, and ticks the node, its commands, its links and the reconciler.
    fn tick(&mut self) -> Result<()> {
        let health = self.node.storage().store().health();
        self.is_corrupt = !health.corruption.is_empty() || health.confirmed_corruption.is_some();

        self.node.tick();
        self.commands.tick();
        self.peers.tick(|id| {
            self.node.report_unreachable(id);
            self.shared.succession.doubt(id);
        });
        self.reconciler.tick(&mut self.node)
    }

    /// Starts the queued tasks, for at most a time slice.
    fn start_tasks(&mut self) -> Result<()> {
        let deadline = Instant::now() + TIME_SLICE;

        while let Some(task) = self.shared.mailbox.pop_task() {
            let node = &mut self.node;
            match task {
                Task::Start { .. } => task.fail(already_in_cluster(&self.shared.options.address)),
                Task::Propose(proposal) => self.commands.push(proposal),
                Task::Lead {
                    action,
                    sender,
                    reply,
                } => {
                    // A handover must not overtake the commands, which the node would then refuse.
                    self.commands.begin(node, Instant::now() + TIME_SLICE)?;
                    self.requests
                        .start_action(node, &self.reconciler, action, &sender, reply)?;
                }
                Task::Query {
                    consistency,
                    query,
                    reply,
                } => self.requests.start_query(node, consistency, query, reply),
                Task::Snapshot { reply } => self.requests.start_snapshot(node, reply),
                Task::BeginBackup { reply } => reply.send(Ok(node.begin_backup())),
                #[cfg(feature = "testing")]
                Task::Compact { reply } => {
                    node.compact_all()?;
                    reply.send(Ok(()));
                }
            }

            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }

    /// Refreshes the reconciler's table and configuration, and makes the node's current state
    /// visible to the handles and services.
    fn publish(&mut self) -> Result<()> {
        self.reconciler.refresh(&self.node)?;

        // A joining node has no members until its first snapshot.
        let has_state = !self.node.members().voters.is_empty();
        self.shared.published.replace(View {
            phase: if has_state {
                Phase::Running
            } else {
                Phase::Joining
            },
            raft: Some(self.node.status()),
            leader: self.node.leader(),
            leading_term: self.node.leading_term(),
            configuration: Arc::clone(&self.reconciler.configuration),
            table: Arc::clone(&self.reconciler.table),
            is_corrupt: self.is_corrupt,
        });
        Ok(())
    }
}
