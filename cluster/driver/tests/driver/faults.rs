//! Random faults of the network, crashes, and clients that repeat commands with an unknown outcome.

use std::time::Duration;

use raft_rocks_cluster_testkit::Faults;
use raft_rocks_driver::Session;

use crate::cluster::{Cluster, address, seed, until};

/// The chance of a crash in each round, and that of a cut link, out of 256.
const FAULT_CHANCE: u8 = 8;

#[tokio::test]
async fn commands_are_applied_once_under_faults_and_crashes() {
    let mut cluster = Cluster::empty();
    let mut rng = fastrand::Rng::with_seed(seed());
    let drawn = std::cell::RefCell::new(rng.fork());
    cluster.adapt = Box::new(move |options| {
        // Each start draws the options of the threads and queues, which the simulator lacks.
        let mut rng = drawn.borrow_mut();
        options.context = vec![0; rng.usize(..1000)];
        options.command_bytes_max = 1 << rng.u32(4..=22);
        options.requests_max = 1 << rng.u32(0..=12);
        options.host.unpersisted_bytes_max = rng.choice([0, 100, 16 << 20]).unwrap();
        options.host.runtime = rng.bool().then(tokio::runtime::Handle::current);
        options.log.snapshot_entries = Some(40);
        options.log.kept_entries = 10;
        options.snapshot_timeout = Duration::from_secs(2);
        options.peer.request_ticks = 25;
    });

    let mut cluster = cluster.start(&[1, 2, 3]).await;
    cluster.network.set_faults(Faults {
        drop: 20,
        duplicate: 50,
        reorder: 50,
        delay: Duration::from_millis(1),
        jitter: Duration::from_millis(4),
    });

    let mut cut = None;
    for round in 0..300_u64 {
        if rng.u8(..) < FAULT_CHANCE {
            let id = rng.u64(1..=3);
            cluster.halt(id).await;
            cluster.reopen(id).await;
        }
        if rng.u8(..) < FAULT_CHANCE && cut.is_none() {
            cut = Some(round + 20);
            cluster
                .network
                .cut(&address(rng.u64(1..=3)), &address(rng.u64(1..=3)));
        }
        if cut.is_some_and(|until| until == round) {
            cut = None;
            cluster.network.heal();
        }

        let session = Session {
            client: 5,
            sequence: round,
            since: 0,
        };
        let via = cluster.node(rng.u64(1..=3));
        until("a proposal is acknowledged", || async {
            // A repetition is applied once, whatever the outcome.
            let asked = via.propose_in(session, format!("command {round}"));
            if asked.await.is_ok() {
                return Some(());
            }
            let other = cluster.leader().await;
            other
                .propose_in(session, format!("command {round}"))
                .await
                .ok()?;
            Some(())
        })
        .await;
    }

    cluster.heal();
    let expected: Vec<_> = (0..300)
        .map(|round| format!("command {round}").into_bytes())
        .collect();
    assert_eq!(cluster.agreed(300).await, expected);
    let traffic = cluster.network.traffic();
    assert!(
        traffic.dropped > 0 && traffic.duplicated > 0 && traffic.reordered > 0,
        "{traffic:?}"
    );

    // A drop on the node's own runtime does not wait, and RocksDB aborts a process that exits
    // during a close.
    for id in 1..=3 {
        cluster.halt(id).await;
    }
}
