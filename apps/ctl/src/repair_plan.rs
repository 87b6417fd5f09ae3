//! The steps that make a store open again, and whether they lose data.

mod group;

use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::tools::{Change, Current, View};
use raft_rocks::{COLUMN_FAMILIES, Error};
use raft_rocks_node::tools as node_records;

use self::group::{Loss, Step};
use crate::exit::Exit;
use crate::scan::{GroupScan, Rows};
use crate::supply::Supplies;

/// The repair of the database as a whole, which precedes that of its groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreRepair {
    Nothing,
    /// Names this MANIFEST in `CURRENT`; loses nothing.
    WriteCurrent(String),
    /// Keeps what is readable of the MANIFEST and the WALs, under a new store id.
    AcceptLoss,
}

/// The repair of a store.
pub struct RepairPlan {
    pub store: StoreRepair,
    /// Whether the repair ends by writing the records of all groups to new SST files.
    pub replaces_sst_files: bool,
    /// All steps in order.
    pub steps: Vec<Step>,
    /// Why the store cannot be repaired; empty if it can.
    pub obstacles: Vec<String>,
    /// The severity of the corruption.
    pub exit: Exit,
}

impl RepairPlan {
    /// Plans the repair of a store and of its `corrupt` groups.
    pub fn new<'a>(
        view: &View,
        corrupt: impl Iterator<Item = &'a GroupScan>,
        supplies: &Supplies,
    ) -> RepairPlan {
        let mut plan = RepairPlan {
            store: StoreRepair::Nothing,
            replaces_sst_files: false,
            steps: Vec::new(),
            obstacles: Vec::new(),
            exit: Exit::Sound,
        };

        // The plans of the groups decide whether the entries in a corrupt file are needed.
        let mut has_corrupt_file = view.is_refused_for_entry_files();
        if let Some(refusal) = view.refusal()
            && !has_corrupt_file
        {
            plan.add_refused_store(view, refusal);
        }

        for scan in corrupt {
            let severity = plan.add_corrupt_group(scan, supplies);
            plan.exit = plan.exit.max(severity);
            has_corrupt_file |= scan.log.scan_failure.is_some();
        }

        if has_corrupt_file {
            plan.add_replacement("write the logs to new SST files, and delete the corrupt ones");
        }
        plan
    }

    /// Adds the step or the obstacle for a store that an open refuses before it reads any group.
    fn add_refused_store(&mut self, view: &View, refusal: &Error) {
        self.exit = Exit::from_store(refusal);

        match view.current() {
            Current::Known {
                manifest,
                refusal: None,
            } => {
                self.exit = Exit::Corrupt;
                self.store = StoreRepair::WriteCurrent(manifest.clone());
                self.add_step(format!("write CURRENT, which named {manifest}"), Loss::None);
            }
            // Even with its file `CURRENT`, the store would not open.
            Current::Known {
                refusal: Some(later_refusal),
                ..
            } => self.add_loss_of_writes(view, later_refusal),
            Current::Unknown { manifests } => self.obstacles.push(format!(
                "the store: CURRENT is missing and could name any of {manifests} files"
            )),
            _ => self.add_loss_of_writes(view, refusal),
        }
    }

    /// Adds the step that keeps only the readable writes, or the obstacle to that step.
    fn add_loss_of_writes(&mut self, view: &View, refusal: &Error) {
        if let Some(why) = obstacle(view, refusal) {
            self.obstacles.push(format!("the store: {why}"));
            return;
        }

        self.store = StoreRepair::AcceptLoss;
        let cuts = describe_cuts(view);
        let description =
            format!("write a new sync marker and a new store id for the remaining data{cuts}");
        self.add_step(description, Loss::Acknowledged);
    }

    /// Adds the steps or the obstacle for a group, and returns the severity of its corruption.
    fn add_corrupt_group(&mut self, scan: &GroupScan, supplies: &Supplies) -> Exit {
        let id = scan.states.group;
        // A group for which other nodes have supplied entries needs no other repair.
        if let Some(supply) = supplies.get(&id) {
            self.add_step(format!("group {id}: {}", supply.description), Loss::None);
            return Exit::Corrupt;
        }

        match group::plan(scan) {
            Ok(steps) if steps.is_empty() && scan.log.scan_failure.is_none() => {
                let obstacle = format!("group {id}: its records contradict each other");
                self.obstacles.push(obstacle);
                Exit::Lost
            }
            Ok(steps) => {
                let is_lossy = steps.iter().any(Step::is_lossy);
                self.steps.extend(steps);
                if is_lossy { Exit::Lost } else { Exit::Corrupt }
            }
            Err(why) => {
                self.obstacles.push(format!("group {id}: {why}"));
                Exit::Lost
            }
        }
    }

    /// Adds the step or the obstacle for a corrupt SST file in a store whose groups are intact.
    pub fn add_corrupt_family(&mut self, family: &str) {
        let belongs_to_application = !COLUMN_FAMILIES.contains(&family);
        if belongs_to_application {
            let why = format!("column family {family:?}: its data has no other copy in the store");
            self.add_obstacle(why);
            return;
        }

        self.add_replacement("write the logs to new SST files; only deleted records are corrupt");
    }

    /// Adds the one step that replaces the SST files of all the store's own families.
    fn add_replacement(&mut self, description: &str) {
        if !self.replaces_sst_files {
            self.replaces_sst_files = true;
            self.exit = self.exit.max(Exit::Corrupt);
            self.add_step(description.to_owned(), Loss::None);
        }
    }

    /// Adds an obstacle if the repair would leave a store on which no node starts.
    pub fn check_start(&mut self, view: &View, scans: &[GroupScan]) {
        if self.steps.is_empty() || !self.obstacles.is_empty() {
            return;
        }

        if view.groups().is_err() {
            self.add_obstacle("the store: RocksDB cannot list its groups".to_owned());
        } else if self.store == StoreRepair::AcceptLoss
            && let Some(why) = obstacle_to_new_cluster(view, scans)
        {
            self.add_obstacle(format!(
                "the store: its node would have to force a new cluster, but {why}"
            ));
        }
    }

    fn add_obstacle(&mut self, why: String) {
        self.exit = self.exit.max(Exit::Lost);
        self.obstacles.push(why);
    }

    /// Adds a step that only describes the repair of the database, or the use of a supply.
    fn add_step(&mut self, description: String, loss: Loss) {
        self.steps.push(Step {
            description,
            loss,
            change: None,
        });
    }

    pub fn is_lossy(&self) -> bool {
        self.steps.iter().any(Step::is_lossy)
    }

    /// Returns the changes of records, in order.
    pub fn changes(&self) -> Vec<Change> {
        let steps = self.steps.iter();
        steps.filter_map(|step| step.change.clone()).collect()
    }
}

