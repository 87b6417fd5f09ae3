//! The steps and checks that the tests of starts and members share.

use std::time::Duration;

use prost::Message as _;
use raft_rocks_grpc::internal::peer::MemberTable;
use raft_rocks_grpc::{ErrorKind, Machine, Member, Node, Options, Phase, Result, Status};
use raft_rocks_node::stored_node;
use raft_rocks_testkit::{DEADLINE, until};

use crate::cluster::{Cluster, fast_options, new_address, wait_for};
use crate::machine::{Counter, count};
use crate::steady::assert_fails;

/// The timeout of a request that cannot succeed. It spans several rounds of a node's maintenance.
pub const SHORT_TIMEOUT: Duration = Duration::from_millis(400);
/// The advice for a directory that cannot restart.
pub const REMEDY: &str = "if the other members have a leader, move the directory aside and start \
    again; otherwise keep it, and run `raft-rocks-ctl doctor` on it";

/// Halves the silence after which a member is replaced.
pub fn quick_elections(options: Options) -> Options {
    options.node_config(|config| config.raft.election_tick = 10)
}

/// Returns the options of a node without a number, seeds or a certificate.
pub fn bare_options<M: Machine>(cluster: &Cluster<M>, number: u64) -> Options {
    fast_options(&cluster.address(number))
}

/// Starts a node that stays a learner, and waits for its first snapshot.
pub async fn join_as_learner<M: Machine>(cluster: &mut Cluster<M>, number: u64) -> Node<M> {
    let options = cluster.options(number).learner();
    let node = cluster.start_with(number, options).await;
    wait_until_running(&node).await;
    node
}

/// Starts a stopped node at an address that no node has had.
pub async fn start_elsewhere<M: Machine>(cluster: &mut Cluster<M>, number: u64) -> Node<M> {
    cluster.set_address(number, new_address());
    cluster.start(number).await
}

/// Starts a node whose start may fail.
pub async fn attempt_start<M: Machine + Default>(
    cluster: &Cluster<M>,
    number: u64,
) -> Result<Node<M>> {
    Node::start(cluster.dir(number), M::default(), cluster.options(number)).await
}

pub async fn kill_all<M: Machine>(cluster: &mut Cluster<M>) {
    for number in Vec::from_iter(cluster.nodes().keys().copied()) {
        cluster.kill(number).await;
    }
}

/// Waits until a node has stopped by itself, and returns the cause.
pub async fn end_of<M: Machine>(cluster: &mut Cluster<M>, number: u64) -> Result<()> {
    let node = cluster.take(number);
    let end = tokio::time::timeout(DEADLINE, node.stopped()).await;
    end.unwrap_or_else(|_| panic!("the node still runs with {:#?}", node.status()))
}

/// Waits until the tables of all running nodes have a member's current address.
pub async fn wait_for_stored_address<M: Machine>(cluster: &Cluster<M>, number: u64) {
    for node in cluster.nodes().values() {
        until("the stored address", async || {
            let mut replicas = stored_table(node).replicas.into_iter();
            replicas.find(|replica| replica.address == cluster.address(number))
        })
        .await;
    }
}

pub async fn wait_for_removal<M: Machine>(cluster: &mut Cluster<M>, number: u64) {
    assert_fails(
        end_of(cluster, number).await,
        ErrorKind::Removed,
        "was removed",
    );
}

pub async fn wait_until_running<M>(node: &Node<M>) -> Status {
    wait_for(node, |status| status.phase == Phase::Running).await
}

pub async fn wait_until_ready<M>(node: &Node<M>) {
    until("a ready node", async || node.check_ready().await.ok()).await;
}

/// Applies a command at least once, so that an unplanned election does not fail the test.
pub async fn write<M: Machine>(node: &Node<M>, command: &str) {
    until("an applied command", async || {
        match node.propose(command).await {
            Err(error) if error.is_outcome_unknown() => None,
            result => Some(result.unwrap()),
        }
    })
    .await;
}

pub async fn has(node: &Node<Counter>, command: &str) -> bool {
    count(node, command).await > 0
}

pub fn stored_table<M>(node: &Node<M>) -> MemberTable {
    let storage = node.store().unwrap().group(0).unwrap();
    let data = stored_node(&storage).unwrap().unwrap().membership_data;
    MemberTable::decode(data.bytes.as_slice()).unwrap()
}

pub fn raft_id<M>(node: &Node<M>) -> u64 {
    node.status().raft.unwrap().id
}

pub fn raft_ids(status: &Status) -> Vec<u64> {
    Vec::from_iter(status.members.iter().map(|member| member.raft_id))
}

/// Returns the newest member with this number.
pub fn member(status: &Status, number: u64) -> Option<&Member> {
    status
        .members
        .iter()
        .rfind(|member| member.number == number)
}

/// Returns whether this is the status of a leader that could promote the Raft id.
pub fn is_caught_up(status: &Status, id: u64) -> bool {
    let mut followers = status.raft.iter().flat_map(|raft| &raft.followers);
    followers.any(|follower| follower.id == id && follower.is_caught_up)
}

/// Checks that no status meets `condition` for a while. A slow machine cannot fail this check.
pub async fn assert_never<M>(node: &Node<M>, time: Duration, condition: impl Fn(&Status) -> bool) {
    let result = tokio::time::timeout(time, node.wait_for(condition)).await;
    assert!(result.is_err(), "{result:#?}");
}

/// Returns a file system that a test can fill, or reports a skip.
#[cfg(target_os = "linux")]
pub fn small_disk() -> Option<raft_rocks_testkit::disk::Disk> {
    use raft_rocks_testkit::disk::Disk;
    use raft_rocks_testkit::environment::skip;

    let disk = Disk::tmpfs(256 << 20);
    disk.inspect_err(|error| skip("a small disk needs root", error))
        .ok()
}

/// Returns a command that does not compress, and differs for each seed.
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut command = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut command);
    command
}
