//! The names and the metadata under which the other members know this node.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raft_rocks::RaftStore;

use crate::error::{Error, Result};
use crate::generated::peer::{Contact, Header};

/// The receiver in the header of a call to a seed, whose Raft id the caller does not know.
pub(crate) const ANY_RECEIVER: u64 = 0;

/// A node's place in its cluster.
pub(crate) struct Identity {
    pub cluster: String,
    pub contact: Arc<Contact>,
    /// The same as [`OwnMember::instance`].
    pub instance: String,
}

impl Identity {
    pub(crate) fn header_to(&self, receiver: u64) -> Header {
        Header {
            cluster: self.cluster.clone(),
            sender: Some(Contact::clone(&self.contact)),
            receiver,
            instance: self.instance.clone(),
        }
    }
}

pub(crate) struct OwnMember {
    /// A random id of this start, by which the node recognises its own probes, and the others its
    /// restart.
    pub instance: String,
    pub store_id: Vec<u8>,
    /// Set once the node runs as a member.
    pub identity: OnceLock<Identity>,
    /// The bytes that the node should publish.
    pub metadata: Mutex<Vec<u8>>,
}

impl OwnMember {
    pub(super) fn new(store: &RaftStore, metadata: Vec<u8>) -> Result<Self> {
        Ok(OwnMember {
            instance: random_id()?,
            store_id: store.store_id()?.into(),
            identity: OnceLock::new(),
            metadata: Mutex::new(metadata),
        })
    }
}

/// Returns 128 random bits as hexadecimal digits.
pub(crate) fn random_id() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::failed(format!("cannot draw a random id: {error}")))?;
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}
