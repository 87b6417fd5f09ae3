//! Finds the node that has opened a connection.
//!
//! The kernel knows: the two ends of a connection identify a socket (`/proc/net/tcp`), and a
//! process has that socket open (`/proc/<pid>/fd`). So the result does not depend on what nodes
//! claim to be.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

/// The process ids of the nodes, by node number.
#[derive(Clone, Default)]
pub struct Dialers {
    processes: Arc<Mutex<BTreeMap<usize, i32>>>,
    table: Arc<Mutex<SocketTable>>,
}

/// The latest copy of `/proc/net/tcp`. A read is slow, and nodes without a leader open hundreds of
/// connections per second, so concurrent searches share one.
#[derive(Default)]
struct SocketTable {
    read_at: Option<Instant>,
    text: Arc<str>,
}

impl Dialers {
    /// Sets the process id of a node.
    pub fn set(&self, node: usize, pid: i32) {
        self.processes.lock().insert(node, pid);
    }

    /// Removes a node whose process has ended.
    pub fn remove(&self, node: usize) {
        self.processes.lock().remove(&node);
    }

    /// Returns the node that has connected from `from` to `to`; `None` if no node has, or
    /// if it has closed the connection already.
    pub fn find(&self, from: SocketAddr, to: SocketAddr) -> Option<usize> {
        let table = self.current_table()?;
        let socket = format!("socket:[{}]", inode(&table, from, to)?);
        let processes = self.processes.lock().clone();
        let mut processes = processes.into_iter();
        let (node, _) = processes.find(|(_, pid)| has_open(*pid, &socket))?;
        Some(node)
    }

    /// Returns a table whose read has begun after this call.
    fn current_table(&self) -> Option<Arc<str>> {
        let called_at = Instant::now();
        let mut table = self.table.lock();
        if table.read_at.is_none_or(|read_at| read_at <= called_at) {
            *table = SocketTable {
                read_at: Some(Instant::now()),
                text: fs::read_to_string("/proc/net/tcp").ok()?.into(),
            };
        }
        Some(Arc::clone(&table.text))
    }
}

/// Returns the inode of a connected socket. Connections to different addresses can share their
/// source port.
fn inode(table: &str, from: SocketAddr, to: SocketAddr) -> Option<&str> {
    let ends = format!("{} {}", in_table(from)?, in_table(to)?);
    table.split(&ends).skip(1).find_map(|rest| {
        let mut fields = rest.split_whitespace();
        fields.nth(6).filter(|inode| *inode != "0")
    })
}

/// Prints an IPv4 address as the table does, in the machine's byte order.
#[expect(clippy::host_endian_bytes, reason = "the kernel's format")]
fn in_table(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else {
        return None;
    };
    let ip = u32::from_ne_bytes(address.ip().octets());
    Some(format!("{ip:08X}:{:04X}", address.port()))
}

fn has_open(pid: i32, socket: &str) -> bool {
    let Ok(open) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    let mut open = open.flatten();
    open.any(|entry| fs::read_link(entry.path()).is_ok_and(|path| path.as_os_str() == socket))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests may panic")]
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn find_returns_process_that_opened_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let from = stream.local_addr().unwrap();
        let to = stream.peer_addr().unwrap();
        let dialers = Dialers::default();
        assert_eq!(dialers.find(from, to), None);
        dialers.set(1, 1);
        dialers.set(2, std::process::id().try_into().unwrap());
        assert_eq!(dialers.find(from, to), Some(2));
        drop(stream);
        dialers.remove(2);
        assert_eq!(dialers.find(from, to), None);
    }

    /// Regression: the proxy took the socket of another process, and closed the connection of a
    /// node.
    #[test]
    fn connections_with_the_same_source_port_are_told_apart() {
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let line = |to, inode| {
            let from = in_table(at(40_000)).unwrap();
            let to = in_table(at(to)).unwrap();
            format!("7: {from} {to} 01 00000000:00000000 00:00000000 00000000 1000 0 {inode} 1\n")
        };
        let table = line(7001, 11) + &line(7002, 22);
        let found = [7001, 7002, 7003].map(|to| inode(&table, at(40_000), at(to)));
        assert_eq!(found, [Some("11"), Some("22"), None]);
    }
}
