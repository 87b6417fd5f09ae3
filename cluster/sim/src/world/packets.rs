//! The transport: packets and snapshot streams between replicas, and the reports of their loss.

use std::io::{Read, Write};

use raft::SnapshotStatus;
use raft::eraftpb::{Message, MessageType};
use raft_rocks_driver::core::{Envelope, Input, Refusal};
use raft_rocks_driver::{Error, Packet};

use super::event::{Event, Stream};
use super::{SECOND, Step, World, io, unexplained};
use crate::checks::Broken;
use crate::ids::host_of;
use crate::network::{MILLISECOND, Time, host_at};
use crate::node::Node;
use crate::store::SimStore;

impl<S: SimStore> World<S> {
    /// Checks a packet of node `id`, and schedules its arrivals.
    pub(super) fn send(&mut self, id: u64, envelope: Envelope) -> Step {
        let messages = envelope.packet.raft_messages();
        let refusal = Refusal::of(&envelope.packet);
        if envelope.packet.group != self.group.id {
            let found = format!("{id} sends one for group {}", envelope.packet.group);
            return Err(("a packet stays in its group", found));
        }
        for message in messages {
            self.check_vote(message)?;
            self.crash_after_vote(id, message);
        }

        let link = (host_of(id), host_at(&envelope.address));
        let mut fate = self.network.send(&mut self.rng, self.now, link, messages);
        for what in fate.counted {
            self.count(what);
        }
        if messages.is_empty() && !self.calm {
            // Packets without Raft messages are rare, so a larger share of them is lost or late.
            match self.rng.u32(0..8) {
                0 => fate.arrivals.clear(),
                1 => {
                    for at in &mut fate.arrivals {
                        *at += self.rng.u64(0..SECOND / 2);
                    }
                }
                _ => {}
            }
        }

        let mut start = None;
        if let Some(Refusal::Request(number)) = refusal {
            self.count_forwarded(id, number);
            // A transport does not repeat a packet after a restart of its receiver.
            let receiver = self.group.receiver(&envelope.address);
            start = Some(receiver.map_or(0, |receiver| self.start_of(receiver)));
        }

        self.report_loss(id, &envelope, fate.arrivals.is_empty());
        for at in fate.arrivals {
            let envelope = Box::new(envelope.clone());
            self.schedule(at, Event::Deliver { envelope, start });
        }
        Ok(())
    }

    /// Sometimes crashes a node that votes: it must remember its vote.
    fn crash_after_vote(&mut self, node: u64, message: &Message) {
        let votes =
            message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject;
        if votes && !self.calm && self.rng.u32(0..8) == 0 {
            self.count("crash after a vote");
            let at = self.now + self.rng.u64(0..3 * MILLISECOND);
            let start = self.start_of(node);
            self.schedule(at, Event::Crash { node, start });
        }
    }

    fn count_forwarded(&mut self, id: u64, number: u64) {
        let Some(running) = self.running(id) else {
            return;
        };
        if number > running.forwarded {
            running.forwarded = number;
            self.count("command forwarded");
        } else {
            self.count("command forwarded again");
        }
    }

    /// Lets the sender notice some losses, and suspect some that have not happened.
    fn report_loss(&mut self, id: u64, envelope: &Envelope, is_lost: bool) {
        let refusal = Refusal::of(&envelope.packet);
        let one_in = match (refusal, is_lost) {
            (Some(Refusal::Request(_)), true) => 1,
            (Some(Refusal::Request(_)), false) => 8,
            (_, true) => 8,
            (_, false) => 500,
        };
        if self.calm || self.rng.u32(0..one_in) != 0 {
            return;
        }

        match (self.rng.u32(0..4), refusal) {
            (0, Some(refusal)) if is_lost => {
                self.count("packet refused");
                self.report(id, 0, Input::Refused(refusal));
            }
            (1, Some(Refusal::Messages(_))) if is_lost => {
                if let Some(refusal) = Refusal::at_full_queue(&envelope.packet) {
                    self.count("entries met a full queue");
                    self.report(id, 0, Input::Refused(refusal));
                }
            }
            (0 | 1, _) => {}
            _ => {
                self.count("host unreachable");
                let delay = self.rng.u64(0..10 * MILLISECOND);
                self.report(
                    id,
                    delay,
                    Input::Unreachable(envelope.address.clone(), None),
                );
            }
        }
    }

    /// Schedules a report of the transport to a node.
    pub(super) fn report(&mut self, node: u64, delay: Time, input: Input<u64>) {
        let start = self.start_of(node);
        let input = Box::new(input);
        self.schedule(self.now + delay, Event::Report { node, start, input });
    }

