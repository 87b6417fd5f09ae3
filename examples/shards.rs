//! Shards: each store holds many groups, whose rows are key ranges of one column family. The
//! chapter "Many groups and shards" of the book explains its rules.
//!
//! `cargo run --example shards` runs 100 groups on four stores. It splits a group, moves a replica,
//! lets a store miss a split, and restarts all stores. [`Store`] and [`Replica`] are the parts to
//! follow. [`Cluster`] stands in for your transport, timer, clients and placement service.
//!
//! Keys and values are numbers. The id of a group is the first key of its range, which never
//! changes, because a split leaves the lower half to the parent.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, JoinHandle};

use byteorder::{BigEndian, ReadBytesExt};
use raft_rocks::raft::eraftpb::{
    ConfChange, ConfChangeType, Entry, EntryType, Message, MessageType,
};
use raft_rocks::raft::{RawNode, Ready, StateRole};
use raft_rocks::{
    Batch, CatchUps, ErrorKind, PinnedGroup, RaftMachineStorage, RaftStore, SnapshotReader,
    SnapshotRequest, StagedSnapshot, StateIndex, StoreBatch, StoreOptions, apply_conf_change,
    raft_config,
};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The column family with the rows of all groups.
const ROWS: &str = "rows";
/// The column family with the id of the last destroyed replica of each group.
const TOMBSTONES: &str = "tombstones";
/// The metadata record of a group with the id of its replica and the end of its range.
const REPLICA_RECORD: &str = "replica";

/// The applied entries that a compaction keeps for slow followers. A real store keeps thousands.
pub(crate) const KEPT_ENTRIES: u64 = 10;
/// The rows in one write of a restore.
const RESTORE_ROWS_MAX: usize = 100;

/// The id of a replica is the id of its store, plus a multiple of this number. A group that returns
/// to a store has lost its vote there, so it needs a new id, and gets a higher one.
const STORES_MAX: u64 = 1000;

pub(crate) fn store_of(replica_id: u64) -> u64 {
    replica_id % STORES_MAX
}

#[derive(Clone, Copy)]
pub(crate) enum Command {
    Put {
        key: u64,
        value: u64,
    },
    /// Gives the keys from `key` on to a new group.
    Split {
        key: u64,
    },
}

impl Command {
    fn encode(self) -> Vec<u8> {
        match self {
            Command::Put { key, value } => encode([0, key, value]),
            Command::Split { key } => encode([1, key, 0]),
        }
    }

    fn decode(data: &[u8]) -> Result<Command> {
        match decode(data)? {
            [0, key, value] => Ok(Command::Put { key, value }),
            [1, key, _] => Ok(Command::Split { key }),
            _ => Err("unknown command; upgrade this store".into()),
        }
    }
}

/// A message between two replicas of a group.
pub(crate) struct Envelope {
    pub group: u64,
    pub message: Message,
    /// The data of a snapshot, whose message has only a reference: the end of the range, and then
    /// each key and value. A real transport streams it over a separate connection.
    pub snapshot: Option<SnapshotReader>,
}

/// The results of a [`Store::turn`].
#[derive(Default)]
pub(crate) struct Output {
    pub envelopes: Vec<Envelope>,
    /// The key and the value of each applied put, which can now be acknowledged.
    pub puts: Vec<(u64, u64)>,
}

/// The replicas on one disk. After an error, drop it and start it again.
///
/// Invariants:
/// 1. The ranges of the replicas do not overlap, and each row lies in one of them.
/// 2. The rows and the range of a replica change in the same write as its applied index. The one
///    exception is a restore, whose snapshot stays stored until it is complete.
/// 3. No replica is created again after its destruction.
pub(crate) struct Store {
    id: u64,
    store: RaftStore,
    pub replicas: BTreeMap<u64, Replica>,
    /// The channel on which the groups ask for snapshots.
    producer: Sender<SnapshotRequest>,
    snapshot_requests: Receiver<SnapshotRequest>,
    snapshot_jobs: Vec<JoinHandle<Result<()>>>,
}

