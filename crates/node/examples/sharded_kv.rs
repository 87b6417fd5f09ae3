//! One process of a sharded key-value service on a [`Host`], with clients and peers over TCP.
//!
//! The guide explains it in "A host for many groups".

use std::collections::HashMap;
use std::env;
use std::io::{BufRead, BufReader, BufWriter, Read, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::task::Wake;
use std::thread;
use std::time::{Duration, Instant};

use raft_rocks_node::store::raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks_node::store::{RaftStore, StoreOptions};
use raft_rocks_node::{
    Context, Envelope, Host, HostConfig, HostEvent, MachineResult, Outcome, RequestId, RowMachine,
};

use self::Progress::{Done, Waiting};

type Result<T> = MachineResult<T>;

const FAMILY: &str = "pairs";
const VOTERS: [u64; 3] = [1, 2, 3];

/// The keys of one group. The command `put KEY VALUE` sets one.
struct Shard;

fn parse(command: &[u8]) -> Result<(&str, &str)> {
    let pair = str::from_utf8(command)?.strip_prefix("put ");
    let pair = pair.and_then(|pair| pair.trim().split_once(char::is_whitespace));
    Ok(pair.ok_or("use put KEY VALUE")?)
}

impl RowMachine for Shard {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn check_command(&self, command: &mut Vec<u8>) -> Result<()> {
        parse(command).map(drop)
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> Result<()> {
        let (key, value) = parse(command)?;
        context.put(FAMILY, key, value.trim());
        Ok(())
    }
}

const USAGE: &str = "use put KEY VALUE, get KEY, group KEY, leads, bootstrap, join GROUP ID, \
                     learner GROUP ID, replace GROUP OLD_ID NEW_ID or destroy GROUP ID";
const TICK: Duration = Duration::from_millis(100);
/// Holds a few messages of each group.
const QUEUE_LEN: usize = 16 << 10;

enum Input {
    Message(Box<Envelope>),
    /// A line of a client, and the way of its response.
    Request(String, Sender<String>),
    /// A sync has ended, so `handle_readies` has work.
    Synced,
}

struct SyncWaker(SyncSender<Input>);

impl Wake for SyncWaker {
    fn wake(self: Arc<Self>) {
        // A waker must not block. If the queue is full, the loop is about to run anyway.
        drop(self.0.try_send(Input::Synced));
    }
}

fn main() -> Result<()> {
    env_logger::init();
    let process = env::args().nth(1).ok_or("argument: PROCESS")?.parse()?;
    let groups: NonZeroU64 = env::var("SHARDS").unwrap_or("1000".into()).parse()?;

    // With the number of groups in its name, the cluster refuses a process that has another one.
    let config = HostConfig::new(format!("key-value service of {groups} groups"));
    let options = StoreOptions::default().with_column_families(Shard.families());
    let store = RaftStore::open_or_create(format!("data/process-{process}"), options)?;
    let mut host = Host::open(store, config, |_group| Ok(Shard))?;

    let (sender, inputs) = sync_channel(QUEUE_LEN);
    host.set_waker(Arc::new(SyncWaker(sender.clone())).into());
    listen(process, sender)?;

    let mut server = Server {
        host,
        process,
        groups,
        links: HashMap::new(),
        waiting: HashMap::new(),
    };
    server.run(&inputs)
}

struct Server {
    host: Host<Shard>,
    process: u64,
    groups: NonZeroU64,
    /// The queue of outgoing messages for each process.
    links: HashMap<u64, SyncSender<Envelope>>,
    /// The line and the client of each request that has no outcome yet.
    waiting: HashMap<RequestId, (String, Sender<String>)>,
}

/// The state of a request after its start.
enum Progress {
    Waiting(RequestId),
    Done(String),
}

impl Server {
    fn run(&mut self, inputs: &Receiver<Input>) -> Result<()> {
        let mut next_tick = Instant::now();
        loop {
            // Wait for an input until the next tick is due, and then take the other queued ones too.
            let first = inputs.recv_timeout(next_tick.saturating_duration_since(Instant::now()));
            for input in first.into_iter().chain(inputs.try_iter().take(QUEUE_LEN)) {
                self.handle_input(input);
            }

            if Instant::now() >= next_tick {
                next_tick = Instant::now() + TICK;
                self.host.tick();
            }
            self.handle_readies()?;
        }
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Message(envelope) => {
                if let Err(error) = self.host.step(*envelope) {
                    eprintln!("{error}");
                }
            }
            Input::Request(line, client) => match self.begin(&line) {
                Ok(Waiting(request)) => drop(self.waiting.insert(request, (line, client))),
                Ok(Done(text)) => drop(client.send(format!("ok {text}"))),
                Err(error) => drop(client.send(format!("refused {error}"))),
            },
            Input::Synced => {}
        }
    }

    fn handle_readies(&mut self) -> Result<()> {
        let events = self.host.handle_readies(|envelope| {
            let queue = self.links.entry(process_of(envelope.to()));
            // Drop the message if the queue is full. Raft tolerates that, and the host must not block.
            drop(queue.or_insert_with_key(link).try_send(envelope));
        })?;

        for event in events {
            match event {
                HostEvent::Ended {
                    group,
                    request,
                    outcome,
                } => {
                    if let Some((line, client)) = self.waiting.remove(&request) {
                        let response = self.respond(group, &line, outcome);
                        drop(client.send(response.unwrap_or_else(|e| format!("refused {e}"))));
                    }
                }
                HostEvent::Stopped { group, error } => eprintln!("group {group} stops: {error}"),
            }
        }
        Ok(())
    }

    /// Starts the request in a client's line.
    fn begin(&mut self, line: &str) -> Result<Progress> {
        let group_of = |key: &str| u64::from(crc32c::crc32c(key.as_bytes())) % self.groups;
        let done = |()| Done("done".to_owned());
        let host = &mut self.host;

        Ok(match Vec::from_iter(line.split_whitespace())[..] {
            ["put", key, ..] => Waiting(host.node(group_of(key))?.propose(line)?),
            ["get", key] => Waiting(host.node(group_of(key))?.read()),
            ["group", key] => Done(group_of(key).to_string()),
            ["leads"] => Done(list_leads(host)),

            ["bootstrap"] => done(host.bootstrap(0..self.groups.get(), self.process, &VOTERS)?),
            ["join", group, id] => done(host.join([group.parse()?], id.parse()?)?),
            ["destroy", group, id] => done(host.destroy([group.parse()?], id.parse()?)?),
            ["learner", group, id] => {
                let changes = [(AddLearnerNode, id.parse()?)];
                Waiting(host.node(group.parse()?)?.change_members(&changes)?)
            }
            ["replace", group, old, new] if old != new => {
                let changes = [(AddNode, new.parse()?), (RemoveNode, old.parse()?)];
                Waiting(host.node(group.parse()?)?.change_members(&changes)?)
            }
            _ => return Err(USAGE.into()),
        })
    }

    fn respond(&self, group: u64, line: &str, outcome: Outcome<()>) -> Result<String> {
        Ok(match outcome {
            Outcome::Readable => {
                let key = line.split_whitespace().last().unwrap_or_default();
                match self.host.get(group)?.storage().reader().get(FAMILY, key)? {
                    Some(value) => format!("ok {}", String::from_utf8(value)?),
                    None => "missing".to_owned(),
                }
            }
            Outcome::Applied(()) | Outcome::MembersChanged => "ok done".to_owned(),
            Outcome::Dropped => "refused without effect; try again".to_owned(),
            Outcome::Refused(refusal) => format!("refused {refusal}"),
            _ => "unknown outcome".to_owned(),
        })
    }
}

/// Lists the groups that a host leads, as `GROUP:TERM`.
fn list_leads(host: &Host<Shard>) -> String {
    let lead = |group| Some(format!("{group}:{}", host.get(group).ok()?.leading_term()?));
    Vec::from_iter(host.groups().filter_map(lead)).join(" ")
}

/// The first line on a connection of another process.
const PEER_GREETING: &str = "peer\n";
/// The limit of a line and of a message, above the default of `NodeConfig::envelope_bytes_max`.
const INPUT_LEN_MAX: u64 = 4 << 20;
const IO_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the process that runs a node. A replica that returns to process 4 takes the id 104.
fn process_of(id: u64) -> u64 {
    id % 100
}

/// Returns the address of a process. That of process 1 is the variable `NODE_1`, or local port 7001.
fn address(process: u64) -> String {
    env::var(format!("NODE_{process}")).unwrap_or(format!("127.0.0.1:7{process:03}"))
}

/// Starts a thread that sends the messages of all groups to one process, and reconnects.
fn link(&process: &u64) -> SyncSender<Envelope> {
    let (queue, envelopes) = sync_channel(QUEUE_LEN);
    thread::spawn(move || {
        for first in &envelopes {
            // After the connection has failed, the messages that have queued up are outdated.
            drop(send(process, first, &envelopes));
            envelopes.try_iter().for_each(drop);
        }
    });
    queue
}

/// Sends messages on a new connection, each after its length, until that connection fails.
fn send(process: u64, mut envelope: Envelope, later: &Receiver<Envelope>) -> Result<()> {
    let peer = address(process).to_socket_addrs()?.next();
    let stream = TcpStream::connect_timeout(&peer.ok_or("no address")?, IO_TIMEOUT)?;
    stream.set_nodelay(true)?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let mut stream = BufWriter::new(stream);
    stream.write_all(PEER_GREETING.as_bytes())?;

    loop {
        let data = envelope.to_bytes()?;
        stream.write_all(&u32::try_from(data.len())?.to_be_bytes())?;
        stream.write_all(&data)?;

        // Queued messages share a system call, but no message waits for a later one.
        envelope = match later.try_recv() {
            Ok(next) => next,
            Err(_) => {
                stream.flush()?;
                later.recv()?
            }
        };
    }
}

/// Starts a thread that accepts the connections of clients and peers.
fn listen(process: u64, inputs: SyncSender<Input>) -> Result<()> {
    let listener = TcpListener::bind(address(process))?;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let inputs = inputs.clone();
            thread::spawn(move || serve(&stream, &inputs).unwrap_or_else(|e| eprintln!("{e}")));
        }
    });
    Ok(())
}

