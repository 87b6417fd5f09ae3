//! Log storage for openraft 0.10 (feature `openraft-0-10`).
//!
//! An application that does not use 0.9 avoids compiling it:
//!
//! ```toml
//! raft-rocks-openraft = { version = "0.1", default-features = false, features = ["openraft-0-10", "protobuf-codec"] }
//! ```
//!
//! Cargo accepts 0.10.2, on which the tests run, and all later versions of 0.10.
//!
//! # Example
//!
//! ```no_run
//! # use openraft_0_10 as openraft;
//! use std::sync::Arc;
//!
//! use openraft::network::NetSnapshot;
//! use openraft::storage::RaftStateMachine;
//! use openraft::{Config, Raft, RaftNetworkFactory};
//! use raft_rocks_openraft::raft_rocks::StoreOptions;
//! use raft_rocks_openraft::v0_10::LogStorage;
//!
//! openraft::declare_raft_types!(pub TypeConfig: D = String, R = ());
//!
//! async fn start<N, M>(
//!     id: u64,
//!     is_first_start: bool, // from the operator, never from a missing directory
//!     network: N,
//!     machine: M,
//! ) -> Result<Raft<TypeConfig, M>, Box<dyn std::error::Error>>
//! where
//!     N: RaftNetworkFactory<TypeConfig>,
//!     N::Network: NetSnapshot<TypeConfig, SnapshotData = M::SnapshotData>,
//!     M: RaftStateMachine<TypeConfig>,
//! {
//!     let log = if is_first_start {
//!         LogStorage::create("data/raft", StoreOptions::default())?
//!     } else {
//!         LogStorage::open("data/raft", StoreOptions::default())?
//!     };
//!     let config = Arc::new(Config::default().validate()?);
//!     Ok(Raft::new(id, config, network, log, machine).await?)
//! }
//! ```
//!
//! # Logs of openraft 0.9
//!
//! A log that was written through 0.9 opens without a conversion if the application keeps its
//! commands, nodes and the default types of openraft. 0.9 can also open it again. A log whose vote
//! has another type of leader id is refused with [`ErrorKind::InvalidInput`]. The state machine and
//! the network are the application's concern.
//!
//! # Reads after a restart
//!
//! A crash can undo the last `save_committed`, so a state machine in memory can restart with an
//! earlier state than it had. Call
//! [`Raft::wait_for_recovery`](openraft_0_10::Raft::wait_for_recovery) before serving reads.

use std::fmt::Debug;
use std::io;
use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::path::Path;

use openraft_0_10::entry::RaftEntry;
use openraft_0_10::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft_0_10::type_config::alias::LogIdOf;
use openraft_0_10::vote::{RaftLeaderId, RaftTerm, leader_id_adv, leader_id_std};
use openraft_0_10::{NodeId, OptionalSend, RaftTypeConfig};
#[cfg(doc)]
use raft_rocks::ErrorKind;
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};

use crate::codec::{Codec, MessagePack};
use crate::copy::{Source, Unwritten};
use crate::error::Result;
use crate::log_storage::{Bounds, GroupLog, create_group};
use crate::types::Types;

/// The leader id within a log id, from which the storage takes the term of an entry.
///
/// openraft only requires that these ids are ordered, but the engine stores a number with each
/// entry. Only applications with their own type of [`RaftLeaderId::Committed`] implement this
/// trait.
pub trait LeaderTerm {
    /// Returns the term. A greater leader id must not have a smaller term, or its entries are
    /// refused.
    fn leader_term(&self) -> u64;
}

impl LeaderTerm for u64 {
    fn leader_term(&self) -> u64 {
        *self
    }
}

impl<T: RaftTerm, N: NodeId> LeaderTerm for leader_id_adv::LeaderId<T, N> {
    fn leader_term(&self) -> u64 {
        saturated(self.term)
    }
}

impl<T: RaftTerm> LeaderTerm for leader_id_std::CommittedLeaderId<T> {
    fn leader_term(&self) -> u64 {
        saturated(self.term)
    }
}

/// Converts a term to `u64`. Terms that do not fit share the greatest number, which keeps their
/// order.
fn saturated(term: impl RaftTerm) -> u64 {
    term.as_u64().unwrap_or(u64::MAX)
}

/// A [`RaftTypeConfig`] whose log ids have a [`LeaderTerm`]. Each such type implements this trait.
pub trait SupportedConfig: RaftTypeConfig<LeaderId: RaftLeaderId<Committed: LeaderTerm>> {}

