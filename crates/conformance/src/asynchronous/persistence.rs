//! Rules 7, 8, 16 and 19: submitted writes are readable, and become durable in order.

use raft::eraftpb::{Entry, MessageType};

use super::node::{
    Commit, Node, Peer, append, confirmed_indexes, entry_id, heartbeat, install, request_vote,
};
use super::store::AsyncStoreUnderTest;
use crate::case::{
    Applied, Beyond, Case, SnapshotAt, bytes, ensure, entry, expect_ok, failure_of, hard_state,
    in_term, log, noise, snapshot, voters,
};
use crate::check::{Checked, Failure};
use crate::store::Step;

/// The leader that the node under test follows.
const LEADER: Peer = Peer { id: 2, term: 2 };
/// The candidate, or the leader, of the next term.
const SUCCESSOR: Peer = Peer { id: 3, term: 3 };

/// Returns a follower's store with entries 1 to 10 of term 1, applied up to 5.
fn follower_store<S: AsyncStoreUnderTest>() -> Checked<Case<S>> {
    Case::with_snapshot(&in_term(1..=10, 1), Applied(5), SnapshotAt(5))
}

/// Starts a node on a [`follower_store`], and lets it learn of [`LEADER`].
fn start_follower<S: AsyncStoreUnderTest>(case: &mut Case<S>) -> Checked<Node<S>> {
    let mut node = Node::start(case)?;
    node.step(heartbeat(LEADER, Commit(5)))?;
    node.drain_readies(case)?;
    Ok(node)
}

impl<S: AsyncStoreUnderTest> Case<S> {
    fn hold(&mut self) -> Checked {
        expect_ok("hold", self.store.hold())
    }

    fn release(&mut self) -> Checked {
        expect_ok("release", self.store.release())
    }

    fn break_disk(&mut self) -> Checked {
        expect_ok("break_disk", self.store.break_disk())
    }

    fn persisted_index(&self) -> Checked<u64> {
        let index = self.store.persisted_index();
        index.map_err(|error| failure_of("persisted_index()", &error))
    }

    fn expect_persisted(&self, expected: u64) -> Checked {
        let found = self.persisted_index()?;
        ensure!(
            found == expected,
            "the persisted index is {found}, expected {expected}"
        );
        Ok(())
    }
}

pub(super) fn rule_07_entries_are_readable_before_they_are_durable<S: AsyncStoreUnderTest>()
-> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;
    case.expect_persisted(10)?;

    case.hold()?;
    let whole = log(&[(1..=10, 1), (11..=13, 2)]);
    let message = append(LEADER, entry_id(10, 1), &in_term(11..=13, 2), Commit(10));
    let first = node.receive(&mut case, message)?;
    case.expect_log(&whole)?;
    case.expect_persisted(10)?;

    // raft reads the term of entry 13, which is not durable, to accept the next append.
    let message = append(LEADER, entry_id(13, 2), &in_term(14..=14, 2), Commit(13));
    let second = node.receive(&mut case, message)?;
    let whole = [whole, in_term(14..=14, 2)].concat();
    case.expect_log(&whole)?;
    case.expect_persisted(10)?;

    case.release()?;
    node.wait_until_persisted(first.number)?;
    node.wait_until_persisted(second.number)?;
    case.expect_persisted(14)?;
    node.drain_readies(&mut case)?;
    drop(node);
    case.now_and_reopened(|case| case.expect_log(&whole))
}

pub(super) fn rule_07_many_unpersisted_entries_stay_readable<S: AsyncStoreUnderTest>() -> Checked {
    const READIES: u64 = 8;
    const ENTRIES_PER_READY: u64 = 25;

    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let mut whole = in_term(1..=10, 1);
    let mut numbers = Vec::new();
    for round in 0..READIES {
        let first = 11 + round * ENTRIES_PER_READY;
        let large = |index| {
            let mut entry = entry(index, 2);
            entry.data = bytes(noise(4 << 10));
            entry
        };
        let entries: Vec<Entry> = (first..first + ENTRIES_PER_READY).map(large).collect();
        let previous = whole
            .last()
            .map_or(entry_id(0, 0), |last| entry_id(last.index, last.term));
        let message = append(LEADER, previous, &entries, Commit(10));
        let submitted = node.receive(&mut case, message)?;
        numbers.push(submitted.number);
        whole.extend(entries);
    }
    case.expect_log(&whole)?;

    case.release()?;
    for number in numbers {
        node.wait_until_persisted(number)?;
    }
    node.drain_readies(&mut case)?;
    drop(node);
    case.now_and_reopened(|case| case.expect_log(&whole))
}

