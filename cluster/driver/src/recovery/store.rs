//! The application's handle of a supervised store.

use std::collections::BTreeSet;
use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks::{RaftMachineStorage, RaftStore};
use tokio::sync::{RwLock, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::abandoned::OnDrop;
use super::directory::check_directory;
use super::error::{RecoveryError, Result, blocking, corruption_of, joined};
use super::record::{Ending, GroupRecord, lost_with_store};
use super::remedy::Corruption;
use super::replicas::AnyNode;
use super::reports;
use super::site::{Site, stored_member};
use crate::apply::applier::MEMBERSHIP_KEY;
use crate::model::destruction::destroy_replica;
use crate::model::error::Error;
use crate::model::identity::{self, Identity};
use crate::model::ids::{GroupId, NodeId};
use crate::model::log_store::{LogStore, METADATA};
use crate::model::membership::{Membership, MembershipError, NodeInfo};
use crate::model::state_machine::BatchMachine;
use crate::node::Node;
use crate::node::lifecycle::decision::Recorded;
use crate::node::lifecycle::{Builder, StartError};
use crate::node::origin::Origin;
use crate::options::{NodeOptions, store_options};
use crate::replica::NodeStatus;

/// How often the record is compared with the status of a group, besides after each change of its
/// members.
const RECORD_INTERVAL: Duration = Duration::from_secs(1);

/// A supervised store, valid for one call of the application's function. It opens at its first use.
///
/// Each future can be dropped. An operation that has begun then ends in the background, and a start
/// leaves no node running. Later operations on its group wait for that, and so does the close of
/// the store. They also wait until a stopped node has released its machine, so call
/// [`group`](Self::group) before loading the machine of the next one.
///
/// An error that proves corruption or a full disk also reaches the supervisor.
#[derive(Clone)]
pub struct Store {
    site: Arc<Site>,
    run: Arc<Run>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store")
            .field("dir", &self.site.dir)
            .finish_non_exhaustive()
    }
}

/// The state of one call of the application's function.
#[derive(Default)]
struct Run {
    /// Each operation holds a read lock, so the close waits for the operations in progress.
    is_closed: Arc<RwLock<bool>>,
    /// Keeps the store open while no node does.
    opened: tokio::sync::Mutex<Option<RaftStore>>,
    /// The groups that are being started or destroyed.
    busy: Mutex<BTreeSet<GroupId>>,
    /// The reason for which the store closes.
    closing: watch::Sender<Option<String>>,
    /// Whether the application has called [`Store::closing`], and so returns by itself.
    has_listener: AtomicBool,
}

impl Store {
    /// Returns the groups that the application must start, in ascending order.
    ///
    /// These are the groups in the store and in the record, `member.toml`. A group that is only in
    /// the record has lost its replica, and its cluster waits for a replacement. The call asks the
    /// members of such a group, and omits it if they have removed the replica.
    ///
    /// # Errors
    /// - [`Refused`](crate::ErrorKind::Refused): the record is invalid, or a group has lost its
    ///   only replica.
    /// - [`Stopped`](crate::ErrorKind::Stopped): the supervisor has closed the store.
    /// - Other kinds: [`RaftStore::open`] failed.
    pub async fn groups(&self) -> Result<Vec<GroupId>> {
        self.operate(None, async |this| {
            let store = this.open().await?;
            let record = &this.site.record;

            let mut lost = record.get(|record| record.groups.clone());
            let lost = blocking(move || {
                // A group that cannot be read does not count as lost. It fails at its start.
                let stored = BTreeSet::from_iter(store.groups()?.into_iter().map(GroupId));
                let holds_nothing = |group| matches!(describe(&store, group), Ok(None));
                lost.retain(|group, known| {
                    !stored.contains(group) || (known.ending.is_some() && holds_nothing(*group))
                });
                Ok(lost)
            })
            .await?;

            if lost.values().any(GroupRecord::has_peers) {
                // A group may have removed its lost replica while the host was down. `gather`
                // records such removals.
                reports::gather(&this.site).await;
                record.save_or_warn().await;
            }

            let mut groups = record.get(|record| record.groups.clone());
            groups.retain(|group, known| {
                let is_gone = known.ending == Some(Ending::Removed) && lost.contains_key(group);
                known.id != 0 && !is_gone
            });
            Ok(groups.into_keys().collect())
        })
        .await
    }

