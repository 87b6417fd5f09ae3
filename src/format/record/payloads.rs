//! The protobuf messages that are the payloads of records.

use std::collections::BTreeSet;

use prost::Message;
use raft::eraftpb;

/// The payload of `/raft/first_index`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FirstIndex {
    /// The first index of the log.
    #[prost(uint64, tag = "1")]
    pub first_index: u64,
    /// The index before the log, `first_index - 1`.
    #[prost(uint64, tag = "2")]
    pub truncated_index: u64,
    /// The term at the truncated index.
    #[prost(uint64, tag = "3")]
    pub truncated_term: u64,
    /// The members before the applied configuration changes of the log, by ascending index. The
    /// list may have gaps. It is in this record because a compaction ends the use of an item.
    #[prost(message, repeated, tag = "4")]
    pub former_members: Vec<FormerMembers>,
}

/// The configuration that a change has replaced.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FormerMembers {
    /// The index of the change.
    #[prost(uint64, tag = "1")]
    pub change: u64,
    /// The configuration at the index before it.
    #[prost(message, required, tag = "2")]
    pub members: ConfState,
}

/// The payload of `/raft/last_index`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct LastIndex {
    /// The last index of the log, or `first_index - 1` if it is empty.
    #[prost(uint64, tag = "1")]
    pub last_index: u64,
    /// The term at the last index.
    #[prost(uint64, tag = "2")]
    pub last_term: u64,
    /// The commit index, which [`UncommitIndex`] also records. If one of the two records is lost, a
    /// repair takes the commit index from the other.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// The payload of `/raft/hard_state`, in the wire format of raft-rs's `HardState`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct HardState {
    /// The current term.
    #[prost(uint64, tag = "1")]
    pub term: u64,
    /// The node that got the vote of this term, or 0.
    #[prost(uint64, tag = "2")]
    pub vote: u64,
    /// The last index known to be committed.
    #[prost(uint64, tag = "3")]
    pub commit: u64,
}

/// A configuration, in the wire format of raft-rs's `ConfState`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConfState {
    /// The voters (incoming, in a joint configuration).
    #[prost(uint64, repeated, tag = "1")]
    pub voters: Vec<u64>,
    /// The learners.
    #[prost(uint64, repeated, tag = "2")]
    pub learners: Vec<u64>,
    /// The outgoing voters of a joint configuration.
    #[prost(uint64, repeated, tag = "3")]
    pub voters_outgoing: Vec<u64>,
    /// Voters that become learners when the joint configuration is left.
    #[prost(uint64, repeated, tag = "4")]
    pub learners_next: Vec<u64>,
    /// Whether raft leaves the joint configuration by itself.
    #[prost(bool, tag = "5")]
    pub auto_leave: bool,
}

impl ConfState {
    /// Returns the ids of the members, by their roles.
    pub(crate) fn id_lists(&self) -> [&[u64]; 4] {
        [
            &self.voters,
            &self.learners,
            &self.voters_outgoing,
            &self.learners_next,
        ]
    }

    /// Returns the ids of all members. A joint configuration repeats some.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.id_lists().into_iter().flatten().copied()
    }

    /// Compares two configurations as sets, because raft-rs lists the ids in any order.
    pub(crate) fn has_same_members(&self, other: &ConfState) -> bool {
        let to_set = |ids: &[u64]| BTreeSet::from_iter(ids.iter().copied());
        self.auto_leave == other.auto_leave
            && (self == other || self.id_lists().map(to_set) == other.id_lists().map(to_set))
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.ids().any(|member| member == id)
    }
}

/// The payload of `/raft/conf_state`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AppliedConfState {
    /// The configuration at the applied index.
    #[prost(message, required, tag = "1")]
    pub conf_state: ConfState,
    /// The applied index.
    #[prost(uint64, tag = "2")]
    pub applied: u64,
    /// The creation id, which is absent or zero in an imported group.
    ///
    /// The id has no record of its own, because that record would never be rewritten. It would stay
    /// in an old SST file, and each lookup would search all newer files first.
    #[prost(message, optional, tag = "3")]
    pub creation_id: Option<CreationId>,
    /// The node whose votes the group holds, if its id is known.
    #[prost(message, optional, tag = "4")]
    pub owner: Option<Owner>,
    /// Whether the last started node has kept its data in another database.
    #[prost(bool, tag = "5")]
    pub has_external_data: bool,
    /// The index of a snapshot whose rows have not been imported completely. It counts only while
    /// that snapshot is the stored one.
    #[prost(uint64, optional, tag = "6")]
    pub unimported_snapshot: Option<u64>,
    /// Whether that import is complete after all, and has taken the rows behind the applied index.
    #[prost(bool, tag = "7")]
    pub is_import_behind: bool,
    /// Whether the caller has declared that each installed snapshot needs an import.
    #[prost(bool, tag = "8")]
    pub requires_imports: bool,
    /// Takes the place of `owner` if the id is unknown, because the first release of format 8 would
    /// refuse every member after an owner with the id 0.
    #[prost(message, optional, tag = "9")]
    pub unnamed_owner: Option<Owner>,
    /// The number of the place of the node's data, or 0 if only `has_external_data` is known.
    #[prost(uint32, tag = "10")]
    pub data_place: u32,
}

/// A node, and the incarnation of the store in which it has run.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Owner {
    /// The Raft id of the node, or 0 if it is unknown.
    #[prost(uint64, tag = "1")]
    pub node: u64,
    /// The first 8 bytes of the store id.
    #[prost(fixed64, tag = "2")]
    pub store_id_high: u64,
    /// The other 8 bytes.
    #[prost(fixed64, tag = "3")]
    pub store_id_low: u64,
    /// The creation time of the database's directory in nanoseconds since 1970, if it is known.
    #[prost(fixed64, optional, tag = "4")]
    pub directory: Option<u64>,
}

