//! The checks of a caller.
//!
//! | certificate | rights |
//! |---|---|
//! | client | the service for administration |
//! | node | the same; a join under its number; messages and requests under that number's ids |
//! | removed node | a probe, which names only the cluster, the leader and the removal |

use std::sync::atomic::Ordering;

use tonic::Request;

use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::{Contact, Header};
use crate::net::budget::Reservation;
use crate::net::tls::Party;
use crate::options::beyond_loopback;
use crate::shared::Shared;
use crate::shared::own_member::ANY_RECEIVER;

/// Returns the party in the caller's certificate, or `None` without TLS. Refuses a caller without a
/// valid certificate of this cluster, or from beyond loopback if the node allows only loopback.
fn authenticate<T>(shared: &Shared, request: &Request<T>) -> Result<Option<Party>> {
    let options = &shared.options;
    let Some(tls) = &options.tls else {
        // The application's server may listen on more interfaces than the node's address says.
        if let Some(remote) = request.remote_addr()
            && options.is_loopback_only()
            && !remote.ip().to_canonical().is_loopback()
        {
            return Err(beyond_loopback(remote).with_kind(ErrorKind::PermissionDenied));
        }
        return Ok(None);
    };

    let chain = request.peer_certs().unwrap_or_default();
    let Some((leaf, intermediates)) = chain.split_first() else {
        return Err(Error::denied(
            "the call has no certificate; pass one, and let the server accept it with \
             Tls::incoming",
        ));
    };

    // The handshake has verified the certificate, but a server of the application may trust further
    // authorities. Verify it against this cluster's authority.
    if shared.tasks.has_shared_routes.load(Ordering::SeqCst) {
        tls.verify(leaf, intermediates)?;
    }
    tls.identify(leaf).map(Some)
}

/// Fails unless the caller may use the service for administration. A removed node may not.
pub(super) fn check_operator<T>(shared: &Shared, request: &Request<T>) -> Result<()> {
    match authenticate(shared, request)? {
        Some(Party::Node(number)) => shared.table().check_not_retired(number),
        Some(Party::Client) | None => Ok(()),
    }
}

/// Refuses a client, and returns the number in a node's certificate, or `None` without TLS.
pub(super) fn certified_number<T>(shared: &Shared, request: &Request<T>) -> Result<Option<u64>> {
    shared.options.check_reaches(None)?;

    match authenticate(shared, request)? {
        Some(Party::Client) => Err(Error::denied(
            "the certificate belongs to a client, not to a node",
        )),
        Some(Party::Node(number)) => Ok(Some(number)),
        None => Ok(None),
    }
}

/// Returns the sender, if the header matches its certificate and is addressed to this node and
/// cluster. `certified` is the node number in that certificate, or `None` without TLS. The function
/// does not check that the sender is a member.
pub(super) fn check_header(
    shared: &Shared,
    header: Option<Header>,
    certified: Option<u64>,
) -> Result<Contact> {
    let header = header.unwrap_or_default();
    let sender = check_sender(shared, &header, certified)?.clone();
    let Header {
        cluster, receiver, ..
    } = header;

    // The sender may learn a better address, so these errors let it try again.
    let identity = shared.identity()?;
    let address = &shared.options.address;
    if cluster != identity.cluster {
        return Err(Error::unavailable(format!(
            "the node at {address} belongs to another cluster"
        )));
    }
    if receiver != ANY_RECEIVER && receiver != identity.contact.id {
        return Err(Error::unavailable(format!(
            "the node at {address} has the Raft id {}, not {receiver}",
            identity.contact.id
        )));
    }
    Ok(sender)
}

/// Returns the sender in a header, if it has a valid address and the number in its certificate.
pub(super) fn check_sender<'a>(
    shared: &Shared,
    header: &'a Header,
    certified: Option<u64>,
) -> Result<&'a Contact> {
    let Some(sender) = &header.sender else {
        return Err(Error::invalid("the call names no sender"));
    };
    shared.options.check_address(&sender.address)?;
    shared.options.check_reaches(Some(sender.number))?;

    if let Some(certified) = certified
        && certified != sender.number
    {
        return Err(Error::denied(format!(
            "node {} has the certificate of node {certified}",
            sender.number
        )));
    }
    Ok(sender)
}

/// Reserves memory for a call of `len` bytes, or refuses the call if the budget is exhausted. It
/// does not wait, because a waiting call would keep its bytes in memory.
pub(super) fn admit(shared: &Shared, len: usize) -> Result<Reservation> {
    let reservation = shared.intake.remote_calls.try_reserve(len);
    reservation.ok_or_else(|| Error::unavailable("the node has too many requests; try again later"))
}
