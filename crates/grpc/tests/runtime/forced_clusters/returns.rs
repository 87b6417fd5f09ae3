//! Members of a former cluster that return after a forced start.

use std::fs;

use raft_rocks_grpc::internal::peer::peer_client::PeerClient;
use raft_rocks_grpc::internal::peer::{Contact, Header, ProbeRequest, ProbeResponse};
use raft_rocks_grpc::{Error, ErrorKind, NewMember, Node};
use raft_rocks_testkit::{copy_dir, until, until_blocking};

use super::{force, forcing, id_of, restore};
use crate::cluster::{Cluster, TICK, prepared};
use crate::machine::{Counter, count};
use crate::operator::{
    SHORT_TIMEOUT, assert_never, end_of, has, join_as_learner, kill_all, start_elsewhere,
    stored_table, wait_for_removal, wait_until_ready, write,
};
use crate::steady::{assert_fails, begin, steady};

/// Forms a cluster with the command "x", and kills all its nodes. Returns its id.
async fn lose(cluster: Cluster) -> (Cluster, String) {
    let mut cluster = cluster.formed().await;
    let former = id_of(cluster.node(1));
    write(cluster.node(1), "x").await;
    for node in cluster.nodes().values() {
        assert!(has(node, "x").await);
    }

    kill_all(&mut cluster).await;
    (cluster, former)
}

/// Lets an empty node join the cluster of `seed`.
async fn join(cluster: &mut Cluster, number: u64, seed: u64) -> Node<Counter> {
    let options = cluster.options(number).seeds([cluster.address(seed)]);
    let node = cluster.start_with(number, options).await;
    wait_until_ready(&node).await;
    node
}

async fn assert_stops(cluster: &mut Cluster, number: u64, successor: &str) -> Error {
    let reason = format!("the forced cluster {successor} has replaced");
    assert_fails(end_of(cluster, number).await, ErrorKind::Replaced, &reason)
}

/// Starts former members, and checks that each stops.
async fn assert_return_stops(cluster: &mut Cluster, numbers: &[u64], successor: &str) {
    for number in numbers {
        cluster.start(*number).await;
    }
    for number in numbers {
        assert_stops(cluster, *number, successor).await;
    }
}

/// Checks that a node outlasts many rounds of probes, and then takes a command.
async fn assert_continues(node: &Node<Counter>) {
    assert_never(node, 30 * TICK, |_| false).await;
    write(node, "y").await;
}

async fn wait_until_yielding(node: &Node<Counter>, rival: &str) {
    let impatient = node.with_timeout(SHORT_TIMEOUT);
    until("a refused command", async || {
        let error = impatient.propose("y").await.err()?;
        error.to_string().contains(rival).then_some(())
    })
    .await;
}

/// Probes node `number` as a member of `former` does that knows no lineage.
async fn probe_as_member(cluster: &Cluster, number: u64, former: &str) -> ProbeResponse {
    let sender = Contact {
        id: 2,
        number: 2,
        address: cluster.address(2),
        address_version: 0,
    };
    let request = ProbeRequest {
        header: Some(Header {
            cluster: former.to_owned(),
            sender: Some(sender),
            receiver: 1,
            ..Header::default()
        }),
        ..ProbeRequest::default()
    };

    let url = format!("http://{}", cluster.address(number));
    let mut client = PeerClient::connect(url).await.unwrap();
    client.probe(request).await.unwrap().into_inner()
}

/// Regression: both clusters acknowledged commands.
#[tokio::test]
async fn former_majority_stops_unchanged_once_the_forced_cluster_has_grown() {
    let (mut cluster, former) = lose(prepared(3)).await;
    let survivor = force(&mut cluster, 1, &former).await;
    join(&mut cluster, 4, 1).await;

    cluster.start(2).await;
    cluster.start(3).await;
    for number in [2, 3] {
        let text = assert_stops(&mut cluster, number, &id_of(&survivor)).await;
        assert!(text.to_string().contains(&cluster.address(1)), "{text}");
    }
    write(&survivor, "y").await;

    // The operator follows the second remedy of the error, and later the first.
    kill_all(&mut cluster).await;
    cluster.start(2).await;
    let returned = cluster.start(3).await;
    wait_until_ready(&returned).await;
    assert_eq!(id_of(&returned), former);
    assert_eq!(count(&returned, "y").await, 0);
    assert!(has(&returned, "x").await);

    kill_all(&mut cluster).await;
    fs::rename(cluster.dir(3), cluster.dir(9)).unwrap();
    cluster.start(1).await;
    cluster.start(4).await;
    assert!(has(&cluster.start(3).await, "y").await);
}

