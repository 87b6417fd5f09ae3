//! A state machine in memory that records the text of each entry.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use openraft_0_10::entry::RaftEntry;
use openraft_0_10::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft_0_10::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft_0_10::{RaftTypeConfig, Snapshot, StoredMembership};
use parking_lot::Mutex;

pub type History = Vec<String>;

/// A clone is another handle of the same state.
#[derive(Clone, Default)]
pub struct Machine<C: RaftTypeConfig>(Arc<Mutex<State<C>>>);

#[derive(Default)]
struct State<C: RaftTypeConfig> {
    applied: SnapshotMetaOf<C>,
    history: History,
    snapshot: Option<SnapshotOf<C, History>>,
}

impl<C: RaftTypeConfig> Machine<C> {
    pub fn history(&self) -> History {
        self.0.lock().history.clone()
    }
}

impl<C: RaftTypeConfig<R = ()>> RaftStateMachine<C> for Machine<C> {
    type SnapshotData = History;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<C>>, StoredMembershipOf<C>)> {
        let applied = self.0.lock().applied.clone();
        Ok((applied.last_log_id, applied.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut state = self.0.lock();
            state.applied.last_log_id = Some(entry.log_id());
            if let Some(members) = entry.get_membership() {
                state.applied.last_membership =
                    StoredMembership::new(Some(entry.log_id()), members);
            }
            state.history.push(entry.to_string());
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<C>,
        data: History,
    ) -> io::Result<()> {
        let mut state = self.0.lock();
        state.applied = meta.clone();
        state.history = data.clone();
        state.snapshot = Some(Snapshot {
            meta: meta.clone(),
            snapshot: data,
        });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<C, History>>> {
        Ok(self.0.lock().snapshot.clone())
    }
}

impl<C: RaftTypeConfig> RaftSnapshotBuilder<C> for Machine<C> {
    type SnapshotData = History;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<C, History>> {
        let mut state = self.0.lock();
        let meta = state.applied.clone();
        let snapshot = state.history.clone();
        Ok(state.snapshot.insert(Snapshot { meta, snapshot }).clone())
    }
}
