//! Kills of the leader or the joiner at each step of a join and of a replacement.
//!
//! Each case has its own cluster and tokio runtime, whose threads pass their log lines to a
//! [`Trap`]. At the line of its step, the trap unwinds the thread if that belongs to the victim.
//! Otherwise it stops the victim before the thread continues. The victim later restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Waker;

use parking_lot::Mutex;
use raft_rocks_grpc::{Consistency, ErrorKind, Node, Options, Phase, Status};
use raft_rocks_node::{Context, MachineResult, Role, StateMachine};
use raft_rocks_testkit::until;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};

use crate::cluster::{Cluster, TICK, customize, new_address, prepared_of, wait_for};
use crate::logging;
use crate::operator::{
    end_of, is_caught_up, quick_elections, raft_id, raft_ids, stored_table, write,
};
use crate::steady::{assert_fails, steady};

/// The joiner's Raft id, and its key among the nodes of the cluster.
const JOINER: u64 = 4;
/// With more, the ticks alone can overload a busy machine.
const CONCURRENT_CLUSTERS: usize = 3;
/// The number of the member that a replacement takes over.
const LOST: u64 = 3;

const PADDING_BYTES: usize = 256 << 10;
const CHUNK_BYTES: u64 = 32 << 10;
const RESTORING: &str = "the machine is within its restore";
const KILLED: &str = "killed by the test";

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Step {
    /// The leader has proposed the learner, but has not written that entry.
    AdditionProposed,
    /// The leader has applied that entry, and the joiner does not know its id.
    AdditionCommitted,
    IdStored,
    SnapshotBegun,
    SnapshotHalfSent,
    SnapshotHalfRestored,
    /// The joiner has the state, but has not told the leader.
    SnapshotRestored,
    /// The joiner waits for the silence of its predecessor. A join has no such pause.
    CaughtUp,
    /// The leader has found the joiner caught up, and has proposed the promotion or the swap.
    VoteProposed,
    Joint,
    /// The configuration is final, but the table still has the replica of a replaced member.
    VoteCommitted,
    PruningProposed,
}

const JOIN_STEPS: [Step; 9] = [
    Step::AdditionProposed,
    Step::AdditionCommitted,
    Step::IdStored,
    Step::SnapshotBegun,
    Step::SnapshotHalfSent,
    Step::SnapshotHalfRestored,
    Step::SnapshotRestored,
    Step::VoteProposed,
    Step::VoteCommitted,
];
const FURTHER_REPLACEMENT_STEPS: [Step; 3] = [Step::CaughtUp, Step::Joint, Step::PruningProposed];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Leader,
    Joiner,
}

#[derive(Clone, Copy, PartialEq)]
enum Operation {
    Join,
    Replacement,
}

#[test]
fn join_survives_a_kill_of_the_leader_at_each_step() {
    kill_at_each_step(Operation::Join, Victim::Leader);
}

#[test]
fn join_survives_a_kill_of_the_joiner_at_each_step() {
    kill_at_each_step(Operation::Join, Victim::Joiner);
}

#[test]
fn replacement_survives_a_kill_of_the_leader_at_each_step() {
    kill_at_each_step(Operation::Replacement, Victim::Leader);
}

#[test]
fn replacement_survives_a_kill_of_the_joiner_at_each_step() {
    kill_at_each_step(Operation::Replacement, Victim::Joiner);
}

/// No line marks the step at which the addition is in the leader's log but uncommitted, so the
/// test withholds the second vote.
#[tokio::test]
async fn join_survives_kills_while_its_entry_lacks_a_majority() {
    let mut cluster = steady(2).formed().await;
    cluster.kill(2).await;
    cluster.start(3).await;
    wait_for(cluster.node(1), |status| {
        let raft = status.raft.as_ref().unwrap();
        raft.last_index > raft.commit_index
    })
    .await;
    assert_eq!(cluster.node(3).status().phase, Phase::Empty);

    cluster.kill(3).await;
    cluster.kill(1).await;
    customize(&mut cluster, |options| options);
    for number in 1..=3 {
        cluster.start(number).await;
    }

    cluster.wait_for_voters(&[1, 2, 3]).await;
    assert_eq!(raft_id(cluster.node(3)), 3);
}

