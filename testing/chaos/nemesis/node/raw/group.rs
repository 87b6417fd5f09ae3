//! One `RawNode` and its registers.

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread::{self, JoinHandle};

use raft_rocks::raft::eraftpb::{Message, MessageType};
use raft_rocks::raft::{
    Config, GetEntriesContext, INVALID_ID, RawNode, ReadState, Ready, StateRole,
};
use raft_rocks::{
    CatchUps, ErrorKind, RaftMachineStorage, SnapshotRequest, StateIndex, StoreBatch, raft_config,
};
use raft_rocks_node::MachineResult;

use super::inputs::Input;
use super::network::Peer;
use super::requests::Requests;
use super::shard::Shard;
use crate::node::common::emit;
use crate::node::machines::{decode_command, encode_command};
use crate::protocol::{Event, Register, Response, Settings};

/// The most entries that a leader keeps for the receiver of a snapshot.
const BACKLOG_ENTRIES_MAX: u64 = 1000;

/// Invariants:
/// 1. The shard has the state at `applied_index`.
/// 2. With data in the store, the rows change in the same write as the stored applied index, also
///    for a received snapshot. Otherwise only snapshots raise that index. A restart thus continues
///    from it, and a compaction may reach it.
/// 3. raft-rs gets no input between [`Self::ready`] and [`Self::advance`].
pub struct Group {
    raw: RawNode<RaftMachineStorage>,
    shard: Shard,
    applied_index: u64,
    has_data_in_store: bool,
    /// The applied entries that a compaction leaves.
    kept_entries: u64,
    /// The confirmed reads, until their indexes are applied.
    reads: Vec<ReadState>,
    catch_ups: CatchUps,
    /// The thread of the latest own snapshot.
    snapshot_job: Option<JoinHandle<()>>,
    inputs: Sender<Input>,
}

impl Group {
    pub fn start(
        storage: RaftMachineStorage,
        settings: &Settings,
        inputs: &Sender<Input>,
    ) -> MachineResult<Self> {
        let group = storage.group_id();
        let node = settings.id;
        let has_data_in_store = settings.setup.has_data_in_store;
        log::info!("starting {storage:?} with {:?}", storage.hard_state());

        let mut shard = Shard::new(group);
        let state = if has_data_in_store {
            shard.load_rows(&storage)?;
            StateIndex::Store
        } else {
            let mut snapshot = storage.open_snapshot()?.ok_or("a snapshot is lost")?;
            shard.restore(&mut snapshot)?;
            StateIndex::Memory(snapshot.index())
        };

        let config = Config {
            heartbeat_tick: 4,
            max_size_per_msg: 32 << 10,
            ..raft_config(Peer { group, node }.id())
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        register_callbacks(&storage, inputs)?;
        let raw = storage.start_node(&config, state, &logger)?;

        Ok(Group {
            applied_index: raw.raft.raft_log.applied,
            raw,
            shard,
            has_data_in_store,
            // From 4 to 108, so that one fault causes both snapshots and fetches.
            kept_entries: 4 * 3_u64.pow(group as u32 / 2),
            reads: Vec::new(),
            catch_ups: CatchUps::default().with_backlog_entries_max(BACKLOG_ENTRIES_MAX),
            snapshot_job: None,
            inputs: inputs.clone(),
        })
    }

    pub fn id(&self) -> u64 {
        self.raw.store().group_id()
    }

    pub fn applied_index(&self) -> u64 {
        self.applied_index
    }

    pub fn get(&self, key: u64) -> Register {
        self.shard.get(key)
    }

    pub fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub fn knows_leader(&self) -> bool {
        self.raw.raft.leader_id != INVALID_ID
    }

    pub fn propose(&mut self, context: Vec<u8>, key: u64, value: u64) -> MachineResult<()> {
        Ok(self.raw.propose(context, encode_command(key, value))?)
    }

    pub fn read(&mut self, context: Vec<u8>) {
        self.raw.read_index(context);
    }

    /// Returns the contexts of the reads that the registers can serve now.
    pub fn take_readable(&mut self) -> Vec<Vec<u8>> {
        let readable = self
            .reads
            .extract_if(.., |read| read.index <= self.applied_index);
        readable.map(|read| read.request_ctx).collect()
    }

    pub fn step(&mut self, message: Message) -> MachineResult<()> {
        Ok(self.raw.step(message)?)
    }

    pub fn tick(&mut self) {
        // A tick can start an election, and raft-rs requires a durable log from the winner.
        let log = &self.raw.raft.raft_log;
        if self.is_leader() || log.persisted == log.last_index() {
            self.raw.tick();
        }
        self.catch_ups.tick(&mut self.raw);
    }

    pub fn on_fetched(&mut self, context: GetEntriesContext) {
        let earlier_messages = self.raw.raft.msgs.len();
        self.raw.on_entries_fetched(context);

        // Several contexts can wait for one fetch, so count only those that send entries.
        let mut new_messages = self.raw.raft.msgs.iter().skip(earlier_messages);
        if new_messages.any(|message| !message.entries.is_empty()) {
            emit(&Event::Fetched);
        }
    }

    pub fn ready(&mut self) -> Option<Ready> {
        self.raw.has_ready().then(|| self.raw.ready())
    }

    /// Applies the committed part of a Ready, and adds the Ready and the changed rows to `batch`.
    pub fn stage(
        &mut self,
        ready: &Ready,
        batch: StoreBatch,
        requests: &mut Requests,
    ) -> MachineResult<StoreBatch> {
        let old_shard = self.shard.clone();
        let old_index = self.applied_index;
        self.apply(ready, requests)?;

        let mut part = self.raw.store().batch().ready(ready);
        if self.has_data_in_store && self.applied_index > old_index {
            part = self.shard.put_changes(&old_shard, part);
            part = part.set_applied(self.applied_index);
        }
        Ok(batch.push(part))
    }

    /// Applies the snapshot and the committed entries, which are already durable on a majority.
    fn apply(&mut self, ready: &Ready, requests: &mut Requests) -> MachineResult<()> {
        let snapshot = ready.snapshot();
        if !snapshot.is_empty() {
            self.shard.restore(snapshot.get_data())?;
            self.applied_index = snapshot.get_metadata().index;
        }

        for entry in ready.committed_entries() {
            // A new leader starts its term with an empty entry.
            if !entry.data.is_empty() {
                let [key, value] = decode_command(&entry.data)?;
                let old = self.shard.swap(key, value)?;
                requests.end(&entry.context, Response::Register(old));
            }
            self.applied_index = entry.index;
        }
        Ok(())
    }

    /// Ends a submitted Ready, and returns a leader's messages, which need not wait for the write.
    pub fn advance(&mut self, mut ready: Ready) -> Vec<Message> {
        if let Some(role) = ready.ss() {
            log::info!("group {}, term {}: {role:?}", self.id(), self.raw.raft.term);
        }

        let messages = ready.take_messages();
        for message in &messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                emit(&Event::SnapshotSent);
            }
        }