impl Store {
    /// Creates a store with these ranges, each of which has a replica on the stores `voters`.
    pub fn create(dir: &Path, id: u64, ranges: &[Range<u64>], voters: &[u64]) -> Result<()> {
        let store = RaftStore::create(dir, options())?;
        let mut batch = store.batch();
        for keys in ranges {
            batch = found_group(batch, &store.group(keys.start)?, id, keys.end, voters);
        }

        batch.write()?;
        Ok(store.close()?)
    }

    pub fn start(dir: &Path, id: u64) -> Result<Store> {
        let (producer, snapshot_requests) = channel();
        let mut store = Store {
            id,
            store: RaftStore::open(dir, options())?,
            replicas: BTreeMap::new(),
            producer,
            snapshot_requests,
            snapshot_jobs: Vec::new(),
        };

        for group in store.store.groups()? {
            store.start_replica(group)?;
        }
        Ok(store)
    }

    fn start_replica(&mut self, group: u64) -> Result<()> {
        let storage = self.store.group(group)?.with_snapshot_references();
        let record = storage.metadata(REPLICA_RECORD)?;
        let [id, end] = decode(record.unwrap_or_default().as_slice())?;

        // The rows are durable by themselves, so snapshots exist only during a transfer.
        let producer = self.producer.clone();
        let on_request = move |request| drop(producer.send(request));
        storage.set_snapshot_producer(Some(Arc::new(on_request)));
        storage.set_snapshots_redundant(true);

        // A crash may have interrupted a restore.
        restore(&storage)?;

        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let replica = Replica {
            raw: storage.start_node(&raft_config(id), StateIndex::Store, &logger)?,
            keys: group..end,
            incoming: None,
            catch_ups: CatchUps::default(),
            campaign_ticks: 0,
        };
        self.replicas.insert(group, replica);
        Ok(())
    }

    pub fn tick(&mut self) {
        for replica in self.replicas.values_mut() {
            replica.tick();
        }
    }

    /// Passes a message to its replica, and creates that replica if it is new.
    pub fn receive(&mut self, envelope: Envelope) -> Result<()> {
        let group = envelope.group;
        let message = envelope.message;

        // A new replica has no rows and no members until it gets a snapshot.
        if !self.replicas.contains_key(&group) && self.may_create(group, message.to)? {
            let storage = self.store.group(group)?;
            record_replica(storage.batch(), message.to, group).write()?;
            self.start_replica(group)?;
        }

        match (self.replicas.get_mut(&group), envelope.snapshot) {
            (Some(replica), _) if replica.id() != message.to => {}
            (Some(_), Some(data)) => self.receive_snapshot(group, message, data)?,
            // raft-rs refuses some messages, such as the responses of a removed replica.
            (Some(replica), None) => drop(replica.raw.step(message)),
            (None, _) => {}
        }
        Ok(())
    }

    /// Returns whether a message may create the replica `id` of a group.
    fn may_create(&self, group: u64, id: u64) -> Result<bool> {
        // The parent has yet to apply the split, which founds the group over its rows. An empty
        // replica would make it delete them, and the group could be left with a single copy.
        let mut others = self.replicas.values();
        if others.any(|other| other.overlaps(&(group..group.saturating_add(1)))) {
            return Ok(false);
        }

        // A late message must not create a destroyed replica again, which has lost its vote.
        Ok(id > self.tombstone(group)?)
    }

