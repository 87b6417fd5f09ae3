//! The service for administration, its client, and the supply of entries for a repair.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft_rocks::tools::View;
use raft_rocks_grpc::internal::{SupplyError, fetch_entries};
use raft_rocks_grpc::proto::{Phase, Role};
use raft_rocks_grpc::{AdminClient, ErrorKind, Machine, NewMember, Party};
use raft_rocks_testkit::{DEADLINE, scratch, tamper, until};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use crate::cluster::{Cluster, new_address, wait_for};
use crate::steady::{assert_fails, in_time, single, steady};

/// Connects as a client. A stall of the machine can exceed the fixed timeout of one attempt.
pub async fn connect<M: Machine + Default>(cluster: &Cluster<M>, number: u64) -> AdminClient {
    let tls = cluster.tls(Party::Client);
    let attempt = async || {
        AdminClient::connect(&cluster.address(number), tls.as_ref())
            .await
            .ok()
    };
    until("a connection", attempt).await.with_timeout(DEADLINE)
}

fn clock_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64
}

#[tokio::test]
async fn client_forms_changes_and_shrinks_a_cluster() {
    let mut cluster = steady(0).with_tls();
    for number in 1..=3 {
        cluster.start(number).await;
    }
    let first = connect(&cluster, 1).await;
    let second = connect(&cluster, 2).await;

    assert_eq!(first.status().await.unwrap().phase(), Phase::Empty);
    first.init().await.unwrap();
    assert_fails(first.init().await, ErrorKind::AlreadyExists, "already");

    assert_eq!(
        first.add(NewMember::voter(second.address())).await.unwrap(),
        2
    );
    let third = NewMember::learner(cluster.address(3));
    assert_fails(
        second.add(third.clone().number(4)).await,
        ErrorKind::InvalidInput,
        "number 3",
    );
    assert_eq!(second.add(third).await.unwrap(), 3);
    assert_eq!(cluster.node(2).status().voters(), [1, 2]);
    second.promote(3).await.unwrap();
    assert_eq!(cluster.node(2).status().voters(), [1, 2, 3]);

    second.hand_over_to(2).await.unwrap();
    assert_eq!(second.status().await.unwrap().leader, Some(2));

    assert_fails(first.remove(7).await, ErrorKind::InvalidInput, "no member");
    first.remove(3).await.unwrap();

    // The node gives its last responses only a second to leave.
    if let Err(error) = first.leave().await {
        assert!(error.is_outcome_unknown(), "{error}");
    }
    assert_fails(
        in_time(cluster.node(1).stopped()).await,
        ErrorKind::Removed,
        "removed",
    );
    cluster.wait_for_voters(&[2]).await;
}

#[tokio::test]
async fn remote_status_has_the_members_the_indexes_and_the_clock() {
    let cluster = steady(2).formed().await;
    let client = connect(&cluster, 1).await;
    let snapshot_index = client.snapshot().await.unwrap();

    let before = clock_ms();
    let status = client.status().await.unwrap();
    assert!((before..=clock_ms()).contains(&status.clock_ms));
    assert_eq!(status.phase(), Phase::Running);
    assert_eq!(status.cluster, cluster.node(1).status().cluster);
    assert_eq!(status.number, Some(1));

    let raft = status.raft.unwrap();
    assert_eq!(raft.role(), Role::Leader);
    assert_eq!(raft.snapshot_index, snapshot_index);
    assert_eq!(raft.applied_index, snapshot_index);

    let follower = &status.members[1];
    assert_eq!(follower.address, cluster.address(2));
    assert!(follower.is_voter);
    assert!(follower.progress.unwrap().is_live);
}

#[tokio::test]
async fn client_confirms_a_move() {
    let mut cluster = steady(2).formed().await;
    cluster.kill(2).await;
    cluster.set_address(2, new_address());
    cluster.start(2).await;

    let client = connect(&cluster, 2).await;
    assert_eq!(client.status().await.unwrap().phase(), Phase::Moved);
    client.confirm_move().await.unwrap();
    cluster.node(2).propose("x").await.unwrap();
    assert_fails(
        client.confirm_move().await,
        ErrorKind::InvalidInput,
        "no confirmation",
    );
}

#[tokio::test]
async fn node_reports_its_reason_at_the_timeout_of_the_client() {
    let mut cluster = steady(1);
    cluster.start(1).await;
    let client = connect(&cluster, 1).await.with_timeout(Duration::ZERO);

    // After a stall, the client gives up first.
    let attempt = async || {
        client
            .promote(1)
            .await
            .err()
            .filter(|error| !error.is_outcome_unknown())
    };
    let error = until("the node's error", attempt).await;
    assert_fails::<()>(Err(error), ErrorKind::Unavailable, "no cluster");
}

