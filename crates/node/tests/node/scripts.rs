//! Scenarios of `DurableNode` as scripts: commands, and after `---` each message and outcome.
//!
//! A message is shown when it is sent, and stays in flight until `deliver` or `settle`. An entry is
//! shown as `index@term`. A command in parentheses shows nothing.
//!
//! `UPDATE_GOLDENFILES=1 cargo test -p raft-rocks-node --test node scripts::` writes the expected results.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{Read, Write};

use goldenscript::{Command, Runner};
use raft::eraftpb::{ConfChangeType, Entry, EntryType, Message, MessageType};
use raft_rocks_node::{Context, DurableNode, Envelope, MachineResult, RequestId, StateMachine};

use crate::harness::network::Network;
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, ELECTION_TICKS};

type ScriptResult<T> = Result<T, Box<dyn Error>>;

/// A machine in memory that appends each command to a text, and returns the text's length.
#[derive(Default)]
struct Text(String);

impl StateMachine for Text {
    type Output = usize;

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        if command.iter().all(u8::is_ascii_lowercase) {
            return Ok(());
        }
        Err("only lowercase letters are allowed".into())
    }

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<usize> {
        self.0 += str::from_utf8(command)?;
        Ok(self.0.len())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(out.write_all(self.0.as_bytes())?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        self.0 = std::io::read_to_string(snapshot)?;
        Ok(())
    }
}

/// The first argument of a command is the id of its node, unless the description has another one.
#[derive(Command)]
enum Step {
    /// Starts this number of initial members.
    Bootstrap(u64),
    /// Starts an empty node.
    Join(u64),
    /// Drops a node, and loses the messages to it.
    Kill(u64),
    Restart(u64),
    Campaign(u64),
    Propose(u64, String),
    Read(u64),
    /// Lets a leader add the node of the second argument as a learner.
    AddLearner(u64, u64),
    /// Lets a leader make the node of the second argument a voter.
    Promote(u64, u64),
    /// Lets a leader hand over to the node of the second argument.
    HandOver(u64, u64),
    /// Tells a node that the node of the second argument has ended.
    ReportDead(u64, u64),
    /// Creates a snapshot, and deletes all applied entries.
    Compact(u64),
    /// Lets the number of ticks in the second argument pass on a node.
    Tick(u64, usize),
    /// Delivers the messages in flight, but not their responses.
    Deliver,
    /// Delivers messages until none is in flight.
    Settle,
    /// Loses the messages in flight.
    Lose,
    /// Shows the state of each running node.
    Status,
}

/// Runs the steps of one script.
struct Script {
    cluster: Cluster<Text>,
    /// The description of each request without an outcome.
    requests: BTreeMap<RequestId, String>,
    /// The output of the current command.
    lines: Vec<String>,
}

impl Script {
    fn perform(&mut self, step: &Step) -> ScriptResult<()> {
        match *step {
            Step::Bootstrap(count) => self.cluster.start_voters(count, Text::default),
            Step::Join(id) => {
                let join = |storage, config| DurableNode::join(storage, config, Text::default());
                self.cluster.start_with(id, join);
            }
            Step::Kill(id) => self.cluster.stop(id),
            Step::Restart(id) => self.cluster.restart_with(id, Text::default()),

            Step::Campaign(id) => self.node(id).campaign(),
            Step::Propose(id, ref command) => {
                let request = self.node(id).propose(command.as_str())?;
                self.requests.insert(request, format!("{command:?}"));
            }
            Step::Read(id) => {
                let request = self.node(id).read();
                self.requests.insert(request, "the read".into());
            }
            Step::AddLearner(id, other) => {
                self.change(id, ConfChangeType::AddLearnerNode, other)?
            }
            Step::Promote(id, other) => self.change(id, ConfChangeType::AddNode, other)?,
            Step::HandOver(id, other) => {
                let request = self.node(id).hand_over_to(other)?;
                self.requests.insert(request, "the handover".into());
            }
            Step::ReportDead(id, other) => self.node(id).report_dead(other),
            Step::Compact(id) => self.node(id).compact_all()?,

            Step::Tick(id, ticks) => {
                self.node(id).set_election_timeout(ELECTION_TICKS)?;
                for _ in 0..ticks {
                    self.node(id).tick();
                    self.handle_readies()?;
                }
            }
            Step::Deliver => _ = self.cluster.deliver_all(),
            Step::Settle => {
                while self.cluster.deliver_all() {
                    self.handle_readies()?;

                    // A leader sends a snapshot in the call after the one that has created it.
                    self.handle_readies()?;
                }
            }
            Step::Lose => *self.cluster.network() = Network::default(),
            Step::Status => {
                for id in self.cluster.running() {
                    self.lines.push(describe_node(self.cluster.get(id)));
                }
            }
        }

        self.handle_readies()
    }

    fn node(&mut self, id: u64) -> &mut DurableNode<Text> {
        self.cluster.node(id)
    }

