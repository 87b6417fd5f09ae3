//! The client: redirects, retries, certificates and receivers that are no nodes.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a failed test may panic"
)]

mod common;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use common::{Cluster, until};
use raft_rocks_driver::{Consistency, HostOptions, MemberChange, NodeId, NodeNumber, Session};
use raft_rocks_driver_grpc::certs::{Authority, CertsError, Pem};
use raft_rocks_driver_grpc::{
    ClientError, ClusterClient, ListenError, PROTOCOL, PROTOCOL_KEY, Party, Server, Tls, TlsError,
    proto,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_proposes_reads_and_changes_membership() {
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    cluster.join(2).await;
    let mut client = ClusterClient::connect(&cluster.address(2), None)
        .await
        .unwrap();

    let session = Session {
        client: 7,
        sequence: 1,
        since: 0,
    };
    let first = client.propose("x", Some(session)).await.unwrap();
    let again = client.propose("x", Some(session)).await.unwrap();
    assert_eq!(first.output, Some(b"1".to_vec()));
    assert_eq!(first.output, again.output);
    let read = client.read(Consistency::Linearizable).await.unwrap();
    assert!(read >= first.index);
    let status = client.status().await.unwrap();
    assert_eq!((status.id, status.members.len()), (2, 2));

    client.snapshot().await.unwrap();
    until("there is a snapshot", || async {
        let status = client.clone().status().await.unwrap();
        (status.snapshot_index >= first.index).then_some(())
    })
    .await;

    client.transfer_leader(2).await.unwrap();
    assert_eq!(cluster.nodes[&2].leader().leader, Some(NodeId(2)));
    let unknown = vec![MemberChange::Promote(NodeId(9))];
    let refused = client.change_membership(unknown).await.unwrap_err();
    assert!(matches!(refused, ClientError::Refused { .. }), "{refused}");

    client.leave().await.unwrap();
    until("it has left", || async {
        let status = cluster.nodes[&1].status().await.unwrap();
        (*status.raft.conf_state.get_voters() == [1]).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_follows_redirect_and_retries_without_leader() {
    let mut cluster = Cluster::without_tls();
    cluster.redirect = true;
    cluster.bootstrap().await;
    cluster.join(2).await;
    let follower = cluster.nodes.keys().copied().find(|id| *id != 1).unwrap();
    assert_eq!(cluster.leader().await, 1);
    let mut client = ClusterClient::connect(&cluster.address(follower), None)
        .await
        .unwrap();
    client.propose("x", None).await.unwrap();

    // Without a leader the client retries until its timeout; the error says that nothing changed.
    cluster.stop(1).await;
    until("it has lost the leader", || async {
        (cluster.nodes[&follower].leader().leader.is_none()).then_some(())
    })
    .await;
    let mut client = client.with_timeout(Duration::from_millis(300));
    let deadline = std::time::Instant::now() + common::DEADLINE;
    let refused = loop {
        match client.propose("x", None).await.unwrap_err() {
            // On a busy machine, the timeout can fall into the last attempt.
            ClientError::Timeout { .. } if std::time::Instant::now() < deadline => {}
            refused => break refused,
        }
    };
    assert!(refused.is_retryable(), "{refused}");

    // The leader returns while the client retries.
    let mut client = client.with_timeout(common::DEADLINE);
    let proposed = tokio::spawn(async move { client.propose("x", None).await });
    cluster.reopen(1).await;
    proposed.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_reports_certificate_of_other_authority() {
    let mut cluster = Cluster::with_tls();
    cluster.bootstrap().await;
    let address = cluster.address(1);
    let connect = async |tls| ClusterClient::connect(&address, tls).await.map(drop);
    connect(cluster.tls_of(&Party::Client)).await.unwrap();
    connect(cluster.tls_of(&Party::Node(NodeNumber(9))))
        .await
        .unwrap();

    let impostor = Authority::new("blue").unwrap();
    let pem = impostor.issue(&Party::Client).unwrap();
    let tls = |ca: &str| Tls::from_pem(ca, &pem.certificate, &pem.key).unwrap();
    // First the node refuses the client, then the client refuses the node.
    let blue = cluster
        .authority
        .as_ref()
        .unwrap()
        .pem()
        .certificate
        .clone();
    for ca in [&blue, &impostor.pem().certificate] {
        let refused = connect(Some(tls(ca))).await.unwrap_err();
        assert!(
            matches!(refused, ClientError::Certificate { .. }),
            "{refused}"
        );
    }
    let plain = connect(None).await.unwrap_err();
    assert!(matches!(plain, ClientError::NotANode { .. }), "{plain}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_reports_receiver_that_is_no_node() {
    let mut plain = Cluster::without_tls();
    plain.bootstrap().await;
    let authority = Authority::new("blue").unwrap();
    let pem = authority.issue(&Party::Client).unwrap();
    let tls = Tls::from_pem(&authority.pem().certificate, &pem.certificate, &pem.key).unwrap();
    let connect = async |address: &str, tls| ClusterClient::connect(address, tls).await.map(drop);

    let without_tls = connect(&plain.address(1), Some(tls)).await.unwrap_err();
    assert!(
        matches!(without_tls, ClientError::NotANode { .. }),
        "{without_tls}"
    );

    let unreachable = connect(&common::free_address(), None).await.unwrap_err();
    assert!(
        matches!(unreachable, ClientError::Unreachable { .. }),
        "{unreachable}"
    );

    for bad in ["here", "127.0.0.1:", "127.0.0.1:99999", "a b:1"] {
        let refused = connect(bad, None).await.unwrap_err();
        assert!(
            matches!(refused, ClientError::Address(_)),
            "{bad}: {refused}"
        );
    }

    // The receiver is a server of another protocol.
    let other = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = other.local_addr().unwrap().to_string();
    let answering = tokio::spawn(async move {
        loop {
            let (mut stream, _) = other.accept().await.unwrap();
            let mut preface = [0; 24];
            stream.read_exact(&mut preface).await.unwrap();
            let answer = b"-ERR unknown command 'PRI'\r\n";
            stream.write_all(answer).await.unwrap();
        }
    });
    let refused = connect(&address, None).await.unwrap_err();
    assert!(matches!(refused, ClientError::NotANode { .. }), "{refused}");
    answering.abort();
    connect(&plain.address(1), None).await.unwrap();
}

/// The receiver accepts the connection and stays silent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_to_silent_receiver_times_out() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let connecting = ClusterClient::connect(&address, None);
    let ended = tokio::time::timeout(common::DEADLINE, connecting)
        .await
        .unwrap();
    let ended = ended.map(drop).unwrap_err();
    assert!(
        matches!(
            ended,
            ClientError::Timeout { .. } | ClientError::NotANode { .. }
        ),
        "{ended}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_connects_once_its_node_runs_and_its_certificate_names_the_cluster() {
    let mut cluster = Cluster::with_tls();
    cluster.bootstrap().await;
    let address = cluster.address(1);
    let own = cluster.tls_of(&Party::Client);
    let connect = async |tls| ClusterClient::connect(&address, tls).await.map(drop);

    let authority = cluster.authority.as_ref().unwrap().pem().clone();
    let red = Authority::from_pem("red", authority.clone()).unwrap();
    let red = red.issue(&Party::Client).unwrap();
    let red = Tls::from_pem(&authority.certificate, &red.certificate, &red.key);
    let refused = connect(Some(red.unwrap())).await;
    assert!(
        matches!(refused, Err(ClientError::Certificate { .. })),
        "{refused:?}"
    );

    cluster.stop(1).await;
    let refused = connect(own.clone()).await;
    assert!(
        matches!(refused, Err(ClientError::Unreachable { .. })),
        "{refused:?}"
    );

    cluster.reopen(1).await;
    connect(own).await.unwrap();
}

#[tokio::test]
async fn host_listens_once_its_certificates_and_address_are_corrected() {
    assert!(matches!(
        Authority::new("Blue"),
        Err(CertsError::Cluster(_))
    ));
    let authority = Authority::new("blue").unwrap();
    let issue = |party| authority.issue(&party).unwrap();
    let load = |own: Pem| Tls::from_pem(&authority.pem().certificate, &own.certificate, &own.key);
    let unnamed = authority.issue_to_host(vec!["localhost".to_owned()]);
    assert!(matches!(load(unnamed.unwrap()), Err(TlsError::Name(_))));
    let mixed = Pem {
        key: issue(Party::Node(NodeNumber(1))).key,
        ..issue(Party::Node(NodeNumber(1)))
    };
    assert!(matches!(load(mixed), Err(TlsError::Mismatch(_))));

    let tls = |party| load(issue(party)).unwrap();
    let own = tls(Party::Node(NodeNumber(1)));
    assert!(matches!(
        own.renew(&tls(Party::Node(NodeNumber(2)))),
        Err(TlsError::OtherParty)
    ));
    let foreign = Authority::new("blue")
        .unwrap()
        .issue(&Party::Node(NodeNumber(1)));
    let foreign = load(foreign.unwrap()).unwrap();
    assert!(matches!(own.renew(&foreign), Err(TlsError::Untrusted(_))));
    assert!(own.renew(&tls(Party::Node(NodeNumber(1)))).unwrap());

    let listen =
        |address: &str, tls| raft_rocks_driver_grpc::listen(HostOptions::new(address), Some(tls));
    let address = common::free_address();
    let refused = listen(&address, tls(Party::Client)).await.err();
    assert!(
        matches!(refused, Some(ListenError::Tls(TlsError::NotOfNode))),
        "{refused:?}"
    );
    let _first = listen(&address, own.clone()).await.unwrap();
    let refused = listen(&address, own.clone()).await.err();
    assert!(
        matches!(refused, Some(ListenError::Bind { .. })),
        "{refused:?}"
    );
    let _second = listen(&common::free_address(), own).await.unwrap();
}

/// Regression: the `Cluster` service took its settings in `with_cluster`, and ignored later ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn server_uses_settings_that_follow_with_cluster() {
    static SCRUBBED: AtomicBool = AtomicBool::new(false);
    static SUPPLIED: AtomicBool = AtomicBool::new(false);
    let mut cluster = Cluster::without_tls();
    cluster.bootstrap().await;
    let node = cluster.nodes.values().next().unwrap().clone();
    let server = Server::new(node.host().transport_handle(), None)
        .with_cluster(Arc::new(OnceLock::from(node.clone())))
        .with_corruption(|| true)
        .with_scrub(|| SCRUBBED.store(true, Ordering::SeqCst))
        .with_entries(|| {
            SUPPLIED.store(true, Ordering::SeqCst);
            None
        });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(server.serve(listener, std::future::pending()));

    let mut client = ClusterClient::connect(&address, None).await.unwrap();
    assert!(client.status().await.unwrap().corrupt);
    client.scrub().await.unwrap();
    assert!(SCRUBBED.load(Ordering::SeqCst));

    let endpoint = tonic::transport::Endpoint::new(format!("http://{address}")).unwrap();
    let mut calls = proto::cluster_client::ClusterClient::new(endpoint.connect().await.unwrap());
    let mut request = tonic::Request::new(proto::EntriesRequest::default());
    request
        .metadata_mut()
        .insert(PROTOCOL_KEY, PROTOCOL.parse().unwrap());
    calls.entries(request).await.unwrap_err();
    assert!(SUPPLIED.load(Ordering::SeqCst));
    node.halt().await;
}
