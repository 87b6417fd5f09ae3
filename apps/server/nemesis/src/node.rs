//! A node: its files, addresses and flags, and its process while it runs.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use clap::{Args as _, FromArgMatches as _};
use raft_rocks_server::settings::config::{self, Config, Settings};
use raft_rocks_server::testing::command;
use raft_rocks_testkit::free_address;

use crate::process::{Process, Program};
use crate::shim::{Control, Shim};

/// The rate of the scrub, which finds corruption within seconds.
const SCRUB_KIB: u64 = 10 << 10;
/// The same for a store with small files.
const SMALL_SCRUB_KIB: u64 = 1 << 10;

/// Flags of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flags {
    /// `--durability`.
    pub durability: &'static str,
    /// `--consistency`.
    pub consistency: &'static str,
    /// `--redirect`.
    pub redirect: &'static str,
    /// `--tick-ms`.
    pub tick_ms: u64,
    /// `--keep-entries`.
    pub keep_entries: u64,
    /// `--backend`.
    pub backend: &'static str,
    /// Whether the store needs little space, so that it can be copied often.
    pub has_small_files: bool,
}

impl Flags {
    /// Creates flags under which reads are linearizable, and writes survive a power cut.
    pub fn new(tick_ms: u64, keep_entries: u64) -> Self {
        Flags {
            durability: "high",
            consistency: "high",
            redirect: "forward",
            tick_ms,
            keep_entries,
            backend: "rocksdb",
            has_small_files: false,
        }
    }
}

/// Addresses of a node.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// For clients.
    pub client: SocketAddr,
    /// The node's own port for other nodes.
    pub peer: SocketAddr,
    /// The proxy through which other nodes reach it.
    pub advertised: SocketAddr,
    /// For the status page.
    pub http: SocketAddr,
}

impl Addresses {
    /// Returns free addresses.
    ///
    /// # Errors
    /// No port is free.
    pub fn free() -> Result<Self> {
        Ok(Addresses {
            client: free_address()?,
            peer: free_address()?,
            advertised: free_address()?,
            http: free_address()?,
        })
    }
}

/// A node.
pub struct Node {
    /// Its number in this program, from 1.
    pub number: usize,
    /// Its `--id`, which changes when it joins again after a removal.
    pub id: u64,
    /// Its addresses.
    pub addresses: Addresses,
    /// Its flags for the next start.
    pub flags: Flags,
    dir: PathBuf,
    log: PathBuf,
    shim: Option<(Shim, Control)>,
    process: Option<Process>,
    /// The number of its starts.
    starts: usize,
}

impl Node {
    /// Creates a stopped node with its files in `home`.
    ///
    /// # Errors
    /// The control file cannot be created.
    pub fn new(
        number: usize,
        addresses: Addresses,
        home: &Path,
        flags: Flags,
        shim: Option<&Shim>,
    ) -> Result<Self> {
        let shim = match shim {
            None => None,
            Some(shim) => {
                let control = Control::create(home.join(format!("control-{number}")))?;
                Some((shim.clone(), control))
            }
        };
        Ok(Node {
            number,
            id: number as u64,
            addresses,
            flags,
            dir: home.join(format!("node-{number}")),
            log: home.join(format!("node-{number}.log")),
            shim,
            process: None,
            starts: 0,
        })
    }

    /// Starts the node and returns its process id, if it has its own process. A node without a
    /// cluster joins that of `join`. `files_max` limits the file descriptors of the process.
    ///
    /// # Errors
    /// The node is running, or the process cannot be started.
    pub fn start(
        &mut self,
        program: &Program,
        join: &[SocketAddr],
        files_max: Option<u64>,
    ) -> Result<Option<i32>> {
        ensure!(!self.is_up(), "node {} is running", self.number);
        let is_upgraded = self.starts >= self.number;
        let arguments = self.arguments(join);
        let has_small_files = self.flags.has_small_files;
        self.starts += 1;

        let Some(program) = program.file(is_upgraded) else {
            let settings = settings(arguments, has_small_files)?;
            self.process = Some(Process::spawn(settings, &self.log));
            return Ok(None);
        };

        let mut command = command(program, files_max);
        let small_files = has_small_files.then_some("--small-files");
        command.arg("server").args(small_files);
        command.arg("--").args(arguments);
        if let Some((shim, control)) = &self.shim {
            shim.preload(&mut command, &self.dir, control);
        }

        let process = Process::start(command, &self.log)?;
        let pid = process.pid();
        self.process = Some(process);
        Ok(pid)
    }

