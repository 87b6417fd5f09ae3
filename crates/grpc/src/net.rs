//! Connections, certificates and streams. These modules move bytes, and know no rule of Raft.

mod acceptance;
pub(crate) mod address;
pub(crate) mod budget;
pub(crate) mod connector;
pub(crate) mod frames;
pub(crate) mod incoming;
#[cfg(feature = "testing")]
pub(crate) mod isolation;
pub(crate) mod link;
pub(crate) mod pem;
pub(crate) mod rate_limited_log;
pub(crate) mod renewal;
pub(crate) mod resolver;
pub(crate) mod server;
pub(crate) mod tls;
