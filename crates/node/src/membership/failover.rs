//! The rule for elections after the loss of a leader.
//!
//! A follower *loses* its leader at a report of its death, or after one election timeout of
//! silence. It then forgets that leader, so that raft-rs grants pre-votes again, and begins a
//! [`Failover`]. That lasts until a leader or a new term appears, and at most an election timeout.
//! The random timeout of raft-rs begins again at the loss, and takes over if the failover fails.
//!
//! # Who campaigns when
//!
//! One voter at a time has the *turn*, and asks for pre-votes at once and at each tick.
//!
//! 1. The survivor with the lowest id has the first turn. Each further one takes its turn two ticks
//!    after the one before it, in case that one is down or has not lost the leader yet.
//! 2. A voter that cannot campaign, or that is overloaded, passes its turn to the next id. A
//!    backlog alone is no obstacle, unless it has a configuration change; see [`Readiness`].
//! 3. A voter that longer logs keep from a majority passes its turn to one of these. That one
//!    campaigns even if it is overloaded.
//! 4. A follower that still has its leader keeps a request or a turn for two ticks, and handles it
//!    at its own loss.
//!
//! So while the survivors run and hear each other, each step follows a message, and not a tick.
//!
//! # Why two survivors do not collide
//!
//! Two turns can overlap, if syncs or commands take longer than two ticks. The pre-votes then leave
//! only one candidate, because all voters rank the rivals alike: by their logs, then by their load,
//! and then by their ids.
//!
//! 5. A voter that is campaigning withholds its pre-vote from a rival of a lower rank.
//! 6. At the first request of any other rival, a voter *gives way*: it gives up its own campaign
//!    for two ticks. It does so once per rival, because that one may be unable to win.
//!
//! A split vote is not repeated early, because the next attempt would collide with slow syncs.
//!
//! # Safety
//!
//! These rules only withhold, delay or repeat pre-votes, so they are safe whether a report is right
//! or not. A term begins only once a majority has lost the leader, and no read relies on a lease.
//! etcd-io/raft calls the first step `ForgetLeader`.

use std::cmp::Reverse;

use raft::eraftpb::Message;
use raft::{INVALID_ID, Raft, StateRole, Storage};

use crate::envelope::content::{Route, Turn};
use crate::ready::backlog::Readiness;

/// The ticks that a voter leaves to another one for its campaign.
pub(super) const TURN_TICKS: usize = 2;

/// The next step of a node in a failover.
pub(super) enum Step {
    Wait,
    Campaign,
    Pass(Turn),
}

/// The order of two rivals, in which the greater one should lead.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    last_term: u64,
    last_index: u64,
    has_capacity: bool,
    id: Reverse<u64>,
}

/// A voter that has refused its pre-vote for its longer log. The least one gets the turn.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Refuser {
    is_overloaded: bool,
    id: u64,
}

/// The part of this node in the election after the loss of its leader.
pub(super) struct Failover {
    lost_leader: u64,
    /// The term of that leader.
    term: u64,
    /// The ticks since the loss.
    ticks: usize,
    /// The value of `ticks` from which this node has the turn.
    turn_tick: usize,
    /// Whether a voter has passed the turn to this node for its longer log.
    has_needed_log: bool,
    /// Whether this node has passed its turn to the next id. It does so once, or the turn would
    /// circle among overloaded voters.
    has_passed_on: bool,
    /// The voters that have refused their pre-votes since this node has last passed its turn.
    refusers: Vec<Refuser>,
    /// The rivals to which this node has given way.
    rivals: Vec<u64>,
}

