//! The directories, addresses and running nodes of a test.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use raft_rocks_grpc::certs::Authority;
use raft_rocks_grpc::{ErrorKind, Machine, Node, Options, Party, Phase, Tls};
use raft_rocks_testkit::{DEADLINE, free_address, scratch, small_files, until};
use serde_json::json;
use tempfile::TempDir;

use crate::machines::Appender;

/// Gives an election timeout of half a second.
const TICK: Duration = Duration::from_millis(25);
const NUMBER_MAX: u64 = 3;

/// Up to three nodes in this process, by number.
pub struct Cluster<M = Appender> {
    pub nodes: BTreeMap<u64, Node<M>>,
    /// The peer addresses, which restarted nodes keep.
    pub addresses: BTreeMap<u64, String>,
    /// The certificates, from which the nodes take their numbers. Empty without TLS.
    pub certificates: BTreeMap<u64, Tls>,
    root: TempDir,
}

impl Cluster {
    /// Creates a cluster of the voters 1 to `count`.
    pub async fn of(count: u64) -> Self {
        Cluster::new().formed(count).await
    }
}

impl<M: Machine + Default> Cluster<M> {
    /// Prepares a cluster, but starts no node.
    pub fn new() -> Self {
        let addresses = (1..=NUMBER_MAX).map(|number| (number, new_address()));

        Cluster {
            nodes: BTreeMap::new(),
            addresses: addresses.collect(),
            certificates: BTreeMap::new(),
            root: scratch().unwrap(),
        }
    }

    /// Gives all nodes certificates of `authority`.
    pub fn with_tls(mut self, authority: &Authority) -> Self {
        for number in 1..=NUMBER_MAX {
            let tls = authority.issue_tls(Party::Node(number)).unwrap();
            self.certificates.insert(number, tls);
        }
        self
    }

    /// Creates the cluster on node 1, and lets the nodes up to `count` join it as voters.
    pub async fn formed(mut self, count: u64) -> Self {
        self.start_with(1, self.options(1)).await;
        self.nodes[&1].init().await.unwrap();
        self.until_voter(1).await;

        for number in 2..=count {
            self.start(number).await;
            self.until_voter(number).await;
        }
        self
    }

    /// Returns the options of a node, without seeds.
    pub fn options(&self, number: u64) -> Options {
        let published = json!({ "client": self.client_address(number) });
        let options = Options::new(self.peer_address(number))
            .metadata(published.to_string())
            .tick(TICK)
            .timeout(DEADLINE)
            .store(small_files());

        match self.certificates.get(&number) {
            Some(tls) => options.tls(tls.clone()),
            None => options.number(number),
        }
    }

    /// Starts a node again, or lets it join through node 1, and waits until it has the state.
    pub async fn start(&mut self, number: u64) {
        let options = self.options(number).seeds([self.peer_address(1)]);
        self.start_with(number, options).await;
        self.until_running(number).await;
    }

    /// Starts a node, which may then wait for a cluster or for an operator.
    pub async fn start_with(&mut self, number: u64, options: Options) {
        let node = Node::start(self.dir(number), M::default(), options).await;
        self.nodes.insert(number, node.unwrap());
    }

    /// Stops a node without a handover.
    pub async fn kill(&mut self, number: u64) {
        let node = self.nodes.remove(&number).unwrap();

        // A removed node may have stopped by itself.
        if let Err(error) = node.stop().await {
            assert_eq!(error.kind(), ErrorKind::Removed, "{error}");
        }
    }

    /// Shuts all nodes down, and fails if one of them has failed.
    pub async fn shutdown(self) {
        for node in self.nodes.values() {
            node.shutdown().await.unwrap();
        }
    }

    /// Waits until all running nodes know the same leader, and returns its number.
    pub async fn leader(&self) -> u64 {
        until("a leader", async || {
            let statuses = Vec::from_iter(self.nodes.values().map(Node::status));
            let leading = statuses.iter().find(|status| status.leading_term.is_some());
            let number = leading?.number?;

            let mut leaders = statuses.iter().map(|status| status.leader.as_ref());
            let is_agreed =
                leaders.all(|leader| leader.is_some_and(|leader| leader.number == number));
            is_agreed.then_some(number)
        })
        .await
    }

    /// Returns a running node that is not the leader.
    pub async fn follower(&self) -> u64 {
        let leader = self.leader().await;
        let mut numbers = self.nodes.keys().copied();
        numbers.find(|number| *number != leader).unwrap()
    }

    /// Returns whether a node knows that it is a voter.
    pub fn is_voter(&self, number: u64) -> bool {
        self.nodes[&number].status().voters().contains(&number)
    }

    pub async fn until_voter(&self, number: u64) {
        until("a voter", async || self.is_voter(number).then_some(())).await;
    }

    /// Waits until a node is a member with a copy of the state.
    pub async fn until_running(&self, number: u64) {
        until("a running node", async || {
            let phase = self.nodes[&number].status().phase;
            (phase == Phase::Running).then_some(())
        })
        .await;
    }

    /// Returns the directory of a node's store.
    pub fn dir(&self, number: u64) -> PathBuf {
        self.root.path().join(number.to_string())
    }

    pub fn peer_address(&self, number: u64) -> String {
        self.addresses[&number].clone()
    }

    /// Returns the address that a node publishes for its clients. The tool never connects to it.
    pub fn client_address(&self, number: u64) -> String {
        format!("node-{number}.example:7481")
    }
}

pub fn new_address() -> String {
    free_address().unwrap().to_string()
}
