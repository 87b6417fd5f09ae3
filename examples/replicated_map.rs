//! One process of a replicated map on [`DurableNode`], with a transport over TCP.
//!
//! The guide explains it in "A durable cluster", and `make demo` runs it under load and kills.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use std::{env, thread};

use raft_rocks::raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks::raft::eraftpb::Message;
use raft_rocks::{
    Context, DurableNode, MachineResult, NodeConfig, Outcome, RaftMachineStorage, RaftMessage,
    RequestId, StateMachine, StoreOptions,
};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Maps each key to a list of values. The command `KEY VALUE` appends to a list.
#[derive(Default)]
struct Map(BTreeMap<String, Vec<String>>);

impl StateMachine for Map {
    /// The new length of the list.
    type Output = usize;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<usize> {
        let command = String::from_utf8_lossy(command);
        let (key, value) = command.split_once(' ').unwrap_or((&command, ""));
        let list = self.0.entry(key.to_owned()).or_default();
        list.push(value.to_owned());
        Ok(list.len())
    }

    fn snapshot(&self, _: &Context) -> MachineResult<Vec<u8>> {
        Ok(serde_json::to_vec(&self.0)?)
    }

    fn restore(&mut self, snapshot: &[u8], _: &mut Context) -> MachineResult<()> {
        self.0 = serde_json::from_slice(snapshot)?;
        Ok(())
    }
}

fn main() -> Result<()> {
    env_logger::init();
    let usage = "arguments: bootstrap|join|restart ID";
    let start = env::args().nth(1).ok_or(usage)?;
    let id = env::args().nth(2).ok_or(usage)?.parse()?;
    let inputs = listen(id)?;

    let dir = format!("data/node-{id}");
    let create = || RaftMachineStorage::create(&dir, StoreOptions::default());
    let open = || RaftMachineStorage::open(&dir, StoreOptions::default());
    let config = NodeConfig::new("map", id);
    let node = match start.as_str() {
        "bootstrap" => DurableNode::bootstrap(create()?, config, Map::default(), &[1, 2, 3])?,
        "join" => DurableNode::join(create()?, config, Map::default())?,
        "restart" => DurableNode::restart(open()?, config, Map::default())?,
        _ => return Err(usage.into()),
    };
    run(node, &inputs)
}

const TICK: Duration = Duration::from_millis(50);
const QUEUE_LEN: usize = 1024;

enum Input {
    Message(Box<Message>),
    Line(String),
}

fn run(mut node: DurableNode<Map>, inputs: &Receiver<Input>) -> Result<()> {
    let (mut links, mut waiting) = (HashMap::new(), HashMap::new());
    let mut next_tick = Instant::now();
    loop {
        let first = inputs.recv_timeout(next_tick.saturating_duration_since(Instant::now()));
        // All waiting inputs share the next sync.
        for input in first.into_iter().chain(inputs.try_iter().take(QUEUE_LEN)) {
            match input {
                // After a fatal error, `handle_readies` fails too.
                Input::Message(message) => node.step(*message).unwrap_or_else(|e| eprintln!("{e}")),
                Input::Line(line) => match request(&mut node, &line) {
                    Ok(id) => drop(waiting.insert(id, line)),
                    Err(error) => println!("{line}: refused {error}"),
                },
            }
        }
        if Instant::now() >= next_tick {
            next_tick = Instant::now() + TICK;
            node.tick();
        }
        let outcomes = node.handle_readies(|message| {
            let queue = links.entry(message.to).or_insert_with(|| link(message.to));
            drop(queue.try_send(message));
        })?;
        for (id, outcome) in outcomes {
            let line = waiting.remove(&id).unwrap_or_default();
            println!("{line}: {}", response(&node, &line, outcome));
        }
    }
}

fn request(node: &mut DurableNode<Map>, line: &str) -> Result<RequestId> {
    Ok(match line.split_once(' ') {
        Some(("append", command)) => node.propose(command)?,
        Some(("get", _)) => node.read(),
        Some(("learner", id)) => node.change_members(&[(AddLearnerNode, id.parse()?)])?,
        Some(("voter", id)) => node.change_members(&[(AddNode, id.parse()?)])?,
        Some(("remove", id)) => node.change_members(&[(RemoveNode, id.parse()?)])?,
        _ => return Err("expected append KEY VALUE, get KEY, or learner|voter|remove ID".into()),
    })
}

fn response(node: &DurableNode<Map>, line: &str, outcome: Outcome<usize>) -> String {
    match outcome {
        Outcome::Applied(len) => format!("ok {len}"),
        Outcome::MembersChanged => format!("ok voters {:?}", node.members().voters),
        Outcome::Readable => {
            let list = line
                .strip_prefix("get ")
                .and_then(|key| node.machine().0.get(key));
            format!("ok {}", list.map_or(String::new(), |list| list.join(" ")))
        }
        Outcome::Dropped => "refused without effect; try again".to_owned(),
        Outcome::Unknown => "unknown outcome".to_owned(),
    }
}

/// Returns the variable `NODE_1` for node 1, or else port 7001 on this machine.
fn address(id: u64) -> String {
    env::var(format!("NODE_{id}")).unwrap_or_else(|_| format!("127.0.0.1:7{id:03}"))
}

/// Starts a thread that sends messages to one peer, and reconnects after errors.
fn link(id: u64) -> SyncSender<Message> {
    let (queue, messages) = sync_channel(QUEUE_LEN);
    thread::spawn(move || {
        let mut stream = None;
        for message in messages {
            stream = stream.or_else(|| TcpStream::connect(address(id)).ok());
            stream = stream.filter(|stream| send(stream, &message).is_ok());
        }
    });
    queue
}

fn send(mut stream: &TcpStream, message: &Message) -> Result<()> {
    let data = message.to_bytes()?;
    let len = u32::try_from(data.len())?.to_be_bytes();
    stream.set_nodelay(true)?;
    Ok(stream.write_all(&[&len[..], &data].concat())?)
}

fn receive(mut stream: TcpStream, inputs: &SyncSender<Input>) -> Result<()> {
    loop {
        let mut len = [0; 4];
        stream.read_exact(&mut len)?;
        let mut data = vec![0; u32::from_be_bytes(len) as usize];
        stream.read_exact(&mut data)?;
        inputs.send(Input::Message(Box::new(Message::from_bytes(&data)?)))?;
    }
}

/// Starts the threads that read the terminal and the connections of peers.
fn listen(id: u64) -> Result<Receiver<Input>> {
    let listener = TcpListener::bind(address(id))?;
    let (sender, inputs) = sync_channel(QUEUE_LEN);
    let lines = sender.clone();
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(io::Result::ok) {
            drop(lines.send(Input::Line(line)));
        }
    });
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let sender = sender.clone();
            thread::spawn(move || drop(receive(stream, &sender)));
        }
    });
    Ok(inputs)
}
