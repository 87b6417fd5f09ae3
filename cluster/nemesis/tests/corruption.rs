//! Some cases of corruption, and a loss that the harness must find.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use raft_rocks_nemesis::corruption::{Arguments, cases, finds_rollback};
use raft_rocks_testkit::environment::seed;

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_nodes_return_with_all_data() {
    let arguments = Arguments {
        cases: 10,
        seed: Some(seed()),
        processes: false,
        clusters: 2,
        only: None,
        dir: None,
        program: None,
    };
    let table = cases(&arguments).await.unwrap();
    assert!(table.is_clean(), "{table}");
    assert_eq!(table.cases(), 10);
    assert!(table.healed() > 0, "{table}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_writes_are_found() {
    assert!(finds_rollback(7).await.unwrap());
}
