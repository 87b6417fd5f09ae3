//! The ways in which a node can begin.

use super::member_list::MemberList;
use crate::model::{NodeId, NodeInfo, NodeNumber};

/// Tells [`Builder::start`](crate::Builder::start) which node to start.
///
/// | origin | the storage is empty | the storage has a node |
/// |---|---|---|
/// | `Members` | asks the other hosts, and then creates or joins their cluster | restarts it |
/// | `Existing` | fails | restarts it |
/// | `Bootstrap`, `BootstrapWith` | creates a cluster | fails |
/// | `Join` | joins a cluster | restarts it |
/// | `ForceNewCluster` | fails | separates it from its cluster |
///
/// Use `Members` if the hosts get the same configuration at every start. The other origins are for
/// programs that place groups at run time, and for operators.
///
/// A restart with `Members` or `Join` waits for no other host, and uses their addresses as
/// [seeds](crate::NodeOptions::seeds). The node [stops](crate::Node::stopped) if a majority of
/// these hosts have one other cluster, or have removed it. A single host with another cluster stops
/// only a node without peers, unless that host is a former member. A node that knows of its removal
/// does not start.
///
/// A node with a new address whose list has none of the stored addresses may be a copy. It sends
/// nothing to these addresses, so copies of all stores form a cluster of their own. Without a list,
/// or with a stored address in it, the start is a move, and the node takes its original's place.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Origin {
    /// Starts the host with this number as one of the listed members. It suits every start.
    ///
    /// A host with an empty storage asks the others. If all of them are empty too, they become the
    /// initial members of a new cluster; their state machines must begin with the same state. If
    /// most of them have a cluster, the host [replaces](JoinOptions::replaces) the member with its
    /// number, or joins as a new one. Until then it waits.
    ///
    /// Only the listed hosts are asked, so update the list when the members change. With a list of
    /// one, an empty host acts as with `Bootstrap`.
    Members(NodeNumber, MemberList),
    /// Restarts the node that the storage belongs to, even a removed voter: members that have
    /// missed the commit of the removal may need its vote.
    Existing,
    /// Creates a cluster with this node as its only member, which leads after an election timeout.
    ///
    /// The host first waits until all its [seeds](crate::NodeOptions::seeds) are trying to join. If
    /// they have a cluster instead, it replaces the member with its number. Without seeds it cannot
    /// tell a lost volume from a first start, so use this origin only on an explicit request.
    Bootstrap(NodeId),
    /// Starts one of several initial members whose stores the caller already knows.
    ///
    /// Start all of them with the same cluster id, members and version of the application.
    BootstrapWith {
        /// The id of this node.
        id: NodeId,
        /// The id of the cluster, which no other cluster may have.
        cluster_id: [u8; 16],
        /// The initial members, at most 64, including this node. Describe them with
        /// [`node_info`](crate::Builder::node_info): the required store ids prevent a node that
        /// has lost its disk from returning under its old id.
        members: Vec<NodeInfo>,
    },
    /// Joins the cluster that has a member at one of these addresses, at first as a learner.
    ///
    /// A node that has already joined is restarted, so this origin suits every start. A failed join
    /// can be repeated. Reads are [dropped](crate::RequestError::Dropped) until the leader's
    /// snapshot has arrived, which also replaces any data of the state machine in the store.
    Join(Vec<String>, JoinOptions),
    /// Makes the survivor of a cluster that has lost its majority the only member of a new cluster.
    ///
    /// No other node of the old cluster may ever run again. The node applies its whole log, so
    /// uncommitted entries may take effect, and entries that only other nodes had are lost. If the
    /// store or the state machine fails meanwhile, start with this origin again.
    ForceNewCluster {
        /// The [id](crate::Identity::cluster_id) of the cluster to give up. A node of any other
        /// cluster is only restarted, so a repeated start does not split the new cluster.
        old_cluster_id: Vec<u8>,
    },
}

/// The options of [`Origin::Join`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JoinOptions {
    /// The id that the node asks for. If a removed node had this id, the leader assigns a new one
    /// with the same [number](crate::NodeNumber). Default: `None`, which asks for the number in the
    /// host's certificate, or lets the leader choose if there is no certificate.
    pub id: Option<NodeId>,
    /// Whether the node becomes a voter once it has caught up. Default: yes.
    pub promote: bool,
    /// The id under which this node was a member before it lost its store. Default: `None`.
    ///
    /// The leader gives the node a new id and its former role, and removes the former member once
    /// the node has caught up. The leader refuses while the former member is running. If this
    /// equals [`id`](Self::id) and no member has that id, the node joins as a new member.
    ///
    /// A host with a certificate, with `promote` and without `id` replaces the member with its
    /// number in any case. An address alone replaces no member.
    pub replaces: Option<NodeId>,
}

impl Default for JoinOptions {
    fn default() -> Self {
        JoinOptions {
            id: None,
            promote: true,
            replaces: None,
        }
    }
}
