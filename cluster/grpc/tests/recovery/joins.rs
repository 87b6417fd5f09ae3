//! Joins of hosts with certificates, and the requests of hosts that are no members.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks_cluster_testkit::free_address;
use raft_rocks_driver::recovery::{RecoveryError, Store};
use raft_rocks_driver::{
    Consistency, Host, HostOptions, JoinFilter, JoinOptions, MemberChange, MembershipError, Node,
    NodeId, NodeInfo, NodeNumber, NodeOptions, Origin, Packet, RequestError, SendError, StartError,
    Transport,
};
use raft_rocks_driver_grpc::certs::Authority;
use raft_rocks_driver_grpc::{Party, Tls, listen};
use raft_rocks_testkit::{scratch, until};

use crate::groups::REPLACED;
use crate::hosts::Journal;
use crate::starts::{join, start, with_store};

fn host_options(address: String) -> HostOptions {
    let mut options = HostOptions::new(address);
    options.tick = Duration::from_millis(20);
    options
}

/// Calls `run` with the address of host 1, and the stores of the hosts with the certificates 1 and
/// 7.
async fn with_two_hosts(run: impl AsyncFn(&str, &Store, &Store)) {
    let authority = Authority::new("blue").unwrap();
    let host = async |number| {
        let own = authority.issue(&Party::Node(number)).unwrap();
        let tls = Tls::from_pem(&authority.pem().certificate, &own.certificate, &own.key);
        let options = host_options(free_address().unwrap().to_string());
        listen(options, Some(tls.unwrap())).await.unwrap()
    };
    let (first, _first_port) = host(NodeNumber(1)).await;
    let (second, _second_port) = host(NodeNumber(7)).await;
    let dirs = [scratch().unwrap(), scratch().unwrap()];
    with_store(&first, dirs[0].path(), async |initial_member| {
        let run = async |store: &Store| run(&first.options().address, initial_member, store).await;
        with_store(&second, dirs[1].path(), run).await;
    })
    .await;
}

fn join_as(seed: &str, id: Option<u64>, replaces: Option<u64>) -> Origin {
    let mut options = JoinOptions::default();
    options.id = id.map(NodeId);
    options.replaces = replaces.map(NodeId);
    Origin::Join(vec![seed.to_owned()], options)
}

async fn refusal(store: &Store, group: u64, origin: Origin) -> StartError {
    match start(store, group, origin).await.map(|node| node.id()) {
        Err(RecoveryError::Start(error)) => error,
        other => panic!("{other:?}"),
    }
}

async fn commands(node: &Node<Journal>) -> Vec<u8> {
    let read = || node.query(Consistency::Linearizable, |journal| journal.0.clone());
    until("a read", async || read().await.ok()).await
}

async fn leave(initial_member: &Node<Journal>, store: &Store, node: Node<Journal>) {
    until("the leave", async || node.leave().await.ok()).await;
    until("its commit", async || {
        initial_member.membership().has_left(7).then_some(())
    })
    .await;
    store.destroy(node.group_id(), |_| Ok(())).await.unwrap();
}

