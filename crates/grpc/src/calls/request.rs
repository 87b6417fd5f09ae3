//! Requests, which retry their attempts until the deadline.
//!
//! Invariants:
//! 1. A command is retried only after an attempt without an effect, so it is applied at most once.
//! 2. After an attempt with an unknown outcome, a request succeeds or its outcome stays unknown.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_rocks::raft::INVALID_ID;
use raft_rocks_node::Backup;
use tokio::time::{Instant, timeout};

use super::attempt::Call;
use super::joining::try_init;
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::edit::Kind as EditKind;
use crate::generated::peer::forward_request::Action;
use crate::generated::peer::invite_response::Result as Invited;
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, Edit, Empty, Invitation, MemberTable};
use crate::mailbox::{AnyOutput, BEST_SUCCESSOR, Consistency, Route, Task};
use crate::members::plan::{contains, is_joint};
use crate::members::table::ANY_NUMBER;
use crate::net::connector::channel;
use crate::query::{Barrier, Query};
use crate::shared::view::View;
use crate::status::Phase;

/// The back-off before the first retry. It doubles up to a tick, and a change of the leader ends it.
const FIRST_BACKOFF: Duration = Duration::from_millis(2);

/// An empty node that a member [invites](crate::Node::add).
#[derive(Clone, Debug)]
#[must_use]
pub struct NewMember {
    pub(crate) address: String,
    pub(crate) number: Option<u64>,
    pub(crate) stays_learner: bool,
}

impl NewMember {
    /// Describes the node at `address`, which becomes a voter once it has caught up.
    pub fn voter(address: impl Into<String>) -> Self {
        NewMember {
            address: address.into(),
            number: None,
            stays_learner: false,
        }
    }

    /// Describes the node at `address`, which stays a learner.
    pub fn learner(address: impl Into<String>) -> Self {
        NewMember {
            stays_learner: true,
            ..NewMember::voter(address)
        }
    }

    /// Gives the node a number. By default, it keeps its own or gets an unused one.
    pub fn number(mut self, number: u64) -> Self {
        self.number = Some(number);
        self
    }
}

/// Says whether an attempt with an unknown outcome may be retried.
#[derive(Clone, Copy, PartialEq)]
enum Effect {
    AtMostOnce,
    Idempotent,
}

impl Call {
    pub(crate) async fn init(&self) -> Result<()> {
        let requested = Instant::now();
        self.retry(Effect::AtMostOnce, || try_init(self, requested))
            .await
    }

    /// Replicates a command, and returns the output of this node's machine.
    pub(crate) async fn propose(&self, command: Vec<u8>, route: Route) -> Result<AnyOutput> {
        #[cfg(feature = "metrics")]
        let started = Instant::now();
        let result = self.replicate(command.into(), route).await;

        #[cfg(feature = "metrics")]
        crate::metrics::record_proposal(&self.shared, started.elapsed(), &result);
        result
    }

    async fn replicate(&self, command: Bytes, route: Route) -> Result<AnyOutput> {
        // The node checks the size too, but an invalid command should not wait for a leader.
        check_command_len(command.len(), self.shared.options.node.command_bytes_max())?;

        // The command would wait in the mailbox until its timeout, while another member can serve.
        if let Some(reason) = self.shared.hang_reason() {
            return Err(self.shared.takes_no_commands(&reason));
        }

        let attempt = || self.propose_once(command.clone(), route);
        self.retry(Effect::AtMostOnce, attempt).await
    }

    /// Runs `query` on the node's thread.
    pub(crate) async fn query(
        &self,
        consistency: Consistency,
        query: Arc<dyn Query>,
    ) -> Result<()> {
        self.retry(Effect::Idempotent, || self.query_once(consistency, &query))
            .await
    }

    /// Waits until this node has applied `index`.
    pub(crate) async fn wait_for_index(&self, index: u64) -> Result<()> {
        let has_applied = |view: &View| {
            let mut raft = view.raft.iter();
            view.phase == Phase::Running && raft.any(|raft| raft.applied_index >= index)
        };

        let awaited = format!("the entry {index}");
        let mut views = self.shared.published.watch_view();
        self.wait(&awaited, async { drop(views.wait_for(has_applied).await) })
            .await
    }

    /// Writes a backup with all commands that were acknowledged before the call to `dir`. The
    /// deadline covers only the wait for these commands, and for an earlier backup.
    pub(crate) async fn backup(&self, dir: PathBuf) -> Result<()> {
        let backups = &self.shared.store.backups;
        let turn = self.wait("an earlier backup", backups.take_turn()).await?;
        let backup = self.begin_backup().await?;
        self.shared.wait_for_backup(&backup).await?;

        let writing = self.shared.tasks.runtime.spawn_blocking(move || {
            let result = backup.write(dir);

            // The stop of the node waits for the turn, and then expects the store to be closed.
            drop(backup);
            drop(turn);
            result
        });
        match writing.await {
            Ok(result) => Ok(result?),
            Err(panic) => Err(Error::failed(panic.to_string())),
        }
    }

