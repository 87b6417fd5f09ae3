//! The requests for another leader.

use super::attempt::Call;
use super::membership::check_number;
use super::retry::Effect;
use crate::error::{Error, Result};
use crate::generated::peer::forward_request::Action;
use crate::mailbox::BEST_SUCCESSOR;

impl Call {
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
}
