//! State of one client connection, and state that all connections share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use raft_rocks_grpc::internal::RateLimitedLog;

use super::budget::Budget;
use super::clients::{Client, Clients, Silence};
use super::cursors::Cursors;
use super::framing::Limits;
use super::reply::Protocol;
use crate::service::frontend::Frontend;
use crate::settings::tokens::Login;

/// Length limit of client names, which are stored.
pub const NAME_BYTES_MAX: usize = 256;
/// The smallest memory budget, into which the largest request still fits.
const BUFFER_BYTES_MIN: usize = 32 << 20;

/// State of one connection.
#[derive(Debug)]
pub struct Session {
    pub client: Arc<Client>,
    pub protocol: Protocol,
    pub login: Login,
    /// Wrong tokens that the client has presented.
    pub wrong_tokens: u32,
    /// Refused commands of this connection.
    pub refusals: u32,
    pub silence: Silence,
    /// Whether the connection is closed after the next reply.
    pub is_closing: bool,
}

impl Session {
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
        self.client.set_protocol(protocol);
    }

    /// Looks the client's token up again, after the tokens have changed.
    pub fn update_rights(&mut self) {
        self.login.update();
        self.client.set_token(self.login.token());
    }

    /// Returns the limits of the client's next request.
    pub fn limits(&self) -> &'static Limits {
        if self.login.rights().is_some() {
            &Limits::AUTHENTICATED
        } else {
            &Limits::UNAUTHENTICATED
        }
    }
}

/// State that all connections share.
pub struct ClientContext {
    pub(super) frontend: Arc<Frontend>,
    pub(super) cursors: Arc<Cursors>,
    pub(super) budget: Budget,
    pub(super) clients: Clients,
    pub(super) connections: AtomicUsize,
    pub(super) accepted: AtomicU64,
    pub(super) commands: AtomicU64,
    /// Log of connections with a broken framing.
    pub(super) broken: RateLimitedLog,
    /// Log of clients that repeat refused commands.
    pub(super) refused: RateLimitedLog,
}

impl ClientContext {
    pub(super) fn new(frontend: Arc<Frontend>) -> Self {
        let buffer_bytes = frontend
            .settings()
            .limits
            .buffer_bytes
            .max(BUFFER_BYTES_MIN);
        ClientContext {
            frontend,
            cursors: Arc::default(),
            budget: Budget::new(buffer_bytes),
            clients: Clients::default(),
            connections: AtomicUsize::new(0),
            accepted: AtomicU64::new(0),
            commands: AtomicU64::new(0),
            broken: RateLimitedLog::default(),
            refused: RateLimitedLog::default(),
        }
    }

    /// Returns the number of open connections.
    pub fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// Returns the number of completed commands.
    pub fn commands(&self) -> u64 {
        self.commands.load(Ordering::Relaxed)
    }
}