    /// Writes a snapshot to a file, and offers it to raft-rs. The leader repeats a dropped one.
    fn receive_snapshot(
        &mut self,
        group: u64,
        message: Message,
        mut data: impl Read,
    ) -> Result<()> {
        let [end] = decode(&mut data)?;

        // Another group has some of these rows, such as a child if the snapshot is outdated. One of
        // the two would write older rows over those of the other.
        let mut others = self.replicas.iter().filter(|(id, _)| **id != group);
        if others.any(|(_, other)| other.overlaps(&(group..end))) {
            return Ok(());
        }

        let replica = self.replica(group)?;
        if replica.incoming.is_some() {
            return Ok(());
        }

        let metadata = message.get_snapshot().get_metadata();
        let members = metadata.get_conf_state();
        let storage = replica.raw.store();
        let mut file = storage.stage_snapshot(metadata.index, metadata.term, members)?;
        file.write_all(&encode([end]))?;
        io::copy(&mut data, &mut file)?;
        let file = file.finish()?;

        // raft-rs ignores a snapshot that the replica does not need, whose file is then deleted.
        replica.raw.step(message)?;
        if replica.raw.snap().is_some() {
            replica.incoming = Some(Incoming { file, end });
        }
        Ok(())
    }

    /// Does the work that ticks, messages and proposals have caused.
    pub fn turn(&mut self) -> Result<Output> {
        // One write and one sync make the Readies of all groups durable.
        let mut batch = self.store.batch();
        let mut readies = Vec::new();
        for (&group, replica) in &mut self.replicas {
            replica.campaign_if_sole_voter()?;
            if replica.raw.has_ready() {
                let ready = replica.raw.ready();
                batch = replica.add_ready(batch, &ready);
                readies.push((group, ready));
            }
        }
        batch.write()?;

        let mut output = Output::default();
        for (group, ready) in readies {
            for entry in self.replica(group)?.advance(ready, &mut output)? {
                self.apply(group, &entry, &mut output)?;
            }

            let replica = self.replica(group)?;
            replica.raw.advance_apply();
            replica.compact()?;
        }

        self.produce_snapshots()?;
        Ok(output)
    }

    fn apply(&mut self, group: u64, entry: &Entry, output: &mut Output) -> Result<()> {
        let replica = self.replica(group)?;
        let storage = replica.raw.store().clone();

        if entry.get_entry_type() != EntryType::EntryNormal {
            let members = apply_conf_change(&mut replica.raw, entry)?;
            return Ok(storage.set_applied_and_conf_state(entry.index, &members)?);
        }

        // A new leader starts its term with an empty entry.
        let batch = storage.batch().set_applied(entry.index);
        if entry.data.is_empty() {
            return Ok(batch.write()?);
        }

        match Command::decode(&entry.data)? {
            Command::Put { key, value } if replica.keys.contains(&key) => {
                batch.put(ROWS, encode([key]), encode([value])).write()?;
                output.puts.push((key, value));
            }
            Command::Split { key } if key > group && replica.keys.contains(&key) => {
                self.split(group, key, batch)?;
            }
            // A split has taken the key away since the proposal. The client retries in the child.
            Command::Put { .. } | Command::Split { .. } => batch.write()?,
        }
        Ok(())
    }

    /// Gives the keys from `child` on to a new group. `applied` has the parent's applied index.
    fn split(&mut self, parent: u64, child: u64, applied: Batch<'_>) -> Result<()> {
        let replica = self.replica(parent)?;
        let members = replica.raw.store().conf_state();
        let voters = Vec::from_iter(members.voters.into_iter().map(store_of));
        let is_leader = replica.raw.raft.state == StateRole::Leader;
        let end = replica.keys.end;
        let shrink = record_replica(applied, replica.id(), child);
        replica.keys.end = child;

        // The child's messages may have created it while the parent waited for a snapshot, or it
        // may have moved away. Its rows then come from its own leader, if at all.
        let is_known = self.replicas.contains_key(&child) || self.tombstone(child)? != 0;
        if is_known || !voters.contains(&self.id) {
            return Ok(shrink.delete_range(ROWS, bounds(&(child..end))).write()?);
        }

        // One atomic write, so that no crash leaves the rows without a group, or with two.
        let batch = self.store.batch().push(shrink);
        found_group(batch, &self.store.group(child)?, self.id, end, &voters).write()?;
        self.start_replica(child)?;

        // Only one replica campaigns, so that the votes do not split.
        if is_leader {
            self.replica(child)?.campaign_after_split()?;
        }
        Ok(())
    }

