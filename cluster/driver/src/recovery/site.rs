//! The state that the supervisor, the application's handles and the responder share.

use std::error::Error as StdError;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prost::Message;
use raft_rocks::RaftStore;
use raft_rocks::internal::WeakStore;
use raft_rocks::tools::{Editor, describe};
use tokio::sync::RwLock;

use super::abandoned::Abandoned;
use super::directory::STORE_DIR;
use super::error::{Result, blocking, corruption_of, is_storage_full};
use super::exchange::Exchange;
use super::options::RecoveryOptions;
use super::record::{GroupRecord, RecordFile};
use super::remedy::Corruption;
use super::replicas::Replicas;
use crate::host::state::Host;
use crate::model::error::Error;
use crate::model::identity::Identity;
use crate::model::ids::{GroupId, NodeId};
use crate::model::log_store::LogStore;
use crate::model::membership::Membership;

/// The time within which an error of the application counts as caused by a refusal for lack of
/// space.
const REFUSAL_MEMORY: Duration = Duration::from_secs(60);

/// A failed write, after which the store has to close.
#[derive(Debug, thiserror::Error)]
pub(super) enum WriteFailure {
    /// The disk was full. The store can be opened again when there is space.
    #[error("{0}")]
    DiskFull(String),
    #[error(transparent)]
    Other(raft_rocks::Error),
}

/// Corruption with its description.
#[derive(Clone, Debug)]
pub(super) struct Finding {
    pub corruption: Corruption,
    pub cause: String,
}

/// A supervised host, with its directory, its record and its nodes.
///
/// Invariants:
/// 1. A site does not keep its store open, so the store closes with its last node.
/// 2. [`suspects_corruption`](Self::suspects_corruption) is true from before the supervisor
///    requests reports until the nodes have stopped, or the supervisor has dropped these reports.
pub(super) struct Site {
    pub dir: PathBuf,
    pub options: RecoveryOptions,
    pub record: RecordFile,
    pub exchange: Exchange,
    pub replicas: Replicas,
    pub abandoned: Abandoned,
    /// The store while it is open for nodes.
    pub store: Mutex<WeakStore>,
    /// The store while it is open for a repair.
    pub editor: Mutex<Weak<Editor>>,
    /// The worst corruption since the store was opened.
    pub finding: Mutex<Option<Finding>>,
    /// The last operation of the application that has failed for lack of space, and its time.
    refusal: Mutex<Option<(String, Instant)>>,
    pub repairs: AtomicU64,
    /// Each thread that uses the store holds a read lock, so a write lock waits for all of them.
    threads: Arc<RwLock<()>>,
}

impl Site {
    /// Creates a site. The call blocks while it reads the record.
    pub fn new(host: Host, dir: &Path, options: RecoveryOptions) -> Self {
        Site {
            dir: dir.to_owned(),
            options,
            record: RecordFile::read(dir),
            exchange: Exchange::new(host),
            replicas: Replicas::default(),
            abandoned: Abandoned::default(),
            store: Mutex::default(),
            editor: Mutex::default(),
            finding: Mutex::default(),
            refusal: Mutex::default(),
            repairs: AtomicU64::new(0),
            threads: Arc::default(),
        }
    }