impl Owner {
    pub(crate) fn new(node: u64, store_id: [u8; 16], directory: Option<u64>) -> Self {
        let store_id = u128::from_be_bytes(store_id);
        Owner {
            node,
            store_id_high: (store_id >> 64) as u64,
            store_id_low: store_id as u64,
            directory,
        }
    }

    pub(crate) fn id(self) -> Option<u64> {
        (self.node != raft::INVALID_ID).then_some(self.node)
    }

    pub(crate) fn store_id(self) -> [u8; 16] {
        ((u128::from(self.store_id_high) << 64) | u128::from(self.store_id_low)).to_be_bytes()
    }
}

/// The payload of `/raft/uncommit_index`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UncommitIndex {
    /// The first index that is not known to be committed.
    #[prost(uint64, tag = "1")]
    pub uncommit_index: u64,
}

/// The payload of `/raft/snapshot`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SnapshotRecord {
    /// The index of the last entry that the data includes.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// The term of that entry.
    #[prost(uint64, tag = "2")]
    pub term: u64,
    /// The configuration at that index.
    #[prost(message, required, tag = "3")]
    pub conf_state: ConfState,
    /// The data; empty if it is stored in a file.
    #[prost(bytes = "vec", tag = "4")]
    pub data: Vec<u8>,
    /// The file of the data, unless it is stored in this record.
    #[prost(message, optional, tag = "5")]
    pub file: Option<SnapshotFile>,
}

/// The file that holds a snapshot's data.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SnapshotFile {
    /// The file's name in the snapshot directory.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The length of the data in bytes, without the file's headers and checksums.
    #[prost(uint64, tag = "2")]
    pub data_bytes: u64,
    /// The CRC-32C of the data.
    #[prost(uint32, tag = "3")]
    pub data_crc: u32,
}

/// The id that a group got with its first write.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CreationId {
    /// The first 8 of 16 random bytes.
    #[prost(fixed64, tag = "1")]
    pub high: u64,
    /// The other 8 bytes.
    #[prost(fixed64, tag = "2")]
    pub low: u64,
}

impl CreationId {
    pub(crate) fn from_bytes(bytes: [u8; 16]) -> Self {
        let id = u128::from_be_bytes(bytes);
        CreationId {
            high: (id >> 64) as u64,
            low: id as u64,
        }
    }

    pub(crate) fn to_bytes(self) -> [u8; 16] {
        ((u128::from(self.high) << 64) | u128::from(self.low)).to_be_bytes()
    }
}

/// The payload of `/format`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct StoreFormat {
    /// The format version of all records in the store.
    #[prost(uint32, tag = "1")]
    pub version: u32,
    /// The identity of the store: 16 random bytes, generated at its creation.
    #[prost(bytes = "vec", tag = "2")]
    pub store_id: Vec<u8>,
    /// Whether the database is the store's own, with a sync marker and segments.
    #[prost(bool, tag = "3")]
    pub owns_database: bool,
    /// Whether a restore or a repair has replaced the id of the store's creation.
    #[prost(bool, tag = "4")]
    pub is_renewed: bool,
    /// The [directory](Owner::directory) to which the last confirmed move has led.
    #[prost(fixed64, optional, tag = "5")]
    pub confirmed_directory: Option<u64>,
}

/// The payload of a record of the segment map. It describes an extent: a run of consecutive entries
/// of one group in one segment. The group and the first index are in the record's key.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ExtentRecord {
    /// The index after the last entry.
    #[prost(uint64, tag = "1")]
    pub end: u64,
    /// The segment of the entries.
    #[prost(uint64, tag = "2")]
    pub segment: u64,
    /// The size of the entries in an SST file without compressed blocks, in bytes.
    #[prost(uint64, tag = "3")]
    pub bytes: u64,
    /// Whether the extent continues past `end` up to the group's last index, so that appends can
    /// lengthen it without rewriting this record.
    #[prost(bool, tag = "4")]
    pub is_open: bool,
    /// Whether the extent is known to have no configuration change. A build that lacks this field
    /// drops it when it changes the extent.
    #[prost(bool, tag = "5")]
    pub has_only_commands: bool,
}

impl From<&eraftpb::HardState> for HardState {
    fn from(state: &eraftpb::HardState) -> Self {
        HardState {
            term: state.term,
            vote: state.vote,
            commit: state.commit,
        }
    }
}

impl From<&HardState> for eraftpb::HardState {
    fn from(record: &HardState) -> Self {
        let mut state = eraftpb::HardState::default();
        state.term = record.term;
        state.vote = record.vote;
        state.commit = record.commit;
        state
    }
}

impl From<&eraftpb::ConfState> for ConfState {
    fn from(state: &eraftpb::ConfState) -> Self {
        ConfState {
            voters: state.voters.clone(),
            learners: state.learners.clone(),
            voters_outgoing: state.voters_outgoing.clone(),
            learners_next: state.learners_next.clone(),
            auto_leave: state.auto_leave,
        }
    }
}

impl From<&ConfState> for eraftpb::ConfState {
    fn from(record: &ConfState) -> Self {
        let mut state = eraftpb::ConfState::default();
        state.voters.clone_from(&record.voters);
        state.learners.clone_from(&record.learners);
        state.voters_outgoing.clone_from(&record.voters_outgoing);
        state.learners_next.clone_from(&record.learners_next);
        state.auto_leave = record.auto_leave;
        state
    }
}
