//! Parsed commands, and access to their arguments; pure.

use bytes::Bytes;

use super::clients::{ClientFilter, Silence};
use super::reply::Reply;
use crate::kv::{Operation, View};

/// A command, or an error reply.
pub type Parsed = Result<Command, Reply>;

/// A parsed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    Read(ReadCommand),
    Write(Operation, Conversion),
    /// KEYS with a pattern.
    Keys(Bytes),
    Control(ControlCommand),
    Cluster(ClusterCommand),
    Transaction(TransactionCommand),
}

impl Command {
    /// Returns whether the command is executed at once, even between MULTI and EXEC.
    pub fn bypasses_queue(&self) -> bool {
        match self {
            Command::Transaction(command) => *command != TransactionCommand::Unwatch,
            Command::Control(command) => {
                matches!(command, ControlCommand::Quit | ControlCommand::Reset)
            }
            _ => false,
        }
    }
}

/// The unit of a time in a command or its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    Seconds,
    Milliseconds,
}

impl TimeUnit {
    /// Returns the length of the unit in milliseconds.
    pub fn ms(self) -> i64 {
        match self {
            TimeUnit::Seconds => 1_000,
            TimeUnit::Milliseconds => 1,
        }
    }
}

/// How the result of an operation becomes a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// The reply is the result itself.
    Plain,
    /// 1 if the operation changed something, otherwise 0.
    Flag,
    /// `string` or `none`, by the number of existing keys.
    Type,
    /// The encoding of a value, by the number of existing keys.
    Encoding,
    /// The reply is null if the result is 0, which means that the key does not exist.
    Existing,
    /// The result is in milliseconds, and the reply is rounded to this unit.
    Time(TimeUnit),
}

/// A read of the state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadCommand {
    View(Bytes, View, Conversion),
    GetMany(Vec<Bytes>),
    Exists(Vec<Bytes>),
    Count,
    RandomKey,
    Scan {
        cursor: u64,
        pattern: Option<Bytes>,
        count: usize,
        /// Whether strings are requested; there are no keys of other types.
        includes_strings: bool,
    },
}

/// A command that begins or ends a transaction, or sets its conditions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionCommand {
    Begin,
    Execute,
    Discard,
    Watch(Vec<Bytes>),
    Unwatch,
}

/// A token that a client presents, possibly with its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    /// Name of the token.
    pub user: Option<Bytes>,
    pub token: Bytes,
}

/// A command about the connection or this server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlCommand {
    Ping(Option<Bytes>),
    Echo(Bytes),
    Quit,
    Hello {
        version: Option<Bytes>,
        credentials: Option<Credentials>,
        name: Option<Bytes>,
    },
    Auth(Credentials),
    WhoAmI,
    Select(Bytes),
    Reset,
    /// READONLY or READWRITE, which have no effect.
    ReadFromReplica,
    Time,
    Commands,
    CommandCount,
    CommandInfo(Vec<Bytes>),
    /// The names that match a pattern.
    CommandList(Option<Bytes>),
    CommandKeys(Vec<Bytes>),
    CommandDocs(Vec<Bytes>),
    ConfigGet(Vec<Bytes>),
    ClientId,
    ClientInfo,
    ClientGetName,
    ClientSetName(Bytes),
    /// CLIENT SETINFO, which has no effect.
    ClientSetInfo,
    ClientList(ClientFilter),
    ClientKill(Kill),
    ClientReply(Silence),
    Info(Vec<Bytes>),
}

/// The arguments of CLIENT KILL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kill {
    pub filter: ClientFilter,
    /// Whether the client that sends the command stays connected.
    pub spares_me: bool,
    /// Whether the reply is the number of disconnected clients, instead of OK or an error.
    pub returns_count: bool,
}

/// A command about the cluster and its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterCommand {
    Slots,
    Nodes,
    Shards,
    Info,
    MyId,
    Add(Bytes),
    Remove(Bytes),
    Peers,
    Leader,
    Snapshot,
    State,
    Stats,
    Transfer(Bytes),
    Role,
    Wait,
}

