//! The flags, and the runtime's options that follow from them.

mod usage;
mod variables;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::builder::{PathBufValueParser, TypedValueParser as _};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, ValueEnum, value_parser};
use raft_rocks::{FsyncPolicy, ScrubPolicy, StoreOptions};
use raft_rocks_grpc::{Options, Tls};

use crate::address::{self, List, is_loopback};

/// Outlasts an election. It is below the 5 s after which redis-py sends a command again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
const ELECTION_TICKS: usize = 10;

/// The value of `--http-listen` that disables HTTP.
const OFF: &str = "off";

/// Node of a replicated key-value store with the Redis protocol and HTTP. Without options it starts
/// a single-node cluster.
#[derive(Clone, Debug, Parser)]
#[command(
    name = "raft-rocks-server",
    version,
    args_override_self = true,
    after_help = "Every option has a variable, such as RAFT_ROCKS_PEER_LISTEN for --peer-listen. \
                  For an option without a value, set it to `true` or `false`. A flag overrides its variable."
)]
pub struct Config {
    /// Number of the node in its cluster [default: from the certificate, or an unused one]
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    pub number: Option<u64>,

    /// Data directory
    #[arg(long, default_value = "data", value_parser = PathBufValueParser::new().try_map(directory))]
    pub dir: PathBuf,

    /// Address for Redis clients
    #[arg(long, value_name = "HOST:PORT", value_parser = address::parse, default_value = "127.0.0.1:7481")]
    pub listen: String,

    /// Address for other nodes and raft-rocks-ctl
    #[arg(long, value_name = "HOST:PORT", value_parser = address::parse, default_value = "127.0.0.1:7482")]
    peer_listen: String,

    /// Address for the status page, the HTTP API and the metrics, or `off`
    #[arg(long, value_name = "HOST:PORT", value_parser = address_or_off, default_value = "127.0.0.1:7483")]
    http_listen: String,

    /// Address under which other nodes reach this one [default: --peer-listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = address::parse)]
    advertise: Option<String>,

    /// Address under which Redis clients reach this node [default: --listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = address::parse)]
    pub client_advertise: Option<String>,

    /// Address under which HTTP clients reach this node [default: --http-listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = address::parse)]
    pub http_advertise: Option<String>,

    /// Further host names that HTTP clients may use, separated by commas or spaces
    #[arg(long, value_name = "HOST", value_parser = hosts, num_args = 1..)]
    http_host: Vec<List>,

    /// Peer addresses of all nodes, separated by commas or spaces. An empty node joins their
    /// cluster, or waits for `raft-rocks-ctl init`
    #[arg(long, value_name = "HOST:PORT", value_parser = address::parse_seeds, num_args = 1..)]
    join: Vec<List>,

    /// Wait until a member adds this empty node, with RAFTADDPEER or `raft-rocks-ctl add`
    #[arg(long)]
    await_invitation: bool,

    /// Continue as a new single-node cluster after a removal
    #[arg(long)]
    pub alone_when_removed: bool,

    /// Replace the lost cluster CLUSTER by a new one, which has the data of the node NUMBER
    #[arg(long, value_name = "CLUSTER/NUMBER", value_parser = survivor)]
    pub force_new_cluster: Option<String>,

    /// When an acknowledged write survives a power failure
    #[arg(long, value_enum, default_value_t = Durability::High)]
    durability: Durability,

    /// The state that a read returns
    #[arg(long, value_enum, default_value_t = ReadLevel::High)]
    pub consistency: ReadLevel,

    /// What a follower does with a request for the leader
    #[arg(long, value_enum, default_value_t = Redirect::Forward)]
    pub redirect: Redirect,

