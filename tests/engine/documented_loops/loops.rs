//! Compiles the text of each loop, and adapts it to the cluster. An adapter only calls that text.

use std::path::Path;

use raft::RawNode;
use raft::eraftpb::Message;
use raft_rocks::{RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_testkit::small_files;

use crate::embed_storage;

pub type Outcome = Result<(), Box<dyn std::error::Error>>;

/// The running loop of one store.
pub trait Loop {
    const GROUPS: &[u64] = &[0];
    const INITIAL_STATE: &[u8] = b"";
    /// Whether the loop compacts its log, and repeats lost snapshots with `CatchUps`.
    const COMPACTS: bool = true;

    fn options() -> StoreOptions {
        small_files()
    }

    fn start(id: u64, dir: &Path) -> Self;

    fn raw(&mut self, group: u64) -> &mut RawNode<RaftMachineStorage>;

    /// Ticks, and handles the Readies. `send` gets each message with its group.
    fn step(&mut self, send: &mut dyn FnMut(u64, Message)) -> Outcome;

    /// Returns each command in the state, as often as it was applied.
    fn commands(&self, group: u64) -> Vec<String>;
}

fn open<L: Loop>(dir: &Path) -> RaftMachineStorage {
    RaftMachineStorage::open(dir, L::options()).unwrap()
}

/// Splits a text into its commands, each of which ends with a space.
fn commands_in(text: &str) -> Vec<String> {
    text.split_inclusive(' ').map(str::to_owned).collect()
}

pub mod readme {
    use super::{Loop, Outcome, Path, commands_in, open};

    include!("text/readme.rs");

    pub fn run_main() {
        main().unwrap();
    }

    pub struct Running(Node, String);

    impl Loop for Running {
        const COMPACTS: bool = false;

        fn start(id: u64, dir: &Path) -> Self {
            let (node, text) = start(id, open::<Self>(dir)).unwrap();
            Running(node, text)
        }

        fn raw(&mut self, _: u64) -> &mut Node {
            &mut self.0
        }

        fn step(&mut self, send: &mut dyn FnMut(u64, Message)) -> Outcome {
            self.0.tick();
            handle_readies(&mut self.0, &mut self.1, |message| send(0, message))
        }

        fn commands(&self, _: u64) -> Vec<String> {
            commands_in(&self.1)
        }
    }
}

pub mod first_page {
    use super::{Loop, Outcome, Path, commands_in, open};

    include!("text/first_page.rs");

    pub fn run_main() {
        main().unwrap();
    }

    pub struct Running(Node);

    impl Loop for Running {
        fn start(id: u64, dir: &Path) -> Self {
            Running(Node::start(id, open::<Self>(dir)).unwrap())
        }

        fn raw(&mut self, _: u64) -> &mut RawNode<RaftMachineStorage> {
            &mut self.0.raw
        }

        fn step(&mut self, send: &mut dyn FnMut(u64, Message)) -> Outcome {
            self.0.tick();
            self.0.handle_readies(|message| send(0, message))
        }

        fn commands(&self, _: u64) -> Vec<String> {
            commands_in(&self.0.text)
        }
    }

    pub mod shards {
        use super::*;

        include!("text/shards.rs");

        pub fn run_main() {
            main().unwrap();
        }

        /// The position of a node is the id of its group.
        pub struct Running(RaftStore, Vec<Node>);

        impl Loop for Running {
            const GROUPS: &[u64] = &[0, 1];

            fn start(id: u64, dir: &Path) -> Self {
                let store = RaftStore::open(dir, Self::options()).unwrap();
                let start = |&group| Node::start(id, store.group(group).unwrap()).unwrap();
                let nodes = Self::GROUPS.iter().map(start).collect();
                Running(store, nodes)
            }

            fn raw(&mut self, group: u64) -> &mut RawNode<RaftMachineStorage> {
                &mut self.1[group as usize].raw
            }

            fn step(&mut self, send: &mut dyn FnMut(u64, Message)) -> Outcome {
                self.1.iter_mut().for_each(Node::tick);
                handle_groups(&self.0, &mut self.1, send)
            }

            fn commands(&self, group: u64) -> Vec<String> {
                commands_in(&self.1[group as usize].text)
            }
        }
    }

    pub mod submit_ready {
        use std::sync::mpsc::{Receiver, channel};

        use raft_rocks_testkit::DEADLINE;

        use super::*;

        include!("text/submit_ready.rs");

        pub struct Running {
            node: Node,
            /// The results of the last step's writes.
            pending: Receiver<Written>,
        }

        impl Loop for Running {
            fn start(id: u64, dir: &Path) -> Self {
                let node = Node::start(id, open::<Self>(dir)).unwrap();
                let (_, pending) = channel();
                Running { node, pending }
            }

            fn raw(&mut self, _: u64) -> &mut RawNode<RaftMachineStorage> {
                &mut self.node.raw
            }

            /// The results arrive one step late, so the node always runs ahead of its writes.
            fn step(&mut self, send: &mut dyn FnMut(u64, Message)) -> Outcome {
                let (done, pending) = channel();
                let earlier = std::mem::replace(&mut self.pending, pending);
                self.node.submit_readies(&done)?;

                // The channel ends with the last callback of that step.
                while let Ok(written) = earlier.recv_timeout(DEADLINE) {
                    self.node.on_written(written, |message| send(0, message))?;
                }
                self.node.tick_if_safe();
                Ok(())
            }

            fn commands(&self, _: u64) -> Vec<String> {
                commands_in(&self.node.text)
            }
        }
    }
}

pub mod state {
    use super::{Loop, Outcome, Path, open, small_files};

    include!("text/state.rs");

    pub fn run_main() {
        main().unwrap();
    }

    pub struct Running(Node);

    impl Loop for Running {
        const INITIAL_STATE: &[u8] = b"[]";

        fn options() -> StoreOptions {
            small_files().with_column_families([COUNTERS])
        }

        fn start(id: u64, dir: &Path) -> Self {
            Running(Node::start(id, open::<Self>(dir)).unwrap())
        }

        fn raw(&mut self, _: u64) -> &mut RawNode<RaftMachineStorage> {
            &mut self.0.raw
        }

        fn step(&mut self, send: &mut dyn FnMut(u64, Message)) -> Outcome {
            self.0.tick();
            self.0.handle_readies(|message| send(0, message))
        }

        fn commands(&self, _: u64) -> Vec<String> {
            let database = self.0.raw.store().store().database();
            let mut commands = Vec::new();
            for row in database.scan(COUNTERS, ..).unwrap() {
                let (key, _) = row.unwrap();
                let count = self.0.counter(&key).unwrap() as usize;
                commands.extend(vec![String::from_utf8(key.into()).unwrap(); count]);
            }
            commands
        }
    }
}

pub struct Example(embed_storage::Node);

impl Loop for Example {
    fn start(id: u64, dir: &Path) -> Self {
        Example(embed_storage::Node::start(id, dir).unwrap())
    }

    fn raw(&mut self, _: u64) -> &mut RawNode<RaftMachineStorage> {
        &mut self.0.raw
    }

    fn step(&mut self, send: &mut dyn FnMut(u64, Message)) -> Outcome {
        self.0.tick();
        self.0.handle_readies(|message| send(0, message))
    }

    fn commands(&self, _: u64) -> Vec<String> {
        commands_in(str::from_utf8(&self.0.state.text).unwrap())
    }
}

/// Creates a store, and bootstraps its groups if `voters` names any.
pub fn create<L: Loop>(dir: &Path, voters: &[u64]) {
    let store = RaftStore::create(dir, L::options()).unwrap();
    if voters.is_empty() {
        return;
    }

    for &group in L::GROUPS {
        let storage = store.group(group).unwrap();
        let members = (voters.to_vec(), []);
        storage.bootstrap(members, L::INITIAL_STATE).unwrap();
    }
}
