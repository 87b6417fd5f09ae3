//! A replicated map on raft-rs and raft-rocks alone: three processes over TCP, with the whole `Ready`
//! loop, snapshots, compaction and restarts. Copy it to begin a driver of your own.
//!
//! `cargo run --example cluster` starts the three processes, writes, kills the leader and then all of
//! them, and reads every acknowledged write from each node.
//!
//! The members are fixed, all connections are trusted, and a snapshot is one message.
//! `raft-rocks-driver` and `raft-rocks-grpc` have none of these limits, and `examples/recipes` shows changes
//! of the members.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use std::{env, thread};

use raft_rocks::raft::eraftpb::{Entry, Message, MessageType};
use raft_rocks::raft::{Config, RawNode, SnapshotStatus};
use raft_rocks::{RaftMachineStorage, RaftMessage, StoreOptions};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const TICK: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(1);
const QUEUE_LEN: usize = 1024;
/// Entries between two snapshots, and entries that stay in the log for slow followers.
const SNAPSHOT_ENTRIES: u64 = 50;
const KEPT_ENTRIES: u64 = 10;
/// The first byte of a frame: a message of raft, or a command of a client.
const RAFT: u8 = 0;
const COMMAND: u8 = 1;

enum Input {
    Raft(Box<Message>),
    /// `key=value` or `key`. The response is the id of the leader, a space, and the key's value.
    Command(Vec<u8>, SyncSender<String>),
}

struct Node {
    raft: RawNode<RaftMachineStorage>,
    storage: RaftMachineStorage,
    /// The state machine. It is in memory, so a restart restores the snapshot and applies the log.
    map: BTreeMap<String, String>,
    peers: HashMap<u64, SyncSender<Message>>,
    sent_snapshots: Vec<u64>,
    /// The waiting clients, by the random context of their entries.
    clients: HashMap<Vec<u8>, (Instant, SyncSender<String>)>,
}

impl Node {
    /// Opens node `id` in `dir`. The members have the ids from 1 on, in the order of `addresses`.
    fn open(id: u64, dir: &Path, addresses: &[SocketAddr]) -> Result<Node> {
        // A node that has lost its directory must not return under its id.
        let storage = RaftMachineStorage::open(dir, StoreOptions::default())?;
        let members = (1..).zip(addresses);
        let config = Config {
            applied: storage.applied_index(),
            max_size_per_msg: 1 << 20,
            check_quorum: true,
            pre_vote: true,
            ..Config::new(id)
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = Node {
            raft: RawNode::new(&config, storage.clone(), &logger)?,
            storage,
            map: BTreeMap::new(),
            peers: members.map(|(id, address)| (id, link(*address))).collect(),
            sent_snapshots: Vec::new(),
            clients: HashMap::new(),
        };
        node.restore()?;
        Ok(node)
    }

    /// Runs until a write fails. The node must stop then: the state of its disk is unknown.
    fn run(mut self, inputs: &Receiver<Input>) -> Result<()> {
        let mut next_tick = Instant::now() + TICK;
        loop {
            let first = inputs.recv_timeout(next_tick.saturating_duration_since(Instant::now()));
            // All waiting inputs share the next Ready, and therefore one sync.
            for input in first.into_iter().chain(inputs.try_iter().take(QUEUE_LEN)) {
                self.step(input);
            }
            if Instant::now() >= next_tick {
                next_tick = Instant::now() + TICK;
                self.raft.tick();
                self.clients.retain(|_, (at, _)| at.elapsed() < TIMEOUT);
            }
            while self.raft.has_ready() {
                self.handle_ready()?;
            }
        }
    }

    fn step(&mut self, input: Input) {
        match input {
            // raft-rs refuses messages of strangers, and forwarded commands without a leader.
            Input::Raft(message) => drop(self.raft.step(*message)),
            // Reads also pass through the log, which makes them linearizable.
            Input::Command(command, client) => {
                let context = random().to_be_bytes().to_vec();
                if self.raft.propose(context.clone(), command).is_ok() {
                    self.clients.insert(context, (Instant::now(), client));
                }
            }
        }
    }

    /// Handles one Ready. Raft's safety depends on the order of these steps.
    fn handle_ready(&mut self) -> Result<()> {
        let mut ready = self.raft.ready();
        // 1. A leader sends its entries while it writes them. A sole voter must not do this.
        self.send(ready.take_messages());
        // 2. One atomic write makes snapshot, entries and vote durable.
        self.storage.write_ready(&ready)?;
        // 3. Only now may the node acknowledge them.
        self.send(ready.take_persisted_messages());
        // 4. The state machine follows: first the snapshot, then the entries.
        if !ready.snapshot().is_empty() {
            self.restore()?;
        }
        self.apply(&ready.take_committed_entries())?;
        // 5. The write may have committed more entries.
        let mut light = self.raft.advance(ready);
        self.send(light.take_messages());
        self.apply(&light.take_committed_entries())?;
        self.raft.advance_apply();
        // 6. Only after `advance` may the node get inputs. It repeats a snapshot that was lost.
        for to in std::mem::take(&mut self.sent_snapshots) {
            self.raft.report_snapshot(to, SnapshotStatus::Finish);
        }
        Ok(())
    }

    fn send(&mut self, messages: Vec<Message>) {
        for message in messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.sent_snapshots.push(message.to);
            }
            // Raft repeats lost messages.
            if let Some(peer) = self.peers.get(&message.to) {
                drop(peer.try_send(message));
            }
        }
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<()> {
        for entry in entries {
            let command = String::from_utf8_lossy(&entry.data);
            let pair = command.split_once('=');
            self.map.extend(pair.map(|(k, v)| (k.into(), v.into())));
            let key = pair.map_or(&*command, |(key, _)| key);
            if let Some((_, client)) = self.clients.remove(&entry.context[..]) {
                let value = self.map.get(key).map_or("", String::as_str);
                drop(client.try_send(format!("{} {value}", self.raft.raft.leader_id)));
            }
            if entry.index >= self.storage.applied_index() + SNAPSHOT_ENTRIES {
                self.snapshot(entry.index)?;
            }
        }
        Ok(())
    }

