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
    /// These methods make the `Node` of the [first page](crate#example) asynchronous. Use a new
    /// channel for each start. All messages wait for their write here; `examples/embed_async.rs`
    /// lets a leader send during its write.
    ///
    /// ```
    /// # use raft_rocks::raft::eraftpb::{Entry, Message};
    /// # use raft_rocks::raft::{RawNode, StateRole};
    /// # use raft_rocks::RaftMachineStorage;
    /// # type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
    /// # struct Node { raw: RawNode<RaftMachineStorage>, text: String }
    /// # impl Node {
    /// #     fn tick(&mut self) {}
    /// #     fn apply(&mut self, _: &Entry) -> Result<()> { Ok(()) }
    /// #     fn compact(&mut self) -> Result<()> { Ok(()) }
    /// # }
    /// # fn restore(_: &RaftMachineStorage) -> Result<(u64, String)> { Ok(Default::default()) }
    /// use std::sync::mpsc::Sender;
    ///
    /// /// The number of a Ready, its messages, and the result of its write.
    /// type Written = (u64, Vec<Message>, raft_rocks::Result<()>);
    ///
    /// impl Node {
    ///     /// Submits each Ready. Pass all that `done` receives to `on_written`, on this thread.
    ///     fn submit_readies(&mut self, done: &Sender<Written>) -> Result<()> {
    ///         while self.raw.has_ready() {
    ///             let mut ready = self.raw.ready();
    ///             let number = ready.number();
    ///             let mut messages = ready.take_messages();
    ///             messages.extend(ready.take_persisted_messages());
    ///             let done = done.clone();
    ///             self.raw.store().submit_ready(&ready, move |result| {
    ///                 // The node may be gone.
    ///                 let _ = done.send((number, messages, result));
    ///             })?;
    ///
    ///             let has_snapshot = !ready.snapshot().is_empty();
    ///             let committed = ready.take_committed_entries();
    ///             self.raw.advance_append_async(ready);
    ///
    ///             // raft-rs cannot count a snapshot as applied before it is durable.
    ///             if has_snapshot {
    ///                 self.raw.store().wait_until_durable()?;
    ///                 self.raw.on_persist_ready(number);
    ///                 (_, self.text) = restore(self.raw.store())?;
    ///             }
    ///
    ///             for entry in &committed {
    ///                 self.apply(entry)?;
    ///             }
    ///             self.raw.advance_apply();
    ///         }
    ///         self.compact()
    ///     }
    ///
    ///     fn on_written(&mut self, written: Written, send: impl FnMut(Message)) -> Result<()> {
    ///         let (number, messages, result) = written;
    ///         result?;
    ///         self.raw.on_persist_ready(number);
    ///         messages.into_iter().for_each(send);
    ///         Ok(())
    ///     }
    ///
    ///     /// Replaces `tick`, because raft-rs requires a durable log from a new leader.
    ///     fn tick_if_safe(&mut self) {
    ///         let log = &self.raw.raft.raft_log;
    ///         if self.raw.raft.state == StateRole::Leader || log.persisted == log.last_index() {
    ///             self.tick();
    ///         }
    ///     }
    /// }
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
