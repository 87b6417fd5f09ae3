//! The directories, addresses, certificates and running nodes of a test.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use raft_rocks_grpc::certs::Authority;
use raft_rocks_grpc::{Machine, Node, Options, Party, Status, Tls};
use raft_rocks_testkit::{DEADLINE, free_address, scratch, small_files, until};
use tempfile::TempDir;

use crate::machine::Counter;

/// Gives an election timeout of half a second.
pub const TICK: Duration = Duration::from_millis(25);
const NUMBER_MAX: u64 = 9;

pub struct Cluster<M = Counter> {
    pub nodes: BTreeMap<u64, Node<M>>,
    pub addresses: BTreeMap<u64, String>,
    pub seeds: Vec<String>,
    pub authority: Option<Authority>,
    /// Changes the options of each start.
    pub customize: fn(Options) -> Options,
    root: TempDir,
}

impl<M: Machine + Default> Cluster<M> {
    /// Prepares a cluster whose seeds are the numbers up to `size`, but starts no node.
    pub fn new(size: usize) -> Self {
        crate::logging::install();
        let addresses = BTreeMap::from_iter((1..=NUMBER_MAX).map(|number| (number, new_address())));

        Cluster {
            nodes: BTreeMap::new(),
            seeds: addresses.values().take(size).cloned().collect(),
            addresses,
            authority: None,
            customize: |options| options,
            root: scratch().unwrap(),
        }
    }

    pub fn with_tls(mut self) -> Self {
        self.authority = Some(Authority::new("blue").unwrap());
        self
    }

    /// Starts all seeds, runs `init` on node 1, and waits until all vote.
    pub async fn formed(mut self) -> Self {
        let numbers = Vec::from_iter(1..=self.seeds.len() as u64);
        for number in &numbers {
            self.start(*number).await;
        }

        self.node(1).init().await.unwrap();
        self.wait_for_voters(&numbers).await;
        self
    }

    pub fn dir(&self, number: u64) -> PathBuf {
        self.root.path().join(number.to_string())
    }

    pub fn tls(&self, party: Party) -> Option<Tls> {
        Some(self.authority.as_ref()?.issue_tls(party).unwrap())
    }

    /// Returns the usual options of a node.
    pub fn options(&self, number: u64) -> Options {
        let mut options = fast_options(&self.addresses[&number])
            .number(number)
            .seeds(&self.seeds);
        if let Some(tls) = self.tls(Party::Node(number)) {
            options = options.tls(tls);
        }
        (self.customize)(options)
    }

    pub async fn start(&mut self, number: u64) -> Node<M> {
        self.start_with(number, self.options(number)).await
    }

    pub async fn start_with(&mut self, number: u64, options: Options) -> Node<M> {
        let node = Node::start(self.dir(number), M::default(), options)
            .await
            .unwrap();
        self.nodes.insert(number, node.clone());
        node
    }

    pub fn node(&self, number: u64) -> &Node<M> {
        &self.nodes[&number]
    }

    /// Stops a node without a handover.
    pub async fn stop(&mut self, number: u64) {
        self.nodes.remove(&number).unwrap().stop().await.unwrap();
    }

    pub async fn stop_all(&mut self) {
        for number in Vec::from_iter(self.nodes.keys().copied()) {
            self.stop(number).await;
        }
    }

    /// Stops a node, and deletes its directory.
    pub async fn wipe(&mut self, number: u64) {
        self.stop(number).await;
        std::fs::remove_dir_all(self.dir(number)).unwrap();
    }

    /// Waits until a running node leads, and returns its number.
    pub async fn leader(&self) -> u64 {
        until("a leader", async || {
            let terms = self
                .nodes
                .iter()
                .filter_map(|(number, node)| Some((node.status().leading_term?, *number)));
            terms.max().map(|(_, number)| number)
        })
        .await
    }

    /// Waits until each running node among `voters` has these members, all with a vote, and no
    /// other.
    pub async fn wait_for_voters(&self, voters: &[u64]) {
        for node in voters.iter().filter_map(|number| self.nodes.get(number)) {
            wait_for(node, |status| {
                status.voters() == voters && status.members.len() == voters.len()
            })
            .await;
        }
    }
}

pub fn new_address() -> String {
    free_address().unwrap().to_string()
}

/// Returns options with short ticks, and with a timeout that a busy machine does not reach.
pub fn fast_options(address: &str) -> Options {
    Options::new(address)
        .tick(TICK)
        .timeout(DEADLINE)
        .store(small_files())
}

pub async fn wait_for<M>(node: &Node<M>, condition: impl FnMut(&Status) -> bool) -> Status {
    match tokio::time::timeout(DEADLINE, node.wait_for(condition)).await {
        Ok(status) => status.unwrap(),
        Err(_) => panic!("timed out with {:#?}", node.status()),
    }
}
