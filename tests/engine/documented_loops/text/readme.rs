use raft_rocks::raft::RawNode;
use raft_rocks::raft::eraftpb::{EntryType, Message};
use raft_rocks::{RaftMachineStorage, StateIndex, apply_conf_change, raft_config};

type Node = RawNode<RaftMachineStorage>;
type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn main() -> Result<()> {
    // Once per initial member: the voters, the learners and the initial state.
    let dir = tempfile::tempdir()?;
    RaftMachineStorage::create(&dir, Default::default())?.bootstrap(([1], []), b"")?;

    for (word, expected) in [("hello", "hello"), (" world", "hello world")] {
        let (mut node, mut text) = start(1, RaftMachineStorage::open(&dir, Default::default())?)?;
        node.campaign()?;
        node.propose(vec![], word.into())?;
        handle_readies(&mut node, &mut text, |_no_peers| {})?;
        assert_eq!(text, expected);
        println!("{text}");
    }
    Ok(())
}

/// Starts a node whose state, a text, is in memory.
fn start(id: u64, storage: RaftMachineStorage) -> Result<(Node, String)> {
    let (index, text) = restore(&storage)?;
    let logger = slog::Logger::root(slog::Discard, slog::o!());
    Ok((storage.start_node(&raft_config(id), StateIndex::Memory(index), &logger)?, text))
}

fn restore(storage: &RaftMachineStorage) -> Result<(u64, String)> {
    match storage.open_snapshot()? {
        Some(snapshot) => Ok((snapshot.index(), std::io::read_to_string(snapshot)?)),
        None => Ok((0, String::new())), // A node that joins later.
    }
}

fn handle_readies(node: &mut Node, text: &mut String, mut send: impl FnMut(Message)) -> Result<()> {
    while node.has_ready() {
        let mut ready = node.ready();
        node.store().write_ready(&ready)?; // One atomic, synced write.
        if !ready.snapshot().is_empty() {
            (_, *text) = restore(node.store())?;
        }

        let messages = [ready.take_messages(), ready.take_persisted_messages()].concat();
        let committed = ready.take_committed_entries();
        let mut light = node.advance_append(ready);
        messages.into_iter().chain(light.take_messages()).for_each(&mut send);

        for entry in committed.iter().chain(light.committed_entries()) {
            if entry.get_entry_type() == EntryType::EntryNormal {
                *text += &String::from_utf8_lossy(&entry.data);
            } else {
                let members = apply_conf_change(node, entry)?;
                node.store().create_snapshot(entry.index, &members, text.as_bytes())?;
            }
        }
        node.advance_apply();
    }
    Ok(())
}
