//! Hosts that get the same configuration at every start.

mod copies;
mod random;

use std::fs;

use raft_rocks_driver::{
    Consistency, Error, ErrorKind, JoinOptions, MemberList, NodeId, NodeInfo, NodeNumber, Origin,
    StartError,
};
use tokio::task::JoinHandle;

use crate::cluster::{
    CLUSTER_ID, Cluster, REPLACEMENT_ID_STEP, TestNode, address, retried, status_when, until,
};

const HOSTS: [u64; 3] = [1, 2, 3];
const ORDERS: [[u64; 3]; 6] = [
    [1, 2, 3],
    [1, 3, 2],
    [2, 1, 3],
    [2, 3, 1],
    [3, 1, 2],
    [3, 2, 1],
];

/// Returns the origin of node `number`, if the nodes from 1 have the addresses of these hosts.
fn listed(number: u64, hosts: &[u64]) -> Origin {
    let members = MemberList::new((1..).zip(hosts.iter().map(address)));
    Origin::Members(NodeNumber(number), members.unwrap())
}

fn join(hosts: &[u64]) -> Origin {
    Origin::Join(hosts.iter().map(address).collect(), JoinOptions::default())
}

type Start = JoinHandle<Result<TestNode, StartError>>;

impl Cluster {
    /// Starts the three hosts from their common list, and applies the command "A".
    async fn listed() -> Self {
        let mut cluster = Cluster::empty();
        for (host, start) in HOSTS.map(|host| (host, cluster.begin(host, listed(host, &HOSTS)))) {
            cluster.finish(host, start).await;
        }
        cluster.propose("A").await;
        cluster.agreed(1).await;
        cluster
    }

    fn begin(&self, host: u64, origin: Origin) -> Start {
        tokio::spawn(self.builder(host).start(origin))
    }

    async fn finish(&mut self, host: u64, start: Start) -> TestNode {
        until("a start", async || start.is_finished().then_some(())).await;
        self.nodes.insert(host, start.await.unwrap().unwrap());
        self.node(host)
    }

    async fn run(&mut self, host: u64, origin: Origin) -> TestNode {
        self.finish(host, self.begin(host, origin)).await
    }

    async fn lose_volume(&mut self, host: u64) {
        self.halt(host).await;
        fs::remove_dir_all(self.dir(host)).unwrap();
    }

    /// Waits until the hosts have had many chances to answer each other.
    async fn exchange_packets(&self) {
        let delivered = || self.network.traffic().delivered;
        let goal = delivered() + 30;
        until("packets", async || (delivered() > goal).then_some(())).await;
    }
}

/// Waits until the node is one of `count` members, all of which are voters.
async fn is_one_of_voters(node: &TestNode, count: usize) {
    status_when(node, "only voters", |status| {
        let voters = status.raft.conf_state.get_voters();
        [voters.len(), status.raft.membership.nodes.len()] == [count; 2]
            && voters.contains(&node.id().0)
    })
    .await;
}

/// Regression: with a fixed list, the empty node voted under its old id for the one that lagged.
#[tokio::test]
async fn empty_store_does_not_elect_a_lagging_member() {
    let mut cluster = Cluster::listed().await;
    cluster.halt(3).await;
    cluster.propose("B").await;
    cluster.halt(1).await;
    cluster.lose_volume(2).await;

    let lagging = cluster.run(3, listed(3, &HOSTS)).await;
    let start = cluster.begin(2, listed(2, &HOSTS));
    cluster.exchange_packets().await;
    assert!(!start.is_finished() && lagging.leader().leader.is_none());

    cluster.run(1, listed(1, &HOSTS)).await;
    assert_eq!(cluster.finish(2, start).await.id(), 2 + REPLACEMENT_ID_STEP);
    assert_eq!(cluster.agreed(2).await.concat(), b"AB");
}

#[tokio::test]
async fn initial_members_without_store_ids_are_refused() {
    let cluster = Cluster::empty();
    for has_own in [false, true] {
        let builder = cluster.builder(1);
        let mut members = HOSTS.map(|id| NodeInfo::new(id, address(id))).to_vec();
        if has_own {
            members[0] = builder.node_info(1).unwrap();
        }
        let origin = Origin::BootstrapWith {
            id: NodeId(1),
            cluster_id: CLUSTER_ID,
            members,
        };
        let refused = builder.start(origin).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidInput);
    }
}

