//! One atomic write of several groups, and the destruction of groups.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use super::RaftStore;
use super::builder::Batch;
use super::groups::Claim;
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Reason, Result};
use crate::log::batch::request::Write;
use crate::log::raft_log::RaftLog;
use crate::log::raft_log::part::Part;
use crate::log::raft_log::pipeline::{Completion, Origin, Pipeline};

/// One atomic write of several groups of a store, with one sync for all groups and one completion.
///
/// The batch owns its contents and is `Send`, so threads can fill batches and a writer can
/// [merge](Self::merge) them. Its parts take effect in the order in which they were added, and each
/// is checked against the state after those before it. A group can have several parts. Nothing is
/// checked or locked before [`write`](Self::write) or [`submit`](Self::submit). Like a handle, the
/// batch keeps its store open.
///
/// A group is created by its first write. This applies a split, the entry 2 of group 1, which
/// leaves the rows from `m` on to the new group 2. The rows stay where they are:
///
/// ```
/// # use raft_rocks::raft::eraftpb::Entry;
/// # use raft_rocks::{RaftStore, StoreOptions};
/// # let dir = tempfile::tempdir()?;
/// let store = RaftStore::create(&dir, StoreOptions::default().with_column_families(["rows"]))?;
/// let parent = store.group(1)?;
/// let child = store.group(2)?;
/// # let rows = parent.batch().put("rows", "apple", "red").put("rows", "plum", "blue");
/// # rows.bootstrap_without_snapshot(([1, 2, 3], [])).write()?;
/// # parent.append(&[Entry { index: 2, term: 1, ..Entry::default() }])?;
///
/// let shrink = parent.batch().put_metadata("keys", "a..m").set_applied(2);
/// let found = child.batch().put_metadata("keys", "m..z");
/// let found = found.bootstrap_without_snapshot(parent.conf_state());
/// store.batch().push(shrink).push(found).write()?;
///
/// // No snapshot replaces the child's rows, neither at a restart nor on a member that is late.
/// assert!(child.snapshot_metadata().is_none());
/// assert_eq!(store.database().get("rows", "plum")?, Some(b"blue".to_vec()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// The guide has the [other rules of a split](crate::docs::shards).
#[must_use = "nothing is written before `write` or `submit` is called"]
pub struct StoreBatch {
    parts: Vec<OwnedPart>,
    /// The error of the first part that could not be added, which the write will return. It is
    /// boxed to keep the batch small, because each builder method moves the batch.
    refusal: Option<Box<Error>>,
    /// Declared last, so that the store outlives the logs in `parts`.
    store: RaftStore,
}

/// A write of one group, or the destruction of a group, that borrows nothing from the caller.
enum OwnedPart {
    Write(Arc<RaftLog>, Write<'static>),
    Destroy(u64),
}

/// # Writes of several groups
impl RaftStore {
    /// Starts one atomic write of several groups.
    pub fn batch(&self) -> StoreBatch {
        StoreBatch {
            parts: Vec::new(),
            refusal: None,
            store: self.clone(),
        }
    }

    /// Deletes all records and files of a group, durably under every fsync policy. Works for a
    /// corrupt group that cannot be opened, and does nothing for a missing one. Open handles of
    /// the group refuse every later write.
    ///
    /// One atomic write deletes log, states, [metadata](crate::RaftMachineStorage::metadata) and
    /// [creation id](crate::RaftMachineStorage::creation_id), and the group's rows in
    /// [shared](crate::RaftMachineStorage::claim_prefix) column families. The keys in other families
    /// remain. The node forgets its vote, so it must not return to its group under the same id.
    ///
    /// # Errors
    /// [`ErrorKind::Failed`]: the outcome is unknown until the store is opened again.
    pub fn destroy_group(&self, id: u64) -> Result<()> {
        self.batch().destroy_group(id).write()
    }
}

impl StoreBatch {
    /// Adds the write of one group, and clones its entries. The data of a large snapshot is written
    /// to its file now. If that fails, or the group belongs to another store, the whole batch will
    /// be refused.
    ///
    /// The batch skips the checks of queue capacity and disk space only if each of these parts is
    /// [unchecked](Batch::unchecked).
    pub fn push(mut self, part: Batch<'_>) -> Self {
        let log = Arc::clone(part.log());
        let write = if log.is_in(&self.store.inner.commits) {
            part.into_write()
        } else {
            Err(other_store_error())
        };

        match write {
            Ok(write) => self.parts.push(OwnedPart::Write(log, write.into_owned())),
            Err(error) => return self.refuse(error.in_batch(log.group())),
        }
        self
    }

    /// Adds the destruction of a group, as in [`RaftStore::destroy_group`]. The batch is then
    /// synced under every policy. The store refuses a batch with a later part for this group.
    pub fn destroy_group(mut self, id: u64) -> Self {
        self.parts.push(OwnedPart::Destroy(id));
        self
    }