    /// Returns the storage of a group, for a state machine that keeps its data in the store.
    ///
    /// The call adds the group to the record. The supervisor then replaces the store only if other
    /// members can supply this group's data.
    ///
    /// # Errors
    /// As [`groups`](Self::groups) and [`RaftStore::group`], or the record could not be written.
    pub async fn group(&self, group: impl Into<GroupId>) -> Result<RaftMachineStorage> {
        let group = group.into();
        self.operate(Some(group), async move |this| this.open_group(group).await)
            .await
    }

    /// Returns the identity of the node that the store has in a group.
    ///
    /// # Errors
    /// As [`group`](Self::group).
    pub async fn identity(&self, group: impl Into<GroupId>) -> Result<Option<Identity>> {
        let group = group.into();
        self.operate(Some(group), async move |this| {
            let store = this.open().await?;
            if this.site.record.group(group).is_none() {
                return Ok(None);
            }
            blocking(move || {
                let storage = store.group(group.0)?;
                Ok(identity::load(&storage)?)
            })
            .await
        })
        .await
    }

    /// Returns the latest id of this host in a group, even if the replica is lost and awaits its
    /// replacement. If there is an id, [`start`](Self::start) neither creates nor joins another
    /// cluster.
    ///
    /// # Errors
    /// As [`group`](Self::group).
    pub async fn member_id(&self, group: impl Into<GroupId>) -> Result<Option<NodeId>> {
        let group = group.into();
        let stored = self.identity(group).await?.map(|stored| stored.node_id);
        let known = self.site.record.group(group).filter(GroupRecord::has_peers);
        Ok(stored.or(known.map(|known| known.id)))
    }

    /// Starts the node of a group, which runs until it is shut down or the store closes.
    ///
    /// A node in the store is restarted. A node that only the record knows has lost its replica,
    /// and joins again as a replacement. It asks the hosts in `origin`, and the recorded ones only
    /// without such a list, because its directory may be a copy. Only a
    /// group that is unknown to both is created or joined as `origin` says. Unlike with
    /// [`Builder::start`], the application can therefore pass [`Origin::Bootstrap`] again after a
    /// repair. [`Origin::ForceNewCluster`] works as usual. Use [`Origin::Members`] in a fixed
    /// configuration, because a lost volume takes the record with it.
    ///
    /// Dropping the future ends a join, and halts the node. If the group was already created or
    /// joined, the next call restarts its node.
    ///
    /// # Errors
    /// As [`group`](Self::group) and [`Builder::start`], and:
    /// - [`Refused`](crate::ErrorKind::Refused): the node is running, or the group has lost its
    ///   only replica.
    /// - [`Removed`](crate::ErrorKind::Removed): the group has removed this host's replica.
    /// - [`Corruption`](crate::ErrorKind::Corruption): the store is an older copy that has been
    ///   replaced.
    pub async fn start<M: BatchMachine>(
        &self,
        group: impl Into<GroupId>,
        machine: M,
        options: NodeOptions,
        origin: Origin,
    ) -> Result<Node<M>> {
        let group = group.into();
        let site = Arc::clone(&self.site);
        let dir = self.site.dir.clone();
        let asks_no_host = matches!(origin, Origin::Bootstrap(_)) && options.seeds.is_empty();

        let start = async move |builder: Builder<_, M>,
                                stored: Option<Identity>,
                                known: GroupRecord| {
            if asks_no_host && known.has_peers() {
                log::warn!(
                    "group {group} has other members, but this host would create a second cluster \
                     after the loss of its directory; start it with the list of members"
                );
            }

            let id = known.id;
            let is_alone = known.is_alone();
            let replaced = match &stored {
                Some(stored) if known.has_replaced(stored) => Some(stored.node_id),
                _ => None,
            };
            let (recorded, builder) = blocking(move || {
                let recorded = compare_with_record(builder.store(), stored, known)?;
                Ok((recorded, builder))
            })
            .await?;
            let was_member = matches!(recorded, Recorded::Member { .. } | Recorded::Removed(_));

            let started = builder.start_with(origin, recorded).await;

            // Three refusals get errors of their own, because their remedies involve the record.
            started.map_err(|error| match (error, replaced) {
                (StartError::NoIdentity, _) if is_alone => {
                    RecoveryError::OnlyReplicaLost { dir, group }
                }
                (StartError::Node(Error::StoreReplaced { by }), Some(stored)) => {
                    RecoveryError::Replaced { stored, by }
                }
                (StartError::Join(e), _)
                    if was_member && e == MembershipError::RetiredId(id).into() =>
                {
                    site.record.retire(group, id);
                    RecoveryError::Removed { dir, group }
                }
                (error, _) => error.into(),
            })
        };
        self.launch(group, machine, options, start).await
    }

