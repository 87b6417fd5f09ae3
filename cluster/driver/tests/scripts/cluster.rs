//! Nodes and the network between them. Nothing happens unless a script asks for it.
//!
//! Invariants, checked in every script:
//! 1. A request has exactly one result, unless its node crashes.
//! 2. All machines apply the same commands in the same order, and each command once.
//! 3. No machine applies a command whose result says that nothing has happened.
//! 4. A node that stops has released all its memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::str::FromStr;
use std::time::Duration;

use raft::SnapshotStatus;
use raft::eraftpb::Message;
use raft_rocks_driver::core::{
    Action, Body, Envelope, Input, LogStore, MemoryLimits, Refusal, RequestResult, Response,
    SnapshotOutcome, save_identity,
};
use raft_rocks_driver::{DataLocation, Error, HostOptions, NodeOptions, Packet, RequestError};

use crate::describe;
use crate::node::{Mail, Node, Process};

/// A part of a node that can stall.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    /// Writes are not synced.
    Disk,
    /// Committed entries are not applied.
    Machine,
    /// Received packets wait.
    Inbox,
    /// The transport refuses packets.
    Outbox,
}

impl FromStr for Part {
    type Err = String;

    fn from_str(name: &str) -> Result<Part, String> {
        match name {
            "disk" => Ok(Part::Disk),
            "machine" => Ok(Part::Machine),
            "inbox" => Ok(Part::Inbox),
            "outbox" => Ok(Part::Outbox),
            _ => Err(format!("unknown part {name}")),
        }
    }
}

/// Nodes are known by their numbers, which are the ids of the initial members.
pub struct Cluster {
    pub nodes: BTreeMap<u64, Node>,
    /// The options of the nodes that start next.
    pub host: HostOptions,
    pub options: NodeOptions,
    pub location: DataLocation,
    pub now: Duration,
    pub stalled: BTreeSet<(u64, Part)>,
    /// The nodes that reach only each other.
    pub minority: BTreeSet<u64>,
    /// The optional kinds of events in the output.
    pub shown: Vec<String>,
    pub output: String,
    /// The last packet, from which others can be forged.
    pub last_packet: Option<Packet>,
    /// The responses to nodes that are no members yet.
    pub join_results: Vec<RequestResult>,
    /// The hosts that these nodes share with other clusters.
    pub shared_hosts: BTreeMap<u64, MemoryLimits>,
    /// The incarnation of the last start.
    pub starts: u64,
    /// The nodes and names of the requests without a result.
    pending: Vec<(u64, String)>,
    /// The requests whose result says that nothing has happened.
    refused: Vec<String>,
    /// The longest sequence of applied commands.
    history: Vec<String>,
}

impl Cluster {
    pub fn new() -> Cluster {
        let mut host = HostOptions::new("");
        // The only group gets the whole limit.
        host.apply_threads = 1;
        Cluster {
            nodes: BTreeMap::new(),
            host,
            options: NodeOptions::default(),
            location: DataLocation::Memory,
            now: Duration::ZERO,
            stalled: BTreeSet::new(),
            minority: BTreeSet::new(),
            shown: Vec::new(),
            output: String::new(),
            last_packet: None,
            join_results: Vec::new(),
            shared_hosts: BTreeMap::new(),
            starts: 0,
            pending: Vec::new(),
            refused: Vec::new(),
            history: Vec::new(),
        }
    }

    pub fn node(&mut self, n: u64) -> &mut Node {
        self.nodes.get_mut(&n).expect("a known node")
    }

    pub fn process(&mut self, n: u64) -> &mut Process {
        self.node(n).process.as_mut().expect("a running node")
    }

    pub fn is_running(&self, n: u64) -> bool {
        self.nodes[&n].process.is_some()
    }

    pub fn running(&self) -> Vec<u64> {
        let numbers = self.nodes.keys().copied();
        numbers.filter(|n| self.is_running(*n)).collect()
    }

    pub fn print(&mut self, n: u64, event: impl AsRef<str>) {
        self.output += &format!("n{n} {}\n", event.as_ref());
    }

    fn shows(&self, kind: &str) -> bool {
        self.shown.iter().any(|shown| shown == kind)
    }

