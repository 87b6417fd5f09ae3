//! The options of a host, of its nodes and of its store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use raft_rocks::internal::LOG_MEMTABLE_BYTES;
use raft_rocks::{CorruptionPolicy, SnapshotPayload, StoreOptions};
use tokio::runtime::Handle;

use crate::consensus::peer::PeerOptions;
use crate::model::{
    ADDRESS_BYTES_MAX, CONTEXT_BYTES_MAX, DRIVER_FAMILY, LogLimits, Membership, NodeInfo,
};

/// The maximum number of threads in a pool.
const THREADS_MAX: usize = 1024;
/// The upper bound of the size limits for commands and messages, which must fit into a packet.
const PAYLOAD_BYTES_MAX: usize = 4 << 20;

/// The name of an invalid option, and the rule that it breaks.
pub(crate) type BrokenRule = (&'static str, &'static str);

/// The options of a [`Host`](crate::Host). Its groups share all limits.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "core"), non_exhaustive)]
pub struct HostOptions {
    /// The address of this host for the others, in the transport's form. Wildcards such as
    /// `0.0.0.0` or `[::]` are refused. If it has changed, each node notifies its group.
    pub address: String,
    /// The time between two ticks. Default: 100 ms.
    pub tick: Duration,
    /// The runtime on which Raft runs. Default: `None`, which starts one dedicated thread;
    /// `raft_rocks_driver_grpc::listen` documents its own choice.
    ///
    /// Sharing the transport's runtime saves thread switches, but a task that blocks there also
    /// delays heartbeats. The runtime needs timers, and must run until all nodes have stopped.
    /// Dropping the last [`Node`](super::Node) inside it does not wait for the node to stop; use
    /// [`halt`](super::Node::halt).
    pub runtime: Option<Handle>,
    /// The maximum number of threads that run state machines. If this many machines block at once,
    /// all other groups wait. Default: 4.
    pub apply_threads: usize,
    /// The maximum number of threads that write and read snapshots, compact logs and start nodes. A
    /// second pool of this size restores machines from received snapshots. Default: 4.
    pub snapshot_threads: usize,
    /// The maximum total size of the commands in progress. Further commands fail with
    /// [`Busy`](crate::RequestError::Busy). Default: 256 MiB.
    ///
    /// One group may use this limit divided by `apply_threads`. Once half of the limit is in use, a
    /// group may use the free bytes divided by the number of groups with commands, but at least one
    /// command. Groups without a quorum therefore cannot block the others.
    pub request_bytes_max: usize,
    /// The maximum total size of received packets that wait for their group. The same limit applies
    /// separately to received entries that wait for the disk. The host drops further packets,
    /// except for heartbeats and votes. Default: 32 MiB.
    pub received_bytes_max: usize,
    /// The maximum total size of log entries that are not durable yet. Further proposals and
    /// received entries wait. It must not exceed half of the store's `write_queue_bytes`, because
    /// the state machines need the other half. Default: 16 MiB.
    pub unpersisted_bytes_max: usize,
}

impl HostOptions {
    /// Returns the defaults for a host with this address.
    pub fn new(address: impl Into<String>) -> Self {
        HostOptions {
            address: address.into(),
            tick: Duration::from_millis(100),
            runtime: None,
            apply_threads: 4,
            snapshot_threads: 4,
            request_bytes_max: 256 << 20,
            received_bytes_max: 32 << 20,
            unpersisted_bytes_max: 16 << 20,
        }
    }

    pub(crate) fn check(&self) -> Result<(), BrokenRule> {
        let host = match self.address.split_once("://") {
            Some((_scheme, host)) => host,
            None => &self.address,
        };
        let is_wildcard = host.starts_with("0.0.0.0") || host.starts_with("[::]");
        if host.is_empty() || is_wildcard {
            return Err(("address", "must contain a host that other nodes can reach"));
        }
        if self.address.len() > ADDRESS_BYTES_MAX {
            return Err(("address", "must have at most 1024 bytes"));
        }

        if self.tick.is_zero() {
            return Err(("tick", "must be longer than 0"));
        }
        if !(1..=THREADS_MAX).contains(&self.apply_threads) {
            return Err(("apply_threads", "must be from 1 to 1024"));
        }
        if !(1..=THREADS_MAX).contains(&self.snapshot_threads) {
            return Err(("snapshot_threads", "must be from 1 to 1024"));
        }
        Ok(())
    }
}

type CheckJoin = dyn Fn(&NodeInfo, &Membership) -> Result<(), String> + Send + Sync;

/// Decides on the leader whether a node may [join](crate::Origin::Join) its group.
#[derive(Clone)]
pub struct JoinFilter(pub(crate) Arc<CheckJoin>);

impl JoinFilter {
    /// Creates a filter from a function of the new node and the current members.
    ///
    /// The node has its future id, and [`replaces`](NodeInfo::replaces) if a member has lost its
    /// store. Accept such a node, or that member cannot recover. A certificate proves only the
    /// [number](crate::NodeNumber) of the id.
    ///
    /// An error ends the join with [`Rejected`](crate::RequestError::Rejected) and this reason. The
    /// function runs in a task and must not block. It can run several times for one join.
    pub fn new(
        check: impl Fn(&NodeInfo, &Membership) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        JoinFilter(Arc::new(check))
    }
}

impl fmt::Debug for JoinFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinFilter")
    }
}