    /// Shuts the node of a group down, destroys its replica as [`destroy_replica`] does, and
    /// removes the group from the record. First let the node [`leave`](Node::leave), unless the
    /// whole group ends. The group is then new to this host: [`Origin::Bootstrap`] would create a
    /// second cluster.
    ///
    /// # Errors
    /// As [`group`](Self::group) and [`destroy_replica`]: repeat the call. If the store is corrupt,
    /// the group no longer prevents its replacement: return the error to the supervisor, and repeat
    /// the call with the next store.
    pub async fn destroy(
        &self,
        group: impl Into<GroupId>,
        delete_data: impl FnOnce(&RaftMachineStorage) -> io::Result<()> + Send + 'static,
    ) -> Result<()> {
        let group = group.into();
        self.operate(Some(group), async move |this| {
            let _busy = Busy::claim(&this.run, group)?;
            let record = &this.site.record;

            // A recorded group is ended even if the store is corrupt or lost. It may be the reason
            // why the store is neither replaced nor created.
            let opened = match this.open_group(group).await {
                Err(e) if !needs_other_store(&e) || record.group(group).is_none() => {
                    return Err(e);
                }
                opened => opened,
            };

            if let Some(node) = this.site.replicas.remove(group) {
                node.shutdown().await;
            }

            // After a crash, the group must not return as the replacement of a lost replica.
            record.change(|record| {
                let known = record.groups.entry(group).or_default();
                known.end(Ending::Destroying);
            });
            record.save().await?;

            let storage = match opened {
                // The ended group no longer prevents the creation of an empty store.
                Err(RecoveryError::OnlyReplicaLost { .. }) => this.open_group(group).await?,
                opened => opened?,
            };
            blocking(move || Ok(destroy_replica(storage, delete_data)?)).await?;

            record.change(|record| {
                record.groups.remove(&group);
            });
            record.save().await
        })
        .await
    }

    /// Reports an error that the application has met in the store, for instance when it opened a
    /// state machine. Has no effect unless the error or one of its sources proves corruption or a
    /// full disk.
    pub fn report(&self, error: &(dyn StdError + 'static)) {
        self.site.note_error(error, Corruption::AtStart);
    }

    /// Returns a future that completes with a description of the cause when the store must close.
    ///
    /// By default the supervisor cancels the application's function then. After this call it
    /// waits for the function to return instead, and ignores the result.
    pub fn closing(&self) -> impl Future<Output = String> + Send + use<> {
        self.run.has_listener.store(true, Ordering::Relaxed);
        let mut closing = self.run.closing.subscribe();
        async move {
            let cause = closing
                .wait_for(Option::is_some)
                .await
                .ok()
                .and_then(|cause| cause.clone());
            match cause {
                Some(cause) => cause,
                // The run has ended without a reason to close the store.
                None => std::future::pending().await,
            }
        }
    }

    /// Returns the number of repairs since the supervision began.
    pub fn repairs(&self) -> u64 {
        self.site.repairs.load(Ordering::Relaxed)
    }
}

impl Store {
    pub(super) fn new(site: &Arc<Site>) -> Self {
        Store {
            site: Arc::clone(site),
            run: Arc::default(),
        }
    }

    /// Announces the close. Returns whether the application listens.
    pub(super) fn notify(&self, cause: &str) -> bool {
        self.run.closing.send_replace(Some(cause.to_owned()));
        self.run.has_listener.load(Ordering::Relaxed)
    }