    /// Stores the map as the state at `index`, which also records the index as applied.
    fn snapshot(&self, index: u64) -> Result<()> {
        let line = |(key, value)| format!("{key}={value}\n");
        let data = String::from_iter(self.map.iter().map(line)).into_bytes();
        let members = self.storage.conf_state();
        self.storage.create_snapshot(index, &members, &data)?;
        Ok(self.storage.compact(index.saturating_sub(KEPT_ENTRIES))?)
    }

    /// Replaces the map by the stored snapshot, if there is one.
    fn restore(&mut self) -> Result<()> {
        if let Some(snapshot) = self.storage.open_snapshot()? {
            let text = io::read_to_string(snapshot)?;
            let pairs = text.split('\n').filter_map(|line| line.split_once('='));
            self.map = pairs.map(|(k, v)| (k.into(), v.into())).collect();
        }
        Ok(())
    }
}

fn random() -> u64 {
    RandomState::new().hash_one(())
}

fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(2 * TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

fn write_frame(mut stream: &TcpStream, kind: u8, data: &[u8]) -> io::Result<()> {
    let len = u32::try_from(data.len()).map_err(io::Error::other)?;
    stream.write_all(&[&[kind], &len.to_be_bytes()[..], data].concat())
}

fn read_frame(mut stream: &TcpStream) -> Result<(u8, Vec<u8>)> {
    let mut header = [0; 5];
    stream.read_exact(&mut header)?;
    let [kind, len @ ..] = header;
    let mut data = vec![0; u32::from_be_bytes(len) as usize];
    stream.read_exact(&mut data)?;
    Ok((kind, data))
}

/// Starts a thread that sends messages to a peer, so that a slow peer never blocks the node.
fn link(address: SocketAddr) -> SyncSender<Message> {
    let (sender, messages) = sync_channel::<Message>(QUEUE_LEN);
    thread::spawn(move || {
        let mut stream = None;
        for data in messages.iter().flat_map(|message| message.to_bytes()) {
            stream = stream.or_else(|| connect(address).ok());
            stream = stream.filter(|stream| write_frame(stream, RAFT, &data).is_ok());
        }
    });
    sender
}

/// Passes the frames of a peer or a client to the node. Any error closes the connection.
fn serve(stream: &TcpStream, node: &SyncSender<Input>) -> Result<()> {
    loop {
        match read_frame(stream)? {
            (RAFT, data) => node.send(Input::Raft(Box::new(Message::from_bytes(&data)?)))?,
            (_, command) if command.contains(&b'\n') => return Err("not one line".into()),
            (_, command) => {
                let (client, response) = sync_channel(1);
                node.send(Input::Command(command, client))?;
                write_frame(stream, COMMAND, response.recv()?.as_bytes())?;
            }
        }
    }
}

/// Runs a node in the current directory if the environment names one, and otherwise the demonstration.
fn main() -> Result<()> {
    let (Ok(id), Ok(addresses)) = (env::var("NODE_ID"), env::var("NODE_ADDRESSES")) else {
        return demonstrate();
    };
    let addresses = addresses.split(',').map(|address| Ok(address.parse()?));
    let addresses = addresses.collect::<Result<Vec<SocketAddr>>>()?;
    let id = id.parse()?;
    let listener = TcpListener::bind(address_of(id, &addresses)?)?;
    let node = Node::open(id, format!("node-{id}").as_ref(), &addresses)?;
    let (sender, inputs) = sync_channel(QUEUE_LEN);
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let sender = sender.clone();
            thread::spawn(move || drop(serve(&stream, &sender)));
        }
    });
    node.run(&inputs)
}

