//! The record that binds a store to one node and one cluster, and the tag of the node's messages.

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use crate::error::{Error, Result};
use crate::storage::{Batch, RaftMachineStorage};

/// The name of the metadata record.
const RECORD: &str = "durable-node";
/// The bit that distinguishes a tag from the priority of a plain `RawNode`.
const TAGGED: i64 = 1 << 62;

/// Invariant: the record is durable before the node sends a message or stores a received snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Identity {
    #[prost(uint64, tag = "1")]
    pub node: u64,
    #[prost(string, tag = "2")]
    pub cluster: String,
    /// A restore from a backup changes the id of the store.
    #[prost(bytes, tag = "3")]
    pub store_id: Vec<u8>,
    /// A checksum of the initial voters and state. It is 0 in an adopted group, and on a joining
    /// node before its first snapshot.
    #[prost(fixed32, tag = "4")]
    pub origin: u32,
    /// Whether the machine of the last start kept its data in the store.
    #[prost(bool, tag = "5")]
    pub has_data: bool,
}

impl Identity {
    /// Returns the stored record, and refuses that of another node, cluster or store than `self`.
    pub(super) fn load(&self, storage: &RaftMachineStorage) -> Result<Option<Identity>> {
        let Some(record) = storage.metadata(RECORD)? else {
            return Ok(None);
        };
        let stored = Identity::decode(&record[..]).unwrap_or_default();
        let Identity { node, cluster, .. } = &stored;
        if stored.store_id != self.store_id {
            let reason = "it is a restored copy, which can lack votes; use DurableNode::join with \
                          a new id and an empty directory";
            return Err(Error::invalid("store", reason));
        }
        if (node, cluster) != (&self.node, &self.cluster) {
            let reason = format!(
                "it belongs to node {node} of the cluster {cluster:?}; correct the path or the \
                 NodeConfig"
            );
            return Err(Error::invalid("store", reason));
        }
        Ok(Some(stored))
    }

    pub(super) fn batch<'a>(&self, storage: &'a RaftMachineStorage) -> Batch<'a> {
        storage
            .batch()
            .put_metadata(RECORD, self.encode_to_vec())
            .must_sync()
    }

    /// Returns the value for `Message::priority`: [`TAGGED`], 30 bits of the cluster name's
    /// checksum, and the origin. raft-rs reads this field only in requests for votes, where a
    /// higher value than the receiver's has no effect (`Raft::step` of 0.7).
    pub(super) fn tag(&self) -> i64 {
        let name = crc32c::crc32c(self.cluster.as_bytes()) >> 2;
        TAGGED | i64::from(name) << 32 | i64::from(self.origin)
    }

    /// Refuses a message for another node or group. That of a plain `RawNode` has no tag.
    pub(super) fn admit(&mut self, message: &Message, storage: &RaftMachineStorage) -> Result<()> {
        let (tag, origin) = (message.priority, message.priority as u32);
        let fault = if message.to != self.node {
            "has sent it to another node; correct the addresses"
        } else if tag < TAGGED {
            return Ok(());
        } else if tag >> 32 != self.tag() >> 32 {
            "belongs to a cluster with another name; correct the addresses"
        } else if origin != 0 && self.origin != 0 && origin != self.origin {
            "belongs to a group that began with other voters or another state; replace the node \
             whose bootstrap was wrong by one that joins under a new id"
        } else {
            if self.origin < origin && message.get_msg_type() == MessageType::MsgSnapshot {
                self.origin = origin;
                self.batch(storage).write()?;
            }
            return Ok(());
        };
        let reason = format!("node {} {fault}", message.from);
        Err(Error::invalid("message", reason))
    }
}