fn kill_at_each_step(operation: Operation, victim: Victim) {
    // Each call runs a dozen nodes, so the tests of one process take turns.
    static TURN: Mutex<()> = Mutex::new(());
    let _turn = TURN.lock();

    let mut steps = JOIN_STEPS.to_vec();
    if operation == Operation::Replacement {
        steps.extend(FURTHER_REPLACEMENT_STEPS);
    }

    for steps in steps.chunks(CONCURRENT_CLUSTERS) {
        run_concurrently(operation, victim, steps);
    }
}

fn run_concurrently(operation: Operation, victim: Victim, steps: &[Step]) {
    std::thread::scope(|scope| {
        for &step in steps {
            let thread = std::thread::Builder::new().name(format!("{victim:?}-{step:?}"));
            let case = move || {
                let trap = Trap::new(step, victim);
                trap.runtime().block_on(run_case(operation, &trap));
            };
            thread.spawn_scoped(scope, case).unwrap();
        }
    });
}

async fn run_case(operation: Operation, trap: &Arc<Trap>) {
    let mut cluster = prepared_of::<Register>(3);
    customize(&mut cluster, case_options);
    let mut cluster = cluster.formed().await;
    write(cluster.node(1), "before").await;

    // The test's thread runs the joiner's calls, so none precedes the arming of the trap.
    let joiner_options = prepare_joiner(&mut cluster, operation, trap).await;
    cluster.start_with(JOINER, joiner_options.clone()).await;
    trap.nodes.lock().clone_from(cluster.nodes());
    let victim = wait_for_kill(&mut cluster, trap).await;

    if trap.step == Step::CaughtUp && victim != LOST {
        cluster.kill(LOST).await;
    }
    if victim == JOINER {
        cluster.start_with(JOINER, joiner_options).await;
    } else if operation == Operation::Join {
        // A join has a majority without the victim, so another leader has to finish it.
        cluster.wait_for_voters(&[1, 2, 3, 4]).await;
        cluster.start(victim).await;
    } else if victim != LOST {
        cluster.start(victim).await;
    }

    match operation {
        Operation::Join => check_end(&cluster, &[1, 2, 3, 4]).await,
        Operation::Replacement => check_end(&cluster, &[1, 2, 3]).await,
    }
}

/// Keeps the usual election timeout with half as many ticks, because many nodes run at once.
fn case_options(options: Options) -> Options {
    quick_elections(options)
        .tick(2 * TICK)
        .node_config(|config| config.raft.max_size_per_msg = CHUNK_BYTES)
}

/// Returns the joiner's options, after the loss of the member that it replaces.
async fn prepare_joiner(
    cluster: &mut Cluster<Register>,
    operation: Operation,
    trap: &Arc<Trap>,
) -> Options {
    // The step `CaughtUp` lasts for as long as the predecessor runs.
    if operation == Operation::Replacement && trap.step != Step::CaughtUp {
        cluster.wipe(LOST).await;
        cluster.set_address(JOINER, cluster.address(LOST));
    }

    let mut options = cluster.options(JOINER);
    if operation == Operation::Replacement {
        options = options.number(LOST);
    }
    if trap.step == Step::SnapshotHalfSent {
        let listener = TcpListener::bind(cluster.address(JOINER)).await.unwrap();
        let target = new_address();
        options = options.listen_on(&target);
        tokio::spawn(run_proxy(listener, target, Arc::clone(trap)));
    }
    options
}

