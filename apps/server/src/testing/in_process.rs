//! The servers of both protocols, on the nodes of the runtime's test cluster.

use clap::Parser as _;
use metrics_exporter_prometheus::PrometheusBuilder;
use raft_rocks_grpc::testing::TestCluster;
use raft_rocks_testkit::memory_dir;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::endpoints::{Endpoints, free_address};
use crate::config::Config;
use crate::instance::Ports;
use crate::kv::Strings;
use crate::service::Service;

/// A cluster in this process. The drop stops it.
pub struct InProcess {
    /// The node with the id 1 is the first. It leads, unless a test changes that.
    pub nodes: Vec<Endpoints>,
    _servers: Vec<JoinSet<()>>,
    _cluster: TestCluster<Strings>,
    /// Declared last, because its drop waits until the stores are closed.
    _runtime: Runtime,
}

impl InProcess {
    /// Starts the voters 1 to `count`. Spaces separate the `flags`, of which only those for clients
    /// have an effect.
    pub fn of(count: u64, flags: &str) -> InProcess {
        let runtime = Runtime::new().expect("a runtime");
        let mut cluster = TestCluster::new_in(memory_dir(), count, |_| Strings);

        // A pause of a busy machine must not move the lead.
        cluster
            .set_options(|options| options.node_config(|config| config.raft.election_tick = 200));

        let starts = (1..=count).map(|id| runtime.block_on(start(&mut cluster, id, flags)));
        let (nodes, servers): (Vec<_>, _) = starts.unzip();
        let cluster = runtime.block_on(cluster.formed());
        nodes.iter().for_each(Endpoints::wait_until_ready);

        InProcess {
            nodes,
            _servers: servers,
            _cluster: cluster,
            _runtime: runtime,
        }
    }
}

async fn start(
    cluster: &mut TestCluster<Strings>,
    id: u64,
    flags: &str,
) -> (Endpoints, JoinSet<()>) {
    let [redis, http] = [(); 2].map(|()| free_address());
    let arguments = format!("server --listen {redis} --http-listen {http} {flags}");
    let config = Config::parse_from(arguments.split_whitespace());

    let ports = Ports::bind(&config).await.expect("free ports");
    let addresses = ports.addresses(&config).expect("addresses");
    let options = cluster.options(id).metadata(addresses.to_metadata());
    let service = Service::new(cluster.start_with(id, options).await, config, None);

    // A process has one recorder, so these nodes export no metrics.
    let metrics = PrometheusBuilder::new().build_recorder().handle();
    let servers = ports.serve(service, &metrics, &CancellationToken::new());

    let peer = cluster.address(id);
    (Endpoints { redis, peer, http }, servers.expect("listeners"))
}
