//! One history, from the start of its cluster to the verification of the stores.

use std::time::Duration;

use anyhow::Result;
use raft_rocks_testkit::repeat_during;

use crate::clients::{self, Clients, call_interval};
use crate::cluster::Cluster;
use crate::operator;
use crate::protocol::Kind;

/// The longest time until the supervisor restarts a node.
const SUPERVISOR_INTERVAL: Duration = Duration::from_millis(50);

/// Starts a cluster, calls `inject` while it serves its clients, and checks the replicas. Records
/// all results in the cluster's history. No process runs afterwards.
pub fn run_history(cluster: &Cluster, inject: impl FnOnce() -> Result<()>) {
    let supervised = || {
        cluster.record(run_cluster(cluster, inject));
        for member in cluster.members() {
            cluster.record(member.retire());
        }
    };
    repeat_during(SUPERVISOR_INTERVAL, || cluster.supervise(), supervised);

    cluster.history.lock().counts.interruptions = cluster.network.traffic().interruptions;
}

fn run_cluster(cluster: &Cluster, inject: impl FnOnce() -> Result<()>) -> Result<()> {
    let setup = cluster.plan.setup;
    cluster.add_initial_members()?;
    if setup.kind == Kind::Grpc {
        operator::create_cluster(cluster)?;
    }

    let mut clients = Clients::new(cluster.plan.seed, setup.kind);
    let under_load = || {
        cluster.wait_for_service()?;
        inject()
    };
    let interval = call_interval(setup.kind);
    repeat_during(interval, || clients.step(cluster), under_load)?;

    if setup.control.is_some() {
        return Ok(());
    }

    cluster.wait_for_all_responses()?;
    clients::read_all_keys(cluster)?;

    if setup.kind != Kind::RawNodes && setup.has_data_in_store {
        cluster.wait_for("a comparison of digests", || {
            (cluster.history.lock().counts.compared_intervals > 0).then_some(())
        })?;
    }
    cluster.compare_replicas()
}
