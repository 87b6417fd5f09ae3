//! The service in a test cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_rocks_grpc::testing::TestCluster;
use raft_rocks_locks::client::Client;
use raft_rocks_locks::machine::{Locks, VERSION};
use raft_rocks_locks::proto::request::Operation::{Acquire, Add};
use raft_rocks_locks::proto::{Empty, Outcome};
use raft_rocks_locks::{service, timers};
use tokio::task::JoinSet;
use tonic::Code;
use tonic::transport::server::TcpIncoming;

const LONG_TTL: Duration = Duration::from_secs(600);

async fn start_cluster() -> TestCluster<Locks> {
    let mut cluster = TestCluster::new(3, |_| Locks::new(VERSION)).on_start(|node| {
        let port = TcpIncoming::bind(node.status().address.parse().unwrap());
        tokio::spawn(service::serve(node.clone(), port.unwrap()));
        tokio::spawn(timers::run(node.clone()));
    });
    cluster.set_options(|options| service::with_service_options(options, VERSION));
    cluster.formed().await
}

/// Returns a client that asks these members, in this order.
fn client_of(cluster: &TestCluster<Locks>, numbers: &[u64]) -> Client {
    let addresses = numbers.iter().map(|number| cluster.address(*number));
    Client::new(&Vec::from_iter(addresses)).unwrap()
}

#[tokio::test]
async fn lock_passes_on_after_its_holder_is_cut_off_with_the_leader() {
    let cluster = start_cluster().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let ttl = Duration::from_secs(3);

    let opened = Instant::now();
    let alice = client_of(&cluster, &[leader]).open(ttl).await.unwrap();
    let first = alice.execute("printer", Acquire(Empty {})).await.unwrap();
    cluster.isolate(leader);

    let bob = client_of(&cluster, &[follower])
        .open(LONG_TTL)
        .await
        .unwrap();
    let second = cluster.until("a free lock", async || {
        let reply = bob.execute("printer", Acquire(Empty {})).await.unwrap();
        (reply.outcome() == Outcome::Done).then_some(reply)
    });
    assert!(second.await.value > first.value);
    assert!(opened.elapsed() >= ttl, "the lease has ended early");

    cluster.heal();
    assert_eq!(alice.renew().await.unwrap().outcome(), Outcome::Expired);
}

/// Regression: the recipe refused a request that a later one of the same client had overtaken.
#[tokio::test]
async fn concurrent_requests_of_one_session_run_once_each() {
    let cluster = start_cluster().await;
    let client = client_of(&cluster, &[1, 2, 3]);
    let session = Arc::new(client.open(LONG_TTL).await.unwrap());

    let mut tasks = JoinSet::new();
    for _ in 0..16 {
        let session = Arc::clone(&session);
        tasks.spawn(async move {
            let mut sums = Vec::new();
            for _ in 0..30 {
                sums.push(session.execute("counter", Add(1)).await.unwrap().value);
            }
            sums
        });
    }

    let sums = BTreeSet::from_iter(tasks.join_all().await.concat());
    assert_eq!(sums, BTreeSet::from_iter(1..=480));
}

#[tokio::test]
async fn watch_leaves_an_isolated_member_and_misses_nothing_after_a_snapshot() {
    let cluster = start_cluster().await;
    let leader = cluster.leader().await;
    let follower = cluster.follower().await;
    let session = client_of(&cluster, &[leader]).open(LONG_TTL).await.unwrap();
    let position = client_of(&cluster, &[follower]).list().await.unwrap().index;

    cluster.isolate(follower);
    for _ in 0..3 {
        session.execute("counter", Add(1)).await.unwrap();
    }
    let sums_seen_by = async |numbers: &[u64]| {
        let changes = client_of(&cluster, numbers).watch(position).await.unwrap();
        Vec::from_iter(changes.items.iter().map(|item| item.value))
    };
    assert_eq!(sums_seen_by(&[follower, leader]).await, [1, 2, 3]);

    cluster.force_snapshot().await;
    cluster.heal();
    assert_eq!(sums_seen_by(&[follower]).await, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_gets_the_whole_history_or_says_that_it_is_gone() {
    let cluster = start_cluster().await;
    let client = client_of(&cluster, &[1, 2, 3]);
    let session = Arc::new(client.open(LONG_TTL).await.unwrap());
    let first_position = client.list().await.unwrap().index;

    let mut tasks = JoinSet::new();
    for _ in 0..101 {
        let session = Arc::clone(&session);
        tasks.spawn(async move {
            for _ in 0..100 {
                session.execute("counter", Add(1)).await.unwrap();
            }
        });
    }
    tasks.join_all().await;

    for position in [first_position, u64::MAX] {
        assert_eq!(
            client.watch(position).await.unwrap_err().code(),
            Code::OutOfRange
        );
    }

    // The margin is for the entries of unplanned elections.
    let end = client.list().await.unwrap().index;
    let mut position = end - 9_990;
    let mut sums = Vec::new();
    while position < end {
        let changes = client.watch(position).await.unwrap();
        sums.extend(changes.items.iter().map(|item| item.value));
        position = changes.index;
    }
    assert!(sums.len() > 9_000);
    assert!(sums.iter().copied().eq(sums[0]..=10_100));
}