    // A key may be given in place of these paths, and clap would quote it as an unknown flag.
    /// Certificate of the cluster's authority; see `raft-rocks-ctl certs`
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_cert",
        allow_hyphen_values = true
    )]
    tls_ca: Option<PathBuf>,

    /// Certificate of the node
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_key",
        allow_hyphen_values = true
    )]
    tls_cert: Option<PathBuf>,

    /// Private key of the node
    #[arg(
        long,
        value_name = "FILE",
        requires = "tls_ca",
        allow_hyphen_values = true
    )]
    tls_key: Option<PathBuf>,

    /// Allow peer addresses beyond loopback without certificates
    #[arg(long)]
    insecure: bool,

    /// Allow client addresses beyond loopback. Any host that reaches them can change data and members
    #[arg(long)]
    insecure_clients: bool,

    /// Log level: error, warn, info, debug or trace
    #[arg(long, value_name = "LEVEL", default_value = "info", value_parser = log_level)]
    pub log_level: log::LevelFilter,

    /// Length of a tick in milliseconds; an election begins after 10 to 20 ticks
    #[arg(long, value_name = "MS", default_value_t = 100, value_parser = value_parser!(u64).range(1..=60_000))]
    tick_ms: u64,

    /// Most log entries kept for followers that lag [default: no limit]
    #[arg(long, value_name = "N")]
    keep_entries: Option<u64>,

    /// Mebibytes of log entries kept for followers that lag
    #[arg(long, value_name = "MIB", default_value_t = 16)]
    keep_mib: u32,

    /// Directory on another device for the write-ahead logs [default: in --dir]
    #[arg(long, value_name = "DIR", value_parser = PathBufValueParser::new().try_map(directory))]
    wal_dir: Option<PathBuf>,

    /// Mebibytes set aside for a start on a full disk; 0 frees them [default: the store's]
    #[arg(long, value_name = "MIB")]
    reserve_mib: Option<u32>,

    /// Kibibytes of the store to check for corruption per second; 0: only on request
    #[arg(long, value_name = "KIB", default_value_t = 1024)]
    scrub_kib: u32,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Durability {
    /// Once the operating system has written it
    Low,
    /// After one second
    Medium,
    /// Always
    High,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReadLevel {
    /// That of this node, which may be stale
    Low,
    /// That of the leader, which may just have been replaced
    Medium,
    /// One with all acknowledged writes (linearizable)
    High,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Redirect {
    /// Name the leader, with -TRY or status 307
    Try,
    /// Forward the request
    Forward,
}

impl Config {
    /// Reads the flags and their variables. Exits after a mistake, and after the help.
    pub fn from_process() -> Self {
        let mut known = Vec::new();
        let mut command = Config::command().mut_args(|flag| {
            let variable = variables::name_of(flag.get_id().as_str());
            known.push(variable.clone());
            flag.env(variable).hide_env(true)
        });

        let config = command
            .try_get_matches_from_mut(std::env::args_os())
            .and_then(|matches| Config::from_arg_matches(&matches))
            .unwrap_or_else(|error| usage::printable_usage_error(error).exit());

        if let Some(name) = variables::find_unknown(std::env::vars_os(), &known) {
            let text = format!(
                "the variable {name:?} is no option; correct its name, or unset it; for instance, \
                 that of --dir is RAFT_ROCKS_DIR"
            );
            command.error(ErrorKind::UnknownArgument, text).exit();
        }
        config
    }

    /// Refuses addresses that would expose the node without the operator's consent, and addresses
    /// that the node would publish although no other machine can connect to them.
    pub fn check(&self) -> anyhow::Result<()> {
        let mut client_ports = vec![("--listen", self.listen.as_str())];
        client_ports.extend(self.http_listen().map(|address| ("--http-listen", address)));
        for (flag, address) in client_ports {
            ensure!(
                self.insecure_clients || is_loopback(address),
                "{flag} {address} is beyond loopback, and clients are not authenticated; in a \
                 trusted network, give --insecure-clients"
            );
        }

        let mut peers = vec![("--peer-listen", self.peer_listen.as_str())];
        peers.push(("--advertise", self.peer_address()));
        peers.extend(self.seeds().map(|seed| ("--join", seed.as_str())));
        for (flag, address) in peers {
            ensure!(
                self.tls_ca.is_some() || self.insecure || is_loopback(address),
                "{flag} {address} is beyond loopback; give --tls-ca, --tls-cert and --tls-key (see \
                 `raft-rocks-ctl certs`), or --insecure in a trusted network"
            );
        }

        let redis = self.client_advertise.as_ref().unwrap_or(&self.listen);
        check_is_reachable("--advertise", self.peer_address())?;
        check_is_reachable("--client-advertise", redis)?;
        if let Some(http) = self.http_listen() {
            let http = self.http_advertise.as_deref().unwrap_or(http);
            check_is_reachable("--http-advertise", http)?;
        }
        Ok(())
    }

    pub fn http_listen(&self) -> Option<&str> {
        (self.http_listen != OFF).then_some(&self.http_listen)
    }

    pub fn http_hosts(&self) -> impl Iterator<Item = &String> {
        self.http_host.iter().flat_map(|list| &list.0)
    }

    fn seeds(&self) -> impl Iterator<Item = &String> {
        self.join.iter().flat_map(|list| &list.0)
    }

    fn peer_address(&self) -> &str {
        self.advertise.as_ref().unwrap_or(&self.peer_listen)
    }

    /// Returns whether an empty node creates a cluster by itself. That is convenient for a trial. On
    /// a network it would hide the loss of a disk, so an operator has to run `init` there.
    pub fn starts_alone(&self) -> bool {
        let is_local = is_loopback(&self.peer_listen) && is_loopback(self.peer_address());
        is_local && self.join.is_empty() && !self.await_invitation
    }

    /// Reads the certificates, if there are any. The runtime reads them again when they change.
    pub fn read_tls(&self) -> anyhow::Result<Option<Tls>> {
        let (Some(authority), Some(certificate), Some(key)) =
            (&self.tls_ca, &self.tls_cert, &self.tls_key)
        else {
            return Ok(None);
        };

        let tls = Tls::read(authority, certificate, key);
        Ok(Some(
            tls.context("check --tls-ca, --tls-cert and --tls-key")?,
        ))
    }

    pub fn node_options(&self, tls: Option<Tls>) -> Options {
        let mut options = Options::new(self.peer_address())
            .listen_on(&self.peer_listen)
            .seeds(self.seeds())
            .tick(Duration::from_millis(self.tick_ms))
            .timeout(REQUEST_TIMEOUT)
            .store(self.store_options())
            .node_config(|node| {
                node.raft.election_tick = ELECTION_TICKS;
                node.raft.heartbeat_tick = 1;
                node.kept_entries = self.keep_entries;
                node.kept_bytes = u64::from(self.keep_mib) << 20;
            });

        if let Some(number) = self.number {
            options = options.number(number);
        }
        if let Some(tls) = tls {
            options = options.tls(tls);
        }
        if let Some(survivor) = &self.force_new_cluster {
            options = options.force_new_cluster(survivor);
        }
        if self.insecure {
            options = options.insecure();
        }
        options
    }

    fn store_options(&self) -> StoreOptions {
        let mut store = StoreOptions::default();
        store.wal_dir.clone_from(&self.wal_dir);
        store.reserve_bytes = self.reserve_mib.map(|mib| u64::from(mib) << 20);

        store.fsync = match self.durability {
            Durability::Low => FsyncPolicy::Never,
            Durability::Medium => FsyncPolicy::Interval(Duration::from_secs(1)),
            Durability::High => FsyncPolicy::Always,
        };
        store.scrub = match u64::from(self.scrub_kib) << 10 {
            0 => ScrubPolicy::OnDemand,
            bytes_per_second => ScrubPolicy::Continuous { bytes_per_second },
        };
        store
    }
}

/// Refuses a path with remains of the file or the shell that it came from. The server would create
/// that directory next to the intended one, and start empty.
fn directory(path: PathBuf) -> Result<PathBuf, &'static str> {
    let text = path.to_string_lossy();
    let is_invisible = |letter: char| letter.is_control() || letter == '\u{feff}';

    if text.contains(is_invisible) {
        Err("it has an invisible character; if it is from a file, save that with Unix line ends")
    } else if text.trim() != text {
        Err("it begins or ends with a space; remove that")
    } else if text.starts_with(['"', '\'', '~']) {
        Err("it begins with a quote or a tilde, which no shell has removed; give the plain path")
    } else {
        Ok(path)
    }
}

fn address_or_off(text: &str) -> Result<String, String> {
    if text.trim() == OFF {
        return Ok(OFF.to_owned());
    }
    address::parse(text)
}

fn hosts(text: &str) -> Result<List, Infallible> {
    Ok(address::split(text))
}

fn survivor(text: &str) -> Result<String, &'static str> {
    match text.split_once('/') {
        Some((_, number)) if number.parse::<u64>().is_ok() => Ok(text.to_owned()),
        _ => Err("give the id of the lost cluster, a slash, and the number of the survivor"),
    }
}

