//! Directories that cannot restart, and forced clusters.

mod returns;

use std::fs;

use raft_rocks::{RaftMachineStorage, RaftStore};
use raft_rocks_grpc::certs::Authority;
use raft_rocks_grpc::{Error, ErrorKind, NewMember, Node, Options, Party, Phase, Result};
use raft_rocks_node::{DurableNode, NodeConfig, stored_node};
use raft_rocks_testkit::{small_files, until, until_blocking};

use crate::certificates::issue_for_hours;
use crate::cluster::{Cluster, customize, prepared, wait_for};
use crate::logging::warning;
use crate::machine::{COUNTS, Counter, count};
use crate::operator::{
    REMEDY, SHORT_TIMEOUT, attempt_start, bare_options, end_of, has, join_as_learner, kill_all,
    wait_for_removal, wait_until_ready, write,
};
use crate::steady::{assert_fails, steady};

/// Returns the options that let the node `survivor` replace the cluster `former`.
fn forcing(cluster: &Cluster, number: u64, former: &str, survivor: u64) -> Options {
    let value = format!("{former}/{survivor}");
    cluster.options(number).force_new_cluster(value)
}

async fn force(cluster: &mut Cluster, number: u64, former: &str) -> Node<Counter> {
    let options = forcing(cluster, number, former, number);
    let node = cluster.start_with(number, options).await;
    assert_eq!(node.status().voters(), [number]);
    assert_ne!(id_of(&node), former);
    node
}

async fn attempt(cluster: &Cluster, number: u64, options: Options) -> Result<Node<Counter>> {
    Node::start(cluster.dir(number), Counter, options).await
}

fn id_of(node: &Node<Counter>) -> String {
    node.status().cluster.unwrap()
}

fn last_index(node: &Node<Counter>) -> u64 {
    node.status().raft.unwrap().last_index
}

/// Backs up node 1 of a cluster of `size` after the command "x", and deletes all directories.
/// Returns the id of that cluster.
async fn lose_all_but_a_backup(size: u64) -> (Cluster, String) {
    let mut cluster = steady(size).formed().await;
    let node = cluster.node(1);
    let former = id_of(node);
    write(node, "x").await;
    node.backup(cluster.dir(9)).await.unwrap();

    for number in 1..=size {
        cluster.wipe(number).await;
    }
    (cluster, former)
}

fn restore(cluster: &Cluster, number: u64) {
    RaftStore::restore(cluster.dir(9), cluster.dir(number)).unwrap();
}

fn open_storage(cluster: &Cluster) -> RaftMachineStorage {
    let mut options = small_files();
    options.column_families.push(COUNTS.into());
    RaftMachineStorage::open_or_create(cluster.dir(1), options).unwrap()
}

fn apply_and_close(mut node: DurableNode<Counter>, command: &str) {
    until_blocking("the lead", || {
        node.handle_readies(drop).unwrap();
        node.leading_term()
    });
    node.propose(command.as_bytes().to_vec()).unwrap();
    until_blocking("the outcome", || node.handle_readies(drop).unwrap().pop());

    let store = node.storage().store().clone();
    drop(node);
    store.close().unwrap();
}

#[tokio::test]
async fn forced_cluster_admits_former_members_only_empty_and_not_if_removed() {
    let mut cluster = steady(4).formed().await;
    let former = id_of(cluster.node(1));
    cluster.wipe(4).await;
    cluster.node(2).remove(4).await.unwrap();
    write(cluster.node(1), "x").await;
    assert!(has(cluster.node(2), "x").await);
    kill_all(&mut cluster).await;

    customize(&mut cluster, |options| options);
    force(&mut cluster, 2, &former).await;
    cluster.start(3).await;
    warning(&cluster.address(2), "belongs to another cluster").await;

    cluster.wipe(3).await;
    assert!(has(&cluster.start(3).await, "x").await);
    cluster.start(4).await;
    warning(&cluster.address(4), "was removed").await;

    cluster.kill(2).await;
    cluster.start(2).await;
    cluster.wait_for_voters(&[2, 3]).await;
}

#[tokio::test]
async fn replacement_of_a_sole_voter_is_told_to_force_a_cluster_on_the_learner() {
    let mut cluster = prepared(1).formed().await;
    let former = id_of(cluster.node(1));
    write(cluster.node(1), "x").await;
    assert!(has(&join_as_learner(&mut cluster, 2).await, "x").await);
    cluster.wipe(1).await;
    wait_for(cluster.node(2), |status| status.leader.is_none()).await;

    cluster.set_seeds([1, 2].map(|number| cluster.address(number)));
    let node = cluster.start(1).await;
    let advice = format!("force_new_cluster {former}/");
    warning(&cluster.address(1), &advice).await;
    assert_eq!(node.status().phase, Phase::Empty);

    cluster.kill(2).await;
    force(&mut cluster, 2, &former).await;
    assert!(has(&node, "x").await);
}