/// The options of a node: one group's replica on a host.
#[derive(Clone, Debug)]
// With `core` the struct is exhaustive, so that a simulator has to name every option.
#[cfg_attr(not(feature = "core"), non_exhaustive)]
pub struct NodeOptions {
    /// Application data that all members learn about this node, such as its address for clients.
    /// Default: empty. Maximum: 16 KiB.
    pub context: Vec<u8>,
    /// Addresses at which a node that has moved looks for members, in addition to the stored ones:
    /// the others may have moved too, or have all been replaced.
    /// [`Bootstrap`](crate::Origin::Bootstrap) asks them whether the cluster exists. Default: none.
    pub seeds: Vec<String>,
    /// The options of the raft core.
    pub peer: PeerOptions,
    /// Whether requests for the leader are forwarded to it. Otherwise they fail with
    /// [`RequestError::NotLeader`](crate::RequestError::NotLeader). Default: yes.
    pub forward_requests: bool,
    /// When snapshots are made, and how much of the log is kept.
    pub log: LogLimits,
    /// The maximum size of one command. Default: 1 MiB. Maximum: 4 MiB.
    pub command_bytes_max: usize,
    /// The maximum number of requests in progress. Further requests wait. Default: 4096.
    pub requests_max: usize,
    /// The time without progress after which a snapshot stream fails. Default: 30 s.
    pub snapshot_timeout: Duration,
    /// The time after which a [join](crate::Origin::Join) fails. With
    /// [`Members`](crate::Origin::Members), an empty host keeps waiting for a leader.
    /// Default: 30 s.
    pub join_timeout: Duration,
    /// The filter for the joins of other nodes while this one leads; set it on every member. It
    /// does not apply to nodes that a member [adds](crate::Node::add_learner). Default: none, so
    /// every host that the transport accepts can join, also one that was removed.
    pub join_filter: Option<JoinFilter>,
    /// The number of applied entries after which the nodes compare a digest of the entries and
    /// their outputs. Use the same value on all nodes. Default: 0, which disables the comparison.
    ///
    /// The state machine's outputs must be deterministic. If a majority of the voters agree on
    /// another digest, this node stops with an error of the kind
    /// [`Corruption`](crate::ErrorKind::Corruption), and can
    /// [replace](crate::JoinOptions::replaces) its store. At most one node per day stops for this
    /// reason. Other differences are only reported in
    /// [`NodeStatus::differing_members`](crate::NodeStatus::differing_members).
    pub digest_entries: u64,
    /// The version of the application. Change it whenever the state machine's outputs may change:
    /// nodes compare digests only if their versions are equal. Default: empty.
    pub application_version: String,
    /// The highest feature level that this version of the application supports. Default: 0.
    ///
    /// Levels allow rolling upgrades. The leader raises [`Membership::level`] to the highest level
    /// that all members support, and the application can then use the features of that level. The
    /// cluster's level never falls, and a node below it can neither join nor restart.
    pub level: u32,
    /// Whether a removed node starts again as a new single-node cluster with its state, unless a
    /// later store has replaced it. Default: no.
    pub alone_when_removed: bool,
}

impl Default for NodeOptions {
    fn default() -> Self {
        NodeOptions {
            context: Vec::new(),
            seeds: Vec::new(),
            peer: PeerOptions::default(),
            forward_requests: true,
            log: LogLimits::default(),
            command_bytes_max: 1 << 20,
            requests_max: 4096,
            snapshot_timeout: Duration::from_secs(30),
            join_timeout: Duration::from_secs(30),
            join_filter: None,
            digest_entries: 0,
            application_version: String::new(),
            level: 0,
            alone_when_removed: false,
        }
    }
}

impl NodeOptions {
    pub(crate) fn check(&self, tick: Duration) -> Result<(), BrokenRule> {
        if self.context.len() > CONTEXT_BYTES_MAX {
            return Err(("context", "must have at most 16384 bytes"));
        }

        let must_fit_packet = "must be at most 4194304, to fit in a packet";
        if self.command_bytes_max > PAYLOAD_BYTES_MAX {
            return Err(("command_bytes_max", must_fit_packet));
        }
        if self.peer.message_bytes_max > PAYLOAD_BYTES_MAX as u64 {
            return Err(("peer.message_bytes_max", must_fit_packet));
        }

        if self.requests_max == 0 {
            return Err(("requests_max", "must be at least 1"));
        }
        if self.snapshot_timeout.is_zero() {
            return Err(("snapshot_timeout", "must be longer than 0"));
        }
        self.peer.check(tick)
    }
}

/// Adds the settings that a driver needs to the options of its store.
///
/// The store then [opens quickly](raft_rocks::VerifyOnOpen::Quick) and is scrubbed in the
/// background. A node that knows of corruption keeps running, but hands over its leadership; set
/// [`StoreOptions::on_corruption`] to learn of it.
///
/// List the column families of the application before this call, because the default size of the
/// memtables depends on them.
#[must_use]
pub fn store_options(mut options: StoreOptions) -> StoreOptions {
    // The driver's own family has a few keys, and is no reason for the larger default.
    if options.column_families.is_empty() {
        options.memtable_bytes.get_or_insert(LOG_MEMTABLE_BYTES);
    }

    let family = DRIVER_FAMILY.to_owned();
    if !options.column_families.contains(&family) {
        options.column_families.push(family);
    }
    options.snapshot_payload = SnapshotPayload::Reference;
    options.corruption_policy = CorruptionPolicy::Continue;
    options
}