pub(super) fn rule_07_replaced_tail_disappears_before_that_is_durable<S: AsyncStoreUnderTest>()
-> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let message = append(LEADER, entry_id(5, 1), &in_term(6..=8, 2), Commit(5));
    let first = node.receive(&mut case, message)?;
    case.expect_log(&log(&[(1..=5, 1), (6..=8, 2)]))?;
    // The old entries above 5 are on disk, but no longer part of the log.
    case.expect_persisted(5)?;

    let message = append(SUCCESSOR, entry_id(6, 2), &in_term(7..=7, 3), Commit(5));
    let second = node.receive(&mut case, message)?;
    let whole = log(&[(1..=5, 1), (6..=6, 2), (7..=7, 3)]);
    case.expect_log(&whole)?;
    case.expect_persisted(5)?;

    case.release()?;
    node.wait_until_persisted(first.number)?;
    case.expect_log(&whole)?;
    node.wait_until_persisted(second.number)?;
    case.expect_persisted(7)?;
    node.drain_readies(&mut case)?;
    drop(node);
    case.now_and_reopened(|case| case.expect_log(&whole))
}

pub(super) fn rule_07_a_snapshot_is_in_place_before_it_is_durable<S: AsyncStoreUnderTest>()
-> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let received = snapshot(20, 2, &voters(&[1, 2, 3, 4]), &noise(100));
    let submitted = node.receive(&mut case, install(LEADER, received.clone()))?;
    let in_place = |case: &Case<S>| {
        case.expect_empty_log(20, 2)?;
        case.expect_no_entries(6, 8, Beyond::Compacted)?;
        case.expect_hard_state(&hard_state(2, 0, 20))?;
        case.expect_conf_state(&voters(&[1, 2, 3, 4]))?;
        case.expect_applied(20)?;
        case.expect_snapshot(&received)
    };

    in_place(&case)?;
    let persisted = case.persisted_index()?;
    ensure!(
        persisted < 20,
        "the persisted index is {persisted}, and the snapshot at 20 is not durable"
    );
    node.expect_no_report()?;

    case.release()?;
    let sent = node.wait_until_persisted(submitted.number)?;
    let confirmed = confirmed_indexes(&sent, MessageType::MsgAppendResponse);
    ensure!(
        confirmed == [20],
        "the snapshot at 20 was returned with {confirmed:?}"
    );
    case.expect_persisted(20)?;
    node.drain_readies(&mut case)?;
    drop(node);
    case.now_and_reopened(in_place)
}

pub(super) fn rule_07_entries_follow_a_snapshot_that_is_not_durable<S: AsyncStoreUnderTest>()
-> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let received = snapshot(20, 2, &voters(&[1, 2, 3]), b"state");
    let first = node.receive(&mut case, install(LEADER, received))?;
    let message = append(LEADER, entry_id(20, 2), &in_term(21..=23, 2), Commit(21));
    let second = node.receive(&mut case, message)?;
    case.expect_log(&in_term(21..=23, 2))?;
    case.expect_term(20, 2)?;
    let persisted = case.persisted_index()?;
    ensure!(
        persisted < 20,
        "the persisted index is {persisted}, and nothing of [20, 23] is durable"
    );

    case.release()?;
    node.wait_until_persisted(first.number)?;
    node.wait_until_persisted(second.number)?;
    case.expect_persisted(23)?;
    node.drain_readies(&mut case)?;
    drop(node);
    case.now_and_reopened(|case| {
        case.expect_log(&in_term(21..=23, 2))?;
        case.expect_term(20, 2)
    })
}

pub(super) fn rule_07_votes_and_commits_are_readable_before_they_are_durable<
    S: AsyncStoreUnderTest,
>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let commit = node.receive(&mut case, heartbeat(LEADER, Commit(7)))?;
    case.expect_hard_state(&hard_state(2, 0, 7))?;
    let vote = node.receive(&mut case, request_vote(SUCCESSOR, entry_id(10, 1)))?;
    case.expect_hard_state(&hard_state(3, 3, 7))?;

    case.release()?;
    node.wait_until_persisted(commit.number)?;
    node.wait_until_persisted(vote.number)?;
    node.drain_readies(&mut case)?;
    drop(node);
    case.now_and_reopened(|case| case.expect_hard_state(&hard_state(3, 3, 7)))
}

