//! One process of a replicated map on [`DurableNode`], with a transport over TCP.
//!
//! The guide explains it in "Your own transport", and `make demo` runs it under load and kills.

use std::collections::{BTreeMap, HashMap};
use std::env;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};
use std::task::{Wake, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, UNIX_EPOCH};

use raft_rocks_node::store::raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks_node::store::{RaftMachineStorage, RaftStore, StoreOptions};
use raft_rocks_node::{
    Context, DurableNode, Envelope, FrozenState, MachineResult, NodeConfig, Outcome, RequestId,
    StateMachine, has_node,
};

type Result<T> = MachineResult<T>;

/// Maps each key to a list of values. The command `KEY VALUE` appends to a list.
#[derive(Clone, Default)]
struct Map(BTreeMap<String, Vec<Arc<str>>>);

impl Map {
    fn write(&self, out: &mut dyn Write) -> MachineResult<()> {
        for (key, list) in &self.0 {
            for value in list {
                serde_json::to_writer(&mut *out, &(key, value.as_ref()))?;
            }
        }
        Ok(())
    }
}

fn parse(command: &[u8]) -> MachineResult<(&str, &str)> {
    let pair = str::from_utf8(command)?.split_once(' ');
    Ok(pair.ok_or("use append KEY VALUE")?)
}

impl StateMachine for Map {
    /// The new length of the list.
    type Output = usize;

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        parse(command).map(drop)
    }

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<usize> {
        let (key, value) = parse(command)?;
        let list = self.0.entry(key.to_owned()).or_default();
        list.push(value.into());
        Ok(list.len())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        self.write(out)
    }

    fn freeze(&mut self, _: &Context) -> MachineResult<Option<FrozenState>> {
        // The clone shares the values.
        let frozen = self.clone();
        Ok(Some(Box::new(move |out| frozen.write(out))))
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        self.0.clear();

        // serde_json reads single bytes, fastest from a `BufReader`.
        for pair in serde_json::Deserializer::from_reader(BufReader::new(snapshot)).into_iter() {
            let (key, value): (String, String) = pair?;
            self.0.entry(key).or_default().push(value.into());
        }
        Ok(())
    }
}

fn main() -> Result<()> {
    env_logger::init();
    let usage = "arguments: ID, or ID force-new-cluster [BACKUP]";
    let id = env::args().nth(1).ok_or(usage)?.parse()?;
    let config = NodeConfig::new(env::var("CLUSTER").unwrap_or("map".into()), id);
    let len_max = config.envelope_bytes_max;

    let dir = format!("data/node-{id}");
    let mut node = match env::args().nth(2).as_deref() {
        None => start(&dir, config)?,
        Some("force-new-cluster") => {
            if let Some(backup) = env::args().nth(3) {
                RaftStore::restore(backup, &dir)?;
            }
            let storage = RaftMachineStorage::open(&dir, StoreOptions::default())?;

            // By the clock, the new cluster repeats no index of an earlier one.
            let min_index = UNIX_EPOCH.elapsed()?.as_micros().try_into()?;
            DurableNode::force_new_cluster(storage, config, Map::default(), min_index)?
        }
        Some(_) => return Err(usage.into()),
    };

    let (inputs, waker) = listen(id, len_max)?;
    node.set_waker(waker);
    run(node, &inputs)
}

/// Restarts the node of a store, or else waits for the operator to choose its first start.
fn start(dir: &str, config: NodeConfig) -> Result<DurableNode<Map>> {
    let storage = RaftMachineStorage::open_or_create(dir, StoreOptions::default())?;
    let map = Map::default();
    if has_node(&storage)? {
        return Ok(DurableNode::restart(storage, config, map)?);
    }

    println!("start: the store is empty; type bootstrap or join");
    for line in io::stdin().lines() {
        match line?.as_str() {
            "bootstrap" => return Ok(DurableNode::bootstrap(storage, config, map, &[1, 2, 3])?),
            "join" => return Ok(DurableNode::join(storage, config, map)?),
            line => println!("{line}: refused before bootstrap or join"),
        }
    }
    Err("the store is empty, and no operator has chosen a start".into())
}

const TICK: Duration = Duration::from_millis(50);
const QUEUE_LEN: usize = 1024;

pub(crate) enum Input {
    Message(Box<Envelope>),
    Line(String),
    /// A sync has ended, so `handle_readies` has work.
    Synced,
    /// The process of this node has ended.
    Dead(u64),
}

struct SyncWaker(SyncSender<Input>);

impl Wake for SyncWaker {
    fn wake(self: Arc<Self>) {
        // A waker must not block. If the queue is full, the loop is about to run anyway.
        drop(self.0.try_send(Input::Synced));
    }
}

struct Server {
    node: DurableNode<Map>,
    /// The queue of outgoing messages for each peer.
    links: HashMap<u64, SyncSender<Envelope>>,
    /// The input line of each request that has no outcome yet.
    waiting: HashMap<RequestId, String>,
    backups: Vec<JoinHandle<()>>,
    is_stopping: bool,
}

