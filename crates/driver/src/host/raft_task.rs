//! The task that owns the raft core: it passes inputs to the core, ticks, and carries out the
//! core's outputs. It waits only for its mailbox and its timers.
//!
//! Invariants:
//! 1. A tick is late by one turn at most. Missed ticks are not repeated: a burst of them would let
//!    the leases and elections of a paused node run ahead of its clock.
//! 2. Every request has exactly one result.
//! 3. Every snapshot of the core's output is reported once.

mod requests;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::{Duration, Instant};

use raft::SnapshotStatus;
use raft::eraftpb::{Message, MessageType};

use crate::consensus::peer::{Output, Peer};
use crate::host::apply_queue::{ApplyQueue, Task};
use crate::host::apply_thread::Job;
use crate::host::mailbox::{Event, MESSAGE_BYTES_MAX};
use crate::host::routes::Responder;
use crate::host::shared::{Leadership, Shared};
use crate::host::streams::{Arrived, Streams};
use crate::model::error::{Error, Result};
use crate::model::identity;
use crate::model::log_store::LogStore;
use crate::model::request::{Request, RequestError, RequestId};
use crate::model::state_machine::Preprocessor;
use crate::protocol::transport::bytes_of;

/// How long a commit waits for entries that carry it to the followers.
const COMMIT_DELAY: Duration = Duration::from_millis(1);
/// How long committed entries are collected if no request waits: each batch costs a write.
const APPLY_DELAY: Duration = Duration::from_millis(5);

/// A request that ends when node `to` leads, or after tick `until`.
struct LeaderTransfer {
    to: u64,
    until: u64,
    respond: Responder,
}

pub(crate) struct RaftTask<S: LogStore, M> {
    peer: Peer<S>,
    shared: Arc<Shared>,
    queue: Arc<ApplyQueue<M>>,
    jobs: mpsc::Sender<Job>,
    arrived: Arc<Arrived<S>>,
    streams: Streams<S>,
    preprocessor: Option<Preprocessor>,
    next_tick: Instant,
    /// A commit that a follower lacks, and when to send it separately.
    unshared: Option<(u64, Instant)>,
    /// When the state machine gets the entries that it was not woken for.
    apply_at: Option<Instant>,
    ticks: u64,
    last_id: RequestId,
    transfers: Vec<LeaderTransfer>,
    /// Entries of a leader that wait for the disk, and their bytes.
    held_messages: VecDeque<Message>,
    held_bytes: usize,
    /// Proposals that wait for the disk, with the tick of their arrival.
    held_requests: VecDeque<(u64, Request, Responder)>,
    /// Bytes of entries passed to the core in this turn.
    turn_bytes: u64,
    /// Set on a removed node: it neither campaigns nor leads.
    is_quiet: bool,
    /// The tick at which a shutdown ends, even with requests in progress.
    stop_at: Option<u64>,
    /// Why it shuts down, unless on request.
    stop_cause: Option<Error>,
}

impl<S: LogStore, M> RaftTask<S, M> {
    pub(crate) fn new(
        peer: Peer<S>,
        shared: Arc<Shared>,
        queue: Arc<ApplyQueue<M>>,
        jobs: mpsc::Sender<Job>,
        arrived: Arc<Arrived<S>>,
        preprocessor: Option<Preprocessor>,
        streams_alive: mpsc::Sender<Infallible>,
    ) -> Self {
        RaftTask {
            streams: Streams::new(peer.store().clone(), Arc::clone(&shared), streams_alive),
            peer,
            is_quiet: shared.is_removed(),
            queue,
            jobs,
            arrived,
            preprocessor,
            next_tick: Instant::now(),
            unshared: None,
            apply_at: None,
            ticks: 0,
            last_id: 0,
            shared,
            transfers: Vec::new(),
            held_messages: VecDeque::new(),
            held_bytes: 0,
            held_requests: VecDeque::new(),
            turn_bytes: 0,
            stop_at: None,
            stop_cause: None,
        }
    }

    /// Runs until the node is shut down.
    ///
    /// # Errors
    /// The reason for any other end.
    pub(crate) async fn run(mut self) -> Result<(), String> {
        let ended = {
            let mut turns = pin!(self.run_turns());
            poll_fn(|context| {
                let turn = catch_unwind(AssertUnwindSafe(|| turns.as_mut().poll(context)));
                turn.unwrap_or_else(|_| Poll::Ready(Err("the raft core panicked".to_owned())))
            })
            .await
        };
        self.abandon_requests();
        ended
    }

