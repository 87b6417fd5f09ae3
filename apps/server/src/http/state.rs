//! State that all HTTP requests share.

use std::sync::{Arc, OnceLock};

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use parking_lot::Mutex;
use raft_rocks::RaftStore;
use tokio::sync::Semaphore;

use super::backup::Backups;
use super::error::ApiError;
use super::history::History;
use crate::resp::ClientContext;
use crate::service::frontend::Frontend;
use crate::settings::config::Settings;

/// Concurrent requests for keys and values, each of which needs some MiB of memory.
const VALUE_REQUESTS_MAX: usize = 64;

/// A node that has started, with the state that HTTP needs.
pub struct ServedNode {
    pub(super) frontend: Arc<Frontend>,
    pub(super) clients: Arc<ClientContext>,
    pub(super) history: History,
    pub(super) backups: Backups,
}

impl ServedNode {
    /// Creates the state of a node with this store.
    pub fn new(frontend: Arc<Frontend>, clients: Arc<ClientContext>, store: RaftStore) -> Self {
        let settings = frontend.settings();
        ServedNode {
            history: History::default(),
            backups: Backups::new(store, &settings.config.dir),
            frontend,
            clients,
        }
    }

    /// Samples the node's metrics every second, until the future is dropped.
    pub async fn sample(self: Arc<Self>) {
        self.history.sample(&self.frontend).await;
    }

    /// Releases the store, after a backup in progress.
    pub async fn close(&self) {
        self.backups.close().await;
    }
}

/// The node once it has started, or else its progress. Clones share their state.
#[derive(Clone, Default)]
pub struct NodeSlot(Arc<Stages>);

#[derive(Default)]
struct Stages {
    /// Why the node has not started although its store is open.
    progress: Mutex<Option<&'static str>>,
    node: OnceLock<Arc<ServedNode>>,
}

impl NodeSlot {
    /// Records what the node waits for, once its store is open.
    pub fn set_progress(&self, progress: &'static str) {
        *self.0.progress.lock() = Some(progress);
    }

    /// Records that the node has started. Only the first call has an effect.
    pub fn set_started(&self, node: Arc<ServedNode>) {
        let _ = self.0.node.set(node);
    }

    pub(super) fn get(&self) -> Option<&Arc<ServedNode>> {
        self.0.node.get()
    }

    /// Returns why the node has not started yet.
    pub(super) fn progress(&self) -> &'static str {
        self.0
            .progress
            .lock()
            .unwrap_or("starting: opening the store")
    }
}

/// State of the router.
#[derive(Clone)]
pub struct AppState {
    pub slot: NodeSlot,
    pub settings: Arc<Settings>,
    /// Bounds the memory of requests for keys and values.
    pub value_requests: Arc<Semaphore>,
}

impl AppState {
    pub fn new(slot: NodeSlot, settings: Arc<Settings>) -> Self {
        AppState {
            slot,
            settings,
            value_requests: Arc::new(Semaphore::new(VALUE_REQUESTS_MAX)),
        }
    }
}

/// Extracts the node; responds with 503 until it has started.
pub struct Started(pub Arc<ServedNode>);

impl FromRequestParts<AppState> for Started {
    type Rejection = ApiError;

    async fn from_request_parts(_: &mut Parts, state: &AppState) -> Result<Self, ApiError> {
        let node = state.slot.get();
        let node = node.ok_or_else(|| ApiError::unavailable(state.slot.progress()))?;
        Ok(Started(Arc::clone(node)))
    }
}