/// The former members have a leader by then, and so no other reason to probe.
#[tokio::test]
async fn survivor_yields_until_its_option_is_removed_and_then_stops_the_former_majority() {
    let (mut cluster, former) = lose(prepared(3)).await;
    let survivor = force(&mut cluster, 1, &former).await;
    cluster.start(2).await;
    cluster.start(3).await;
    wait_until_yielding(&survivor, &former).await;
    assert_continues(cluster.node(2)).await;
    drop(survivor);

    let survivor = cluster.restart(1).await;
    for number in [2, 3] {
        assert_stops(&mut cluster, number, &id_of(&survivor)).await;
    }
    wait_until_ready(&survivor).await;
    write(&survivor, "y").await;
}

/// The former members have known the survivor as one of theirs since their start.
#[tokio::test]
async fn former_majority_that_was_only_cut_off_stops() {
    let mut cluster = prepared(3).formed().await;
    let former = id_of(cluster.node(1));
    assert_continues(cluster.node(2)).await;
    cluster.kill(1).await;
    write(cluster.node(2), "x").await;

    cluster.isolate(1);
    force(&mut cluster, 1, &former).await;
    let forced = id_of(&cluster.restart(1).await);

    cluster.heal();
    for number in [2, 3] {
        assert_stops(&mut cluster, number, &forced).await;
    }
}

