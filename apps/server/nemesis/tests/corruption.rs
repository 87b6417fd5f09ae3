//! Some cases of corruption, and a loss that the harness must find.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use raft_rocks_nemesis::corruption::{Arguments, cases, finds_rollback};
use raft_rocks_testkit::environment::seed;

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_nodes_return_with_all_data() {
    // About half of the cases are harmless, and the seed does not fix the files of a live cluster.
    for attempt in 0..5 {
        let arguments = Arguments {
            cases: 10,
            seed: Some(seed().wrapping_add(attempt)),
            processes: false,
            clusters: 2,
            only: None,
            dir: None,
            program: None,
        };
        let table = cases(&arguments).await.unwrap();
        assert!(table.is_clean(), "{table}");
        assert_eq!(table.cases(), 10);
        if table.healed() > 0 {
            return;
        }
    }
    panic!("no case has needed a recovery");
}

/// Tests the harness itself: all nodes go back to older copies, which its checks must notice.
#[tokio::test(flavor = "multi_thread")]
async fn lost_writes_are_found() {
    assert!(finds_rollback(7).await.unwrap());
}