#[tokio::test]
async fn node_on_the_store_of_another_cluster_stops() {
    let mut cluster = Cluster::listed().await;
    cluster.lose_volume(3).await;
    cluster.run(3, Origin::Bootstrap(NodeId(3))).await;
    for origin in [listed(3, &HOSTS), join(&HOSTS), join(&[1, 2]), join(&[1])] {
        cluster.halt(3).await;
        let foreign = cluster.run(3, origin).await;
        let cause = until("its stop", async || foreign.stop_cause()).await;
        assert!(matches!(*cause, Error::OtherCluster { .. }), "{cause}");
    }
}

#[tokio::test]
async fn single_foreign_peer_stops_no_member() {
    let mut cluster = Cluster::listed().await;
    cluster.lose_volume(1).await;
    let _foreign = cluster
        .begin(1, Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap()
        .unwrap();
    for origin in [listed(2, &HOSTS), join(&[1, 3]), join(&[1])] {
        cluster.halt(2).await;
        let node = cluster.run(2, origin).await;
        cluster.exchange_packets().await;
        retried("a proposal", || node.propose("B")).await;
    }
}

/// Regression: the node started, and refused every write.
#[tokio::test]
async fn kept_volume_of_a_removed_node_is_refused() {
    for was_down in [false, true] {
        let mut cluster = Cluster::listed().await;
        let leaving = cluster.follower().await;
        let id = leaving.id().0;
        if was_down {
            cluster.halt(id).await;
            retried("the removal", async || {
                cluster.leader().await.remove(id).await
            })
            .await;
            let node = cluster.run(id, listed(id, &HOSTS)).await;
            let cause = until("its stop", async || node.stop_cause()).await;
            assert_eq!(cause.kind(), ErrorKind::Removed);
        } else {
            retried("the removal", || leaving.leave()).await;
            status_when(&leaving, "it knows", |status| status.removed).await;
        }

        cluster.halt(id).await;
        for origin in [listed(id, &HOSTS), join(&HOSTS)] {
            let refused = cluster.builder(id).start(origin).await.unwrap_err();
            assert_eq!(refused.kind(), ErrorKind::Removed);
        }

        fs::remove_dir_all(cluster.dir(id)).unwrap();
        is_one_of_voters(&cluster.run(id, listed(id, &HOSTS)).await, 3).await;
    }
}

#[tokio::test]
async fn members_that_have_all_moved_meet_through_their_list() {
    let mut cluster = Cluster::listed().await;
    let mut hosts = HOSTS;
    for origin in [listed, |_, hosts: &[u64]| join(hosts)] {
        cluster.shutdown().await;
        hosts = hosts.map(|host| host + 10);
        for host in hosts {
            fs::rename(cluster.dir(host - 10), cluster.dir(host)).unwrap();
            cluster.run(host, origin(host % 10, &hosts)).await;
        }
        cluster.propose("B").await;
    }
}

/// Regression: the intact member was evicted.
#[tokio::test]
async fn new_host_at_the_address_of_a_stopped_member_is_refused() {
    let mut cluster = Cluster::listed().await;
    cluster.halt(3).await;
    for origin in [join(&[1, 2]), listed(4, &[1, 2, 13, 3])] {
        let builder = cluster.builder_on(3, cluster.store(4), cluster.network.endpoint(address(3)));
        let refused = builder.start(origin).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Refused);
    }

    let node = cluster.run(3, listed(3, &HOSTS)).await;
    retried("a proposal", || node.propose("B")).await;
    is_one_of_voters(&node, 3).await;
}

/// Regression: the host became a fourth voter.
#[tokio::test]
async fn host_that_loses_volume_and_address_replaces_its_number() {
    let mut cluster = Cluster::listed().await;
    cluster.lose_volume(1).await;
    is_one_of_voters(&cluster.run(11, listed(1, &[11, 2, 3])).await, 3).await;
    assert_eq!(cluster.agreed(1).await.concat(), b"A");
}

#[tokio::test]
async fn second_host_with_the_number_of_a_running_member_is_refused() {
    let mut cluster = Cluster::empty();
    cluster.run(1, listed(1, &[1])).await;
    cluster.propose("A").await;
    let mut learner = JoinOptions::default();
    learner.promote = false;
    cluster
        .run(2, Origin::Join(vec![address(1)], learner))
        .await;

    cluster.adapt = Box::new(|options| options.join_timeout = 30 * options.host.tick);
    let refused = cluster.builder(11).start(listed(1, &[11, 2])).await;
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Refused);
}

