//! The injection of faults. Each function here also ends the fault that it begins.

mod runtime;

use std::ops::Range;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use fastrand::Rng;
use nix::sys::signal::Signal;
use raft_rocks_testkit::repeat_during;

use crate::cluster::Cluster;
use crate::member::{Member, ids};
use crate::plan::{Fault, Round};
use crate::protocol::Kind;

/// The length of a fault: from less than an election timeout to more than a node's timeout of
/// requests.
const FAULT_MILLIS: Range<u64> = 100..2500;
/// The time until a crash interrupts a restart or a join.
const INTERRUPTION_MILLIS: Range<u64> = 0..400;
/// The time until a crash interrupts a handover.
const HANDOVER_MILLIS: Range<u64> = 0..20;
/// The length of a slow sync: from a tick to more than an election timeout.
const SLOW_SYNC_MILLIS: [u64; 4] = [50, 150, 300, 1500];
/// The time after which a greedy program takes the disk space that a node has freed.
const TOP_UP_INTERVAL: Duration = Duration::from_millis(20);

pub fn run_rounds(cluster: &Cluster) -> Result<()> {
    let rounds = &cluster.plan.rounds;
    rounds
        .iter()
        .try_for_each(|round| run_round(cluster, *round))
}

/// Injects the faults of a round into a healthy cluster, and waits until it is healthy again.
fn run_round(cluster: &Cluster, round: Round) -> Result<()> {
    let mut nemesis = Nemesis {
        cluster,
        rng: Rng::with_seed(round.seed),
        leader: cluster.wait_for("a leader", || cluster.leader())?.id,
        crash: round.crash,
    };

    nemesis.strike(round.fault)?;
    nemesis.crash_after(INTERRUPTION_MILLIS)?;
    cluster.wait_for_service()
}

struct Nemesis<'a> {
    cluster: &'a Cluster<'a>,
    rng: Rng,
    /// The leader at the beginning of the round.
    leader: u64,
    /// The round's second fault, until it strikes.
    crash: Option<Fault>,
}

