//! The events of one node: ticks, messages, syncs, and applies.

use std::io::Write;

use raft::SnapshotStatus;
use raft::eraftpb::Message;

use super::divergence::alter;
use super::event::Event;
use super::forwards::incarnation;
use super::{Step, World, unexplained};
use crate::network::{MILLISECOND, Time};
use crate::node::{LONG_APPLY, LONG_SYNC, TICK, ToApply};
use crate::store::SimStore;
use raft_rocks_driver::{Applied, Error, RequestError};

impl<S: SimStore> World<S> {
    pub(super) fn tick(&mut self, id: u64, start: u64) -> Step {
        let (at, now) = (self.now, self.now());
        if self.running(id, start).is_none() {
            return Ok(());
        }
        self.check_ticks(id)?;
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        running.ticked = at;
        running.peer.tick(now);
        self.expire_forwarded(id, self.node_options.peer.request_ticks)?;
        let tick = self.nodes.get(&id).map_or(TICK, |node| node.tick);
        self.schedule(self.now + tick, Event::Tick { node: id, start });
        self.raise_level(id);
        self.after(id)
    }

    pub(super) fn deliver(&mut self, message: Message) -> Step {
        let id = message.to;
        self.note(|| line_of(&message));
        if let Some(running) = self.nodes.get_mut(&id).and_then(|n| n.running.as_mut()) {
            running.could_wait = running.peer.can_wait().includes(&message);
            let from = message.from;
            running.peer.step(message);
            self.repeat_commands(id, from)?;
            return self.after(id);
        }
        Ok(())
    }

    pub(super) fn deliver_snapshot(&mut self, message: Message, data: &[u8], broken: bool) -> Step {
        let (from, to) = (message.from, message.to);
        let receiver = self.nodes.get_mut(&to).and_then(|n| n.running.as_mut());
        let status = match receiver {
            Some(running) if !broken => {
                let staged =
                    stage(running.peer.store(), &message, data).map_err(unexplained(to))?;
                running.peer.step_snapshot(message, staged);
                SnapshotStatus::Finish
            }
            _ => SnapshotStatus::Failure,
        };
        self.count(match status {
            SnapshotStatus::Finish => "snapshot streamed",
            SnapshotStatus::Failure => "snapshot broken off",
        });
        let at = self.now + MILLISECOND;
        self.schedule(
            at,
            Event::SnapshotReport {
                node: from,
                to,
                status,
            },
        );
        self.after(to)
    }

    pub(super) fn sync(&mut self, id: u64, start: u64, took: Time) -> Step {
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        running.is_syncing = false;
        if took >= LONG_SYNC {
            self.count("sync of 500 ms");
        }
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        // A sync covers the writes before its start: between one and all.
        let unsynced = running.peer.store().unsynced();
        let covered = self.rng.usize(1..=unsynced.max(1));
        let may_wait = self.rng.bool();
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        for _ in 0..covered {
            running.peer.store().sync_one();
        }
        let succeeded = running.persisted.lock().iter().all(|(_, of)| of.is_ok());
        let waits = may_wait && succeeded && running.peer.can_wait().persisted;
        running.could_wait = !waits;
        self.note(|| format!("node {id} syncs {covered} of {unsynced} writes"));
        if waits {
            // The report reaches the peer with its next event.
            self.count("late report of a sync");
            self.acknowledge(id)?;
            self.go_on(id);
            return Ok(());
        }
        self.after(id)
    }

    pub(super) fn fetch(&mut self, id: u64, start: u64) -> Step {
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        running.is_fetching = false;
        running.peer.store().fetch_one();
        for context in std::mem::take(&mut *running.fetched.lock()) {
            running.peer.on_fetched(context);
        }
        self.count("deferred read");
        self.after(id)
    }