#[tokio::test]
async fn scrub_on_request_finds_a_corrupt_snapshot() {
    let (cluster, node) = single().await;
    let client = connect(&cluster, 1).await;
    let mut incompressible = fastrand::Rng::with_seed(1);
    let command = Vec::from_iter((0..1 << 20).map(|_| incompressible.u8(..)));
    node.propose(command).await.unwrap();
    node.snapshot().await.unwrap();

    for file in std::fs::read_dir(cluster.dir(1).join("snapshots")).unwrap() {
        let file = File::options().write(true).open(file.unwrap().path());
        if let Ok(file) = file
            && file.metadata().unwrap().len() > 1 << 20
        {
            file.write_all_at(&[0; 64], 1 << 19).unwrap();
        }
    }
    assert!(!client.status().await.unwrap().is_corrupt);

    client.scrub().await.unwrap();
    wait_for(&node, |status| status.is_corrupt).await;
    assert!(client.status().await.unwrap().is_corrupt);
    assert_fails(node.check_ready().await, ErrorKind::Unavailable, "corrupt");
}

#[tokio::test]
async fn connect_reports_an_address_without_a_node() {
    let connect = async |address: &str| AdminClient::connect(address, None).await;
    for address in ["here", "127.0.0.1:", "127.0.0.1:99999", "a b:1"] {
        assert_fails(connect(address).await, ErrorKind::InvalidInput, "HOST:PORT");
    }
    assert_fails(
        connect(&new_address()).await,
        ErrorKind::Unavailable,
        "cannot connect",
    );

    let other_service = new_address();
    let incoming = TcpIncoming::bind(other_service.parse().unwrap()).unwrap();
    tokio::spawn(
        Server::builder()
            .add_routes(Routes::default())
            .serve_with_incoming(incoming),
    );
    assert_fails(
        connect(&other_service).await,
        ErrorKind::Unavailable,
        "is no node",
    );

    let other_protocol = new_address();
    let listener = TcpListener::bind(&other_protocol).await.unwrap();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await?;
        stream.write_all(b"-ERR unknown command 'PRI'\r\n").await
    });
    assert_fails(
        connect(&other_protocol).await,
        ErrorKind::Unavailable,
        &other_protocol,
    );
}

#[tokio::test]
async fn connect_to_a_silent_receiver_times_out() {
    let address = new_address();
    let _silent = TcpListener::bind(&address).await.unwrap();

    let result = in_time(AdminClient::connect(&address, None)).await;
    assert_fails(result, ErrorKind::Unavailable, "does not respond");
}

#[tokio::test]
async fn node_without_a_leader_supplies_entries_to_its_own_cluster() {
    let mut cluster = steady(2).with_tls().formed().await;
    let cluster_id = cluster.node(1).status().cluster;
    let large = "x".repeat(400 << 10);
    for command in [&large, &large, &large, "last"] {
        cluster.node(1).propose(command).await.unwrap();
    }
    cluster.kill(1).await;

    tamper(&cluster.dir(1), |records| {
        for (key, _) in records.entries(0).unwrap().iter().rev().skip(1).take(3) {
            records.put(key, "corrupt").unwrap();
        }
    });
    let copies = scratch().unwrap();
    let view = View::open(&cluster.dir(1), None, copies.path()).unwrap();
    let corrupt = view.corrupt_entries(0).unwrap();

    let tls = cluster.tls(Party::Client);
    let fetch = async |cluster_id| {
        let mut foreign_nodes = 0;
        let on_error = |error: &SupplyError| {
            foreign_nodes += u32::from(matches!(error, SupplyError::ForeignCluster(_)))
        };
        let fetched = fetch_entries(
            &cluster.seeds(),
            tls.as_ref(),
            cluster_id,
            corrupt.clone(),
            on_error,
        )
        .await;
        (fetched, foreign_nodes)
    };

    let (fetched, foreign_nodes) = fetch(Some("another")).await;
    assert_eq!(foreign_nodes, 1);
    assert_eq!(fetched.missing, [corrupt[0].indexes.start]);

    let (fetched, _) = fetch(cluster_id.as_deref()).await;
    assert!(fetched.missing.is_empty());
    assert!(fetched.entries.len() > 1, "a response is limited in size");
    let records = fetched.entries.iter().flat_map(|entries| &entries.records);
    assert_eq!(records.count(), 3);
}
