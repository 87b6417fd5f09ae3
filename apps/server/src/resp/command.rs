//! Parses the words of a request; pure.

use bytes::Bytes;

use super::admin::Admin;
use super::read::Read;
use super::reply::{NO_INTEGER, Protocol, Reply};
use crate::kv::{KEY_BYTES_MAX, Write, parse_integer};

/// The longest name of a command. Errors quote no more of an unknown one.
const NAME_BYTES_MAX: usize = 32;

#[derive(Debug)]
pub enum Command {
    Write(Write),
    Read(Read),
    Admin(Admin),
    Hello(Option<Protocol>),
    BeginTransaction,
    EndTransaction,
    /// Ends the connection after this reply.
    Close(Reply),
    /// A command that needs no state, or an invalid one.
    Constant(Reply),
}

/// Returns whether `words` are a valid command.
pub fn is_command(words: &[Bytes]) -> bool {
    !matches!(
        parse(words),
        None | Some(Command::Constant(Reply::Error(_)))
    )
}

/// Returns the command of a request, or `None` for an empty one, which gets no reply.
pub fn parse(words: &[Bytes]) -> Option<Command> {
    let (name, arguments) = words.split_first()?;
    let name = keyword(name);

    Some(match (name.as_str(), arguments) {
        ("GET", [key]) => Command::Read(Read::Get(key.clone())),
        ("EXISTS", [_, ..]) => Command::Read(Read::Exists(arguments.to_vec())),
        ("KEYS", [pattern]) if pattern.len() > KEY_BYTES_MAX => refuse("the pattern is too long"),
        ("KEYS", [pattern]) => Command::Read(Read::Keys(pattern.clone())),

        ("SET", [key, value]) => checked(Write::Set {
            key: key.clone(),
            value: value.clone(),
        }),
        ("SET", [_, _, _, ..]) => refuse("SET takes no options here, and keys do not expire"),
        ("DEL", [_, ..]) => checked(Write::Delete {
            keys: arguments.to_vec(),
        }),
        ("INCR", [key]) => increment(key, b"1"),
        // The method `incr` of redis-py sends this.
        ("INCRBY", [key, by]) => increment(key, by),

        ("RAFTADDPEER", [address]) => Command::Admin(Admin::Add(text(address))),
        ("RAFTREMOVEPEER", [member]) => Command::Admin(Admin::Remove(text(member))),
        ("RAFTTRANSFER", [member]) => Command::Admin(Admin::Transfer(text(member))),
        ("RAFTLEADER", []) => Command::Admin(Admin::Leader),
        ("RAFTPEERS", []) => Command::Admin(Admin::Peers),
        ("RAFTSNAPSHOT", []) => Command::Admin(Admin::Snapshot),
        ("RAFTSTATE", []) => Command::Admin(Admin::State),
        ("RAFTSTATS", []) => Command::Admin(Admin::Stats),

        _ => parse_other(&name, arguments),
    })
}

/// Parses the commands about the connection, most of which clients send by themselves.
fn parse_other(name: &str, arguments: &[Bytes]) -> Command {
    let first = arguments.first().map(|word| keyword(word));

    match (name, first.as_deref(), arguments) {
        ("PING", _, []) => Command::Constant(Reply::Status("PONG")),
        // `redis-cli --pipe` ends with ECHO.
        ("PING" | "ECHO", _, [message]) => Command::Constant(Reply::Bulk(message.clone())),
        ("QUIT", ..) => Command::Close(Reply::OK),
        ("MULTI", ..) => Command::BeginTransaction,
        ("EXEC" | "DISCARD", ..) => Command::EndTransaction,

        ("HELLO", None, _) => Command::Hello(None),
        // Some clients add the name of the connection.
        ("HELLO", _, [version, option, _]) if keyword(option) == "SETNAME" => {
            parse_other(name, std::slice::from_ref(version))
        }
        ("HELLO", Some("2"), [_]) => Command::Hello(Some(Protocol::Resp2)),
        ("HELLO", Some("3"), [_]) => Command::Hello(Some(Protocol::Resp3)),
        ("HELLO", _, [_]) => Command::Constant(Reply::Error("NOPROTO give 2 or 3".to_owned())),
        ("HELLO" | "AUTH", ..) => refuse("this server has no users; connect without a password"),

        ("SELECT", Some("0"), [_]) => Command::Constant(Reply::OK),
        ("SELECT", _, [_]) => refuse("DB index is out of range"),
        ("CLIENT", Some("SETINFO" | "SETNAME"), _) => Command::Constant(Reply::OK),
        // redis-cli asks for its completions.
        ("COMMAND", ..) => Command::Constant(Reply::Array(Vec::new())),
        ("CONFIG", Some("GET"), [_, setting]) => Command::Constant(config_get(setting)),

        _ => refuse(&format!(
            "unknown command '{name}', or wrong number of arguments; this server has GET, SET, DEL, \
             EXISTS, INCR, INCRBY, KEYS, PING, QUIT and the RAFT commands"
        )),
    }
}

/// Returns the two settings without which redis-benchmark warns.
fn config_get(setting: &[u8]) -> Reply {
    Reply::Map(match keyword(setting).as_str() {
        "APPENDONLY" => vec![("appendonly", Reply::text("yes"))],
        "SAVE" => vec![("save", Reply::text(""))],
        _ => Vec::new(),
    })
}

fn increment(key: &Bytes, by: &[u8]) -> Command {
    let key = key.clone();
    match parse_integer(by) {
        Some(by) => checked(Write::Increment { key, by }),
        None => refuse(NO_INTEGER),
    }
}

fn checked(write: Write) -> Command {
    match write.check_size() {
        Ok(()) => Command::Write(write),
        Err(error) => Command::Constant(Reply::error(error)),
    }
}

fn refuse(reason: &str) -> Command {
    Command::Constant(Reply::error(reason))
}

fn keyword(word: &[u8]) -> String {
    text(word.get(..NAME_BYTES_MAX).unwrap_or(word)).to_ascii_uppercase()
}

fn text(word: &[u8]) -> String {
    String::from_utf8_lossy(word).into_owned()
}
