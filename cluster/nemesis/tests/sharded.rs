//! One history of the sharded counter, with few shards.

use std::path::Path;

use raft_rocks_nemesis::sharded::{Arguments, run};
use raft_rocks_testkit::environment::seed;

#[test]
fn shards_are_linearizable_under_faults_and_moves() -> anyhow::Result<()> {
    run(&Arguments {
        histories: 1,
        shards: 8,
        seed: Some(seed()),
        out: Path::new(env!("CARGO_TARGET_TMPDIR")).join("nemesis"),
        program: Some(env!("CARGO_BIN_EXE_raft-rocks-nemesis").into()),
    })
}
