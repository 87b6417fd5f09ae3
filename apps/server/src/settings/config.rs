//! Options of a node, from flags, environment variables and a file.
//!
//! A flag takes precedence over its variable `RAFT_ROCKS_..`, the variable over the file, and the
//! file over the default.

use std::ffi::OsString;
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::builder::ArgAction;
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use raft_rocks::{FsyncPolicy, StoreOptions};
use raft_rocks_grpc::Tls;
use tracing::level_filters::LevelFilter;

use crate::settings::client_tls::ClientTls;
use crate::settings::tokens::Tokens;

/// The removed options, each with its advice. A node that ignored the variable of one could create
/// a cluster of its own.
const REMOVED_OPTIONS: [(&str, &str); 5] = [
    ("digest-entries", "omit it"),
    (
        "members",
        "list all nodes in --join, and run `raft-rocks-ctl init` once",
    ),
    ("on-corruption", "omit it: a corrupt node always exits"),
    (
        "replace",
        "omit it: an empty node replaces the member with its --id",
    ),
    ("snapshot-entries", "use --keep-entries or --keep-mib"),
];

/// When an acknowledged write survives a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Durability {
    /// Once the operating system has written it
    Low,
    /// After one second
    Medium,
    /// Always
    High,
}

impl Durability {
    fn fsync_policy(self) -> FsyncPolicy {
        match self {
            Durability::Low => FsyncPolicy::Never,
            Durability::Medium => FsyncPolicy::Interval(Duration::from_secs(1)),
            Durability::High => FsyncPolicy::Always,
        }
    }
}

/// The state that a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReadConsistency {
    /// State of this node, possibly stale
    Low,
    /// State of the leader
    Medium,
    /// Linearizable
    High,
}

/// Storage of keys and values; the log is always in RocksDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Backend {
    /// In RocksDB, next to the log
    Rocksdb,
    /// In memory, rebuilt at each start
    Memory,
}

impl Backend {
    /// Returns the value of `--backend`.
    pub fn name(self) -> &'static str {
        match self {
            Backend::Rocksdb => "rocksdb",
            Backend::Memory => "memory",
        }
    }
}

/// What a follower does with a request that only the leader can serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Redirect {
    /// Respond with -TRY and the leader's address
    Try,
    /// Forward the request to the leader
    Forward,
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Plain lines
    Text,
    /// One JSON object per line
    Json,
}

