//! This project with its default options.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use raft_rocks::raft::eraftpb::{Entry, HardState};
use raft_rocks::{Batch, FsyncPolicy, RaftMachineStorage, RaftStore, StoreOptions};

use super::contender::{Append, Contender, Done, Setup};

/// A store and its open groups.
pub struct RaftRocks {
    groups: Vec<RaftMachineStorage>,
}

impl RaftRocks {
    /// Opens the store in `dir` and all its groups.
    pub fn open(dir: &Path, setup: Setup, mut options: StoreOptions) -> Result<Self> {
        if !setup.synced {
            options.fsync = FsyncPolicy::Never;
        }

        let groups = if setup.groups == 1 {
            vec![RaftMachineStorage::open_or_create(dir, options)?]
        } else {
            let store = RaftStore::open_or_create(dir, options)?;
            let groups = (0..setup.groups).map(|id| store.group(id));
            groups.collect::<Result<_, _>>()?
        };

        for group in &groups {
            // A producer allows compactions without a snapshot. It gets no requests here.
            group.set_snapshot_producer(Some(Arc::new(drop)));
        }
        Ok(RaftRocks { groups })
    }

    /// Returns the batch that `write_ready` makes of a Ready with these parts. A log's first entry
    /// is appended plainly, because these groups have no members.
    #[inline]
    fn batch<'a>(
        &'a self,
        group: u64,
        entries: &'a [Entry],
        hard_state: Option<&HardState>,
    ) -> Result<Batch<'a>> {
        let batch = self.group(group)?.batch();
        Ok(match hard_state {
            Some(state) if state.commit > 0 => batch.must_sync().ready_parts(entries, hard_state),
            Some(state) => batch.append(entries).set_hard_state(state),
            None => batch.append(entries),
        })
    }

    /// Returns an open group.
    fn group(&self, id: u64) -> Result<&RaftMachineStorage> {
        self.groups.get(id as usize).context("unknown group")
    }
}

impl Contender for RaftRocks {
    fn append(
        &self,
        group: u64,
        entries: &mut Vec<Entry>,
        hard_state: Option<&HardState>,
    ) -> Result<()> {
        Ok(self.batch(group, entries, hard_state)?.write()?)
    }

    fn submit(
        &self,
        group: u64,
        entries: Vec<Entry>,
        hard_state: Option<HardState>,
        done: Done,
    ) -> Result<()> {
        let batch = self.batch(group, &entries, hard_state.as_ref())?;
        Ok(batch.submit(move |result| done(result.map_err(Into::into)))?)
    }

    fn append_all(&self, appends: &[Append]) -> Result<()> {
        let mut all = self.group(0)?.store().batch();
        for (group, entries, hard_state) in appends {
            all = all.push(self.batch(*group, entries, hard_state.as_ref())?);
        }
        Ok(all.write()?)
    }

    fn close(self: Arc<Self>) -> Result<()> {
        let store = self.group(0)?.store().clone();
        drop(self);
        Ok(store.close()?)
    }

    fn set_applied(&self, group: u64, index: u64) -> Result<()> {
        Ok(self.group(group)?.set_applied(index)?)
    }

    fn compact(&self, group: u64, first: u64) -> Result<()> {
        Ok(self.group(group)?.compact(first)?)
    }

    fn fetch(&self, group: u64, low: u64, high: u64, max_size: Option<u64>) -> Result<Vec<Entry>> {
        Ok(self.group(group)?.read_entries(low..high, max_size)?)
    }
}