pub(super) fn rule_08_acknowledgements_come_once_and_in_order<S: AsyncStoreUnderTest>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let mut numbers = Vec::new();
    for index in 11..16 {
        let previous_term = if index == 11 { 1 } else { 2 };
        let message = append(
            LEADER,
            entry_id(index - 1, previous_term),
            &in_term(index..=index, 2),
            Commit(10),
        );
        numbers.push(node.receive(&mut case, message)?.number);
        // The Ready of a heartbeat needs no sync, and must still wait for its turn.
        let commit = index - 5;
        numbers.push(
            node.receive(&mut case, heartbeat(LEADER, Commit(commit)))?
                .number,
        );
    }

    case.release()?;
    for number in numbers {
        node.wait_until_persisted(number)?;
    }
    node.drain_readies(&mut case)?;
    node.expect_no_report()
}

/// The results of Readies during which the disk failed.
struct FailedWrites {
    /// The number and the outcome of each accepted Ready, in order.
    outcomes: Vec<(u64, Step)>,
    /// Whether the store accepted the Ready that was submitted after the failure.
    accepted_after_failure: bool,
}

/// Submits entry 11, which becomes durable, then 12 and 13, and 14 after the disk has failed.
fn fail_during_writes<S: AsyncStoreUnderTest>(
    case: &mut Case<S>,
    node: &mut Node<S>,
) -> Checked<FailedWrites> {
    let message = append(LEADER, entry_id(10, 1), &in_term(11..=11, 2), Commit(10));
    let durable = node.receive(case, message)?;
    node.wait_until_persisted(durable.number)?;

    case.hold()?;
    let mut accepted = Vec::new();
    for index in 12..14 {
        let message = append(
            LEADER,
            entry_id(index - 1, 2),
            &in_term(index..=index, 2),
            Commit(10),
        );
        accepted.push(node.receive(case, message)?.number);
    }

    case.break_disk()?;
    let message = append(LEADER, entry_id(13, 2), &in_term(14..=14, 2), Commit(10));
    node.step(message)?;
    // The store may have noticed the failure, and refuse.
    let late = node.try_submit(case)?.ok();
    accepted.extend(late.iter().map(|submitted| submitted.number));

    case.release()?;
    let mut outcomes = Vec::new();
    for number in &accepted {
        let report = node.wait_for_report()?;
        ensure!(
            report.number == *number,
            "Ready {} was reported, expected Ready {number}",
            report.number
        );
        outcomes.push((report.number, report.outcome));
    }
    Ok(FailedWrites {
        outcomes,
        accepted_after_failure: late.is_some(),
    })
}

pub(super) fn rule_08_nothing_is_acknowledged_after_a_failure<S: AsyncStoreUnderTest>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;
    let outcomes = fail_during_writes(&mut case, &mut node)?.outcomes;

    let from_first_failure = outcomes.iter().skip_while(|(_, outcome)| outcome.is_ok());
    for (number, outcome) in from_first_failure {
        ensure!(
            outcome.is_err(),
            "Ready {number} was acknowledged after an earlier one had failed"
        );
    }

    let late = case.store.append(&in_term(15..=15, 2));
    ensure!(late.is_err(), "a blocking write after a failure succeeded");
    ensure!(
        case.store.set_hard_state(&hard_state(9, 1, 5)).is_err(),
        "a vote was stored after a failure"
    );
    Ok(())
}

pub(super) fn rule_08_a_failure_is_reported_to_all_pending_writes<S: AsyncStoreUnderTest>()
-> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    // The helper fails the check unless each accepted Ready is reported.
    let writes = fail_during_writes(&mut case, &mut node)?;
    if writes.accepted_after_failure
        && let Some((number, outcome)) = writes.outcomes.last()
    {
        ensure!(
            outcome.is_err(),
            "Ready {number} was acknowledged by a disk that refuses every write"
        );
    }
    Ok(())
}

pub(super) fn rule_16_entries_are_acknowledged_after_they_are_durable<S: AsyncStoreUnderTest>()
-> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let before = case.store.syncs();
    let message = append(LEADER, entry_id(10, 1), &in_term(11..=13, 2), Commit(10));
    let submitted = node.receive(&mut case, message)?;
    ensure!(
        confirmed_indexes(&submitted.messages, MessageType::MsgAppendResponse).is_empty(),
        "raft responds before the acknowledgement; the check is mistaken"
    );
    node.expect_no_report()?;
    case.expect_persisted(10)?;

    case.release()?;
    let sent = node.wait_until_persisted(submitted.number)?;
    let confirmed = confirmed_indexes(&sent, MessageType::MsgAppendResponse);
    ensure!(
        confirmed == [13],
        "an append up to 13 was returned with {confirmed:?}"
    );
    let after = case.store.syncs();
    ensure!(
        before.is_none() || after > before,
        "entries were acknowledged after {after:?} syncs, and there were {before:?} before"
    );

    node.drain_readies(&mut case)?;
    drop(node);
    case.reopen()?;
    case.expect_log(&log(&[(1..=10, 1), (11..=13, 2)]))
}