fn run(node: DurableNode<Map>, inputs: &Receiver<Input>) -> Result<()> {
    let mut server = Server {
        node,
        links: HashMap::new(),
        waiting: HashMap::new(),
        backups: Vec::new(),
        is_stopping: false,
    };

    let mut next_tick = Instant::now();
    while !server.is_stopping || !server.waiting.is_empty() {
        // Wait for an input until the next tick is due, and then take the other queued inputs too.
        let first = inputs.recv_timeout(next_tick.saturating_duration_since(Instant::now()));
        let mut lines = Vec::new();
        for input in first.into_iter().chain(inputs.try_iter().take(QUEUE_LEN)) {
            match input {
                Input::Line(line) => lines.push(line),
                Input::Synced => {}
                Input::Dead(id) => server.node.report_dead(id),
                Input::Message(envelope) => {
                    // Printing is enough: after a fatal error, `handle_readies` below fails too.
                    if let Err(error) = server.node.step(*envelope) {
                        eprintln!("{error}");
                    }
                }
            }
        }

        if Instant::now() >= next_tick {
            next_tick = Instant::now() + TICK;
            server.node.tick();
        }
        server.handle_readies()?;

        // Start the new requests only now, so that the responses above need not wait for their
        // write. All new requests share one sync.
        for line in lines {
            if let Err(error) = server.request(&line) {
                println!("{line}: refused {error}");
            }
        }
        server.handle_readies()?;
    }

    for backup in server.backups {
        backup.join().map_err(|_| "a backup has panicked")?;
    }
    Ok(())
}

impl Server {
    fn handle_readies(&mut self) -> Result<()> {
        let outcomes = self.node.handle_readies(|envelope| {
            let queue = self.links.entry(envelope.to()).or_insert_with_key(link);
            // Drop the message if the queue is full. Raft tolerates that, and the node must not
            // block.
            drop(queue.try_send(envelope));
        })?;

        for (id, outcome) in outcomes {
            if let Some(line) = self.waiting.remove(&id) {
                self.respond(&line, outcome);
            }
        }
        Ok(())
    }

    /// Starts the request in an input line. `respond` prints its outcome later.
    fn request(&mut self, line: &str) -> Result<()> {
        let node = &mut self.node;
        let id = match line.split_once(' ').unwrap_or((line, "")) {
            _ if self.is_stopping => return Err("the node is stopping".into()),
            ("append", command) => node.propose(command)?,
            ("get" | "backup", _) => node.read(),
            ("learner", id) => node.change_members(&[(AddLearnerNode, id.parse()?)])?,
            ("voter", id) => node.change_members(&[(AddNode, id.parse()?)])?,
            ("remove", id) => node.change_members(&[(RemoveNode, id.parse()?)])?,
            ("leader", _) => {
                println!("{line}: ok {}", node.leader().ok_or("no leader is known")?);
                return Ok(());
            }
            ("status", _) => {
                println!("{line}: ok {:?}", node.status());
                return Ok(());
            }
            ("stop", _) => {
                self.is_stopping = true;
                // A follower, or a leader without a successor, has nothing to hand over.
                let Ok(id) = node.hand_over() else {
                    return Ok(());
                };
                id
            }
            _ => {
                let verbs = "append, get, learner, voter, remove, backup, leader, status, stop";
                return Err(format!("use {verbs}").into());
            }
        };

        self.waiting.insert(id, line.to_owned());
        Ok(())
    }

    fn respond(&mut self, line: &str, outcome: Outcome<usize>) {
        let (verb, argument) = line.split_once(' ').unwrap_or((line, ""));
        match outcome {
            Outcome::Applied(len) => println!("{line}: ok {len}"),
            Outcome::Readable if verb == "backup" => self.back_up(argument.to_owned()),
            Outcome::Readable => {
                let list = self.node.machine().0.get(argument);
                let values = list.map(|list| list.join(" ")).unwrap_or_default();
                println!("{line}: ok {values}");
            }
            Outcome::MembersChanged => {
                println!("{line}: ok voters {:?}", self.node.members().voters)
            }
            Outcome::HandedOver => println!("{line}: ok another node leads"),
            Outcome::Dropped => println!("{line}: refused without effect; try again"),
            Outcome::Refused(refusal) => println!("{line}: refused {refusal}"),
            _ => println!("{line}: unknown outcome"),
        }
    }

