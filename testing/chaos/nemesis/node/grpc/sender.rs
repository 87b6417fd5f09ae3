//! The IP address from which a node connects, by which the relays tell the senders apart.

use std::sync::OnceLock;

use nix::libc::{
    AF_INET, SYS_connect, bind, c_int, c_long, sockaddr, sockaddr_in, socklen_t, syscall,
};

use crate::protocol::SENDER_OFFSET;

/// The last byte of the address. It is unset in the nemesis itself, which is the same program.
static LAST_BYTE: OnceLock<u8> = OnceLock::new();

/// Makes all later connections of this process come from the address of the node `id`.
pub fn connect_as(id: u8) {
    LAST_BYTE.get_or_init(|| SENDER_OFFSET.saturating_add(id));
}

/// Takes the place of the C library's function, and first binds the socket to the receiver's IP
/// address with another last byte. After a failure of that, the relay refuses the connection.
#[expect(
    unsafe_code,
    reason = "the signature is that of libc, and an address of AF_INET is a sockaddr_in"
)]
#[unsafe(no_mangle)]
unsafe extern "C" fn connect(socket: c_int, address: *const sockaddr, len: socklen_t) -> c_int {
    unsafe {
        if let Some(last_byte) = LAST_BYTE.get()
            && c_int::from((*address).sa_family) == AF_INET
        {
            let mut own = address.cast::<sockaddr_in>().read_unaligned();
            let prefix = u32::from_be(own.sin_addr.s_addr) & !0xff;
            own.sin_addr.s_addr = (prefix | u32::from(*last_byte)).to_be();
            own.sin_port = 0;
            bind(socket, (&raw const own).cast(), len);
        }
        syscall(SYS_connect, c_long::from(socket), address, len as usize) as c_int
    }
}
