//! Real clusters with planted mistakes, whose histories the checker has to reject.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use raft_rocks_nemesis::checker::{Findings, check};
use raft_rocks_nemesis::cluster::{Cluster, Preload};
use raft_rocks_nemesis::fault::{Injector, Kind};
use raft_rocks_nemesis::load::{Load, Plan};
use raft_rocks_nemesis::node::Flags;
use raft_rocks_nemesis::process::Program;
use raft_rocks_testkit::copy_dir;
use raft_rocks_testkit::environment::seed;

const TICK_MS: u64 = 25;
const KEEP_ENTRIES: u64 = 100;
/// The histories within which the checker has to find a stale read. The keys can change to unused
/// ones just before the reads, which then are right by chance.
const HISTORIES_MAX: usize = 5;

async fn start_cluster(node_count: usize, flags: &Flags) -> Cluster {
    let program = Program::File(env!("CARGO_BIN_EXE_raft-rocks-nemesis").into());
    let scratch = Path::new(env!("CARGO_TARGET_TMPDIR")).join("controls");
    let started = Cluster::start(&program, &scratch, node_count, flags, Preload::Nothing);
    started.await.unwrap()
}

fn start_load(cluster: &Cluster, prefix: String, seed: u64) -> Load {
    let plan = Plan {
        prefix,
        clients: 3,
        think: Duration::from_millis(8),
        seed,
    };
    Load::start(&plan, cluster.clients())
}

async fn stop_and_check(cluster: &mut Cluster, load: Load) -> Findings {
    let prefix = load.plan.prefix.clone();
    let recorder = load.stop().await;

    cluster.wait_until_healthy().await.unwrap();
    check(&recorder, &prefix, &cluster.clients()).await.unwrap()
}

/// With `--consistency low`, a leader that is cut off still serves reads after its replacement.
#[tokio::test(flavor = "multi_thread")]
async fn checker_rejects_stale_reads() {
    let mut rng = Rng::with_seed(seed());
    let flags = Flags {
        consistency: "low",
        ..Flags::new(TICK_MS, KEEP_ENTRIES)
    };
    let mut cluster = start_cluster(3, &flags).await;

    for number in 0..HISTORIES_MAX {
        let load = start_load(&cluster, format!("h{number}"), rng.u64(..));
        let mut injector = Injector {
            cluster: &mut cluster,
            load: &load,
            rng: &mut rng,
            foreign: &mut None,
        };
        injector.inject(Kind::CutLeader).await.unwrap();
        cluster.heal().unwrap();

        let findings = stop_and_check(&mut cluster, load).await;
        if !findings.nonlinearizable.is_empty() {
            return;
        }
    }
    panic!("the checker has rejected none of {HISTORIES_MAX} histories with stale reads");
}

/// The only node of a cluster restarts on a copy of its directory from before the history.
#[tokio::test(flavor = "multi_thread")]
async fn checker_reports_lost_writes() {
    let flags = Flags {
        has_small_files: true,
        ..Flags::new(TICK_MS, KEEP_ENTRIES)
    };
    let mut cluster = start_cluster(1, &flags).await;
    let dir = cluster.node(0).unwrap().dir().to_owned();
    let older_copy = cluster.home().join("older-copy");

    cluster.terminate(0).await.unwrap();
    copy_dir(&dir, &older_copy).unwrap();
    cluster.restart(0).unwrap();

    let load = start_load(&cluster, "h0".to_owned(), seed());
    load.wait_for_acknowledged(200).await.unwrap();

    cluster.kill(0).await.unwrap();
    cluster.node(0).unwrap().wipe().unwrap();
    std::fs::rename(&older_copy, &dir).unwrap();
    cluster.restart(0).unwrap();

    let findings = stop_and_check(&mut cluster, load).await;
    assert!(!findings.lost.is_empty(), "{findings:?}");
}