fn address_of(id: u64, addresses: &[SocketAddr]) -> Result<SocketAddr> {
    let found = (1..).zip(addresses).find(|(other, _)| *other == id);
    Ok(*found.ok_or("no member has this id")?.1)
}

/// The process of a node. The drop kills it with SIGKILL.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Repeats a command until this node responds; returns the leader and the value. An attempt without a
/// response may still be applied later, so give commands sequence numbers if that matters.
#[expect(clippy::disallowed_methods, reason = "a pause between attempts")]
fn request(node: SocketAddr, command: &str) -> Result<(u64, String)> {
    let attempt = || -> Result<(u64, String)> {
        let stream = connect(node)?;
        write_frame(&stream, COMMAND, command.as_bytes())?;
        let response = String::from_utf8(read_frame(&stream)?.1)?;
        let (leader, value) = response.split_once(' ').ok_or("invalid response")?;
        Ok((leader.parse()?, value.to_owned()))
    };
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < 60 * TIMEOUT => thread::sleep(TICK),
            response => return response,
        }
    }
}

fn demonstrate() -> Result<()> {
    let dir = tempfile::tempdir()?;
    // Below the ports of outgoing connections, which could take that of a node that is down.
    let ports = std::iter::repeat_with(|| 10_000 + (random() % 20_000) as u16);
    let listeners = ports.flat_map(|port| TcpListener::bind(("127.0.0.1", port)));
    let listeners: Vec<_> = listeners.take(3).collect();
    let addresses: Vec<_> = listeners.into_iter().flat_map(|l| l.local_addr()).collect();
    let list = Vec::from_iter(addresses.iter().map(ToString::to_string)).join(",");
    let start = |id: u64| -> Result<(u64, Process)> {
        let mut command = Command::new(env::current_exe()?);
        command.args(env::args().skip(1)).stdout(Stdio::null());
        command.envs([("NODE_ID", &id.to_string()), ("NODE_ADDRESSES", &list)]);
        Ok((id, Process(command.current_dir(&dir).spawn()?)))
    };
    let ask = |id, command: String| request(address_of(id, &addresses)?, &command);

    // The initial members of a new cluster get their stores once, all with the same voters and state.
    for id in 1..=3 {
        let dir = dir.path().join(format!("node-{id}"));
        RaftMachineStorage::open_or_create(dir, StoreOptions::default())?
            .bootstrap(([1, 2, 3], []), b"")?;
    }
    let mut nodes = (1..=3).map(start).collect::<Result<HashMap<_, _>>>()?;
    let mut leader = 0;
    for n in 0..100 {
        (leader, _) = ask(1, format!("key-{n}={n}"))?;
    }
    println!("100 writes acknowledged; killing the leader, node {leader}");
    nodes.remove(&leader).ok_or("no leader")?;
    for n in 100..200 {
        ask(leader % 3 + 1, format!("key-{n}={n}"))?;
    }
    println!("200 writes acknowledged; node {leader} returns and needs a snapshot");
    nodes.extend([start(leader)?]);
    for round in ["after the snapshot", "after a kill of all nodes"] {
        for (id, n) in (1..=3).flat_map(|id| (0..200).map(move |n| (id, n))) {
            if ask(id, format!("key-{n}"))?.1 != n.to_string() {
                return Err(format!("node {id} has lost key-{n} {round}").into());
            }
        }
        println!("each node has all writes {round}");
        nodes.clear();
        nodes = (1..=3).map(start).collect::<Result<_>>()?;
    }
    Ok(())
}

/// The processes of the nodes run this test too, with their environment.
#[test]
fn acknowledged_writes_survive_kills() -> Result<()> {
    main()
}