/// The options of a node. `--help` shows the comments of the fields.
#[derive(Clone, Debug, Args)]
pub struct Config {
    /// TOML file with options, under their long names
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Id of the node in its cluster [default: from the certificate, or 1, or set by the leader]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..1_000_000_000))]
    pub id: Option<u64>,
    /// Data directory
    #[arg(long, default_value = "data")]
    pub dir: PathBuf,
    /// Directory on another device for the write-ahead logs (WALs); nodes can share it [default: in --dir]
    #[arg(long, value_name = "DIR")]
    pub wal_dir: Option<PathBuf>,
    /// Address for Redis clients
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7481")]
    pub listen: String,
    /// Peer address, for other nodes and raft-rocks-ctl
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7482")]
    pub peer_listen: String,
    /// Address under which other nodes reach this one [default: --peer-listen]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Address under which Redis clients reach this node [default: --listen]
    #[arg(long, value_name = "HOST:PORT")]
    pub client_advertise: Option<String>,
    /// Address for the status page, the HTTP API and metrics, or `off`
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7483")]
    pub http_listen: String,
    /// Address under which HTTP clients reach this node [default: --http-listen]
    #[arg(long, value_name = "HOST:PORT")]
    pub http_advertise: Option<String>,
    /// Further host names that HTTP clients use, separated by commas; without a token others are refused
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    pub http_host: Vec<String>,
    /// Peer addresses of the nodes, separated by commas; give them to all nodes, also the first. An empty node joins
    /// their cluster, in place of any member with its id, or waits for `raft-rocks-ctl init`
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub join: Vec<String>,
    /// Wait until a member adds this node (RAFTADDPEER, raft-rocks-ctl add); ignored once joined
    #[arg(long)]
    pub await_invitation: bool,
    /// Continue as a new single-node cluster if the node was removed from its cluster
    #[arg(long)]
    pub alone_when_removed: bool,
    /// Replace the lost cluster with this id by a new one, which has the data of the node with this
    /// --id. Ignored by empty nodes and by nodes of other clusters
    #[arg(long, value_name = "CLUSTER/ID")]
    pub force_new_cluster: Option<String>,
    /// When an acknowledged write survives a power failure
    #[arg(long, default_value = "high")]
    pub durability: Durability,
    /// The state that a read returns
    #[arg(long, default_value = "high")]
    pub consistency: ReadConsistency,
    /// Storage of keys and values; the same on all nodes
    #[arg(long, default_value = "rocksdb")]
    pub backend: Backend,
    /// What a follower does with a request for the leader
    #[arg(long, default_value = "forward")]
    pub redirect: Redirect,
    /// Log level: error, warn, info, debug or trace
    #[arg(long, default_value = "info")]
    pub log_level: LevelFilter,
    /// Log format
    #[arg(long, default_value = "text")]
    pub log_format: LogFormat,
    /// Certificate of the cluster's authority
    #[arg(long, value_name = "FILE")]
    pub tls_ca: Option<PathBuf>,
    /// Certificate of the node
    #[arg(long, value_name = "FILE")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the node
    #[arg(long, value_name = "FILE")]
    pub tls_key: Option<PathBuf>,
    /// Certificate for Redis and HTTP clients, with its chain; read again when it changes
    #[arg(long, value_name = "FILE")]
    pub client_tls_cert: Option<PathBuf>,
    /// Private key for --client-tls-cert
    #[arg(long, value_name = "FILE")]
    pub client_tls_key: Option<PathBuf>,
    /// Allow other machines to connect as nodes without certificates
    #[arg(long)]
    pub insecure: bool,
    /// Allow other machines to connect as Redis and HTTP clients without TLS
    #[arg(long)]
    pub insecure_clients: bool,
    /// File with one token that has all rights, or with lines of NAME RIGHTS TOKEN, where the rights are read,
    /// write or admin; read again when it changes. `sha256:` and its hash can replace a token
    #[arg(long, value_name = "FILE")]
    pub auth_token_file: Option<PathBuf>,
    /// Length of a tick in milliseconds; an election takes 10 to 20 ticks
    #[arg(long, value_name = "MS", default_value_t = 100,
        value_parser = clap::value_parser!(u64).range(10..=10_000))]
    pub tick_ms: u64,
    /// Milliseconds that a write may wait for the disk before the node is not ready; 0: no limit
    #[arg(long, value_name = "MS", default_value_t = 1_000)]
    pub disk_stall_ms: u64,
    /// Milliseconds after which a write that waits for the disk ends the process; 0: never
    #[arg(long, value_name = "MS", default_value_t = 0)]
    pub disk_stall_exit_ms: u64,
    /// Kibibytes of the store to check for corruption per second; 0: only on request
    #[arg(long, value_name = "KIB", default_value_t = 1_024,
        value_parser = clap::value_parser!(u64).range(..=1 << 30))]
    pub scrub_kib: u64,
    /// Length of a log entry in bytes from which it is compressed; 0: never
    #[arg(long, value_name = "BYTES", default_value_t = 0)]
    pub compress_bytes_min: usize,
    /// Mebibytes of disk space set aside for a start on a full disk; 0 frees them, so that keys can be deleted [default: 136, or 34 for data in memory]
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(..=1 << 20))]
    pub reserve_mib: Option<u64>,
    /// Most log entries kept for followers that lag; the log is compacted at twice as many [default: no limit]
    #[arg(long, value_name = "N")]
    pub keep_entries: Option<u64>,
    /// Mebibytes of log entries kept for followers that lag; the log is compacted at twice as many
    #[arg(long, value_name = "MIB", default_value_t = 16,
        value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    pub keep_mib: u64,
}

impl Default for Config {
    /// Returns the defaults of all options, regardless of the environment.
    #[expect(clippy::expect_used, reason = "the defaults are constants that parse")]
    fn default() -> Self {
        let command = Config::augment_args(Command::new("defaults"));
        let matches = command.try_get_matches_from(["defaults"]);
        matches
            .and_then(|matches| Config::from_arg_matches(&matches))
            .expect("valid defaults")
    }
}

impl Config {
    /// Returns the address for HTTP, unless it is off.
    pub fn http_listen(&self) -> Option<&str> {
        match self.http_listen.as_str() {
            "off" => None,
            address => Some(address),
        }
    }

    /// Returns when the log is synced.
    pub fn fsync_policy(&self) -> FsyncPolicy {
        self.durability.fsync_policy()
    }

