//! The calls of a group that leave its disk I/O to other threads, and those that wait for it.

use std::sync::Arc;

use raft::{GetEntriesContext, Ready};

#[cfg(doc)]
use super::RaftStore;
use super::{Batch, RaftMachineStorage};
#[cfg(doc)]
use crate::config::StoreOptions;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::Result;
use crate::log::async_fetch::{Fetcher, Fetches};

/// # Batches, asynchronous I/O and syncs
impl RaftMachineStorage {
    /// Starts one atomic write of several parts.
    #[inline]
    pub fn batch(&self) -> Batch<'_> {
        let group = &self.group;
        Batch::new(&group.log, &group.has_producer, &group.external_index)
    }

    /// Submits the write of [`write_ready`](Self::write_ready) and returns without waiting for
    /// the disk, for use with `RawNode::advance_append_async`. The new entries are readable at
    /// once. `on_durable` gets `Ok` when the `persisted_messages` may be sent and
    /// `RawNode::on_persist_ready` may be called; [`Batch::submit`] has the callback's rules.
    ///
    /// ```
    /// # use raft_rocks::{RaftMachineStorage, StoreOptions};
    /// # use std::sync::mpsc;
    /// # let dir = tempfile::tempdir()?;
    /// # let storage = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default())?;
    /// # storage.bootstrap((vec![1], vec![]), b"")?;
    /// # let logger = slog::Logger::root(slog::Discard, slog::o!());
    /// # let (config, state) = (raft_rocks::raft_config(1), raft_rocks::StateIndex::Memory(1));
    /// # let mut node = storage.clone().start_node(&config, state, &logger)?;
    /// let (persisted, reports) = mpsc::channel();
    /// node.campaign()?;
    /// let mut ready = node.ready();
    /// // (examples/embed_async.rs also sends the other messages, and applies entries)
    /// let number = ready.number();
    /// let messages = ready.take_persisted_messages();
    /// storage.submit_ready(&ready, move |result| {
    ///     // The raft thread may be gone.
    ///     let _ = persisted.send((number, messages, result));
    /// })?;
    /// node.advance_append_async(ready);
    ///
    /// // Later, on the raft thread:
    /// let (number, messages, result) = reports.recv()?;
    /// result?; // After an error: stop the node.
    /// node.on_persist_ready(number);
    /// # drop(messages); // Send them now.
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// As [`Batch::submit`]. Stop the node: it and its storage disagree.
    pub fn submit_ready(
        &self,
        ready: &Ready,
        on_durable: impl FnOnce(Result<()>) + Send + 'static,
    ) -> Result<()> {
        self.batch().ready(ready).submit(on_durable)
    }

    /// Moves the disk reads for lagging followers to a background thread.
    ///
    /// When entries that a follower needs are not cached, the storage returns
    /// `LogTemporarilyUnavailable` and loads them. It then calls `on_fetched` with the context of
    /// that read. The callback runs on a thread of the store and must not block: send the context
    /// to raft's thread, and call `RawNode::on_entries_fetched` there. `None`, the default, makes
    /// reads synchronous again.
    ///
    /// One thread reads for all groups of the store. An `on_fetched` that owns a storage keeps
    /// the store open.
    ///
    /// The loaded entries of all groups together take at most as much memory as the
    /// [entry cache](StoreOptions::entry_cache_bytes), or 4 MiB if that is more. The store frees
    /// the oldest ones at this limit, and those of a group after a new term or their removal from
    /// the log. If raft-rs still asks for freed entries, the read is synchronous. So keep
    /// [`raft::Config::max_size_per_msg`] well below the limit.
    ///
    /// # Errors
    /// [`ErrorKind::Io`]: the thread did not start.
    #[doc(alias("trigger_log_unavailable", "take_get_entries_context"))]
    pub fn set_async_fetch(
        &self,
        on_fetched: Option<Arc<dyn Fn(GetEntriesContext) + Send + Sync>>,
    ) -> Result<()> {
        let fetches = match on_fetched {
            Some(on_fetched) => {
                // The first group that needs the fetching thread starts it for the whole store.
                let cache_bytes = self.store.inner.options.entry_cache_capacity();
                let mut fetcher = self.store.inner.fetcher.lock();
                let fetcher = match &mut *fetcher {
                    Some(fetcher) => fetcher,
                    None => fetcher.insert(Fetcher::start(cache_bytes)?),
                };
                Some(Fetches::new(fetcher, on_fetched))
            }
            None => None,
        };

        let old = std::mem::replace(&mut *self.group.fetches.write(), fetches);
        // Drop the old callback outside the lock, because its destructor may call this group.
        drop(old);
        Ok(())
    }

    /// Waits for the submitted writes of this group and syncs them, under every fsync policy.
    /// Returns at once if they are durable. Other groups continue meanwhile.
    ///
    /// A starting node assumes that everything it reads is durable. Submitted writes, however, are
    /// readable before their sync, and even after they have failed. Both
    /// [`start_node`](Self::start_node) and `RawNode::new` therefore call this method. If raft's
    /// thread must not block, call it on another thread first.
    ///
    /// # Errors
    /// - [`ErrorKind::Failed`]: a write or sync of any group has failed. Drop all handles of the
    ///   store, and open it again.
    /// - [`ErrorKind::GroupDestroyed`]: the group was destroyed.
    /// - [`ErrorKind::InvalidInput`]: the caller is a callback of the store.
    pub fn wait_until_durable(&self) -> Result<()> {
        self.group.log.wait_until_durable()
    }

    /// Makes all earlier writes durable, in every group of the store.
    ///
    /// # Errors
    /// As [`RaftStore::sync`].
    pub fn sync(&self) -> Result<()> {
        self.group.log.sync()
    }
}