    /// Copies the store on another thread, so that the node keeps running.
    fn back_up(&mut self, dir: String) {
        let store = self.node.storage().store().clone();
        let backup = thread::spawn(move || match store.backup(&dir) {
            Ok(_) => println!("backup {dir}: ok complete"),
            Err(error) => println!("backup {dir}: refused {error}"),
        });
        self.backups.push(backup);
    }
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time without progress after which a connection ends.
const IO_TIMEOUT: Duration = Duration::from_secs(10);
const BUFFER_LEN: usize = 64 << 10;

/// The addresses that peers have named at the beginning of their connections.
static ADDRESSES: Mutex<BTreeMap<u64, String>> = Mutex::new(BTreeMap::new());

/// Returns a node's address. Until node 1 names one, it is the variable `NODE_1` or local port 7001.
fn address(id: u64) -> Result<String> {
    let named = ADDRESSES.lock().or(Err("a thread has panicked"))?;
    let variable = env::var(format!("NODE_{id}"));
    let known = named.get(&id).cloned().or(variable.ok());
    Ok(known.unwrap_or(format!("127.0.0.1:7{id:03}")))
}

/// Starts a thread that sends messages to one peer, and reconnects after errors.
pub(crate) fn link(&id: &u64) -> SyncSender<Envelope> {
    let (queue, envelopes) = sync_channel(QUEUE_LEN);
    thread::spawn(move || {
        while let Ok(first) = envelopes.recv() {
            if send(id, first, &envelopes).is_err() {
                // Discard the messages that queued up during the failure, as they are outdated.
                envelopes.try_iter().for_each(drop);
            }
        }
    });
    queue
}

/// Sends messages on a new connection. Closes an idle connection before the peer's read times out.
fn send(id: u64, first: Envelope, later: &Receiver<Envelope>) -> Result<()> {
    let peer = address(id)?.to_socket_addrs()?.next().ok_or("no address")?;
    let stream = TcpStream::connect_timeout(&peer, CONNECT_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let mut stream = BufWriter::with_capacity(BUFFER_LEN, stream);

    // The peer may have missed this node's join, and needs its address to respond.
    let own_id = first.sender();
    writeln!(stream, "{own_id} {}", address(own_id)?)?;

    let mut next = Some(first);
    while let Some(envelope) = next {
        let data = envelope.to_bytes()?;
        stream.write_all(&u32::try_from(data.len())?.to_be_bytes())?;
        stream.write_all(&data)?;

        // Queued messages share a system call, but no message waits for a later one.
        next = later.try_recv().ok();
        if next.is_none() {
            stream.flush()?;
            next = later.recv_timeout(IO_TIMEOUT / 2).ok();

            // If the peer has restarted meanwhile, this connection would swallow the message.
            if is_closed(stream.get_ref())? {
                return next.map_or(Ok(()), |envelope| send(id, envelope, later));
            }
        }
    }
    Ok(())
}

/// Returns whether the peer has closed a connection on which it never writes.
fn is_closed(stream: &TcpStream) -> Result<bool> {
    stream.set_nonblocking(true)?;
    let result = stream.peek(&mut [0]);
    stream.set_nonblocking(false)?;
    Ok(!result.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock))
}

/// Serves one incoming connection. At its end, reports the sender if its process has ended too.
fn receive(stream: TcpStream, len_max: u64, inputs: &SyncSender<Input>) -> Result<()> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    let mut stream = BufReader::with_capacity(BUFFER_LEN, stream);

    let mut greeting = String::new();
    if (&mut stream).take(len_max).read_line(&mut greeting)? == 0 {
        // The connection was a test by `is_dead`.
        return Ok(());
    }
    let (id, address) = greeting.trim_end().split_once(' ').ok_or("no greeting")?;
    let id = id.parse()?;
    if let Ok(mut named) = ADDRESSES.lock() {
        named.insert(id, address.to_owned());
    }

    let result = read_messages(&mut stream, len_max, inputs);
    if is_dead(address) {
        inputs.send(Input::Dead(id))?;
    }
    result
}

/// Returns whether a port refuses connections. A dying process closes its sockets one by one, so
/// this makes several attempts.
fn is_dead(address: &str) -> bool {
    for pause_ms in [2, 10, 50] {
        #[expect(clippy::disallowed_methods, reason = "a closed port sends no event")]
        thread::sleep(Duration::from_millis(pause_ms));
        let connection = TcpStream::connect(address);
        if connection.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            return true;
        }
    }
    false
}

/// Reads messages, each prefixed with its length, and queues them as inputs.
fn read_messages(stream: &mut impl Read, len_max: u64, inputs: &SyncSender<Input>) -> Result<()> {
    let mut prefix = [0; 4];
    while stream.read_exact(&mut prefix).is_ok() {
        let len = u32::from_be_bytes(prefix);
        if u64::from(len) > len_max {
            return Err(format!("a message of {len} bytes exceeds envelope_bytes_max").into());
        }

        let mut data = vec![0; len as usize];
        stream.read_exact(&mut data)?;
        inputs.send(Input::Message(Box::new(Envelope::from_bytes(&data)?)))?;
    }
    Ok(())
}

/// Starts the threads that read the terminal and the connections of peers. Returns the queue of
/// their inputs, and a waker that adds to it.
pub(crate) fn listen(id: u64, len_max: u64) -> Result<(Receiver<Input>, Waker)> {
    let listener = TcpListener::bind(address(id)?)?;
    let (sender, inputs) = sync_channel(QUEUE_LEN);
    let waker = Waker::from(Arc::new(SyncWaker(sender.clone())));

    let lines = sender.clone();
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(io::Result::ok) {
            drop(lines.send(Input::Line(line)));
        }
    });

    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let sender = sender.clone();
            thread::spawn(move || {
                receive(stream, len_max, &sender).unwrap_or_else(|e| eprintln!("{e}"));
            });
        }
    });
    Ok((inputs, waker))
}
