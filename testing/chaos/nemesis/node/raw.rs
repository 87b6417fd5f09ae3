//! The registers on eight plain `RawNode`s that share a store, with only the store's public API.
//!
//! One thread drives all groups. Each turn of its loop handles the inputs, and submits the Readies
//! of all groups as one `StoreBatch`. Syncs, fetches and new snapshots run on other threads, whose
//! results return as inputs. Any error ends the process.

mod group;
mod inputs;
mod network;
mod requests;
mod shard;

use std::process::ExitCode;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

use raft_rocks::RaftStore;
use raft_rocks_node::MachineResult;

use self::group::Group;
use self::inputs::{Input, Written};
use self::network::{Network, Peer};
use self::requests::Requests;
use self::shard::{Shard, group_of};
use super::common::{TICK, emit, receive_until, report, store_options};
use crate::protocol::{
    Control, Event, GROUPS, KEYS, Register, Replica, Request, Response, Settings, Setup, Start,
};

/// Holds so few entries that a follower needs asynchronous fetches after a short fault.
const ENTRY_CACHE_BYTES: usize = 64 << 10;

pub struct RawServer {
    /// The groups in the order of their ids, which begin at 0.
    groups: Vec<Group>,
    store: RaftStore,
    setup: Setup,
    network: Network,
    requests: Requests,
    inputs: Receiver<Input>,
    sender: Sender<Input>,
    next_tick: Instant,
}

impl RawServer {
    pub fn start(settings: Settings) -> MachineResult<Self> {
        let store = open_store(&settings)?;
        let (sender, inputs) = channel();

        let mut groups = Vec::new();
        for id in 0..GROUPS {
            groups.push(Group::start(store.group(id)?, &settings, &sender)?);
        }

        Ok(RawServer {
            groups,
            store,
            setup: settings.setup,
            network: Network::start(&settings, sender.clone())?,
            requests: Requests::new(),
            inputs,
            sender,
            next_tick: Instant::now(),
        })
    }

    /// Runs until an error, which it reports before the store closes.
    pub fn serve(mut self) -> ExitCode {
        loop {
            if let Err(error) = self.turn() {
                return report(&*error);
            }
        }
    }

    fn turn(&mut self) -> MachineResult<()> {
        for input in receive_until(&self.inputs, self.next_tick, 1) {
            self.handle_input(input)?;
        }

        if Instant::now() >= self.next_tick {
            self.next_tick = Instant::now() + TICK;
            self.groups.iter_mut().for_each(Group::tick);
            self.requests.expire();
        }

        self.submit_readies()?;
        self.serve_reads()?;
        self.groups
            .iter_mut()
            .try_for_each(Group::snapshot_and_compact)
    }

