//! A service of locks with expiring leases, whose data is in the store.
//!
//! The guide explains it in "State machines".
#![allow(missing_docs, reason = "the items are public only for the tests")]

use std::collections::BTreeMap;
use std::sync::mpsc::{Sender, channel};

use raft_rocks::node::{Context, DurableNode, MachineResult, NodeConfig, RowMachine};
use raft_rocks::{RaftMachineStorage, StoreOptions};

/// The lease of each lock, by the lock's name.
pub const LOCKS: &str = "locks";
/// The number and the output of each client's last request, by the client's name.
pub const CLIENTS: &str = "clients";

/// The commands of this version. Their encodings and effects must never change.
pub enum Command<'a> {
    /// `acquire LOCK CLIENT NUMBER TICKS` takes a free lock, or renews the client's own lease.
    Acquire {
        lock: &'a str,
        client: &'a str,
        number: u64,
        ticks: u64,
    },
    /// `release LOCK TOKEN` frees a lock, unless it was acquired again since that token.
    Release { lock: &'a str, token: u64 },
}

impl<'a> Command<'a> {
    pub fn parse(command: &'a str) -> MachineResult<Self> {
        match Vec::from_iter(command.split(' '))[..] {
            ["acquire", lock, client, number, ticks] => Ok(Command::Acquire {
                lock,
                client,
                number: number.parse()?,
                ticks: ticks.parse()?,
            }),
            ["release", lock, token] => Ok(Command::Release {
                lock,
                token: token.parse()?,
            }),
            _ => Err(format!("this version does not know the command {command:?}").into()),
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Lease {
    pub client: String,
    /// The index of the command that has granted the lease. It grows with each grant.
    pub token: u64,
    pub ticks: u64,
}

pub struct Locks {
    /// A copy of the rows of `LOCKS`, for the timers.
    pub leases: BTreeMap<String, Lease>,
    changes: Sender<Change>,
}

impl RowMachine for Locks {
    type Output = String;

    fn families(&self) -> Vec<&str> {
        vec![LOCKS, CLIENTS]
    }

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        Command::parse(str::from_utf8(command)?).map(drop)
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<String> {
        // The leader has parsed the command, so an error here means that it has a later version.
        match Command::parse(str::from_utf8(command)?)? {
            Command::Acquire {
                lock,
                client,
                number,
                ticks,
            } => apply_once(client, number, context, |context| {
                self.acquire(lock, client, ticks, context)
            }),
            Command::Release { lock, token } => Ok(self.release(lock, token, context)),
        }
    }

    fn reload(&mut self, context: &Context) -> MachineResult<()> {
        self.leases.clear();
        for row in context.stored()?.scan(LOCKS, ..)? {
            let (lock, value) = row?;
            let (client, token, ticks) = serde_json::from_slice(&value)?;
            self.leases.insert(
                String::from_utf8(lock.into())?,
                Lease {
                    client,
                    token,
                    ticks,
                },
            );
        }

        drop(self.changes.send(Change::All));
        Ok(())
    }
}

impl Locks {
    pub fn new(changes: Sender<Change>) -> Self {
        Locks {
            leases: BTreeMap::new(),
            changes,
        }
    }

    fn acquire(
        &mut self,
        lock: &str,
        client: &str,
        ticks: u64,
        context: &mut Context,
    ) -> MachineResult<String> {
        if let Some(lease) = self.leases.get(lock)
            && lease.client != client
        {
            return Ok(format!("held by {}", lease.client));
        }

        let token = context.index();
        context.put(LOCKS, lock, serde_json::to_vec(&(client, token, ticks))?);
        self.leases.insert(
            lock.into(),
            Lease {
                client: client.into(),
                token,
                ticks,
            },
        );
        drop(self.changes.send(Change::Lock(lock.into())));
        Ok(format!("token {token}"))
    }

    fn release(&mut self, lock: &str, token: u64, context: &mut Context) -> String {
        if self
            .leases
            .get(lock)
            .is_none_or(|lease| lease.token != token)
        {
            return "not held with this token".into();
        }

        context.delete(LOCKS, lock);
        self.leases.remove(lock);
        drop(self.changes.send(Change::Lock(lock.into())));
        "released".into()
    }
}

/// Runs a client's request unless it has run before, and returns its first output.
fn apply_once(
    client: &str,
    number: u64,
    context: &mut Context,
    run: impl FnOnce(&mut Context) -> MachineResult<String>,
) -> MachineResult<String> {
    if let Some(last) = context.get(CLIENTS, client)? {
        let (last_number, last_output): (u64, String) = serde_json::from_slice(&last)?;
        if number == last_number {
            return Ok(last_output);
        }
        if number < last_number {
            return Ok("outdated".into());
        }
    }

    let output = run(context)?;
    context.put(CLIENTS, client, serde_json::to_vec(&(number, &output))?);
    Ok(output)
}

/// The leader's timers. They are no part of the replicated state.
#[derive(Default)]
pub struct Timers {
    term: Option<u64>,
    /// The ticks for which this leader has known each lease, by token.
    ages: BTreeMap<u64, u64>,
}

impl Timers {
    /// Proposes the release of each expired lease. Call this at each tick, on every member.
    pub fn tick(&mut self, node: &mut DurableNode<Locks>) {
        let ages = std::mem::take(&mut self.ages);
        let former_term = std::mem::replace(&mut self.term, node.leading_term());
        if self.term.is_none() || self.term != former_term {
            return;
        }

        let mut releases = Vec::new();
        for (lock, lease) in &node.machine().leases {
            let age = ages.get(&lease.token).map_or(0, |age| age + 1);
            self.ages.insert(lease.token, age);
            if age >= lease.ticks {
                releases.push(format!("release {lock} {}", lease.token));
            }
        }

        // After a refusal or a loss, the next tick tries again. A second release has no effect.
        for release in releases {
            drop(node.propose(release));
        }
    }
}

/// A reason for watchers to read again.
#[derive(Debug, PartialEq)]
pub enum Change {
    Lock(String),
    /// The node has started or restored a snapshot, so any lock may have changed.
    All,
}

fn main() -> MachineResult<()> {
    let dir = tempfile::tempdir()?;
    let (sender, changes) = channel();
    let locks = Locks::new(sender);
    let options = StoreOptions::default().with_column_families(locks.families());
    let storage = RaftMachineStorage::create(&dir, options)?;
    let mut node = DurableNode::bootstrap(storage, NodeConfig::new("locks", 1), locks, &[1])?;

    node.propose("acquire printer alice 1 20")?;

    let mut timers = Timers::default();
    for tick in 0..30 {
        node.tick();
        timers.tick(&mut node);
        node.handle_readies(drop)?;

        // Only now are the rows of these changes in the store.
        for change in changes.try_iter() {
            let held = node.storage().store().database().scan(LOCKS, ..)?.count();
            println!("tick {tick}: {change:?}, {held} held");
        }
    }
    Ok(())
}