/// Regression: each node with the forgotten flag formed a writable cluster at its next restart.
#[tokio::test]
async fn all_nodes_can_get_and_keep_the_option() {
    let mut cluster = prepared(3).with_tls().formed().await;
    let former = id_of(cluster.node(1));
    write(cluster.node(2), "x").await;
    assert!(has(cluster.node(2), "x").await);
    kill_all(&mut cluster).await;

    let refused = attempt(&cluster, 1, forcing(&cluster, 1, &former, 2)).await;
    assert_fails(refused, ErrorKind::InvalidInput, "by that of node 2");
    let forced = id_of(&force(&mut cluster, 2, &former).await);

    for number in [1, 3] {
        fs::remove_dir_all(cluster.dir(number)).unwrap();
        let options = forcing(&cluster, number, &former, 2);
        wait_until_ready(&cluster.start_with(number, options).await).await;
    }

    // A restart of each node, and the loss of the survivor's volume.
    for (number, is_wiped) in [(1, false), (2, false), (3, false), (2, true)] {
        cluster.kill(number).await;
        if is_wiped {
            fs::remove_dir_all(cluster.dir(number)).unwrap();
        }

        let options = forcing(&cluster, number, &former, 2);
        let node = cluster.start_with(number, options).await;
        wait_until_ready(&node).await;
        assert_eq!(id_of(&node), forced);
        assert!(has(&node, "x").await);
    }
}

/// Regression: the survivor refused only while a seed knew a leader, so a supervisor's next attempt
/// succeeded during the restart of another member. The second round has no seeds to ask.
#[tokio::test]
async fn survivor_refuses_while_another_member_runs() {
    let mut cluster = prepared(3).formed().await;
    let former = id_of(cluster.node(1));
    kill_all(&mut cluster).await;
    cluster.start(2).await;

    let options = forcing(&cluster, 1, &former, 1);
    for options in [options.clone(), options.seeds([""; 0])] {
        let refused = attempt(&cluster, 1, options).await;
        assert_fails(refused, ErrorKind::AlreadyExists, &cluster.address(2));
    }

    let node = cluster.start(1).await;
    wait_until_ready(&node).await;
    assert_eq!(id_of(&node), former);
}

/// Regression: the node joined, and forced a second cluster after a power cut of all nodes.
#[tokio::test]
async fn empty_node_with_the_option_stays_out_of_the_former_cluster() {
    let mut cluster = steady(3).formed().await;
    let former = id_of(cluster.node(1));
    cluster.wipe(3).await;

    let options = forcing(&cluster, 3, &former, 3);
    let node = cluster.start_with(3, options).await;
    warning(&cluster.address(3), "remove the option").await;

    let invited = NewMember::voter(cluster.address(3));
    let added = cluster.node(1).add(invited).await;
    assert_fails(added, ErrorKind::InvalidInput, "remove the option");
    assert_eq!(node.status().phase, Phase::Empty);
}

/// Regression: the survivor took each failed probe for a lost node, and forced a second cluster.
#[tokio::test]
async fn survivor_refuses_if_it_cannot_ask_its_seeds() {
    let mut cluster = steady(2).with_tls().formed().await;
    let former = id_of(cluster.node(1));
    cluster.kill(2).await;
    let options = forcing(&cluster, 2, &former, 2);

    let foreign = Authority::new("blue").unwrap().issue_tls(Party::Node(2));
    let refused = attempt(&cluster, 2, options.tls(foreign.unwrap())).await;
    assert_fails(refused, ErrorKind::Unavailable, "correct the certificates");

    // With an expired certificate, the node could see a closed connection as well.
    cluster.kill(1).await;
    let expired = issue_for_hours(cluster.authority().unwrap(), 1..2);
    let refused = attempt(&cluster, 1, forcing(&cluster, 1, &former, 1).tls(expired)).await;
    assert_fails(refused, ErrorKind::Unavailable, "this node's certificate");

    let listen = cluster.address(2);
    cluster.set_address(2, "db-2.invalid:7482");
    let nameless = forcing(&cluster, 2, &former, 2).listen_on(listen);
    let refused = attempt(&cluster, 2, nameless).await;
    assert_fails(refused, ErrorKind::Unavailable, "once names resolve");
}

