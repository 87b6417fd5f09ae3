//! The requests at the raft task.

use std::sync::Arc;

use super::{LeaderTransfer, RaftTask, clock};
use crate::consensus::peer::Consistency;
use crate::host::routes::Responder;
use crate::model::log_store::LogStore;
use crate::model::membership::{
    MemberChange, MembershipChange, MembershipError, NodeInfo, decode_conf_change,
    decode_conf_state,
};
use crate::model::request::{Applied, Request, RequestError, RequestId, Response};

/// The limit for the output of a preprocessor, which must fit a packet.
const PROCESSED_BYTES_MAX: usize = 5 << 20;

impl<S: LogStore, M> RaftTask<S, M> {
    pub(super) fn next_id(&mut self) -> RequestId {
        self.last_id += 1;
        self.last_id
    }

    fn wait(&mut self, respond: Responder) -> RequestId {
        let id = self.next_id();
        self.shared.pending.insert(id, respond);
        id
    }

    pub(super) fn on_request(&mut self, request: Request, respond: Responder) {
        let is_held = matches!(request, Request::Propose(_))
            && self.peer.is_leader()
            && (!self.has_room() || !self.held_requests.is_empty());
        if self.shared.is_removed() {
            respond(Err(RequestError::Removed));
        } else if self.stop_at.is_some() {
            respond(Err(RequestError::Dropped));
        } else if is_held {
            self.held_requests.push_back((self.ticks, request, respond));
        } else {
            self.start(request, respond);
        }
    }

    pub(super) fn start(&mut self, request: Request, respond: Responder) {
        match request {
            Request::Propose(mut proposal) => match self.preprocess(proposal.command) {
                Ok(command) => {
                    self.turn_bytes += command.len() as u64;
                    proposal.command = command;
                    let id = self.wait(respond);
                    self.peer.propose(id, proposal);
                }
                Err(e) => respond(Err(e)),
            },
            Request::ChangeMembership(MembershipChange {
                change,
                nodes,
                seen,
            }) => {
                let change = decode_conf_change(&change);
                match change.and_then(|change| Ok((change, decode_conf_state(&seen)?))) {
                    Ok((change, seen)) => {
                        let change = self.peer.remove_replacements(change);
                        let id = self.wait(respond);
                        let seen = seen.as_ref();
                        self.peer.propose_conf_change(id, &change, nodes, seen);
                    }
                    Err(e) => respond(Err(MembershipError::Raft(e.to_string()).into())),
                }
            }
            Request::Join(mut node) => {
                node.replaces = 0;
                self.join(node, respond);
            }
            Request::Replace(node) => self.join(node, respond),
            Request::TransferLeader(to) => self.transfer_leader(to, respond),
        }
    }

    fn preprocess(&self, command: Vec<u8>) -> Result<Vec<u8>, RequestError> {
        let preprocessor = self.preprocessor.as_ref();
        let Some(preprocessor) = preprocessor.filter(|_| self.peer.is_leader()) else {
            return Ok(command);
        };
        let command = preprocessor(command)?;
        let (bytes, max) = (command.len(), PROCESSED_BYTES_MAX);
        if bytes > max {
            return Err(RequestError::TooLarge { bytes, max });
        }
        Ok(command)
    }

    /// Adds a node as a learner, unless an earlier request of it has succeeded.
    fn join(&mut self, mut node: NodeInfo, respond: Responder) {
        let membership = self.peer.membership();
        let mut members = membership.nodes.iter();
        let known = members
            .find(|known| known.store_id == node.store_id && (node.id == 0 || known.id == node.id));
        if let Some(known) = known.filter(|_| self.peer.is_leader()) {
            let (id, membership) = (known.id, membership.clone());
            return respond(Ok(Response::Joined { id, membership }));
        }
        if node.replaces != 0 && self.peer.is_leader() {
            node = match self.peer.replacement(node) {
                Ok(node) => node,
                Err(error) => return respond(Err(error.into())),
            };
        } else if node.id == 0 {
            node.id = membership.next_id();
        }
        let (id, network) = (node.id, Arc::clone(&self.shared.network));
        let request = self.wait(Box::new(move |result| {
            let joined = |_| Response::Joined {
                id,
                membership: network.membership(),
            };
            respond(result.map(joined));
        }));
        let change = vec![MemberChange::Learner(node)];
        self.peer.propose_change(request, change);
    }

    fn transfer_leader(&mut self, to: u64, respond: Responder) {
        if !self.peer.is_leader() {
            return respond(Err(self.not_leader(self.peer.leader())));
        }
        if !self.peer.conf_state().get_voters().contains(&to) {
            return respond(Err(MembershipError::UnknownNode(to).into()));
        }
        self.peer.transfer_leader(to);
        let until = self.ticks + 2 * self.shared.options.peer.election_ticks as u64;
        self.transfers.push(LeaderTransfer { to, until, respond });
    }

    pub(super) fn finish_transfers(&mut self, leader: u64) {
        let ticks = self.ticks;
        let is_over = |of: &mut LeaderTransfer| of.to == leader || ticks > of.until;
        for transfer in self.transfers.extract_if(.., is_over) {
            let is_done = transfer.to == leader;
            let result = is_done.then_some(Response::LeaderTransferred);
            (transfer.respond)(result.ok_or(RequestError::Dropped));
        }
    }

    pub(super) fn read(&mut self, consistency: Consistency, respond: Responder) {
        if self.shared.is_removed() && consistency != Consistency::Stale {
            return respond(Err(RequestError::Removed));
        }
        if self.stop_cause.is_some() {
            // The state is wrong.
            return respond(Err(RequestError::Dropped));
        }
        let id = self.wait(respond);
        self.peer.read(id, consistency, clock());
    }

    fn not_leader(&self, leader: u64) -> RequestError {
        let leader = self.shared.network.node(leader).map(Box::new);
        RequestError::NotLeader { leader }
    }

    pub(super) fn finish(&mut self, id: RequestId, result: Result<Applied, RequestError>) {
        if let Some(respond) = self.shared.pending.remove(id) {
            respond(match result {
                Err(RequestError::NotLeader { leader: Some(node) }) => {
                    Err(self.not_leader(node.id))
                }
                result => result.map(Response::Applied),
            });
        }
    }

    pub(super) fn begin_shutdown(&mut self) {
        let timeout = 2 * self.shared.options.peer.election_ticks as u64;
        self.stop_at = Some(self.ticks + timeout);
        if let Some(to) = self.peer.status().successor() {
            self.peer.transfer_leader(to);
        }
    }

    /// Returns whether a shutdown is complete, or has taken too long.
    pub(super) fn is_stopped(&self) -> bool {
        let Some(stop_at) = self.stop_at else {
            return false;
        };
        let leads_others = self.peer.is_leader() && self.peer.status().successor().is_some();
        self.ticks >= stop_at || (!leads_others && self.shared.pending.is_empty())
    }

    /// Ends the requests that only this task knows, because the node stops.
    pub(super) fn abandon_requests(&mut self) {
        for transfer in self.transfers.drain(..) {
            (transfer.respond)(Err(RequestError::OutcomeUnknown));
        }
        for (_, _, respond) in self.held_requests.drain(..) {
            respond(Err(RequestError::Dropped));
        }
    }
}
