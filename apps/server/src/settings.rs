//! The options of a node, and the files that they name.

pub mod client_tls;
pub mod config;
pub(crate) mod reload;
pub mod tokens;