pub(super) fn rule_16_a_vote_is_granted_after_it_is_durable<S: AsyncStoreUnderTest>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let before = case.store.syncs();
    let submitted = node.receive(&mut case, request_vote(SUCCESSOR, entry_id(10, 1)))?;
    let granted =
        |messages: &[_]| confirmed_indexes(messages, MessageType::MsgRequestVoteResponse).len();
    ensure!(
        granted(&submitted.messages) == 0,
        "raft votes before the acknowledgement; the check is mistaken"
    );
    node.expect_no_report()?;

    case.release()?;
    let sent = node.wait_until_persisted(submitted.number)?;
    ensure!(granted(&sent) == 1, "the vote was not granted");
    let after = case.store.syncs();
    ensure!(
        before.is_none() || after > before,
        "a vote was acknowledged after {after:?} syncs, and there were {before:?} before"
    );

    drop(node);
    case.reopen()?;
    case.expect_hard_state(&hard_state(3, 3, 5))
}

pub(super) fn rule_16_a_duplicate_append_waits_for_the_entries_it_confirms<
    S: AsyncStoreUnderTest,
>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.hold()?;
    let entries = in_term(11..=13, 2);
    let message = append(LEADER, entry_id(10, 1), &entries, Commit(10));
    let first = node.receive(&mut case, message)?;
    // The leader repeats an append whose response was lost.
    let message = append(LEADER, entry_id(10, 1), &entries, Commit(12));
    let second = node.receive(&mut case, message)?;
    ensure!(
        first.must_sync && !second.must_sync,
        "raft asks for other syncs than the check expects; it is mistaken"
    );
    node.expect_no_report()?;

    case.release()?;
    node.wait_until_persisted(first.number)?;
    let sent = node.wait_until_persisted(second.number)?;
    let confirmed = confirmed_indexes(&sent, MessageType::MsgAppendResponse);
    ensure!(
        confirmed == [13],
        "a duplicate append up to 13 was returned with {confirmed:?}"
    );
    case.expect_persisted(13)
}

pub(super) fn rule_16_a_commit_alone_costs_no_sync<S: AsyncStoreUnderTest>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;
    let before = case.store.syncs();

    for commit in 6..=10 {
        let submitted = node.receive(&mut case, heartbeat(LEADER, Commit(commit)))?;
        ensure!(
            !submitted.must_sync,
            "raft asks for a sync that the check does not expect; it is mistaken"
        );
        node.wait_until_persisted(submitted.number)?;
        case.expect_hard_state(&hard_state(2, 0, commit))?;
    }

    let after = case.store.syncs();
    ensure!(
        after == before,
        "five commit indexes took the count of syncs from {before:?} to {after:?}"
    );
    Ok(())
}

pub(super) fn rule_19_a_failed_write_changes_nothing_in_memory<S: AsyncStoreUnderTest>() -> Checked
{
    let mut case = follower_store::<S>()?;
    case.break_disk()?;
    let before = case.observe()?;
    let persisted = case.persisted_index()?;

    let newer = snapshot(20, 2, &voters(&[1, 2, 3, 4]), b"newer");
    type Operation<'a, S> = (&'a str, &'a dyn Fn(&mut S) -> Step);
    let operations: [Operation<'_, S>; 8] = [
        ("append", &|store| store.append(&in_term(11..=13, 2))),
        ("append over the tail", &|store| {
            store.append(&in_term(7..=8, 2))
        }),
        ("set_hard_state", &|store| {
            store.set_hard_state(&hard_state(7, 3, 9))
        }),
        ("set_commit", &|store| store.set_commit(8)),
        ("set_conf_state", &|store| {
            store.set_conf_state(&voters(&[1, 2]), 7)
        }),
        ("set_applied", &|store| store.set_applied(8)),
        ("compact", &|store| store.compact(4)),
        ("install", &|store| store.install(&newer)),
    ];

    for (name, operation) in operations {
        ensure!(
            operation(&mut case.store).is_err(),
            "{name} succeeded on a disk that refuses every write"
        );
        let after = case.observe()?;
        ensure!(
            after == before,
            "{name} failed, but it changed what is read\n    from {before}\n    to   {after}"
        );
        case.expect_persisted(persisted)?;
    }
    Ok(())
}