    /// Begins a backup once the node has all acknowledged commands.
    pub(crate) async fn begin_backup(&self) -> Result<Backup> {
        self.query(Consistency::Linearizable, Arc::new(Barrier))
            .await?;

        let begun = self.on_thread(|reply| Task::BeginBackup { reply }).await;
        begun.map_err(Error::without_effect)
    }

    /// Waits for a snapshot of the current state, and returns its index.
    pub(crate) async fn snapshot(&self) -> Result<u64> {
        let attempt = || self.on_thread(|reply| Task::Snapshot { reply });
        self.retry(Effect::AtMostOnce, attempt).await
    }

    /// Transfers leadership to the best successor. Does nothing unless this node leads.
    pub(crate) async fn hand_over(&self) -> Result<()> {
        let attempt = || async {
            let is_member = self.shared.own.identity.get().is_some();
            if !is_member {
                return Ok(());
            }

            let own_id = self.shared.identity()?.contact.id;
            if self.shared.published.leader() != Some(own_id) {
                return Ok(());
            }
            self.on_leader(Action::HandOver(BEST_SUCCESSOR))
                .await
                .map(drop)
        };
        self.retry(Effect::Idempotent, attempt).await
    }

    /// Asks the leader to transfer leadership to the member `number`, until that member leads.
    pub(crate) async fn hand_over_to(&self, number: u64) -> Result<()> {
        check_number(number)?;

        // The successor can lose its election to a third voter.
        let attempt = || async {
            self.on_leader(Action::HandOver(number)).await?;
            match self.shared.leader_contact() {
                Some(leader) if leader.number == number => Ok(()),
                _ => Err(Error::unknown(format!(
                    "node {number} has not taken the lead"
                ))),
            }
        };
        self.retry(Effect::Idempotent, attempt).await
    }

    /// Invites an empty node, waits until it has its role, and returns its number.
    pub(crate) async fn add(&self, member: &NewMember) -> Result<u64> {
        self.shared.options.check_address(&member.address)?;
        if let Some(number) = member.number {
            check_number(number)?;
        }

        let joined = match self.invite(member).await? {
            Invited::Joined(contact) => contact,
            Invited::RetiredNumber(number) => self.readmit(member, number).await?,
        };
        if member.stays_learner {
            self.wait_for_view("the join", |view| contains(&view.configuration, joined.id))
                .await?;
        } else {
            // Request the promotion, because the node may have joined as a learner earlier. The
            // join has had its effect, and every kind of error but `OutcomeUnknown` would tell the
            // caller that nothing has happened.
            let promoted = self.promote(joined.number).await;
            promoted.map_err(|error| error.with_kind(ErrorKind::OutcomeUnknown))?;
        }
        Ok(joined.number)
    }

    /// Frees the retired number of an invited node, and invites it again.
    async fn readmit(&self, member: &NewMember, number: u64) -> Result<Contact> {
        self.edit(EditKind::Readmit(number)).await?;

        // The edit has had its effect, so no error may say that nothing has happened.
        match self.invite(member).await {
            Ok(Invited::Joined(contact)) => Ok(contact),
            Ok(Invited::RetiredNumber(_)) => Err(Error::unknown(format!(
                "node {number} was readmitted, and removed again"
            ))),
            Err(error) => Err(error.with_kind(ErrorKind::OutcomeUnknown)),
        }
    }

    async fn invite(&self, member: &NewMember) -> Result<Invited> {
        self.retry(Effect::Idempotent, || self.invite_once(member))
            .await
    }

    /// Asks an empty node once to join, with all members as its seeds.
    async fn invite_once(&self, member: &NewMember) -> Result<Invited> {
        self.shared.options.check_reaches(None)?;

        let members = self.shared.status().members;
        let invitation = Invitation {
            cluster: self.shared.identity()?.cluster.clone(),
            seeds: Vec::from_iter(members.into_iter().map(|member| member.address)),
            number: member.number.unwrap_or(ANY_NUMBER),
            stays_learner: member.stays_learner,
        };

        let mut client = PeerClient::new(channel(
            &member.address,
            self.shared.options.tls.as_ref(),
            None,
        )?);
        let error = match self
            .wait_for_effect("the new member", client.invite(invitation))
            .await?
        {
            Ok(response) => match response.into_inner().result {
                Some(result) => return Ok(result),
                None => Error::unknown("the response of the new member is empty"),
            },
            Err(status) => Error::from_status(&member.address, &status),
        };
        match error.kind() {
            // These kinds would say that this node has ended, instead of the invited one.
            ErrorKind::Removed | ErrorKind::Stopped => {
                Err(error.with_kind(ErrorKind::InvalidInput))
            }
            _ => Err(error),
        }
    }

