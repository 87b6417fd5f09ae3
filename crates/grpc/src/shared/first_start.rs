//! The state of an empty node, until it has created or joined a cluster.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::error::Error;
use crate::generated::peer::Invitation;
use crate::members::callers::Callers;

#[derive(Default)]
pub(crate) struct FirstStart {
    /// Held during an attempt to create or to join a cluster.
    pub attempt: Arc<tokio::sync::Mutex<()>>,
    pub invitation: Mutex<Option<Invitation>>,
    /// The reason why the node must not join a cluster, such as data that a join would replace. The
    /// node can still create one.
    pub join_refusal: OnceLock<Error>,
    pub callers: Mutex<Callers>,
}