fn log_level(text: &str) -> Result<log::LevelFilter, &'static str> {
    text.parse()
        .map_err(|_| "give error, warn, info, debug or trace")
}

fn check_is_reachable(flag: &str, address: &str) -> anyhow::Result<()> {
    let socket = address.parse::<SocketAddr>();
    ensure!(
        !socket.is_ok_and(|socket| socket.ip().is_unspecified()),
        "other machines cannot connect to {address}; give {flag} with the address that they reach"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(flags: &str) -> Config {
        Config::parse_from(["server"].into_iter().chain(flags.split_whitespace()))
    }

    #[test]
    fn durability_chooses_the_fsync_policy_of_the_store() {
        let each_second = FsyncPolicy::Interval(Duration::from_secs(1));

        for (flags, policy) in [
            ("--durability low", FsyncPolicy::Never),
            ("--durability medium", each_second),
            ("--durability high", FsyncPolicy::Always),
            ("", FsyncPolicy::Always),
        ] {
            assert_eq!(parse(flags).store_options().fsync, policy);
        }
    }

    #[test]
    fn flags_of_the_store_reach_its_options_in_bytes() {
        let store = parse("--wal-dir wal --reserve-mib 2 --scrub-kib 3").store_options();

        assert_eq!(store.wal_dir, Some("wal".into()));
        assert_eq!(store.reserve_bytes, Some(2 << 20));
        let bytes_per_second = 3 << 10;
        assert_eq!(store.scrub, ScrubPolicy::Continuous { bytes_per_second });
    }

    #[test]
    fn only_a_local_node_that_expects_no_others_starts_alone() {
        assert!(parse("").starts_alone());

        for flags in [
            "--join 127.0.0.1:1",
            "--await-invitation",
            "--peer-listen 10.0.0.1:1 --advertise 127.0.0.1:1",
            "--advertise proxy:1",
        ] {
            assert!(!parse(flags).starts_alone(), "{flags}");
        }
    }

    #[test]
    fn lists_take_commas_semicolons_and_white_space() {
        for values in [
            &["localhost:1,[::1]:2"][..],
            &["localhost:1 [::1]:2"],
            &["localhost:1;[::1]:2"],
            &[" localhost:1,\n\t[::1]:2,\n"],
            &["localhost:1", "[::1]:2"],
        ] {
            let flags = [&["server", "--join"], values, &["--http-host"], values];
            let config = Config::parse_from(flags.concat());

            config.check().unwrap();
            assert_eq!(Vec::from_iter(config.seeds()), ["localhost:1", "[::1]:2"]);
            assert!(config.http_hosts().eq(config.seeds()));
        }
    }

    #[test]
    fn address_loses_the_line_break_at_its_end() {
        let config = Config::parse_from(["server", "--advertise", "db-1.db:7482\n"]);
        assert_eq!(config.peer_address(), "db-1.db:7482");
    }

    /// The refusals are tested with the program. These cases must not open their ports.
    #[test]
    fn each_consent_opens_only_its_own_ports() {
        let clients = "--listen 10.0.0.1:1 --http-listen 0.0.0.0:3 --http-advertise a:3";
        let peers = "--peer-listen 10.0.0.1:2 --join b:2";
        let is_accepted = |flags: String| parse(&flags).check().is_ok();

        assert!(is_accepted(format!("{clients} --insecure-clients")));
        assert!(is_accepted(format!("{peers} --insecure")));
        assert!(!is_accepted(format!("{clients} --insecure")));
        assert!(!is_accepted(format!("{peers} --insecure-clients")));
    }
}