    /// Deletes a replica with its rows. Call it once the group has removed the replica `id`.
    pub fn destroy(&mut self, group: u64, id: u64) -> Result<()> {
        let keys = match self.replicas.get(&group) {
            // The group has returned since.
            Some(replica) if replica.id() > id => return Ok(()),
            Some(replica) => replica.keys.clone(),
            None => group..group,
        };
        self.replicas.remove(&group);

        let tombstone = self.tombstone(group)?.max(id);
        let storage = self.store.group(group)?;
        let rows = storage.batch().delete_range(ROWS, bounds(&keys));
        let rows = rows.put(TOMBSTONES, encode([group]), encode([tombstone]));
        Ok(self.store.batch().push(rows).destroy_group(group).write()?)
    }

    /// Returns the highest id among the destroyed replicas of a group, or 0.
    fn tombstone(&self, group: u64) -> Result<u64> {
        let Some(row) = self.store.database().get(TOMBSTONES, encode([group]))? else {
            return Ok(0);
        };
        let [id] = decode(row.as_slice())?;
        Ok(id)
    }

    /// Starts a thread for each snapshot that a follower needs.
    fn produce_snapshots(&mut self) -> Result<()> {
        for job in self.snapshot_jobs.extract_if(.., |job| job.is_finished()) {
            job.join().map_err(|_| "a snapshot thread has panicked")??;
        }

        for request in self.snapshot_requests.try_iter() {
            let Some(replica) = self.replicas.get(&request.storage().group_id()) else {
                continue;
            };

            // No restore is running now, and later commands do not change the pinned rows.
            let rows = replica.raw.store().pinned_reader()?;
            let keys = replica.keys.clone();
            let job = move || create_snapshot(request.storage(), &rows, &keys);
            self.snapshot_jobs.push(thread::spawn(job));
        }
        Ok(())
    }

    /// Returns all rows of this store.
    pub fn rows(&self) -> Result<BTreeMap<u64, u64>> {
        let mut rows = BTreeMap::new();
        for row in self.store.database().scan(ROWS, ..)? {
            let (key, value) = row?;
            let [key, value] = decode(key.chain(&*value))?;
            rows.insert(key, value);
        }
        Ok(rows)
    }

    fn replica(&mut self, group: u64) -> Result<&mut Replica> {
        Ok(self.replicas.get_mut(&group).ok_or("unknown group")?)
    }
}

impl Drop for Store {
    /// Waits for the threads, because their handles keep the directory locked.
    fn drop(&mut self) {
        for job in self.snapshot_jobs.drain(..) {
            drop(job.join());
        }
    }
}

/// One member of a group.
pub(crate) struct Replica {
    pub raw: RawNode<RaftMachineStorage>,
    /// The range at the applied index. It is empty until a new replica has got its snapshot.
    pub keys: Range<u64>,
    incoming: Option<Incoming>,
    catch_ups: CatchUps,
    /// The remaining ticks in which the child of a split repeats its first campaign.
    campaign_ticks: usize,
}

/// A snapshot that raft-rs has accepted, and will return in its next Ready.
struct Incoming {
    file: StagedSnapshot,
    /// The end of its range.
    end: u64,
}

impl Replica {
    pub fn id(&self) -> u64 {
        self.raw.raft.id
    }

    fn tick(&mut self) {
        self.raw.tick();
        self.catch_ups.tick(&mut self.raw);

        // A store drops the child's messages until it has applied the split. A pre-vote changes no
        // term, so its repetition disturbs no election.
        if self.campaign_ticks > 0 && self.raw.raft.state == StateRole::PreCandidate {
            self.campaign_ticks -= 1;
            drop(self.raw.campaign());
        } else {
            self.campaign_ticks = 0;
        }
    }

