use raft_rocks::raft::eraftpb::{Entry, EntryType, Message};
use raft_rocks::raft::{RawNode, Ready, StateRole};
use raft_rocks::{CatchUps, RaftMachineStorage, StateIndex, apply_conf_change, raft_config};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// The entries that a compaction keeps for slow followers. A real node keeps thousands.
const KEPT_ENTRIES: u64 = 2;

fn main() -> Result<()> {
    // 1. Once per initial member: the voters, the learners and the initial state.
    let dir = tempfile::tempdir()?;
    RaftMachineStorage::create(&dir, Default::default())?.bootstrap(([1], []), b"")?;

    for (word, expected) in [("hello", "hello"), (" world", "hello world")] {
        let mut node = Node::start(1, RaftMachineStorage::open(&dir, Default::default())?)?;
        while node.raw.raft.state != StateRole::Leader {
            node.tick();
        }

        for letter in word.bytes() {
            node.raw.propose(vec![], vec![letter])?;
            node.handle_readies(|_no_peers| {})?;
        }
        assert_eq!(node.text, expected);
        println!("{}: the log has the entries {:?}", node.text, node.raw.store().log_range());
    }
    Ok(())
}

/// One member of a group. After an error, drop it and open its store again.
struct Node {
    raw: RawNode<RaftMachineStorage>,
    /// The state machine, in memory. Each command is appended to it.
    text: String,
    catch_ups: CatchUps,
}

impl Node {
    /// 2. Restores the snapshot. The node then returns the later entries again.
    fn start(id: u64, storage: RaftMachineStorage) -> Result<Node> {
        let (index, text) = restore(&storage)?;
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let raw = storage.start_node(&raft_config(id), StateIndex::Memory(index), &logger)?;
        Ok(Node { raw, text, catch_ups: CatchUps::default() })
    }

    fn tick(&mut self) {
        self.raw.tick();
        self.catch_ups.tick(&mut self.raw);
    }

    /// 3. Stores each Ready in one atomic, synced write, before any of its messages is sent.
    fn handle_readies(&mut self, mut send: impl FnMut(Message)) -> Result<()> {
        while self.raw.has_ready() {
            let ready = self.raw.ready();
            self.raw.store().write_ready(&ready)?;
            self.after_write(ready, &mut send)?;
        }
        self.compact()
    }

    fn after_write(&mut self, mut ready: Ready, send: impl FnMut(Message)) -> Result<()> {
        // The leader's state replaces ours before later entries apply.
        if !ready.snapshot().is_empty() {
            (_, self.text) = restore(self.raw.store())?;
        }

        let messages = [ready.take_messages(), ready.take_persisted_messages()].concat();
        let committed = ready.take_committed_entries();
        let mut light = self.raw.advance_append(ready);
        messages.into_iter().chain(light.take_messages()).for_each(send);

        for entry in committed.iter().chain(light.committed_entries()) {
            self.apply(entry)?;
        }
        self.raw.advance_apply();
        Ok(())
    }

    fn apply(&mut self, entry: &Entry) -> Result<()> {
        if entry.get_entry_type() == EntryType::EntryNormal {
            self.text += &String::from_utf8_lossy(&entry.data);
            return Ok(());
        }

        // An added node accepts only a snapshot whose members include it.
        apply_conf_change(&mut self.raw, entry)?;
        self.create_snapshot(entry.index)
    }

    /// 4. Stores the state, which has all entries up to `index`, with its members.
    fn create_snapshot(&self, index: u64) -> Result<()> {
        let members = self.raw.raft.prs().conf().to_conf_state();
        Ok(self.raw.store().create_snapshot(index, &members, self.text.as_bytes())?)
    }

    /// 5. Replaces the start of a long log by a snapshot.
    fn compact(&mut self) -> Result<()> {
        if let Some(first_kept) = self.catch_ups.due_compaction(&self.raw, KEPT_ENTRIES) {
            self.create_snapshot(self.raw.raft.raft_log.applied)?;
            self.raw.store().compact(first_kept)?;
        }
        Ok(())
    }
}

/// Returns the index and the state of the stored snapshot. A joining node has none at first.
fn restore(storage: &RaftMachineStorage) -> Result<(u64, String)> {
    match storage.open_snapshot()? {
        Some(snapshot) => Ok((snapshot.index(), std::io::read_to_string(snapshot)?)),
        None => Ok((0, String::new())),
    }
}