impl Failover {
    /// Forgets the leader, and waits for the turn of this node's id (rule 1).
    pub(super) fn begin<S: Storage>(raft: &mut Raft<S>, lost_leader: u64) -> Self {
        raft.leader_id = INVALID_ID;
        raft.election_elapsed = 0;

        let lower_ids = survivors(raft, lost_leader).partition_point(|id| *id < raft.id);
        Failover {
            lost_leader,
            term: raft.term,
            ticks: 0,
            turn_tick: TURN_TICKS * lower_ids,
            has_needed_log: false,
            has_passed_on: false,
            refusers: Vec::new(),
            rivals: Vec::new(),
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks = self.ticks.saturating_add(1);
    }

    /// Returns whether a leader is known or an election has begun, which further requests would
    /// disturb.
    pub(super) fn is_decided<S: Storage>(&self, raft: &Raft<S>) -> bool {
        raft.leader_id != INVALID_ID || raft.term != self.term
    }

    /// Returns whether the rules apply. Afterwards, only the random timeout starts campaigns.
    pub(super) fn is_running<S: Storage>(&self, raft: &Raft<S>) -> bool {
        !self.is_decided(raft) && self.ticks < raft.election_timeout()
    }

    /// Uses or gives up the turn of this node by the rules 1 to 3, and returns what it has to do.
    pub(super) fn advance<S: Storage>(&mut self, raft: &mut Raft<S>, readiness: Readiness) -> Step {
        // The other voters may still make this one win. But one of them may be down, so wait only
        // until the next tick, and not at all if a turn has passed unused.
        let is_due = self.ticks >= self.turn_tick;
        let has_waited = is_due || self.ticks >= TURN_TICKS;
        if let Some(&refuser) = self.refusers.iter().min()
            && (has_waited || !self.can_win(raft))
        {
            self.give_way(raft);
            return Step::Pass(Turn {
                is_for_longer_log: true,
                ..self.turn_to(raft, refuser.id)
            });
        }
        if !is_due {
            return Step::Wait;
        }

        match readiness {
            Readiness::Writing => Step::Wait,
            Readiness::Blocked => self.pass_on(raft),
            Readiness::Overloaded if !self.has_needed_log => self.pass_on(raft),
            Readiness::Overloaded | Readiness::Ready => {
                self.turn_tick = self.ticks + 1;
                Step::Campaign
            }
        }
    }

    /// Returns whether the survivors that have not refused are a majority.
    fn can_win<S: Storage>(&self, raft: &Raft<S>) -> bool {
        let mut voters = survivors(raft, self.lost_leader);
        voters.retain(|id| self.refusers.iter().all(|refuser| refuser.id != *id));
        raft.prs().has_quorum(&voters.into_iter().collect())
    }

    /// Passes the turn to the next id, and after the highest one to the lowest.
    fn pass_on<S: Storage>(&mut self, raft: &mut Raft<S>) -> Step {
        if self.has_passed_on || !raft.promotable() {
            return Step::Wait;
        }
        self.has_passed_on = true;

        let mut others = survivors(raft, self.lost_leader);
        others.retain(|id| *id != raft.id);
        let Some(&next) = others.iter().find(|id| **id > raft.id).or(others.first()) else {
            return Step::Wait;
        };

        self.give_way(raft);
        Step::Pass(self.turn_to(raft, next))
    }

    fn turn_to<S: Storage>(&self, raft: &Raft<S>, to: u64) -> Turn {
        Turn {
            route: Route::new(raft, to),
            lost_leader: self.lost_leader,
            is_for_longer_log: false,
        }
    }

    /// Gives up the campaign of this node, and postpones its next one.
    fn give_way<S: Storage>(&mut self, raft: &mut Raft<S>) {
        self.turn_tick = self.turn_tick.max(self.ticks + TURN_TICKS);
        self.refusers.clear();

        // A pre-candidate would count the pre-votes that are still on their way.
        if raft.state == StateRole::PreCandidate {
            raft.become_follower(raft.term, INVALID_ID);
        }
    }

    pub(super) fn take_turn(&mut self, turn: &Turn) {
        self.turn_tick = self.turn_tick.min(self.ticks);
        self.has_needed_log |= turn.is_for_longer_log;
    }

    /// Notes a voter that has refused its pre-vote to the running campaign.
    pub(super) fn record_refusal(&mut self, id: u64, is_overloaded: bool) {
        self.refusers.retain(|refuser| refuser.id != id);
        self.refusers.push(Refuser { is_overloaded, id });
    }

    /// Returns whether raft-rs may answer a rival's request for a pre-vote, by the rules 5 and 6.
    pub(super) fn admit_rival<S: Storage>(
        &mut self,
        raft: &mut Raft<S>,
        readiness: Readiness,
        request: &Message,
        is_rival_overloaded: bool,
    ) -> bool {
        let own = Rank {
            last_term: raft.raft_log.last_term(),
            last_index: raft.raft_log.last_index(),
            has_capacity: readiness != Readiness::Overloaded,
            id: Reverse(raft.id),
        };
        let rival = Rank {
            last_term: request.log_term,
            last_index: request.index,
            has_capacity: !is_rival_overloaded,
            id: Reverse(request.from),
        };

        if raft.state == StateRole::PreCandidate && own > rival {
            // raft-rs refuses a shorter log by itself, and so makes that rival pass its turn.
            return !raft.raft_log.is_up_to_date(request.index, request.log_term);
        }

        if !self.rivals.contains(&request.from) {
            self.rivals.push(request.from);
            self.give_way(raft);
        }
        true
    }
}

/// Returns the voters without the lost leader, in ascending order.
fn survivors<S: Storage>(raft: &Raft<S>, lost_leader: u64) -> Vec<u64> {
    let mut ids = Vec::from_iter(raft.prs().conf().voters().ids().iter());
    ids.retain(|id| *id != lost_leader);
    ids.sort_unstable();
    ids
}
