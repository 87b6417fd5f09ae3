//! Rule 6: postponed reads.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use raft::eraftpb::{Entry, Message};
use raft::{GetEntriesContext, Storage, StorageError};

use super::node::{Node, Peer, appends_to, entry_id, grant_vote, reject_append};
use super::store::AsyncStoreUnderTest;
use crate::case::{
    Applied, Beyond, Case, SnapshotAt, beyond_of, ensure, expect_entries, expect_ok, failure_of,
    in_term, log, show, voters, within,
};
use crate::check::{Checked, Failure};

/// The followers of the node under test, once it leads term 2.
const FOLLOWER_2: Peer = Peer { id: 2, term: 2 };
const FOLLOWER_3: Peer = Peer { id: 3, term: 2 };

fn show_result(result: &raft::Result<Vec<Entry>>) -> String {
    match result {
        Ok(entries) => show(entries),
        Err(error) => format!("an error: {error}"),
    }
}

/// A store whose entries are only on disk ("cold"), and its reports of fetched entries.
struct ColdStore<S> {
    case: Case<S>,
    fetched: Receiver<GetEntriesContext>,
}

impl<S: AsyncStoreUnderTest> ColdStore<S> {
    fn new(entries: &[Entry], Applied(applied): Applied) -> Checked<Self> {
        let mut case = Case::<S>::with_snapshot(entries, Applied(applied), SnapshotAt(applied))?;
        expect_ok("cool", case.store.cool())?;

        let (reporter, fetched) = mpsc::channel();
        let on_fetched = Arc::new(move |context| {
            // The send fails if the check has already ended.
            let _ = reporter.send(context);
        });
        expect_ok("set_async_fetch", case.store.set_async_fetch(on_fetched))?;
        Ok(ColdStore { case, fetched })
    }

    /// Reads with a context that allows a postponed read.
    fn read(&self, low: u64, high: u64) -> raft::Result<Vec<Entry>> {
        let context = GetEntriesContext::empty(true);
        self.case.storage().entries(low, high, None, context)
    }

    fn expect_postponed(&self, low: u64, high: u64) -> Checked {
        let result = self.read(low, high);
        ensure!(
            matches!(
                result,
                Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable))
            ),
            "entries({low}, {high}) of a cold log returned {}, expected \
             LogTemporarilyUnavailable",
            show_result(&result)
        );
        Ok(())
    }

    fn expect_read(&self, low: u64, high: u64, expected: &[Entry]) -> Checked {
        let what = format!("entries({low}, {high})");
        let found = self
            .read(low, high)
            .map_err(|error| failure_of(&what, &error))?;
        expect_entries(&found, expected)
    }

    /// Waits for the context of a postponed read whose entries are in memory.
    fn wait_for_fetch(&self) -> Checked<GetEntriesContext> {
        self.fetched
            .recv_timeout(S::callback_timeout())
            .map_err(|_| Failure::new("a postponed read was never reported"))
    }

    fn expect_nothing_fetched(&self) -> Checked {
        match self.fetched.try_recv() {
            Ok(context) => Err(Failure::new(format!(
                "{context:?} was reported once too often"
            ))),
            Err(_) => Ok(()),
        }
    }
}

pub(super) fn rule_06_cold_read_is_postponed_once<S: AsyncStoreUnderTest>() -> Checked {
    let whole = in_term(1..=50, 1);
    let cold = ColdStore::<S>::new(&whole, Applied(50))?;

    for (low, high) in [(3, 10), (1, 51), (40, 41)] {
        cold.expect_postponed(low, high)?;
        let context = cold.wait_for_fetch()?;
        ensure!(
            context.can_async(),
            "what was reported is not the context of the read"
        );
        cold.expect_nothing_fetched()?;

        cold.expect_read(low, high, &within(&whole, low..high))?;
    }
    cold.expect_nothing_fetched()
}

pub(super) fn rule_06_blocking_read_succeeds_at_once<S: AsyncStoreUnderTest>() -> Checked {
    let whole = in_term(1..=50, 1);
    let cold = ColdStore::<S>::new(&whole, Applied(50))?;
    expect_entries(&cold.case.entries(1, 51, None)?, &whole)?;
    cold.expect_nothing_fetched()
}

pub(super) fn rule_06_read_from_memory_succeeds_at_once<S: AsyncStoreUnderTest>() -> Checked {
    let mut cold = ColdStore::<S>::new(&in_term(1..=50, 1), Applied(50))?;
    cold.case.append(&in_term(51..=53, 2))?;
    cold.expect_read(51, 54, &in_term(51..=53, 2))?;
    cold.expect_nothing_fetched()
}

pub(super) fn rule_06_fetched_entries_are_those_of_the_current_log<S: AsyncStoreUnderTest>()
-> Checked {
    let mut cold = ColdStore::<S>::new(&in_term(1..=50, 1), Applied(4))?;
    cold.expect_postponed(3, 10)?;
    cold.wait_for_fetch()?;

    // A new leader replaces some of the fetched entries before the read is repeated.
    cold.case.append(&in_term(6..=12, 2))?;
    let expected = log(&[(3..=5, 1), (6..=9, 2)]);
    if let Some(found) = cold.case.entries_unless_postponed(3, 10)? {
        return expect_entries(&found, &expected);
    }

    // The store has postponed the read again, which it may do after the change.
    cold.wait_for_fetch()?;
    cold.expect_read(3, 10, &expected)
}

