//! The cluster and the faults that follow from a seed. This module does no I/O.

use std::fmt;
use std::time::Duration;

use clap::ValueEnum;
use fastrand::Rng;

use crate::protocol::{Control, Kind, Setup};

/// Much longer than the replication of a swap, so that a power cut exposes an early response.
const SLOW_SYNC_DELAY: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    /// SIGKILL of any number of nodes.
    Kill,
    /// SIGSTOP of a minority.
    Pause,
    /// A minority can either not send or not receive.
    OneWayPartition,
    /// A minority can neither send nor receive.
    TwoWayPartition,
    /// Another program fills the disks of any number of nodes.
    FullDisk,
    /// The syncs of any number of nodes are slow.
    SlowSyncs,
    /// The leader passes its lead on.
    Handover,
    /// A new node joins, and takes the place of a running or a lost one.
    Replacement,
    /// A power cut of one node.
    CutOne,
    /// A power cut of a majority.
    CutMajority,
    /// A power cut of all nodes.
    CutAll,
    /// The syncs of the leader do not return, while the others have to serve.
    HangingDisk,
    /// The files of one node are corrupted until it notices, and its volume is then wiped.
    CorruptFiles,
    /// One node starts with an empty volume.
    WipeOne,
    /// All volumes are wiped in turn, each as soon as the previous node is ready.
    WipeAll,
    /// A member is removed, wiped, and invited again under its number.
    Removal,
    /// A node starts at a new address.
    Move,
    /// All nodes shut down in turn, each as soon as the previous one is ready.
    RollingRestart,
    /// The connections of another cluster, with the same authority and numbers, reach this one.
    ForeignCluster,
    /// Each member gets init again.
    RepeatedInit,
    /// A node gets init after the wipe of its volume.
    InitAfterWipe,
    /// A node whose only seed is itself gets init after the wipe of its volume.
    InitWithOwnSeed,
}

impl Fault {
    pub fn is_power_cut(self) -> bool {
        matches!(self, Fault::CutOne | Fault::CutMajority | Fault::CutAll)
    }

    pub fn is_crash(self) -> bool {
        self == Fault::Kill || self.is_power_cut()
    }

    /// Returns whether members of this kind are built to handle the fault.
    pub fn applies_to(self, kind: Kind) -> bool {
        match self {
            Fault::Kill
            | Fault::Pause
            | Fault::OneWayPartition
            | Fault::TwoWayPartition
            | Fault::CutOne
            | Fault::CutMajority
            | Fault::CutAll => true,
            Fault::FullDisk | Fault::SlowSyncs | Fault::Handover | Fault::Replacement => {
                kind != Kind::RawNodes
            }
            _ => kind == Kind::Grpc,
        }
    }

    pub fn needs_image(self) -> bool {
        self == Fault::FullDisk || self.is_power_cut()
    }
}

impl Control {
    /// Returns the kinds of members that can make this mistake. The first is the default.
    pub fn kinds(self) -> &'static [Kind] {
        match self {
            Control::NoSync | Control::LocalReads => &[Kind::DurableNode, Kind::Grpc],
            Control::EarlyAck => &[Kind::RawNodes],
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Fault::Kill => "kill",
            Fault::Pause => "pause",
            Fault::OneWayPartition => "one-way partition",
            Fault::TwoWayPartition => "two-way partition",
            Fault::FullDisk => "full disk",
            Fault::SlowSyncs => "slow syncs",
            Fault::Handover => "handover",
            Fault::Replacement => "replacement",
            Fault::CutOne => "power cut of one",
            Fault::CutMajority => "power cut of a majority",
            Fault::CutAll => "power cut of all",
            Fault::HangingDisk => "hanging disk",
            Fault::CorruptFiles => "corrupt files",
            Fault::WipeOne => "wipe of one volume",
            Fault::WipeAll => "wipe of all volumes",
            Fault::Removal => "removal and join",
            Fault::Move => "move",
            Fault::RollingRestart => "rolling restart",
            Fault::ForeignCluster => "foreign cluster",
            Fault::RepeatedInit => "repeated init",
            Fault::InitAfterWipe => "init after a wipe",
            Fault::InitWithOwnSeed => "init with its own seed",
        })
    }
}

/// The faults between two times at which all members serve.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Round {
    pub fault: Fault,
    /// A kill or power cut during the fault or, if that is a crash itself, during the restart.
    pub crash: Option<Fault>,
    /// Chooses the victims and durations.
    pub seed: u64,
}

#[derive(Debug, PartialEq)]
pub struct Plan {
    pub seed: u64,
    pub setup: Setup,
    pub rounds: Vec<Round>,
}

impl Plan {
    /// Returns a plan with a round for each of `faults`, in a random order.
    pub fn new(seed: u64, kind: Kind, faults: &[Fault]) -> Self {
        let mut rng = Rng::with_seed(seed);

        // Any four seeds in a row have both sizes with both machines.
        let setup = Setup {
            kind,
            voters: if seed % 4 < 2 { 3 } else { 5 },
            has_data_in_store: seed % 2 == 1,
            has_small_memtables: rng.bool(),
            kept_bytes: if rng.bool() { 64 << 10 } else { 512 << 10 },
            sync_delay: if seed.is_multiple_of(3) {
                SLOW_SYNC_DELAY
            } else {
                Duration::ZERO
            },
            control: None,
        };

        let crashes = Vec::from_iter(faults.iter().copied().filter(|fault| fault.is_crash()));
        let mut rounds = Vec::new();
        for &fault in faults {
            let crash = if rng.bool() {
                rng.choice(&crashes).copied()
            } else {
                None
            };
            rounds.push(Round {
                fault,
                crash,
                seed: rng.u64(..),
            });
        }

        rng.shuffle(&mut rounds);
        Plan {
            seed,
            setup,
            rounds,
        }
    }

    /// Returns the highest id that a node can get. Each round adds at most one node.
    pub fn nodes_max(&self) -> u64 {
        self.setup.voters + self.rounds.len() as u64
    }

    /// Returns a plan with a mistake, and the fault that exposes it.
    pub fn of_control(seed: u64, kind: Kind, control: Control) -> Self {
        let faults = match control {
            Control::NoSync => vec![Fault::CutAll; 2],
            Control::LocalReads => vec![Fault::TwoWayPartition; 2],
            // A cut loses only a few swaps here, whose keys may get no further call.
            Control::EarlyAck => vec![Fault::CutAll; 4],
        };

        let mut plan = Plan::new(seed, kind, &faults);
        if control == Control::EarlyAck {
            plan.setup.sync_delay = SLOW_SYNC_DELAY;
        }
        plan.setup.control = Some(control);
        plan
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_decides_the_plan() {
        let plan = |seed| Plan::new(seed, Kind::DurableNode, Fault::value_variants());
        assert_eq!(plan(7), plan(7));
        assert_ne!(plan(7).rounds, plan(8).rounds);
    }
}
