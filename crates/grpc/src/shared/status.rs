//! The status of a node, which combines the view with the addresses and with the state of a thread
//! that may hang.

use std::time::Duration;

use super::Shared;
use super::view::View;
use crate::status::{Member, Phase, Status};

impl Shared {
    pub(crate) fn status(&self) -> Status {
        let mut view = self.published.view().clone();
        let identity = self.own.identity.get();

        // The others replace a leader whose thread hangs, and that thread cannot notice it.
        if self.is_thread_hanging() {
            view.leading_term = None;
        }

        // A removed voter still votes until the joint configuration has ended.
        let is_listed = |id| {
            view.table
                .replica(id)
                .is_some_and(|replica| !replica.is_removed())
                || view.configuration.voters_outgoing.contains(&id)
        };
        let ids = view
            .table
            .replicas
            .iter()
            .map(|replica| replica.id)
            .filter(|id| is_listed(*id));

        Status {
            phase: view.phase,
            cluster: identity.map(|identity| identity.cluster.clone()),
            number: identity
                .map(|identity| identity.contact.number)
                .or(self.options.number),
            address: self.options.address.clone(),
            leader: view.leader.and_then(|id| self.member(&view, id)),
            leading_term: view.leading_term,
            members: Vec::from_iter(ids.filter_map(|id| self.member(&view, id))),
            removed_numbers: view.table.retired_numbers.clone(),
            disk_wait: self.disk_wait(&view),
            is_corrupt: view.is_corrupt,
            certificate_expiry: self.options.tls.as_ref().map(|tls| tls.validity().end),
            raft: view.raft,
        }
    }

    /// Returns the status of the member with the Raft id `id`, or `None` if its address is unknown.
    fn member(&self, view: &View, id: u64) -> Option<Member> {
        let contact = self.address_book.lock().contact(id)?;
        let configuration = &view.configuration;
        let mut followers = view.raft.iter().flat_map(|raft| &raft.followers);

        Some(Member {
            number: contact.number,
            raft_id: id,
            address: contact.address,
            is_voter: configuration.voters.contains(&id)
                || configuration.voters_outgoing.contains(&id),
            metadata: view
                .table
                .replica(id)
                .map(|replica| replica.metadata.clone())
                .unwrap_or_default(),
            progress: followers.find(|follower| follower.id == id).cloned(),
        })
    }

    /// Returns the time for which the oldest write has waited. The node counts it in ticks, and
    /// does not tick during a step of its thread, so the time of that step is added.
    fn disk_wait(&self, view: &View) -> Duration {
        if view.phase == Phase::Stopped {
            return Duration::ZERO;
        }

        // Do not count the first tick, which can come right after the write has begun.
        let ticks = view
            .raft
            .as_ref()
            .map_or(0, |raft| raft.write_wait_ticks.saturating_sub(1));
        self.options.tick * ticks as u32 + self.mailbox.busy_time()
    }

    /// Returns whether the thread has been in one step for so long that it may have missed an
    /// election.
    pub(crate) fn is_thread_hanging(&self) -> bool {
        self.mailbox.busy_time() > self.options.election_timeout()
    }

    /// Describes the wait of a node whose thread or disk has hung for an election timeout.
    pub(crate) fn hang_reason(&self) -> Option<String> {
        let disk_wait = self.disk_wait(&self.published.view());
        let hangs = disk_wait > self.options.election_timeout();
        hangs
            .then(|| format!("its disk or its state machine has not responded for {disk_wait:.1?}"))
    }
}
