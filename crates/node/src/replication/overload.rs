//! The rule for overload. A leader decides here on the commands of all members, itself included.
//!
//! **The needed voters.** A commit needs the leader, and just enough voters that take entries. A
//! voter that is silent, stalled or out of disk space takes none. Among the others, the leader
//! relies first on those that keep up, and then on those with a slow machine; see [`Standing`]. If
//! they form no majority, it needs all voters. This one set decides on the pace of the commands, on
//! the members that get entries despite a full [backlog](crate::ready::backlog), and on those for
//! which the log keeps entries.
//!
//! **The pace.** The machines of the leader and of the needed voters set it, each through its
//! [`Throttle`]. A member that is not needed delays no command. It falls behind, first in its
//! backlog and then in its log.
//!
//! **Waiting.** No command waits at the leader. A refused one waits on the node of its caller,
//! which alone knows its deadline, and which proposes it again. That node keeps its place in the
//! leader's [`Line`], so all nodes get equal shares, however fast they retry.
//!
//! **Refusals.** [`Overload::admit`] has the four cases.

mod line;
mod throttle;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raft::{Raft, Storage};

use self::line::Line;
use self::throttle::Throttle;
use crate::envelope::content::{Report, SpaceFor};
use crate::error::{Error, Reason, Result};

/// The election timeouts for which a follower has to keep up after a setback, before the leader
/// relies on it in place of a slow machine. A disk that frees a little space now and then would
/// otherwise let the backlog of that machine grow in bursts.
const PROBATION_ELECTIONS: usize = 2;

/// How the entries have reached a follower lately.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Delivery {
    Timely,
    /// Its log is more than half an election timeout behind the commit index.
    Late,
    /// It has not responded, or has acknowledged none of its entries, for an election timeout.
    Stopped,
    /// It has not responded to this leader yet.
    #[default]
    Unknown,
}

/// The order in which the leader relies on the followers that take entries, beginning with the one
/// that it would rather do without.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    OnProbation {
        matched_index: u64,
    },
    /// The probation counts first, because even a fast machine is overloaded for a moment when it
    /// catches up after a setback.
    Slow {
        probation_ticks: Reverse<usize>,
        applied_index: u64,
    },
    Fast {
        matched_index: u64,
    },
}

/// The load of one follower.
#[derive(Default)]
struct Load {
    throttle: Throttle,
    delivery: Delivery,
    is_disk_full: bool,
    is_backlog_full: bool,
    probation_ticks: usize,
    /// The standing from which `is_needed` was chosen.
    ranked_as: Option<Standing>,
    is_needed: bool,
}

impl Load {
    /// Returns `None` if the follower takes no entries.
    fn standing(&self, matched_index: u64) -> Option<Standing> {
        if self.is_disk_full || matches!(self.delivery, Delivery::Stopped | Delivery::Unknown) {
            return None;
        }

        Some(if self.throttle.is_engaged() {
            Standing::Slow {
                probation_ticks: Reverse(self.probation_ticks),
                applied_index: self.throttle.applied_index(),
            }
        } else if self.probation_ticks > 0 {
            Standing::OnProbation { matched_index }
        } else {
            Standing::Fast { matched_index }
        })
    }

    /// Returns the present standing of the follower `id`, whose load this is.
    fn standing_in<S: Storage>(&self, raft: &Raft<S>, id: u64) -> Option<Standing> {
        self.standing(raft.prs().get(id).map_or(0, |progress| progress.matched))
    }
}

/// A command that asks for a place in the log, and the state of the leader at that moment.
pub(crate) struct Proposal {
    /// The node of the command's caller.
    pub proposer: u64,
    pub is_fence: bool,
    /// Whether that node would apply the command in time.
    pub is_proposer_caught_up: bool,
    /// Whether an earlier command has waited for too long for the links or disks of the majority.
    pub is_commit_overdue: bool,
    pub own_report: Report,
}

/// The loads of a group in one term, as its leader sees them.
///
/// Invariants:
/// 1. The needed followers form a majority with the leader. Unless they are all other voters, each
///    of them takes entries, and none can be left out.
/// 2. While the leader or a needed follower is overloaded, the commands that wait for its machine
///    become fewer. The writes go on at half of that machine's speed.
#[derive(Default)]
pub(crate) struct Overload {
    followers: BTreeMap<u64, Load>,
    own_throttle: Throttle,
    line: Line,
    /// Whether the followers that take entries form a majority with the leader.
    has_majority: bool,
}