pub(super) fn rule_06_range_compacted_during_a_fetch_is_compacted<S: AsyncStoreUnderTest>()
-> Checked {
    let mut cold = ColdStore::<S>::new(&in_term(1..=50, 1), Applied(40))?;
    cold.expect_postponed(3, 10)?;
    cold.wait_for_fetch()?;

    cold.case.compact(20)?;
    let result = cold.read(3, 10);
    ensure!(
        result.as_ref().err().and_then(beyond_of) == Some(Beyond::Compacted),
        "entries(3, 10) of a log that starts at 20 returned {}, expected Compacted",
        show_result(&result)
    );
    cold.case.expect_bounds(20, 50)
}

/// Starts a leader of term 2 on a cold log. It has just appended entry 51.
fn start_leader<S: AsyncStoreUnderTest>(cold: &mut ColdStore<S>) -> Checked<Node<S>> {
    let mut node = Node::start(&cold.case)?;
    node.raft
        .campaign()
        .map_err(|error| failure_of("campaign()", &error))?;
    node.drain_readies(&mut cold.case)?;

    node.step(grant_vote(FOLLOWER_2))?;
    let sent = node.drain_readies(&mut cold.case)?;
    ensure!(
        appends_to(&sent, 2).len() == 1 && appends_to(&sent, 3).len() == 1,
        "the new leader did not append to its followers; the check is mistaken"
    );
    Ok(node)
}

/// Expects one append to node `to`. It must follow the index `behind`, and contain `expected` and
/// the leader's own entry.
fn expect_sent(messages: &[Message], to: u64, behind: u64, expected: &[Entry]) -> Checked {
    let sent = appends_to(messages, to);
    let [append] = sent.as_slice() else {
        return Err(Failure::new(format!(
            "node {to} was sent {} appends, expected one",
            sent.len()
        )));
    };
    ensure!(
        append.index == behind,
        "node {to} was sent entries behind {}, expected {behind}",
        append.index
    );

    let entries = append.get_entries();
    let (stored, own) = entries.split_at(expected.len().min(entries.len()));
    ensure!(
        own.len() == 1,
        "node {to} was sent {} entries, expected {} and the leader's own",
        entries.len(),
        expected.len()
    );
    expect_entries(stored, expected)
}

pub(super) fn rule_06_a_lagging_follower_gets_its_entries<S: AsyncStoreUnderTest>() -> Checked {
    let mut cold = ColdStore::<S>::new(&in_term(1..=50, 1), Applied(50))?;
    let mut node = start_leader(&mut cold)?;

    // The follower's log ends at entry 10, so the leader needs entries from the disk.
    node.step(reject_append(FOLLOWER_2, 50, entry_id(10, 1)))?;
    let early = node.drain_readies(&mut cold.case)?;
    ensure!(
        appends_to(&early, 2).is_empty(),
        "a follower was sent entries of a cold log before they were fetched"
    );

    node.raft.on_entries_fetched(cold.wait_for_fetch()?);
    let sent = node.drain_readies(&mut cold.case)?;
    expect_sent(&sent, 2, 10, &in_term(11..=50, 1))?;
    cold.expect_nothing_fetched()
}

pub(super) fn rule_06_two_followers_lag_at_the_same_place<S: AsyncStoreUnderTest>() -> Checked {
    let mut cold = ColdStore::<S>::new(&in_term(1..=50, 1), Applied(50))?;
    cold.case.expect_conf_state(&voters(&[1, 2, 3]))?;
    let mut node = start_leader(&mut cold)?;

    expect_ok("hold_fetches", cold.case.store.hold_fetches())?;
    node.step(reject_append(FOLLOWER_2, 50, entry_id(10, 1)))?;
    node.step(reject_append(FOLLOWER_3, 50, entry_id(10, 1)))?;
    let mut sent = node.drain_readies(&mut cold.case)?;
    ensure!(
        appends_to(&sent, 2).is_empty() && appends_to(&sent, 3).is_empty(),
        "a follower was sent entries before they were fetched"
    );
    cold.expect_nothing_fetched()?;

    expect_ok("release", cold.case.store.release())?;
    // One follower's read may consume the entries of the other, which are then fetched again.
    for _ in 0..4 {
        if !appends_to(&sent, 2).is_empty() && !appends_to(&sent, 3).is_empty() {
            break;
        }
        node.raft.on_entries_fetched(cold.wait_for_fetch()?);
        sent.extend(node.drain_readies(&mut cold.case)?);
    }

    expect_sent(&sent, 2, 10, &in_term(11..=50, 1))?;
    expect_sent(&sent, 3, 10, &in_term(11..=50, 1))
}
