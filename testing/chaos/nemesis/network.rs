//! The relays between the members of the gRPC runtime, whose transport the nemesis cannot change.
//!
//! A member announces the address of a relay, which passes the bytes on to the address at which
//! the member listens. The relay cannot read them, so it tells the sender by its IP address.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

use parking_lot::{Condvar, Mutex};
use raft_rocks_testkit::free_address;

use crate::protocol::SENDER_OFFSET;

fn sender_of(connection: &TcpStream) -> io::Result<u64> {
    if let IpAddr::V4(ip) = connection.peer_addr()?.ip()
        && let [.., last] = ip.octets()
        && let Some(id) = last.checked_sub(SENDER_OFFSET)
    {
        return Ok(id.into());
    }
    Err(io::Error::other("the sender is no node"))
}

/// The relays of one cluster.
///
/// Invariant: each thread ends once its relay is closed, and the two nodes of its connection have
/// stopped.
#[derive(Default)]
pub struct Network(Arc<Switch>);

#[derive(Default)]
struct Switch {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The address to which each open relay connects, by the relay's own address.
    targets: HashMap<SocketAddr, SocketAddr>,
    /// The receivers to which each sender is cut off.
    unreachable: HashMap<u64, Vec<u64>>,
    traffic: Traffic,
}

/// The numbers of events since the start.
#[derive(Clone, Copy, Default)]
pub struct Traffic {
    /// The connections that have reached their target.
    pub connections: u64,
    /// The times that a partition has stopped the bytes of a connection.
    pub interruptions: u64,
}

/// The way of one connection.
#[derive(Clone, Copy)]
struct Route {
    sender: u64,
    receiver: u64,
    relay: SocketAddr,
    target: SocketAddr,
}

/// The fate of the bytes that a relay has read.
enum Verdict {
    Deliver,
    Close,
    /// These and all later bytes vanish, as in a proxy that has lost its state.
    Swallow,
}

impl Network {
    /// Opens a relay to the node `receiver`, which listens at `target`. Returns its address.
    pub fn open(&self, receiver: u64, target: SocketAddr) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind(free_address()?)?;
        let relay = listener.local_addr()?;
        self.redirect(relay, target);

        let switch = Arc::clone(&self.0);
        thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                let Some(target) = switch.state.lock().targets.get(&relay).copied() else {
                    return;
                };

                // The sender sees a closed connection if the receiver is down.
                let switch = Arc::clone(&switch);
                thread::spawn(move || switch.serve(&connection, receiver, target));
            }
        });
        Ok(relay)
    }

    /// Gives a relay another target. Its connections end before they carry further bytes.
    pub fn redirect(&self, relay: SocketAddr, target: SocketAddr) {
        self.0.state.lock().targets.insert(relay, target);
    }

    pub fn close(&self, relay: SocketAddr) {
        self.0.state.lock().targets.remove(&relay);
        self.0.changed.notify_all();

        // This wakes the relay's thread.
        drop(TcpStream::connect(relay));
    }

    /// Interrupts the connections that `sender` opens to `receivers`, and no others of it.
    pub fn set_unreachable(&self, sender: u64, receivers: &[u64]) {
        let mut state = self.0.state.lock();
        state.unreachable.insert(sender, receivers.to_vec());
        self.0.changed.notify_all();
    }

    pub fn traffic(&self) -> Traffic {
        self.0.state.lock().traffic
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        let relays = Vec::from_iter(self.0.state.lock().targets.keys().copied());
        relays.into_iter().for_each(|relay| self.close(relay));
    }
}

impl Switch {
    /// Connects to `target`, and copies the bytes in both directions until one of them ends.
    fn serve(&self, incoming: &TcpStream, receiver: u64, target: SocketAddr) -> io::Result<()> {
        let route = Route {
            sender: sender_of(incoming)?,
            receiver,
            relay: incoming.local_addr()?,
            target,
        };
        let outgoing = TcpStream::connect(target)?;
        self.state.lock().traffic.connections += 1;

        let copy_and_close = |from: &TcpStream, to: &TcpStream| {
            drop(self.copy(route, from, to));
            drop(from.shutdown(Shutdown::Both));
            drop(to.shutdown(Shutdown::Both));
        };
        thread::scope(|scope| {
            scope.spawn(|| copy_and_close(&outgoing, incoming));
            copy_and_close(incoming, &outgoing);
        });
        Ok(())
    }

    fn copy(&self, route: Route, mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
        to.set_nodelay(true)?;
        let mut buffer = vec![0; 64 << 10];

        loop {
            let len = from.read(&mut buffer)?;
            let Some(bytes @ [_, ..]) = buffer.get(..len) else {
                return Ok(());
            };

            match self.judge(route) {
                Verdict::Deliver => to.write_all(bytes)?,
                Verdict::Close => return Ok(()),
                Verdict::Swallow => return io::copy(&mut from, &mut io::sink()).map(drop),
            }
        }
    }

    /// Decides on the next bytes of a connection. In a partition, they meet one of three fates at
    /// random. For a late delivery, the call blocks until the partition has ended.
    fn judge(&self, route: Route) -> Verdict {
        let mut state = self.state.lock();
        if state.is_cut(route) {
            state.traffic.interruptions += 1;
            match fastrand::u8(..3) {
                0 => return Verdict::Close,
                1 => return Verdict::Swallow,
                _ => self.changed.wait_while(&mut state, |state| {
                    state.is_cut(route) && state.is_current(route)
                }),
            }
        }

        if state.is_current(route) {
            Verdict::Deliver
        } else {
            Verdict::Close
        }
    }
}

impl State {
    fn is_cut(&self, route: Route) -> bool {
        let unreachable = self.unreachable.get(&route.sender);
        unreachable.is_some_and(|receivers| receivers.contains(&route.receiver))
    }

    fn is_current(&self, route: Route) -> bool {
        self.targets.get(&route.relay) == Some(&route.target)
    }
}
