//! Five [`DurableNode`]s on threads and channels, like `five_mem_node` of raft-rs but durable.
//!
//! `cargo run -p raft-rocks-node --example five_nodes` grows a cluster from one node to five, and
//! proposes 100 commands. It then closes and reopens all stores, and finds every command on every
//! node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use raft_rocks_node::store::raft::eraftpb::ConfChangeType::{self, AddLearnerNode, AddNode};
use raft_rocks_node::store::{RaftMachineStorage, StoreOptions};
use raft_rocks_node::{
    Context, DurableNode, Envelope, ErrorKind, MachineResult, NodeConfig, Outcome, RequestId,
    StateMachine,
};

type Result<T> = MachineResult<T>;
type Node = DurableNode<Numbers>;

const CLUSTER: &str = "five";
const IDS: [u64; 5] = [1, 2, 3, 4, 5];
const PROPOSALS: u64 = 100;
const TICK: Duration = Duration::from_millis(100);

fn main() -> Result<()> {
    let root = tempfile::tempdir()?;
    grow_and_propose(root.path())?;
    reopen_and_check(root.path())
}

/// Starts a cluster of node 1, adds the other nodes, and proposes the numbers.
fn grow_and_propose(root: &Path) -> Result<()> {
    let mut nodes = Vec::new();
    for id in IDS {
        let dir = root.join(id.to_string());
        let storage = RaftMachineStorage::create(dir, StoreOptions::default())?;
        let config = NodeConfig::new(CLUSTER, id);
        nodes.push(match id {
            1 => Node::bootstrap(storage, config, Numbers::default(), &[1])?,
            _ => Node::join(storage, config, Numbers::default())?,
        });
    }

    run_cluster(&mut nodes, |network| {
        for id in IDS.into_iter().skip(1) {
            network.request(&IDS, Request::Change(AddLearnerNode, id))?;
            network.request(&IDS, Request::Change(AddNode, id))?;
            println!("node {id} is a voter");
        }

        for number in 0..PROPOSALS {
            network.request(&IDS, Request::Insert(number))?;
        }
        println!("{PROPOSALS} proposals are committed");
        Ok(())
    })
}

/// Restarts the nodes from their directories, and checks that each has all voters and numbers.
fn reopen_and_check(root: &Path) -> Result<()> {
    let mut nodes = Vec::new();
    for id in IDS {
        let dir = root.join(id.to_string());
        let storage = RaftMachineStorage::open(dir, StoreOptions::default())?;
        let config = NodeConfig::new(CLUSTER, id);
        nodes.push(Node::restart(storage, config, Numbers::default())?);
    }

    // A node may lag behind. After a linearizable read, it has applied all acknowledged commands.
    run_cluster(&mut nodes, |network| {
        for id in IDS {
            network.request(&[id], Request::Read)?;
        }
        Ok(())
    })?;

    for node in &nodes {
        assert_eq!(node.members().voters, IDS);
        assert_eq!(node.machine().0, BTreeSet::from_iter(0..PROPOSALS));
    }
    println!("after a restart, each node has all {PROPOSALS} numbers");
    Ok(())
}

/// The replicated state: a set, into which each command inserts one number.
#[derive(Default)]
struct Numbers(BTreeSet<u64>);

impl StateMachine for Numbers {
    type Output = ();

    fn check_command(&self, command: &mut Vec<u8>) -> Result<()> {
        decode(command).map(drop)
    }