impl<C: RaftTypeConfig<LeaderId: RaftLeaderId<Committed: LeaderTerm>>> SupportedConfig for C {}

#[derive(Clone, Debug)]
struct TypesOf<C>(PhantomData<C>);

impl<C: SupportedConfig> Types for TypesOf<C> {
    type Entry = C::Entry;
    type LogId = LogIdOf<C>;
    type Vote = C::Vote;

    fn log_id(entry: &C::Entry) -> Self::LogId {
        entry.log_id()
    }

    fn is_of_raft(entry: &C::Entry) -> bool {
        entry.get_membership().is_some() || is_blank::<C>(entry)
    }

    fn index(log_id: &Self::LogId) -> u64 {
        log_id.index
    }

    fn term(log_id: &Self::LogId) -> u64 {
        log_id.leader_id.leader_term()
    }
}

/// Compares an entry with a blank one, because openraft 0.10 has no call that recognises it.
fn is_blank<C: RaftTypeConfig>(entry: &C::Entry) -> bool {
    let Ok(blank) = rmp_serde::to_vec(&C::Entry::new_blank(entry.log_id())) else {
        return false;
    };

    // A command overflows this buffer at once, so it is not encoded a second time.
    let mut bytes = vec![0; blank.len()];
    rmp_serde::encode::write(&mut bytes.as_mut_slice(), entry).is_ok() && bytes == blank
}

/// The durable log of an openraft 0.10 node. A clone is another handle of the same log.
///
/// Votes and truncations are durable when the call returns. Entries are durable when openraft's
/// callback runs. openraft 0.10 does not wait for one append before the next, so appends share
/// syncs, also with other groups of the store. Each [`io::Error`] of the storage contains an
/// [`Error`](crate::Error).
#[derive(Clone, Debug)]
pub struct LogStorage<C: SupportedConfig> {
    log: GroupLog<TypesOf<C>>,
    /// Whether this handle has waited for the writes of earlier nodes.
    has_waited: bool,
}

impl<C: SupportedConfig> LogStorage<C> {
    /// Opens the store in `dir` for a node with one group. It never creates a store, because the
    /// node could then vote a second time after the loss of its directory.
    ///
    /// The store is closed when the last handle is dropped, which can be shortly after
    /// [`Raft::shutdown`](openraft_0_10::Raft::shutdown).
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`]: `dir` has no store; nothing was created.
    /// Otherwise as [`RaftMachineStorage::open`] and [`LogStorage::new`].
    pub fn open(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        LogStorage::new(RaftMachineStorage::open(dir, options)?)
    }

    /// Creates the store of a new node in `dir`. The call can be repeated until the node has stored
    /// a vote, an entry or a purged log id.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`]: the store has one of these; call [`open`](Self::open).
    /// Otherwise as [`RaftMachineStorage::create`] and [`LogStorage::new`].
    pub fn create(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        LogStorage::new(create_group(dir.as_ref(), options)?)
    }

    /// Opens the store in `dir`, or creates it if there is none. This is for tests and caches: a
    /// node that starts this way after the loss of its directory forgets its vote.
    ///
    /// # Errors
    /// As [`RaftMachineStorage::open_or_create`] and [`LogStorage::new`].
    pub fn open_or_create(dir: impl AsRef<Path>, options: StoreOptions) -> Result<Self> {
        LogStorage::new(RaftMachineStorage::open_or_create(dir, options)?)
    }

    /// Uses a group of an open store, with the codec [`MessagePack`]. No other code may write to
    /// this group.
    ///
    /// # Errors
    /// As [`LogStorage::with_codec`].
    pub fn new(group: RaftMachineStorage) -> Result<Self> {
        LogStorage::with_codec(group, MessagePack)
    }

    /// Uses a group of an open store, and encodes new entries with `codec`. Entries of this crate's
    /// codecs stay readable.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: the group has entries of another codec of the application, or
    /// node ids or leader ids of another type, or the name of the codec is empty or reserved. Or
    /// the store is a [copy or a restored backup](crate#copies-and-backups).
    /// [`ErrorKind::Corruption`], [`ErrorKind::Failed`]: the group cannot be read.
    /// [`ErrorKind::Failed`]: a write or sync of the store has failed; drop all its handles, and
    /// open it again.
    pub fn with_codec(group: RaftMachineStorage, codec: impl Codec<C::Entry>) -> Result<Self> {
        Ok(LogStorage {
            log: GroupLog::open(group, codec)?,
            has_waited: false,
        })
    }

    /// Copies entries, vote and committed log id of a stopped node from another storage, so that
    /// the node can continue with this one under its id. The state machine and its snapshots stay
    /// as they are. The copy holds only one entry and one write of about 1 MiB at a time.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`] within the error: this storage is not empty.
    /// [`ErrorKind::InvalidInput`]: `other` lacks its vote or an entry, or has changed during the
    /// copy. After an error or a crash, delete this storage and repeat the copy: an incomplete copy
    /// neither opens nor starts a node, also if this future was dropped.
    pub async fn copy_from<L: RaftLogStorage<C>>(&mut self, other: &mut L) -> io::Result<()> {
        to_io(self.log.begin_copy().await)?;
        let before = read_source(other).await?;

        let mut reader = other.get_log_reader().await;
        let mut unwritten = Unwritten::default();
        for index in to_io(self.log.copy_log_start(&before).await)? {
            let returned = reader.try_get_log_entries(index..index + 1).await?;
            to_io(self.log.copy_entry(&mut unwritten, index, returned).await)?;
        }

        let after = read_source(other).await?;
        to_io(self.log.finish_copy(unwritten, &before, &after).await)
    }

    /// Returns the store of this log, for example for its health, its disk usage or a backup.
    pub fn store(&self) -> &RaftStore {
        self.log.store()
    }

    /// Encodes the [`Postcard`](crate::Postcard) entries with this storage's codec, and returns
    /// whether none remains. Call it before the node starts, and only with the types that wrote
    /// them: with other types it can replace one command by another, irreversibly. It converts at
    /// most 64 MiB, in one blocking write.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`]: an entry does not fit the types or the codec; nothing was
    /// written. Otherwise as [`RaftMachineStorage::read_entries`] and
    /// [`RaftMachineStorage::append`].
    pub fn convert_entries(&mut self) -> Result<bool> {
        self.log.convert_entries()
    }
}

