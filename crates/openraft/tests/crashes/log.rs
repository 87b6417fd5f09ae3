//! One interface to the storages for both versions of openraft.

use std::path::Path;

use raft_rocks_openraft::raft_rocks::StoreOptions;

/// The term and the node id of a leader.
pub type Leader = (u64, u64);
/// A leader and an index.
pub type LogId = (Leader, u64);
/// A log id and a command.
pub type Entry = (LogId, String);

/// The readable state of a log.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct State {
    /// The leader of a committed vote.
    pub vote: Option<Leader>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
    pub last: Option<LogId>,
    pub entries: Vec<Entry>,
}

/// The calls of openraft. They panic on errors.
pub trait Log: Clone + 'static {
    fn open(dir: &Path, options: StoreOptions) -> Self;

    /// Submits the entries at the first poll, and ends when they are acknowledged.
    async fn append(&mut self, entries: Vec<Entry>);

    /// Deletes `first` and all later entries; `kept` is the log id before it.
    async fn truncate(&mut self, kept: Option<LogId>, first: LogId);

    async fn purge(&mut self, upto: LogId);

    async fn vote(&mut self, leader: Leader);

    async fn commit(&mut self, upto: LogId);

    async fn state(&mut self) -> State;
}