    fn apply(&mut self, command: &[u8], _: &mut Context) -> Result<()> {
        self.0.insert(decode(command)?);
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> Result<()> {
        Ok(serde_json::to_writer(out, &self.0)?)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> Result<()> {
        self.0 = serde_json::from_reader(snapshot)?;
        Ok(())
    }
}

fn decode(command: &[u8]) -> Result<u64> {
    Ok(u64::from_be_bytes(command.try_into()?))
}

/// A request of the client. Each one is idempotent, so it can be repeated even after an unknown
/// outcome. A command such as an increment would need a client id and a sequence number for that.
#[derive(Clone, Copy)]
enum Request {
    Insert(u64),
    Change(ConfChangeType, u64),
    Read,
}

enum Input {
    Message(Box<Envelope>),
    /// A request, and the channel for its outcome or refusal.
    Request(Request, Sender<raft_rocks_node::Result<Outcome<()>>>),
    Stop,
}

/// The inbox of each node, by its id.
struct Network(BTreeMap<u64, Sender<Input>>);

impl Network {
    /// Passes an input to a node, or drops it if the node has stopped.
    fn send(&self, id: u64, input: Input) {
        if let Some(inbox) = self.0.get(&id) {
            drop(inbox.send(input));
        }
    }

    /// Tries a request on these nodes in turn until it succeeds. The leader can change at any time.
    fn request(&self, ids: &[u64], request: Request) -> Result<()> {
        loop {
            for &id in ids {
                let (reply, response) = channel();
                self.send(id, Input::Request(request, reply));

                match response.recv()? {
                    Ok(Outcome::Dropped | Outcome::Refused(_) | Outcome::Unknown) => {}
                    Ok(_) => return Ok(()),
                    Err(e) if matches!(e.kind(), ErrorKind::NotLeader | ErrorKind::Busy) => {}
                    Err(e) => return Err(e.into()),
                }
            }

            #[expect(clippy::disallowed_methods, reason = "a client pauses between retries")]
            thread::sleep(TICK);
        }
    }
}

/// Runs each node on a separate thread until `client` returns.
fn run_cluster(nodes: &mut [Node], client: impl FnOnce(&Network) -> Result<()>) -> Result<()> {
    let mut network = Network(BTreeMap::new());
    let mut inboxes = Vec::new();
    for node in nodes.iter() {
        let (sender, inbox) = channel();
        network.0.insert(node.status().id, sender);
        inboxes.push(inbox);
    }

    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (node, inbox) in nodes.iter_mut().zip(inboxes) {
            threads.push(scope.spawn(|| run_node(node, inbox, &network)));
        }

        let result = client(&network);

        for id in IDS {
            network.send(id, Input::Stop);
        }
        for thread in threads {
            thread.join().or(Err("a node has panicked"))??;
        }
        result
    })
}

/// Passes inputs and ticks to a node, and delivers its messages and outcomes.
fn run_node(node: &mut Node, inbox: Receiver<Input>, network: &Network) -> Result<()> {
    let mut replies = HashMap::new();
    let mut last_tick = Instant::now();
    loop {
        match inbox.recv_timeout(TICK.saturating_sub(last_tick.elapsed())) {
            Ok(Input::Message(envelope)) => node.step(*envelope)?,
            Ok(Input::Request(request, reply)) => match start_request(node, request) {
                Ok(id) => drop(replies.insert(id, reply)),
                Err(refusal) => reply.send(Err(refusal))?,
            },
            Ok(Input::Stop) => return Ok(()),
            Err(_timeout) => {}
        }

        if last_tick.elapsed() >= TICK {
            last_tick = Instant::now();
            node.tick();
        }

        let outcomes = node.handle_readies(|envelope| {
            network.send(envelope.to(), Input::Message(Box::new(envelope)));
        })?;
        for (id, outcome) in outcomes {
            if let Some(reply) = replies.remove(&id) {
                reply.send(Ok(outcome))?;
            }
        }
    }
}

fn start_request(node: &mut Node, request: Request) -> raft_rocks_node::Result<RequestId> {
    match request {
        Request::Insert(number) => node.propose(number.to_be_bytes()),
        Request::Change(action, id) => node.change_members(&[(action, id)]),
        Request::Read => Ok(node.read()),
    }
}

#[test]
fn five_nodes_join_and_keep_their_proposals_across_a_restart() -> Result<()> {
    main()
}