    pub fn start(&mut self, n: u64) {
        self.starts += 1;
        let node = self.nodes.get_mut(&n).expect("a known node");
        let shared = self.shared_hosts.get(&n).cloned();
        let memory = shared.unwrap_or_else(|| MemoryLimits::new(&self.host));
        match node.start(self.starts, memory, &self.options, self.location) {
            Ok(()) => self.turn(n, []),
            Err(error) => self.print(n, format!("does not start: {error:?}")),
        }
    }

    /// Ends a node and its unsynced writes.
    pub fn crash(&mut self, n: u64) {
        self.pending.retain(|(at, _)| *at != n);
        let node = self.node(n);
        let durable = node.store.after_crash(0);
        node.process = None;
        node.store = durable;
        self.lose_inbox(n);
    }

    pub fn stop(&mut self, n: u64, cause: &Error) {
        let output = self.process(n).replica.stop();
        self.carry_out(n, output);
        self.print(n, format!("stops: {cause:?}"));

        let memory = &self.process(n).memory;
        let used =
            [&memory.requests, &memory.held, &memory.unpersisted].map(|budget| budget.used());
        assert_eq!(used, [0; 3], "memory of the stopped n{n}");
        let lost = self.pending.iter().find(|(at, _)| *at == n);
        assert_eq!(lost, None, "a request has no result");
        self.crash(n);
    }

    pub fn request(&mut self, n: u64, name: &str, input: impl FnOnce(String) -> Input<String>) {
        self.pending.push((n, name.to_owned()));
        self.turn(n, [input(name.to_owned())]);
    }

    /// Handles inputs, and drains the replica as long as it has work.
    pub fn turn(&mut self, n: u64, inputs: impl IntoIterator<Item = Input<String>>) {
        let now = self.now;
        let mut inputs = inputs.into_iter();
        while let Some(Process { replica, .. }) = &mut self.node(n).process {
            inputs.by_ref().for_each(|input| replica.handle(input, now));
            match replica.drain(now) {
                Ok(output) => self.carry_out(n, output),
                Err(cause) => return self.stop(n, &cause),
            }
            if !self.is_running(n) || !self.process(n).replica.has_more() {
                return;
            }
        }
    }

    fn carry_out(&mut self, n: u64, actions: Vec<Action<String>>) {
        let mut reports = Vec::new();
        for action in actions {
            match action {
                Action::Send(envelope) => reports.extend(self.send(n, envelope)),
                Action::SendSnapshot(message, envelope) => {
                    reports.extend(self.send_snapshot(n, message, &envelope.address))
                }
                Action::Apply(_) | Action::Restore | Action::MakeSnapshot => {
                    self.process(n).tasks.push_back(action)
                }
                Action::Compact(to) => {
                    self.node(n).store.compact(to).unwrap();
                    self.print(n, format!("compacts its log to {to}"));
                }
                Action::DiscardSnapshot(index) => {
                    assert_eq!(
                        self.location,
                        DataLocation::Store,
                        "the machine needs its snapshot"
                    );
                    self.node(n).store.discard_snapshot(index).unwrap();
                }
                Action::SaveIdentity(identity) => {
                    save_identity(&self.node(n).store, &identity).unwrap();
                    let removed = identity.removed;
                    let lost = identity.lost.unwrap_or(0);
                    self.print(
                        n,
                        format!("saves its identity: removed {removed}, lost {lost}"),
                    );
                }
                Action::Leadership(new) => {
                    let old = std::mem::replace(&mut self.process(n).leadership, new);
                    match new.leader {
                        Some(id) => self.print(n, format!("has leader {id} in term {}", new.term)),
                        None if old.leader.is_some() => self.print(n, "has no leader"),
                        None => {}
                    }
                }
                Action::Membership(membership) => {
                    let process = self.process(n);
                    let new =
                        describe::members(process.replica.peer().members.conf_state(), &membership);
                    if std::mem::replace(&mut process.members, new.clone()) != new {
                        self.print(n, format!("has {new}"));
                    }
                }
                Action::SnapshotFrame(..) => unreachable!("snapshots travel in one piece"),
                Action::Respond(name, result) => self.respond(n, name, &result),
            }
        }

        if !reports.is_empty() {
            self.turn(n, reports);
        }
    }

