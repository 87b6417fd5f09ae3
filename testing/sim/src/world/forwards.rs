//! Commands that followers forward to their leader.

use super::event::{Body, Event, Packet};
use super::{SECOND, Step, World};
use crate::node::Forwarded;
use crate::store::SimStore;
use raft_rocks_driver::core::{Proposal, RequestKey, TRACED_COMMANDS};
use raft_rocks_driver::{Applied, RequestError};

/// Returns a number for this start of a node.
pub(super) fn incarnation(id: u64, start: u64) -> u64 {
    id * 1_000_000 + start
}

/// The results of requests.
pub(super) type Ended = Vec<(u64, Result<Applied, RequestError>)>;

fn ended(requests: Vec<Forwarded>, error: &RequestError) -> Ended {
    let requests = requests.into_iter();
    requests
        .map(|of| (of.request, Err(error.clone())))
        .collect()
}

impl<S: SimStore> World<S> {
    /// Forwards a command to the leader that the node knows.
    pub(super) fn forward(&mut self, id: u64, request: u64, proposal: Proposal) -> Step {
        let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut()) else {
            return Ok(());
        };
        let (leader, term) = (running.peer.leader(), running.peer.term());
        let is_traced = running.peer.membership().level >= TRACED_COMMANDS;
        let term = if is_traced { term } else { 0 };
        let forwarded = Forwarded {
            request,
            proposal: proposal.clone(),
        };
        match running.forwarded.add(leader, term, forwarded) {
            Ok(counter) => self.send_command(id, leader, counter, term, proposal),
            Err(of) => self.finish(id, of.request, Err(RequestError::Dropped)),
        }
    }

    fn send_command(
        &mut self,
        from: u64,
        to: u64,
        counter: u64,
        term: u64,
        mut proposal: Proposal,
    ) -> Step {
        let incarnation = incarnation(from, self.start_of(from));
        let key = RequestKey {
            incarnation,
            counter,
        };
        if term != 0 {
            (proposal.key, proposal.term) = (Some(key), term);
        }
        self.count("command forwarded");
        self.note(|| format!("{from} -> {to}: command {counter} of term {term}"));
        if self.carry(from, to, key, &Body::Request(proposal)) || self.rng.bool() {
            return Ok(());
        }
        // The sender notices the loss.
        let running = self.nodes.get_mut(&from).and_then(|n| n.running.as_mut());
        let lost = running.map(|running| running.forwarded.lose(to));
        self.finish_all(
            from,
            ended(lost.unwrap_or_default(), &RequestError::OutcomeUnknown),
        )
    }

    /// Returns whether the packet will arrive.
    fn carry(&mut self, from: u64, to: u64, key: RequestKey, body: &Body) -> bool {
        let mut fate = self.network.carry(&mut self.rng, self.now, from, to);
        for what in fate.counted {
            self.count(what);
        }
        if !self.calm {
            // There are few forwarded commands, so more of them are lost, or late.
            match self.rng.u32(0..8) {
                0 => fate.arrivals.clear(),
                1 => fate
                    .arrivals
                    .iter_mut()
                    .for_each(|at| *at += self.rng.u64(0..SECOND / 2)),
                _ => {}
            }
        }
        let receiver_start = self.start_of(to);
        for at in &fate.arrivals {
            let packet = Packet {
                from,
                to,
                receiver_start,
                key,
                body: body.clone(),
            };
            self.schedule(*at, Event::Forwarded(Box::new(packet)));
        }
        !fate.arrivals.is_empty()
    }

    pub(super) fn receive(&mut self, packet: Packet) -> Step {
        let Packet {
            from,
            to,
            key,
            body,
            ..
        } = packet;
        self.requests += 1;
        let request = self.requests;
        let Some(running) = self.running(to, packet.receiver_start) else {
            return Ok(());
        };
        match body {
            Body::Request(proposal) => {
                if running.received.insert(from, key) {
                    running.forwarded_here.insert(request, (from, key));
                    running.peer.propose(request, proposal);
                }
                self.after(to)
            }
            // To a request of an earlier start.
            Body::Response(_) if key.incarnation != incarnation(to, packet.receiver_start) => {
                Ok(())
            }
            Body::Response(result) => match running.forwarded.respond(from, key.counter, &result) {
                Some(of) => self.finish(to, of.request, result),
                None => Ok(()),
            },
        }
    }

    /// Returns the result of a request to the node that has forwarded it.
    pub(super) fn return_result(
        &mut self,
        id: u64,
        (to, key): (u64, RequestKey),
        result: Result<Applied, RequestError>,
    ) {
        self.carry(id, to, key, &Body::Response(result));
    }

    /// Sends lost commands again, because a message of their receiver has arrived.
    pub(super) fn repeat_commands(&mut self, id: u64, to: u64) -> Step {
        let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut()) else {
            return Ok(());
        };
        let lost = running.forwarded.reach(to);
        let lost: Vec<_> = lost
            .map(|(counter, term, of)| (counter, term, of.clone()))
            .collect();
        for (counter, term, of) in lost {
            self.count("command forwarded again");
            self.send_command(id, to, counter, term, of.proposal)?;
        }
        Ok(())
    }

    pub(super) fn expire_forwarded(&mut self, id: u64, ticks: u64) -> Step {
        let running = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut());
        let expired = running.map(|running| running.forwarded.tick(ticks));
        self.finish_all(
            id,
            ended(expired.unwrap_or_default(), &RequestError::OutcomeUnknown),
        )
    }

    fn finish_all(&mut self, id: u64, ended: Ended) -> Step {
        let mut ended = ended.into_iter();
        ended.try_for_each(|(request, result)| self.finish(id, request, result))
    }
}