/// Returns the victim's key once it has stopped, and checks the state at the kill.
async fn wait_for_kill(cluster: &mut Cluster<Register>, trap: &Trap) -> u64 {
    let kill = until("the kill", async || {
        let mut statuses = cluster.nodes().values().map(Node::status);
        if trap.step == Step::CaughtUp && statuses.any(|status| is_caught_up(&status, JOINER)) {
            trap.spring(None);
        }
        trap.kill.get()
    })
    .await;

    let end = end_of(cluster, kill.victim).await;
    if kill.is_unwound {
        assert_fails(end, ErrorKind::Failed, KILLED);
    } else {
        end.unwrap();
    }

    // A status dates from the end of its node's previous step.
    let joiner = &kill.joiner;
    if trap.step <= Step::IdStored {
        assert_eq!(joiner.phase, Phase::Empty);
    } else if trap.step <= Step::SnapshotRestored {
        assert_ne!(joiner.phase, Phase::Running);
    } else if trap.step <= Step::VoteProposed {
        assert!(!joiner.members.last().unwrap().is_voter, "{joiner:#?}");
    }
    kill.victim
}

/// Checks that exactly the running nodes vote and have replicas, and that the joiner has the data.
async fn check_end(cluster: &Cluster<Register>, voters: &[u64]) {
    let joiner = cluster.node(JOINER);
    let value = joiner.query(Consistency::Linearizable, |machine, _| machine.0.clone());
    assert_eq!(value.await.unwrap(), b"before");
    assert_eq!(raft_id(joiner), JOINER);

    let ids = Vec::from_iter(BTreeSet::from_iter(cluster.nodes().values().map(raft_id)));
    for node in cluster.nodes().values() {
        wait_for(node, |status| {
            status.voters() == voters && raft_ids(status) == ids
        })
        .await;

        let table = until("a pruned table", async || {
            Some(stored_table(node)).filter(|table| table.replicas.len() == ids.len())
        })
        .await;
        assert_eq!(table.next_id, JOINER + 1);
        assert!(table.retired_numbers.is_empty());
    }
    write(joiner, "after").await;
}

/// Kills the victim once, at its step.
struct Trap {
    step: Step,
    victim: Victim,
    /// Empty before the joiner's start and after the kill.
    nodes: Mutex<BTreeMap<u64, Node<Register>>>,
    kill: OnceLock<Kill>,
}

struct Kill {
    victim: u64,
    is_unwound: bool,
    joiner: Status,
}

impl Trap {
    fn new(step: Step, victim: Victim) -> Arc<Trap> {
        Arc::new(Trap {
            step,
            victim,
            nodes: Mutex::default(),
            kill: OnceLock::new(),
        })
    }

    fn runtime(self: &Arc<Self>) -> tokio::runtime::Runtime {
        let trap = Arc::clone(self);
        let listen = move || {
            let trap = Arc::clone(&trap);
            logging::listen(move |line| trap.on_line(line));
        };

        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder
            .enable_all()
            .on_thread_start(listen)
            .build()
            .unwrap()
    }

    fn on_line(&self, line: &str) {
        let Some((step, id)) = step_of(line) else {
            return;
        };
        if step != self.step {
            return;
        }

        // Followers log their changes of the members too, but the step is that of the leader.
        let author = match step {
            Step::IdStored | Step::SnapshotHalfRestored | Step::SnapshotRestored => Some(JOINER),
            _ => self.leader_with_id(id),
        };
        if author.is_some() {
            self.spring(author);
        }
    }

    fn leader_with_id(&self, id: u64) -> Option<u64> {
        let is_leader = |raft: raft_rocks_node::Status| raft.id == id && raft.role == Role::Leader;
        let nodes = self.nodes.lock();
        let (key, _) = nodes
            .iter()
            .find(|(_, node)| node.status().raft.is_some_and(is_leader))?;
        Some(*key)
    }