impl Nemesis<'_> {
    fn strike(&mut self, fault: Fault) -> Result<()> {
        let mut victims = self.choose_order(fault);
        let others = victims.split_off(self.choose_count(fault, victims.len()));
        let first = victims.first().context("no victim")?;
        let position = self
            .cluster
            .history
            .lock()
            .begin_strike(fault, ids(&victims));

        let result = match fault {
            Fault::Kill => self.kill(&victims),
            Fault::CutOne | Fault::CutMajority | Fault::CutAll => self.cut_power(&victims),
            Fault::Pause => self.pause(&victims),
            Fault::OneWayPartition if self.rng.bool() => self.partition(&[(&victims, &others)]),
            Fault::OneWayPartition => self.partition(&[(&others, &victims)]),
            Fault::TwoWayPartition => self.partition(&[(&victims, &others), (&others, &victims)]),
            Fault::FullDisk => self.fill_disks(&victims),
            Fault::SlowSyncs => self.slow_syncs(&victims),
            Fault::Handover => self.operate(HANDOVER_MILLIS, |cluster| cluster.hand_over()),
            Fault::Replacement if self.cluster.plan.setup.kind == Kind::Grpc => {
                self.replace_by_removal(first)
            }
            Fault::Replacement => self.replace(first),
            Fault::HangingDisk => self.hang_disk(first),
            Fault::CorruptFiles => self.corrupt_files(first),
            Fault::WipeOne | Fault::WipeAll => self.wipe_in_turn(&victims),
            Fault::Removal => self.remove_and_invite(first),
            Fault::Move => self.move_away(first),
            Fault::RollingRestart => self.restart_in_turn(&victims),
            Fault::ForeignCluster => self.connect_foreign_cluster(),
            Fault::RepeatedInit => self.repeat_init(&victims),
            Fault::InitAfterWipe => self.init_after_wipe(first),
            Fault::InitWithOwnSeed => self.init_with_own_seed(first),
        };

        self.cluster.history.lock().end_strike(position);
        result.context(fault)
    }

    /// Returns the members in a random order, which often begins with the leader.
    fn choose_order(&mut self, fault: Fault) -> Vec<Arc<Member>> {
        let mut members = self.cluster.members();
        self.rng.shuffle(&mut members);

        if matches!(fault, Fault::Handover | Fault::HangingDisk) || self.rng.u8(..3) == 0 {
            members.sort_by_key(|member| member.id != self.leader);
        }
        members
    }

    fn choose_count(&mut self, fault: Fault, members: usize) -> usize {
        match fault {
            Fault::CutOne
            | Fault::Handover
            | Fault::Replacement
            | Fault::HangingDisk
            | Fault::CorruptFiles
            | Fault::WipeOne
            | Fault::Removal
            | Fault::Move
            | Fault::InitAfterWipe
            | Fault::InitWithOwnSeed => 1,
            Fault::Pause | Fault::OneWayPartition | Fault::TwoWayPartition => {
                self.rng.usize(1..=members / 2)
            }
            Fault::Kill | Fault::FullDisk | Fault::SlowSyncs => self.rng.usize(1..=members),
            Fault::CutMajority => members / 2 + 1,
            Fault::CutAll
            | Fault::WipeAll
            | Fault::RollingRestart
            | Fault::ForeignCluster
            | Fault::RepeatedInit => members,
        }
    }

    #[expect(clippy::disallowed_methods, reason = "the time is a part of the fault")]
    fn sleep(&mut self, millis: Range<u64>) {
        thread::sleep(Duration::from_millis(self.rng.u64(millis)));
    }

    /// Injects the round's second fault, if there is one and it has not struck yet.
    fn crash_after(&mut self, millis: Range<u64>) -> Result<()> {
        let Some(crash) = self.crash.take() else {
            return Ok(());
        };
        self.sleep(millis);
        self.strike(crash)
    }

    /// Lets a fault last. The victims of a second fault also restart during it.
    fn hold(&mut self) -> Result<()> {
        self.crash_after(FAULT_MILLIS)?;
        self.sleep(FAULT_MILLIS);
        Ok(())
    }

    /// Lets a fault of a minority last. With the runtime, half of these faults go on until the
    /// majority has served, however busy the machine is. The state of the victims is then stale.
    fn hold_against_minority(&mut self) -> Result<()> {
        let setup = self.cluster.plan.setup;
        if setup.kind == Kind::Grpc && (setup.control.is_some() || self.rng.bool()) {
            self.cluster.wait_for_progress()?;
        }
        self.hold()
    }

    fn kill(&mut self, victims: &[Arc<Member>]) -> Result<()> {
        victims.iter().try_for_each(|victim| victim.kill())?;
        self.release(victims);
        Ok(())
    }

    fn cut_power(&mut self, victims: &[Arc<Member>]) -> Result<()> {
        // The kills come first, because a file system can report a sync as successful while it
        // shuts down, and discard its data. ext4 and xfs of Linux 6.18 do that for new blocks.
        victims.iter().try_for_each(|victim| victim.kill())?;
        for victim in victims {
            victim.volume.lock().cut_power(self.rng.fork())?;
        }

        for victim in victims {
            victim.wait()?;
            victim.volume.lock().restore_power()?;
        }
        self.release(victims);
        Ok(())
    }

    /// Lets the victims of a crash restart, the former leader last. Its log is the longest, and
    /// would hide the entries that the others have lost.
    fn release(&mut self, victims: &[Arc<Member>]) {
        let mut victims = victims.to_vec();
        victims.sort_by_key(|victim| victim.id == self.leader);

        if let Some((last, others)) = victims.split_last() {
            others.iter().for_each(|victim| victim.release());
            self.sleep(FAULT_MILLIS);
            last.release();
        }
    }

    fn pause(&mut self, victims: &[Arc<Member>]) -> Result<()> {
        victims
            .iter()
            .try_for_each(|victim| victim.signal(Signal::SIGSTOP))?;
        self.hold_against_minority()?;
        victims
            .iter()
            .try_for_each(|victim| victim.signal(Signal::SIGCONT))
    }

    /// Drops the messages from the first to the second side of each pair.
    fn partition(&mut self, directions: &[(&Side, &Side)]) -> Result<()> {
        for &(senders, receivers) in directions {
            for sender in senders {
                self.cluster.set_unreachable(sender, &ids(receivers));
            }
        }

        self.hold_against_minority()?;
        for member in self.cluster.members() {
            self.cluster.set_unreachable(&member, &[]);
        }
        Ok(())
    }

    fn fill_disks(&mut self, victims: &[Arc<Member>]) -> Result<()> {
        // With a little space a node refuses writes, and with none it may have to stop.
        for victim in victims {
            victim.fill_disk(if self.rng.bool() { 0 } else { 2 << 20 })?;
        }

        let is_greedy = self.rng.bool();
        if is_greedy {
            let top_up = || {
                victims
                    .iter()
                    .for_each(|victim| victim.volume.lock().top_up())
            };
            repeat_during(TOP_UP_INTERVAL, top_up, || self.hold())?;
        } else {
            self.hold()?;
        }
        victims.iter().try_for_each(|victim| victim.free_disk())
    }

    fn slow_syncs(&mut self, victims: &[Arc<Member>]) -> Result<()> {
        for victim in victims {
            let millis = self.rng.choice(SLOW_SYNC_MILLIS).unwrap_or_default();
            victim.slow_syncs_by(Duration::from_millis(millis));
        }

        // The fault lasts twice as long as others, so that a slow leader has time to hand over.
        self.sleep(FAULT_MILLIS);
        self.hold()?;
        for victim in victims {
            victim.slow_syncs_by(Duration::ZERO);
        }
        Ok(())
    }

    fn replace(&mut self, old: &Member) -> Result<()> {
        let new = self.cluster.add_joiner()?.id;
        let is_lost = self.rng.bool();
        if is_lost {
            self.cluster.retire(old)?;
        }

        self.operate(INTERRUPTION_MILLIS, |cluster| cluster.replace(old.id, new))?;
        if !is_lost {
            self.cluster.retire(old)?;
        }
        Ok(())
    }

    /// Does the work of an operator on another thread, so that the second fault can interrupt it.
    fn operate(
        &mut self,
        crash_millis: Range<u64>,
        work: impl FnOnce(&Cluster) -> Result<()> + Send,
    ) -> Result<()> {
        let cluster = self.cluster;
        thread::scope(|scope| {
            scope.spawn(|| cluster.record(work(cluster)));
            self.crash_after(crash_millis)
        })
    }
}

/// The members on one side of a partition.
type Side = [Arc<Member>];