#[tokio::test]
async fn survivor_without_seeds_yields_to_the_members_that_call_it_also_after_a_restart() {
    let (mut cluster, former) = lose(prepared(3)).await;
    let options = forcing(&cluster, 1, &former, 1);
    cluster.start_with(1, options.clone().seeds([""; 0])).await;
    cluster.start(2).await;
    cluster.start(3).await;
    wait_until_yielding(cluster.node(1), &former).await;

    // With seeds, not even the first command after a restart is accepted.
    cluster.kill(1).await;
    let survivor = cluster.start_with(1, options).await;
    let first = survivor.with_timeout(SHORT_TIMEOUT).propose("y").await;
    assert_eq!(first.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test]
async fn decision_stands_after_the_forced_cluster_has_shrunk_again() {
    let (mut cluster, former) = lose(steady(3)).await;
    let survivor = force(&mut cluster, 1, &former).await;
    join(&mut cluster, 4, 1).await.leave().await.unwrap();
    until("a table of one", async || {
        (stored_table(&survivor).replicas.len() == 1).then_some(())
    })
    .await;

    assert_return_stops(&mut cluster, &[2, 3], &id_of(&survivor)).await;
    write(&survivor, "y").await;
}

/// The survivor is down, and the later member has another certificate than the former members
/// expect at its address. Its restart leaves it nobody to learn from.
#[tokio::test]
async fn later_member_at_a_former_address_stops_the_former_members() {
    let (mut cluster, former) = lose(prepared(3).with_tls()).await;
    cluster.set_address(4, cluster.address(3));
    let forced = id_of(&force(&mut cluster, 1, &former).await);
    assert_continues(&join(&mut cluster, 4, 1).await).await;

    kill_all(&mut cluster).await;
    cluster.start(4).await;
    assert_return_stops(&mut cluster, &[2], &forced).await;
}

/// An earlier release stores no lineage, so its member has none at the upgrade.
#[tokio::test]
async fn member_without_a_lineage_learns_it_from_the_others() {
    let (mut cluster, former) = lose(prepared(1)).await;
    let forced = id_of(&force(&mut cluster, 1, &former).await);
    let member = join(&mut cluster, 4, 1).await;

    let name = format!("grpc/{forced}/lineage");
    let storage = member.store().unwrap().group(0).unwrap();
    until("the record", async || storage.metadata(&name).unwrap()).await;
    storage.batch().delete_metadata(name).write().unwrap();
    drop((storage, member));

    cluster.restart(4).await;
    let answer = until("the lineage", async || {
        let answer = probe_as_member(&cluster, 4, &former).await;
        (answer.successor == forced).then_some(answer)
    })
    .await;

    // These fields stop a member of an earlier release, which ignores the successor.
    assert_eq!((answer.cluster, answer.is_replaced), (former, true));
}

#[tokio::test]
async fn cluster_that_is_forced_twice_stops_the_members_of_both_former_ones() {
    let (mut cluster, first) = lose(prepared(3)).await;
    let second = id_of(&force(&mut cluster, 1, &first).await);
    join(&mut cluster, 4, 1).await;
    kill_all(&mut cluster).await;

    let third = id_of(&force(&mut cluster, 1, &second).await);
    cluster.restart(1).await;
    assert_return_stops(&mut cluster, &[2, 3, 4], &third).await;
    write(cluster.node(1), "y").await;
}

/// The backup names neither of the two restored clusters.
#[tokio::test]
async fn second_restore_of_a_backup_stops_the_original_and_the_first_restore() {
    let mut cluster = prepared(3).formed().await;
    let original = id_of(cluster.node(1));
    cluster.node(2).backup(cluster.dir(9)).await.unwrap();

    for joiner in [4, 5] {
        kill_all(&mut cluster).await;
        cluster.wipe(1).await;
        restore(&cluster, 1);
        force(&mut cluster, 1, &original).await;
        assert_continues(&join(&mut cluster, joiner, 1).await).await;
    }

    let last = id_of(cluster.node(1));
    assert_return_stops(&mut cluster, &[2, 3, 4], &last).await;
    write(cluster.node(5), "y").await;
}

#[tokio::test]
async fn only_the_earlier_of_two_lone_survivors_yields() {
    let (mut cluster, former) = lose(prepared(2)).await;
    force(&mut cluster, 1, &former).await;
    cluster.kill(1).await;
    let later = force(&mut cluster, 2, &former).await;

    let options = forcing(&cluster, 1, &former, 1);
    let earlier = cluster.start_with(1, options).await;
    wait_until_yielding(&earlier, &id_of(&later)).await;
    assert_continues(&later).await;
}

#[tokio::test]
async fn returning_sole_voter_acknowledges_no_command() {
    let mut cluster = steady(1).formed().await;
    let former = id_of(cluster.node(1));
    join_as_learner(&mut cluster, 2).await;
    kill_all(&mut cluster).await;
    force(&mut cluster, 2, &former).await;
    let forced = id_of(&cluster.restart(2).await);

    // The probes run on the thread of this test, so they cannot overtake the node's own thread.
    let voter = cluster.start(1).await;
    let command = begin(voter.propose("y"));
    tokio::task::yield_now().await;
    until_blocking("the lead", || voter.status().leading_term);

    command.await.unwrap_err();
    assert_stops(&mut cluster, 1, &forced).await;
}

/// The copy is even a seed of the originals, which ask their seeds after a restart.
#[tokio::test]
async fn copy_elsewhere_stops_no_original() {
    let (mut production, former) = lose(prepared(2)).await;
    let mut staging = prepared(2);
    copy_dir(&production.dir(2), &staging.dir(2)).unwrap();
    force(&mut staging, 2, &former).await;
    join(&mut staging, 1, 2).await;

    production.set_seeds(staging.seeds());
    production.start(1).await;
    production.start(2).await;
    assert_continues(production.node(1)).await;
    assert_continues(staging.node(1)).await;
}

/// Node 3 has missed the removal, and cannot learn of it from any member.
#[tokio::test]
async fn cluster_of_a_removed_member_stops_no_member_that_still_calls_it() {
    let mut cluster = prepared(4).formed().await;
    let former = id_of(cluster.node(1));
    cluster.kill(3).await;
    write(cluster.node(1), "x").await;
    cluster.node(2).leave().await.unwrap();
    wait_for_removal(&mut cluster, 2).await;
    kill_all(&mut cluster).await;

    let alone = force(&mut cluster, 2, &former).await;
    cluster
        .start_with(5, cluster.options(5).seeds([""; 0]))
        .await;
    alone
        .add(NewMember::voter(cluster.address(5)))
        .await
        .unwrap();

    assert_never(&cluster.start(3).await, 30 * TICK, |_| false).await;
    cluster.start(1).await;
    assert_continues(cluster.node(3)).await;
}

/// The removed node has not learned of its removal, and neither has node 3. Node 1 has no majority,
/// so it only answers the probes of node 3.
#[tokio::test]
async fn member_with_an_outdated_table_believes_the_other_members() {
    let mut cluster = steady(3).formed().await;
    let former = id_of(cluster.node(1));
    join_as_learner(&mut cluster, 4).await;
    assert_eq!(count(cluster.node(3), "x").await, 0);
    cluster.kill(3).await;
    cluster.kill(4).await;
    cluster.node(1).remove(4).await.unwrap();
    until("a pruned table", async || {
        (stored_table(cluster.node(1)).replicas.len() == 3).then_some(())
    })
    .await;
    kill_all(&mut cluster).await;

    force(&mut cluster, 4, &former).await;
    cluster.restart(4).await;
    cluster.start(1).await;
    assert_never(&cluster.start(3).await, 30 * TICK, |_| false).await;
}

/// The moved node forms a cluster without an operator's decision. It may be a copy.
#[tokio::test]
async fn sole_member_that_moves_keeps_its_lineage_but_does_not_replace_its_cluster() {
    let (mut cluster, first) = lose(prepared(1)).await;
    let second = id_of(&force(&mut cluster, 1, &first).await);
    cluster.kill(1).await;
    let third = id_of(&start_elsewhere(&mut cluster, 1).await);

    assert_eq!(probe_as_member(&cluster, 1, &first).await.successor, third);
    assert_eq!(probe_as_member(&cluster, 1, &second).await.successor, "");
}
