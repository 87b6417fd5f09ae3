//! The processes of the example on this machine, each behind a proxy and with its own certificate.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use fastrand::Rng;
use nix::sys::signal::Signal;
use raft_rocks::tools::{Change, Locked};
use raft_rocks::{RaftStore, keys};
use raft_rocks_cluster_testkit::{Process, command, free_address};
use raft_rocks_driver::{NodeNumber, store_options};
use raft_rocks_driver_grpc::Party;
use raft_rocks_driver_grpc::certs::Authority;
use raft_rocks_testkit::small_files;

use super::client::Client;
use crate::dialer::Dialers;
use crate::proxy::Network;
use crate::until;

/// The remedies by their messages, the most drastic one first.
const REMEDIES: [(&str, &str); 2] = [
    ("as a replacement of", "replacement"),
    ("the store was corrupt", "repair"),
];

/// A host, which may be down.
pub struct Host {
    pub dir: PathBuf,
    /// The proxy through which other hosts reach it.
    pub advertised: SocketAddr,
    peers: SocketAddr,
    clients: SocketAddr,
    process: Option<Process>,
}

impl Host {
    pub fn client(&self) -> Client {
        Client::new(self.clients)
    }

    /// Returns the files of the authority, the certificate and the key.
    fn tls_files(&self) -> [PathBuf; 3] {
        ["ca", "pem", "key"].map(|extension| self.dir.with_extension(extension))
    }

    /// Returns what the running process has done about corruption.
    pub fn remedy(&self) -> Option<&'static str> {
        let log = self.log();
        let found = REMEDIES.iter().find(|(message, _)| log.contains(message));
        found.map(|(_, name)| *name)
    }

    /// Overwrites a committed entry in up to three groups of this stopped host, and returns their
    /// number. Random corruption of files hardly ever leaves a store that can be repaired.
    pub fn corrupt_entries(&self, rng: &mut Rng) -> Result<usize> {
        let dir = self.dir.join("store");
        let mut keys = Vec::new();
        let store = RaftStore::open_or_create(&dir, store_options(small_files()))?;
        for group in store.groups()? {
            let storage = store.group(group)?;
            let committed = Vec::from_iter(storage.log_range().start..storage.hard_state().commit);
            keys.extend(rng.choice(committed).map(|index| keys::entry(group, index)));
        }
        drop(store);

        let corruption = keys
            .into_iter()
            .map(|key| Change::Put(key, b"corrupt".to_vec()));
        let corruption = rng.choose_multiple(corruption, 3);
        Locked::take(&dir)?.edit(None)?.write(&corruption)?;
        Ok(corruption.len())
    }

    /// Returns the output of the running process.
    fn log(&self) -> String {
        self.process.as_ref().map(Process::log).unwrap_or_default()
    }
}

/// The hosts of one history, numbered from 0. The drop kills them.
pub struct Hosts {
    pub network: Network,
    program: PathBuf,
    dialers: Dialers,
    all: Vec<Host>,
}

impl Hosts {
    /// Prepares hosts with their files in `dir`, without starting them.
    pub async fn new(program: &Path, dir: &Path, count: usize) -> Result<Self> {
        let dialers = Dialers::default();
        let mut network = Network::new(dialers.clone());
        let mut all = Vec::new();
        let authority = Authority::new("sharded")?;
        for at in 0..count {
            let host = Host {
                dir: dir.join(format!("host-{at}")),
                advertised: free_address()?,
                peers: free_address()?,
                clients: free_address()?,
                process: None,
            };
            let own = authority.issue(&Party::Node(NodeNumber(at as u64 + 1)))?;
            let texts = [&authority.pem().certificate, &own.certificate, &own.key];
            for (path, text) in host.tls_files().iter().zip(texts) {
                fs::write(path, text)?;
            }
            network.proxy(at, host.advertised, host.peers).await?;
            all.push(host);
        }
        Ok(Hosts {
            network,
            program: program.to_owned(),
            dialers,
            all,
        })
    }

    pub fn get(&self, at: usize) -> Result<&Host> {
        self.all.get(at).context("no such host")
    }

    pub fn start(&mut self, at: usize) -> Result<()> {
        let host = self.all.get_mut(at).context("no such host")?;
        let mut command = command(&self.program, None);
        command.env("RUST_LOG", "warn,raft_rocks_driver::recovery=info,raft_rocks_driver::host::streams=info,raft_rocks_driver_grpc=info");
        command.arg("counter").arg(&host.dir).args([
            format!("--clients={}", host.clients),
            format!("--peers={}", host.peers),
            format!("--advertise={}", host.advertised),
        ]);
        command.arg("--tls").args(host.tls_files());

        let process = Process::start(&mut command, &host.dir.with_extension("log"))?;
        self.dialers.set(at, process.pid().as_raw());
        host.process = Some(process);
        Ok(())
    }

    /// Kills a host (SIGKILL) and waits for its exit.
    pub fn kill(&mut self, at: usize) -> Result<()> {
        self.ensure_none_exited()?;
        self.dialers.remove(at);
        self.all.get_mut(at).context("no such host")?.process = None;
        Ok(())
    }

    /// Terminates a host (SIGTERM), which must exit without an error.
    pub async fn terminate(&mut self, at: usize) -> Result<()> {
        self.ensure_none_exited()?;
        let host = self.all.get_mut(at).context("no such host")?;
        let mut process = host.process.take().context("the host is down")?;
        process.signal(Signal::SIGTERM)?;
        let status = until("the host exits", async || process.exit_status()).await?;
        self.dialers.remove(at);
        ensure!(
            status.success(),
            "host {at} ended ({status}): {:?}",
            process.log().lines().last()
        );
        Ok(())
    }

    /// Fails if a process has exited by itself.
    pub fn ensure_none_exited(&mut self) -> Result<()> {
        for (at, host) in self.all.iter_mut().enumerate() {
            if let Some(status) = host.process.as_mut().and_then(Process::exit_status) {
                let log = host.log();
                bail!("host {at} ended ({status}): {:?}", log.lines().last());
            }
        }
        Ok(())
    }
}
