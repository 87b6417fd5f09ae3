//! The syntax of the addresses in flags.

use std::net::SocketAddr;

use raft_rocks::printable;

/// The items in one value of a flag.
#[derive(Clone, Debug)]
pub struct List(pub Vec<String>);

/// Parses `HOST:PORT`, without the white space around it.
pub fn parse(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.parse::<SocketAddr>().is_ok() {
        return Ok(text.to_owned());
    }

    let (host, _) = text
        .rsplit_once(':')
        .filter(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        .ok_or("give HOST:PORT")?;

    let is_allowed = |character: char| character.is_alphanumeric() || "-._".contains(character);
    let cause = match host.chars().find(|character| !is_allowed(*character)) {
        None => return Ok(text.to_owned()),
        Some(':') if host.contains("://") => "an address has no scheme".to_owned(),
        Some(':') => "only an IPv6 address in brackets has several colons".to_owned(),
        Some(other) => format!("a host name cannot contain {other:?}"),
    };
    Err(format!("{cause}; give HOST:PORT"))
}

/// Parses a list of peer addresses. An empty one is refused, because it usually stems from an unset
/// variable, and a node without seeds may create a cluster of its own.
pub fn parse_seeds(text: &str) -> Result<List, String> {
    const PEER_PORT: &str =
        "with the peer port of a node (its --peer-listen), such as 127.0.0.1:7482";

    let seeds = split(text);
    if seeds.0.is_empty() {
        return Err(format!("give HOST:PORT {PEER_PORT}"));
    }

    for seed in &seeds.0 {
        match parse(seed) {
            Ok(_) => {}
            Err(advice) if seed == text => return Err(format!("{advice} {PEER_PORT}")),
            Err(advice) => return Err(format!("in '{}': {advice} {PEER_PORT}", printable(seed))),
        }
    }
    Ok(seeds)
}

/// Splits a list at commas, semicolons and white space, none of which an address can contain.
pub fn split(text: &str) -> List {
    let is_separator = |character: char| ",;".contains(character) || character.is_whitespace();
    let items = text.split(is_separator).filter(|item| !item.is_empty());
    List(items.map(str::to_owned).collect())
}

/// Resolves no name, because its address could change after the check.
pub fn is_loopback(address: &str) -> bool {
    match address.parse::<SocketAddr>() {
        Ok(socket) => socket.ip().to_canonical().is_loopback(),
        Err(_) => address.to_ascii_lowercase().starts_with("localhost:"),
    }
}