    /// Asks the leader to make a member a voter, and waits until the change is complete. If a new
    /// store is replacing the member, the call waits until that store is a voter.
    pub(crate) async fn promote(&self, number: u64) -> Result<()> {
        let table = self.edit(EditKind::Promote(number)).await?;
        let newest_id = table
            .with_number(number)
            .last()
            .map_or(INVALID_ID, |replica| replica.id);

        let is_voter = |view: &View| {
            view.configuration.voters.contains(&newest_id) && !is_joint(&view.configuration)
        };
        self.wait_for_view("the learner to catch up", is_voter)
            .await
    }

    /// Removes the member with this number from the cluster. If that is this node, it stops.
    pub(crate) async fn remove(&self, number: u64) -> Result<()> {
        if self.shared.status().number == Some(number) {
            let removal = self.remove_self(EditKind::Remove(number));
            return self.after_commands(removal).await;
        }

        self.edit(EditKind::Remove(number)).await?;

        // The removal is complete. This wait only lets the caller see it in this node's status.
        let _ = self
            .wait_for_view("the removal", |view| {
                view.table.retired_numbers.contains(&number)
            })
            .await;
        Ok(())
    }

    pub(crate) async fn leave(&self) -> Result<()> {
        let removal = self.remove_self(EditKind::Leave(Empty {}));
        self.after_commands(removal).await
    }

    /// Removes this node from the cluster, and stops it.
    ///
    /// The background task may learn of the removal before the leader's response arrives. It then
    /// stops the node, which fails the edit although the removal has succeeded.
    async fn remove_self(&self, kind: EditKind) -> Result<()> {
        let result = self.edit(kind).await;

        // The leader refuses all retries of a removed node, so after a lost response only the
        // background task can confirm the removal.
        if result.as_ref().is_err_and(Error::is_outcome_unknown) {
            let _ = self
                .wait("the removal", self.shared.tasks.stopping.cancelled())
                .await;
        }

        match self.shared.mailbox.exit_result() {
            Some(Err(cause))
                if matches!(cause.kind(), ErrorKind::Removed | ErrorKind::Replaced) =>
            {
                return Ok(());
            }
            _ => result?,
        };

        if let Some(identity) = self.shared.own.identity.get() {
            self.shared
                .stop(Err(Error::removed(identity.contact.number)));
        }
        Ok(())
    }

    /// Lets the leader commit an edit, and returns the resulting table.
    async fn edit(&self, kind: EditKind) -> Result<MemberTable> {
        let action = Action::Edit(Edit { kind: Some(kind) });
        let table = self
            .retry(Effect::Idempotent, || self.on_leader(action.clone()))
            .await?;
        MemberTable::from_bytes(&table)
    }

    /// Waits until this node's view meets `condition`. A timeout or a stop is an unknown outcome.
    async fn wait_for_view(&self, awaited: &str, condition: impl Fn(&View) -> bool) -> Result<()> {
        let mut views = self.shared.published.watch_view();
        self.wait_for_effect(awaited, async { drop(views.wait_for(condition).await) })
            .await
    }

    /// Makes attempts until one succeeds, must not be retried, or the deadline is near. Fails with
    /// the last error, whose kind becomes `OutcomeUnknown` if any attempt may have had an effect.
    async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        effect: Effect,
        attempt: impl Fn() -> F,
    ) -> Result<T> {
        let mut backoff = FIRST_BACKOFF;
        let mut may_have_effect = false;
        let mut leader = self.shared.published.watch_leader();

        loop {
            let error = match attempt().await {
                Ok(output) => return Ok(output),
                Err(error) => error,
            };
            may_have_effect |= error.is_outcome_unknown();
            let may_retry = error.is_retryable()
                || (error.is_outcome_unknown() && effect == Effect::Idempotent);

            // An attempt right before the deadline would only turn a clear error into an unknown
            // outcome.
            let has_time = Instant::now() + 2 * backoff < self.deadline;
            if !may_retry || !has_time {
                return Err(if may_have_effect {
                    error.with_kind(ErrorKind::OutcomeUnknown)
                } else {
                    error
                });
            }

            // The jitter separates two nodes that get `init` at the same time.
            let pause = backoff.mul_f64(0.5 + fastrand::f64() / 2.0);
            let pausing = timeout(pause, leader.changed());
            backoff = match self
                .shared
                .tasks
                .stopping
                .run_until_cancelled(pausing)
                .await
            {
                // Earlier failures say nothing about a new leader.
                Some(Ok(_)) => FIRST_BACKOFF,
                _ => self.shared.options.tick.min(2 * backoff),
            };
        }
    }
}

fn check_command_len(len: usize, len_max: u64) -> Result<()> {
    if !(1..=len_max).contains(&(len as u64)) {
        return Err(Error::invalid(format!(
            "the command has {len} bytes; pass 1 to {len_max}"
        )));
    }
    Ok(())
}

fn check_number(number: u64) -> Result<()> {
    if number == 0 {
        return Err(Error::invalid(
            "no member has the number 0; numbers start at 1",
        ));
    }
    Ok(())
}
