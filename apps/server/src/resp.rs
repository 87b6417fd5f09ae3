//! The Redis protocol, versions 2 and 3.
//!
//! - [`Server`]: accepts connections.
//! - `framing`, `request`: parse requests within limits, before anything is allocated.
//! - `table`, `parsers`: all commands, and how their arguments are parsed. `access`: the rights
//!   that they need.
//! - `data`, `control`, `cluster`, `transaction`: execute commands.
//!
//! Only a broken framing closes a connection; all other errors are error replies.

mod access;
mod budget;
mod clients;
mod cluster;
mod command;
mod connection;
mod control;
mod cursors;
mod data;
mod framing;
mod glob;
mod parsers;
mod reference;
mod reply;
mod request;
mod server;
mod session;
mod table;
mod transaction;

pub use data::LEADER_UNKNOWN;
pub use framing::{FramingError, Limits, TooLarge};
pub use request::{Input, Received};
pub use server::Server;
pub use session::ClientContext;
pub use table::is_command;
