//! A `Host` for each store.

use anyhow::{Context as _, Result, bail};
use raft_rocks::RaftStore;
use raft_rocks_node::{Context, Host, HostConfig, HostEvent, MachineResult, Outcome, RowMachine};

use super::load::{Contender, FAMILY, KEY_LEN, VOTERS, command};

pub struct Rows;

impl RowMachine for Rows {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<()> {
        let (key, value) = command.split_at(KEY_LEN);
        context.put(FAMILY, key, value);
        Ok(())
    }
}

pub struct Hosts {
    /// The hosts of the nodes from 1 on.
    hosts: Vec<Host<Rows>>,
    groups: u64,
}

fn open(store: &RaftStore) -> Result<Host<Rows>> {
    Ok(Host::open(store.clone(), HostConfig::new("hosts"), |_| {
        Ok(Rows)
    })?)
}

impl Hosts {
    fn leaders(&mut self) -> Result<&mut Host<Rows>> {
        self.hosts.first_mut().context("there is no host")
    }

    /// Returns the number of commands that have been applied for their proposers.
    fn settle(&mut self) -> Result<u64> {
        let mut applied = 0;
        loop {
            let mut sent = Vec::new();
            for host in &mut self.hosts {
                for event in host.handle_readies(|envelope| sent.push(envelope))? {
                    match event {
                        HostEvent::Ended {
                            outcome: Outcome::Applied(()),
                            ..
                        } => applied += 1,
                        other => bail!("{other:?}"),
                    }
                }
            }
            if sent.is_empty() {
                return Ok(applied);
            }

            for envelope in sent {
                let host = self.hosts.get_mut(envelope.to() as usize - 1);
                host.context("unknown receiver")?.step(envelope)?;
            }
        }
    }
}

impl Contender for Hosts {
    fn create(stores: &[RaftStore], groups: u64) -> Result<Self> {
        let voters = Vec::from_iter(VOTERS.into_iter().take(stores.len()));
        let mut hosts = Vec::new();
        for (store, id) in stores.iter().zip(VOTERS) {
            let mut host = open(store)?;
            host.bootstrap(0..groups, id, &voters)?;
            hosts.push(host);
        }

        let mut hosts = Hosts { hosts, groups };
        for group in 0..groups {
            hosts.leaders()?.node(group)?.campaign();
        }
        hosts.settle()?;
        Ok(hosts)
    }

    fn restart(store: &RaftStore, _: u64) -> Result<()> {
        open(store).map(drop)
    }

    fn propose(&mut self) -> Result<u64> {
        for group in 0..self.groups {
            self.leaders()?.node(group)?.propose(command(group))?;
        }
        self.settle()
    }

    fn tick(&mut self) -> Result<()> {
        self.hosts.iter_mut().for_each(Host::tick);
        self.settle().map(drop)
    }
}