pub(super) fn rule_19_failed_entries_never_count_as_persisted<S: AsyncStoreUnderTest>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.break_disk()?;
    let message = append(LEADER, entry_id(10, 1), &in_term(11..=13, 2), Commit(10));
    node.step(message)?;
    if let Ok(submitted) = node.try_submit(&mut case)? {
        let report = node.wait_for_report()?;
        ensure!(
            report.outcome.is_err(),
            "Ready {} was acknowledged by a disk that refuses every write",
            submitted.number
        );
    }

    case.expect_persisted(10)?;
    // The failed entries may stay readable, but only all of them or none.
    let last = case.last_index()?;
    ensure!(
        last == 10 || last == 13,
        "the last index is {last} after a failed append of 11 to 13 behind 10"
    );
    Ok(())
}

pub(super) fn rule_19_no_node_starts_with_failed_entries<S: AsyncStoreUnderTest>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;

    case.break_disk()?;
    let message = append(LEADER, entry_id(10, 1), &in_term(11..=13, 2), Commit(10));
    node.step(message)?;
    if node.try_submit(&mut case)?.is_ok() {
        node.wait_for_report()?;
    }
    drop(node);

    ensure!(
        raft::Storage::initial_state(case.storage()).is_err() || case.last_index()? == 10,
        "initial_state() succeeds, although the log shows entries whose write has failed"
    );
    Ok(())
}

pub(super) fn rule_19_acknowledged_writes_survive_a_failure<S: AsyncStoreUnderTest>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;
    let outcomes = fail_during_writes(&mut case, &mut node)?.outcomes;
    // Entry 11 was durable before the failure, and each later Ready has one entry.
    let acknowledged = outcomes.iter().filter(|(_, outcome)| outcome.is_ok());
    let durable = 11 + acknowledged.count() as u64;

    drop(node);
    case.reopen()?;
    let last = case.last_index()?;
    ensure!(
        (durable..=14).contains(&last),
        "the last index is {last} after a failure; up to {durable} was acknowledged, up to 14 \
         submitted"
    );
    case.expect_log(&log(&[(1..=10, 1), (11..=last, 2)]))?;

    // The reopened store accepts writes again.
    case.append(&in_term(last + 1..=last + 2, 3))?;
    case.now_and_reopened(|case| {
        case.expect_log(&log(&[
            (1..=10, 1),
            (11..=last, 2),
            (last + 1..=last + 2, 3),
        ]))
    })
}

/// Holds the writes, submits the entries 11 to 13, applies 12, and submits entry 14. Returns the
/// numbers of both Readies, or `None` if the store does not support early applies.
fn apply_early<S: AsyncStoreUnderTest>(
    case: &mut Case<S>,
    node: &mut Node<S>,
) -> Checked<Option<[u64; 2]>> {
    case.hold()?;
    let message = append(LEADER, entry_id(10, 1), &in_term(11..=13, 2), Commit(13));
    let first = node.receive(case, message)?;
    let Some(submitted) = case.store.submit_applied(12) else {
        case.release()?;
        return Ok(None);
    };
    expect_ok("submit_applied", submitted)?;
    let message = append(LEADER, entry_id(13, 2), &in_term(14..=14, 2), Commit(13));
    let second = node.receive(case, message)?;
    Ok(Some([first.number, second.number]))
}

pub(super) fn rule_07_entries_can_be_applied_before_they_are_durable<S: AsyncStoreUnderTest>()
-> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;
    let Some(numbers) = apply_early(&mut case, &mut node)? else {
        return Ok(());
    };
    case.expect_persisted(10)?;

    case.release()?;
    for number in numbers {
        node.wait_until_persisted(number)?;
    }
    drop(node);
    case.now_and_reopened(|case| case.expect_applied(12))
}

pub(super) fn rule_19_an_applied_index_never_survives_without_its_entries<
    S: AsyncStoreUnderTest,
>() -> Checked {
    let mut case = follower_store::<S>()?;
    let mut node = start_follower(&mut case)?;
    let Some(numbers) = apply_early(&mut case, &mut node)? else {
        return Ok(());
    };

    case.break_disk()?;
    case.release()?;
    for _ in numbers {
        node.wait_for_report()?;
    }
    drop(node);

    case.reopen()?;
    let applied = case.applied()?;
    let last = case.last_index()?;
    ensure!(
        applied <= last,
        "the applied index is {applied} after a failure, but the log ends at {last}"
    );
    Ok(())
}
