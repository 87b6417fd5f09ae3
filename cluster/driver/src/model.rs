//! The types that all other modules use, and the records in the store.

pub(crate) mod budget;
pub(crate) mod destruction;
pub(crate) mod error;
pub(crate) mod identity;
pub(crate) mod ids;
pub(crate) mod load;
pub(crate) mod log_store;
pub(crate) mod membership;
mod protobuf;
mod report;
pub(crate) mod request;
pub(crate) mod retention;
pub(crate) mod sessions;
pub(crate) mod snapshot_data;
pub(crate) mod state_machine;

pub(crate) use raft_rocks::node::DataLocation;

pub(crate) use self::budget::{Budget, Reservation, Share, SharedReservation};
pub(crate) use self::destruction::has_machine_data;
pub(crate) use self::error::{Error, Result, call_machine, decode};
pub(crate) use self::identity::Identity;
pub(crate) use self::ids::{GroupId, NodeId, NodeNumber, RaftId, node_number, zone_of};
pub(crate) use self::load::{GroupLoad, HostDisk, HostLoad, Load};
pub(crate) use self::log_store::{DRIVER_FAMILY, LogStore, METADATA, Writes};
pub(crate) use self::membership::{
    ADDRESS_BYTES_MAX, CHANGES_MAX, CONTEXT_BYTES_MAX, ChangeContext, MemberChange, Membership,
    MembershipError, NodeInfo, Roles, bounded, contains, decode_change, encode_changes, roles,
};
pub(crate) use self::report::NodeReport;
pub(crate) use self::request::{
    Applied, Proposal, Request, RequestError, RequestKey, RequestResult, Response, Session,
};
pub(crate) use self::retention::{
    Checkpoint, ENTRY_OVERHEAD_BYTES, LogLimits, LogUsage, bytes_of_entries,
};
pub(crate) use self::sessions::{CommandContext, CommandResult, SessionRecord, Sessions};
pub(crate) use self::snapshot_data::SnapshotHeader;
pub(crate) use self::state_machine::{BatchMachine, Command, Preprocessor, SnapshotSource};