    /// Begins the first election of a new child, which has no entries to apply.
    fn campaign_after_split(&mut self) -> Result<()> {
        self.campaign_ticks = self.raw.raft.election_timeout();
        Ok(self.raw.campaign()?)
    }

    /// Takes the lead without an election timeout if no other replica votes.
    fn campaign_if_sole_voter(&mut self) -> Result<()> {
        let raft = &self.raw.raft;
        let is_sole_voter = raft.promotable() && raft.prs().is_singleton();

        // `campaign` reads all unapplied entries at once, and Readies return them in parts.
        let has_applied_all = raft.raft_log.applied == raft.raft_log.committed;
        if is_sole_voter && has_applied_all && raft.state == StateRole::Follower {
            self.raw.campaign()?;
        }
        Ok(())
    }

    /// Returns whether this replica has some of these keys, or is about to get them.
    fn overlaps(&self, keys: &Range<u64>) -> bool {
        let incoming_end = self.incoming.as_ref().map_or(0, |incoming| incoming.end);
        let end = self.keys.end.max(incoming_end);
        self.keys.start.max(keys.start) < end.min(keys.end)
    }

    /// Adds a Ready to the batch of the turn. A snapshot also replaces the range, and deletes all
    /// rows of the old one, which is wider if the replica has missed a split.
    fn add_ready(&mut self, batch: StoreBatch, ready: &Ready) -> StoreBatch {
        let mut part = self.raw.store().batch().ready(ready);
        if let Some(Incoming { file, end }) = self.incoming.take() {
            part = part.staged_snapshot(file);
            part = part.delete_range(ROWS, bounds(&self.keys));
            part = record_replica(part, self.id(), end);
            self.keys.end = end;
        }
        batch.push(part)
    }

    /// Ends a written Ready: adds its messages to `output`, and returns its committed entries.
    fn advance(&mut self, mut ready: Ready, output: &mut Output) -> Result<Vec<Entry>> {
        if !ready.snapshot().is_empty() {
            restore(self.raw.store())?;
        }

        let mut messages = ready.take_messages();
        messages.extend(ready.take_persisted_messages());
        let mut committed = ready.take_committed_entries();
        let mut light = self.raw.advance_append(ready);
        messages.extend(light.take_messages());
        committed.extend(light.take_committed_entries());

        self.send(messages, output)?;
        Ok(committed)
    }

    fn send(&self, messages: Vec<Message>, output: &mut Output) -> Result<()> {
        let storage = self.raw.store();
        let mut sent_index = None;

        for message in messages {
            let mut snapshot = None;
            if message.get_msg_type() == MessageType::MsgSnapshot {
                // A newer snapshot may have replaced this one. `CatchUps` then retries.
                let index = message.get_snapshot().get_metadata().index;
                snapshot = storage.open_snapshot()?;
                if snapshot.as_ref().is_none_or(|data| data.index() != index) {
                    continue;
                }
                sent_index = Some(index);
            }

            output.envelopes.push(Envelope {
                group: self.keys.start,
                message,
                snapshot,
            });
        }

        // The open readers keep the data. A retry gets a new snapshot, with the range of its time.
        if let Some(index) = sent_index {
            storage.discard_snapshot(index)?;
        }
        Ok(())
    }

    fn compact(&mut self) -> Result<()> {
        if let Some(first_kept) = self.catch_ups.due_compaction(&self.raw, KEPT_ENTRIES) {
            self.raw.store().compact(first_kept)?;
        }
        Ok(())
    }

