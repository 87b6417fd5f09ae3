//! The process under test: registers on a `DurableNode`, with the TCP transport of the guide.

#[path = "../../../examples/replicated_map.rs"]
#[expect(dead_code, reason = "only the transport is used")]
mod guide;
mod machines;

use std::collections::{BTreeSet, HashMap};
use std::io::Write;
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::{Duration, Instant, SystemTime};

use raft_rocks::node::{DurableNode, Envelope, MachineResult, NodeConfig, Outcome, RequestId};
use raft_rocks::raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks::{ErrorKind, FsyncPolicy, RaftMachineStorage, StoreOptions, rocksdb};

use self::guide::Input;
use self::machines::{FAMILY, InMemory, InStore, Registers, encode_command};
use crate::protocol::{
    Control, EXIT_STORAGE_FULL, Event, KEYS, Register, Replica, Request, Response, Settings, Setup,
    Start,
};

/// Gives elections after 0.5 to 1 s.
const TICK: Duration = Duration::from_millis(25);
const CHUNK_BYTES: u64 = 16 << 10;
const INPUTS_PER_READY_MAX: usize = 256;

/// Runs a node until it is killed or fails.
pub fn main(settings: &str) -> ExitCode {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        emit(&Event::Failed(panic.to_string()));
        print_panic(panic);
    }));

    run(settings).unwrap_or_else(|error| report(&*error))
}

fn run(settings: &str) -> MachineResult<ExitCode> {
    let settings: Settings = serde_json::from_str(settings)?;
    init_logger(settings.epoch);

    if settings.setup.has_data_in_store {
        Server::<InStore>::start(settings).map(Server::serve)
    } else {
        Server::<InMemory>::start(settings).map(Server::serve)
    }
}

fn init_logger(epoch: SystemTime) {
    let filter = env_logger::Env::default().default_filter_or("info,raft_rocks=debug");
    env_logger::Builder::from_env(filter)
        .format(move |out, record| {
            let seconds = epoch.elapsed().unwrap_or_default().as_secs_f64();
            writeln!(out, "{seconds:8.3} {:5} {}", record.level(), record.args())
        })
        .init();
}

