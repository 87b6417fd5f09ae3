//! The steps that make a store open again, and whether they lose data.

mod group;

use raft_rocks::COLUMN_FAMILIES;
use raft_rocks::Error;
use raft_rocks::internal::{CorruptionKind, Reason};
use raft_rocks::tools::{Change, Current, View};

use self::group::Step;
use crate::exit::Exit;
use crate::scan::GroupScan;
use crate::supply::Supplies;

/// The repair of the database as a whole, which precedes that of its groups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreRepair {
    Nothing,
    /// Names this MANIFEST in `CURRENT`; loses nothing.
    WriteCurrent(String),
    /// Keeps what is readable of the WALs, under a new store id.
    AcceptLoss,
    /// Writes the records of all groups to new SST files; loses nothing.
    ReplaceTables,
}

/// The repair of a store.
pub struct RepairPlan {
    pub store: StoreRepair,
    /// All steps in order.
    pub steps: Vec<Step>,
    /// Why the store cannot be repaired; empty if it can.
    pub obstacles: Vec<String>,
    /// The severity of the corruption.
    pub exit: Exit,
}

impl RepairPlan {
    /// Plans the repair of a store in which the groups `corrupt` are corrupt. Those with supplies need
    /// no other repair.
    pub fn new<'a>(
        view: &View,
        corrupt: impl Iterator<Item = &'a GroupScan>,
        supplies: &Supplies,
    ) -> RepairPlan {
        let mut plan = RepairPlan::of_store(view);
        for scan in corrupt {
            let id = scan.states.group;
            if let Some(supply) = supplies.get(&id) {
                plan.steps.push(Step {
                    what: format!("group {id}: {}", supply.what),
                    is_lossy: false,
                    changes: Vec::new(),
                });
                plan.exit = plan.exit.max(Exit::Corrupt);
                continue;
            }
            let exit = match group::plan(scan) {
                Ok(steps) if !steps.is_empty() => {
                    let is_lossy = steps.iter().any(|step| step.is_lossy);
                    plan.steps.extend(steps);
                    if is_lossy { Exit::Lost } else { Exit::Corrupt }
                }
                Ok(_) => {
                    let obstacle = format!("group {id}: its records contradict each other");
                    plan.obstacles.push(obstacle);
                    Exit::Lost
                }
                Err(why) => {
                    plan.obstacles.push(format!("group {id}: {why}"));
                    Exit::Lost
                }
            };
            plan.exit = plan.exit.max(exit);
        }
        plan
    }

    fn of_store(view: &View) -> RepairPlan {
        let mut plan = RepairPlan {
            store: StoreRepair::Nothing,
            steps: Vec::new(),
            obstacles: Vec::new(),
            exit: view.refusal().map_or(Exit::Sound, Exit::from_store),
        };
        let Some(refusal) = view.refusal() else {
            return plan;
        };
        let refusal = match view.current() {
            Current::Known {
                manifest,
                refusal: None,
            } => {
                plan.exit = Exit::Corrupt;
                plan.store = StoreRepair::WriteCurrent(manifest.clone());
                plan.steps.push(Step {
                    what: format!("write CURRENT, which named {manifest}"),
                    is_lossy: false,
                    changes: Vec::new(),
                });
                return plan;
            }
            Current::Known {
                refusal: Some(next),
                ..
            } => next,
            Current::Unknown { manifests } => {
                let why = format!(
                    "the store: CURRENT is missing and could name any of {manifests} files"
                );
                plan.obstacles.push(why);
                return plan;
            }
            _ => refusal,
        };
        match obstacle(view, refusal) {
            Some(why) => plan.obstacles.push(format!("the store: {why}")),
            None => {
                plan.store = StoreRepair::AcceptLoss;
                plan.steps.push(Step {
                    what: format!(
                        "write a new sync marker and a new store id for the remaining data{}",
                        cuts(view)
                    ),
                    is_lossy: true,
                    changes: Vec::new(),
                });
            }
        }
        plan
    }

    /// Adds the remedy for a corrupt SST file in a store whose groups are intact.
    pub fn replace_tables(&mut self, family: &str) {
        if self.store == StoreRepair::ReplaceTables && COLUMN_FAMILIES.contains(&family) {
            // One step replaces the tables of all families.
        } else if COLUMN_FAMILIES.contains(&family) {
            self.store = StoreRepair::ReplaceTables;
            self.exit = self.exit.max(Exit::Corrupt);
            self.steps.push(Step {
                what: "write the logs to new SST files; only deleted records are corrupt"
                    .to_owned(),
                is_lossy: false,
                changes: Vec::new(),
            });
        } else {
            self.exit = self.exit.max(Exit::Lost);
            let why = format!("column family {family:?}: its data has no other copy in the store");
            self.obstacles.push(why);
        }
    }

    pub fn is_lossy(&self) -> bool {
        self.steps.iter().any(|step| step.is_lossy)
    }

    /// Returns the changes of records, in order.
    pub fn changes(&self) -> Vec<Change> {
        let steps = self.steps.iter();
        steps.flat_map(|step| step.changes.clone()).collect()
    }
}

/// Returns why the remaining data cannot become a store, if so.
fn obstacle(view: &View, refusal: &Error) -> Option<&'static str> {
    if Exit::from_store(refusal) == Exit::Newer {
        return Some("it needs a newer raft-rocks");
    }
    if matches!(refusal, Error(Reason::OutdatedFormat)) {
        return Some("its format is outdated");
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
    let is_log_corruption = match refusal {
        Error(Reason::AcknowledgedWritesLost { .. }) => true,
        Error(Reason::Corruption { kind, .. }) => match kind {
            CorruptionKind::Wal
            | CorruptionKind::SyncMarker
            | CorruptionKind::SyncMarkerMissing
            | CorruptionKind::SyncMarkerForeign => true,
            CorruptionKind::FormatRecord => false,
            _ => !view.wal_cuts().is_empty(),
        },
        other => Exit::from_store(other) == Exit::Lost && !view.wal_cuts().is_empty(),
    };
    let lost = "the missing or corrupt files have no other copy in the store";
    (!is_log_corruption).then_some(lost)
}

fn cuts(view: &View) -> String {
    let cuts = view.wal_cuts();
    let cuts = cuts.iter().map(|cut| {
        let cut_bytes = cut.len - cut.kept;
        format!(
            "; cut the last {cut_bytes} of {} bytes of {}",
            cut.len, cut.name
        )
    });
    cuts.collect()
}