        self.reads.extend(ready.take_read_states());
        self.raw.advance_append_async(ready);
        messages
    }

    pub fn on_durable(&mut self, number: u64) {
        self.raw.on_persist_ready(number);

        // raft-rs cannot count a snapshot as applied before it is durable.
        if self.applied_index <= self.raw.raft.raft_log.persisted {
            self.raw.advance_apply_to(self.applied_index);
        }
    }

    /// Compacts a long log. Registers in memory first need a snapshot (invariant 2).
    pub fn snapshot_and_compact(&mut self) -> MachineResult<()> {
        let stored_index = self.raw.store().applied_index();
        if self.applied_index >= stored_index + self.kept_entries {
            self.start_snapshot();
        }

        let Some(to) = self.catch_ups.due_compaction(&self.raw, self.kept_entries) else {
            return Ok(());
        };

        // The snapshot may not be complete yet.
        let to = to.min(stored_index + 1);
        let storage = self.raw.store();
        if to >= storage.log_range().start + self.kept_entries {
            let inputs = self.inputs.clone();
            storage
                .batch()
                .compact(to)
                .submit(move |result| match result {
                    Ok(()) => drop(inputs.send(Input::Compacted)),
                    Err(error) => drop(inputs.send(Input::Failed(error))),
                })?;
        }
        Ok(())
    }

    /// Stores a snapshot on another thread, unless the previous one is incomplete.
    pub fn start_snapshot(&mut self) {
        if self
            .snapshot_job
            .as_ref()
            .is_some_and(|job| !job.is_finished())
        {
            return;
        }

        let storage = self.raw.store().clone();
        let index = self.applied_index;
        let shard = self.shard.clone();
        let inputs = self.inputs.clone();

        self.snapshot_job = Some(thread::spawn(move || {
            // A compaction or a leader's snapshot may overtake this one.
            if let Err(error) =
                storage.create_snapshot(index, &storage.conf_state(), &shard.encode())
                && !matches!(error.kind(), ErrorKind::Compacted | ErrorKind::OutOfDate)
            {
                drop(inputs.send(Input::Failed(error)));
            }
        }));
    }
}

/// Turns the store's completed fetches and its requests for snapshots into inputs.
fn register_callbacks(storage: &RaftMachineStorage, inputs: &Sender<Input>) -> MachineResult<()> {
    let group = storage.group_id();

    let sender = inputs.clone();
    let producer = move |_: SnapshotRequest| drop(sender.send(Input::SnapshotNeeded { group }));
    storage.set_snapshot_producer(Some(Arc::new(producer)));

    let sender = inputs.clone();
    let on_fetched = move |context| drop(sender.send(Input::Fetched { group, context }));
    Ok(storage.set_async_fetch(Some(Arc::new(on_fetched)))?)
}