/// Regression: the certificate allowed only the id that the group had retired.
#[tokio::test(flavor = "multi_thread")]
async fn host_with_a_certificate_joins_again_under_a_new_id() {
    with_two_hosts(async |seed, first, store| {
        let initial_member = start(first, 1, Origin::Bootstrap(NodeId(1))).await.unwrap();
        until("a write", async || initial_member.propose([5]).await.ok()).await;
        // Each pair is the `id` and the `replaces` of a join.
        let forms = [
            (Some(7), None),
            (Some(7), None),
            (None, None),
            (Some(7), Some(7)),
            (Some(REPLACED + 7), None),
        ];

        for (generation, (id, replaces)) in (0..).zip(forms) {
            let node = start(store, 1, join_as(seed, id, replaces)).await.unwrap();
            assert_eq!(
                (node.id(), commands(&node).await),
                (NodeId(generation * REPLACED + 7), vec![5])
            );
            leave(&initial_member, store, node).await;

            // A recovery must not undo the removal.
            let refused = refusal(store, 1, join_as(seed, None, Some(7))).await;
            let retired = MembershipError::RetiredId(NodeId(7)).into();
            assert!(
                matches!(&refused, StartError::Join(e) if *e == retired),
                "{refused}"
            );
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_that_has_joined_again_replaces_its_lost_replica() {
    with_two_hosts(async |seed, first, store| {
        let initial_member = start(first, 1, Origin::Bootstrap(NodeId(1))).await.unwrap();
        let mut options = JoinOptions::default();
        options.promote = false;
        let learner = Origin::Join(vec![seed.to_owned()], options);
        leave(
            &initial_member,
            store,
            start(store, 1, learner.clone()).await.unwrap(),
        )
        .await;
        start(store, 1, learner).await.unwrap();

        for (generation, (id, replaces)) in
            (2..).zip([(None, Some(7)), (None, None), (Some(7), Some(7))])
        {
            store.destroy(1, |_| Ok(())).await.unwrap();
            let node = start(store, 1, join_as(seed, id, replaces)).await.unwrap();
            assert_eq!(node.id(), generation * REPLACED + 7);
        }
    })
    .await;
}

/// Regression: the initial member could never send a packet, and the join blamed its seeds after
/// the timeout.
#[tokio::test(flavor = "multi_thread")]
async fn id_without_the_number_of_the_certificate_is_refused() {
    with_two_hosts(async |seed, _, store| {
        for origin in [
            Origin::Bootstrap(NodeId(1)),
            join_as(seed, Some(2), None),
            join_as(seed, None, Some(2)),
        ] {
            let refused = refusal(store, 1, origin).await;
            assert!(
                matches!(refused, StartError::InvalidOption { name: "id", .. }),
                "{refused}"
            );
        }
        start(store, 1, Origin::Bootstrap(NodeId(7))).await.unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn application_refuses_the_join_of_a_removed_host() {
    with_two_hosts(async |seed, first, store| {
        let allowed = Arc::new(Mutex::new(vec![7]));
        let mut options = NodeOptions::default();
        let shared = Arc::clone(&allowed);
        options.join_filter = Some(JoinFilter::new(move |node, _| {
            let is_allowed = shared.lock().contains(&node.id.number().0);
            is_allowed
                .then_some(())
                .ok_or_else(|| "retired host".to_owned())
        }));

        let create = |group| {
            first.start(
                group,
                Journal(Vec::new()),
                options.clone(),
                Origin::Bootstrap(NodeId(1)),
            )
        };
        let initial_members = [create(1).await.unwrap(), create(2).await.unwrap()];

        let origin = || join_as(seed, Some(7), None);
        leave(
            &initial_members[0],
            store,
            start(store, 1, origin()).await.unwrap(),
        )
        .await;

        allowed.lock().clear();
        for initial_member in initial_members.iter().rev() {
            let refused = refusal(store, initial_member.group_id().0, origin()).await;
            let expected = RequestError::Rejected("retired host".to_owned());
            assert!(
                matches!(&refused, StartError::Join(e) if *e == expected),
                "{refused}"
            );
            assert_eq!(initial_member.membership().nodes.len(), 1);
        }

        allowed.lock().push(7);
        assert_eq!(start(store, 2, join(seed)).await.unwrap().id(), 7);
    })
    .await;
}

/// Keeps the packets that a host sends.
#[derive(Default)]
struct Sent(Mutex<Vec<Packet>>);

impl Transport for Sent {
    fn send(&self, _address: &str, packet: Packet) -> Result<(), SendError> {
        self.0.lock().push(packet);
        Ok(())
    }
}

/// Node 7 is no member. With either request, it would circumvent a join filter.
#[tokio::test(flavor = "multi_thread")]
async fn stranger_neither_gets_entries_nor_adds_itself() {
    // These are the version of the protocol and the numbers of variants on the wire.
    const VERSION: u8 = 36;
    const REQUEST_BODY: u8 = 1;
    const RECOVERY_BODY: u8 = 8;
    const CHANGE_REQUEST: u8 = 1;

    let sent = Arc::new(Sent::default());
    let dir = scratch().unwrap();
    let host = Host::new(sent.clone(), host_options("one".to_owned())).unwrap();
    with_store(&host, dir.path(), async |store| {
        let node = start(store, 1, Origin::Bootstrap(NodeId(1))).await.unwrap();
        let index = until("a write", async || node.propose("secret").await.ok())
            .await
            .index as u8;

        // `body` is as on the wire, with the number of its variant first.
        let ask = async |from: u64, body: Vec<u8>| {
            let report = (0, 0, 0, false, false);
            let header = (
                VERSION,
                1_u64,
                node.cluster_id(),
                from,
                "",
                "seven",
                0,
                1_u64,
                "",
                report,
            );
            let bytes = [postcard::to_allocvec(&header).unwrap(), body].concat();
            host.transport_handle()
                .receive(Packet::decode(&bytes).unwrap())
                .unwrap();
            until("a response", async || sent.0.lock().pop())
                .await
                .encode()
                .unwrap()
        };

        let gets_entries = async |from: u8| {
            // This is the protobuf encoding of a request for the entry at `index`.
            let range = [0x18, index, 0x20, index + 1, 0x28, index];
            let request = [
                &[0x08, from, 0x22, 26, 0x08, 1, 0x12, 16][..],
                &node.cluster_id(),
                &range,
            ]
            .concat();
            let response = ask(
                from.into(),
                postcard::to_allocvec(&(RECOVERY_BODY, request)).unwrap(),
            )
            .await;
            response.windows(6).any(|part| part == b"secret")
        };
        let supplied = [gets_entries(1).await, gets_entries(7).await];

        let own = NodeInfo::new(7, "seven");
        let key = (1_u64, 1_u64);
        let body = (
            REQUEST_BODY,
            key,
            CHANGE_REQUEST,
            vec![MemberChange::Learner(own)],
            None::<()>,
        );
        ask(7, postcard::to_allocvec(&body).unwrap()).await;

        commands(&node).await;
        assert_eq!(
            (supplied, node.membership().nodes.len()),
            ([true, false], 1)
        );
    })
    .await;
}