    fn change(&mut self, leader: u64, change: ConfChangeType, member: u64) -> ScriptResult<()> {
        let request = self.node(leader).change_members(&[(change, member)])?;
        self.requests.insert(request, "the change".into());
        Ok(())
    }

    /// Lets each node do its work, and shows its messages and outcomes.
    fn handle_readies(&mut self) -> ScriptResult<()> {
        for id in self.cluster.running() {
            let mut sent = Vec::new();
            let outcomes = self
                .node(id)
                .handle_readies(|envelope| sent.push(envelope))?;

            // raft-rs visits the members in the order of a hash map.
            sent.sort_by_key(Envelope::to);
            for envelope in sent {
                let message = describe_envelope(&envelope);
                self.lines
                    .push(format!("{id} -> {}  {message}", envelope.to()));
                self.cluster.network().send(id, envelope);
            }

            for (request, outcome) in outcomes {
                let request = self.requests.remove(&request).ok_or("a second outcome")?;
                self.lines
                    .push(format!("{id}: {request} ends as {outcome:?}"));
            }
        }
        Ok(())
    }
}

impl Runner for Script {
    type Command = Step;

    fn run(&mut self, step: &Step, _: &goldenscript::Context) -> ScriptResult<String> {
        self.perform(step)?;
        Ok(std::mem::take(&mut self.lines).join("\n"))
    }
}

fn describe_node(node: &DurableNode<Text>) -> String {
    let status = node.status();
    let log = status.first_index..status.last_index + 1;
    format!(
        "{}: {:?} term={} log={log:?} commit={} applied={} text={:?}",
        status.id,
        status.role,
        status.term,
        status.commit_index,
        status.applied_index,
        node.machine().0
    )
}

fn describe_envelope(envelope: &Envelope) -> String {
    if let Some(message) = envelope.message() {
        return describe_message(message);
    }

    let term = envelope.term();
    let header = envelope.wire().header;
    if let Some(forward) = header.forward {
        let commands = Vec::from_iter(forward.commands.iter().map(|command| text_of(command)));
        let number = forward.first_number;
        format!(
            "Forward term={term} number={number} [{}]",
            commands.join(", ")
        )
    } else if let Some(refusal) = header.refusal {
        format!("Refusal term={term} number={}", refusal.first_number)
    } else {
        panic!("no script expects {envelope:?}")
    }
}

/// Returns the type of a message, and the fields that matter for this type.
fn describe_message(message: &Message) -> String {
    let term = message.term;
    let index = message.index;
    let commit = message.commit;
    let position = format!("{index}@{}", message.log_term);
    let verdict = if message.reject { "rejected" } else { "ok" };

    match message.get_msg_type() {
        MessageType::MsgRequestPreVote => format!("PreVote term={term} last={position}"),
        MessageType::MsgRequestPreVoteResponse => format!("PreVoteResponse term={term} {verdict}"),
        MessageType::MsgRequestVote => format!("Vote term={term} last={position}"),
        MessageType::MsgRequestVoteResponse => format!("VoteResponse term={term} {verdict}"),
        MessageType::MsgAppend => {
            let entries = Vec::from_iter(message.entries.iter().map(describe_entry)).join(", ");
            format!("Append term={term} after={position} commit={commit} [{entries}]")
        }
        MessageType::MsgAppendResponse => {
            format!("AppendResponse term={term} index={index} {verdict}")
        }
        MessageType::MsgHeartbeat => format!("Heartbeat term={term} commit={commit}"),
        MessageType::MsgHeartbeatResponse => format!("HeartbeatResponse term={term}"),
        MessageType::MsgReadIndex => "ReadIndex".to_owned(),
        MessageType::MsgReadIndexResp => format!("ReadIndexResponse index={index}"),
        MessageType::MsgTimeoutNow => format!("TimeoutNow term={term}"),
        MessageType::MsgSnapshot => {
            let snapshot = message.get_snapshot();
            let metadata = snapshot.get_metadata();
            let text = String::from_utf8_lossy(&snapshot.data);
            format!(
                "Snapshot term={term} at={}@{} text={text:?}",
                metadata.index, metadata.term
            )
        }
        other => panic!("no script expects a {other:?}"),
    }
}

fn describe_entry(entry: &Entry) -> String {
    let content = match entry.get_entry_type() {
        EntryType::EntryNormal if entry.data.is_empty() => "empty".to_owned(),
        EntryType::EntryNormal => text_of(&entry.data),
        EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => "change".to_owned(),
    };
    format!("{}@{} {content}", entry.index, entry.term)
}

fn text_of(command: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(command))
}

#[test]
fn scripts_have_their_results() {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/node/scripts");
    for file in std::fs::read_dir(dir).unwrap() {
        let mut script = Script {
            cluster: Cluster::with_families(&[]),
            requests: BTreeMap::new(),
            lines: Vec::new(),
        };
        script.cluster.setup.has_waker = false;
        goldenscript::run(&mut script, file.unwrap().path()).unwrap();
    }
}