/// Regression: during an outage of DNS, the seeds counted as lost although they ran. The node's own
/// name proved nothing, because it needed no name server.
#[tokio::test]
async fn survivor_tells_a_failed_resolver_from_the_name_of_a_lost_node() {
    let mut cluster = prepared(3).formed().await;
    let former = id_of(cluster.node(1));
    kill_all(&mut cluster).await;

    let seed = "localhost:1";
    let options = forcing(&cluster, 1, &former, 1).seeds([seed]);
    let refused = attempt(&cluster, 1, options.clone().fail_to_resolve(seed)).await;
    assert_fails(refused, ErrorKind::Unavailable, "once names resolve");

    let survivor = cluster.start_with(1, options.resolve(seed, [])).await;
    wait_until_ready(&survivor).await;
    assert_ne!(id_of(&survivor), former);
}

/// Regression: if the named survivor was empty, the log advised `init`, which abandoned the data.
#[tokio::test]
async fn empty_survivor_asks_for_its_data_and_refuses_init() {
    let mut cluster = prepared(2);
    let options = forcing(&cluster, 1, "lost", 1);
    let node = cluster.start_with(1, options).await;

    warning(&cluster.address(1), "or a restored backup").await;
    assert_fails(node.init().await, ErrorKind::InvalidInput, "abandon");
}

/// Regression: both clusters were ready, and accepted commands.
#[tokio::test]
async fn survivor_does_not_serve_while_the_former_majority_works_again() {
    let mut cluster = prepared(3).formed().await;
    let former = id_of(cluster.node(1));
    kill_all(&mut cluster).await;
    let survivor = force(&mut cluster, 1, &former).await;
    wait_until_ready(&survivor).await;

    cluster.start(2).await;
    cluster.start(3).await;
    let impatient = survivor.with_timeout(SHORT_TIMEOUT);
    let names_rival = |error: &Error| error.to_string().contains(&former);
    until("a failed probe", async || {
        survivor.check_ready().await.err().filter(names_rival)
    })
    .await;
    until("a refused command", async || {
        impatient.propose("x").await.err().filter(names_rival)
    })
    .await;

    cluster.kill(2).await;
    cluster.kill(3).await;
    wait_until_ready(&survivor).await;
    write(&survivor, "x").await;
}

#[tokio::test]
async fn backup_of_any_member_names_the_option_and_serves_only_the_survivor() {
    let (mut cluster, former) = lose_all_but_a_backup(2).await;
    for number in [1, 2] {
        restore(&cluster, number);
        let refused = attempt_start(&cluster, number).await;
        let value = format!("force_new_cluster {former}/{number}");
        assert_fails(refused, ErrorKind::InvalidInput, &value);
    }

    let other = attempt(&cluster, 1, forcing(&cluster, 1, &former, 2)).await;
    assert_fails(other, ErrorKind::InvalidInput, "by that of node 2");

    let value = format!("{former}/1");
    let nameless = attempt(
        &cluster,
        2,
        bare_options(&cluster, 2).force_new_cluster(value),
    )
    .await;
    assert_fails(
        nameless,
        ErrorKind::InvalidInput,
        "give each node its number",
    );

    assert!(has(&force(&mut cluster, 2, &former).await, "x").await);
}

#[tokio::test]
async fn second_restore_refuses_while_the_first_one_leads() {
    let (mut cluster, former) = lose_all_but_a_backup(2).await;
    restore(&cluster, 1);
    restore(&cluster, 2);
    write(&force(&mut cluster, 1, &former).await, "y").await;

    let refused = attempt(&cluster, 2, forcing(&cluster, 2, &former, 2)).await;
    assert_fails(refused, ErrorKind::AlreadyExists, "runs in cluster");

    // The backup is that of node 1, but it also has the address of node 2.
    let without_seeds = forcing(&cluster, 2, &former, 2).seeds([""; 0]);
    let refused = attempt(&cluster, 2, without_seeds).await;
    assert_fails(refused, ErrorKind::AlreadyExists, "runs in cluster");
}

/// Regression: after a restore, 48 of 50 indexes served as fencing tokens for a second time.
#[tokio::test]
async fn each_restore_of_a_backup_continues_above_all_earlier_indexes() {
    let (mut cluster, former) = lose_all_but_a_backup(1).await;
    let mut used_index = 1_000_000;

    for _ in 0..2 {
        restore(&cluster, 1);
        let node = force(&mut cluster, 1, &former).await;
        assert!(node.status().raft.unwrap().first_index > used_index);

        assert_eq!(node.propose("x").await.unwrap(), 2);
        used_index = last_index(&node);
        cluster.wipe(1).await;
    }
}