    async fn run_turns(&mut self) -> Result<(), String> {
        loop {
            // Held inputs continue as soon as there is room.
            let is_holding = !self.held_messages.is_empty() || !self.held_requests.is_empty();
            let wake_at = if self.peer.has_more() || (is_holding && self.has_room()) {
                Instant::now()
            } else {
                self.next_wake()
            };
            let mut can_wait = self.peer.can_wait();
            can_wait.persisted &= !is_holding;
            // A shutdown ends with the last request.
            can_wait.applied &= self.stop_at.is_none();
            let mail = self.shared.mailbox.take(wake_at, can_wait).await;
            if mail.closed {
                return Ok(());
            }
            // The client may read from the node that forwarded its request.
            let is_forwarded = Arc::strong_count(&self.shared.forwarded) > 1;
            self.peer.share_commits_at_once(is_forwarded);
            for event in mail.events {
                self.on_event(event)?;
            }
            // A write that is durable no longer prevents a campaign.
            self.tick_if_due();
            for id in mail.unreachable {
                self.peer.report_unreachable(id);
            }
            self.release_held();
            for message in mail.messages {
                self.step(message);
            }
            let is_due = |(_, at): &mut (u64, Instant)| *at <= Instant::now();
            if self.unshared.take_if(is_due).is_some() {
                self.peer.share_commit();
            }
            let output = self.peer.drain();
            let output = output.map_err(|e| self.mark_lost(&e))?;
            self.turn_bytes = 0;
            self.carry_out(output)?;
            self.apply_if_due();
            if self.is_stopped() {
                let cause = self.stop_cause.take();
                return cause.map_or(Ok(()), |e| Err(self.shared.cause_of(&e)));
            }
        }
    }

    /// Returns the time of the next turn without inputs.
    fn next_wake(&mut self) -> Instant {
        let shared = self.peer.shared_commit();
        if self.unshared.is_none_or(|(commit, _)| commit <= shared) {
            let commit = self.peer.commit();
            self.unshared = (commit > shared).then(|| (commit, Instant::now() + COMMIT_DELAY));
        }
        let share_at = self.unshared.map_or(self.next_tick, |(_, at)| at);
        let wake_at = share_at.min(self.next_tick);
        self.apply_at.map_or(wake_at, |at| at.min(wake_at))
    }

    /// Wakes the apply thread, unless all its entries can wait.
    fn apply_if_due(&mut self) {
        let awaited = !self.peer.can_wait().applied;
        if self
            .apply_at
            .take_if(|at| awaited || *at <= Instant::now())
            .is_some()
        {
            self.queue.wake();
        }
    }

    fn tick_if_due(&mut self) {
        let now = Instant::now();
        if now < self.next_tick {
            return;
        }
        self.next_tick = tick_after(self.next_tick, now, self.shared.options.tick);
        self.ticks += 1;
        let options = &self.shared.options.peer;
        self.shared.forwarder.tick(options.request_ticks);
        let oldest = self.ticks.saturating_sub(options.request_ticks);
        let is_old = |held: &(u64, Request, Responder)| held.0 < oldest;
        while self.held_requests.front().is_some_and(is_old)
            && let Some((_, _, respond)) = self.held_requests.pop_front()
        {
            respond(Err(RequestError::Dropped));
        }
        if self.is_quiet {
            return self.peer.tick_quietly(clock());
        }
        self.peer.tick(clock());
        let every = options.election_ticks as u64;
        if !self.peer.is_leader() || !self.ticks.is_multiple_of(every) {
            return;
        }
        // raft-rs leaves a joint configuration automatically, but not after an election in it.
        if !self.peer.conf_state().get_voters_outgoing().is_empty() {
            let id = self.next_id();
            self.peer.propose_change(id, Vec::new());
        }
        self.peer.raise_level(|id| self.shared.network.level(id));
    }

