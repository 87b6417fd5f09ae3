//! Groups of two `DurableNode`s that a release has written, with each location of the data. The
//! test kit's module `fixtures` explains the archives.

mod starts;

use std::fs;
use std::io::{Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use raft::eraftpb::ConfChangeType;
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_node::{
    Context, DataLocation, DurableNode, MachineResult, NodeConfig, Outcome, RequestId, RowMachine,
    StateMachine,
};
use raft_rocks_testkit::fixtures::plain_loop::small_memtables;
use raft_rocks_testkit::fixtures::{End, Fixture, Unpacked, describe, test_on_small_disks};
use raft_rocks_testkit::until_blocking;

const LINES: &str = "lines";
const NODES: [u64; 2] = [1, 2];
const MEMBERSHIP_DATA: &[u8] = b"the addresses of nodes 1 and 2";

/// The number of commands in a fixture.
const STORED_COMMANDS: u64 = 25;

/// Returns a command. The first one is so large that each snapshot is a file.
fn command(number: u64) -> String {
    match number {
        0 => "x".repeat(66 << 10),
        _ => format!("command {number}"),
    }
}

fn text_after(command_count: u64) -> String {
    String::from_iter((0..command_count).map(|number| command(number) + "\n"))
}

/// A machine to which each command adds a line, so that a lost or repeated command shows.
trait Lines: StateMachine<Output = ()> + Sized {
    const FIXTURE: &str;

    /// Returns the machine of the node whose files are in `dir`.
    fn open(dir: &Path) -> Self;

    fn text(node: &DurableNode<Self>) -> String;
}

/// A text in memory. If it `IS_EXTERNAL`, a file has the applied index and the text too.
struct Text<const IS_EXTERNAL: bool> {
    file: PathBuf,
    index: u64,
    text: String,
}

impl<const IS_EXTERNAL: bool> Text<IS_EXTERNAL> {
    fn save(&mut self, index: u64) -> MachineResult<()> {
        self.index = index;
        if IS_EXTERNAL {
            fs::write(&self.file, format!("{index}\n{}", self.text))?;
        }
        Ok(())
    }
}

impl<const IS_EXTERNAL: bool> StateMachine for Text<IS_EXTERNAL> {
    type Output = ();

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<()> {
        self.text += &format!("{}\n", str::from_utf8(command)?);
        self.save(context.index())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context<'_>) -> MachineResult<()> {
        Ok(out.write_all(self.text.as_bytes())?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context<'_>) -> MachineResult<()> {
        self.text = std::io::read_to_string(snapshot)?;
        self.save(context.index())
    }

    fn location(&self) -> DataLocation {
        if IS_EXTERNAL {
            let applied_index = self.index;
            DataLocation::External { applied_index }
        } else {
            DataLocation::Memory
        }
    }

    fn has_data(&self, _: &Context<'_>) -> MachineResult<bool> {
        Ok(!self.text.is_empty())
    }

    fn history_id(&self) -> Option<u64> {
        None
    }

    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        self.save(index)?;
        Ok(IS_EXTERNAL)
    }
}

impl<const IS_EXTERNAL: bool> Lines for Text<IS_EXTERNAL> {
    const FIXTURE: &str = if IS_EXTERNAL {
        "node-external"
    } else {
        "node-memory"
    };

    fn open(dir: &Path) -> Self {
        let file = dir.join("external");
        let saved = fs::read_to_string(&file).unwrap_or("0\n".to_owned());
        let (index, text) = saved.split_once('\n').unwrap();
        Text {
            file,
            index: index.parse().unwrap(),
            text: text.to_owned(),
        }
    }

    fn text(node: &DurableNode<Self>) -> String {
        node.machine().text.clone()
    }
}

/// A text in one row, which the machine exports and imports itself.
struct TextInStore;

impl StateMachine for TextInStore {
    type Output = ();

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<()> {
        let text = context.get(LINES, "text")?.unwrap_or_default();
        context.put(LINES, "text", [&text, command, b"\n"].concat());
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context<'_>) -> MachineResult<()> {
        Ok(out.write_all(&context.get(LINES, "text")?.unwrap_or_default())?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context<'_>) -> MachineResult<()> {
        context.put(LINES, "text", std::io::read_to_string(snapshot)?);
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, context: &Context<'_>) -> MachineResult<bool> {
        Ok(context
            .get(LINES, "text")?
            .is_some_and(|text| !text.is_empty()))
    }
}

impl Lines for TextInStore {
    const FIXTURE: &str = "node-store";

    fn open(_: &Path) -> Self {
        TextInStore
    }

    fn text(node: &DurableNode<Self>) -> String {
        let row = node.storage().store().database().get(LINES, "text");
        String::from_utf8(row.unwrap().unwrap_or_default()).unwrap()
    }
}

/// One row for each line, and one with their number.
struct Rows;

impl RowMachine for Rows {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![LINES]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<()> {
        let count = context.get(LINES, "count")?.map_or(0, |count| count[0]);
        context.put(LINES, format!("line {count:03}"), [command, b"\n"].concat());
        context.put(LINES, "count", [count + 1]);
        Ok(())
    }
}

impl Lines for Rows {
    const FIXTURE: &str = "node-rows";

    fn open(_: &Path) -> Self {
        Rows
    }

    fn text(node: &DurableNode<Self>) -> String {
        let database = node.storage().store().database();
        let rows = database.scan(LINES, "line"..).unwrap();
        rows.map(|row| String::from_utf8(row.unwrap().1.into()).unwrap())
            .collect()
    }
}

fn options() -> StoreOptions {
    small_memtables().with_column_families([LINES])
}

fn config(id: u64) -> NodeConfig {
    let mut config = NodeConfig::new("fixture", id);
    config.kept_entries = Some(4);
    config
}

fn node_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("node-{id}"))
}

