//! The writing half of a storage, as the suite drives it.

use std::error::Error;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};

/// The reason why a store refused an operation.
pub type StepError = Box<dyn Error + Send + Sync>;

/// The result of an operation of the writing half.
pub type Step = Result<(), StepError>;

/// The content of a `Ready`, stored in one atomic write: first the snapshot, then the entries, then
/// the hard state.
#[derive(Clone, Debug, Default)]
pub struct ReadyWrite {
    /// A received snapshot, or `None` for an empty one.
    pub snapshot: Option<Snapshot>,
    /// The entries to append. They follow the snapshot if there is one.
    pub entries: Vec<Entry>,
    /// The hard state, if it changed.
    pub hard_state: Option<HardState>,
}

/// The writing half of a raft-rs storage.
///
/// Each operation blocks until its write is complete, including any sync. If it returns an error,
/// nothing has changed. A panic fails the check that caused it.
pub trait StoreUnderTest: Sized {
    /// The store's implementation of raft-rs's trait.
    type Storage: raft::Storage;

    /// Creates an empty store that shares nothing with any other.
    ///
    /// # Errors
    /// The store could not be created; the check fails.
    fn fresh() -> Result<Self, StepError>;

    /// Returns the storage that raft-rs reads. As a reference it cannot outlive a
    /// [`reopen`](Self::reopen).
    fn storage(&self) -> &Self::Storage;

    /// Returns the applied index for `Config.applied` at a start, 0 for a new store.
    ///
    /// # Errors
    /// The index could not be read; the check fails.
    fn applied(&self) -> Result<u64, StepError>;

    /// Appends `entries`, replacing the existing ones from the first index on.
    ///
    /// # Errors
    /// The entries start below `first_index`, or leave a gap.
    fn append(&mut self, entries: &[Entry]) -> Step;

    /// Stores the hard state.
    ///
    /// # Errors
    /// The commit index is outside `[first_index - 1, last_index]`.
    fn set_hard_state(&mut self, hard_state: &HardState) -> Step;

    /// Returns the hard state and the configuration of a running node. The default calls
    /// `initial_state`; a store that waits for its writes there, or refuses the call after a
    /// failure, reads them in another way.
    ///
    /// # Errors
    /// The states cannot be read.
    fn states(&self) -> Result<raft::RaftState, StepError> {
        Ok(raft::Storage::initial_state(self.storage())?)
    }

    /// Raises the commit index. The default rewrites the hard state of [`states`](Self::states).
    ///
    /// # Errors
    /// As [`set_hard_state`](Self::set_hard_state).
    fn set_commit(&mut self, commit: u64) -> Step {
        let mut hard_state = self.states()?.hard_state;
        hard_state.commit = commit;
        self.set_hard_state(&hard_state)
    }

    /// Stores the configuration with its applied index.
    ///
    /// # Errors
    /// The applied index is above `last_index`.
    fn set_conf_state(&mut self, conf_state: &ConfState, applied: u64) -> Step;

    /// Records the applied index.
    ///
    /// # Errors
    /// The applied index is above `last_index`.
    fn set_applied(&mut self, applied: u64) -> Step;

    /// Writes the content of one `Ready` atomically.
    ///
    /// # Errors
    /// A part would be refused alone, after the parts before it.
    fn write(&mut self, write: &ReadyWrite) -> Step;

    /// Replaces the whole log by a snapshot from the leader.
    ///
    /// # Errors
    /// The snapshot is older than the commit index.
    fn install(&mut self, snapshot: &Snapshot) -> Step;

    /// Stores a snapshot of the local state machine at `index` under `conf_state`. The log does
    /// not change.
    ///
    /// # Errors
    /// The state machine cannot have reached the index.
    fn create_snapshot(&mut self, index: u64, conf_state: &ConfState, data: &[u8]) -> Step;

    /// Makes `to` the first index. Does nothing at or below the first index.
    ///
    /// # Errors
    /// `to` is above `applied + 1`, or above the index of the stored snapshot plus one.
    fn compact(&mut self, to: u64) -> Step;

    /// Closes the store and opens it again. Does nothing for a store in memory.
    ///
    /// # Errors
    /// The store could not be opened; the check fails.
    fn reopen(&mut self) -> Step;
}

/// Closes and reopens a store after every operation, failed ones included, so that a check sees
/// only the state on disk.
#[derive(Debug)]
pub struct ReopenAfterEveryStep<S>(S);

impl<S: StoreUnderTest> ReopenAfterEveryStep<S> {
    fn step(&mut self, operation: impl FnOnce(&mut S) -> Step) -> Step {
        let outcome = operation(&mut self.0);
        if let Err(error) = self.0.reopen() {
            // If this error were returned, the check would take it for a refusal of the operation.
            panic!("reopening failed: {error}");
        }
        outcome
    }
}

// `states` keeps its default, because `initial_state` is what raft-rs reads from a reopened store.
impl<S: StoreUnderTest> StoreUnderTest for ReopenAfterEveryStep<S> {
    type Storage = S::Storage;

    fn fresh() -> Result<Self, StepError> {
        let mut store = S::fresh()?;
        store.reopen()?;
        Ok(ReopenAfterEveryStep(store))
    }

    fn storage(&self) -> &S::Storage {
        self.0.storage()
    }

    fn applied(&self) -> Result<u64, StepError> {
        self.0.applied()
    }

    fn append(&mut self, entries: &[Entry]) -> Step {
        self.step(|store| store.append(entries))
    }

    fn set_hard_state(&mut self, hard_state: &HardState) -> Step {
        self.step(|store| store.set_hard_state(hard_state))
    }

    fn set_commit(&mut self, commit: u64) -> Step {
        self.step(|store| store.set_commit(commit))
    }

    fn set_conf_state(&mut self, conf_state: &ConfState, applied: u64) -> Step {
        self.step(|store| store.set_conf_state(conf_state, applied))
    }

    fn set_applied(&mut self, applied: u64) -> Step {
        self.step(|store| store.set_applied(applied))
    }

    fn write(&mut self, write: &ReadyWrite) -> Step {
        self.step(|store| store.write(write))
    }

    fn install(&mut self, snapshot: &Snapshot) -> Step {
        self.step(|store| store.install(snapshot))
    }

    fn create_snapshot(&mut self, index: u64, conf_state: &ConfState, data: &[u8]) -> Step {
        self.step(|store| store.create_snapshot(index, conf_state, data))
    }

    fn compact(&mut self, to: u64) -> Step {
        self.step(|store| store.compact(to))
    }

    fn reopen(&mut self) -> Step {
        self.0.reopen()
    }
}
