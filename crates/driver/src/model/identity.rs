//! The identity of a node, the first record in its group.

use prost::Message;

use crate::model::error::{Result, decode};
use crate::model::ids::NodeId;
use crate::model::log_store::{LogStore, METADATA, Writes};
use crate::model::membership::NodeInfo;

pub(crate) const IDENTITY_KEY: &[u8] = b"identity";

/// The identity of the node that a store belongs to.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Identity {
    /// The node's id.
    #[prost(uint64, tag = "1")]
    pub node_id: NodeId,
    /// The node's cluster.
    #[prost(bytes = "vec", tag = "2")]
    pub cluster_id: Vec<u8>,
    /// The [store id](LogStore::store_id) when this was written; a restored copy has another one.
    #[prost(bytes = "vec", tag = "3")]
    pub store_id: Vec<u8>,
    /// The initial members of the cluster, or the members that this node knew when it joined.
    #[prost(message, repeated, tag = "4")]
    pub members: Vec<NodeInfo>,
    /// Whether the node is an initial member, whose log begins with the initial membership.
    #[prost(bool, tag = "5")]
    pub is_initial_member: bool,
    /// Whether the node was removed from the cluster.
    #[prost(bool, tag = "6")]
    pub removed: bool,
    /// Whether a new cluster is being forced: until then the node is in neither.
    #[prost(bool, tag = "7")]
    pub forcing: bool,
    /// The last entry that a leader counted on this node, although the log ended before: the store
    /// may lack votes too, and must not be opened again.
    #[prost(uint64, optional, tag = "8")]
    pub lost: Option<u64>,
    /// The entry up to which a majority of the voters have other results: the store must not be opened again.
    #[prost(uint64, optional, tag = "9")]
    pub diverged: Option<u64>,
    /// The member that has taken the place of this removed node: this store is an older copy.
    #[prost(message, optional, tag = "10")]
    pub successor: Option<NodeInfo>,
    /// Whether the node had no vote when it was removed, so that it stops after each start.
    #[prost(bool, tag = "11")]
    pub removed_as_learner: bool,
}

pub(crate) fn parse(record: Option<Vec<u8>>) -> Result<Option<Identity>> {
    let identity = record.map(|bytes| decode("identity of the node", &bytes));
    identity.transpose()
}

/// Reads the identity, if the store has one.
pub fn load<S: LogStore>(store: &S) -> Result<Option<Identity>> {
    parse(store.get(METADATA, IDENTITY_KEY)?)
}

/// Writes the identity, synced.
pub fn save<S: LogStore>(store: &S, identity: &Identity) -> Result<()> {
    let mut writes = Writes::default();
    writes.put(METADATA, IDENTITY_KEY, identity.encode_to_vec());
    Ok(store.write(&writes)?)
}