#[tokio::test]
async fn cluster_of_one_grows_with_its_list() {
    let mut cluster = Cluster::empty();
    cluster.run(1, listed(1, &[1])).await;
    cluster.propose("A").await;
    for (host, start) in [2, 3].map(|host| (host, cluster.begin(host, listed(host, &HOSTS)))) {
        cluster.finish(host, start).await;
    }
    is_one_of_voters(&cluster.run(4, listed(4, &[1, 2, 3, 4])).await, 4).await;
    assert_eq!(cluster.agreed(1).await.concat(), b"A");
}

#[tokio::test]
async fn wrong_number_or_list_is_refused() {
    let mut cluster = Cluster::of(&[1]).await;
    cluster.halt(1).await;

    // The store belongs to node 1. Number 2 is listed but contradicts the store, while number 4 is
    // not in the list at all.
    for (number, kind) in [(2, ErrorKind::Refused), (4, ErrorKind::InvalidInput)] {
        let refused = cluster.builder(1).start(listed(number, &HOSTS)).await;
        assert_eq!(refused.unwrap_err().kind(), kind);
    }

    // A list needs at least one `number=address`, valid numbers, and no duplicates.
    for text in ["", "a", "1=", "0=a", "1000000001=a", "1=a,1=b", "1=a,2=a"] {
        assert!(text.parse::<MemberList>().is_err(), "{text}");
    }
}

/// Regression: the only seed counted as a majority if it was not at the address of a member.
#[tokio::test]
async fn foreign_host_at_the_only_seed_stops_no_member() {
    let mut cluster = Cluster::listed().await;
    let foreign = cluster.begin(9, Origin::Bootstrap(NodeId(1)));
    let _foreign = foreign.await.unwrap().unwrap();

    cluster.halt(2).await;
    let node = cluster.run(2, join(&[9])).await;
    cluster.exchange_packets().await;
    retried("a proposal", || node.propose("B")).await;
}

/// Regression: the node ignored the listed hosts, because its own cluster had removed nodes with
/// their numbers.
#[tokio::test]
async fn node_on_the_store_of_a_shrunk_cluster_stops() {
    let mut shrunk = Cluster::listed().await;
    let last = shrunk.leader().await;
    let id = last.id().0;
    for other in HOSTS.into_iter().filter(|other| *other != id) {
        retried("a removal", || last.remove(other)).await;
    }
    shrunk.shutdown().await;

    let mut cluster = Cluster::listed().await;
    cluster.lose_volume(id).await;
    fs::rename(shrunk.dir(id), cluster.dir(id)).unwrap();
    let foreign = cluster.run(id, listed(id, &HOSTS)).await;
    let cause = until("its stop", async || foreign.stop_cause()).await;
    assert!(matches!(*cause, Error::OtherCluster { .. }), "{cause}");
}

/// Regression: each host was tried alone, and then got the common list. All three clusters kept
/// serving.
#[tokio::test]
async fn at_most_one_of_three_clusters_of_one_keeps_serving() {
    let mut cluster = Cluster::empty();
    for host in HOSTS {
        let node = cluster.run(host, Origin::Bootstrap(NodeId(host))).await;
        retried("a proposal", || node.propose(host.to_string())).await;
    }

    for order in ORDERS {
        cluster.shutdown().await;
        for host in order {
            cluster.run(host, listed(host, &HOSTS)).await;
            until("at most one running node", async || {
                let running = cluster
                    .nodes
                    .values()
                    .filter(|node| node.stop_cause().is_none());
                (running.count() <= 1).then_some(())
            })
            .await;
        }
        for cause in cluster.nodes.values().filter_map(TestNode::stop_cause) {
            assert!(matches!(*cause, Error::OtherCluster { .. }), "{cause}");
        }
    }

    // A stopped node that is restarted serves nothing, even if no other host answers.
    let has_stopped = |host: &u64| cluster.node(*host).stop_cause().is_some();
    let stopped = HOSTS.into_iter().find(has_stopped).unwrap();
    cluster.shutdown().await;
    let node = cluster.run(stopped, listed(stopped, &HOSTS)).await;
    node.read(Consistency::Linearizable).await.unwrap_err();

    // The remedy keeps one of the stores.
    cluster.shutdown().await;
    for host in HOSTS.into_iter().filter(|host| *host != stopped) {
        fs::remove_dir_all(cluster.dir(host)).unwrap();
    }
    for (host, start) in HOSTS.map(|host| (host, cluster.begin(host, listed(host, &HOSTS)))) {
        cluster.finish(host, start).await;
    }
    is_one_of_voters(&cluster.node(1), 3).await;
    assert_eq!(
        cluster.agreed(1).await.concat(),
        stopped.to_string().as_bytes()
    );
}
