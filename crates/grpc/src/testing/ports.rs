//! The ports of a test cluster.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A port on loopback that stays reserved while its node is down.
///
/// The reservation is a socket that is bound but does not listen. Linux then gives the port to no
/// other test and no outgoing connection, but lets the node listen there, because both sockets have
/// `SO_REUSEADDR`. Other systems would refuse the node, so they get no reservation.
pub(super) struct Port {
    pub address: SocketAddr,
    #[cfg(target_os = "linux")]
    _reservation: TcpSocket,
}

impl Port {
    pub(super) fn reserve() -> io::Result<Port> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;

        // With this option before the bind, the system could choose a port that is reserved
        // already.
        socket.set_reuseaddr(true)?;
        Ok(Port {
            address: socket.local_addr()?,
            #[cfg(target_os = "linux")]
            _reservation: socket,
        })
    }
}
