//! The options of a node and of its store.

use std::time::Duration;

use raft_rocks::{DamageCallback, SnapshotPayload, StoreOptions};
use tokio::runtime::Handle;

use crate::consensus::peer::PeerOptions;
use crate::model::log_store::DRIVER_FAMILY;
use crate::model::membership::{ADDRESS_BYTES_MAX, CONTEXT_BYTES_MAX};

/// The options of a node; see [`NodeOptions::new`].
#[derive(Clone, Debug)]
// A simulator must name every option.
#[cfg_attr(not(feature = "core"), non_exhaustive)]
pub struct NodeOptions {
    /// The address of this node for the others, in the transport's form. Wildcards such as
    /// `0.0.0.0` or `[::]` are refused.
    pub address: String,
    /// Data about this node for all others, such as its address for clients: at most 16 KiB.
    pub context: Vec<u8>,
    /// The time between two ticks. Default: 100 ms.
    pub tick: Duration,
    /// The options of the raft core. The node sets `id` and `incarnation`.
    pub peer: PeerOptions,
    /// Whether requests for the leader are forwarded to it. Otherwise they fail with
    /// [`RequestError::NotLeader`](crate::RequestError::NotLeader). Default: yes.
    pub forward_requests: bool,
    /// Applied entries between two snapshots. Default: 10,000. With
    /// [`Durability::Shared`](crate::Durability::Shared): between two compactions of the log.
    pub snapshot_entries: u64,
    /// The same in bytes of applied entries, if reached earlier. Default: 256 MiB.
    pub snapshot_bytes: u64,
    /// Entries that remain in the log for slow followers. Default: 10,000.
    pub keep_entries: u64,
    /// Maximum number of entries kept for live followers. Default: 1,000,000.
    pub keep_entries_max: u64,
    /// Bytes of applied entries after which earlier ones are
    /// removed. A live follower that needs them gets a snapshot, and then as many entries as it needs
    /// to catch up. Compactions begin each time after [`snapshot_bytes`], so the log can exceed this
    /// by as much, plus a sixteenth. Default: 1 GiB.
    ///
    /// [`snapshot_bytes`]: NodeOptions::snapshot_bytes
    pub keep_bytes_max: u64,
    /// Bytes of one command. Default: 1 MiB. Maximum: 4 MiB.
    pub command_bytes_max: usize,
    /// Requests in progress; later ones wait. Default: 4096.
    pub requests_max: usize,
    /// Bytes of entries in the log that are not durable yet; proposals and received entries wait
    /// beyond it. Less than half of
    /// [`StoreOptions::write_queue_bytes`](raft_rocks::StoreOptions::write_queue_bytes), so that
    /// the raft task never waits for the disk. Default: 16 MiB.
    pub unpersisted_bytes_max: u64,
    /// Bytes of committed entries that wait for the state machine in memory; later ones are read
    /// from the log again. Default: 32 MiB.
    pub apply_bytes_max: usize,
    /// The time without progress after which a snapshot stream fails. Default: 30 s.
    pub snapshot_timeout: Duration,
    /// The time after which [`join`](crate::Builder::join) fails. Default: 30 s.
    pub join_timeout: Duration,
    /// Applied entries after which the nodes compare digests of them and of their results; 0: never. The same
    /// on all nodes. A node with another digest than a majority of the voters stops with
    /// [`Error::StateDiverged`](crate::Error::StateDiverged), and can
    /// [replace](crate::JoinOptions::replaces) its store. Any other difference is only reported
    /// ([`NodeStatus::differing_members`](crate::NodeStatus::differing_members)). At most one node a day
    /// stops so. The machine must be deterministic in its outputs too. Default: 0.
    pub digest_entries: u64,
    /// The version of the application, different for all versions whose machines may have different outputs.
    /// Digests of different versions are not compared. Default: empty.
    pub application_version: String,
    /// Whether a removed node starts again as a new single-node cluster with its state. Default:
    /// no.
    pub alone_when_removed: bool,
    /// The runtime on which raft runs; `None`: a thread of its own. On the runtime of the transport
    /// a request takes fewer thread switches, but a task that blocks there also delays heartbeats.
    /// The runtime needs timers, and must run until the node has stopped. In its context the drop
    /// of the last [`Node`](crate::Node) does not wait; use [`halt`](crate::Node::halt). Default:
    /// `None`.
    pub runtime: Option<Handle>,
}

impl NodeOptions {
    /// Returns the defaults for a node with this address.
    pub fn new(address: impl Into<String>) -> Self {
        NodeOptions {
            address: address.into(),
            context: Vec::new(),
            tick: Duration::from_millis(100),
            peer: PeerOptions::new(0),
            forward_requests: true,
            snapshot_entries: 10_000,
            snapshot_bytes: 256 << 20,
            keep_entries: 10_000,
            keep_entries_max: 1_000_000,
            keep_bytes_max: 1 << 30,
            command_bytes_max: 1 << 20,
            requests_max: 4096,
            unpersisted_bytes_max: 16 << 20,
            apply_bytes_max: 32 << 20,
            snapshot_timeout: Duration::from_secs(30),
            join_timeout: Duration::from_secs(30),
            digest_entries: 0,
            application_version: String::new(),
            alone_when_removed: false,
            runtime: None,
        }
    }

    /// Checks the options.
    ///
    /// # Errors
    /// The name of an invalid option, and the rule that it breaks.
    pub(crate) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let host = self.address.split_once("://");
        let host = host.map_or(&*self.address, |(_, host)| host);
        let is_wildcard = host.starts_with("0.0.0.0") || host.starts_with("[::]");
        let packet = "must be at most 4194304, to fit in a packet";
        let broken = if host.is_empty() || is_wildcard {
            ("address", "must contain a host that other nodes can reach")
        } else if self.address.len() > ADDRESS_BYTES_MAX {
            ("address", "must have at most 1024 bytes")
        } else if self.context.len() > CONTEXT_BYTES_MAX {
            ("context", "must have at most 16384 bytes")
        } else if self.tick.is_zero() {
            ("tick", "must be longer than 0")
        } else if self.command_bytes_max > 4 << 20 {
            ("command_bytes_max", packet)
        } else if self.peer.message_bytes_max > 4 << 20 {
            ("peer.message_bytes_max", packet)
        } else if self.requests_max == 0 {
            ("requests_max", "must be at least 1")
        } else if self.snapshot_timeout.is_zero() {
            ("snapshot_timeout", "must be longer than 0")
        } else {
            return self.peer.check(self.tick);
        };
        Err(broken)
    }
}

/// Adds the settings that a driver needs to the options of its store.
///
/// The store then [opens quickly](raft_rocks::VerifyOnOpen::Quick) and is scrubbed in the background. A node that knows
/// of damage keeps running, but hands over its leadership; set [`StoreOptions::on_damage`] to learn of it.
#[must_use]
pub fn store_options(mut options: StoreOptions) -> StoreOptions {
    let family = DRIVER_FAMILY.to_owned();
    if !options.column_families.contains(&family) {
        options.column_families.push(family);
    }
    options.snapshot_payload = SnapshotPayload::Reference;
    // The store logs the damage, and the node asks for it.
    options.on_damage.get_or_insert(DamageCallback::new(|_| {}));
    options
}
