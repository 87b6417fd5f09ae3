use raft_rocks::raft::RawNode;
use raft_rocks::raft::eraftpb::{Entry, EntryType, Message};
use raft_rocks::{CatchUps, RaftMachineStorage, Row, StateIndex, StoreOptions};
use raft_rocks::{apply_conf_change, raft_config};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The column family of the state. A command is the key of a counter, and adds 1 to it.
const COUNTERS: &str = "counters";
/// The entries that a compaction keeps for slow followers. A real node keeps thousands.
const KEPT_ENTRIES: u64 = 2;

fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let options = StoreOptions::default().with_column_families([COUNTERS]);
    RaftMachineStorage::create(&dir, options.clone())?.bootstrap(([1], []), b"[]")?;

    for expected in 1..=3 {
        let mut node = Node::start(1, RaftMachineStorage::open(&dir, options.clone())?)?;
        node.raw.campaign()?;
        node.raw.propose(vec![], b"visits".to_vec())?;
        node.tick();
        node.handle_readies(|_no_peers| {})?;
        assert_eq!(node.counter(b"visits")?, expected);
    }
    Ok(())
}

/// One member of a group. After an error, drop it and open its store again.
struct Node {
    raw: RawNode<RaftMachineStorage>,
    catch_ups: CatchUps,
}

impl Node {
    fn start(id: u64, storage: RaftMachineStorage) -> Result<Node> {
        // The node may have stopped between the write of a received snapshot and its restore.
        let snapshot_index = storage.open_snapshot()?.map(|snapshot| snapshot.index());
        if snapshot_index == Some(storage.applied_index()) {
            restore(&storage)?;
        }

        // With `Memory`, the node would return entries that the rows have already.
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = storage.start_node(&raft_config(id), StateIndex::Store, &logger)?;
        Ok(Node { raw, catch_ups: CatchUps::default() })
    }

    fn tick(&mut self) {
        self.raw.tick();
        self.catch_ups.tick(&mut self.raw);
    }

    fn handle_readies(&mut self, mut send: impl FnMut(Message)) -> Result<()> {
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            self.raw.store().write_ready(&ready)?;
            if !ready.snapshot().is_empty() {
                restore(self.raw.store())?;
            }

            let messages = [ready.take_messages(), ready.take_persisted_messages()].concat();
            let committed = ready.take_committed_entries();
            let mut light = self.raw.advance_append(ready);
            messages.into_iter().chain(light.take_messages()).for_each(&mut send);

            for entry in committed.iter().chain(light.committed_entries()) {
                self.apply(entry)?;
            }
            self.raw.advance_apply();
        }

        if let Some(first_kept) = self.catch_ups.due_compaction(&self.raw, KEPT_ENTRIES) {
            self.create_snapshot(self.raw.store().applied_index())?;
            self.raw.store().compact(first_kept)?;
        }
        Ok(())
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        if entry.get_entry_type() != EntryType::EntryNormal {
            // The snapshot records the index with the new members, and an added node needs it.
            apply_conf_change(&mut self.raw, entry)?;
            return self.create_snapshot(entry.index);
        }

        // The rows and their index share one write. The empty entry of a new leader is no command.
        let mut batch = self.raw.store().batch();
        if !entry.data.is_empty() {
            let count = self.counter(&entry.data)? + 1;
            batch = batch.put(COUNTERS, &entry.data[..], count.to_be_bytes());
        }
        Ok(batch.set_applied(entry.index).write()?)
    }

    fn counter(&self, key: &[u8]) -> Result<u64> {
        match self.raw.store().store().database().get(COUNTERS, key)? {
            Some(bytes) => Ok(u64::from_be_bytes(bytes.as_slice().try_into()?)),
            None => Ok(0),
        }
    }

    fn create_snapshot(&self, index: u64) -> Result<()> {
        let storage = self.raw.store();
        let database = storage.store().database();
        let rows: raft_rocks::Result<Vec<Row>> = database.scan(COUNTERS, ..)?.collect();
        let members = self.raw.raft.prs().conf().to_conf_state();
        Ok(storage.create_snapshot(index, &members, &serde_json::to_vec(&rows?)?)?)
    }
}

/// Replaces all rows by those of the stored snapshot, whose write has set the applied index.
fn restore(storage: &RaftMachineStorage) -> Result<()> {
    let snapshot = storage.open_snapshot()?.ok_or("no snapshot")?;
    let rows: Vec<Row> = serde_json::from_str(&std::io::read_to_string(snapshot)?)?;

    let mut batch = storage.batch().delete_range(COUNTERS, ..);
    for (key, value) in rows {
        batch = batch.put(COUNTERS, key, value);
    }
    Ok(batch.write()?)
}