fn open_stores(dir: &Path) -> [RaftMachineStorage; 2] {
    NODES.map(|id| RaftMachineStorage::open(node_dir(dir, id), options()).unwrap())
}

fn describe_stores(stores: &[RaftMachineStorage; 2]) -> String {
    String::from_iter(stores.iter().map(|storage| describe(storage.store())))
}

/// Opens the stores of an archive, and asserts that they are whole.
fn open_whole(copy: &Unpacked) -> [RaftMachineStorage; 2] {
    let stores = open_stores(copy.path());
    copy.assert_contents(&describe_stores(&stores));
    stores
}

/// The two nodes. Node 1 leads.
struct Pair<M: Lines>([DurableNode<M>; 2]);

impl<M: Lines> Pair<M> {
    /// Bootstraps node 1. Node 2 is empty, and no member yet.
    fn create(dir: &Path) -> Self {
        Pair(NODES.map(|id| {
            let dir = node_dir(dir, id);
            let storage = RaftMachineStorage::create(&dir, options()).unwrap();
            match id {
                1 => DurableNode::bootstrap(storage, config(id), M::open(&dir), &[1]).unwrap(),
                _ => DurableNode::join(storage, config(id), M::open(&dir)).unwrap(),
            }
        }))
    }

    fn restart(dir: &Path, [first, second]: [RaftMachineStorage; 2]) -> Self {
        Pair([(1, first), (2, second)].map(|(id, storage)| {
            DurableNode::restart(storage, config(id), M::open(&node_dir(dir, id))).unwrap()
        }))
    }

    /// Delivers the messages of both nodes, and returns the requests of node 1 that have ended.
    fn exchange(&mut self) -> Vec<(RequestId, Outcome<()>)> {
        let mut ended = Vec::new();
        loop {
            let mut sent = Vec::new();
            for node in &mut self.0 {
                node.wait_for_snapshot().unwrap();
                ended.extend(node.handle_readies(|message| sent.push(message)).unwrap());
            }
            if sent.is_empty() {
                return ended;
            }

            for message in sent {
                self.0[message.to() as usize - 1].step(message).unwrap();
            }
        }
    }

