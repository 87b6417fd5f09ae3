//! The addresses and the backend that a node publishes to its cluster.

use serde::{Deserialize, Serialize};

use crate::status::NodeInfo;

/// The metadata of a [`NodeInfo`], in JSON so that later versions can add fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedAddresses {
    /// Address for Redis clients, `host:port`.
    pub client: String,
    /// Address for HTTP, `host:port`; `None`: off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// The value of `--backend`.
    #[serde(default)]
    pub backend: String,
}

impl PublishedAddresses {
    /// Encodes the addresses.
    pub fn to_metadata(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Decodes the addresses of a node; those that are missing or malformed are empty.
    pub fn of(node: &NodeInfo) -> Self {
        serde_json::from_slice(&node.metadata).unwrap_or_default()
    }
}

/// Returns a node's address for Redis clients, or else its address for nodes.
pub fn client_address(node: &NodeInfo) -> String {
    let address = PublishedAddresses::of(node).client;
    if address.is_empty() {
        node.address.clone()
    } else {
        address
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failed test may panic")]

    use super::*;

    #[test]
    fn missing_and_unknown_fields_are_tolerated() {
        let node = |metadata: &[u8]| {
            let mut info = NodeInfo::default();
            info.address = "10.0.0.1:7482".to_owned();
            info.metadata = metadata.to_vec();
            info
        };

        let plain = node(br#"{"client":"10.0.0.1:7481"}"#);
        assert_eq!(client_address(&plain), "10.0.0.1:7481");
        assert_eq!(PublishedAddresses::of(&plain).http, None);

        let newer = node(br#"{"client":"c","http":"h","later":1}"#);
        assert_eq!(PublishedAddresses::of(&newer).http.unwrap(), "h");
        assert_eq!(client_address(&node(b"not JSON")), "10.0.0.1:7482");
    }
}