/// Reads the records of the source of a copy.
async fn read_source<C: SupportedConfig>(
    other: &mut impl RaftLogStorage<C>,
) -> io::Result<Source<TypesOf<C>>> {
    let state = other.get_log_state().await?;
    Ok(Source {
        bounds: Bounds {
            purged: state.last_purged_log_id,
            last: state.last_log_id,
        },
        committed: other.read_committed().await?,
        vote: other.get_log_reader().await.read_vote().await?,
    })
}

fn to_io<T>(result: Result<T>) -> io::Result<T> {
    result.map_err(io::Error::other)
}

impl<C: SupportedConfig> RaftLogReader<C> for LogStorage<C> {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<C::Entry>> {
        to_io(self.log.entries(range))
    }

    async fn read_vote(&mut self) -> io::Result<Option<C::Vote>> {
        to_io(self.log.vote())
    }

    /// Returns the entries of a message to a follower: at least one if the log contains `start`.
    ///
    /// Otherwise none are returned, and openraft sends a heartbeat: later entries would corrupt the
    /// log of the follower, and an error would stop this node.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<C::Entry>> {
        // Unlike 0.9, openraft itself discards the entries if the leader has changed during the
        // read.
        to_io(self.log.message(start..end))
    }
}

impl<C: SupportedConfig> RaftLogStorage<C> for LogStorage<C> {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        to_io(self.log.prepare_start().await)?;
        let bounds = to_io(self.log.bounds())?;
        Ok(LogState {
            last_purged_log_id: bounds.purged,
            last_log_id: bounds.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        // A starting node reads its vote from the first reader, so wait here until that vote is
        // durable. `read_vote` cannot wait, because replication calls it for each message. If the
        // wait fails, `get_log_state` fails too, and ends the start.
        if !self.has_waited {
            self.has_waited = self.log.prepare_start().await.is_ok();
        }
        self.clone()
    }

    async fn save_vote(&mut self, vote: &C::Vote) -> io::Result<()> {
        to_io(self.log.save_vote(vote).await)
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<C>>) -> io::Result<()> {
        to_io(self.log.save_committed(committed.as_ref()))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<C>>> {
        to_io(self.log.committed())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = C::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let on_durable = move |result| callback.io_completed(to_io(result));
        to_io(self.log.append(entries, on_durable))
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogIdOf<C>>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |last| last.index.saturating_add(1));
        to_io(self.log.truncate(from).await)
    }

    async fn purge(&mut self, log_id: LogIdOf<C>) -> io::Result<()> {
        to_io(self.log.purge(&log_id).await)
    }
}