#[tokio::test]
async fn log_beyond_the_clock_continues_with_a_warning() {
    const FUTURE_INDEX: u64 = 1 << 60;

    let mut cluster = prepared(1);
    let config = |name| NodeConfig::new(name, 1);
    let first = DurableNode::bootstrap(open_storage(&cluster), config("a"), Counter, &[1]);
    apply_and_close(first.unwrap(), "x");
    let second =
        DurableNode::force_new_cluster(open_storage(&cluster), config("b"), Counter, FUTURE_INDEX);
    apply_and_close(second.unwrap(), "x");

    assert!(last_index(&force(&mut cluster, 1, "b").await) > FUTURE_INDEX);
    warning(&cluster.address(1), "check the clock").await;
}

#[tokio::test]
async fn malformed_option_is_refused() {
    let cluster = prepared(1);
    for value in ["", "blue", "blue/", "blue/0", "blue/x"] {
        let result = attempt(&cluster, 1, cluster.options(1).force_new_cluster(value)).await;
        assert_fails(result, ErrorKind::InvalidInput, "CLUSTER/NUMBER");
    }
    assert!(!cluster.dir(1).exists());
}

#[tokio::test]
async fn store_passes_between_a_bare_node_and_the_runtime() {
    let mut cluster = prepared(1);
    let bare = DurableNode::bootstrap(
        open_storage(&cluster),
        NodeConfig::new("bare", 7),
        Counter,
        &[7],
    );
    apply_and_close(bare.unwrap(), "x");

    assert_fails(
        attempt_start(&cluster, 1).await,
        ErrorKind::InvalidInput,
        "force_new_cluster bare/1",
    );
    let node = force(&mut cluster, 1, "bare").await;
    assert_eq!(node.propose("x").await.unwrap(), 2);
    drop(node);
    cluster.kill(1).await;

    let storage = open_storage(&cluster);
    let stored = stored_node(&storage).unwrap().unwrap();
    let bare = DurableNode::restart(storage, NodeConfig::new(stored.cluster, stored.id), Counter);
    apply_and_close(bare.unwrap(), "x");

    assert_eq!(count(&cluster.start(1).await, "x").await, 3);
}

#[tokio::test]
async fn advice_for_a_corrupt_directory_works() {
    let mut cluster = steady(3).formed().await;
    write(cluster.node(1), "x").await;
    cluster.kill(3).await;
    fs::write(cluster.dir(3).join("db/CURRENT"), "corrupt").unwrap();

    assert_fails(
        attempt_start(&cluster, 3).await,
        ErrorKind::Corruption,
        REMEDY,
    );
    fs::rename(cluster.dir(3), cluster.dir(9)).unwrap();
    assert!(has(&cluster.start(3).await, "x").await);
}

/// Regression: a member that had lost its disk joined the removed node, which was still its seed,
/// and acknowledged commands that its own cluster never saw.
#[tokio::test]
async fn cluster_of_a_removed_node_admits_only_invited_nodes() {
    let mut cluster = steady(3).formed().await;
    let former = id_of(cluster.node(1));
    cluster.node(2).leave().await.unwrap();
    wait_for_removal(&mut cluster, 2).await;
    let alone = force(&mut cluster, 2, &former).await;
    wait_until_ready(&alone).await;

    cluster.kill(1).await;
    cluster.wipe(3).await;
    let wiped = cluster.start(3).await;
    warning(&cluster.address(3), "has formed another one").await;
    assert_eq!(wiped.status().phase, Phase::Empty);

    let invited = NewMember::voter(cluster.address(3));
    assert_eq!(alone.add(invited).await.unwrap(), 3);
}

/// Unlike a removed member, a replaced one lives on in another store.
#[tokio::test]
async fn replaced_store_forces_no_cluster_next_to_its_former_one() {
    let mut cluster = steady(3).formed().await;
    let former = id_of(cluster.node(1));
    cluster.kill(3).await;
    fs::rename(cluster.dir(3), cluster.dir(9)).unwrap();
    wait_until_ready(&cluster.start(3).await).await;
    cluster.wipe(3).await;

    fs::rename(cluster.dir(9), cluster.dir(3)).unwrap();
    cluster.start(3).await;
    assert_fails(
        end_of(&mut cluster, 3).await,
        ErrorKind::Replaced,
        "has replaced",
    );

    let refused = attempt(&cluster, 3, forcing(&cluster, 3, &former, 3)).await;
    assert_fails(refused, ErrorKind::AlreadyExists, "runs in cluster");

    cluster.wipe(1).await;
    cluster.wipe(2).await;
    force(&mut cluster, 3, &former).await;
    wait_until_ready(&cluster.start(1).await).await;
}
