//! Copies of the volumes of hosts 1 to 3 start as hosts 11 to 13, while the originals run.
//!
//! The network cuts and counts each packet between the two clusters, so no diverged logs meet.

use std::process::Command;

use super::*;

const COPIES: [u64; 3] = [11, 12, 13];

/// Returns the running originals, and their stopped copies on the same network.
async fn originals_and_copies() -> (Cluster, Cluster) {
    let mut originals = Cluster::listed().await;
    originals.shutdown().await;

    let mut copies = Cluster::empty();
    copies.network = originals.network.clone();
    for host in HOSTS {
        let dirs = [originals.dir(host), copies.dir(host + 10)];
        assert!(
            Command::new("cp")
                .arg("-R")
                .args(dirs)
                .status()
                .unwrap()
                .success()
        );
        originals.run(host, listed(host, &HOSTS)).await;

        for copy in 11..=14 {
            copies.network.cut(&address(copy), &address(host));
        }
    }
    (originals, copies)
}

async fn until_address_is_stored(node: &TestNode, host: u64) {
    status_when(node, "its new address", |status| {
        let stored = status.raft.membership.node(node.id());
        stored.is_some_and(|stored| stored.address == address(host))
    })
    .await;
}

#[tokio::test]
async fn copies_send_nothing_to_their_originals_in_any_order_of_starts() {
    let origins: [fn(u64, &[u64]) -> Origin; 3] =
        [listed, |_, hosts| join(hosts), |_, _| join(&[12])];
    for (order, origin) in ORDERS.into_iter().zip(origins.into_iter().cycle()) {
        let (originals, mut copies) = originals_and_copies().await;
        for number in order {
            copies.run(number + 10, origin(number, &COPIES)).await;
            copies.exchange_packets().await;
        }

        copies.propose("copy").await;
        originals.propose("original").await;

        assert_eq!(copies.agreed(2).await.concat(), b"Acopy");
        assert_eq!(originals.agreed(2).await.concat(), b"Aoriginal");
        assert_eq!(copies.network.traffic().cut, 0, "order {order:?}");
    }
}

/// The third copy never starts, so the membership keeps the address of its original. The other two
/// restart from snapshots in which they have not moved, and a new member becomes their leader.
#[tokio::test]
async fn restarted_copies_and_their_new_members_avoid_the_remaining_original() {
    let (_originals, mut copies) = originals_and_copies().await;
    copies.adapt = Box::new(|options| {
        options.log.snapshot_entries = Some(1);
        options.log.kept_entries = 0;
    });
    for _ in 0..2 {
        copies.shutdown().await;
        for host in [11, 12] {
            copies.run(host, listed(host - 10, &COPIES)).await;
        }
        for host in [11, 12] {
            until_address_is_stored(&copies.node(host), host).await;
        }
        copies.propose("B").await;
        copies.exchange_packets().await;
    }

    let new = copies.run(14, join(&[11, 12])).await;
    is_one_of_voters(&new, 4).await;
    until("its election", async || {
        new.transfer_leader(new.id()).await.ok()
    })
    .await;
    copies.propose("C").await;

    assert_eq!(copies.network.traffic().cut, 0);
}

#[tokio::test]
async fn copy_without_a_list_or_with_an_original_in_it_calls_the_originals() {
    for origin in [Origin::Existing, listed(1, &[11, 12, 3])] {
        let (mut originals, mut copies) = originals_and_copies().await;
        originals.shutdown().await;

        // Only the packets for an unlisted original are counted.
        copies.network.heal();
        copies.network.cut(&address(11), &address(2));

        copies.run(11, origin).await;

        until("a packet", async || {
            (copies.network.traffic().cut > 0).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn moved_member_finds_the_others_through_an_alias() {
    let mut cluster = Cluster::listed().await;
    cluster
        .network
        .listen(address(21), cluster.node(1).host().transport_handle());
    cluster.halt(3).await;
    fs::rename(cluster.dir(3), cluster.dir(13)).unwrap();

    let moved = cluster.run(13, join(&[21])).await;
    until_address_is_stored(&moved, 13).await;

    cluster.halt(1).await;
    cluster.propose("B").await;
}

/// Each host starts alone at its new address, and so abandons the former ones.
#[tokio::test]
async fn hosts_can_move_back_without_a_list() {
    let mut cluster = Cluster::listed().await;
    cluster.shutdown().await;
    for host in HOSTS {
        fs::rename(cluster.dir(host), cluster.dir(host + 10)).unwrap();
        cluster.run(host + 10, listed(host, &COPIES)).await;
        cluster.shutdown().await;
        fs::rename(cluster.dir(host + 10), cluster.dir(host)).unwrap();
    }

    for host in HOSTS {
        cluster.reopen(host).await;
    }
    cluster.propose("B").await;
}

/// The originals have moved away from the addresses that a copy now lists. During its replay, the
/// copy therefore passes memberships that have listed addresses next to those of the originals.
#[tokio::test]
async fn copy_at_a_former_address_calls_no_original_during_its_replay() {
    let mut cluster = Cluster::listed().await;
    for host in HOSTS {
        cluster.halt(host).await;
        fs::rename(cluster.dir(host), cluster.dir(host + 10)).unwrap();
        let moved = cluster.run(host + 10, Origin::Existing).await;
        until_address_is_stored(&moved, host + 10).await;
        for _ in 0..300 {
            cluster.propose("B").await;
        }
    }
    cluster.agreed(901).await;
    cluster.shutdown().await;

    fs::rename(cluster.dir(11), cluster.dir(1)).unwrap();
    for original in [12, 13] {
        cluster.network.cut(&address(1), &address(original));
    }
    cluster.adapt = Box::new(|options| {
        options.host.tick = std::time::Duration::from_millis(1);
        options.peer.election_ticks = 3;
        options.peer.committed_bytes_max = 1;
    });
    let copy = cluster.run(1, listed(1, &HOSTS)).await;

    status_when(&copy, "its replay", |status| status.raft.applied > 800).await;
    assert_eq!(cluster.network.traffic().cut, 0);
}