    /// Kills the victim. `caller` is the key of the node on whose thread this call runs.
    fn spring(&self, caller: Option<u64>) {
        let nodes = std::mem::take(&mut *self.nodes.lock());
        let leader = nodes
            .keys()
            .max_by_key(|key| nodes[key].status().leading_term);
        let victim = match (leader, self.victim) {
            (None, _) => return,
            (Some(leader), Victim::Leader) => *leader,
            (Some(_), Victim::Joiner) => JOINER,
        };

        let kill = self.kill.get_or_init(|| Kill {
            victim,
            is_unwound: caller == Some(victim),
            joiner: nodes[&JOINER].status(),
        });
        if kill.is_unwound {
            std::panic::resume_unwind(Box::new(KILLED));
        }

        // The first poll stops the node. The rest of the call only waits for its store.
        let mut context = std::task::Context::from_waker(Waker::noop());
        let _ = pin!(nodes[&victim].stop()).poll(&mut context);
    }
}

/// Returns the step that a log line marks, and the Raft id of its author.
fn step_of(line: &str) -> Option<(Step, u64)> {
    let first_after = |word| numbers_after(line, word).first().copied();
    let has_joiner_after = |word| numbers_after(line, word).contains(&JOINER);

    if line.contains(" proposes [") {
        let leader = first_after("id")?;
        let step = match first_after("AddNode") {
            None => Step::AdditionProposed,
            Some(id) if id == leader => Step::PruningProposed,
            Some(_) => Step::VoteProposed,
        };
        Some((step, leader))
    } else if line.contains(" has the members ") {
        let step = if has_joiner_after("learners") {
            Step::AdditionCommitted
        } else if first_after("voters_outgoing").is_some() {
            Step::Joint
        } else {
            Step::VoteCommitted
        };
        Some((step, first_after("node")?))
    } else if line.contains(" sends the snapshot ") && has_joiner_after("node") {
        Some((Step::SnapshotBegun, first_after("node")?))
    } else if line.contains(" (join) ") {
        Some((Step::IdStored, JOINER))
    } else if line == RESTORING {
        Some((Step::SnapshotHalfRestored, JOINER))
    } else if line.contains(" restored the machine ") {
        Some((Step::SnapshotRestored, JOINER))
    } else {
        None
    }
}

/// Returns the numbers that directly follow a word. It skips punctuation, in which the two codecs
/// of raft-rs differ.
fn numbers_after(line: &str, word: &str) -> Vec<u64> {
    let mut numbers = Vec::new();
    let mut last_word = "";
    for token in line.split([' ', ',', ':', '(', ')', '[', ']']) {
        match token.parse() {
            Ok(number) if last_word == word => numbers.push(number),
            Err(_) if !token.is_empty() => last_word = token,
            _ => {}
        }
    }
    numbers
}

async fn run_proxy(listener: TcpListener, target: String, trap: Arc<Trap>) {
    while let Ok((client, _)) = listener.accept().await {
        tokio::spawn(relay(client, target.clone(), Arc::clone(&trap)));
    }
}

/// Relays a connection. If it carries half a snapshot before the kill, it ends with that kill.
async fn relay(mut client: TcpStream, target: String, trap: Arc<Trap>) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    let (from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();

    let limit = match trap.kill.get() {
        None => PADDING_BYTES as u64 / 2,
        Some(_) => u64::MAX,
    };
    let mut from_client = from_client.take(limit);
    tokio::select! {
        _ = tokio::io::copy(&mut from_client, &mut to_server) => {}
        _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
    }

    if from_client.limit() == 0 {
        trap.spring(None);
    }
    Ok(())
}

/// Keeps the last command in memory. Its snapshots are padded to several chunks.
#[derive(Default)]
struct Register(Vec<u8>);

impl StateMachine for Register {
    type Output = ();

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<()> {
        self.0 = command.to_vec();
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        out.write_all(&vec![0; PADDING_BYTES])?;
        Ok(out.write_all(&self.0)?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        self.0.clear();
        snapshot.read_exact(&mut vec![0; PADDING_BYTES])?;
        log::debug!("{RESTORING}");

        snapshot.read_to_end(&mut self.0)?;
        Ok(())
    }
}
