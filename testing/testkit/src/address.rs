//! Free local addresses.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

use parking_lot::Mutex;
use tokio::net::TcpSocket;

/// The range is below the ephemeral ports (32768 and up on Linux), so that no outgoing connection
/// gets the port of a node that is down.
const PORTS: Range<u16> = 10_000..32_000;

/// The ports that this process has assigned. A port without a listener may belong to a node that is
/// starting, or down.
static ASSIGNED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns a local address without a listener. It stays reserved in this process, so a node can
/// restart on it.
///
/// # Errors
/// `AddrNotAvailable`: a thousand random ports were in use.
pub fn free_address() -> io::Result<SocketAddr> {
    find(PORTS, &ASSIGNED)
}

fn find(ports: Range<u16>, assigned: &Mutex<BTreeSet<u16>>) -> io::Result<SocketAddr> {
    for _ in 0..1_000 {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, fastrand::u16(ports.clone())));
        if assigned.lock().insert(address.port()) && is_free(address)? {
            return Ok(address);
        }
    }
    let text = format!("no free port in {ports:?}; stop some of the listeners");
    Err(io::Error::new(io::ErrorKind::AddrNotAvailable, text))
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
        let alone = taken.port()..taken.port() + 1;
        let listener = TcpListener::bind(taken).unwrap();
        let refused = find(alone.clone(), &Mutex::default()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AddrNotAvailable);
        drop(listener);
        // A process that another test is starting can keep the listener open for a moment.
        let free = until_blocking("a free port", || {
            find(alone.clone(), &Mutex::default()).ok()
        });
        assert_eq!(free, taken);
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
