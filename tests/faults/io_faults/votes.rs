//! Votes on a disk whose syncs fail.

use raft_rocks::RaftStore;

use super::child::{Setup, Task};
use super::run::{Left, run};
use super::{shim, vote};
use crate::io_shim::{Case, Fault, Point, Shim};

/// Scenario 3 of docs/store/testing.md: a node neither sends a vote that it could not sync, nor
/// votes twice in a term.
#[test]
fn vote_is_neither_sent_nor_repeated_after_a_failed_sync() {
    let Some(shim) = shim() else { return };
    for task in [Task::Vote, Task::SubmitVote] {
        let setup = Setup::plain(0);

        // Without a fault, the node sends one vote.
        let clean = run(&shim, &setup, task, None, None);
        assert_eq!(clean.lines("voted").next().unwrap()[1], "1", "{task:?}");

        // Fail each sync of the WAL in turn, because the trace does not show which is the vote's.
        let syncs = |point: &Point| point.kind == "wal" && point.function.ends_with("sync");
        let mut failed_votes = 0;
        for point in clean.places.points().into_iter().filter(syncs) {
            for fault in [Fault::Eio, Fault::Enospc] {
                let point = point.clone();
                failed_votes += usize::from(try_vote(&shim, &setup, task, Case { point, fault }));
            }
        }

        // Each of the two faults must have hit the vote once.
        assert!(failed_votes >= 2, "no fault hit the sync of the vote");
    }
}

/// Checks a vote in a run with one failed sync. Returns whether the fault made the vote fail.
fn try_vote(shim: &Shim, setup: &Setup, task: Task, case: Case) -> bool {
    let ran = run(shim, setup, task, None, Some(&case));
    ran.check_end(Some(&case)).unwrap();

    // A failed vote poisons the store.
    let failed: Vec<_> = ran
        .lines("vote-failed")
        .map(|words| words[1] == "1")
        .collect();
    assert!(
        failed.iter().all(|poisoned| *poisoned),
        "{case}: {:?}",
        ran.report
    );

    // After a failed vote, no candidate gets a grant.
    let grants_sent: usize = ran
        .lines("voted")
        .map(|words| words[1].parse::<usize>().unwrap())
        .sum();
    assert!(
        failed.is_empty() || grants_sent == 0,
        "{case}: {:?}",
        ran.report
    );

    // The store must not repeat a failed sync, which could succeed although the data is lost.
    let syncs = ran.places.points().into_iter();
    // Without free space RocksDB flushes, which syncs the WAL. The unacknowledged vote may then be
    // present.
    let rocksdb_may_sync = case.fault == Fault::Enospc;
    let mut syncs =
        syncs.filter(|point| point.kind == "wal" && point.function == case.point.function);
    let last = syncs.next_back().unwrap();
    assert!(
        rocksdb_may_sync || last == case.point,
        "{case}: the log was synced again"
    );

    // After a restart, a node that has sent its vote must reject the rival candidate.
    for at in Left::ALL {
        let root = ran.left(at);
        let store = RaftStore::open_or_create(root.join("store"), setup.options(&root)).unwrap();
        let storage = store.group(0).unwrap();
        if storage.conf_state() == Default::default() {
            // The fault came before the group's initialization was stored.
            continue;
        }
        let second = vote::vote_waiting(&storage, vote::SECOND).unwrap();
        assert!(
            grants_sent == 0 || second == 0,
            "{case}, {at:?}: two votes in term {}",
            vote::TERM
        );
    }
    !failed.is_empty()
}