/// Answers the lines of a client one by one, or reads the messages of a peer.
fn serve(mut stream: &TcpStream, inputs: &SyncSender<Input>) -> Result<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let mut line = String::new();
        match reader.by_ref().take(INPUT_LEN_MAX).read_line(&mut line) {
            Ok(0) => return Ok(()),
            Ok(_) if line == PEER_GREETING => return read_messages(&mut reader, inputs),
            Ok(_) if line.ends_with('\n') => {}
            _ => return Ok(stream.write_all(b"refused use lines of UTF-8, below 4 MiB\n")?),
        }

        let (client, response) = channel();
        inputs.send(Input::Request(line.trim().to_owned(), client))?;
        stream.write_all((response.recv()? + "\n").as_bytes())?;
    }
}

fn read_messages(stream: &mut impl Read, inputs: &SyncSender<Input>) -> Result<()> {
    let mut prefix = [0; 4];
    while stream.read_exact(&mut prefix).is_ok() {
        let len = u32::from_be_bytes(prefix);
        if u64::from(len) > INPUT_LEN_MAX {
            return Err(format!("a message of {len} bytes exceeds envelope_bytes_max").into());
        }

        let mut data = vec![0; len as usize];
        stream.read_exact(&mut data)?;
        inputs.send(Input::Message(Box::new(Envelope::from_bytes(&data)?)))?;
    }
    Ok(())
}
