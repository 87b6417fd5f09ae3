//! The operations of the clients, one at a time each, repeated where that is safe.

use super::event::Event;
use super::{KEYS, SECOND, Step, World};
use crate::client::{Call, Client, Pending};
use crate::machine::{self, decode_u64};
use crate::network::MILLISECOND;
use crate::node::Caller;
use crate::store::SimStore;
use raft_rocks_driver::core::{Input, Proposal, Request, RequestResult, Response};
use raft_rocks_driver::{Applied, Consistency, MembershipError, RequestError};

/// The number of requests after which an operation with an unknown outcome is not repeated.
const TRIES_MAX: u32 = 20;

impl<S: SimStore> World<S> {
    pub(super) fn begin_operation(&mut self, client: usize) -> Step {
        let Some(state) = self.group.clients.get_mut(client) else {
            return Ok(());
        };
        if state.pending.is_some() {
            return Ok(());
        }
        if self.calm && state.sequence >= state.final_sequence {
            return Ok(());
        }

        state.sequence += 1;
        let key = self.rng.u64(1..=KEYS);
        // The draws below 5 are swaps, which a period of reads leaves out.
        let lowest = if self.now < self.group.reads_only_until {
            5
        } else {
            0
        };
        let call = match self.rng.u32(lowest..10) {
            0..5 => {
                self.values += 1;
                Call::Swap { new: self.values }
            }
            5..8 => Call::Get {
                consistency: Consistency::Linearizable,
            },
            _ => Call::Get {
                consistency: Consistency::Lease,
            },
        };

        state.pending = Some(Pending {
            key,
            call,
            invoked: self.now,
            request: 0,
            tries: 0,
        });
        self.send_request(client)
    }

    /// Sends a client's operation to the leader that it knows, or to a random node.
    pub(super) fn send_request(&mut self, client: usize) -> Step {
        let request = self.new_request(client);
        let up: Vec<u64> = self
            .group
            .nodes
            .values()
            .filter(|node| node.running.is_some() && !node.removed)
            .map(|node| node.id)
            .collect();
        let random_node = self.rng.choice(&up).copied().unwrap_or(0);
        let ignores_leader = self.rng.u32(0..4) == 0;

        let Some(state) = self.group.clients.get_mut(client) else {
            return Ok(());
        };
        let Some(pending) = state.pending.as_mut() else {
            return Ok(());
        };
        pending.tries += 1;
        if matches!(pending.call, Call::Get { .. }) {
            // A repeated read is a new operation, which must observe all earlier responses.
            pending.invoked = self.now;
        }

        let to = if up.contains(&state.leader) && !ignores_leader {
            state.leader
        } else {
            random_node
        };
        let deadline = self.now + self.rng.u64(SECOND..3 * SECOND);
        self.schedule(deadline, Event::GiveUp { client, request });

        let paused_until = self
            .group
            .nodes
            .get(&to)
            .map_or(0, |node| node.paused_until);
        if paused_until > self.now {
            self.schedule(
                paused_until,
                Event::Late {
                    client,
                    request,
                    to,
                },
            );
            return Ok(());
        }
        self.deliver_request(client, request, to)
    }

    pub(super) fn deliver_request(&mut self, client: usize, request: u64, to: u64) -> Step {
        let Some(state) = self.group.clients.get(client) else {
            return Ok(());
        };
        let session = state.session(client);
        let Some(pending) = state.pending.filter(|pending| pending.request == request) else {
            return Ok(());
        };
        let Some(running) = self.running(to) else {
            return Ok(());
        };

        running
            .requests
            .insert(request, (Caller::Client(client), running.ticks));
        let input = match pending.call {
            Call::Swap { new } => {
                let proposal = Proposal::new(session, machine::swap(pending.key, new));
                Input::Request(Request::Propose(proposal), request)
            }
            Call::Get { consistency } => Input::Read(consistency, request),
        };
        self.input(to, input)
    }