    /// Runs blocking work on the store. The work continues if this future is dropped.
    pub async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let running = Arc::clone(&self.threads).read_owned().await;
        // An abandoned result may hold the store, so it is dropped before the guard.
        let (result, _running) = blocking(move || Ok((work(), running))).await?;
        result
    }

    /// Drops a value on a thread that may block, because the drop may close the store.
    pub async fn drop_blocking(&self, value: impl Send + 'static) -> Result<()> {
        self.blocking(move || {
            drop(value);
            Ok(())
        })
        .await
    }

    /// Waits until all work of [`blocking`](Self::blocking) has ended.
    pub async fn await_threads(&self) {
        drop(self.threads.write().await);
    }

    pub fn store_dir(&self) -> PathBuf {
        self.dir.join(STORE_DIR)
    }

    /// Returns the store if it is open for nodes.
    pub fn store_if_open(&self) -> Option<RaftStore> {
        self.store.lock().upgrade()
    }

    /// Returns an id of this host for the sender of a packet. With certificates, all its ids have
    /// the same number.
    pub fn any_id(&self) -> Option<NodeId> {
        self.record.get(|record| {
            record
                .groups
                .values()
                .map(|group| group.id)
                .find(|id| *id != 0)
        })
    }

    /// Remembers the corruption or the lack of space that an error proves. A read of corrupt data
    /// counts as `failed_read`.
    pub fn note_error(&self, error: &(dyn StdError + 'static), failed_read: Corruption) {
        if let Some(corruption) = corruption_of(error, failed_read) {
            self.note(corruption, describe(error));
        } else if is_storage_full(error) {
            *self.refusal.lock() = Some((describe(error), Instant::now()));
        }
    }

    /// Returns and forgets a recent refusal for lack of space.
    pub fn take_refusal(&self) -> Option<WriteFailure> {
        let (cause, refused_at) = self.refusal.lock().take()?;
        if refused_at.elapsed() >= REFUSAL_MEMORY {
            return None;
        }
        Some(WriteFailure::DiskFull(cause))
    }

    /// Returns the write that has poisoned the store, or has stopped a node for lack of space.
    pub fn write_failure(&self) -> Option<WriteFailure> {
        match self
            .store_if_open()
            .and_then(|store| store.health().failure)
        {
            Some(error) if error.is_storage_full() => {
                Some(WriteFailure::DiskFull(describe(&error)))
            }
            Some(error) => Some(WriteFailure::Other(error)),
            None => {
                let mut causes = self
                    .replicas
                    .stop_causes()
                    .into_iter()
                    .filter_map(|(_, cause)| cause);
                let cause = causes.find(|cause| is_storage_full(&**cause))?;
                Some(WriteFailure::DiskFull(describe(&*cause)))
            }
        }
    }

    /// Remembers corruption if it is worse than the known one.
    fn note(&self, corruption: Corruption, cause: String) {
        let mut finding = self.finding.lock();
        if finding
            .as_ref()
            .is_none_or(|known| known.corruption < corruption)
        {
            *finding = Some(Finding { corruption, cause });
        }
    }

    /// Examines the store and the stopped nodes, and returns the worst corruption. Only the
    /// supervisor calls this, between its requests for reports.
    pub async fn examine(self: &Arc<Self>) -> Result<Option<Finding>> {
        // Latent corruption can disappear, so it counts only while the store still confirms it.
        self.finding
            .lock()
            .take_if(|finding| finding.corruption == Corruption::Latent);

        let Some(store) = self.store_if_open() else {
            return Ok(self.finding.lock().clone());
        };
        if let Some(cause) = store.health().confirmed_corruption {
            self.note(Corruption::Latent, cause);
        }

        for (group, cause) in self.replicas.stop_causes() {
            let Some(cause) = cause else { continue };
            if matches!(*cause, Error::ShutDown | Error::Removed) {
                continue;
            }

            // raft-rs panics if it cannot read an entry, which hides the kind of error.
            let mut corruption = corruption_of(&*cause, Corruption::WhileRunning);
            if corruption.is_none() && is_corrupt(&store, group) {
                // A failed write or sync must end the process, whatever else is corrupt.
                let store = store.clone();
                let can_sync = self.blocking(move || Ok(store.sync().is_ok())).await?;
                if can_sync {
                    corruption = Some(Corruption::WhileRunning);
                }
            }
            if let Some(corruption) = corruption {
                self.note(corruption, describe(&*cause));
            }
        }
        Ok(self.finding.lock().clone())
    }

    /// Returns whether any read has found corruption, also before it is confirmed. Other hosts must
    /// not count on this one then.
    pub fn suspects_corruption(&self) -> bool {
        let Some(store) = self.store_if_open() else {
            return true;
        };

        let is_suspect = |(group, cause): &(GroupId, Option<Arc<Error>>)| {
            cause.as_deref().is_some_and(Error::is_corruption) || is_corrupt(&store, *group)
        };
        store.health().confirmed_corruption.is_some()
            || self.replicas.stop_causes().iter().any(is_suspect)
            || self.finding.lock().is_some()
    }
}

fn is_corrupt(store: &RaftStore, group: GroupId) -> bool {
    store
        .group(group.0)
        .is_ok_and(|storage| storage.is_corrupt())
}

/// Describes a stored node by its identity, and by its encoded membership if it has applied one.
pub(super) fn stored_member(identity: &Identity, membership: Option<Vec<u8>>) -> GroupRecord {
    let membership = membership.and_then(|bytes| Membership::decode(&*bytes).ok());
    let members = match &membership {
        Some(membership) => &membership.nodes,
        None => &identity.members,
    };
    GroupRecord::new(identity.node_id, &identity.cluster_id, members)
}
