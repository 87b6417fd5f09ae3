//! The corruption of a store, its meaning for the cluster, and the repair.

pub mod finding;
mod group;
mod store;

use raft_rocks::tools::View;
use raft_rocks_node::tools as node_records;
use serde_json::{Value, json};

use self::finding::Finding;
use crate::repair_plan::RepairPlan;
use crate::scan::GroupScan;
use crate::supply::Supplies;

/// All findings of a store, and its repair.
pub struct Diagnosis {
    pub findings: Vec<Finding>,
    pub plan: RepairPlan,
    /// Whether the store and all its groups open despite the findings.
    pub opens: bool,
    /// Why the node cannot restart although the store has no findings.
    pub restart_refusal: Option<RestartRefusal>,
    /// The id of the cluster, if raft-rocks-grpc is known to run the node.
    pub grpc_cluster: Option<String>,
    /// Whether `repair --from` can apply: the database opens, and raft-rocks-grpc runs the node.
    pub may_copy_entries: bool,
}

/// The error with which a node would refuse to restart.
pub struct RestartRefusal {
    pub text: String,
    /// Whether `text` lacks the remedy, because that is one for a `DurableNode` of one's own.
    pub needs_remedy: bool,
}

impl RestartRefusal {
    fn new(error: &raft_rocks_node::Error, is_grpc: bool) -> Self {
        // The store's own refusal of a backup applies to every kind of node.
        let needs_remedy = is_grpc && error.store_error().is_none();
        let text = if needs_remedy {
            error.facts()
        } else {
            error.to_string()
        };
        RestartRefusal { text, needs_remedy }
    }
}

impl Diagnosis {
    pub fn new(view: &View, scans: &[GroupScan], supplies: &Supplies) -> Diagnosis {
        let mut findings = store::findings(view);
        let mut corrupt = Vec::new();
        for scan in scans {
            let group_findings = group::findings(scan);
            if !group_findings.is_empty() {
                corrupt.push(scan);
            }
            findings.extend(group_findings);
        }
        let mut plan = RepairPlan::new(view, corrupt.into_iter(), supplies);

        let opens = findings.is_empty();
        // The SST files are checked only if the store opens. Otherwise the same corruption could be
        // listed twice.
        if opens {
            for (family, finding) in store::corrupt_families(view) {
                plan.add_corrupt_family(family);
                findings.push(finding);
            }
        }

        plan.check_start(view, scans);

        let mut groups = scans.iter().map(|scan| scan.states.group);
        let grpc_cluster = groups.find_map(|group| grpc_cluster(view, group));
        let is_grpc = grpc_cluster.is_some();

        let mut restart_refusal = None;
        if findings.is_empty()
            && let Err(error) = node_records::check_restart(view)
        {
            restart_refusal = Some(RestartRefusal::new(&error, is_grpc));
        }

        Diagnosis {
            findings,
            plan,
            opens,
            restart_refusal,
            grpc_cluster,
            may_copy_entries: view.refusal().is_none() && is_grpc,
        }
    }

    pub fn json(&self) -> Value {
        let steps = self.plan.steps.iter();
        let steps = steps.map(|step| json!({"what": step.description, "lossy": step.is_lossy()}));
        json!({
            "exit_code": self.plan.exit as u8,
            "findings": self.findings.iter().map(Finding::json).collect::<Vec<_>>(),
            "restart_refusal": self.restart_refusal.as_ref().map(|refusal| &refusal.text),
            "repair": {
                "steps": steps.collect::<Vec<_>>(),
                "impossible_because": self.plan.obstacles,
            },
        })
    }
}

/// Returns the id of a group's cluster, if the group has the record of raft-rocks-grpc.
fn grpc_cluster(view: &View, group: u64) -> Option<String> {
    let cluster = node_records::cluster(view, group).ok()??;

    // A build may lack that crate. The tests of the online commands check this name.
    let name = format!("grpc/{cluster}");
    view.metadata(group, name.as_bytes()).ok()??;
    Some(cluster)
}
