//! The storage for openraft 0.10.

use std::path::Path;

use openraft_0_10::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft_0_10::type_config::alias::LogIdOf;
use openraft_0_10::vote::leader_id_adv::LeaderId;
use openraft_0_10::{EntryPayload, RaftLogReader, Vote};
use raft_rocks_openraft::raft_rocks::StoreOptions;
use raft_rocks_openraft::v0_10::LogStorage;

use crate::log::{Entry, Leader, Log, LogId, State};

openraft_0_10::declare_raft_types!(pub Types);

#[derive(Clone)]
pub struct Storage(LogStorage<Types>);

fn to_openraft(((term, node_id), index): LogId) -> LogIdOf<Types> {
    openraft_0_10::LogId::new(LeaderId { term, node_id }, index)
}

fn from_openraft(id: LogIdOf<Types>) -> LogId {
    ((id.leader_id.term, id.leader_id.node_id), id.index)
}

impl Log for Storage {
    fn open(dir: &Path, options: StoreOptions) -> Self {
        Storage(LogStorage::open_or_create(dir, options).unwrap())
    }

    async fn append(&mut self, entries: Vec<Entry>) {
        let entries = entries
            .into_iter()
            .map(|(id, command)| openraft_0_10::Entry {
                log_id: to_openraft(id),
                payload: EntryPayload::Normal(command),
            });
        self.0.blocking_append(entries).await.unwrap();
    }

    async fn truncate(&mut self, kept: Option<LogId>, _first: LogId) {
        self.0.truncate_after(kept.map(to_openraft)).await.unwrap();
    }

    async fn purge(&mut self, upto: LogId) {
        self.0.purge(to_openraft(upto)).await.unwrap();
    }

    async fn vote(&mut self, (term, node): Leader) {
        let vote = Vote::new_committed(term, node);
        self.0.save_vote(&vote).await.unwrap();
    }

    async fn commit(&mut self, upto: LogId) {
        let upto = Some(to_openraft(upto));
        self.0.save_committed(upto).await.unwrap();
    }

    async fn state(&mut self) -> State {
        let state = self.0.get_log_state().await.unwrap();
        let vote = self.0.read_vote().await.unwrap();
        let vote = vote.filter(|vote| vote.committed);
        let entries = self.0.try_get_log_entries(..).await.unwrap();
        let entries = entries.into_iter().map(|entry| match entry.payload {
            EntryPayload::Normal(command) => (from_openraft(entry.log_id), command),
            other => panic!("{other:?} was not written"),
        });
        State {
            vote: vote.map(|vote| (vote.leader_id.term, vote.leader_id.node_id)),
            committed: self.0.read_committed().await.unwrap().map(from_openraft),
            purged: state.last_purged_log_id.map(from_openraft),
            last: state.last_log_id.map(from_openraft),
            entries: entries.collect(),
        }
    }
}
