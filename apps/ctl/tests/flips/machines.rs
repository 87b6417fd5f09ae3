//! State machines that list their commands, and groups of nodes that run them.

use std::io::{Read, Write};

use raft_rocks_node::{
    Context, DataLocation, DurableNode, MachineResult, NodeConfig, RowMachine, StateMachine,
};

use crate::store::{Store, command};

pub const FAMILY: &str = "rows";

/// The number of commands that [`make_members`] proposes. The logs are compacted once, after about
/// 400 commands, and then start near command 200. A machine in memory stores its snapshot then.
pub const COMMANDS: u64 = 500;

/// The text with which each snapshot of a [`List`] with commands begins.
pub const SNAPSHOT_START: &str = "0000000000000001";

/// The length of the number at the start of a command.
const NUMBER_LEN: usize = 8;

pub trait Machine: StateMachine + Clone {
    /// Returns the numbers of the applied commands as one text.
    fn numbers(node: &DurableNode<Self>) -> Vec<u8>;
}

/// Stores the number of each command as the key of a row.
#[derive(Clone)]
pub struct Rows;

impl RowMachine for Rows {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        context.put(FAMILY, &command[..NUMBER_LEN], "");
        Ok(())
    }
}

impl Machine for Rows {
    fn numbers(node: &DurableNode<Self>) -> Vec<u8> {
        let rows = node.storage().store().database();
        let stored = all_numbers().filter(|key| rows.get(FAMILY, key).unwrap().is_some());
        stored.flatten().collect()
    }
}

/// Appends the number of each command to a list.
#[derive(Clone)]
pub struct List {
    numbers: Vec<u8>,
    /// The number of spaces after each snapshot, which decides whether it gets a file.
    padding: usize,
    pub location: DataLocation,
}

impl List {
    pub const INLINE: List = List::with_padding(0);
    pub const IN_FILE: List = List::with_padding(100_000);

    const fn with_padding(padding: usize) -> List {
        List {
            numbers: Vec::new(),
            padding,
            location: DataLocation::Memory,
        }
    }

    /// Returns an external machine that has the commands of [`make_members`].
    pub fn external_after_commands() -> List {
        // The initial snapshot and the leader's empty entry precede the commands.
        let applied_index = COMMANDS + 2;
        List {
            numbers: all_numbers().take(COMMANDS as usize).flatten().collect(),
            padding: 0,
            location: DataLocation::External { applied_index },
        }
    }
}

impl StateMachine for List {
    type Output = ();

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<()> {
        self.numbers.extend(&command[..NUMBER_LEN]);
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        out.write_all(&self.numbers)?;
        Ok(out.write_all(&vec![b' '; self.padding])?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        self.numbers = std::io::read_to_string(snapshot)?.trim_end().into();
        Ok(())
    }

    fn location(&self) -> DataLocation {
        self.location
    }

    fn has_data(&self, _: &Context) -> MachineResult<bool> {
        Ok(!self.numbers.is_empty())
    }

    fn history_id(&self) -> Option<u64> {
        None
    }
}

impl Machine for List {
    fn numbers(node: &DurableNode<Self>) -> Vec<u8> {
        node.machine().numbers.clone()
    }
}

/// Returns the numbers of the commands of [`make_members`], and of one more.
fn all_numbers() -> impl Iterator<Item = Vec<u8>> {
    (0..=COMMANDS).map(|number| command(0, number)[..NUMBER_LEN].into())
}

pub fn config(id: u64) -> NodeConfig {
    let mut config = NodeConfig::new("cluster", id);
    config.kept_entries = Some(200);
    config
}

/// Returns the closed stores of `N` voters that have applied [`COMMANDS`] commands.
pub fn make_members<const N: usize>(group: u64, machine: &impl Machine) -> [Store; N] {
    let stores = [(); N].map(|()| Store::new(&[FAMILY]));
    let voters = Vec::from_iter(1..=N as u64);
    let mut nodes = elect(&stores, |store, config| {
        DurableNode::bootstrap(store.group(group), config, machine.clone(), &voters)
    });

    for number in 0..COMMANDS {
        nodes[0].propose(command(group, number)).unwrap();
        if number % 10 == 9 {
            deliver(&mut nodes);
        }
        // The first SST file ends between the start of the compacted log and the snapshot.
        if number == 299 {
            nodes[0].storage().store().seal_segment().unwrap();
        }
    }

    for node in nodes {
        let storage = node.storage().clone();
        drop(node);
        storage.close().unwrap();
    }
    stores
}

/// Asserts that the members restart, have all their commands, and apply one more.
pub fn assert_restart<M: Machine>(stores: &[Store], group: u64, machine: &M) {
    let mut nodes = elect(stores, |store, config| {
        DurableNode::restart(store.group(group), config, machine.clone())
    });

    nodes[0].propose(command(group, COMMANDS)).unwrap();
    deliver(&mut nodes);

    let expected = Vec::from_iter(all_numbers().flatten());
    for node in &nodes {
        assert!(M::numbers(node) == expected, "the commands differ");
    }
}

/// Starts a node on each store, and makes the first one the leader.
fn elect<M: Machine>(
    stores: &[Store],
    start: impl Fn(&Store, NodeConfig) -> raft_rocks_node::Result<DurableNode<M>>,
) -> Vec<DurableNode<M>> {
    let members = stores.iter().zip(1..);
    let mut nodes = Vec::from_iter(members.map(|(store, id)| start(store, config(id)).unwrap()));

    nodes[0].campaign();
    deliver(&mut nodes);
    nodes
}

/// Delivers the messages of the nodes until they have none.
fn deliver<M: Machine>(nodes: &mut [DurableNode<M>]) {
    loop {
        let mut envelopes = Vec::new();
        for node in nodes.iter_mut() {
            node.handle_readies(|envelope| envelopes.push(envelope))
                .unwrap();
        }
        if envelopes.is_empty() {
            return;
        }

        for envelope in envelopes {
            nodes[envelope.to() as usize - 1].step(envelope).unwrap();
        }
    }
}
