//! Free local addresses.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// The range is below the ephemeral ports (32768 and up on Linux), so that no outgoing connection
/// gets the port of a node that is down.
const PORTS: Range<u16> = 10_000..32_000;

/// A process claims this many ports at a time.
const BLOCK_LEN: u16 = 100;

static BLOCKS: Mutex<Blocks> = Mutex::new(Blocks::new());

/// The ports of this process. A port without a listener may belong to a node that is starting, or
/// down, so no port is assigned twice, nor by two test programs that run at the same time.
struct Blocks {
    /// A socket on the first port of each block, which keeps other processes from claiming it.
    claims: Vec<UdpSocket>,
    unassigned: Range<u16>,
}

impl Blocks {
    const fn new() -> Self {
        Blocks {
            claims: Vec::new(),
            unassigned: 0..0,
        }
    }

    fn claim(&mut self, ports: &Range<u16>) {
        let start = fastrand::u16(ports.clone()) / BLOCK_LEN * BLOCK_LEN;
        if let Ok(claim) = UdpSocket::bind((Ipv4Addr::LOCALHOST, start)) {
            self.claims.push(claim);
            self.unassigned = start..start + BLOCK_LEN;
        }
    }

    fn assign(&mut self, ports: &Range<u16>) -> io::Result<SocketAddr> {
        for _ in 0..1_000 {
            let Some(port) = self.unassigned.next() else {
                self.claim(ports);
                continue;
            };
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            if is_free(address)? {
                return Ok(address);
            }
        }
        let text = format!("no free port in {ports:?}; stop some of the listeners");
        Err(io::Error::new(io::ErrorKind::AddrNotAvailable, text))
    }
}

/// Returns a local address without a listener. It stays reserved for this process, so a node can
/// restart on it.
///
/// # Errors
/// `AddrNotAvailable`: a thousand attempts found no free port.
pub fn free_address() -> io::Result<SocketAddr> {
    BLOCKS.lock().assign(&PORTS)
}

/// Returns `count` results of [`free_address`] as text.
///
/// # Errors
/// Those of [`free_address`].
pub(crate) fn free_addresses(count: usize) -> io::Result<Vec<String>> {
    (0..count)
        .map(|_| Ok(free_address()?.to_string()))
        .collect()
}

/// Returns the variables that give the guide's transport the addresses of the nodes from 1 on.
pub fn address_variables(addresses: &[String]) -> impl Iterator<Item = (String, &String)> {
    (1..).map(|id| format!("NODE_{id}")).zip(addresses)
}

/// Binds without listening: a process that another thread is starting inherits the socket until it
/// executes its program, and the port of an inherited listener would still be in use.
fn is_free(address: SocketAddr) -> io::Result<bool> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    Ok(socket.bind(address).is_ok())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;
    use std::process::Command;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::wait::until_blocking;

    #[test]
    fn address_is_assigned_once() {
        let assigned: BTreeSet<_> = (0..500).map(|_| free_address().unwrap()).collect();
        assert_eq!(assigned.len(), 500);
        assert!(
            assigned
                .iter()
                .all(|address| PORTS.contains(&address.port()))
        );
    }

    #[test]
    fn address_with_a_listener_is_not_assigned() {
        let taken = free_address().unwrap();
        let assign = || {
            let mut blocks = Blocks::new();
            blocks.unassigned = taken.port()..taken.port() + 1;
            // Its block is claimed, as if by another process.
            blocks.assign(&(taken.port()..taken.port() + 1))
        };
        let listener = TcpListener::bind(taken).unwrap();
        assert_eq!(
            assign().unwrap_err().kind(),
            io::ErrorKind::AddrNotAvailable
        );
        drop(listener);
        // A process that another test is starting can keep the listener open for a moment.
        assert_eq!(until_blocking("a free port", || assign().ok()), taken);
    }

    #[test]
    fn address_is_free_while_processes_start() {
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !done.load(Ordering::Relaxed) {
                        Command::new("true").status().unwrap();
                    }
                });
            }
            let is_taken = |_| TcpListener::bind(free_address().unwrap()).is_err();
            let taken = (0..2_000).filter(|n| is_taken(*n)).count();
            done.store(true, Ordering::Relaxed);
            assert_eq!(taken, 0, "of 2000 addresses");
        });
    }
}
