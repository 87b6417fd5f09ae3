//! Snapshots of the state machine: made, restored, and the first one of a cluster.

use std::io::{self, Write};

use raft::StorageError;
use raft::eraftpb::ConfState;
use raft_rocks::RaftMessage;
use raft_rocks::internal::Reason;

use super::{Applier, Progress, put_session, session_key};
use crate::model::{
    BatchMachine, Error, LogStore, METADATA, Membership, Result, SnapshotHeader, SnapshotSource,
    Writes, call_machine, destruction, snapshot_data,
};

/// A snapshot that is to be written on another thread.
pub struct SnapshotJob {
    index: u64,
    term: u64,
    conf_state: ConfState,
    header: Vec<u8>,
    source: SnapshotSource,
}

impl SnapshotJob {
    /// Returns the index of the snapshot.
    #[cfg(feature = "core")]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Writes and stores the snapshot, unless a newer one arrives. An error changes nothing.
    pub fn run<S: LogStore>(self, store: &S) -> Result<()> {
        let staged = self.stage(store)?;
        match store.create_snapshot(staged) {
            Err(raft_rocks::Error(Reason::SnapshotOutOfDate { .. })) => Ok(()),
            stored => Ok(stored?),
        }
    }

    fn stage<S: LogStore>(self, store: &S) -> Result<S::Staged> {
        let mut writer = store.stage_snapshot(self.index, self.term, &self.conf_state)?;
        let written = writer
            .write_all(&self.header)
            .and_then(|()| (self.source)(&mut writer));
        written.map_err(Error::machine("write a snapshot"))?;
        Ok(store.finish_snapshot(writer)?)
    }
}

impl<S: LogStore, M: BatchMachine> Applier<S, M> {
    /// Restores the machine from the stored snapshot if that is newer than the machine.
    pub fn restore(&mut self) -> Result<Progress> {
        self.load_snapshot()?;
        self.progress(None)
    }

    pub(super) fn load_snapshot(&mut self) -> Result<()> {
        let Some((index, mut reader)) = self.store.open_snapshot()? else {
            return Ok(());
        };
        self.overtaken = false;
        if index <= self.applied {
            return Ok(());
        }

        self.digester.skip_interval();
        let header = snapshot_data::read_header(&mut reader)?;
        if header.index != index {
            let found = format!("index {} in the snapshot at {index}", header.index);
            return Err(Error::format("snapshot header", found));
        }
        let sessions = snapshot_data::read_sessions(&mut reader)?;

        if self.applied == 0 && self.is_in_store() {
            destruction::mark_machine_data(&self.store)?;
        }
        if index > self.skip_to {
            let group = self.store.group_id();
            let operation = || format!("restore the snapshot at {index} of group {group}");
            call_machine(operation, || self.machine.restore_from(index, &mut reader))?;
            // The reader verifies the checksum at the end of the data.
            io::copy(&mut reader, &mut io::sink()).map_err(Error::machine("read a snapshot"))?;
        }

        // Discard the checksum of the reads so far, which the next digest must not include.
        self.machine.take_read_checksum();
        self.usage = header.usage;
        self.usage.advance(index, self.store.first_index()?);

        let conf_state = ConfState::from_bytes(&header.conf_state);
        let conf_state = conf_state.map_err(|e| Error::format("configuration in a snapshot", e))?;
        let restored = (conf_state, header.membership);

        let old_sessions = std::mem::take(&mut self.sessions);
        for record in sessions {
            self.sessions.record(record);
        }
        if self.is_in_store() {
            let mut writes = Writes::default();
            for record in old_sessions.records() {
                writes.delete(METADATA, session_key(record.client));
            }
            for record in self.sessions.records() {
                put_session(&record, &mut writes);
            }
            // If a newer snapshot was stored meanwhile, its restore comes next.
            self.write_applied(index, Some(&restored), writes)?;
        }

        (self.conf_state, self.membership) = restored;
        self.applied = index;
        Ok(())
    }

    /// Freezes the state for a snapshot. Returns `None` while the state has no index in the log:
    /// a machine with its own storage is ahead after a restart, and an overtaken one is about
    /// to be restored. After an error the machine continues without a snapshot.
    pub fn snapshot(&mut self) -> Result<Option<SnapshotJob>> {
        let index = self.applied;
        if index < self.skip_to.max(1) || self.overtaken {
            return Ok(None);
        }

        let term = match self.store.term(index) {
            Ok(term) => term,
            Err(raft::Error::Store(StorageError::Compacted)) => return Ok(None),
            Err(e) => return Err(e.into()),
        };
        self.freeze(index, term).map(Some)
    }

    fn freeze(&self, index: u64, term: u64) -> Result<SnapshotJob> {
        let conf_state = self.conf_state.to_bytes();
        let header = SnapshotHeader {
            index,
            conf_state: conf_state.map_err(|e| Error::format("configuration", e))?,
            membership: self.membership.clone(),
            usage: self.usage.clone(),
        };

        let source = self.machine.snapshot_source(index);
        Ok(SnapshotJob {
            index,
            term,
            header: snapshot_data::encode(&header, self.sessions.records())?,
            conf_state: self.conf_state.clone(),
            source: source.map_err(Error::machine("make a snapshot"))?,
        })
    }

    /// Stores the first snapshot of a cluster, at index 1. Later nodes learn the initial
    /// configuration from it, which no entry contains.
    pub fn begin(&mut self, conf_state: &ConfState, membership: Membership) -> Result<()> {
        self.conf_state = conf_state.clone();
        self.membership = membership;
        let staged = self.freeze(1, 1)?.stage(&self.store)?;
        self.store.begin_with(staged)?;
        self.load_snapshot()
    }

    /// Makes the current state the beginning of another cluster, with a snapshot that has its
    /// configuration and membership.
    pub(crate) fn begin_anew(
        &mut self,
        conf_state: &ConfState,
        membership: Membership,
    ) -> Result<()> {
        self.conf_state = conf_state.clone();
        self.membership = membership;
        let Some(job) = self.snapshot()? else {
            let found = format!("ahead of the log, which ends at {}", self.applied);
            return Err(Error::format("state of the machine", found));
        };
        job.run(&self.store)?;

        let mut writes = Writes::default();
        if self.is_in_store() {
            self.put_records(self.applied, Some(&self.membership), &mut writes);
        }
        self.store
            .record_applied(self.applied, &self.conf_state, &writes)?;
        Ok(self.store.sync()?)
    }
}
