//! One process of a cluster that runs the recipes over TCP. The guide explains it in "A durable cluster".

mod in_memory;
mod machine;
mod node;
#[expect(dead_code, reason = "this program imports no store")]
mod start;
#[expect(dead_code, reason = "this program keeps no data in files")]
mod support;

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use std::{env, process, thread};

use raft_rocks::raft::Config;
use raft_rocks::raft::eraftpb::{ConfChange, ConfChangeType, ConfState, Entry, Message};
use raft_rocks::{RaftMachineStorage, RaftMessage, StoreOptions};

use in_memory::InMemory;
use machine::{Counters, Machine};
use node::Node;
use support::Result;

fn main() -> process::ExitCode {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    if let Err(error) = execute_arguments() {
        eprintln!("{error}");
        return process::ExitCode::FAILURE;
    }
    process::ExitCode::SUCCESS
}

fn execute_arguments() -> Result<()> {
    let usage = "usage: counters create-initial|create-joiner|run ID";
    let id: u64 = env::args().nth(2).ok_or(usage)?.parse()?;
    let dir = PathBuf::from(format!("data/node-{id}"));
    let options = StoreOptions::default();
    match env::args().nth(1).as_deref() {
        Some("create-initial") => start::create(&dir, options, id, Some(&[1, 2, 3])),
        Some("create-joiner") => start::create(&dir, options, id, None),
        Some("run") => run(id, start::open(&dir, options, id)?),
        _ => Err(usage.into()),
    }
}

const TICK: Duration = Duration::from_millis(100);
const QUEUE_LEN: usize = 1024;

enum Input {
    Message(Box<Message>),
    Command(String),
}

fn run(id: u64, storage: RaftMachineStorage) -> Result<()> {
    let config = Config {
        election_tick: 10,
        max_size_per_msg: 1 << 20,
        // With these two options, a removed node cannot disturb the group.
        pre_vote: true,
        check_quorum: true,
        ..Config::new(id)
    };
    // This random tag marks the entries that this process proposes.
    let tag = RandomState::new().hash_one(id).to_be_bytes();
    let data = InMemory::default();
    let machine = Box::new(Responder { data, tag });
    let mut node = Node::start(config, storage, machine, transport())?;
    let inputs = listen(id)?;
    let mut next_tick = Instant::now() + TICK;
    loop {
        let timeout = next_tick.saturating_duration_since(Instant::now());
        let first = inputs.recv_timeout(timeout);
        // All waiting inputs share the next Ready, and therefore one sync.
        for input in first.into_iter().chain(inputs.try_iter().take(QUEUE_LEN)) {
            match input {
                // raft-rs refuses the responses of nodes that are not members.
                Input::Message(message) => drop(node.raw.step(*message)),
                Input::Command(line) => {
                    if let Err(error) = execute(&mut node, &line, tag.to_vec()) {
                        println!("refused: {error}");
                    }
                }
            }
        }
        if Instant::now() >= next_tick {
            next_tick = Instant::now() + TICK;
            node.raw.tick();
        }
        node.handle_readies()?;
    }
}

struct Responder {
    data: InMemory,
    tag: [u8; 8],
}

impl Machine for Responder {
    fn apply(
        &mut self,
        storage: &RaftMachineStorage,
        entries: &[Entry],
        members: &ConfState,
    ) -> Result<()> {
        self.data.apply(storage, entries, members)?;
        for _ in entries.iter().filter(|entry| *entry.context == self.tag) {
            let (_, counters) = self.data.read(storage)?;
            println!("ok {counters:?}, voters {:?}", members.voters);
        }
        Ok(())
    }

    fn restore(&mut self, storage: &RaftMachineStorage) -> Result<()> {
        self.data.restore(storage)
    }

    fn read(&self, storage: &RaftMachineStorage) -> Result<(u64, Counters)> {
        self.data.read(storage)
    }
}

fn execute(node: &mut Node, line: &str, context: Vec<u8>) -> Result<()> {
    let (verb, argument) = line.split_once(' ').unwrap_or((line, ""));
    let change_type = match verb {
        "add" => return Ok(node.raw.propose(context, argument.into())?),
        "read" => return Ok(node.raw.propose(context, Vec::new())?),
        "leader" => return Ok(writeln!(io::stdout(), "{}", node.raw.raft.leader_id)?),
        "learner" => ConfChangeType::AddLearnerNode,
        "voter" => ConfChangeType::AddNode,
        "remove" => ConfChangeType::RemoveNode,
        _ => return Err("expected add, read, leader, learner, voter or remove".into()),
    };
    let mut change = ConfChange::default();
    change.node_id = argument.parse()?;
    change.set_change_type(change_type);
    Ok(node.raw.propose_conf_change(context, change)?)
}

fn address(id: u64) -> String {
    format!("127.0.0.1:7{id:03}")
}

/// Returns a function that queues a message, or drops it if the queue is full.
fn transport() -> Box<dyn FnMut(Message)> {
    let mut links = HashMap::new();
    Box::new(move |message| {
        let queue = links.entry(message.to).or_insert_with(|| link(message.to));
        drop(queue.try_send(message));
    })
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
    let commands = sender.clone();
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(io::Result::ok) {
            drop(commands.send(Input::Command(line)));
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
