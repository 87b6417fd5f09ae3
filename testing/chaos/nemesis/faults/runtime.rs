//! The faults that only the gRPC runtime meets. Most are routine actions of an orchestrator, or
//! mistakes of an operator.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::{FAULT_MILLIS, INTERRUPTION_MILLIS, Nemesis};
use crate::cluster::Cluster;
use crate::member::Member;
use crate::operator;
use crate::plan::Plan;
use crate::protocol::{Admin, EXIT_CORRUPT, EXIT_REMOVED, EXIT_SHUT_DOWN, Endpoint, Request};
use crate::run::run_history;

/// The delay of a hanging sync, which outlasts any fault.
const HANG: Duration = Duration::from_secs(3600);
/// The corruptions of a store within which its node has to notice one.
const CORRUPTIONS_MAX: usize = 50;
/// The fewest that send messages, because the machine also runs the cluster under test.
const FOREIGN_VOTERS: u64 = 2;
/// The lead of the foreign cluster's term, with which no elections catch up during the fault.
const FOREIGN_TERM_LEAD: u64 = 20;
/// The connections of the foreign cluster that have to reach this one.
const FOREIGN_CONNECTIONS_MIN: u64 = 10;

impl Nemesis<'_> {
    /// Checks that a node with a hanging disk is not ready, and that the others serve without it.
    pub(super) fn hang_disk(&mut self, victim: &Member) -> Result<()> {
        victim.slow_syncs_by(HANG);
        self.cluster.wait_for("a failed probe for readiness", || {
            (!victim.is_ready()).then_some(())
        })?;
        self.cluster.wait_for_progress()?;

        self.hold()?;
        victim.slow_syncs_by(Duration::ZERO);
        Ok(())
    }

    /// Corrupts files until the node notices, because parts of them hold nothing that it needs.
    /// Then follows the remedy in its error.
    ///
    /// The second fault waits until then. A power cut can set the sync marker back, and no store
    /// could notice the loss of the WAL's end after that.
    pub(super) fn corrupt_files(&mut self, victim: &Arc<Member>) -> Result<()> {
        victim.allow_exit(Some(EXIT_CORRUPT));

        for _ in 0..CORRUPTIONS_MAX {
            victim.kill()?;
            victim.wait()?;
            let change = victim.volume.lock().corrupt(&mut self.rng)?;
            victim.note(&format!("has corrupted {change}"))?;
            victim.release();

            if operator::notices_corruption(self.cluster, victim)? {
                return self.wipe_in_turn(std::slice::from_ref(victim));
            }
        }
        bail!("the node has noticed none of {CORRUPTIONS_MAX} corruptions")
    }

    /// Wipes each volume as soon as the previous node is ready, as an orchestrator would.
    pub(super) fn wipe_in_turn(&mut self, victims: &[Arc<Member>]) -> Result<()> {
        for victim in victims {
            victim.wipe(self.cluster.announced_addresses()?)?;
            self.crash_in_one_of(victims.len())?;
            self.cluster.wait_until_ready(victim)?;
        }
        Ok(())
    }

    pub(super) fn restart_in_turn(&mut self, victims: &[Arc<Member>]) -> Result<()> {
        for victim in victims {
            // The second fault may have killed the node, and only a running one gets the request.
            self.cluster.wait_until_ready(victim)?;

            victim.allow_exit(Some(EXIT_SHUT_DOWN));
            victim.send(&Request::Admin(Admin::Shutdown), drop);
            self.wait_for_exit(victim)?;
            victim.allow_exit(None);

            self.crash_in_one_of(victims.len())?;
            self.cluster.wait_until_ready(victim)?;
        }
        Ok(())
    }

    /// Lets a node with a new number join by its seeds, and removes a running or a lost member.
    pub(super) fn replace_by_removal(&mut self, old: &Member) -> Result<()> {
        let new = self.cluster.add_joiner()?;
        let is_lost = self.rng.bool();
        if is_lost {
            self.cluster.retire(old)?;
        }

        old.allow_exit(Some(EXIT_REMOVED));
        self.operate(INTERRUPTION_MILLIS, |cluster| {
            cluster.wait_until_ready(&new)?;
            operator::remove(cluster, old.id)
        })?;

        if !is_lost {
            self.wait_for_exit(old)?;
            self.cluster.retire(old)?;
        }
        Ok(())
    }

    /// Scales the cluster down and up again. The number has to stay out until its invitation.
    pub(super) fn remove_and_invite(&mut self, victim: &Member) -> Result<()> {
        victim.allow_exit(Some(EXIT_REMOVED));
        if self.rng.bool() {
            self.operate(INTERRUPTION_MILLIS, |cluster| {
                operator::remove(cluster, victim.id)
            })?;
        } else {
            operator::remove(self.cluster, victim.id)?;
        }
        self.wait_for_exit(victim)?;

        victim.wipe(self.cluster.announced_addresses()?)?;
        self.sleep(FAULT_MILLIS);
        ensure!(
            !victim.is_ready(),
            "the removed node {} has joined without an invitation",
            victim.id
        );

        self.operate(INTERRUPTION_MILLIS, |cluster| {
            operator::invite(cluster, victim)
        })
    }

    pub(super) fn move_away(&mut self, victim: &Member) -> Result<()> {
        victim.kill()?;
        victim.wait()?;

        let network = &self.cluster.network;
        let former = victim.endpoint()?;
        let address = network.open(victim.id, former.listen)?;
        network.close(former.address);
        victim.set_endpoint(Endpoint { address, ..former });
        victim.release();

        self.operate(INTERRUPTION_MILLIS, |cluster| {
            operator::confirm_move(cluster, victim)
        })
    }

    pub(super) fn repeat_init(&mut self, victims: &[Arc<Member>]) -> Result<()> {
        self.operate(INTERRUPTION_MILLIS, |cluster| {
            let mut victims = victims.iter();
            victims.try_for_each(|victim| operator::repeat_init(cluster, victim))
        })
    }

    pub(super) fn init_after_wipe(&mut self, victim: &Member) -> Result<()> {
        victim.wipe(self.cluster.announced_addresses()?)?;
        self.operate(INTERRUPTION_MILLIS, |cluster| {
            operator::repeat_init(cluster, victim)
        })
    }

    /// Only the calls of the other members tell this node of their cluster, so the second fault
    /// waits until the node has refused `init`. Until then the node also has the default tick: with
    /// the short one it would listen for a second, in which a busy machine may complete no call.
    pub(super) fn init_with_own_seed(&mut self, victim: &Member) -> Result<()> {
        let mut endpoint = victim.endpoint()?;
        endpoint.seeds = vec![endpoint.address];
        victim.set_endpoint(Endpoint {
            has_default_tick: true,
            ..endpoint.clone()
        });
        victim.wipe(endpoint.seeds.clone())?;
        operator::repeat_init(self.cluster, victim)?;

        victim.kill()?;
        victim.set_endpoint(endpoint);
        victim.release();

        self.operate(INTERRUPTION_MILLIS, |cluster| {
            operator::invite(cluster, victim)
        })
    }

    /// Runs a second history, whose cluster has the same authority, numbers and keys. Both
    /// checkers would notice a command or a response that had crossed over.
    pub(super) fn connect_foreign_cluster(&mut self) -> Result<()> {
        let mut plan = Plan {
            seed: self.rng.u64(..),
            setup: self.cluster.plan.setup,
            rounds: Vec::new(),
        };
        plan.setup.voters = FOREIGN_VOTERS;
        plan.setup.sync_delay = Duration::ZERO;

        let foreign = self.cluster.new_foreign(&plan)?;
        run_history(&foreign, || self.misdirect(&foreign));

        let verdict = foreign.history.lock().check();
        verdict.context("the foreign cluster's history has failed")
    }

    /// Raises the term of `foreign`, and for a while sends all its traffic to this cluster.
    fn misdirect(&mut self, foreign: &Cluster) -> Result<()> {
        let high_term = operator::highest_term(self.cluster)? + FOREIGN_TERM_LEAD;
        while operator::highest_term(foreign)? < high_term {
            foreign.hand_over()?;
        }

        // A connection passes TLS only if it reaches a node with the expected number.
        let members = self.cluster.members();
        for member in foreign.members() {
            let namesake = members.iter().find(|other| other.id == member.id);
            let target = namesake.or(members.first()).context("no member")?;
            let relay = member.endpoint()?.address;
            foreign.network.redirect(relay, target.endpoint()?.listen);
        }

        let goal = foreign.network.traffic().connections + FOREIGN_CONNECTIONS_MIN;
        foreign.wait_for("connections to the other cluster", || {
            (foreign.network.traffic().connections >= goal).then_some(())
        })?;
        self.hold()?;
        self.cluster.wait_for_progress()?;

        let term = operator::highest_term(self.cluster)?;
        ensure!(
            term < high_term,
            "a member has the term {term}, which only the foreign cluster can have reached"
        );

        for member in foreign.members() {
            let own = member.endpoint()?;
            foreign.network.redirect(own.address, own.listen);
        }
        foreign.wait_for_service()
    }

    /// Lets the second fault strike in one of several steps, or else at the end of the round.
    fn crash_in_one_of(&mut self, steps: usize) -> Result<()> {
        if self.rng.usize(..steps) == 0 {
            self.crash_after(INTERRUPTION_MILLIS)?;
        }
        Ok(())
    }

    fn wait_for_exit(&self, member: &Member) -> Result<()> {
        let goal = format!("the exit of node {}", member.id);
        self.cluster
            .wait_for(&goal, || member.has_exited().then_some(()))
    }
}