    /// Waits for the operations in progress, refuses later ones, and shuts all nodes down.
    pub(super) async fn stop(&self) {
        *self.run.is_closed.write().await = true;
        self.site.replicas.shut_down().await;
    }

    /// Drops the run's own handle of the store, so that only the nodes keep the store open.
    pub(super) async fn release(&self) -> Result<()> {
        self.site
            .drop_blocking(self.run.opened.lock().await.take())
            .await
    }

    /// Runs an operation on one group, or on all for `None`, unless the store is closed. The
    /// operation has a task of its own, so it completes even if this future is dropped.
    async fn operate<T, F>(
        &self,
        group: Option<GroupId>,
        operation: impl FnOnce(Store) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        // Wait until abandoned operations and a stopped node have released the group.
        self.site.abandoned.wait(group).await;
        let node = group.and_then(|group| self.site.replicas.get(group));
        if let Some(stopped) = node.filter(|node| node.stop_cause().is_some()) {
            stopped.shutdown().await;
        }

        let is_closed = Arc::clone(&self.run.is_closed).read_owned().await;
        if *is_closed {
            return Err(RecoveryError::Closed);
        }

        let this = self.clone();
        let operation = operation(self.clone());
        let (running, end) = watch::channel(false);
        let task = tokio::spawn(async move {
            let result = operation.await.inspect_err(|e| this.report(e));
            drop(is_closed);
            // An abandoned result may hold the store, so it is dropped before the end is reported.
            Ok((result, running))
        });

        let abandon = OnDrop::new(|| self.site.abandoned.add(group, end));
        let ended = task.await;
        abandon.disarm();

        let (result, _running) = joined(ended)?;
        result
    }

    /// Returns the store. The first call opens it, and completes the record from it.
    async fn open(&self) -> Result<RaftStore> {
        let mut opened = self.run.opened.lock().await;
        if let Some(store) = self.site.store_if_open() {
            return Ok(store);
        }

        let site = Arc::clone(&self.site);
        let store = blocking(move || {
            let store = open_or_create(&site)?;
            complete_record(&site, &store)?;
            Ok(store)
        })
        .await?;

        let store = opened.insert(store);
        *self.site.store.lock() = store.downgrade();
        self.site.record.save_or_warn().await;
        Ok(store.clone())
    }

    /// Opens a group. Unless the record knows a node of the group, it first lists the group
    /// durably.
    async fn open_group(&self, group: GroupId) -> Result<RaftMachineStorage> {
        let store = self.open().await?;

        let record = &self.site.record;
        if record.group(group).is_none_or(|known| known.id == 0) {
            if record.group(group).is_none() {
                record.change(|record| record.learn(group, GroupRecord::default()));
            }
            record.save().await?;
        }

        blocking(move || Ok(store.group(group.0)?)).await
    }

    /// Calls `start` with the builder, the stored identity and the record of a group, and
    /// supervises the resulting node. Dropping the future halts that node.
    async fn launch<M: BatchMachine, F: Future<Output = Result<Node<M>>> + Send + 'static>(
        &self,
        group: GroupId,
        machine: M,
        options: NodeOptions,
        start: impl FnOnce(Builder<RaftMachineStorage, M>, Option<Identity>, GroupRecord) -> F
        + Send
        + 'static,
    ) -> Result<Node<M>> {
        let (guard_sender, mut guard_receiver) = oneshot::channel();
        let started = self.operate(Some(group), move |this| async move {
            let _busy = Busy::claim(&this.run, group)?;
            let site = &this.site;
            if let Some(node) = site.replicas.get(group)
                && node.stop_cause().is_none()
            {
                return Err(RecoveryError::Running(group));
            }

            let storage = this.open_group(group).await?;
            let host = site.exchange.host.clone();
            let (identity, builder) = blocking(move || {
                let builder = host.builder(storage, machine, options)?;
                Ok((builder.identity()?, builder))
            })
            .await?;

            // The guard waits in the channel. If the caller drops its future, and with it the
            // receiver, the guard halts the node, whether before or after the start.
            let mailbox = builder.mailbox();
            let members = mailbox.membership.subscribe();
            let guard_site = Arc::clone(site);
            let halt_guard = OnDrop::new(move || {
                mailbox.close(Error::ShutDown);
                let end = mailbox.finished.subscribe();
                guard_site.abandoned.add(Some(group), end);
            });
            drop(guard_sender.send(halt_guard));

            let known = site.record.group(group).unwrap_or_default();
            let started = start(builder, identity, known).await;
            this.record_stored(group).await;
            let node = started?;

            let erased: Arc<dyn AnyNode> = Arc::new(node.clone());
            let weak = Arc::downgrade(&erased);
            site.replicas.insert(group, erased);
            tokio::spawn(keep_record(
                Arc::clone(site),
                group,
                node.id(),
                weak,
                members,
            ));
            Ok(node)
        });

        let started = started.await;
        if let Ok(halt_guard) = guard_receiver.try_recv() {
            halt_guard.disarm();
        }
        started
    }