impl Overload {
    /// Adds and removes loads to match the members.
    pub(super) fn update_members<S: Storage>(&mut self, raft: &Raft<S>) {
        let is_member = |id| raft.prs().get(id).is_some();
        self.followers.retain(|id, _| is_member(*id));
        self.line.retain(is_member);

        for (id, _) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            self.followers.entry(*id).or_default();
        }
        self.choose_majority(raft);
    }

    /// Records the report in a follower's response.
    pub(super) fn record<S: Storage>(&mut self, raft: &Raft<S>, id: u64, report: Report) {
        let Some(load) = self.followers.get_mut(&id) else {
            return;
        };
        let kind_of = |load: &Load| load.standing(0).as_ref().map(std::mem::discriminant);
        let former_kind = kind_of(load);

        load.throttle.record(report, raft.election_timeout());
        load.is_backlog_full = report.is_backlog_full;
        load.is_disk_full = report.space == SpaceFor::Votes;
        if load.is_disk_full {
            load.probation_ticks = PROBATION_ELECTIONS * raft.election_timeout();
        }
        if load.delivery == Delivery::Unknown {
            load.delivery = Delivery::Timely;
        }

        // Within one kind, the next tick is soon enough.
        if kind_of(load) != former_kind {
            self.choose_majority(raft);
        }
    }

    /// Counts a tick. `delivery_to` gets the id of each follower.
    pub(super) fn tick<S: Storage>(
        &mut self,
        raft: &Raft<S>,
        delivery_to: impl Fn(u64) -> Delivery,
    ) {
        for (id, load) in &mut self.followers {
            load.throttle.tick();
            load.delivery = delivery_to(*id);
            load.probation_ticks = match load.delivery {
                Delivery::Timely | Delivery::Unknown => load.probation_ticks.saturating_sub(1),
                Delivery::Late | Delivery::Stopped => PROBATION_ELECTIONS * raft.election_timeout(),
            };
        }

        self.own_throttle.tick();
        self.line.tick(raft.election_timeout());

        let has_moved = |(id, load): (&u64, &Load)| load.standing_in(raft, *id) != load.ranked_as;
        if self.followers.iter().any(has_moved) {
            self.choose_majority(raft);
        }
    }

    /// Restores the first invariant, also for both halves of a joint configuration.
    fn choose_majority<S: Storage>(&mut self, raft: &Raft<S>) {
        let members = raft.prs();
        let is_majority = |ids: &[u64]| {
            let ids = ids.iter().copied().chain([raft.id]);
            members.has_quorum(&ids.collect())
        };

        let mut ranking = Vec::new();
        for (id, load) in &mut self.followers {
            load.ranked_as = load.standing_in(raft, *id);
            if let Some(standing) = load.ranked_as {
                ranking.push((standing, Reverse(*id)));
            }
        }
        ranking.sort();

        let candidates = Vec::from_iter(ranking.into_iter().map(|(_, Reverse(id))| id));
        self.has_majority = is_majority(&candidates);

        let mut needed = candidates.clone();
        for candidate in candidates {
            needed.retain(|id| *id != candidate);
            if !is_majority(&needed) {
                needed.push(candidate);
            }
        }

        for (id, load) in &mut self.followers {
            load.is_needed = if self.has_majority {
                needed.contains(id)
            } else {
                members.conf().voters().contains(*id)
            };
        }
    }

    /// Returns whether the majority needs a follower.
    pub(super) fn needs(&self, id: u64) -> bool {
        self.followers.get(&id).is_some_and(|load| load.is_needed)
    }

    /// Returns whether a follower gets no entries for now, because its backlog is full.
    pub(super) fn withholds_entries(&self, id: u64) -> bool {
        let load = self.followers.get(&id);
        load.is_some_and(|load| load.is_backlog_full && !load.is_needed)
    }

    /// Gives a command its place in the log, or refuses it.
    pub(crate) fn admit<S: Storage>(&mut self, raft: &Raft<S>, proposal: Proposal) -> Result<()> {
        if !proposal.is_proposer_caught_up {
            let cause = if proposal.proposer == raft.id {
                "its state machine has many commands to apply"
            } else {
                "it has not caught up with the leader"
            };
            return Err(Error(Reason::ProposerBusy { cause }));
        }

        if !self.has_majority {
            self.check_disks()?;
        }

        if proposal.is_commit_overdue {
            return Err(Error::busy(
                "its oldest proposal still waits for the followers",
            ));
        }

        self.own_throttle
            .record(proposal.own_report, raft.election_timeout());
        if !self.take_turn(&proposal, raft.election_timeout()) {
            return Err(Error::busy(
                "the state machines of its majority have many commands to apply",
            ));
        }
        Ok(())
    }

    /// Fails if the disk of a needed follower is full.
    fn check_disks(&self) -> Result<()> {
        let mut nodes = Vec::new();
        for (id, load) in &self.followers {
            if load.is_needed && load.is_disk_full {
                nodes.push(*id);
            }
        }

        if nodes.is_empty() {
            return Ok(());
        }
        Err(Error(Reason::FollowersFull { nodes }))
    }

    /// Returns whether the machines that set the pace allow a command, and counts it.
    fn take_turn(&mut self, proposal: &Proposal, election_ticks: usize) -> bool {
        if !self.pacemakers().any(Throttle::is_engaged) {
            self.count_command();
            return true;
        }

        // A fence would use up the share of a node whose next command serves as a fence too.
        let proposer = proposal.proposer;
        if proposal.is_fence && self.line.has_asked(proposer, election_ticks / 4) {
            return false;
        }

        // Deal only up to this node's turn. Places that were dealt ahead would outlast the credit.
        self.line.ask(proposer);
        while !self.line.take(proposer) {
            if !self.pacemakers().all(Throttle::is_open) || !self.line.deal() {
                return false;
            }
            self.count_command();
        }
        true
    }

    fn pacemakers(&self) -> impl Iterator<Item = &Throttle> {
        let needed = self.followers.values().filter(|load| load.is_needed);
        needed
            .map(|load| &load.throttle)
            .chain([&self.own_throttle])
    }

    fn count_command(&mut self) {
        self.own_throttle.count_command();
        for load in self.followers.values_mut() {
            load.throttle.count_command();
        }
    }
}