    fn on_event(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Persisted(number, result) => {
                let persisted = self.peer.on_persisted(number, result);
                persisted.map_err(|e| self.shared.cause_of(&e))?;
            }
            Event::Applied(applied) => self.peer.on_applied(applied),
            Event::Fetched(context) => self.peer.on_fetched(context),
            Event::Restored(index) => self.peer.on_restored(index),
            Event::Request(request, respond) => self.on_request(request, respond),
            Event::Read(consistency, respond) => self.read(consistency, respond),
            Event::Campaign => self.peer.campaign(),
            Event::CommitZones(zones) => self.peer.set_commit_zones(zones),
            // The task may have been dropped.
            Event::Status(sender) => drop(sender.send(self.peer.status())),
            Event::Checkpoint(checkpoint) => self.peer.on_checkpoint(checkpoint),
            Event::MakeSnapshot => self.peer.request_snapshot(),
            Event::SnapshotMade(outcome) => self.peer.on_snapshot(outcome),
            Event::SnapshotSent { to, ok } => {
                self.streams.ended(to);
                let status = if ok {
                    SnapshotStatus::Finish
                } else {
                    SnapshotStatus::Failure
                };
                self.peer.report_snapshot(to, status);
            }
            Event::SnapshotReceived => {
                if let Some((message, staged)) = self.arrived.lock().take() {
                    self.peer.step_snapshot(message, staged);
                }
            }
            Event::Removed => {
                // The log will not report the removal; the node must not disturb elections.
                self.mark_removed();
                self.is_quiet = true;
                for (id, result) in self.peer.abandon() {
                    self.finish(id, result);
                }
            }
            Event::Diverged(index) if self.stop_cause.is_none() => {
                // Whatever happens next, the store is not opened again.
                let _ = self.jobs.send(Job::Diverged(index));
                self.stop_cause = Some(Error::StateDiverged { index });
                self.begin_shutdown();
            }
            Event::Diverged(_) => {}
            Event::Failed(cause) => return Err(cause),
            Event::Shutdown => self.begin_shutdown(),
        }
        Ok(())
    }

    /// Returns whether the log accepts more entries without blocking.
    fn has_room(&self) -> bool {
        let bytes = self.peer.unpersisted_bytes() + self.turn_bytes;
        bytes <= self.shared.options.unpersisted_bytes_max
    }

    /// Passes a message to the core. Messages with entries wait while the disk is busy.
    fn step(&mut self, message: Message) {
        let has_entries =
            message.get_msg_type() == MessageType::MsgAppend && !message.get_entries().is_empty();
        if !has_entries {
            return self.peer.step(message);
        }
        let bytes = bytes_of(&message);
        let is_next = self.held_messages.is_empty() && self.has_room();
        if is_next || self.held_bytes + bytes <= MESSAGE_BYTES_MAX {
            self.held_bytes += bytes;
            self.held_messages.push_back(message);
            self.release_held();
        } else {
            let dropped = &self.shared.mailbox.messages_dropped;
            dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn release_held(&mut self) {
        while self.has_room()
            && let Some(message) = self.held_messages.pop_front()
        {
            let bytes = bytes_of(&message);
            self.held_bytes -= bytes;
            self.turn_bytes += bytes as u64;
            self.peer.step(message);
        }
        // Another leader has another disk.
        while (self.has_room() || !self.peer.is_leader())
            && let Some((_, request, respond)) = self.held_requests.pop_front()
        {
            self.start(request, respond);
        }
    }

    /// A store that lacks acknowledged entries is not opened again, whatever happens next.
    fn mark_lost(&self, error: &Error) -> String {
        if let Error::AcknowledgedEntriesLost { acknowledged, .. } = error
            && let Err(e) = identity::update(self.peer.store(), |of| of.lost = *acknowledged)
        {
            log::error!("the store must not be opened again, but cannot be marked: {e}");
        }
        self.shared.cause_of(error)
    }

    fn mark_removed(&mut self) {
        if !self.shared.removed.swap(true, Ordering::AcqRel) {
            let id = self.shared.network.id();
            log::warn!("node {id} was removed from its cluster");
            let _ = self.jobs.send(Job::Removed);
        }
    }

    fn carry_out(&mut self, output: Output) -> Result<(), String> {
        // Before other nodes can report the change.
        self.publish_leadership();
        for to in self.shared.network.send_messages(output.messages)? {
            self.peer.report_unreachable(to);
        }
        for message in output.snapshots {
            let to = message.to;
            if !self.streams.start(message) {
                self.peer.report_snapshot(to, SnapshotStatus::Failure);
            }
        }
        let mut committed = output.committed.iter();
        if output.restore || committed.any(|committed| !committed.changes.is_empty()) {
            let membership = self.peer.membership().clone();
            let network = &self.shared.network;
            network.set_membership(membership);
            let mut received = self.shared.received_requests.lock();
            received.retain(|id| network.is_member(id));
        }
        if output.restore {
            // Refused only when the node stops.
            self.queue.push(Task::Restore);
        }
        for committed in output.committed {
            let is_awaited = self.peer.is_leader() || !committed.requests.is_empty();
            let delay = if self.queue.apply(committed) && !is_awaited {
                APPLY_DELAY
            } else {
                Duration::ZERO
            };
            let at = Instant::now() + delay;
            self.apply_at = Some(self.apply_at.map_or(at, |earlier| at.min(earlier)));
        }
        if let Some(to) = output.compact {
            // The snapshot thread ends after this task.
            let _ = self.jobs.send(Job::Compact(to));
        }
        if output.snapshot_wanted {
            self.queue.push(Task::Snapshot);
        }
        for (id, result) in output.finished {
            self.finish(id, result);
        }
        if output.removed {
            self.mark_removed();
        }
        Ok(())
    }

    fn publish_leadership(&mut self) {
        let current = Leadership {
            term: self.peer.term(),
            leader: self.peer.leader(),
        };
        self.shared.leadership.send_if_modified(|known| {
            let is_changed = *known != current;
            *known = current;
            is_changed
        });
        self.finish_transfers(current.leader);
    }
}

/// Returns the time of the next tick, without the ones that were missed.
fn tick_after(due: Instant, now: Instant, every: Duration) -> Instant {
    let planned = due + every;
    if planned > now { planned } else { now + every }
}

/// Returns the time of a clock that counts pauses of the process and sleep of the machine, where
/// the system has one.
pub(crate) fn clock() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    if let Ok(time) = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME) {
        return time.into();
    }
    static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
    START.get_or_init(Instant::now).elapsed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_ticks_are_skipped() {
        let (begin, every) = (Instant::now(), Duration::from_millis(100));
        let at = |ms| begin + Duration::from_millis(ms);
        assert_eq!(tick_after(at(0), at(30), every), at(100));
        // After a pause of a second: one tick, not ten.
        assert_eq!(tick_after(at(0), at(1030), every), at(1130));
    }
}
