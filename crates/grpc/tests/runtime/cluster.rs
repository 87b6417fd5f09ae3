//! The test cluster, with the settings of these tests.

use std::time::Duration;

use raft_rocks_grpc::testing::TestCluster;
use raft_rocks_grpc::{Machine, Node, Options, Status};
use raft_rocks_testkit::{DEADLINE, free_address, memory_dir, small_files};

use crate::machine::Counter;

/// The tick of the test cluster, which gives an election timeout of half a second.
pub const TICK: Duration = Duration::from_millis(25);

pub type Cluster<M = Counter> = TestCluster<M>;

/// Prepares a cluster of counters, but starts no node.
pub fn prepared(size: u64) -> Cluster {
    prepared_of(size)
}

pub fn prepared_of<M: Machine + Default>(size: u64) -> Cluster<M> {
    crate::logging::install();

    let mut cluster = TestCluster::new_in(memory_dir(), size, |_| M::default());
    customize(&mut cluster, |options| options);
    cluster
}

/// Changes the options of later starts, which have a timeout that a busy machine does not reach.
pub fn customize<M: Machine>(cluster: &mut Cluster<M>, change: fn(Options) -> Options) {
    cluster.set_options(move |options| change(options.timeout(DEADLINE)));
}

pub fn new_address() -> String {
    free_address().unwrap().to_string()
}

/// Returns the options of a node without a number, seeds or a certificate.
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
