//! The ports of a node, and requests to them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use raft_rocks_testkit::{DEADLINE, until_blocking};

/// Returns an address on loopback that no other test uses.
pub fn free_address() -> String {
    let address = raft_rocks_testkit::free_address();
    address.expect("a free port").to_string()
}

/// The addresses of a node.
#[derive(Clone)]
pub struct Endpoints {
    /// The address for Redis clients.
    pub redis: String,
    /// The address for other nodes.
    pub peer: String,
    /// The address for HTTP clients.
    pub http: String,
}

impl Endpoints {
    /// Sends lines with commands, and returns the replies as they are sent. Returns `None` if the
    /// node is down, or closes the connection early.
    pub fn ask(&self, lines: &str) -> Option<String> {
        let replies = exchange(&self.redis, format!("{lines}\r\nQUIT\r\n").as_bytes())?;
        replies.strip_suffix("+OK\r\n").map(str::to_owned)
    }

    /// Waits until the node is ready.
    pub fn wait_until_ready(&self) {
        until_blocking("a ready node", || {
            let response = exchange(&self.http, b"GET /readyz HTTP/1.0\r\n\r\n")?;
            response.starts_with("HTTP/1.0 200").then_some(())
        });
    }
}

/// Sends `request`, and returns all bytes until the other side closes the connection.
pub fn exchange(address: &str, request: &[u8]) -> Option<String> {
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(DEADLINE)).ok()?;
    stream.write_all(request).ok()?;

    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    Some(String::from_utf8_lossy(&response).into_owned())
}