    /// Returns whether an empty node waits for the cluster of other nodes.
    pub(crate) fn expects_cluster(&self) -> bool {
        self.await_invitation || !self.join.is_empty()
    }

    /// Refuses contradictory options about the cluster that the node creates or joins.
    fn check_membership_options(&self) -> Result<(), ConfigError> {
        let error = |problem: &str| Err(ConfigError(problem.to_owned()));

        if self.await_invitation && !self.join.is_empty() {
            return error("--await-invitation and --join cannot be combined; give one of them");
        }
        if self.await_invitation && self.force_new_cluster.is_some() {
            return error(
                "--await-invitation and --force-new-cluster cannot be combined; give one of them",
            );
        }
        Ok(())
    }
}

/// Parses `arguments`, the program's name first. Options that neither a flag nor a variable sets
/// come from the file of `--config`.
///
/// # Errors
/// An argument, a variable or an option in the file is invalid; or `--help` was given.
pub fn parse(command: Command, mut arguments: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let mut command = command.mut_args(with_variable);
    check_removed_options(&arguments)?;
    let matches = command.try_get_matches_from_mut(&arguments)?;

    let path = match matches.get_one::<PathBuf>("config") {
        Some(path) if matches.subcommand().is_none() => path,
        _ => return Ok(matches),
    };

    let invalid = |problem: &dyn Display| {
        let problem = problem.to_string();
        let problem = problem
            .strip_prefix("error: ")
            .unwrap_or(&problem)
            .trim_end();
        let message = format!("--config {}: {problem}\n", path.display());
        clap::Error::raw(ErrorKind::ValueValidation, message)
    };
    let text = std::fs::read_to_string(path).map_err(|e| invalid(&e))?;
    let table: toml::Table = toml::from_str(&text).map_err(|e| invalid(&e))?;

    // Turn the options of the file into flags, so that clap checks them like all others.
    let mut flags = Vec::new();
    for (name, value) in &table {
        if let Some((_, advice)) = REMOVED_OPTIONS.iter().find(|(removed, _)| removed == name) {
            return Err(invalid(&format!("`{name}` was removed; {advice}")));
        }

        let mut known = command.get_arguments();
        let Some(arg) = known.find(|arg| arg.get_long() == Some(name)) else {
            return Err(invalid(&format!("unknown option `{name}`; see --help")));
        };

        let source = matches.value_source(arg.get_id().as_str());
        let is_set = matches!(
            source,
            Some(ValueSource::CommandLine | ValueSource::EnvVariable)
        );
        let is_empty = value.as_array().is_some_and(Vec::is_empty);
        if !is_set && !is_empty {
            flags.push(OsString::from(format!("--{name}={}", to_text(value))));
        }
    }

    // Parse again, with these flags after the program's name.
    arguments.splice(1..1, flags);
    command
        .try_get_matches_from_mut(arguments)
        .map_err(|e| invalid(&e))
}

/// Refuses the flags and the variables of removed options.
fn check_removed_options(arguments: &[OsString]) -> Result<(), clap::Error> {
    for (name, advice) in REMOVED_OPTIONS {
        let refuse = |given: &str| {
            let message = format!("{given} was removed; {advice}\n");
            Err(clap::Error::raw(ErrorKind::UnknownArgument, message))
        };

        let flag = format!("--{name}");
        let mut words = arguments.iter().filter_map(|word| word.to_str());
        if words.any(|word| word.split('=').next() == Some(&flag)) {
            return refuse(&flag);
        }

        let variable = variable_of(name);
        if std::env::var_os(&variable).is_some() {
            return refuse(&variable);
        }
    }
    Ok(())
}

fn variable_of(option: &str) -> String {
    format!("RAFT_ROCKS_{}", option.replace('-', "_").to_uppercase())
}

/// Gives an option its environment variable, and lets a boolean one take a value, so that a flag
/// can revoke a variable.
fn with_variable(arg: Arg) -> Arg {
    let Some(name) = arg.get_long() else {
        return arg;
    };
    let variable = variable_of(name);
    let is_boolean = matches!(arg.get_action(), ArgAction::SetTrue);
    let arg = arg.env(variable).hide_env(true);
    if !is_boolean {
        return arg;
    }

    arg.action(ArgAction::Set)
        .num_args(0..=1)
        .require_equals(true)
        .value_name("BOOL")
        .default_value("false")
        .default_missing_value("true")
        .hide_default_value(true)
        .hide_possible_values(true)
}

