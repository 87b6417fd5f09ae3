//! The Redis protocol (RESP), in the versions 2 and 3.
//!
//! The [`Decoder`] turns bytes into requests, and `command` turns these into commands. `connection`
//! executes them in order, and sends the replies.

mod admin;
mod command;
mod connection;
mod glob;
mod read;
mod reply;
mod request;

use std::sync::Arc;

use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

pub use self::command::is_command;
use self::connection::Connection;
pub use self::request::{Decoder, ProtocolError, REQUEST_BYTES_MAX};
use crate::port::{self, Limit};
use crate::service::Service;

const LIMIT: Limit = Limit {
    connections: 512,
    refusal: "-ERR max number of clients reached\r\n",
};

/// Serves Redis clients until `stop`.
pub(crate) async fn serve(listener: TcpListener, service: Arc<Service>, stop: CancellationToken) {
    let serve_one = |stream| Connection::new(stream, Arc::clone(&service), stop.clone()).run();
    port::serve(listener, LIMIT, &stop, serve_one).await;
}
