//! The requests that create a cluster, and that promote and remove its members.

use raft_rocks::raft::INVALID_ID;
use tokio::time::Instant;

use super::attempt::Call;
use super::joining::try_init;
use super::retry::Effect;
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::edit::Kind as EditKind;
use crate::generated::peer::forward_request::Action;
use crate::generated::peer::{Edit, Empty, MemberTable};
use crate::members::plan::is_joint;
use crate::shared::view::View;

impl Call {
    pub(crate) async fn init(&self) -> Result<()> {
        let requested = Instant::now();
        self.retry(Effect::AtMostOnce, || try_init(self, requested))
            .await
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
    pub(super) async fn edit(&self, kind: EditKind) -> Result<MemberTable> {
        let action = Action::Edit(Edit { kind: Some(kind) });
        let table = self
            .retry(Effect::Idempotent, || self.on_leader(action.clone()))
            .await?;
        MemberTable::from_bytes(&table)
    }

    /// Waits until this node's view meets `condition`. A timeout or a stop is an unknown outcome.
    pub(super) async fn wait_for_view(
        &self,
        awaited: &str,
        condition: impl Fn(&View) -> bool,
    ) -> Result<()> {
        let mut views = self.shared.published.watch_view();
        self.wait_for_effect(awaited, async { drop(views.wait_for(condition).await) })
            .await
    }
}

pub(super) fn check_number(number: u64) -> Result<()> {
    if number == 0 {
        return Err(Error::invalid(
            "no member has the number 0; numbers start at 1",
        ));
    }
    Ok(())
}
