//! The members of one history, their supervisor, and the work of their operator.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use raft_rocks_demo::free_addresses;
use raft_rocks_testkit::DEADLINE;

use crate::history::{History, SUCCESSES_MIN};
use crate::member::Member;
use crate::plan::Plan;
use crate::protocol::{Replica, Request, Response, Settings, Start};
use crate::volume::{Images, Volume};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Cluster<'a> {
    pub history: Arc<Mutex<History>>,
    /// The members that are not retired, by ascending id.
    members: Mutex<Vec<Arc<Member>>>,
    plan: &'a Plan,
    images: Option<&'a Images>,
    /// The directory for the files of the history.
    dir: &'a Path,
    addresses: Vec<String>,
    epoch: SystemTime,
}

impl<'a> Cluster<'a> {
    pub fn new(plan: &'a Plan, images: Option<&'a Images>, dir: &'a Path) -> Result<Self> {
        // Each round adds at most one node.
        let addresses = free_addresses(plan.setup.voters as usize + plan.rounds.len())?;
        Ok(Cluster {
            history: Arc::new(Mutex::new(History::new())),
            members: Mutex::default(),
            plan,
            images,
            dir,
            addresses,
            epoch: SystemTime::now(),
        })
    }

    pub fn members(&self) -> Vec<Arc<Member>> {
        self.members.lock().clone()
    }

    /// Records an error as a failure of the history, which ends all waits.
    pub fn record(&self, result: Result<()>) {
        if let Err(error) = result {
            self.history.lock().failures.push(format!("{error:#}"));
        }
    }

    /// Starts each member that has stopped, unless a fault holds it down.
    pub fn supervise(&self) {
        for member in self.members() {
            self.record(member.supervise(&self.addresses));
        }
    }

    /// Creates a member under the next id, and waits until its first start is complete.
    pub fn add_member(&self, start: Start) -> Result<u64> {
        let id = self.members.lock().last().map_or(1, |last| last.id + 1);
        let log_path = self.dir.join(format!("node-{id}.log"));
        let volume = match self.images {
            Some(images) => {
                let (volume, system) = images.create(self.plan.seed.wrapping_add(id))?;
                std::fs::write(&log_path, format!("the disk has {}\n", system.name()))?;
                volume
            }
            None => Volume::Directory(self.saved_store(id)),
        };

        let settings = Settings {
            id,
            dir: volume.store(),
            start,
            setup: self.plan.setup,
            unreachable: Vec::new(),
            epoch: self.epoch,
        };
        let member = Arc::new(Member::new(
            settings,
            volume,
            log_path,
            Arc::clone(&self.history),
        ));
        self.members.lock().push(Arc::clone(&member));

        self.wait_for(&format!("the first start of node {id}"), || {
            let response = member.ask(&Request::SetUnreachable(Vec::new()));
            (response == Response::Done).then_some(id)
        })
    }

    /// Ends a member for good, and verifies its store.
    pub fn retire(&self, member: &Member) -> Result<()> {
        member.retire()?;
        self.members.lock().retain(|other| other.id != member.id);
        Ok(())
    }

    /// Polls until there is a result.
    ///
    /// # Errors
    /// The history has failed, or the deadline has passed.
    #[expect(clippy::disallowed_methods, reason = "between two polls")]
    pub fn wait_for<T>(&self, goal: &str, mut poll: impl FnMut() -> Option<T>) -> Result<T> {
        let start = Instant::now();
        while start.elapsed() < DEADLINE {
            ensure!(
                self.history.lock().failures.is_empty(),
                "the run has ended before {goal}"
            );
            if let Some(result) = poll() {
                return Ok(result);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        bail!("timed out after {DEADLINE:?} while waiting for {goal}")
    }

    /// Returns a member that takes itself for the leader.
    pub fn leader(&self) -> Option<Arc<Member>> {
        self.members()
            .into_iter()
            .find(|member| member.ask(&Request::CheckLead) == Response::Done)
    }

    /// Waits until the group has acknowledged further calls, and each member has applied them.
    pub fn wait_for_service(&self) -> Result<()> {
        let before = self.history.lock().counts;
        self.wait_for("new swaps and reads", || {
            let now = self.history.lock().counts;
            let successes = (now.swaps - before.swaps).min(now.reads - before.reads);
            (successes >= SUCCESSES_MIN).then_some(())
        })?;

        // A node that has lost its writes in a control may never serve again.
        if self.plan.setup.control.is_some() {
            return Ok(());
        }

        for member in self.members() {
            self.wait_for(&format!("a read on node {}", member.id), || {
                read_replica(&member)
            })?;
            member.forget_full_disk();
        }
        Ok(())
    }

    /// Waits until each request to a running process has its outcome. The clients must have ended.
    pub fn wait_for_all_responses(&self) -> Result<()> {
        self.wait_for("the outcomes of all requests", || {
            self.members()
                .iter()
                .all(|member| member.backlog() == Some(0))
                .then_some(())
        })
    }

    pub fn hand_over(&self) -> Result<()> {
        self.wait_for("a handover", || {
            (self.leader()?.ask(&Request::HandOver) == Response::Done).then_some(())
        })
    }

    /// Makes the node `new` a voter in place of `old`. Any outcome can be unknown, so each step
    /// follows from a read of the members.
    pub fn replace(&self, old: u64, new: u64) -> Result<()> {
        self.wait_for(
            &format!("the replacement of node {old} by node {new}"),
            || {
                let leader = self.leader()?;
                let replica = read_replica(&leader)?;
                if replica.learners.contains(&new) {
                    leader.ask(&Request::Replace { old, new });
                } else if !replica.voters.contains(&new) {
                    leader.ask(&Request::AddLearner { id: new });
                }

                (!replica.voters.contains(&old)).then_some(())
            },
        )
    }

    /// Checks that all members have the same state at the same index. The clients must have ended.
    pub fn compare_replicas(&self) -> Result<()> {
        let members = self.members();
        let replicas = self.wait_for("equal applied indexes", || {
            let replicas: Vec<Replica> = members
                .iter()
                .map(|member| read_replica(member))
                .collect::<Option<_>>()?;
            let indexes = &replicas.first()?.applied_indexes;
            replicas
                .iter()
                .all(|replica| replica.applied_indexes == *indexes)
                .then_some(replicas)
        })?;

        let first = replicas.first().context("the cluster is empty")?;
        for (member, replica) in members.iter().zip(&replicas) {
            ensure!(
                replica == first,
                "the replicas differ: node {} has {replica:?}, and another {first:?}",
                member.id
            );
        }
        Ok(())
    }

    /// Keeps the stores of a failed history among its files.
    pub fn save_stores(&self) -> Result<()> {
        for member in self.members() {
            member.volume.lock().save(&self.saved_store(member.id))?;
        }
        Ok(())
    }

    fn saved_store(&self, id: u64) -> PathBuf {
        self.dir.join(format!("store-{id}"))
    }
}

fn read_replica(member: &Member) -> Option<Replica> {
    match member.ask(&Request::GetReplica) {
        Response::Replica(replica) => Some(replica),
        _ => None,
    }
}
