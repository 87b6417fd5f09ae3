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
    pub restart_refusal: Option<String>,
    /// Whether `repair --from` can apply: the database opens, and raft-rocks-grpc runs the node.
    pub may_copy_entries: bool,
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

        let mut restart_refusal = None;
        if findings.is_empty() {
            restart_refusal = node_records::check_restart(view)
                .err()
                .map(|error| error.to_string());
        }

        let has_suppliers = scans
            .iter()
            .any(|scan| has_grpc_node(view, scan.states.group));
        let may_copy_entries = view.refusal().is_none() && has_suppliers;

        Diagnosis {
            findings,
            plan,
            opens,
            restart_refusal,
            may_copy_entries,
        }
    }

    pub fn json(&self) -> Value {
        let steps = self.plan.steps.iter();
        let steps = steps.map(|step| json!({"what": step.description, "lossy": step.is_lossy()}));
        json!({
            "exit_code": self.plan.exit as u8,
            "findings": self.findings.iter().map(Finding::json).collect::<Vec<_>>(),
            "restart_refusal": self.restart_refusal,
            "repair": {
                "steps": steps.collect::<Vec<_>>(),
                "impossible_because": self.plan.obstacles,
            },
        })
    }
}

/// Returns whether a group has the record of raft-rocks-grpc, whose nodes supply entries.
fn has_grpc_node(view: &View, group: u64) -> bool {
    let Ok(Some(cluster)) = node_records::cluster(view, group) else {
        return false;
    };

    // The default build lacks that crate. The tests of the online commands check this name.
    let name = format!("grpc/{cluster}");
    matches!(view.metadata(group, name.as_bytes()), Ok(Some(_)))
}