    fn arguments(&self, join: &[SocketAddr]) -> Vec<OsString> {
        let addresses = &self.addresses;
        let flags = &self.flags;
        let mut words: Vec<String> = Vec::new();
        let mut add = |name: &str, value: &dyn std::fmt::Display| {
            words.extend([name.to_owned(), value.to_string()]);
        };

        add("--dir", &self.dir.display());
        add("--id", &self.id);
        add("--listen", &addresses.client);
        add("--peer-listen", &addresses.peer);
        add("--advertise", &addresses.advertised);
        add("--durability", &flags.durability);
        add("--consistency", &flags.consistency);
        add("--redirect", &flags.redirect);
        add("--tick-ms", &flags.tick_ms);
        add("--keep-entries", &flags.keep_entries);
        let scrub_kib = if flags.has_small_files {
            SMALL_SCRUB_KIB
        } else {
            SCRUB_KIB
        };
        add("--scrub-kib", &scrub_kib);
        add("--backend", &flags.backend);
        add("--http-listen", &addresses.http);
        if !join.is_empty() {
            let join: Vec<_> = join.iter().map(SocketAddr::to_string).collect();
            add("--join", &join.join(","));
        }
        words.into_iter().map(OsString::from).collect()
    }

    /// Returns the process.
    ///
    /// # Errors
    /// The node is stopped.
    pub fn process(&self) -> Result<&Process> {
        let process = self.process.as_ref();
        process.with_context(|| format!("node {} is stopped", self.number))
    }

    /// Takes the process in order to end it.
    ///
    /// # Errors
    /// The node is stopped.
    pub fn take_process(&mut self) -> Result<Process> {
        let process = self.process.take();
        process.with_context(|| format!("node {} is stopped", self.number))
    }

    /// Returns whether the node was started and not stopped since. It may have exited by itself.
    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Returns the exit status if the node has exited by itself.
    pub fn exit_status(&mut self) -> Option<std::process::ExitStatus> {
        self.process.as_mut()?.exit_status()
    }

    /// Returns the control of the node's disk and clock.
    ///
    /// # Errors
    /// The cluster runs without a shim.
    pub fn control(&self) -> Result<&Control> {
        let shim = self.shim.as_ref();
        Ok(&shim.context("the cluster runs without a shim")?.1)
    }

    /// Deletes the data of a stopped node.
    ///
    /// # Errors
    /// The node is running, or a file cannot be deleted.
    pub fn wipe(&self) -> Result<()> {
        ensure!(!self.is_up(), "node {} is running", self.number);
        std::fs::remove_dir_all(&self.dir).context("wiping a node")
    }

    /// Returns the data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the output of the node since its first start.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Returns the last line of the output, which has the error of a node that has failed.
    pub fn last_line(&self) -> String {
        let log = self.log();
        log.lines().next_back().unwrap_or_default().to_owned()
    }
}

/// Changes settings for which the server has no flags: with `has_small_files`, the store
/// needs little space.
pub fn configure(settings: &mut Settings, has_small_files: bool) {
    if has_small_files {
        settings.store.memtable_bytes = Some(64 << 10);
        settings.store.reserve_bytes = Some(0);
    }
}

fn settings(arguments: Vec<OsString>, has_small_files: bool) -> Result<Settings> {
    let name = "raft-rocks-server";
    let command = Config::augment_args(clap::Command::new(name));
    let words = std::iter::once(name.into()).chain(arguments).collect();
    let config = Config::from_arg_matches(&config::parse(command, words)?)?;
    let mut settings = Settings::load(config)?;
    configure(&mut settings, has_small_files);
    Ok(settings)
}
