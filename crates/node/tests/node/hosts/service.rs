//! Hosts of a small key-value service, which pass their messages on at once.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raft::eraftpb::ConfChangeType;
use raft_rocks::{RaftStore, StoreOptions};
use raft_rocks_node::{
    Context, Envelope, Error, Host, HostConfig, HostEvent, MachineResult, Outcome, RequestId,
    Result, RowMachine,
};
use raft_rocks_testkit::{scratch, small_files};
use tempfile::TempDir;

use crate::common::deadline::LoopDeadline;
use crate::common::noise;
use crate::harness::setup::CLUSTER;

pub const FAMILY: &str = "pairs";

/// A machine whose command `keys` returns all its keys, from the last to the first.
#[derive(Default)]
pub struct Pairs {
    /// Whether the command `fail` succeeds.
    pub is_mended: bool,
}

impl RowMachine for Pairs {
    type Output = Vec<String>;

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Vec<String>> {
        let mut keys = Vec::new();
        let words = Vec::from_iter(str::from_utf8(command)?.split(' '));
        match *words {
            ["put", key, value] => context.put(FAMILY, key, value),
            ["fill", key, len] => context.put(FAMILY, key, noise(len.parse()?)),
            ["append", key, value] => {
                let old = context.get(FAMILY, key)?.unwrap_or_default();
                context.put(FAMILY, key, [&old, value.as_bytes()].concat());
            }
            ["clear"] => context.delete_range(FAMILY, ..),
            ["keys"] => {
                for row in context.stored()?.scan_reverse(FAMILY, ..)? {
                    keys.push(String::from_utf8(row?.0.into())?);
                }
            }
            ["fail"] if self.is_mended => {}
            _ => return Err("as commanded".into()),
        }
        Ok(keys)
    }
}

pub fn options() -> StoreOptions {
    small_files().with_column_families([FAMILY])
}

/// The hosts from 1 on. The last digit of a node's id is the number of its host.
pub struct Service {
    pub hosts: BTreeMap<u64, Host<Pairs>>,
    pub config: HostConfig,
    pub outcomes: BTreeMap<RequestId, Outcome<Vec<String>>>,
    /// The error of each group that has stopped on some host.
    pub stops: BTreeMap<u64, Error>,
    /// All messages so far, including the lost ones.
    pub sent: Vec<Envelope>,
    pub loses: fn(&Envelope) -> bool,
    root: TempDir,
}

impl Service {
    /// Returns a service whose groups from 0 on have the voters 1 to `voters`, and the leader 1.
    pub fn new(voters: u64, groups: u64) -> Self {
        Service::with(voters, groups, HostConfig::new(CLUSTER))
    }

    pub fn with(voters: u64, groups: u64, config: HostConfig) -> Self {
        let mut service = Service {
            hosts: BTreeMap::new(),
            config,
            outcomes: BTreeMap::new(),
            stops: BTreeMap::new(),
            sent: Vec::new(),
            loses: |_| false,
            root: scratch().unwrap(),
        };

        let voters = Vec::from_iter(1..=voters);
        for &id in &voters {
            service
                .open(id)
                .unwrap()
                .bootstrap(0..groups, id, &voters)
                .unwrap();
        }
        for group in 0..groups {
            service.host(1).node(group).unwrap().campaign();
        }
        service.settle();
        service
    }

    pub fn dir(&self, number: u64) -> PathBuf {
        self.root.path().join(number.to_string())
    }

    /// Stops a host if it runs, and opens or creates its store.
    pub fn store(&mut self, number: u64) -> RaftStore {
        self.hosts.remove(&number);
        RaftStore::open_or_create(self.dir(number), options()).unwrap()
    }

    /// Starts or restarts a host.
    pub fn open(&mut self, number: u64) -> Result<&mut Host<Pairs>> {
        let host = Host::open(self.store(number), self.config.clone(), |_| {
            Ok(Pairs::default())
        })?;
        Ok(self.hosts.entry(number).or_insert(host))
    }

    pub fn host(&mut self, number: u64) -> &mut Host<Pairs> {
        self.hosts.get_mut(&number).unwrap()
    }

    /// Lets each host handle its Readies, and then take its messages. Returns whether there were any.
    pub fn exchange(&mut self) -> bool {
        let mut sent = Vec::new();
        for host in self.hosts.values_mut() {
            for event in host.handle_readies(|envelope| sent.push(envelope)).unwrap() {
                let is_new = match event {
                    HostEvent::Ended {
                        request, outcome, ..
                    } => self.outcomes.insert(request, outcome).is_none(),
                    HostEvent::Stopped { group, error } => {
                        self.stops.insert(group, error).is_none()
                    }
                };
                assert!(is_new, "an event is repeated");
            }
        }

        for envelope in sent.iter().filter(|envelope| !(self.loses)(envelope)) {
            if let Some(host) = self.hosts.get_mut(&(envelope.to() % 10)) {
                host.step(envelope.clone()).unwrap();
            }
        }
        let has_messages = !sent.is_empty();
        self.sent.extend(sent);
        has_messages
    }

    pub fn settle(&mut self) {
        let deadline = LoopDeadline::start("no message is left");
        while self.exchange() {
            deadline.check();
        }
    }

    /// Runs a tick, after the jobs of snapshots have ended.
    pub fn tick(&mut self) {
        for host in self.hosts.values_mut() {
            for group in Vec::from_iter(host.groups()) {
                host.node(group).unwrap().wait_for_snapshot().unwrap();
            }
            host.tick();
        }
        self.settle();
    }

    #[track_caller]
    pub fn tick_until(&mut self, mut condition: impl FnMut(&mut Service) -> bool) {
        for _ in 0..2000 {
            if condition(self) {
                return;
            }
            self.tick();
        }
        panic!("the condition does not hold after 100 election timeouts");
    }

    /// Proposes a command on host 1, without handling it.
    pub fn propose(&mut self, group: u64, command: &str) -> RequestId {
        self.host(1).node(group).unwrap().propose(command).unwrap()
    }

    /// Applies a command on all hosts, and returns its output.
    #[track_caller]
    pub fn apply(&mut self, group: u64, command: &str) -> Vec<String> {
        let request = self.propose(group, command);
        self.settle();
        match self.outcomes.remove(&request) {
            Some(Outcome::Applied(keys)) => keys,
            other => panic!("{command} ends as {other:?}"),
        }
    }

    pub fn begin_change(&mut self, group: u64, action: ConfChangeType, id: u64) {
        let node = self.host(1).node(group).unwrap();
        node.change_members(&[(action, id)]).unwrap();
    }

    /// Returns a value in the replica of a group on a host.
    pub fn get(&self, number: u64, group: u64, key: &str) -> Option<String> {
        let rows = self.hosts[&number].get(group).unwrap().storage().reader();
        let value = rows.get(FAMILY, key).unwrap()?;
        Some(String::from_utf8_lossy(&value).into())
    }
}