    /// Records what an attempt to start has left in a group. A failed one may have left nothing.
    async fn record_stored(&self, group: GroupId) {
        let store = self.open().await;
        let Ok(stored) = blocking(move || describe(&store?, group)).await else {
            // A group that cannot be read may hold data, so it stays in the record.
            return;
        };

        let record = &self.site.record;
        let is_lost =
            |known: &GroupRecord| known.id != 0 && known.ending != Some(Ending::Destroying);
        record.change_group(group, |record| match stored {
            Some(stored) => record.learn(group, stored),
            None if record.groups.get(&group).is_some_and(is_lost) => {}
            None => {
                record.groups.remove(&group);
            }
        });
        record.save_or_warn().await;
    }
}

/// The exclusive right to start or destroy a group.
struct Busy<'a> {
    run: &'a Run,
    group: GroupId,
}

impl<'a> Busy<'a> {
    fn claim(run: &'a Run, group: GroupId) -> Result<Self> {
        let is_free = run.busy.lock().insert(group);
        if !is_free {
            return Err(RecoveryError::Running(group));
        }
        Ok(Busy { run, group })
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.run.busy.lock().remove(&self.group);
    }
}

/// Opens the store. Creates a missing one, unless it had the only replica of a group.
fn open_or_create(site: &Site) -> Result<RaftStore> {
    let options = store_options(site.options.store.clone());
    let has_store = check_directory(&site.dir)?;
    if has_store {
        return Ok(RaftStore::open(site.store_dir(), options)?);
    }

    if let Some(group) = site.record.get(lost_with_store) {
        // An empty store would be in the way of a restore.
        let dir = site.dir.clone();
        return Err(RecoveryError::OnlyReplicaLost { dir, group });
    }
    Ok(RaftStore::open_or_create(site.store_dir(), options)?)
}

/// Adds the groups of the store whose nodes the record does not know.
fn complete_record(site: &Site, store: &RaftStore) -> Result<()> {
    let is_unknown = |group: &GroupId| site.record.group(*group).is_none_or(|known| known.id == 0);
    let mut stored = Vec::new();
    let mut read_error = None;
    for group in store.groups()?.into_iter().map(GroupId).filter(is_unknown) {
        match describe(store, group) {
            Ok(Some(known)) => stored.push((group, known)),
            Ok(None) => {}
            Err(error) => {
                read_error = Some(error);
                stored.push((group, GroupRecord::default()));
            }
        }
    }

    // A kill during a join leaves a recorded group that holds nothing. Forget it, because it would
    // prevent a replacement.
    let is_stored = |group: &GroupId| stored.iter().any(|(id, _)| id == group);
    site.record.change(|record| {
        record
            .groups
            .retain(|group, known| known.id != 0 || is_stored(group))
    });
    site.record.complete(stored);

    // If the record is still invalid, prefer the error of the read: a repair may make the store
    // readable, which then completes the record.
    site.record.check().map_err(|e| read_error.unwrap_or(e))
}

/// Describes a group of the store, unless it holds nothing.
fn describe(store: &RaftStore, group: GroupId) -> Result<Option<GroupRecord>> {
    let storage = store.group(group.0)?;
    let Some(identity) = identity::load(&storage)? else {
        let has_log = storage.log_range().end > 1;
        return Ok(has_log.then(GroupRecord::default));
    };

    let membership = storage.get(METADATA, MEMBERSHIP_KEY)?;
    Ok(Some(stored_member(&identity, membership)))
}