    fn handle_input(&mut self, input: Input) -> MachineResult<()> {
        match input {
            Input::Line(line) => self.handle_line(&line)?,
            Input::Message(message) => self.group(Peer::of(message.to).group)?.step(*message)?,
            Input::Durable(readies) => self.acknowledge(readies)?,
            Input::Fetched { group, context } => self.group(group)?.on_fetched(context),
            Input::SnapshotNeeded { group } => self.group(group)?.start_snapshot(),
            Input::Compacted => emit(&Event::Compacted),
            Input::Failed(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn handle_line(&mut self, line: &str) -> MachineResult<()> {
        let (number, request) = serde_json::from_str(line)?;
        let context = self.requests.begin(number, &request);

        match request {
            Request::Swap { key, value } if self.group(group_of(key))?.is_leader() => {
                self.group(group_of(key))?.propose(context, key, value)?;
            }
            Request::Get { key } if self.group(group_of(key))?.knows_leader() => {
                self.group(group_of(key))?.read(context);
            }
            Request::GetReplica if self.groups.iter().all(Group::knows_leader) => {
                for group in &mut self.groups {
                    group.read(context.clone());
                }
            }
            Request::CheckLead if self.group(0)?.is_leader() => {
                self.requests.end(&context, Response::Done);
            }
            Request::SetUnreachable(ids) => {
                self.network.unreachable = ids;
                self.requests.end(&context, Response::Done);
            }
            _ => self.requests.end(&context, Response::Refused),
        }
        Ok(())
    }

    /// Submits the Readies of all groups as one write. This includes those with nothing to store,
    /// because their messages have to wait for the earlier writes.
    fn submit_readies(&mut self) -> MachineResult<()> {
        let mut batch = self.store.batch();
        let mut readies = Vec::new();
        for group in &mut self.groups {
            if let Some(ready) = group.ready() {
                batch = group.stage(&ready, batch, &mut self.requests)?;
                readies.push((group, ready));
            }
        }
        if readies.is_empty() {
            return Ok(());
        }

        let mut written = Vec::new();
        for (group, ready) in &mut readies {
            written.push(Written::take_from(group.id(), ready));
        }

        // The mistake of the control is to report the write before its callback does.
        if self.setup.control == Some(Control::EarlyAck) {
            self.sender
                .send(Input::Durable(std::mem::take(&mut written)))?;
        }

        let sender = self.sender.clone();
        batch.submit(move |result| match result {
            Ok(()) => drop(sender.send(Input::Durable(written))),
            Err(error) => drop(sender.send(Input::Failed(error))),
        })?;

        // The new entries are readable only now, which raft-rs requires before it advances.
        for (group, ready) in readies {
            self.network.send(group.advance(ready))?;
        }
        Ok(())
    }

    /// Reports a durable batch to raft-rs, and sends the messages that have waited for it.
    fn acknowledge(&mut self, readies: Vec<Written>) -> MachineResult<()> {
        if readies.iter().filter(|ready| ready.has_entries).count() > 1 {
            emit(&Event::SharedBatch);
        }

        for ready in readies {
            if ready.has_snapshot {
                emit(&Event::Installed { messages: 1 });
            }
            self.group(ready.group)?.on_durable(ready.number);
            self.network.send(ready.messages)?;
        }
        Ok(())
    }

    fn serve_reads(&mut self) -> MachineResult<()> {
        let contexts = Vec::from_iter(self.groups.iter_mut().flat_map(Group::take_readable));
        for context in contexts {
            let response = match self.requests.confirm_read(&context) {
                Some(Request::Get { key }) => Response::Register(self.get(key)?),
                Some(_) => Response::Replica(self.replica()?),
                None => continue,
            };
            self.requests.end(&context, response);
        }
        Ok(())
    }

    fn replica(&mut self) -> MachineResult<Replica> {
        Ok(Replica {
            applied_indexes: self.groups.iter().map(Group::applied_index).collect(),
            voters: Vec::from_iter(1..=self.setup.voters),
            learners: Vec::new(),
            registers: (0..KEYS)
                .map(|key| self.get(key))
                .collect::<MachineResult<_>>()?,
        })
    }

    fn get(&mut self, key: u64) -> MachineResult<Register> {
        Ok(self.group(group_of(key))?.get(key))
    }

    fn group(&mut self, id: u64) -> MachineResult<&mut Group> {
        Ok(self.groups.get_mut(id as usize).ok_or("unknown group")?)
    }
}

/// Opens the store, or creates it with all groups at the first start.
fn open_store(settings: &Settings) -> MachineResult<RaftStore> {
    let options = store_options(settings.setup).with_entry_cache_bytes(ENTRY_CACHE_BYTES);
    if settings.start == Start::Restart {
        return Ok(RaftStore::open(&settings.dir, options)?);
    }

    let store = RaftStore::create(&settings.dir, options)?;
    let mut batch = store.batch();
    for group in 0..GROUPS {
        let voters = (1..=settings.setup.voters).map(|node| Peer { group, node }.id());
        let state = Shard::new(group).encode();
        let storage = store.group(group)?;

        // A register without a row has its initial value.
        let part = if settings.setup.has_data_in_store {
            storage.batch().bootstrap_without_snapshot((voters, []))
        } else {
            storage.batch().bootstrap((voters, []), &state)
        };
        batch = batch.push(part);
    }

    batch.write()?;
    Ok(store)
}
