//! A node on a failing disk that receives requests for its vote.

use std::sync::mpsc;

use raft::eraftpb::{Message, MessageType};
use raft::{Config, RawNode};
use raft_rocks::{RaftMachineStorage, RaftStore, Result};

/// The term of the vote.
pub const TERM: u64 = 5;
const ME: u64 = 1;
const FIRST: u64 = 2;
pub const SECOND: u64 = 3;

type Node = RawNode<RaftMachineStorage>;

fn node(storage: &RaftMachineStorage) -> Result<Node> {
    let mut config = Config::new(ME);
    config.applied = storage.applied_index();
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    RawNode::new(&config, storage.clone(), &logger).map_err(|error| match error {
        raft::Error::Store(raft::StorageError::Other(error)) => *error.downcast().unwrap(),
        other => panic!("{other}"),
    })
}

fn ask(node: &mut Node, candidate: u64) {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgRequestVote);
    message.from = candidate;
    message.to = ME;
    message.term = TERM;
    message.index = 100;
    message.log_term = TERM;
    node.step(message).unwrap();
}

fn grants(messages: &[Message]) -> usize {
    let granted = |message: &&Message| {
        message.get_msg_type() == MessageType::MsgRequestVoteResponse && !message.reject
    };
    messages.iter().filter(granted).count()
}

fn initialized(store: &RaftStore) -> Result<RaftMachineStorage> {
    let storage = store.group(0)?;
    storage.initialize_with_conf_state((vec![1, 2, 3], vec![]))?;
    Ok(storage)
}

/// Requests a vote for `candidate`, and returns the number of granted votes that were sent.
///
/// # Errors
///
/// The write failed.
pub fn vote_waiting(storage: &RaftMachineStorage, candidate: u64) -> Result<usize> {
    let mut node = node(storage)?;
    ask(&mut node, candidate);

    let mut ready = node.ready();
    let mut left = grants(&ready.take_messages());
    storage.write_ready(&ready)?;
    left += grants(&ready.take_persisted_messages());
    Ok(left)
}

/// Does the same with a submitted write.
///
/// # Errors
///
/// The write failed.
fn vote_submitting(storage: &RaftMachineStorage, candidate: u64) -> Result<usize> {
    let mut node = node(storage)?;
    ask(&mut node, candidate);

    let mut ready = node.ready();
    let mut left = grants(&ready.take_messages());
    let persisted = ready.take_persisted_messages();

    let (tell, told) = mpsc::channel();
    storage.submit_ready(&ready, move |result| tell.send(result).unwrap())?;
    node.advance_append_async(ready);
    told.recv().unwrap()?;
    left += grants(&persisted);
    Ok(left)
}

/// Votes for the first candidate, then for others, and returns lines for the report.
///
/// # Errors
/// The store failed before the first vote.
pub fn vote(store: &RaftStore, is_submitted: bool) -> Result<Vec<String>> {
    let storage = initialized(store)?;
    let voted = if is_submitted {
        vote_submitting(&storage, FIRST)
    } else {
        vote_waiting(&storage, FIRST)
    };

    let poisoned = u8::from(store.sync().is_err());
    let mut report = vec![match voted {
        Ok(sent) => format!("voted {sent}"),
        Err(e) => format!("vote-failed {poisoned} {e}"),
    }];

    // Later votes must fail even if the driver continues.
    for candidate in [FIRST, SECOND] {
        if let Ok(sent) = vote_waiting(&storage, candidate) {
            report.push(format!("voted {sent}"));
        }
    }
    Ok(report)
}
