//! Invitations: how a node that was started without a cluster joins one.
//!
//! Invariants:
//! 1. A node follows one invitation; concurrent and later ones are refused.
//! 2. With certificates, only parties of the same authority and cluster may invite.

use std::fmt;
use std::sync::Arc;

use raft_rocks_driver::NodeId;
use tokio::sync::{oneshot, watch};
use tonic::{Request, Response, Status};

use crate::call::Guard;
use crate::convert::id_from_proto;
use crate::proto::newcomer_server::Newcomer;
use crate::proto::{self, AddResponse};

/// An accepted invitation.
///
/// Report the result with [`joined`](Self::joined) or another method that consumes the invitation.
/// If you drop it instead, the sender gets an unknown outcome, and the node waits for another
/// invitation.
pub struct Invitation {
    /// The requested id, if any.
    pub id: Option<NodeId>,
    /// Addresses of members: the `seeds` of [`Origin::Join`](raft_rocks_driver::Origin::Join).
    pub members: Vec<String>,
    /// Whether the node becomes a voter once it has caught up.
    pub promote: bool,
    /// This field is dropped before `respond`, so that the node already waits again when the sender
    /// learns of the drop.
    joining: Joining,
    respond: Responder,
}

impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitation")
            .field("id", &self.id)
            .field("members", &self.members)
            .field("promote", &self.promote)
            .finish_non_exhaustive()
    }
}

/// A guard whose drop lets the node wait for another invitation, unless a result was reported.
struct Joining {
    state: Arc<watch::Sender<InvitationState>>,
    is_reported: bool,
}

impl Drop for Joining {
    fn drop(&mut self) {
        self.state.send_modify(|state| {
            if !self.is_reported && matches!(state, InvitationState::Joining) {
                *state = InvitationState::Waiting;
            }
        });
    }
}

/// Receives the invitation for one node. Clones share their state.
#[derive(Clone)]
pub struct Invitations {
    state: Arc<watch::Sender<InvitationState>>,
}

impl fmt::Debug for Invitations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Invitations")
            .field("is_waiting", &self.is_waiting())
            .finish_non_exhaustive()
    }
}

type Responder = oneshot::Sender<Result<NodeId, Status>>;

enum InvitationState {
    Waiting,
    /// An invitation has arrived, and [`Invitations::next`] has not returned it yet.
    Invited(proto::Invitation, Responder),
    /// The application has taken an invitation.
    Joining,
    Joined(NodeId),
}

impl Default for Invitations {
    fn default() -> Self {
        Invitations {
            state: Arc::new(watch::Sender::new(InvitationState::Waiting)),
        }
    }
}

impl Invitations {
    /// Waits for an invitation. The future can be dropped without losing one.
    pub async fn next(&self) -> Invitation {
        let is_invited = |state: &InvitationState| matches!(state, InvitationState::Invited(..));
        let mut changes = self.state.subscribe();

        loop {
            // The wait cannot fail, because `self` holds the sender.
            let _ = changes.wait_for(is_invited).await;

            let mut taken = None;
            self.state.send_if_modified(|state| {
                if !is_invited(state) {
                    return false;
                }
                taken = Some(std::mem::replace(state, InvitationState::Joining));
                true
            });

            // If another clone has taken the invitation first, this one waits again.
            if let Some(InvitationState::Invited(invitation, respond)) = taken {
                return Invitation {
                    id: id_from_proto(invitation.id),
                    members: invitation.members,
                    promote: invitation.promote,
                    joining: Joining {
                        state: Arc::clone(&self.state),
                        is_reported: false,
                    },
                    respond,
                };
            }
        }
    }

    /// Returns whether the node still waits for an invitation.
    pub fn is_waiting(&self) -> bool {
        matches!(*self.state.borrow(), InvitationState::Waiting)
    }

    /// Refuses all invitations, because the node has turned out to be the member `id`.
    pub fn close(&self, id: NodeId) {
        if let InvitationState::Invited(_, respond) =
            self.state.send_replace(InvitationState::Joined(id))
        {
            // The send fails if the inviting party has disconnected.
            let _ = respond.send(Err(already_member(id)));
        }
    }

    /// Passes an invitation to [`next`](Self::next) and returns the receiver of its result.
    fn invite(
        &self,
        invitation: proto::Invitation,
    ) -> Result<oneshot::Receiver<Result<NodeId, Status>>, Status> {
        let (respond, response) = oneshot::channel();
        let mut refused = None;
        self.state.send_if_modified(|state| match state {
            InvitationState::Waiting => {
                *state = InvitationState::Invited(invitation, respond);
                true
            }
            InvitationState::Joined(id) => {
                refused = Some(already_member(*id));
                false
            }
            InvitationState::Invited(..) | InvitationState::Joining => {
                refused = Some(Status::aborted("the node is already joining a cluster"));
                false
            }
        });

        match refused {
            Some(status) => Err(status),
            None => Ok(response),
        }
    }
}

fn already_member(id: NodeId) -> Status {
    Status::failed_precondition(format!(
        "the node is already node {id} of a cluster; to join another one, start it with an \
         empty directory"
    ))
}

impl Invitation {
    /// Reports that the node has joined under `id`.
    pub fn joined(self, id: NodeId) {
        self.joining.state.send_replace(InvitationState::Joined(id));
        self.respond(Ok(id));
    }

    /// Reports that the node has not joined. It accepts no further invitation.
    pub fn failed(self, cause: impl ToString) {
        self.respond(Err(Status::failed_precondition(cause.to_string())));
    }

    /// Reports that the outcome is unknown. The node accepts no further invitation.
    pub fn outcome_unknown(self, cause: impl ToString) {
        self.respond(Err(Status::unknown(cause.to_string())));
    }

    /// Declines the invitation; the node waits for another one.
    pub fn declined(self, cause: impl ToString) {
        self.joining.state.send_replace(InvitationState::Waiting);
        self.respond(Err(Status::failed_precondition(cause.to_string())));
    }

    fn respond(mut self, result: Result<NodeId, Status>) {
        self.joining.is_reported = true;
        // The send fails if the inviting party has disconnected.
        let _ = self.respond.send(result);
    }
}

pub(crate) struct NewcomerService {
    pub invitations: Invitations,
    pub guard: Guard,
}

#[tonic::async_trait]
impl Newcomer for NewcomerService {
    async fn invite(
        &self,
        request: Request<proto::Invitation>,
    ) -> Result<Response<AddResponse>, Status> {
        self.guard.check(&request)?;
        let invitation = request.into_inner();
        if invitation.members.is_empty() {
            return Err(Status::invalid_argument("the invitation names no members"));
        }

        match self.invitations.invite(invitation)?.await {
            Ok(Ok(id)) => Ok(Response::new(AddResponse { id: id.0 })),
            Ok(Err(status)) => Err(status),
            Err(_) => Err(Status::unknown("the node stopped while it was joining")),
        }
    }
}