/// Formats a value of the file as the value of a flag.
fn to_text(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(items) => {
            let items: Vec<String> = items.iter().map(to_text).collect();
            items.join(",")
        }
        other => other.to_string(),
    }
}

/// Limits and timeouts for clients, which have no flags.
#[derive(Clone, Debug)]
pub struct ClientLimits {
    /// Concurrent connections of Redis clients; further ones are refused. Fewer if the process has
    /// not enough file descriptors. Default: 10,000.
    pub connections_max: usize,
    /// Time without a request after which a connection is closed. Default: 1 h.
    pub idle_timeout: Duration,
    /// Time after which a client that reads no replies is disconnected. Default: 30 s.
    pub send_timeout: Duration,
    /// How long a request waits for a leader and its result. Default: 4 s.
    pub request_timeout: Duration,
    /// How long a shutdown waits for requests in progress. Default: 10 s.
    pub shutdown_timeout: Duration,
    /// How long the response to a wrong token is delayed. Default: 200 ms.
    pub wrong_token_delay: Duration,
    /// Memory for large requests and responses of all connections, in bytes. Default: 256 MiB.
    /// Minimum: 32 MiB, so that the largest request fits.
    pub buffer_bytes: usize,
}

impl Default for ClientLimits {
    fn default() -> Self {
        ClientLimits {
            connections_max: 10_000,
            idle_timeout: Duration::from_secs(3_600),
            send_timeout: Duration::from_secs(30),
            // Some clients repeat a command after 5 s.
            request_timeout: Duration::from_secs(4),
            shutdown_timeout: Duration::from_secs(10),
            // redis-py reports the error only after ten more connections.
            wrong_token_delay: Duration::from_millis(200),
            buffer_bytes: 256 << 20,
        }
    }
}

/// The options of a node, with the contents of the files that they name.
#[derive(Clone)]
pub struct Settings {
    /// The options.
    pub config: Config,
    /// Certificates of the node; `None`: nodes are not authenticated.
    pub tls: Option<Tls>,
    /// Certificate for clients; `None`: their connections are not encrypted.
    pub client_tls: Option<Arc<ClientTls>>,
    /// Tokens of the clients; `None`: clients need no token.
    pub tokens: Option<Arc<Tokens>>,
    /// Limits for clients.
    pub limits: ClientLimits,
    /// Options of the store that have no flags.
    pub store: StoreOptions,
    /// Milliseconds that are added to the node's clock, for tests. Default: 0.
    pub clock_error_ms: i64,
}

/// An option or a file that it names cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

impl Settings {
    /// Checks how the options fit together and reads the files that they name.
    ///
    /// # Errors
    /// Options contradict each other, or a file is unreadable or invalid.
    pub fn load(config: Config) -> Result<Self, ConfigError> {
        config.check_membership_options()?;

        let error = |problem: &str| Err(ConfigError(problem.to_owned()));
        let tls = match (&config.tls_ca, &config.tls_cert, &config.tls_key) {
            (None, None, None) => None,
            (Some(ca), Some(cert), Some(key)) => {
                let tls = Tls::read(ca, cert, key);
                let failed = |e| ConfigError(format!("--tls-ca, --tls-cert, --tls-key: {e}"));
                Some(tls.map_err(failed)?)
            }
            _ => {
                return error("--tls-ca, --tls-cert and --tls-key must be given together");
            }
        };

        let client_tls = match (&config.client_tls_cert, &config.client_tls_key) {
            (None, None) => None,
            (Some(cert), Some(key)) => {
                let tls = ClientTls::read(cert.clone(), key.clone());
                let failed = |e| ConfigError(format!("--client-tls-cert, --client-tls-key: {e}"));
                Some(Arc::new(tls.map_err(failed)?))
            }
            _ => return error("--client-tls-cert and --client-tls-key must be given together"),
        };

        let tokens = config.auth_token_file.clone().map(Tokens::read);
        Ok(Settings {
            tls,
            client_tls,
            tokens: tokens.transpose().map_err(ConfigError)?.map(Arc::new),
            config,
            limits: ClientLimits::default(),
            store: StoreOptions::default(),
            clock_error_ms: 0,
        })
    }

    /// Returns the scheme of the node's URLs.
    pub fn http_scheme(&self) -> &'static str {
        match self.client_tls {
            Some(_) => "https",
            None => "http",
        }
    }
}