    /// Proposes the next change that brings the members to these stores: it adds a learner,
    /// promotes it after its snapshot, and removes a voter. Returns whether the move is complete.
    pub fn move_to(&mut self, stores: &[u64]) -> bool {
        // raft-rs would drop a change without an error.
        let raft = &self.raw.raft;
        if raft.has_pending_conf() {
            return false;
        }

        let members = self.raw.store().conf_state();
        let ids = [members.voters.as_slice(), members.learners.as_slice()].concat();
        let new_store = stores
            .iter()
            .find(|store| !ids.iter().any(|id| store_of(*id) == **store));
        let learner = members
            .learners
            .iter()
            .find(|id| stores.contains(&store_of(**id)));
        let leaving = ids.iter().find(|id| !stores.contains(&store_of(**id)));

        let mut change = ConfChange::default();
        if let Some(store) = new_store {
            change.set_change_type(ConfChangeType::AddLearnerNode);
            change.node_id = raft.raft_log.applied * STORES_MAX + store;
        } else if let Some(&id) = learner {
            // The learner has acknowledged nothing until it has stored the snapshot.
            let matched = raft.prs().get(id).map_or(0, |progress| progress.matched);
            if matched == 0 {
                return false;
            }
            change.set_change_type(ConfChangeType::AddNode);
            change.node_id = id;
        } else if let Some(&id) = leaving {
            change.set_change_type(ConfChangeType::RemoveNode);
            change.node_id = id;
        } else {
            return true;
        }

        // The next call repeats a refused proposal.
        drop(self.raw.propose_conf_change(vec![], change));
        false
    }
}

fn options() -> StoreOptions {
    StoreOptions::default().with_column_families([ROWS, TOMBSTONES])
}

/// Adds the first replica of a group to `batch`, over the rows that the store has in its range.
fn found_group(
    batch: StoreBatch,
    storage: &RaftMachineStorage,
    id: u64,
    end: u64,
    voters: &[u64],
) -> StoreBatch {
    let part = record_replica(storage.batch(), id, end);
    batch.push(part.bootstrap_without_snapshot((voters.to_vec(), [])))
}

