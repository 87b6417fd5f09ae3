//! The request that adds an empty node, which a member invites to join.

use super::attempt::Call;
use super::membership::check_number;
use super::retry::Effect;
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::edit::Kind as EditKind;
use crate::generated::peer::invite_response::Result as Invited;
use crate::generated::peer::peer_client::PeerClient;
use crate::generated::peer::{Contact, Invitation};
use crate::members::plan::contains;
use crate::members::table::ANY_NUMBER;
use crate::net::connector::channel;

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

impl Call {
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

        let tls = self.shared.options.tls.as_ref();
        let mut client = PeerClient::new(channel(&member.address, tls, None)?);
        let inviting = client.invite(invitation);

        let error = match self.wait_for_effect("the new member", inviting).await? {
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
}