    fn respond(&mut self, n: u64, name: String, result: &RequestResult) {
        let at = self
            .pending
            .iter()
            .position(|request| *request == (n, name.clone()));
        self.pending.remove(at.expect("one result per request"));

        let text = match result {
            Ok(Response::Applied(applied)) if name.starts_with("read") => {
                let commands = describe::list(&self.process(n).applier.machine().0);
                format!("{commands} at {}", applied.index)
            }
            Ok(_) if name.starts_with("transfer") => "transferred".to_owned(),
            result => describe::result(result),
        };
        self.print(n, format!("{name} => {text}"));

        if !matches!(result, Ok(_) | Err(RequestError::OutcomeUnknown)) {
            self.refused.push(name);
        }
        self.check_history(n);
    }

    fn check_history(&mut self, n: u64) {
        let commands = self.process(n).applier.machine().0.clone();
        let (common, new) = commands.split_at(commands.len().min(self.history.len()));
        assert!(self.history.starts_with(common), "n{n} has {commands:?}");
        for command in new {
            assert!(
                !self.history.contains(command),
                "{command} is applied twice"
            );
            self.history.push(command.clone());
        }
        let wrong = self.refused.iter().find(|name| self.history.contains(name));
        assert_eq!(wrong, None, "a refused command is applied");
    }

    /// Returns the node at an address, if `from` reaches it. A running one takes precedence.
    fn route(&self, from: u64, address: &str) -> Option<u64> {
        let at_address = self
            .nodes
            .iter()
            .filter(|(_, node)| node.address == address);
        let (to, _) = at_address.max_by_key(|(_, node)| node.process.is_some())?;
        (self.minority.contains(&from) == self.minority.contains(to)).then_some(*to)
    }

    /// Sends a packet, or returns the report of its refusal.
    pub fn send(&mut self, n: u64, envelope: Envelope) -> Option<Input<String>> {
        // The wire format has to preserve the content.
        let mut packet = Packet::decode(&envelope.packet.encode().unwrap()).unwrap();
        let mut to = self.route(n, &envelope.address);
        if let Some(newcomer) = to.filter(|to| !self.is_running(*to)) {
            to = None;
            if let Body::Response(key, result) = packet.body_mut()
                && key.counter == 0
            {
                let text = describe::result(result);
                self.join_results.push(result.clone());
                self.print(newcomer, format!("join => {text}"));
                return None;
            }
        }

        let is_refused = self.stalled.contains(&(n, Part::Outbox));
        let fate = match to {
            _ if is_refused => " (refused)",
            Some(_) => "",
            None => " (lost)",
        };
        let lines = match packet.body_mut() {
            Body::Raft(_) if !self.shows("raft") => Vec::new(),
            Body::Raft(messages) => messages.iter().map(describe::message).collect(),
            body => vec![describe::body(body)],
        };
        for line in lines {
            self.print(n, format!("-> {} {line}{fate}", envelope.address));
        }

        if is_refused {
            return Refusal::of(&packet).map(Input::Refused);
        }
        self.last_packet = Some(packet.clone());
        self.node(to?).inbox.push_back(Mail::Packet(packet.into()));
        None
    }

    /// Sends a snapshot, or returns the report of its failure.
    fn send_snapshot(
        &mut self,
        n: u64,
        message: Box<Message>,
        address: &str,
    ) -> Option<Input<String>> {
        let (index, mut reader) = self.node(n).store.open_snapshot().unwrap().unwrap();
        let Some(to) = self.route(n, address).filter(|to| self.is_running(*to)) else {
            self.print(n, format!("-> {address} Snapshot at {index} (lost)"));
            return Some(Input::SnapshotSent(message.to, SnapshotStatus::Failure));
        };

        self.print(n, format!("-> {address} Snapshot at {index}"));
        let mut data = Vec::new();
        reader.read_to_end(&mut data).unwrap();
        self.node(to)
            .inbox
            .push_back(Mail::Snapshot(n, message, data));
        None
    }

    pub fn lose_inbox(&mut self, n: u64) {
        for mail in std::mem::take(&mut self.node(n).inbox) {
            if let Mail::Snapshot(from, message, _) = mail {
                let report = Input::SnapshotSent(message.to, SnapshotStatus::Failure);
                self.turn(from, [report]);
            }
        }
    }

