//! The resolution of names.
//!
//! A lookup has no timeout besides that of the system's resolver. A shorter one could not stop the
//! lookup's thread, and would make every lookup fail while the first name server is down.

use std::net::SocketAddr;

use dns_lookup::{LookupError, LookupErrorKind};
use tokio::task::spawn_blocking;

use super::address::Address;
use crate::error::{Error, Result};

/// Returns the IP addresses of `HOST:PORT`, in the resolver's order of preference. The result is
/// empty if the resolver knows that the name has none.
///
/// Fails if the resolver cannot tell, for instance because no name server responds.
pub(crate) async fn lookup(address: &str) -> Result<Vec<SocketAddr>> {
    if let Ok(socket) = address.parse() {
        return Ok(vec![socket]);
    }

    let Address { host, port } = Address::parse(address)?;
    let found = spawn_blocking(move || {
        let ips = dns_lookup::lookup_host(&host)?;
        Ok(Vec::from_iter(ips.map(|ip| SocketAddr::new(ip, port))))
    });

    match found.await {
        Ok(Ok(sockets)) => Ok(sockets),
        Ok(Err(error)) if is_unknown_name(&error) => Ok(Vec::new()),
        Ok(Err(error)) => Err(cannot_resolve(address, error)),
        Err(cancelled) => Err(cannot_resolve(address, cancelled)),
    }
}

/// Fails if the [`lookup`] of `address` has found no `sockets`.
pub(crate) fn check_is_known(address: &str, sockets: &[SocketAddr]) -> Result<()> {
    if sockets.is_empty() {
        return Err(cannot_resolve(address, "the name has no address"));
    }
    Ok(())
}

fn is_unknown_name(error: &LookupError) -> bool {
    matches!(
        error.kind(),
        LookupErrorKind::NoName | LookupErrorKind::NoData
    )
}

pub(crate) fn cannot_resolve(address: &str, cause: impl std::fmt::Display) -> Error {
    Error::unavailable(format!("cannot resolve {address}: {cause}"))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn only_the_answer_of_a_name_server_makes_a_name_unknown() {
        // The codes of `getaddrinfo` in Linux's `netdb.h`.
        let [no_name, again, fail, no_data] = [-2, -3, -4, -5].map(LookupError::new);

        assert!(is_unknown_name(&no_name) && is_unknown_name(&no_data));
        assert!(!is_unknown_name(&again) && !is_unknown_name(&fail));
    }
}