    /// Ticks node 1 until it leads, and both nodes have applied its log.
    fn catch_up(&mut self) {
        until_blocking("two nodes with the same log", || {
            self.0[0].tick();
            self.exchange();

            let [first, second] = self.0.each_ref().map(DurableNode::status);
            let is_applied = [first.applied_index, second.applied_index] == [first.last_index; 2];
            (first.leader == Some(1) && is_applied).then_some(())
        });
    }

    fn add_second_node(&mut self) {
        for change in [ConfChangeType::AddLearnerNode, ConfChangeType::AddNode] {
            let leader = &mut self.0[0];
            let changed = leader.change_members_with_data(&[(change, 2)], MEMBERSHIP_DATA);
            changed.unwrap();
            self.catch_up();
        }
    }

    fn propose(&mut self, numbers: Range<u64>) {
        for number in numbers {
            let request = self.0[0].propose(command(number)).unwrap();
            assert_eq!(self.exchange(), [(request, Outcome::Applied(()))]);
        }
    }

    fn assert_state(&self, command_count: u64) {
        let expected = text_after(command_count);
        for node in &self.0 {
            assert!(M::text(node) == expected, "{:?}", node.status());
            assert_eq!(node.membership_data().bytes, MEMBERSHIP_DATA);

            let mut voters = node.members().voters.clone();
            voters.sort_unstable();
            assert_eq!(voters, NODES);
        }
    }
}

/// Node 2 joins after a compaction, so it begins with a received snapshot.
fn write_pair<M: Lines>(dir: &Path) -> Pair<M> {
    let mut pair = Pair::<M>::create(dir);
    pair.propose(0..20);
    pair.add_second_node();

    pair.propose(20..STORED_COMMANDS);
    pair.catch_up();
    pair.assert_state(STORED_COMMANDS);
    pair
}

fn write<M: Lines>(dir: &Path, end: End) {
    let _running = write_pair::<M>(dir);
    end.kill_if_due();
}

fn opens_and_continues<M: Lines>() {
    let fixture = Fixture {
        name: M::FIXTURE,
        write: &write::<M>,
        describe: &|dir| describe_stores(&open_stores(dir)),
    };

    fixture.test(|archive| {
        let copy = archive.unpack();
        let mut pair = Pair::<M>::restart(copy.path(), open_whole(&copy));
        pair.catch_up();
        pair.assert_state(STORED_COMMANDS);
        pair.propose(STORED_COMMANDS..40);
        drop(pair);

        let mut pair = Pair::<M>::restart(copy.path(), open_stores(copy.path()));
        pair.catch_up();
        pair.assert_state(40);
    });
}

fn opens_on_a_full_disk<M: Lines>() {
    test_on_small_disks(M::FIXTURE, |copy, disk| {
        disk.fill();
        let mut pair = Pair::<M>::restart(copy.path(), open_whole(copy));
        pair.catch_up();
        pair.assert_state(STORED_COMMANDS);
    });
}

#[test]
fn nodes_with_data_in_memory_restart_and_continue() {
    opens_and_continues::<Text<false>>();
}

#[test]
fn nodes_with_data_in_the_store_restart_and_continue() {
    opens_and_continues::<TextInStore>();
}

#[test]
fn nodes_with_rows_restart_and_continue() {
    opens_and_continues::<Rows>();
}

#[test]
fn nodes_with_external_data_restart_and_continue() {
    opens_and_continues::<Text<true>>();
}

#[test]
fn nodes_restart_whole_on_a_full_disk() {
    opens_on_a_full_disk::<Text<false>>();
    opens_on_a_full_disk::<TextInStore>();
    opens_on_a_full_disk::<Rows>();
    opens_on_a_full_disk::<Text<true>>();
}
