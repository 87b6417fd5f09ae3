//! The members of one history, their supervisor, and the work of their operator.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use raft_rocks_testkit::{DEADLINE, cluster};

use crate::history::{History, SUCCESSES_MIN};
use crate::member::{Member, ids};
use crate::network::Network;
use crate::plan::Plan;
use crate::protocol::{Endpoint, Kind, Replica, Request, Response, Settings, Start};
use crate::volume::{Images, Volume};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Cluster<'a> {
    pub history: Arc<Mutex<History>>,
    pub plan: &'a Plan,
    pub network: Network,
    /// The directory with the certificates for the gRPC runtime.
    pub certificates: PathBuf,
    /// The members that are not retired, by ascending id.
    members: Mutex<Vec<Arc<Member>>>,
    images: Option<&'a Images>,
    /// The directory of these processes takes all files of the history.
    processes: cluster::Cluster<PathBuf>,
    epoch: SystemTime,
}

impl<'a> Cluster<'a> {
    pub fn new(plan: &'a Plan, images: Option<&'a Images>, dir: &Path) -> Result<Self> {
        Ok(Cluster {
            history: Arc::new(Mutex::new(History::new())),
            plan,
            network: Network::default(),
            certificates: dir.join("certificates"),
            members: Mutex::default(),
            images,
            processes: cluster::Cluster::new(dir.to_owned(), plan.nodes_max())?,
            epoch: SystemTime::now(),
        })
    }