/// Returns what the record of a group adds to its store.
fn compare_with_record(
    storage: &RaftMachineStorage,
    stored: Option<Identity>,
    known: GroupRecord,
) -> Result<Recorded> {
    let last = storage.log_range().end - 1;
    Ok(match (stored, known.shared_at) {
        (None, _) if known.is_alone() => Recorded::Alone,
        (None, _) if known.ending == Some(Ending::Removed) => Recorded::Removed(known.id),
        (None, _) if known.has_peers() => Recorded::Member {
            id: known.id,
            cluster_id: known.cluster_id(),
            peers: known.peers,
        },
        (Some(stored), _) if known.has_replaced(&stored) => Recorded::ReplacedBy(known.id),
        // A copy from the time when the node was the only voter would elect itself. A leader
        // recognises other copies, and a restored backup has its own error.
        (Some(stored), Some(acknowledged))
            if acknowledged > last
                && known.describes(&stored)
                && stored.store_id == LogStore::store_id(storage)?
                && storage.conf_state().get_voters() == [stored.node_id.0] =>
        {
            Recorded::Ahead { acknowledged, last }
        }
        _ => Recorded::Nothing,
    })
}

/// Returns whether an error proves that the store is corrupt or lost.
fn needs_other_store(error: &RecoveryError) -> bool {
    matches!(error, RecoveryError::OnlyReplicaLost { .. })
        || corruption_of(error, Corruption::AtStart).is_some()
}

/// Keeps the record of a group up to date with its membership, until the node stops or is
/// forgotten.
async fn keep_record(
    site: Arc<Site>,
    group: GroupId,
    id: NodeId,
    node: Weak<dyn AnyNode>,
    mut members: watch::Receiver<Membership>,
) {
    let mut was_removed = false;
    let mut is_saved = true;
    let mut first_commit = None;

    while let Some(running) = node.upgrade().filter(|node| node.stop_cause().is_none()) {
        if let Ok(Some(status)) = timeout(RECORD_INTERVAL, running.status()).await {
            // Record a removal only when a second status shows it. A node that a later store has
            // replaced stops right after its removal, and needs its recorded peers.
            let is_settled = was_removed == status.removed;
            was_removed = status.removed;

            // A node that replays its log reports former members.
            let replay_end = *first_commit.get_or_insert(status.raft.commit);
            let has_replayed = status.raft.applied >= replay_end;

            let address = &site.exchange.host.options().address;
            if is_settled
                && has_replayed
                && let Some(current) = member_record(&status, address)
                && running.stop_cause().is_none()
            {
                let has_changed = site.record.update(group, current);
                if has_changed {
                    is_saved = false;
                }
            }
        }
        drop(running);

        if !is_saved {
            is_saved = site.record.save_or_warn().await;
        }
        tokio::select! {
            Ok(()) = members.changed(), if !was_removed => {}
            () = sleep(RECORD_INTERVAL) => {}
        }
    }

    let cause = node.upgrade().and_then(|node| node.stop_cause());
    if matches!(cause.as_deref(), Some(Error::Removed)) {
        site.record.retire(group, id);
        site.record.save_or_warn().await;
    }
}

/// Returns the record of a running node. Returns `None` if its membership lacks the node, unless
/// the replica has ended.
fn member_record(status: &NodeStatus, address: &str) -> Option<GroupRecord> {
    let id = status.raft.id;
    let membership = &status.raft.membership;
    let mut record = GroupRecord::new(id, &membership.cluster_id, &membership.nodes);

    // A removal ends the replica, unless a later store at this address has taken over.
    let is_successor = |member: &NodeInfo| {
        member.id > id && member.id.number() == id.number() && member.address == address
    };
    if status.removed && !membership.nodes.iter().any(is_successor) {
        record.end(Ending::Removed);
        return Some(record);
    }

    if !membership.nodes.iter().any(|member| member.id == id) {
        return None;
    }

    let voters = status.raft.conf_state.get_voters();
    if voters.contains(&id.0) {
        record.voter_id = id;
    }
    if voters.iter().any(|voter| *voter != id.0) {
        record.shared_at = Some(status.raft.applied);
    }
    Some(record)
}
