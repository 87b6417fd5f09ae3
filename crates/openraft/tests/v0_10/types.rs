//! Type configurations, and values of the default one.

use std::io;
use std::ops::Range;
use std::path::Path;

use openraft_0_10::entry::RaftEntry;
use openraft_0_10::type_config::alias::{EntryOf, LogIdOf};
use openraft_0_10::vote::{leader_id_adv, leader_id_std};
use openraft_0_10::{LogId, declare_raft_types};
use raft_rocks_openraft::Error;
use raft_rocks_openraft::v0_10::LogStorage;
use raft_rocks_testkit::small_files;

declare_raft_types!(pub Types: R = ());
declare_raft_types!(pub OneLeaderPerTerm: R = (), LeaderId = leader_id_std::LeaderId<u64, u64>);

pub type Log = LogStorage<Types>;

pub fn open(dir: &Path) -> Log {
    Log::open_or_create(dir, small_files()).unwrap()
}

pub fn log_id(node_id: u64, index: u64) -> LogIdOf<Types> {
    LogId::new(leader_id_adv::LeaderId { term: 1, node_id }, index)
}

/// Returns entries of term 1 that a node has written as leader.
pub fn entries(node: u64, range: Range<u64>) -> Vec<EntryOf<Types>> {
    let entry = |index| RaftEntry::new_normal(log_id(node, index), format!("command {index}"));
    range.map(entry).collect()
}

/// Returns the engine's error within one of the storage.
pub fn cause(error: io::Error) -> Error {
    error.downcast().unwrap()
}
