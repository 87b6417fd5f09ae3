use raft_rocks::RaftStore;

fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let store = RaftStore::create(&dir, Default::default())?;
    let mut nodes = Vec::new();
    for group in [1, 2] {
        // The first write creates the group.
        let storage = store.group(group)?;
        storage.bootstrap(([1], []), b"")?;
        let mut node = Node::start(1, storage)?;
        node.raw.campaign()?;
        node.raw.propose(vec![], b"hello".to_vec())?;
        nodes.push(node);
    }

    handle_groups(&store, &mut nodes, |_group, _no_peers| {})?;
    assert!(nodes.iter().all(|node| node.text == "hello"));
    assert_eq!(store.groups()?, [1, 2]);
    Ok(())
}

/// Handles the Readies of all groups. `send` gets each message with the id of its group.
fn handle_groups(
    store: &RaftStore,
    nodes: &mut [Node],
    mut send: impl FnMut(u64, Message),
) -> Result<()> {
    while nodes.iter().any(|node| node.raw.has_ready()) {
        let mut batch = store.batch();
        let mut waiting = Vec::new();
        for node in nodes.iter_mut().filter(|node| node.raw.has_ready()) {
            let ready = node.raw.ready();
            batch = batch.push(node.raw.store().batch().ready(&ready));
            waiting.push((node, ready));
        }

        // One write and one sync make the Readies of all groups durable.
        batch.write()?;
        for (node, ready) in waiting {
            let group = node.raw.store().group_id();
            node.after_write(ready, |message| send(group, message))?;
        }
    }
    nodes.iter_mut().try_for_each(Node::compact)
}