    /// Adds the parts of `other` after those of this batch. If `other` belongs to another store,
    /// the write will be refused.
    pub fn merge(mut self, mut other: StoreBatch) -> Self {
        if !Arc::ptr_eq(&self.store.inner, &other.store.inner) {
            return self.refuse(other_store_error());
        }

        self.parts.append(&mut other.parts);
        self.refusal = self.refusal.take().or(other.refusal);
        self
    }

    /// Returns the number of parts.
    pub fn len(&self) -> usize {
        self.parts.len()
    }

    /// Returns whether the batch has no parts. It is not empty after a part that could not be
    /// added, because its write has to report that error.
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty() && self.refusal.is_none()
    }

    /// Writes all parts, or none. Syncs if any part needs it.
    ///
    /// # Errors
    /// An invalid part has its error of [`Batch::write`], and [`Error::group`] names its group. A
    /// part of another store is [`ErrorKind::InvalidInput`]. [`ErrorKind::StorageFull`] concerns
    /// the sum of all parts, so small ones can add up to [a large change](Batch::put). Nothing was
    /// written after these errors. After [`ErrorKind::Failed`], the outcome is unknown until the
    /// store is opened again, so acknowledge nothing.
    pub fn write(self) -> Result<()> {
        self.commit(|_claim| <Completion>::Blocking)
    }

    /// Submits all parts as one write and returns without waiting for the disk, under the rules of
    /// [`Batch::submit`]. `on_durable` runs once for all parts.
    ///
    /// A destroyed group refuses writes at once. [`RaftStore::group`] waits until its destruction
    /// is durable.
    ///
    /// # Errors
    /// As [`write`](Self::write). After a returned error, nothing is written and `on_durable` is
    /// not called. If this write or its sync fails later, `on_durable` gets [`ErrorKind::Failed`].
    pub fn submit(self, on_durable: impl FnOnce(Result<()>) + Send + 'static) -> Result<()> {
        // The completion of a refused write is dropped while the groups are claimed. It must not
        // own `on_durable`, whose destructor may call the store.
        let callback = Arc::new(Mutex::new(Some(on_durable)));
        let shared_callback = Arc::clone(&callback);

        let submitted = self.commit(|claim| {
            Completion::Callback(move |result| {
                // The write has ended, so the destroyed groups may be opened again.
                drop(claim);
                if let Some(on_durable) = shared_callback.lock().take() {
                    on_durable(result);
                }
            })
        });

        if submitted.is_err() {
            // `commit` has released the claim.
            let uncalled = callback.lock().take();
            drop(uncalled);
        }
        submitted
    }

    /// Makes the write fail with `error`, unless an earlier error is recorded.
    fn refuse(mut self, error: Error) -> Self {
        self.refusal.get_or_insert(Box::new(error));
        self
    }

    /// Passes the parts to the pipeline. If that succeeds, removes the destroyed groups from the
    /// store's open groups.
    ///
    /// `completion` gets the [`Claim`] that keeps other threads from opening the destroyed groups.
    /// A completion that does not block must hold it until the write is durable.
    fn commit<F>(mut self, completion: impl FnOnce(Arc<Claim>) -> Completion<F>) -> Result<()>
    where
        F: FnOnce(Result<()>) + Send + 'static,
    {
        let inner = &*self.store.inner;

        // Refuse a call from a write's callback, whose thread would wait for itself.
        inner.commits.check_thread()?;
        if let Some(error) = self.refusal.take() {
            return Err(*error);
        }

        // Claim the groups to destroy, so that no thread opens them until the write is durable.
        let ids_to_destroy = self.parts.iter().filter_map(|part| match part {
            OwnedPart::Write(..) => None,
            OwnedPart::Destroy(id) => Some(*id),
        });
        let claim = Arc::new(inner.groups.claim(BTreeSet::from_iter(ids_to_destroy)));
        let open_groups = inner.groups.claimed(&claim);

        let parts = self.parts.iter_mut().map(|part| match part {
            OwnedPart::Write(log, write) => Part::Write(log, std::mem::take(write)),
            OwnedPart::Destroy(id) => Part::Destroy {
                group: *id,
                log: open_groups.get(id).map(|group| &*group.log),
                snapshots: &inner.snapshots,
            },
        });
        let pipeline = Pipeline {
            db: &inner.db,
            commits: &inner.commits,
            origin: Origin::StoreBatch,
        };
        pipeline.run(&mut Vec::from_iter(parts), completion(Arc::clone(&claim)))?;

        inner.groups.remove(&claim);
        Ok(())
    }
}

fn other_store_error() -> Error {
    Error(Reason::InvalidArgument {
        field: "batch",
        reason: "a part belongs to another store; use one batch per store".to_owned(),
    })
}

impl fmt::Debug for StoreBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreBatch")
            .field("parts", &self.parts.len())
            .field("refusal", &self.refusal)
            .finish_non_exhaustive()
    }
}
