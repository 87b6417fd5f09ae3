//! The work of a node whose disks are recorded.

use std::io::{Read, Write};
use std::rc::Rc;

use raft_rocks_node::{
    Context, DataLocation, DurableNode, FrozenState, MachineResult, StateMachine,
};
use raft_rocks_testkit::scratch;

use super::recording::{Disks, Marks, Phase};
use crate::example::{Database, FILE, Output, open_reader};
use crate::{nodes, own_schema};

/// No life has more commands.
pub const COMMANDS: usize = 130;

type Node = DurableNode<Marked>;

#[derive(Clone, Copy, Debug)]
pub enum FirstStart {
    Bootstrap,
    /// The node joins, gets two snapshots, and then forces a cluster of its own.
    Join,
}

/// The effect of the machine's `sync`.
#[derive(Clone, Copy, PartialEq)]
pub enum Syncs {
    Real,
    /// The call reports a success, and does nothing.
    Omitted,
}

pub struct Life<'a> {
    disks: &'a Disks,
    marks: Rc<Marks>,
    syncs: Syncs,
    /// Writeback reorders more writes, but it can hide a missing sync.
    has_writeback: bool,
    random: fastrand::Rng,
    commands: Vec<Vec<u8>>,
    proposed: usize,
}

impl Life<'_> {
    pub fn run(
        disks: &Disks,
        marks: Rc<Marks>,
        first_start: FirstStart,
        syncs: Syncs,
        random: &mut fastrand::Rng,
    ) {
        let mut life = Life {
            disks,
            marks,
            syncs,
            has_writeback: syncs == Syncs::Real && random.bool(),
            random: random.fork(),
            commands: own_schema::commands(COMMANDS),
            proposed: 0,
        };

        let mut node = match first_start {
            FirstStart::Bootstrap => life.bootstrap(),
            FirstStart::Join => life.join_and_force(),
        };
        life.apply_batches(&mut node, 6);

        life.enter(Phase::Snapshot);
        node.request_snapshot();
        nodes::work(&mut node);
        life.apply_batches(&mut node, 4);

        let mut node = life.restart(node);
        life.apply_batches(&mut node, 4);
        life.back_up(&mut node);
        life.apply_batches(&mut node, 4);
        life.marks.enter(None);
    }

    fn enter(&mut self, phase: Phase) {
        self.marks.enter(Some(phase));
        if self.has_writeback {
            self.disks.write_back_some(&mut self.random);
            self.marks.mark();
        }
    }

    fn marked(&self, database: Database) -> Marked {
        self.marks.mark();
        Marked {
            database,
            marks: Rc::clone(&self.marks),
            syncs: self.syncs,
        }
    }

    fn open_database(&self) -> Marked {
        self.marks.mark();
        self.marked(Database::open(&self.disks.database()).unwrap())
    }

    fn bootstrap(&mut self) -> Node {
        self.enter(Phase::Start);
        let machine = self.marked(own_schema::create(&self.disks.database()));
        nodes::bootstrap(&self.disks.store(), machine)
    }

    fn join_and_force(&mut self) -> Node {
        let dir = scratch().unwrap();
        let mut leader = nodes::bootstrap(dir.path(), own_schema::create(dir.path()));
        nodes::apply(&mut leader, &self.take_commands(10));

        self.enter(Phase::Start);
        let mut node = nodes::join(&mut leader, &self.disks.store(), self.open_database());
        self.follow(&mut leader, &mut node, Phase::Restore);
        for _ in 0..4 {
            nodes::apply(&mut leader, &self.take_commands(2));
            self.follow(&mut leader, &mut node, Phase::Commands);
        }

        // The leader gives the silent learner up, so the second snapshot replaces data.
        for _ in 0..1_000 {
            leader.tick();
            nodes::work(&mut leader);
        }
        nodes::apply(&mut leader, &self.take_commands(30));
        let missing_index = node.status().last_index + 1;
        assert!(leader.status().first_index > missing_index);
        self.follow(&mut leader, &mut node, Phase::Restore);

        self.stop(node, |life| {
            let machine = life.open_database();
            let storage = nodes::open_store(&life.disks.store()).unwrap();
            Node::force_new_cluster(storage, nodes::config("forced", 1), machine, 1 << 40)
        })
    }

    fn restart(&mut self, node: Node) -> Node {
        let stored = raft_rocks_node::stored_node(node.storage())
            .unwrap()
            .unwrap();
        self.stop(node, |life| {
            let machine = life.open_database();
            let storage = nodes::open_store(&life.disks.store()).unwrap();
            Node::restart(storage, nodes::config(&stored.cluster, stored.id), machine)
        })
    }

    /// Stops a node, and starts the next. As after a kill, the database's WAL stays unsynced,
    /// because a reader keeps SQLite from its last checkpoint.
    fn stop(
        &mut self,
        node: Node,
        start: impl FnOnce(&Self) -> raft_rocks_node::Result<Node>,
    ) -> Node {
        self.enter(Phase::Start);
        let reader = open_reader(&self.disks.database().join(FILE)).unwrap();
        reader.execute_batch("SELECT count(*) FROM raft").unwrap();
        drop(node);
        drop(reader);

        let mut node = start(self).unwrap();
        nodes::work(&mut node);
        node
    }

    fn take_commands(&mut self, count: usize) -> Vec<Vec<u8>> {
        self.proposed += count;
        self.commands[self.proposed - count..self.proposed].to_vec()
    }

    fn follow(&mut self, leader: &mut DurableNode<Database>, node: &mut Node, phase: Phase) {
        self.enter(phase);
        nodes::catch_up(leader, node);
        self.marks
            .update(|progress| progress.applied = self.proposed);
    }

    fn apply_batches(&mut self, node: &mut Node, batches: usize) {
        for _ in 0..batches {
            self.enter(Phase::Commands);
            let count = self.random.usize(1..=4);
            nodes::apply(node, &self.take_commands(count));
            self.marks
                .update(|progress| progress.applied = self.proposed);
        }
    }

    /// Makes a backup that has a snapshot, and entries after it.
    fn back_up(&mut self, node: &mut Node) {
        self.enter(Phase::Snapshot);
        let backup = node.begin_backup();
        nodes::work(node);
        self.apply_batches(node, 2);

        self.enter(Phase::Backup);
        backup.write(self.disks.backup()).unwrap();
        self.marks
            .update(|progress| progress.backed_up = self.proposed);
    }
}

