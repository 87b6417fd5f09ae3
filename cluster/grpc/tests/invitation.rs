//! Nodes that wait for an invitation.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::time::Duration;

use common::{Cluster, DEADLINE, until};
use raft_rocks_driver::{NodeId, NodeNumber};
use raft_rocks_driver_grpc::certs::Authority;
use raft_rocks_driver_grpc::{
    AddError, ClientError, ClusterClient, Newcomer, Party, Tls, add_member,
};

/// The values of `as_voter` in `ClusterClient::add`.
const AS_VOTER: bool = true;
const AS_LEARNER: bool = false;

fn newcomer(address: &str) -> Newcomer {
    Newcomer::new(address)
}

fn is_refused(result: &Result<NodeId, AddError>) -> bool {
    let Err(AddError::Invite(error)) = result else {
        return false;
    };
    matches!(error, ClientError::Refused { .. })
}

async fn voters(cluster: &Cluster) -> Vec<u64> {
    let status = cluster.nodes[&1].status().await.unwrap();
    let mut voters = status.raft.conf_state.get_voters().to_vec();
    voters.sort_unstable();
    voters
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_node_is_invited_and_promoted() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    for command in 0..50 {
        cluster.propose(command).await;
    }
    let waiting = cluster.wait_for_invitation(2).await;
    let address = cluster.address(2);
    let status = ClusterClient::connect(&address, None)
        .await
        .unwrap()
        .status()
        .await;
    assert!(matches!(status, Err(ClientError::Unavailable { .. })));

    let mut client = ClusterClient::connect(&cluster.address(1), None)
        .await
        .unwrap();
    assert_eq!(client.add(&address, None, AS_VOTER).await.unwrap(), 2);
    assert_eq!(cluster.invited(waiting).await, Some(2));
    assert_eq!(voters(&cluster).await, [1, 2]);
    // Adding a voter again has no effect.
    assert_eq!(client.add(&address, None, AS_VOTER).await.unwrap(), 2);
    let refused = client
        .add(&address, Some(NodeId(3)), AS_VOTER)
        .await
        .unwrap_err();
    assert!(matches!(refused, ClientError::Refused { .. }), "{refused}");

    // The next node is added with an id, through a follower, and at first as a learner.
    let waiting = cluster.wait_for_invitation(3).await;
    let address = cluster.address(3);
    let mut client = ClusterClient::connect(&cluster.address(2), None)
        .await
        .unwrap();
    assert_eq!(
        client
            .add(&address, Some(NodeId(7)), AS_LEARNER)
            .await
            .unwrap(),
        7
    );
    assert_eq!(cluster.invited(waiting).await, Some(7));
    assert_eq!(voters(&cluster).await, [1, 2]);
    assert_eq!(client.add(&address, None, AS_VOTER).await.unwrap(), 7);
    assert_eq!(voters(&cluster).await, [1, 2, 7]);
    cluster.wait_for_commands(50).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invitation_fails_for_member_of_other_cluster() {
    let mut blue = Cluster::without_tls();
    let mut red = Cluster::without_tls();
    blue.bootstrap().await;
    red.bootstrap().await;
    let waiting = blue.wait_for_invitation(2).await;
    let address = blue.address(2);
    let added = add_member(&blue.nodes[&1], None, newcomer(&address), DEADLINE).await;
    assert_eq!(added.unwrap(), 2);
    assert_eq!(blue.invited(waiting).await, Some(2));

    let refused = add_member(&red.nodes[&1], None, newcomer(&address), DEADLINE).await;
    assert!(is_refused(&refused), "{refused:?}");
    assert_eq!(voters(&red).await, [1]);

    // A node that never waited for an invitation refuses it too.
    let address = blue.address(1);
    let refused = add_member(&red.nodes[&1], None, newcomer(&address), DEADLINE).await;
    assert!(is_refused(&refused), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invitation_requires_certificate_of_cluster() {
    let mut cluster = Cluster::with_tls();
    cluster.bootstrap().await;
    let waiting = cluster.wait_for_invitation(2).await;
    let address = cluster.address(2);
    let node = &cluster.nodes[&1];

    let impostor = Authority::new("blue").unwrap();
    let pem = impostor.issue(&Party::Node(NodeNumber(1))).unwrap();
    let ca = &cluster.authority.as_ref().unwrap().pem().certificate;
    let tls = Tls::from_pem(ca, &pem.certificate, &pem.key).unwrap();
    for tls in [None, Some(&tls)] {
        let refused = add_member(node, tls, newcomer(&address), DEADLINE).await;
        assert!(matches!(refused, Err(AddError::Invite(_))), "{refused:?}");
    }

    let tls = cluster.tls_of(&Party::Client);
    let client = ClusterClient::connect(&cluster.address(1), tls)
        .await
        .unwrap();
    let mut client = client.with_timeout(DEADLINE);
    assert_eq!(
        client
            .add(&address, Some(NodeId(2)), AS_VOTER)
            .await
            .unwrap(),
        2
    );
    assert_eq!(cluster.invited(waiting).await, Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invitation_with_taken_id_is_refused() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let waiting = cluster.wait_for_invitation(2).await;
    let mut taken = newcomer(&cluster.address(2));
    taken.id = Some(NodeId(1));
    let refused = add_member(&cluster.nodes[&1], None, taken, DEADLINE).await;
    assert!(is_refused(&refused), "{refused:?}");
    assert_eq!(cluster.invited(waiting).await, None);
    assert_eq!(voters(&cluster).await, [1]);
}

/// Regression: the lost response was reported as a refusal, as if nothing had happened.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_response_to_invitation_is_outcome_unknown() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let invitations = cluster.wait_without_joining(2).await;

    let there = cluster.address(2);
    let between = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = between.local_addr().unwrap().to_string();
    let proxy = tokio::spawn(async move {
        let (mut near, _) = between.accept().await.unwrap();
        let mut far = tokio::net::TcpStream::connect(there).await.unwrap();
        tokio::io::copy_bidirectional(&mut near, &mut far).await
    });

    let node = cluster.nodes[&1].clone();
    let added =
        tokio::spawn(async move { add_member(&node, None, newcomer(&address), DEADLINE).await });
    let _followed = invitations.next().await;
    proxy.abort();
    let error = added.await.unwrap().unwrap_err();
    assert!(error.is_outcome_unknown(), "{error:?}");
}

/// Regression: the node refused all later invitations, as if it were still joining.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_waits_again_after_the_drop_of_an_invitation() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let invitations = cluster.wait_without_joining(2).await;
    for _ in 0..2 {
        let added = add_member(
            &cluster.nodes[&1],
            None,
            newcomer(&cluster.address(2)),
            DEADLINE,
        );
        let (added, ()) = tokio::join!(added, async { drop(invitations.next().await) });
        assert!(added.unwrap_err().is_outcome_unknown());
        assert!(invitations.is_waiting());
    }
}

/// Regression: a call in progress kept its connection, and with it the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_server_ends_its_calls() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let invitations = raft_rocks_driver_grpc::Invitations::default();
    let node = &cluster.nodes[&1];
    let address = listener.local_addr().unwrap();
    let server = raft_rocks_driver_grpc::Server::new(node.host().transport_handle(), None);
    let served = server
        .with_invitations(&invitations)
        .serve(listener, std::future::pending());

    let followed = async {
        tokio::select! {
            ended = served => panic!("{ended:?}"),
            invitation = invitations.next() => invitation,
        }
    };
    let added = add_member(node, None, newcomer(&address.to_string()), DEADLINE);
    let (added, _followed) = tokio::join!(added, followed);
    assert!(matches!(added, Err(AddError::Invite(_))), "{added:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn add_member_times_out_for_silent_node() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let node = &cluster.nodes[&1];
    let unreachable = newcomer(&common::free_address());
    let refused = add_member(node, None, unreachable, DEADLINE).await;
    assert!(
        matches!(
            refused,
            Err(AddError::Invite(ClientError::Unreachable { .. }))
        ),
        "{refused:?}"
    );

    // This one accepts the connection and stays silent.
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = newcomer(&silent.local_addr().unwrap().to_string());
    let timeout = Duration::from_millis(300);
    let refused = add_member(node, None, silent, timeout).await.unwrap_err();
    assert!(matches!(refused, AddError::NotJoined { .. }), "{refused}");
    until("the cluster accepts proposals", || async {
        node.propose("x").await.ok().map(drop)
    })
    .await;
}

/// Regression: the address alone counted as proof of the member: a lost learner was promoted, and
/// the quorum lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absent_member_is_not_added_again() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    cluster.join(2).await;
    let leader = cluster.nodes[&1].clone();
    let mut stored = leader.membership().node(2).unwrap().clone();
    stored.promote = false;
    until("a demotion", || async {
        leader.add_learner(stored.clone()).await.ok()
    })
    .await;

    cluster.crash(2).await;
    let added = add_member(
        &leader,
        None,
        newcomer(&stored.address),
        Duration::from_secs(1),
    )
    .await;
    assert!(
        matches!(added, Err(AddError::MemberAbsent(NodeId(2)))),
        "{added:?}"
    );
    assert_eq!(voters(&cluster).await, [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_added_once_each_refusal_is_corrected() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let leader = cluster.nodes[&1].clone();
    let address = common::free_address();
    let add = |id, timeout| {
        let mut learner = newcomer(&address);
        learner.id = id;
        learner.as_voter = false;
        add_member(&leader, None, learner, timeout)
    };
    cluster.move_to(2, &address);
    assert!(matches!(
        add(None, DEADLINE).await,
        Err(AddError::Invite(_))
    ));
    let waiting = cluster.wait_for_invitation(2).await;
    assert_eq!(add(None, DEADLINE).await.unwrap(), 2);
    cluster.invited(waiting).await;
    assert!(matches!(
        add(Some(NodeId(3)), DEADLINE).await,
        Err(AddError::OtherId {
            found: NodeId(2),
            ..
        })
    ));

    cluster.crash(2).await;
    assert!(matches!(
        add(None, Duration::ZERO).await,
        Err(AddError::MemberAbsent(NodeId(2)))
    ));
    cluster.reopen(2).await;
    for id in [None, Some(2)] {
        assert_eq!(
            until("a response", async || add(id.map(NodeId), DEADLINE)
                .await
                .ok())
            .await,
            2
        );
    }

    cluster.crash(2).await;
    until("the removal", async || leader.remove(2).await.ok()).await;
    cluster.move_to(3, &address);
    let waiting = cluster.wait_for_invitation(3).await;
    assert_eq!(add(None, DEADLINE).await.unwrap(), 3);
    cluster.invited(waiting).await;
}

/// Regression: the deadlines of the client and of `add_member` overflowed, and the calls panicked.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_is_added_with_the_longest_timeout() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let waiting = cluster.wait_for_invitation(2).await;
    let address = cluster.address(2);

    let client = ClusterClient::connect(&cluster.address(1), None).await;
    let mut client = client.unwrap().with_timeout(Duration::MAX);
    assert_eq!(client.add(&address, None, AS_LEARNER).await.unwrap(), 2);
    assert_eq!(cluster.invited(waiting).await, Some(2));

    let promoted = add_member(&cluster.nodes[&1], None, newcomer(&address), Duration::MAX).await;
    assert_eq!(promoted.unwrap(), 2);
}
