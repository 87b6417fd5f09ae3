//! Parsed commands, and access to their arguments; pure.

use bytes::Bytes;

use super::clients::{Silence, Wanted};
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
    /// Whether it is executed at once even between MULTI and EXEC.
    pub fn ends_or_checks_transaction(&self) -> bool {
        match self {
            Command::Transaction(command) => *command != TransactionCommand::Unwatch,
            Command::Control(command) => {
                matches!(command, ControlCommand::Quit | ControlCommand::Reset)
            }
            _ => false,
        }
    }
}

/// How the result of an operation becomes a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    /// As it is.
    Plain,
    /// 1 if the operation changed something, otherwise 0.
    Flag,
    /// `string` or `none`, by the number of existing keys.
    Type,
    /// The encoding of a value, by the number of existing keys.
    Encoding,
    /// Null instead of 0.
    Existing,
    /// Milliseconds, rounded to units of this many.
    Time(u64),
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
    /// Accepted without an effect.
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
    /// Accepted without an effect.
    ClientSetInfo,
    ClientList(Wanted),
    ClientKill {
        wanted: Wanted,
        /// Whether the client that sends the command stays.
        spares_me: bool,
        /// Whether to return a number.
        counts: bool,
    },
    ClientReply(Silence),
    Info(Vec<Bytes>),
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

/// The arguments of a command, whose number is valid.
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

    pub fn from(&self, at: usize) -> Vec<Bytes> {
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
    pub fn time(&self, at: usize, unit_ms: i64) -> Result<i64, Reply> {
        let time = self.integer(at)?.checked_mul(unit_ms);
        time.ok_or_else(|| self.invalid_time())
    }

    /// Returns a positive time in milliseconds.
    pub fn positive_time(&self, at: usize, unit_ms: i64) -> Result<i64, Reply> {
        let time = self.time(at, unit_ms)?;
        if time <= 0 {
            return Err(self.invalid_time());
        }
        Ok(time)
    }

    /// Returns a time from now on in milliseconds, possibly negative.
    pub fn duration(&self, at: usize, unit_ms: i64) -> Result<i64, Reply> {
        let time = self.time(at, unit_ms)?;
        if time > DURATION_MAX {
            return Err(self.invalid_time());
        }
        Ok(time)
    }

    /// Returns a positive time from now on in milliseconds.
    pub fn time_to_live(&self, at: usize, unit_ms: i64) -> Result<i64, Reply> {
        self.positive_time(at, unit_ms)?;
        self.duration(at, unit_ms)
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
    let word = word.get(..32).unwrap_or(word);
    String::from_utf8_lossy(word).to_ascii_uppercase()
}

/// Returns a client's bytes in a form that is safe in an error reply.
pub fn escape(bytes: &[u8]) -> String {
    let bytes = bytes.get(..64).unwrap_or(bytes);
    bytes.escape_ascii().to_string()
}
