//! The state of an empty node, until it has created or joined a cluster.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::generated::peer::Invitation;
use crate::members::callers::Callers;

#[derive(Default)]
pub(crate) struct FirstStart {
    /// Held during an attempt to create or to join a cluster.
    pub attempt: Arc<tokio::sync::Mutex<()>>,
    pub invitation: Mutex<Option<Invitation>>,
    pub callers: Mutex<Callers>,
}