    pub(super) fn deliver(&mut self, envelope: Envelope, start: Option<u64>) -> Step {
        let Envelope { address, packet } = envelope;
        let Some(id) = self.group.receiver(&address) else {
            return Ok(());
        };

        let is_raft = !packet.raft_messages().is_empty();
        let joins_turn = self.rng.u32(0..8) == 0;
        let start = start.unwrap_or(self.start_of(id));
        if self.running_since(id, start).is_some() {
            self.note(|| line_of(&packet));
        }
        let Some(running) = self.running_since(id, start) else {
            return Ok(());
        };

        running.mailbox.push(Input::Packet(packet));
        if is_raft && joins_turn {
            // A busy host handles several inputs in one turn.
            self.schedule_work(id);
            return Ok(());
        }
        self.run_turns(id)?;
        if is_raft {
            Ok(())
        } else {
            self.check_digests(id)
        }
    }

    /// Reads the data of a snapshot and sends it; the stream may break.
    pub(super) fn stream(&mut self, from: u64, message: Message, envelope: Envelope) -> Step {
        let to = message.to;
        let index = message.get_snapshot().get_metadata().index;
        let mut data = Vec::new();
        let mut stored_index = 0;
        if let Some(store) = self.group.nodes.get(&from).and_then(Node::log) {
            let opened = store.open_snapshot();
            if let Some((at, mut reader)) = opened.map_err(|e| unexplained(from)(e.into()))? {
                stored_index = at;
                reader.read_to_end(&mut data).map_err(io(from))?;
            }
        }

        let is_lost = self.network.is_cut(from, to) || self.rng.u32(0..10) == 0;
        let is_broken = is_lost || stored_index != index;
        let at = self.now + self.rng.u64(MILLISECOND..100 * MILLISECOND);
        self.note(|| format!("snapshot {index} from {from} to {to}, broken off: {is_broken}"));

        let stream = Stream {
            message,
            envelope,
            sender_start: self.start_of(from),
            data,
            is_broken,
        };
        self.schedule(at, Event::DeliverSnapshot(Box::new(stream)));
        Ok(())
    }

    pub(super) fn deliver_snapshot(&mut self, stream: Stream) -> Step {
        let from = stream.message.from;
        let to = stream.message.to;
        let start = stream.sender_start;
        let status = if !stream.is_broken && self.receive_snapshot(stream)? {
            self.count("snapshot streamed");
            SnapshotStatus::Finish
        } else {
            self.count("snapshot broken off");
            SnapshotStatus::Failure
        };
        if self.start_of(from) == start {
            self.report(from, MILLISECOND, Input::SnapshotSent(to, status));
        }
        Ok(())
    }

    /// Passes a snapshot to its receiver, which checks the sender as it does for any packet.
    /// Returns whether the receiver has accepted the snapshot.
    fn receive_snapshot(&mut self, stream: Stream) -> Result<bool, Broken> {
        let Some(id) = self.group.receiver(&stream.envelope.address) else {
            return Ok(false);
        };
        let packets_refused = |world: &mut Self| {
            let running = world.running(id)?;
            Some(running.replica.status().packets_refused)
        };
        self.run_turns(id)?;
        let before = packets_refused(self);
        self.input(id, Input::Packet(stream.envelope.packet))?;
        let is_accepted = packets_refused(self) == before;

        let Some(running) = self.running(id).filter(|_| is_accepted) else {
            return Ok(false);
        };
        let staged = stage(
            running.replica.peer().core.store(),
            &stream.message,
            &stream.data,
        );
        let staged = staged.map_err(unexplained(id))?;
        running.replica.on_snapshot_received(stream.message, staged);
        self.run_turns(id)?;
        Ok(true)
    }
}

/// Formats a packet for the trace.
fn line_of(packet: &Packet) -> String {
    let lines: Vec<_> = packet.raft_messages().iter().map(message_line).collect();
    let content = if lines.is_empty() {
        let all = format!("{packet:?}");
        all.split_once("body: ")
            .map_or("", |(_, body)| body)
            .to_owned()
    } else {
        lines.join("; ")
    };
    format!("{} -> {}: {content}", packet.from, packet.to)
}

fn message_line(message: &Message) -> String {
    let last = message.get_entries().last().map_or(0, |entry| entry.index);
    format!(
        "{:?} term {}, index {} (term {}), entries to {last}, commit {}{}",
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
        .map_err(|cause| Error::StateMachine {
            operation: "receive a snapshot".to_owned(),
            cause,
        })?;
    Ok(store.finish_snapshot(writer)?)
}