/// Returns why the remaining data cannot become a store, or `None` if it can.
fn obstacle(view: &View, refusal: &Error) -> Option<&'static str> {
    if Exit::from_store(refusal) == Exit::Newer {
        return Some("it needs a newer raft-rocks");
    }
    if !view.is_readable() {
        return Some("RocksDB cannot read the database");
    }
    if view.is_inconsistent() {
        return Some(
            "some column families were flushed past the end of the remaining WAL; together they \
             are no state that the store ever had",
        );
    }

    let has_lost_only_writes = match refusal {
        Error(Reason::AcknowledgedWritesLost { .. }) => true,
        Error(Reason::Corruption { kind, .. }) => matches!(
            kind,
            CorruptionKind::Wal
                | CorruptionKind::Manifest
                | CorruptionKind::SyncMarker
                | CorruptionKind::SyncMarkerMissing
                | CorruptionKind::SyncMarkerForeign
        ),
        _ => false,
    };
    if has_lost_only_writes {
        None
    } else {
        Some("the missing or corrupt files have no other copy in the store")
    }
}

/// Returns why no group could start under a new store id, which only a plain `RawNode` and
/// `DurableNode::force_new_cluster` accept.
fn obstacle_to_new_cluster(view: &View, scans: &[GroupScan]) -> Option<&'static str> {
    let needs_new_cluster =
        |scan: &GroupScan| node_records::has_durable_node(view, scan.states.group);
    if scans.is_empty() || !scans.iter().all(needs_new_cluster) {
        return None;
    }

    let mut states = scans.iter().flat_map(|scan| &scan.states.conf_state);
    if states.all(|state| state.conf_state.voters.is_empty()) {
        Some("it has not received a state yet")
    } else if Rows::read(view) == Rows::Unreadable {
        Some("the data of the application is corrupt")
    } else {
        None
    }
}

fn describe_cuts(view: &View) -> String {
    let cuts = view.wal_cuts();
    let cuts = cuts.iter().map(|cut| {
        let cut_bytes = cut.len - cut.kept;
        format!(
            "; cut the last {cut_bytes} of {} bytes of {}",
            cut.len, cut.name
        )
    });
    let mut text: String = cuts.collect();

    let manifest_bytes = view.unread_manifest_bytes();
    if manifest_bytes > 0 {
        text += &format!("; cut the last {manifest_bytes} bytes of the MANIFEST");
    }
    text
}
