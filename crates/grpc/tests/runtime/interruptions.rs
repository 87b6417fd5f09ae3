//! Stops during long work of the machine: a restore, a snapshot or a replay.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use raft_rocks_grpc::{Consistency, Machine, Node, Options};
use raft_rocks_node::{Context, DataLocation, MachineResult, StateMachine};
use raft_rocks_testkit::{DEADLINE, until};

use crate::cluster::{Cluster, customize, prepared_of};
use crate::machine::Counter;
use crate::operator::noise;
use crate::steady::{Gate, begin, steady_of};

/// The part of a snapshot after which a restore stalls. Each snapshot has at least two.
const PART_BYTES: usize = 100_000;

/// Counts the commands, outside of the store. Its snapshots are padded.
#[derive(Default)]
struct Tally<const IS_EXTERNAL: bool>(u64);

impl<const IS_EXTERNAL: bool> StateMachine for Tally<IS_EXTERNAL> {
    type Output = u64;

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<u64> {
        self.0 += 1;
        Ok(self.0)
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        out.write_all(&vec![0; 2 * PART_BYTES])?;
        Ok(out.write_all(&self.0.to_be_bytes())?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        let mut count = [0; 8];
        snapshot.read_exact(&mut vec![0; 2 * PART_BYTES])?;
        snapshot.read_exact(&mut count)?;
        self.0 = u64::from_be_bytes(count);
        Ok(())
    }

    fn location(&self) -> DataLocation {
        if IS_EXTERNAL {
            return DataLocation::External { applied_index: 0 };
        }
        DataLocation::Memory
    }

    fn has_data(&self, _: &Context) -> MachineResult<bool> {
        Ok(self.0 > 0)
    }

    fn history_id(&self) -> Option<u64> {
        None
    }
}

/// The work that lasts until its stream fails, and a function that announces its begin.
#[derive(Default)]
enum Stall {
    #[default]
    Nothing,
    Restore(Box<dyn Fn() + Send>),
    Snapshot(Box<dyn Fn() + Send>),
    /// Each `apply` only calls the function.
    Apply(Box<dyn Fn() + Send>),
}

/// Runs `M`, but ignores the errors of stalled work, as a careless machine would.
#[derive(Default)]
struct Stalling<M> {
    machine: M,
    stall: Mutex<Stall>,
}

impl<M: Default> Stalling<M> {
    fn new(stall: Stall) -> Self {
        Stalling {
            machine: M::default(),
            stall: Mutex::new(stall),
        }
    }
}

/// Repeats a call of a stream until it fails. Aborts the tests if it does not, because no timeout
/// ends a node's thread.
fn repeat_until_failure(mut call: impl FnMut() -> io::Result<usize>) {
    let started = Instant::now();
    while call().is_ok() {
        if started.elapsed() > DEADLINE {
            std::process::abort();
        }
        std::thread::yield_now();
    }
}

impl<M: StateMachine> StateMachine for Stalling<M> {
    type Output = M::Output;

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<M::Output> {
        if let Stall::Apply(announce) = self.stall.get_mut() {
            announce();
        }
        self.machine.apply(command, context)
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        let Stall::Snapshot(announce) = &*self.stall.lock() else {
            return self.machine.snapshot(out, context);
        };

        announce();
        repeat_until_failure(|| out.write(&[]));
        Ok(())
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        let Stall::Restore(announce) = self.stall.get_mut() else {
            return self.machine.restore(snapshot, context);
        };

        let mut first_part = snapshot.take(PART_BYTES as u64);
        self.machine.restore(&mut first_part, context).unwrap_err();

        announce();
        repeat_until_failure(|| snapshot.read(&mut []));
        Ok(())
    }

    fn location(&self) -> DataLocation {
        self.machine.location()
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        self.machine.has_data(context)
    }

    fn history_id(&self) -> Option<u64> {
        self.machine.history_id()
    }

    fn row_families(&self) -> Option<Vec<&str>> {
        self.machine.row_families()
    }
}

fn command() -> Vec<u8> {
    noise(1, 2 * PART_BYTES)
}

/// Begins a start of a node, and drops it once its machine has reached `gate`.
async fn abandon_start<M: Machine>(
    cluster: &mut Cluster<M>,
    number: u64,
    machine: M,
    mut gate: Gate,
) {
    let options = cluster.options(number);
    tokio::select! {
        result = cluster.try_start(number, machine, options) => panic!("ended with {result:?}"),
        () = gate.reached() => {}
    }
}

/// Stops a joiner during its restore, and then gives up a start during the repetition.
async fn interrupt_restores<M: Machine<Output = u64> + Default>() {
    let mut cluster = prepared_of::<Stalling<M>>(1).formed().await;
    cluster.node(1).propose(command()).await.unwrap();
    cluster.force_snapshot().await;

    // Without a second voter, a busy machine causes no election.
    customize(&mut cluster, Options::learner);

    let (mut gate, pass) = Gate::new();
    let machine = Stalling::new(Stall::Restore(Box::new(pass)));
    let joiner = cluster.try_start(2, machine, cluster.options(2)).await;
    gate.reached().await;
    drop(gate);
    joiner.unwrap().shutdown().await.unwrap();

    let (gate, pass) = Gate::new();
    let machine = Stalling::new(Stall::Restore(Box::new(pass)));
    abandon_start(&mut cluster, 2, machine, gate).await;
    let start = async || {
        let machine = Stalling::<M>::default();
        Node::start(cluster.dir(2), machine, cluster.options(2))
            .await
            .ok()
    };

    let joiner = until("a free directory", start).await;
    assert_eq!(joiner.propose(command()).await.unwrap(), 2);
}

/// Regression: the shutdown waited for the whole restore, and then blamed the disk.
#[tokio::test]
async fn stop_interrupts_a_restore_of_rows() {
    interrupt_restores::<Counter>().await;
}

#[tokio::test]
async fn stop_interrupts_a_restore_into_memory() {
    interrupt_restores::<Tally<false>>().await;
}

#[tokio::test]
async fn stop_interrupts_a_restore_of_external_data() {
    interrupt_restores::<Tally<true>>().await;
}

#[tokio::test]
async fn stop_interrupts_a_snapshot_and_does_not_store_it() {
    let mut cluster = steady_of::<Stalling<Tally<false>>>(1).formed().await;
    let node = cluster.node(1).clone();
    node.propose("x").await.unwrap();

    let (mut gate, pass) = Gate::new();
    let arming = node.query(Consistency::Local, |machine, _| {
        *machine.stall.lock() = Stall::Snapshot(Box::new(pass));
    });
    arming.await.unwrap();
    let _snapshot = begin(node.snapshot());
    gate.reached().await;
    drop(gate);

    node.stop().await.unwrap();

    assert_eq!(cluster.start(1).await.propose("x").await.unwrap(), 2);
}

#[tokio::test]
async fn abandoned_start_ends_its_replay() {
    let mut cluster = steady_of::<Stalling<Tally<false>>>(1).formed().await;
    for _ in 0..10 {
        cluster.node(1).propose("x").await.unwrap();
    }
    cluster.kill(1).await;

    let (gate, pass) = Gate::new();
    let applied = Arc::new(Mutex::new(0));
    let counted = Arc::clone(&applied);
    let machine = Stalling::new(Stall::Apply(Box::new(move || {
        *counted.lock() += 1;
        pass();
    })));
    abandon_start(&mut cluster, 1, machine, gate).await;

    let is_dropped = async || (Arc::strong_count(&applied) == 1).then_some(());
    until("the drop of the machine", is_dropped).await;
    assert_eq!(*applied.lock(), 1);
}
