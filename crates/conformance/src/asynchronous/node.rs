//! A raft node on a store under test that persists asynchronously: it submits each Ready, and
//! acknowledges it after the store's report.

use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};

use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Config, RawNode};

use super::store::AsyncStoreUnderTest;
use crate::case::{Case, ensure, expect_ok, failure_of};
use crate::check::{Checked, Failure};
use crate::store::Step;

/// The id of the node under test. Its peers are 2 and 3.
const OWN_ID: u64 = 1;

/// The sender of a message, with its current term.
#[derive(Clone, Copy)]
pub(super) struct Peer {
    pub id: u64,
    pub term: u64,
}

/// The index and the term of an entry.
#[derive(Clone, Copy)]
pub(super) struct EntryId {
    index: u64,
    term: u64,
}

pub(super) fn entry_id(index: u64, term: u64) -> EntryId {
    EntryId { index, term }
}

/// The commit index in a leader's message.
pub(super) struct Commit(pub u64);

/// A submitted Ready.
pub(super) struct Submitted {
    pub number: u64,
    pub must_sync: bool,
    /// The messages that do not wait for durability.
    pub messages: Vec<Message>,
}

/// The result of a Ready.
pub(super) struct Report {
    pub number: u64,
    pub outcome: Step,
    /// The messages that had to wait until the Ready was durable.
    messages: Vec<Message>,
}

pub(super) struct Node<S: AsyncStoreUnderTest> {
    pub raft: RawNode<S::Storage>,
    reporter: Sender<Report>,
    reports: Receiver<Report>,
}

impl<S: AsyncStoreUnderTest> Node<S> {
    /// Starts a node from the state of the store.
    pub(super) fn start(case: &Case<S>) -> Checked<Self> {
        let config = Config {
            id: OWN_ID,
            election_tick: 10,
            heartbeat_tick: 1,
            applied: case.applied()?,
            max_size_per_msg: u64::MAX,
            max_inflight_msgs: 256,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raft = RawNode::new(&config, case.storage().clone(), &logger)
            .map_err(|error| failure_of("RawNode::new", &error))?;

        let (reporter, reports) = mpsc::channel();
        Ok(Node {
            raft,
            reporter,
            reports,
        })
    }

    pub(super) fn step(&mut self, message: Message) -> Checked {
        let what = format!("step of {:?}", message.get_msg_type());
        self.raft
            .step(message)
            .map_err(|error| failure_of(&what, &error))
    }

    /// Submits the next Ready. The inner error is the text with which the store has refused it.
    pub(super) fn try_submit(&mut self, case: &mut Case<S>) -> Checked<Result<Submitted, String>> {
        ensure!(
            self.raft.has_ready(),
            "the check expects a Ready where raft has none; it is mistaken"
        );

        let mut ready = self.raft.ready();
        let number = ready.number();
        let must_sync = ready.must_sync();
        let messages = ready.take_messages();
        let persisted_messages = ready.take_persisted_messages();

        let reporter = self.reporter.clone();
        let on_durable = Box::new(move |outcome| {
            // The send fails if the check has already ended.
            let _ = reporter.send(Report {
                number,
                outcome,
                messages: persisted_messages,
            });
        });
        if let Err(refusal) = case.store.submit_ready(&mut ready, on_durable) {
            return Ok(Err(refusal.to_string()));
        }

        self.raft.advance_append_async(ready);
        Ok(Ok(Submitted {
            number,
            must_sync,
            messages,
        }))
    }

    /// Submits the next Ready, which the store must accept.
    pub(super) fn submit(&mut self, case: &mut Case<S>) -> Checked<Submitted> {
        let submitted = self.try_submit(case)?;
        submitted.map_err(|refusal| failure_of("submit_ready", &refusal))
    }

    /// Steps a message, and submits the resulting Ready.
    pub(super) fn receive(&mut self, case: &mut Case<S>, message: Message) -> Checked<Submitted> {
        self.step(message)?;
        self.submit(case)
    }

    /// Waits for the next report.
    pub(super) fn wait_for_report(&self) -> Checked<Report> {
        self.reports
            .recv_timeout(S::callback_timeout())
            .map_err(|error| {
                Failure::new(match error {
                    RecvTimeoutError::Timeout => "a submitted Ready was never acknowledged",
                    RecvTimeoutError::Disconnected => "the check has lost its reports",
                })
            })
    }

    /// Waits for the acknowledgement of this Ready, and returns its messages.
    pub(super) fn wait_until_persisted(&mut self, number: u64) -> Checked<Vec<Message>> {
        let report = self.wait_for_report()?;
        ensure!(
            report.number == number,
            "Ready {} was acknowledged, expected Ready {number}",
            report.number
        );
        expect_ok(&format!("persisting Ready {number}"), report.outcome)?;
        self.raft.on_persist_ready(number);
        Ok(report.messages)
    }

    /// Submits, awaits and applies Readies until raft has none, and returns all their messages. No
    /// other Ready may be in progress.
    pub(super) fn drain_readies(&mut self, case: &mut Case<S>) -> Checked<Vec<Message>> {
        let mut sent = Vec::new();
        while self.raft.has_ready() {
            let submitted = self.submit(case)?;
            sent.extend(submitted.messages);
            sent.extend(self.wait_until_persisted(submitted.number)?);
            // A snapshot counts as applied only once it is persisted.
            self.raft.advance_apply();
        }
        Ok(sent)
    }

    /// Expects no acknowledgement since the last report.
    pub(super) fn expect_no_report(&self) -> Checked {
        match self.reports.try_recv() {
            Ok(report) => Err(Failure::new(format!(
                "Ready {} was acknowledged while nothing can become durable",
                report.number
            ))),
            Err(_) => Ok(()),
        }
    }
}

fn message(kind: MessageType, from: Peer) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = from.id;
    message.to = OWN_ID;
    message.term = from.term;
    message
}

