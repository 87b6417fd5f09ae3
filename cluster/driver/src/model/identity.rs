//! The identity of a node, the first record in its group.

use prost::Message;

use crate::model::error::{Result, decode};
use crate::model::ids::NodeId;
use crate::model::log_store::{LogStore, METADATA, Writes};
use crate::model::membership::{Membership, NodeInfo};
use crate::model::protobuf::message;

pub(crate) const IDENTITY_KEY: &[u8] = b"identity";

/// The identity of the node that a store belongs to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The node's id.
    pub node_id: NodeId,
    /// The node's cluster.
    pub cluster_id: Vec<u8>,
    /// The id of the store when this record was written. A restored copy has another id.
    pub store_id: Vec<u8>,
    /// The initial members of the cluster, or the members that this node knew when it joined.
    pub members: Vec<NodeInfo>,
    /// Whether the node is an initial member, whose log begins with the initial membership.
    pub is_initial_member: bool,
    /// Whether the node was removed from the cluster.
    pub removed: bool,
    /// Whether a forced new cluster is incomplete. The node then belongs to neither cluster.
    pub forcing: bool,
    /// The last index that this node had acknowledged, if its log turned out to end earlier. Such a
    /// store may also have lost votes, and must not be opened again.
    pub lost: Option<u64>,
    /// The index at which this node's results differed from those of a majority of the voters. Such
    /// a store must not be opened again.
    pub diverged: Option<u64>,
    /// The member that has taken the place of this removed node: this store is an older copy.
    pub successor: Option<NodeInfo>,
    /// Whether the node had no vote when it was removed, so that it stops after each start.
    pub removed_as_learner: bool,
    /// The [level](crate::NodeOptions::level) with which the log of an initial member begins.
    pub level: u32,
    /// The ids and former addresses of members, to which this node sends nothing: its store may be
    /// a copy, and the originals may still run there.
    pub abandoned: Vec<NodeInfo>,
    /// The addresses of the listed hosts whose other cluster has stopped this node as a sole
    /// member.
    pub contradicted_by: Vec<String>,
}

impl Identity {
    /// Returns the membership that the node knew at its first start.
    pub(crate) fn first_membership(&self) -> Membership {
        let mut membership = Membership::new(self.cluster_id.clone(), self.members.clone());
        membership.level = self.level;
        membership
    }
}

message!(Identity {
    node_id: 1,
    cluster_id: 2,
    store_id: 3,
    members: 4,
    is_initial_member: 5,
    removed: 6,
    forcing: 7,
    lost: 8,
    diverged: 9,
    successor: 10,
    removed_as_learner: 11,
    level: 12,
    abandoned: 13,
    contradicted_by: 14
});

/// Decodes the record under [`IDENTITY_KEY`], if there is one.
pub(crate) fn parse(record: Option<Vec<u8>>) -> Result<Option<Identity>> {
    record
        .map(|bytes| decode("identity of the node", &bytes))
        .transpose()
}

/// Reads the identity, if the store has one.
pub fn load<S: LogStore>(store: &S) -> Result<Option<Identity>> {
    parse(store.get(METADATA, IDENTITY_KEY)?)
}

/// Writes the identity, and syncs it.
pub fn save<S: LogStore>(store: &S, identity: &Identity) -> Result<()> {
    let mut writes = Writes::default();
    writes.put(METADATA, IDENTITY_KEY, identity.encode_to_vec());
    Ok(store.write(&writes)?)
}