fn record_replica(batch: Batch<'_>, id: u64, end: u64) -> Batch<'_> {
    batch.put_metadata(REPLICA_RECORD, encode([id, end]))
}

/// Stores the pinned rows in `keys` as the group's snapshot.
fn create_snapshot(
    storage: &RaftMachineStorage,
    rows: &PinnedGroup,
    keys: &Range<u64>,
) -> Result<()> {
    let write = || -> Result<()> {
        let metadata = rows.snapshot_metadata();
        let members = metadata.get_conf_state();
        let mut file = storage.stage_snapshot(metadata.index, metadata.term, members)?;

        file.write_all(&encode([keys.end]))?;
        for row in rows.scan(ROWS, bounds(keys))? {
            let (key, value) = row?;
            file.write_all(&key)?;
            file.write_all(&value)?;
        }
        Ok(storage.create_snapshot_from(file.finish()?)?)
    };

    // A compaction, a leader's snapshot or the destruction of the group may overtake this thread.
    let result = write();
    let store_error = result.as_ref().err().and_then(|error| error.downcast_ref());
    match store_error.map(raft_rocks::Error::kind) {
        Some(ErrorKind::Compacted | ErrorKind::OutOfDate | ErrorKind::GroupDestroyed) => Ok(()),
        _ => result,
    }
}

/// Writes the rows of the stored snapshot if it is at the applied index, and then deletes it.
fn restore(storage: &RaftMachineStorage) -> Result<()> {
    let Some(snapshot) = storage.open_snapshot()? else {
        return Ok(());
    };

    let index = snapshot.index();
    if index == storage.applied_index() {
        let mut data = BufReader::new(snapshot);
        let [_end] = decode(&mut data)?;

        while !data.fill_buf()?.is_empty() {
            let mut batch = storage.batch();
            for _ in 0..RESTORE_ROWS_MAX {
                if !data.fill_buf()?.is_empty() {
                    let [key, value] = decode(&mut data)?;
                    batch = batch.put(ROWS, encode([key]), encode([value]));
                }
            }
            batch.write_unsynced()?;
        }
    }

    // This write is synced, and with it the rows before it.
    Ok(storage.discard_snapshot(index)?)
}

/// Encodes numbers so that RocksDB sorts them by their values.
fn encode<const N: usize>(numbers: [u64; N]) -> Vec<u8> {
    numbers.map(u64::to_be_bytes).concat()
}

fn decode<const N: usize>(mut input: impl Read) -> io::Result<[u64; N]> {
    let mut numbers = [0; N];
    input.read_u64_into::<BigEndian>(&mut numbers)?;
    Ok(numbers)
}

fn bounds(keys: &Range<u64>) -> Range<Vec<u8>> {
    encode([keys.start])..encode([keys.end])
}

pub(crate) const STORES: [u64; 4] = [1, 2, 3, 4];
pub(crate) const INITIAL_GROUPS: u64 = 100;
pub(crate) const KEYS_PER_GROUP: u64 = 1000;

/// The rounds after which a client repeats a command.
const RETRY_ROUNDS: u64 = 10;

/// Stores that take turns in one thread.
pub(crate) struct Cluster {
    root: PathBuf,
    /// The running stores.
    pub stores: BTreeMap<u64, Store>,
    /// The messages that the next round delivers.
    pub in_transit: Vec<Envelope>,
    /// The puts that are repeated until a store has applied them.
    pub pending_puts: BTreeMap<u64, u64>,
    /// The value of each key's last acknowledged put.
    pub acknowledged: BTreeMap<u64, u64>,
    rounds: u64,
}

impl Cluster {
    /// Creates the stores. The first three have all groups, and the last one is empty.
    pub fn create(root: &Path) -> Result<()> {
        let range = |group| group * KEYS_PER_GROUP..(group + 1) * KEYS_PER_GROUP;
        let ranges = Vec::from_iter((0..INITIAL_GROUPS).map(range));
        let voters = [1, 2, 3];

        for id in STORES {
            let own_ranges = if voters.contains(&id) {
                ranges.as_slice()
            } else {
                &[]
            };
            Store::create(&root.join(id.to_string()), id, own_ranges, &voters)?;
        }
        Ok(())
    }

    pub fn start(root: &Path) -> Result<Cluster> {
        let mut cluster = Cluster {
            root: root.to_owned(),
            stores: BTreeMap::new(),
            in_transit: Vec::new(),
            pending_puts: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            rounds: 0,
        };
        for id in STORES {
            cluster.start_store(id)?;
        }
        Ok(cluster)
    }

    pub fn start_store(&mut self, id: u64) -> Result<()> {
        let store = Store::start(&self.root.join(id.to_string()), id)?;
        self.stores.insert(id, store);
        Ok(())
    }

    /// Gives each store its messages, a tick and a turn.
    pub fn run_round(&mut self) -> Result<()> {
        if self.rounds.is_multiple_of(RETRY_ROUNDS) {
            for (key, value) in self.pending_puts.clone() {
                self.propose(key, Command::Put { key, value });
            }
        }
        self.rounds += 1;

        // Raft tolerates the loss of messages, such as those to a stopped store.
        for envelope in std::mem::take(&mut self.in_transit) {
            if let Some(store) = self.stores.get_mut(&store_of(envelope.message.to)) {
                store.receive(envelope)?;
            }
        }

        for store in self.stores.values_mut() {
            store.tick();
            let output = store.turn()?;
            self.in_transit.extend(output.envelopes);

            for (key, value) in output.puts {
                if self.pending_puts.get(&key) == Some(&value) {
                    self.pending_puts.remove(&key);
                    self.acknowledged.insert(key, value);
                }
            }
        }
        Ok(())
    }

    /// Runs rounds until `is_done` returns true.
    pub fn run_until(&mut self, mut is_done: impl FnMut(&mut Cluster) -> bool) -> Result<()> {
        for _ in 0..20_000 {
            if is_done(self) {
                return Ok(());
            }
            self.run_round()?;
        }
        Err("the cluster makes no progress".into())
    }

    /// Returns the leader of the group with this key, if a running store has one.
    pub fn leader(&mut self, key: u64) -> Option<&mut Replica> {
        let stores = self.stores.values_mut();
        let replicas = stores.flat_map(|store| store.replicas.range_mut(..=key).next_back());
        replicas
            .map(|(_, replica)| replica)
            .filter(|replica| replica.keys.contains(&key))
            .filter(|replica| replica.raw.raft.state == StateRole::Leader)
            .max_by_key(|replica| replica.raw.raft.term)
    }

    /// Proposes a command to the group with this key. It can be lost, so the caller repeats it.
    pub fn propose(&mut self, key: u64, command: Command) {
        if let Some(leader) = self.leader(key) {
            drop(leader.raw.propose(vec![], command.encode()));
        }
    }

    pub fn put(&mut self, keys: impl Iterator<Item = u64>, value: u64) -> Result<()> {
        self.pending_puts.extend(keys.map(|key| (key, value)));
        self.run_until(|cluster| cluster.pending_puts.is_empty())
    }

    /// Proposes a split now and then. Returns whether the new group has a leader.
    pub fn try_split(&mut self, key: u64) -> bool {
        if self
            .leader(key)
            .is_some_and(|leader| leader.keys.start == key)
        {
            return true;
        }

        if self.rounds.is_multiple_of(RETRY_ROUNDS) {
            self.propose(key, Command::Split { key });
        }
        false
    }

    /// Moves a group to these stores, and destroys its replicas on the others.
    pub fn move_group(&mut self, group: u64, stores: &[u64]) -> Result<()> {
        self.run_until(|cluster| {
            cluster
                .leader(group)
                .is_some_and(|leader| leader.move_to(stores))
        })?;

        for (id, store) in &mut self.stores {
            if let Some(replica) = store.replicas.get(&group)
                && !stores.contains(id)
            {
                store.destroy(group, replica.id())?;
            }
        }
        Ok(())
    }

    /// Waits until three running stores have each acknowledged row, and no store has another row.
    pub fn check(&mut self) -> Result<()> {
        self.run_until(|cluster| {
            let mut copies = BTreeMap::new();
            for store in cluster.stores.values() {
                for row in store.rows().unwrap_or_default() {
                    *copies.entry(row).or_insert(0) += 1;
                }
            }

            let acknowledged = cluster.acknowledged.iter();
            let expected = acknowledged.map(|(&key, &value)| ((key, value), 3));
            copies.into_iter().eq(expected)
        })?;

        for (id, store) in &self.stores {
            let groups = store.replicas.len();
            println!(
                "  store {id}: {groups} groups, {} rows",
                store.rows()?.len()
            );
        }
        Ok(())
    }
}

fn main() -> Result<()> {
    let root = tempfile::tempdir()?;
    Cluster::create(root.path())?;
    let mut cluster = Cluster::start(root.path())?;

    println!("Three stores replicate {INITIAL_GROUPS} groups.");
    cluster.put((0..INITIAL_GROUPS * KEYS_PER_GROUP).step_by(100), 1)?;
    cluster.check()?;

    println!("Group 0 splits at the key 500, and its upper half moves from store 1 to store 4.");
    cluster.run_until(|cluster| cluster.try_split(500))?;
    cluster.move_group(500, &[2, 3, 4])?;
    cluster.check()?;

    println!("Store 3 misses a split, and later gets a snapshot of each half.");
    cluster.stores.remove(&3);
    cluster.run_until(|cluster| cluster.try_split(1500))?;
    cluster.put((1000..2000).step_by(10), 2)?;
    cluster.start_store(3)?;
    cluster.check()?;

    println!("All stores restart.");
    for id in STORES {
        cluster.stores.remove(&id);
        cluster.start_store(id)?;
    }
    cluster.put([0, 500, 1000, 1500].into_iter(), 3)?;
    cluster.check()
}

#[test]
fn groups_split_move_and_restart() -> Result<()> {
    main()
}
