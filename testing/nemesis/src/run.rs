//! One history, from the start of its cluster to the verification of the stores.

use std::time::Duration;

use anyhow::Result;

use crate::background::repeat_during;
use crate::clients::{self, CALL_INTERVAL, Clients};
use crate::cluster::Cluster;
use crate::faults::run_round;
use crate::plan::Plan;
use crate::protocol::{Kind, Start};

/// The longest time until the supervisor restarts a node.
const SUPERVISOR_INTERVAL: Duration = Duration::from_millis(50);

/// Runs a plan, and records all results in the cluster's history. No process runs afterwards.
pub fn run_history(cluster: &Cluster, plan: &Plan) {
    let supervised = || {
        cluster.record(run_plan(cluster, plan));
        for member in cluster.members() {
            cluster.record(member.retire());
        }
    };
    repeat_during(SUPERVISOR_INTERVAL, || cluster.supervise(), supervised);
}

fn run_plan(cluster: &Cluster, plan: &Plan) -> Result<()> {
    for _ in 0..plan.setup.voters {
        cluster.add_member(Start::Bootstrap)?;
    }

    let mut clients = Clients::new(plan.seed, plan.setup.kind);
    let under_load = || {
        cluster.wait_for_service()?;
        plan.rounds
            .iter()
            .try_for_each(|round| run_round(cluster, *round))
    };
    repeat_during(CALL_INTERVAL, || clients.step(cluster), under_load)?;

    if plan.setup.control.is_some() {
        return Ok(());
    }

    cluster.wait_for_all_responses()?;
    clients::read_all_keys(cluster)?;

    if plan.setup.kind == Kind::DurableNode && plan.setup.has_data_in_store {
        cluster.wait_for("a comparison of digests", || {
            (cluster.history.lock().counts.compared_intervals > 0).then_some(())
        })?;
    }
    cluster.compare_replicas()
}