/// Reports the error that ends the process, and returns the exit code.
fn report(error: &(dyn std::error::Error + 'static)) -> ExitCode {
    log::error!("the node stops: {error}");
    if error.downcast_ref().is_some_and(may_be_full_disk) {
        return ExitCode::from(EXIT_STORAGE_FULL);
    }

    emit(&Event::Failed(error.to_string()));
    ExitCode::FAILURE
}

/// Returns whether a full disk can explain an error. After a failed write of its WAL, the store
/// reports only RocksDB's I/O error if the space has returned at that moment.
fn may_be_full_disk(error: &raft_rocks::Error) -> bool {
    let cause = error.rocksdb_error().map(rocksdb::Error::kind);
    error.is_storage_full()
        || (error.kind() == ErrorKind::Failed && cause == Some(rocksdb::ErrorKind::IOError))
}

/// Writes a line with a single system call, which a kill cannot split.
fn emit(event: &Event) {
    if let Ok(line) = serde_json::to_string(event) {
        // The write fails only if the nemesis has ended, which also kills this process.
        drop(std::io::stdout().write_all((line + "\n").as_bytes()));
    }
}

fn store_options(setup: Setup) -> StoreOptions {
    let mut options = StoreOptions::default();
    if setup.has_data_in_store {
        options = options.with_column_families([FAMILY]);
    }
    if setup.has_small_memtables {
        options = options.with_memtable_bytes(1 << 20);
    }
    if setup.control == Some(Control::NoSync) {
        options.fsync = FsyncPolicy::Never;
    }
    options
}

/// The state of a request after its start.
enum Progress {
    Waiting(RequestId),
    Ended(Response),
}

struct Server<M: Registers> {
    node: DurableNode<M>,
    settings: Settings,
    inputs: Receiver<Input>,
    links: HashMap<u64, SyncSender<Envelope>>,
    /// The requests without an outcome, with their numbers.
    waiting: HashMap<RequestId, (u64, Request)>,
    next_tick: Instant,
    /// The offers and chunks that have arrived since the last restore.
    snapshot_messages: u64,
}

impl<M: Registers> Server<M> {
    fn start(settings: Settings) -> MachineResult<Self> {
        let setup = settings.setup;
        let mut config = NodeConfig::new("nemesis", settings.id);
        config.raft.max_size_per_msg = CHUNK_BYTES;
        config.kept_bytes = setup.kept_bytes;
        let envelope_bytes_max = config.envelope_bytes_max;

        // A restart creates nothing, so that the loss of a store fails the history.
        let storage = match settings.start {
            Start::Restart => RaftMachineStorage::open(&settings.dir, store_options(setup))?,
            _ => RaftMachineStorage::create(&settings.dir, store_options(setup))?,
        };

        let voters = Vec::from_iter(1..=setup.voters);
        let node = match settings.start {
            Start::Bootstrap => DurableNode::bootstrap(storage, config, M::default(), &voters)?,
            Start::Join => DurableNode::join(storage, config, M::default())?,
            Start::Restart => DurableNode::restart(storage, config, M::default())?,
        };

        // The control should lose writes, and not its whole node.
        if setup.control == Some(Control::NoSync) {
            node.storage().store().sync()?;
        }

        Ok(Server {
            node,
            inputs: guide::listen(settings.id, envelope_bytes_max)?,
            settings,
            links: HashMap::new(),
            waiting: HashMap::new(),
            next_tick: Instant::now(),
            snapshot_messages: 0,
        })
    }

    /// Runs until an error, which it reports before the store closes.
    fn serve(mut self) -> ExitCode {
        loop {
            if let Err(error) = self.handle_inputs().and_then(|()| self.handle_readies()) {
                return report(&*error);
            }
        }
    }

    fn handle_inputs(&mut self) -> MachineResult<()> {
        let timeout = self.next_tick.saturating_duration_since(Instant::now());
        let mut inputs = Vec::from_iter(self.inputs.recv_timeout(timeout));
        inputs.extend(self.inputs.try_iter().take(INPUTS_PER_READY_MAX));

        for input in inputs {
            match input {
                Input::Line(line) => self.handle_line(&line)?,
                Input::Message(envelope) => {
                    self.snapshot_messages += u64::from(envelope.is_snapshot());
                    self.node.step(*envelope)?;
                }
            }
        }

        if Instant::now() >= self.next_tick {
            self.next_tick = Instant::now() + TICK;
            self.node.tick();
        }
        Ok(())
    }

    fn handle_line(&mut self, line: &str) -> MachineResult<()> {
        let (number, request) = serde_json::from_str(line)?;
        match self.begin(&request)? {
            Progress::Ended(response) => emit(&Event::Response { number, response }),
            Progress::Waiting(id) => {
                self.waiting.insert(id, (number, request));
            }
        }
        Ok(())
    }

    fn begin(&mut self, request: &Request) -> MachineResult<Progress> {
        let result = match *request {
            Request::Swap { key, value } => self.node.propose(encode_command(key, value)),
            Request::Get { key } if self.reads_locally() => {
                return Ok(Progress::Ended(Response::Register(self.get(key)?)));
            }
            Request::Get { .. } | Request::GetReplica => Ok(self.node.read()),
            Request::HandOver => self.node.hand_over(),
            Request::AddLearner { id } => self.node.change_members(&[(AddLearnerNode, id)]),
            Request::Replace { old, new } => self
                .node
                .change_members(&[(AddNode, new), (RemoveNode, old)]),
            Request::CheckLead if self.node.leading_term().is_some() => {
                return Ok(Progress::Ended(Response::Done));
            }
            Request::CheckLead => return Ok(Progress::Ended(Response::Refused)),
            Request::SetUnreachable(ref ids) => {
                self.settings.unreachable.clone_from(ids);
                return Ok(Progress::Ended(Response::Done));
            }
        };

        match result {
            Ok(id) => Ok(Progress::Waiting(id)),
            Err(error) => match error.kind() {
                // The repetition of a change is invalid once the change has succeeded.
                ErrorKind::NotLeader
                | ErrorKind::Busy
                | ErrorKind::StorageFull
                | ErrorKind::InvalidInput => Ok(Progress::Ended(Response::Refused)),
                _ => Err(error.into()),
            },
        }
    }

    fn reads_locally(&self) -> bool {
        let setup = self.settings.setup;
        let is_cut_off = self.settings.unreachable.len() as u64 > setup.voters / 2;
        setup.control == Some(Control::LocalReads) && is_cut_off
    }

    fn handle_readies(&mut self) -> MachineResult<()> {
        let reloads = self.node.machine().reloads();
        let outcomes = self.node.handle_readies(|envelope| {
            if !self.settings.unreachable.contains(&envelope.to()) {
                let link = self
                    .links
                    .entry(envelope.to())
                    .or_insert_with_key(guide::link);
                drop(link.try_send(envelope));
            }
        })?;

        if self.node.machine().reloads() > reloads {
            let messages = std::mem::take(&mut self.snapshot_messages);
            emit(&Event::Installed { messages });
        }

        for (id, outcome) in outcomes {
            let (number, request) = self
                .waiting
                .remove(&id)
                .ok_or("a request has ended twice")?;
            let response = match (outcome, request) {
                (Outcome::Applied(old), _) => Response::Register(old),
                (Outcome::Readable, Request::Get { key }) => Response::Register(self.get(key)?),
                (Outcome::Readable, _) => Response::Replica(self.replica()?),
                (Outcome::MembersChanged | Outcome::HandedOver, _) => Response::Done,
                (Outcome::Dropped, _) => Response::Refused,
                _ => Response::Unknown,
            };
            emit(&Event::Response { number, response });
        }
        Ok(())
    }

    fn get(&self, key: u64) -> MachineResult<Register> {
        self.node.machine().get(self.node.storage().store(), key)
    }

    fn replica(&self) -> MachineResult<Replica> {
        let members = self.node.members();
        let voters = BTreeSet::from_iter(members.voters.iter().chain(&members.voters_outgoing));
        Ok(Replica {
            applied_index: self.node.status().applied_index,
            voters: voters.into_iter().copied().collect(),
            learners: members.learners.clone(),
            registers: (0..KEYS)
                .map(|key| self.get(key))
                .collect::<MachineResult<_>>()?,
        })
    }
}