/// Returns a leader's append of `entries`, which follow the entry `previous`.
pub(super) fn append(
    from: Peer,
    previous: EntryId,
    entries: &[Entry],
    Commit(commit): Commit,
) -> Message {
    let mut message = message(MessageType::MsgAppend, from);
    message.index = previous.index;
    message.log_term = previous.term;
    message.set_entries(entries.to_vec().into());
    message.commit = commit;
    message
}

/// Returns a leader's heartbeat.
pub(super) fn heartbeat(from: Peer, Commit(commit): Commit) -> Message {
    let mut message = message(MessageType::MsgHeartbeat, from);
    message.commit = commit;
    message
}

/// Returns a leader's snapshot.
pub(super) fn install(from: Peer, snapshot: raft::eraftpb::Snapshot) -> Message {
    let mut message = message(MessageType::MsgSnapshot, from);
    message.set_snapshot(snapshot);
    message
}

/// Returns the request of a candidate whose log ends at `last`.
pub(super) fn request_vote(from: Peer, last: EntryId) -> Message {
    let mut message = message(MessageType::MsgRequestVote, from);
    message.index = last.index;
    message.log_term = last.term;
    message
}

/// Returns a granted vote.
pub(super) fn grant_vote(from: Peer) -> Message {
    message(MessageType::MsgRequestVoteResponse, from)
}

/// Returns the rejection of the append that follows the index `rejected`, by a follower whose log
/// ends at `last`.
pub(super) fn reject_append(from: Peer, rejected: u64, last: EntryId) -> Message {
    let mut message = message(MessageType::MsgAppendResponse, from);
    message.index = rejected;
    message.reject = true;
    message.reject_hint = last.index;
    message.log_term = last.term;
    message
}

/// Returns the appends with entries to one node.
pub(super) fn appends_to<'a>(messages: &'a [Message], to: u64) -> Vec<&'a Message> {
    let is_append = |message: &&'a Message| {
        message.to == to
            && message.get_msg_type() == MessageType::MsgAppend
            && !message.get_entries().is_empty()
    };
    messages.iter().filter(is_append).collect()
}

/// Returns the indexes that the positive responses of one type confirm.
pub(super) fn confirmed_indexes(messages: &[Message], kind: MessageType) -> Vec<u64> {
    let of_kind = |message: &&Message| message.get_msg_type() == kind && !message.reject;
    messages
        .iter()
        .filter(of_kind)
        .map(|message| message.index)
        .collect()
}