    pub(super) fn apply(&mut self, id: u64, start: u64, took: Time) -> Step {
        let persists = self.rng.u32(0..10) < 2;
        let alteration = self.nodes.get(&id).and_then(|node| node.alteration);
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        running.is_applying = false;
        if took >= LONG_APPLY {
            self.count("apply of 1 s");
        }
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        let incarnation = incarnation(id, start);
        let Some(next) = running.to_apply.pop_front() else {
            return Ok(());
        };
        let restores = matches!(next, ToApply::Restore);
        let mut ended: Vec<(u64, Result<Applied, RequestError>)> = Vec::new();
        let outcome = match next {
            ToApply::Restore => running.applier.restore().map(|()| {
                let lost = running.forwarded.restore().into_iter();
                ended.extend(lost.map(|of| (of.request, Err(RequestError::OutcomeUnknown))));
                let index = running.applier.applied();
                running.peer.on_restored(index);
            }),
            ToApply::Committed(committed) => {
                let mut altered = committed.clone();
                alter(&mut running.applier, &mut altered, alteration);
                running.applier.apply(&altered).map(|applied| {
                    ended.extend(committed.requests.iter().filter_map(|&(index, request)| {
                        let entry = applied.iter().find(|entry| entry.index == index)?;
                        let result = entry.result.clone();
                        Some((request, result.map(|output| Applied { index, output })))
                    }));
                    let found = running.forwarded.find(incarnation, &committed, &applied);
                    ended.extend(found.into_iter().map(|(of, result)| (of.request, result)));
                    running.could_wait = running.peer.can_wait().applied;
                    running.peer.on_applied(applied);
                })
            }
        };
        if let Err(e) = outcome {
            return self.stopped(id, e);
        }
        if persists {
            running.applier.machine().persist();
        }
        let digests = running.applier.take_digests();
        let applied = running.applier.applied();
        let trail = running.applier.machine_mut().take_trail();
        let conf_state = running.applier.conf_state().clone();
        let regressed = applied < running.applied_max;
        running.applied_max = applied;
        if let Some(checkpoint) = running.applier.take_checkpoint().map_err(unexplained(id))? {
            running.could_wait = false;
            running.peer.on_checkpoint(checkpoint);
        }
        self.note(|| match restores {
            true => format!("node {id} is restored, at {applied}"),
            false => format!("node {id} has applied {applied}"),
        });
        if regressed {
            return Err((
                "the applied index never decreases",
                format!("{id} is at {applied}"),
            ));
        }
        for (index, history) in trail {
            self.checks.applies(id, index, history)?;
        }
        for (request, result) in ended {
            self.finish(id, request, result)?;
        }
        self.checks.keeps(id, applied, &conf_state)?;
        for digest in digests {
            self.report_digest(id, digest);
        }
        self.after(id)
    }

    pub(super) fn drain(&mut self, id: u64, start: u64) -> Step {
        let Some(running) = self.running(id, start) else {
            return Ok(());
        };
        running.is_draining = false;
        self.count("output continued");
        self.after(id)
    }
}

/// Formats a message for the trace.
fn line_of(message: &Message) -> String {
    let entries = message.get_entries();
    let last = entries.last().map_or(0, |entry| entry.index);
    format!(
        "{} -> {}: {:?} term {}, index {} (term {}), entries to {last}, commit {}{}",
        message.from,
        message.to,
        message.get_msg_type(),
        message.term,
        message.index,
        message.log_term,
        message.commit,
        if message.reject { ", rejected" } else { "" },
    )
}

/// Writes the data of a snapshot to the receiver's store.
fn stage<S: SimStore>(store: &S, message: &Message, data: &[u8]) -> Result<S::Staged, Error> {
    let metadata = message.get_snapshot().get_metadata();
    let conf_state = metadata.get_conf_state();
    let mut writer = store.stage_snapshot(metadata.index, metadata.term, conf_state)?;
    writer
        .write_all(data)
        .map_err(|source| Error::StateMachine {
            operation: "receive a snapshot",
            source,
        })?;
    Ok(store.finish_snapshot(writer)?)
}