    /// Returns a separate cluster with the same certificates, whose files are among those of this.
    pub fn new_foreign(&self, plan: &'a Plan) -> Result<Self> {
        let dir = tempfile::TempDir::with_prefix_in("foreign-", self.processes.root())?.keep();
        Ok(Cluster {
            certificates: self.certificates.clone(),
            epoch: self.epoch,
            ..Cluster::new(plan, self.images, &dir)?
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
            self.record(member.supervise(self.processes.addresses()));
        }
    }

    /// Creates the members of a new cluster. In the runtime, all of them are seeds of each.
    pub fn add_initial_members(&self) -> Result<()> {
        let ids = 1..=self.plan.setup.voters;
        let endpoints = ids.clone().map(|id| self.open_endpoint(id));
        let endpoints = endpoints.collect::<Result<Vec<_>>>()?;
        let seeds = Vec::from_iter(endpoints.iter().flatten().map(|endpoint| endpoint.address));

        for (id, mut endpoint) in ids.zip(endpoints) {
            if let Some(endpoint) = &mut endpoint {
                endpoint.seeds.clone_from(&seeds);
            }
            self.add_member(id, Start::Bootstrap, endpoint)?;
        }
        Ok(())
    }

    /// Creates a node under the next id, which is to join the cluster.
    pub fn add_joiner(&self) -> Result<Arc<Member>> {
        let id = self.members.lock().last().map_or(1, |last| last.id + 1);
        self.add_member(id, Start::Join, self.open_endpoint(id)?)
    }

    /// Opens a relay to the node `id`, whose seeds are the current members. Returns `None` for the
    /// kinds with the transport of the guide.
    fn open_endpoint(&self, id: u64) -> Result<Option<Endpoint>> {
        if self.plan.setup.kind != Kind::Grpc {
            return Ok(None);
        }

        let listen = self.processes.address(id).parse()?;
        Ok(Some(Endpoint {
            address: self.network.open(id, listen)?,
            listen,
            seeds: self.announced_addresses()?,
            has_default_tick: false,
            certificates: self.certificates.clone(),
        }))
    }

    pub fn announced_addresses(&self) -> Result<Vec<SocketAddr>> {
        self.members()
            .iter()
            .map(|member| Ok(member.endpoint()?.address))
            .collect()
    }

    /// Creates a member, and waits until its first start is complete.
    fn add_member(&self, id: u64, start: Start, endpoint: Option<Endpoint>) -> Result<Arc<Member>> {
        let program = Arc::clone(self.processes.node(id));
        let volume = match self.images {
            Some(images) => {
                let (volume, system) = images.create(self.plan.seed.wrapping_add(id))?;
                writeln!(program.open_log()?, "the disk has {}", system.name())?;
                volume
            }
            None => Volume::Directory(self.processes.dir(id)),
        };

        let settings = Settings {
            id,
            dir: volume.store(),
            start,
            setup: self.plan.setup,
            unreachable: Vec::new(),
            epoch: self.epoch,
            endpoint,
        };
        let member = Arc::new(Member::new(
            settings,
            volume,
            program,
            Arc::clone(&self.history),
        ));
        self.members.lock().push(Arc::clone(&member));

        self.wait_for(&format!("the first start of node {id}"), || {
            let response = member.ask(&Request::SetUnreachable(Vec::new()));
            (response == Response::Done).then_some(())
        })?;
        Ok(member)
    }

    /// Drops the messages from `sender` to the nodes `receivers`, and no others of it.
    pub fn set_unreachable(&self, sender: &Member, receivers: &[u64]) {
        self.network.set_unreachable(sender.id, receivers);
        sender.set_unreachable(receivers);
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

    /// Waits until the group has acknowledged further calls.
    pub fn wait_for_progress(&self) -> Result<()> {
        let before = self.history.lock().counts;
        self.wait_for("new swaps and reads", || {
            let now = self.history.lock().counts;
            let successes = (now.swaps - before.swaps).min(now.reads - before.reads);
            (successes >= SUCCESSES_MIN).then_some(())
        })
    }

    /// Waits until the group has acknowledged further calls, and each member has applied them.
    pub fn wait_for_service(&self) -> Result<()> {
        self.wait_for_progress()?;

        // A node that has lost its writes in a control may never serve again.
        if self.plan.setup.control.is_some() {
            return Ok(());
        }

        for member in self.members() {
            self.wait_for(&format!("a read on node {}", member.id), || {
                read_replica(&member)
            })?;
            if self.plan.setup.kind == Kind::Grpc {
                self.wait_for_all_voters(&member)?;
                self.wait_until_ready(&member)?;
            }
            member.forget_full_disk();
        }
        Ok(())
    }

    /// Waits until a runtime lists exactly the members as its voters, and no learner.
    pub fn wait_for_all_voters(&self, member: &Member) -> Result<()> {
        let voters = ids(&self.members());
        let goal = format!("the voters {voters:?} on node {}", member.id);
        self.wait_for(&goal, || {
            let replica = read_replica(member)?;
            (replica.voters == voters && replica.learners.is_empty()).then_some(())
        })
    }

    /// Waits until a runtime passes the probe for readiness.
    pub fn wait_until_ready(&self, member: &Member) -> Result<()> {
        self.wait_for(&format!("the readiness of node {}", member.id), || {
            member.is_ready().then_some(())
        })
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
        if self.plan.setup.kind == Kind::Hosts {
            return self.replace_in_all_groups(old, new);
        }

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

    /// Does the same for the groups of hosts. Each host takes the steps that are due in the groups
    /// that it leads.
    fn replace_in_all_groups(&self, old: u64, new: u64) -> Result<()> {
        let goal = format!("the replacement of node {old} by node {new} in all groups");
        self.wait_for(&goal, || {
            let mut members = self.members();
            for member in &members {
                member.ask(&Request::AddLearner { id: new });
                member.ask(&Request::Replace { old, new });
            }

            members.retain(|member| member.id != old && member.id != new);
            let replica = read_replica(members.first()?)?;
            (!replica.voters.contains(&old)).then_some(())
        })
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
            member.volume.lock().save(&self.processes.dir(member.id))?;
        }
        Ok(())
    }
}

pub fn read_replica(member: &Member) -> Option<Replica> {
    match member.ask(&Request::GetReplica) {
        Response::Replica(replica) => Some(replica),
        _ => None,
    }
}