    /// Passes a response to its caller.
    pub(super) fn handle_response(&mut self, id: u64, request: u64, result: RequestResult) -> Step {
        let Some(running) = self
            .group
            .nodes
            .get_mut(&id)
            .and_then(|node| node.running.as_mut())
        else {
            return Ok(());
        };

        let client = match running.requests.remove(&request) {
            Some((Caller::Client(client), _)) => client,
            Some((Caller::Replacement(lost), _)) => return self.finish_replacement(lost, result),
            Some((Caller::Recovery { host, asked_at }, _)) => {
                if result.is_ok() {
                    self.report_to(host, asked_at, id);
                }
                return Ok(());
            }
            Some((Caller::Operator, _)) => {
                if let Err(RequestError::InvalidChange(MembershipError::NoLiveMajority {
                    ..
                })) = result
                {
                    self.count("change without a live majority");
                }
                return Ok(());
            }
            Some((Caller::Fault, _)) => return Ok(()),
            None => {
                let found = format!("{id} responds to request {request} again: {result:?}");
                return Err(("every request has one response", found));
            }
        };

        let Some(pending) = self
            .group
            .clients
            .get(client)
            .and_then(|state| state.pending)
        else {
            return Ok(());
        };
        if pending.request != request {
            return Ok(());
        }

        match (result, pending.call) {
            (Ok(Response::Applied(Applied { output, .. })), Call::Swap { .. }) => {
                let old = output.as_deref().map(decode_u64);
                if old == Some(None) {
                    return Err((
                        "responses fit their requests",
                        format!("{output:?} to a swap"),
                    ));
                }
                self.answer(client, &pending, old.flatten());
                Ok(())
            }
            (Ok(Response::Applied(_)), Call::Get { consistency }) => {
                let value = running.applier.machine().get(pending.key);
                if consistency == Consistency::Lease && self.group.node_options.peer.lease.is_some()
                {
                    self.count("lease read");
                }
                self.answer(client, &pending, Some(value));
                Ok(())
            }
            (Err(RequestError::NotLeader { leader }), _) => {
                if let Some(state) = self.group.clients.get_mut(client) {
                    state.leader = leader.map_or(0, |leader| leader.id.0);
                }
                self.retry_later(client)
            }
            (Err(RequestError::Dropped | RequestError::Removed), _) => self.retry_later(client),
            (Err(RequestError::StorageFull), _) => {
                self.count("command refused for a full disk");
                self.retry_later(client)
            }
            (Err(RequestError::Busy), _) => {
                self.count("request refused as busy");
                self.retry_later(client)
            }
            (Err(RequestError::OutcomeUnknown), _) => self.handle_unknown_outcome(client),
            (other, _) => Err((
                "responses fit their requests",
                format!("{other:?} to {pending:?}"),
            )),
        }
    }

    /// Adds a completed operation to the history, and schedules the client's next one.
    fn answer(&mut self, client: usize, pending: &Pending, old: Option<u64>) {
        self.report.answered += 1;
        self.note(|| format!("client {client}: {pending:?} answered {old:?}"));
        let operation = Client::finished(pending, old, Some(self.now));
        self.group.history.extend(operation);
        self.next_operation(client);
    }

    fn next_operation(&mut self, client: usize) {
        if let Some(state) = self.group.clients.get_mut(client) {
            state.pending = None;
        }
        let at = self.now + self.rng.u64(MILLISECOND..60 * MILLISECOND);
        self.schedule(at, Event::Client { client });
    }

    /// Retries an operation whose request had no effect.
    fn retry_later(&mut self, client: usize) -> Step {
        let at = self.now + self.rng.u64(MILLISECOND..50 * MILLISECOND);
        let request = self.new_request(client);
        self.schedule(at, Event::Retry { client, request });
        Ok(())
    }

    /// Starts a new request; responses to earlier ones are ignored.
    fn new_request(&mut self, client: usize) -> u64 {
        self.requests += 1;
        let pending = self
            .group
            .clients
            .get_mut(client)
            .map(|state| &mut state.pending);
        if let Some(Some(pending)) = pending {
            pending.request = self.requests;
        }
        self.requests
    }

    /// Handles a request with an unknown outcome, which may be repeated in a session.
    pub(super) fn handle_unknown_outcome(&mut self, client: usize) -> Step {
        let repeats = self.rng.u32(0..4) != 0;
        let Some(state) = self.group.clients.get(client) else {
            return Ok(());
        };
        let Some(pending) = state.pending else {
            return Ok(());
        };

        let is_read = matches!(pending.call, Call::Get { .. });
        if (state.has_session || is_read) && repeats && pending.tries < TRIES_MAX {
            if !is_read {
                self.count("command repeated");
            }
            // The retry is an event of its own, because the node may be in the middle of its
            // output.
            let request = self.new_request(client);
            self.schedule(self.now, Event::Retry { client, request });
            return Ok(());
        }

        self.give_up(client);
        self.next_operation(client);
        Ok(())
    }

    /// Ends the pending operation of a client, whose outcome stays unknown.
    pub(super) fn give_up(&mut self, client: usize) {
        let pending = self
            .group
            .clients
            .get_mut(client)
            .and_then(|state| state.pending.take());
        if let Some(pending) = pending {
            self.group
                .history
                .extend(Client::finished(&pending, None, None));
        }
    }
}