/// The longest time to live in milliseconds. The expiry must fit 64 bits until the year 2286.
const DURATION_MAX: i64 = i64::MAX - 10_000_000_000_000;

/// A length that exceeds all keywords.
const KEYWORD_BYTES_MAX: usize = 32;
/// Bytes of an argument that an error reply repeats.
const ESCAPED_BYTES_MAX: usize = 64;

/// The arguments of a command, without its name.
pub struct Arguments {
    command: &'static str,
    arguments: Vec<Bytes>,
}

impl Arguments {
    pub fn new(command: &'static str, arguments: Vec<Bytes>) -> Self {
        Arguments { command, arguments }
    }

    /// Returns an argument, or an empty one if it is missing.
    pub fn at(&self, at: usize) -> Bytes {
        self.get(at).unwrap_or_default()
    }

    pub fn get(&self, at: usize) -> Option<Bytes> {
        self.arguments.get(at).cloned()
    }

    /// Returns a keyword in upper case.
    pub fn keyword(&self, at: usize) -> String {
        to_keyword(&self.at(at))
    }

    /// Returns the arguments from this position on.
    pub fn starting_at(&self, at: usize) -> Vec<Bytes> {
        self.arguments.get(at..).unwrap_or_default().to_vec()
    }

    pub fn len(&self) -> usize {
        self.arguments.len()
    }

    pub fn integer(&self, at: usize) -> Result<i64, Reply> {
        let text = self.at(at);
        let text = std::str::from_utf8(&text).ok();
        let number = text.and_then(|text| text.parse().ok());
        number.ok_or_else(|| Reply::error("value is not an integer or out of range"))
    }

    /// Returns a time in milliseconds, possibly in the past.
    pub fn time(&self, at: usize, unit: TimeUnit) -> Result<i64, Reply> {
        let time = self.integer(at)?.checked_mul(unit.ms());
        time.ok_or_else(|| self.invalid_time())
    }

    /// Returns a positive time in milliseconds.
    pub fn positive_time(&self, at: usize, unit: TimeUnit) -> Result<i64, Reply> {
        let time = self.time(at, unit)?;
        if time <= 0 {
            return Err(self.invalid_time());
        }
        Ok(time)
    }

    /// Returns a time from now on in milliseconds, possibly negative.
    pub fn duration(&self, at: usize, unit: TimeUnit) -> Result<i64, Reply> {
        let time = self.time(at, unit)?;
        if time > DURATION_MAX {
            return Err(self.invalid_time());
        }
        Ok(time)
    }

    /// Returns a positive time from now on in milliseconds.
    pub fn time_to_live(&self, at: usize, unit: TimeUnit) -> Result<i64, Reply> {
        self.positive_time(at, unit)?;
        self.duration(at, unit)
    }

    fn invalid_time(&self) -> Reply {
        let command = self.command;
        Reply::error(format!("invalid expire time in '{command}' command"))
    }

    /// Returns the error for an unknown first argument of a container command such as CLIENT.
    pub fn unknown_subcommand(&self) -> Reply {
        let subcommand = escape(&self.at(0));
        let command = self.command;
        Reply::error(format!(
            "unknown subcommand or wrong number of arguments for '{subcommand}' of '{command}'"
        ))
    }

    pub fn wrong_number(&self) -> Reply {
        let command = self.command;
        Reply::error(format!("wrong number of arguments for '{command}' command"))
    }
}

pub fn syntax_error() -> Reply {
    Reply::error("syntax error")
}

/// Returns a word in upper case, cut to a length that exceeds all keywords.
pub fn to_keyword(word: &[u8]) -> String {
    let word = word.get(..KEYWORD_BYTES_MAX).unwrap_or(word);
    String::from_utf8_lossy(word).to_ascii_uppercase()
}

/// Returns a client's bytes in a form that is safe in an error reply.
pub fn escape(bytes: &[u8]) -> String {
    let bytes = bytes.get(..ESCAPED_BYTES_MAX).unwrap_or(bytes);
    bytes.escape_ascii().to_string()
}
