//! The syntax of addresses.

use std::net::IpAddr;

use tonic::codegen::http::uri::Authority;

use crate::error::{Error, Result};

/// The longest DNS name, with a port.
const LEN_MAX: usize = 260;

/// A valid `HOST:PORT`.
pub(crate) struct Address {
    pub host: String,
    pub port: u16,
}

impl Address {
    /// Parses `HOST:PORT`. Refuses the prefix `user@`, which the authority of a URI could have.
    pub(crate) fn parse(text: &str) -> Result<Address> {
        if text.len() <= LEN_MAX
            && !text.contains('@')
            && let Ok(authority) = text.parse::<Authority>()
            && !authority.host().is_empty()
            && let Some(port) = authority.port_u16()
        {
            let host = authority.host().to_owned();
            return Ok(Address { host, port });
        }

        Err(Error::invalid(format!(
            "\"{text:.LEN_MAX$}\" is no address; pass HOST:PORT"
        )))
    }

    /// Returns whether the host is `localhost` or a loopback IP address. Other names are not
    /// resolved, because the result could change after the check.
    pub(crate) fn is_loopback(&self) -> bool {
        self.host.eq_ignore_ascii_case("localhost")
            || self.ip().is_some_and(|ip| ip.to_canonical().is_loopback())
    }

    pub(crate) fn is_unspecified(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }

    fn ip(&self) -> Option<IpAddr> {
        self.host.trim_matches(['[', ']']).parse().ok()
    }
}
