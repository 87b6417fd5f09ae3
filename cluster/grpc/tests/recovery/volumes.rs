//! Hosts that lose their store together with its record, and keep their configuration.

use raft_rocks_driver::{JoinOptions, MemberList, NodeId, Origin};
use raft_rocks_testkit::until;

use crate::groups::REPLACED;
use crate::hosts::{COMMANDS, TestHost};

const GROUPS: [u64; 2] = [1, 2];

async fn replace_volumes_in_turn(origin: impl Fn(u64, &[String]) -> Origin) {
    let mut hosts = [
        TestHost::new(1).await,
        TestHost::new(2).await,
        TestHost::new(3).await,
    ];
    let addresses = hosts.each_ref().map(|host| host.address.clone());
    hosts[0].seeds = addresses[1..].to_vec();
    for host in &mut hosts {
        host.groups = GROUPS
            .map(|group| (group, origin(host.id, &addresses)))
            .into();
        host.start();
    }

    for group in GROUPS {
        let node = hosts[0].voter(group).await;
        for command in 0..COMMANDS {
            until("a write", async || node.propose([command]).await.ok()).await;
        }
    }
    for host in &hosts {
        host.assert_complete(host.id).await;
    }

    for host in &mut hosts {
        host.stop().await;
        host.dir = tempfile::tempdir().unwrap();
        host.start();
        host.assert_complete(REPLACED + host.id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_hosts_keep_their_data_when_all_volumes_are_replaced() {
    replace_volumes_in_turn(|id, addresses| {
        Origin::Members(id.into(), MemberList::new((1..).zip(addresses)).unwrap())
    })
    .await;
}

/// Regression: the first host created a second cluster, and the others joined it.
#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_on_a_new_volume_joins_the_cluster_of_its_seeds() {
    replace_volumes_in_turn(|id, addresses| {
        let mut options = JoinOptions::default();
        options.id = Some(NodeId(id));
        options.replaces = Some(NodeId(id));
        match id {
            1 => Origin::Bootstrap(NodeId(1)),
            _ => Origin::Join(addresses[..1].to_vec(), options),
        }
    })
    .await;
}
