//! A short run with the faults that have found most bugs.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::path::Path;

use raft_rocks_nemesis::fault::Kind;
use raft_rocks_nemesis::run::{Arguments, histories};
use raft_rocks_testkit::environment::seed;

const FAULTS: [Kind; 7] = [
    Kind::KillLeader,
    Kind::Pause,
    Kind::CutLeader,
    Kind::HangingDisk,
    Kind::FullDisk,
    Kind::Members,
    Kind::ForeignCluster,
];
/// The smallest number of histories that can contain all of these faults.
const HISTORIES: u64 = 3;

#[tokio::test(flavor = "multi_thread")]
async fn histories_are_linearizable_under_faults() {
    let arguments = Arguments {
        histories: HISTORIES,
        seed: Some(seed()),
        fault: FAULTS.map(|kind| kind.name().to_owned()).to_vec(),
        only: None,
        keep_going: false,
        out: Path::new(env!("CARGO_TARGET_TMPDIR")).join("nemesis"),
        program: Some(env!("CARGO_BIN_EXE_raft-rocks-nemesis").into()),
        earlier: None,
    };
    let report = histories(&arguments).await.unwrap();
    report.print();
    assert_eq!(report.violations, [""; 0]);
    assert_eq!(report.histories, HISTORIES);
    for kind in FAULTS {
        let (effective, _) = report.faults.get(&kind).unwrap();
        assert!(*effective > 0, "{} had no effect", kind.name());
    }
}