    /// Passes each waiting packet to a node in a turn of its own. Returns whether there was one.
    pub fn deliver(&mut self, n: u64) -> bool {
        let has_mail = !self.node(n).inbox.is_empty();
        while let Some(mail) = self.node(n).inbox.pop_front() {
            match mail {
                Mail::Packet(packet) => self.turn(n, [Input::Packet(*packet)]),
                Mail::Snapshot(from, message, data) => {
                    let store = &self.node(n).store;
                    let at = message.get_snapshot().get_metadata();
                    let writer = store.stage_snapshot(at.index, at.term, at.get_conf_state());
                    let mut writer = writer.unwrap();
                    writer.write_all(&data).unwrap();

                    let staged = store.finish_snapshot(writer).unwrap();
                    let to = message.to;
                    let replica = &mut self.process(n).replica;
                    replica.on_snapshot_received(*message, staged);
                    self.turn(n, []);
                    self.turn(from, [Input::SnapshotSent(to, SnapshotStatus::Finish)]);
                }
            }
        }
        has_mail
    }

    /// Makes the writes of a node durable, and reports them. Returns whether there was a report.
    pub fn sync(&mut self, n: u64) -> bool {
        let store = self.node(n).store.clone();
        if store.unsynced() > 0 && store.sync().is_ok() && self.shows("syncs") {
            self.print(n, format!("syncs {}", describe::durable(&store)));
        }
        let Some(process) = &self.node(n).process else {
            return false;
        };

        let mut inputs = Vec::new();
        for (number, result) in process.persisted.try_iter().collect::<Vec<_>>() {
            let mut envelopes = Vec::new();
            inputs.push(Input::Persisted(number, result.map(|all| envelopes = all)));
            inputs.extend(envelopes.into_iter().filter_map(|one| self.send(n, one)));
        }
        let has_reports = !inputs.is_empty();
        if has_reports {
            self.turn(n, inputs);
        }
        has_reports
    }

    /// Runs the next task of a node's machine. Returns whether there was one.
    pub fn apply(&mut self, n: u64) -> bool {
        let shows = self.shows("applies");
        let store = self.node(n).store.clone();
        let Some(Process { tasks, applier, .. }) = &mut self.node(n).process else {
            return false;
        };

        let (progress, event) = match tasks.pop_front() {
            None => return false,
            Some(Action::Apply(committed)) => {
                let before = applier.applied();
                let mut entries = applier.read(&committed).unwrap();
                let progress = applier.apply(&entries, &committed).unwrap();
                entries.truncate((applier.applied() - before) as usize);
                if applier.is_behind(&committed) {
                    tasks.push_front(Action::Apply(committed));
                }
                let event = format!("applies {}", describe::entries(&entries));
                (progress, shows.then_some(event))
            }
            Some(Action::Restore) => {
                let progress = applier.restore().unwrap();
                let commands = describe::list(&applier.machine().0);
                let event = format!("restores {commands} at {}", applier.applied());
                (progress, Some(event))
            }
            Some(_) => {
                let mut outcome = SnapshotOutcome::Skipped;
                if let Some(job) = applier.snapshot().unwrap() {
                    self.print(n, format!("makes a snapshot at {}", job.index()));
                    job.run(&store).unwrap();
                    outcome = SnapshotOutcome::Stored;
                }
                self.turn(n, [Input::SnapshotMade(outcome)]);
                return true;
            }
        };

        if let Some(event) = event {
            self.print(n, event);
        }
        self.check_history(n);
        let output = self.process(n).replica.on_applied(progress);
        self.carry_out(n, output);
        // As in a host, no turn follows unless the replica asks for it.
        if self.is_running(n) && self.process(n).replica.has_more() {
            self.turn(n, []);
        }
        true
    }

    /// Runs all parts that are not stalled until nothing is left to do before the next tick.
    pub fn settle(&mut self) {
        for _ in 0..1000 {
            let mut is_busy = false;
            for n in self.running() {
                let [inbox, disk, machine] = [Part::Inbox, Part::Disk, Part::Machine]
                    .map(|part| !self.stalled.contains(&(n, part)));
                is_busy |= inbox && self.deliver(n);
                is_busy |= disk && self.sync(n);
                while machine && self.apply(n) {
                    is_busy = true;
                }
            }

            if !is_busy {
                let running = self.running().into_iter();
                let due = running.filter_map(|n| Some((self.process(n).replica.deadline()?, n)));
                let Some((deadline, n)) = due.min() else {
                    return;
                };
                self.now = self.now.max(deadline);
                self.turn(n, []);
            }
        }
        panic!("the cluster does not settle:\n{}", self.output);
    }
}