/// The example's machine, with marks around each call that can sync its disk.
struct Marked {
    database: Database,
    marks: Rc<Marks>,
    syncs: Syncs,
}

impl Marked {
    fn call<T>(&mut self, call: impl FnOnce(&mut Database) -> T) -> T {
        self.marks.mark();
        let result = call(&mut self.database);
        self.marks.mark();
        result
    }
}

impl StateMachine for Marked {
    type Output = Output;

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Output> {
        self.database.apply(command, context)
    }

    fn end_batch(&mut self, context: &Context) -> MachineResult<()> {
        self.call(|database| database.end_batch(context))
    }

    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        match self.syncs {
            Syncs::Real => self.call(|database| database.sync(index)),
            Syncs::Omitted => Ok(true),
        }
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        let former = self.marks.enter(Some(Phase::Restore));
        self.database.restore(snapshot, context)?;
        self.marks.enter(former);
        Ok(())
    }

    fn freeze(&mut self, context: &Context) -> MachineResult<Option<FrozenState>> {
        self.database.freeze(context)
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        self.database.snapshot(out, context)
    }

    fn location(&self) -> DataLocation {
        self.database.location()
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        self.database.has_data(context)
    }

    fn history_id(&self) -> Option<u64> {
        self.database.history_id()
    }
}
