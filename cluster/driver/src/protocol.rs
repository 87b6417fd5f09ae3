//! The packets between nodes, and the protocols that consist of several.

pub(crate) mod address_book;
pub(crate) mod inquiry;
pub(crate) mod received_requests;
pub(crate) mod snapshot_stream;
pub(crate) mod transport;
pub(crate) mod wire;

pub(crate) use self::address_book::{AddressBook, Rejection, node_at};
pub(crate) use self::inquiry::{Answer, Inquiry, Question};
pub(crate) use self::received_requests::{REMEMBERED, ReceivedRequests};
pub(crate) use self::snapshot_stream::{Incoming, Outgoing};
pub(crate) use self::transport::{
    Body, Envelope, Packet, ReceiveError, SendError, SnapshotFrame, Transport, bytes_of,
    encoded_len, has_entries,
};
pub(crate) use self::wire::PacketError;
