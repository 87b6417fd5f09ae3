//! All commands; pure.

use bytes::Bytes;

use super::access::{self, ADMIN, BEFORE_AUTH, FAST, Kind, NO_FLAGS, READ, WRITE};
use super::command::TimeUnit::{Milliseconds, Seconds};
use super::command::{
    Arguments, ClusterCommand, Command, ControlCommand, Conversion, Parsed, ReadCommand,
    TransactionCommand, escape,
};
use super::parsers::{
    acl, auth, bit_offset, client, cluster, command, config, copy, expire, flush_all,
    get_and_expire, hello, increment, increment_decimal, memory, object, pairs, plain_set, range,
    rename, rename_if_absent, scan, set, set_bit, set_range, view, write,
};
use super::reply::Reply;
use crate::kv::{Expiry, OnlyIf, Operation, View};
use crate::settings::tokens::{Login, Rights};

/// Arguments that the error about an unknown command repeats.
const QUOTED_ARGUMENTS_MAX: usize = 4;

/// A command as COMMAND INFO describes it, with its parser.
pub struct Spec {
    pub name: &'static str,
    /// Number of words, including the name. `-n` means at least `n` words.
    pub arity: i64,
    pub flags: &'static [&'static str],
    /// The rights that a client needs; `None` allows the command before authentication.
    rights: Option<Rights>,
    pub keys: KeyPositions,
    pub parse: fn(&Arguments) -> Parsed,
}

impl Spec {
    /// Returns whether the command can have this many words.
    fn accepts(&self, words: usize) -> bool {
        let words = i64::try_from(words).unwrap_or(i64::MAX);
        words == self.arity || (self.arity < 0 && words >= -self.arity)
    }
}

/// The words of a command that are keys. The command's name has position 0.
#[derive(Clone, Copy)]
pub struct KeyPositions {
    /// Position of the first key; 0 if the command has no keys.
    pub first: i64,
    /// Position of the last key; -1 if the keys continue to the end.
    pub last: i64,
    /// Distance from one key to the next.
    pub step: i64,
}

const fn key_positions(first: i64, last: i64, step: i64) -> KeyPositions {
    KeyPositions { first, last, step }
}

const NONE: KeyPositions = key_positions(0, 0, 0);
const ONE: KeyPositions = key_positions(1, 1, 1);
const TWO: KeyPositions = key_positions(1, 2, 1);
const ALL: KeyPositions = key_positions(1, -1, 1);
const PAIRS: KeyPositions = key_positions(1, -1, 2);
const AFTER_SUBCOMMAND: KeyPositions = key_positions(2, 2, 1);

const fn spec(
    name: &'static str,
    arity: i64,
    (flags, rights): Kind,
    keys: KeyPositions,
    parse: fn(&Arguments) -> Parsed,
) -> Spec {
    Spec {
        name,
        arity,
        flags,
        rights,
        keys,
        parse,
    }
}

/// All commands, sorted by name.
pub static TABLE: &[Spec] = &[
    spec("acl", -2, ADMIN, NONE, acl),
    spec("append", 3, WRITE, ONE, |args| {
        write(Operation::Append {
            key: args.at(0),
            value: args.at(1),
        })
    }),
    spec("auth", -2, BEFORE_AUTH, NONE, auth),
    spec("client", -2, ADMIN, NONE, client),
    spec("cluster", -2, READ, NONE, cluster),
    spec("command", -1, READ, NONE, command),
    spec("config", -2, ADMIN, NONE, config),
    spec("copy", -3, WRITE, TWO, copy),
    spec("dbsize", 1, READ, NONE, |_| {
        Ok(Command::Read(ReadCommand::Count))
    }),
    spec("decr", 2, WRITE, ONE, |args| increment(args.at(0), -1)),
    spec("decrby", 3, WRITE, ONE, |args| {
        let by = args.integer(1)?.checked_neg();
        increment(
            args.at(0),
            by.ok_or_else(|| Reply::error("decrement would overflow"))?,
        )
    }),
    spec("del", -2, WRITE, ALL, |args| {
        write(Operation::Delete(args.starting_at(0)))
    }),
    spec("discard", 1, FAST, NONE, |_| {
        Ok(Command::Transaction(TransactionCommand::Discard))
    }),
    spec("echo", 2, FAST, NONE, |args| {
        Ok(Command::Control(ControlCommand::Echo(args.at(0))))
    }),
    spec("exec", 1, NO_FLAGS, NONE, |_| {
        Ok(Command::Transaction(TransactionCommand::Execute))
    }),
    spec("exists", -2, READ, ALL, |args| {
        Ok(Command::Read(ReadCommand::Exists(args.starting_at(0))))
    }),
    spec("expire", -3, WRITE, ONE, |args| {
        expire(args, Expiry::In(args.duration(1, Seconds)?))
    }),
    spec("expireat", -3, WRITE, ONE, |args| {
        expire(args, Expiry::At(args.time(1, Seconds)?))
    }),
    spec("expiretime", 2, READ, ONE, |args| {
        view(args, View::Expiry, Conversion::Time(Seconds))
    }),
    spec("flushall", -1, WRITE, NONE, flush_all),
    spec("flushdb", -1, WRITE, NONE, flush_all),
    spec("get", 2, READ, ONE, |args| {
        view(args, View::Value, Conversion::Plain)
    }),
    spec("getbit", 3, READ, ONE, |args| {
        view(args, View::Bit(bit_offset(args)?), Conversion::Plain)
    }),
    spec("getdel", 2, WRITE, ONE, |args| {
        write(Operation::Take(args.at(0)))
    }),
    spec("getex", -2, WRITE, ONE, get_and_expire),
    spec("getrange", 4, READ, ONE, range),
    spec("getset", 3, WRITE, ONE, |args| {
        write(Operation::Set {
            key: args.at(0),
            value: args.at(1),
            expiry: Expiry::Never,
            only_if: OnlyIf::Always,
            return_old: true,
        })
    }),
    spec("hello", -1, BEFORE_AUTH, NONE, hello),
    spec("incr", 2, WRITE, ONE, |args| increment(args.at(0), 1)),
    spec("incrby", 3, WRITE, ONE, |args| {
        increment(args.at(0), args.integer(1)?)
    }),
    spec("incrbyfloat", 3, WRITE, ONE, increment_decimal),
    spec("info", -1, READ, NONE, |args| {
        Ok(Command::Control(ControlCommand::Info(args.starting_at(0))))
    }),
    spec("keys", 2, READ, NONE, |args| Ok(Command::Keys(args.at(0)))),
    spec("memory", -2, READ, AFTER_SUBCOMMAND, memory),
    spec("mget", -2, READ, ALL, |args| {
        Ok(Command::Read(ReadCommand::GetMany(args.starting_at(0))))
    }),
    spec("mset", -3, WRITE, PAIRS, |args| {
        write(Operation::SetMany(pairs(args)?))
    }),
    spec("msetnx", -3, WRITE, PAIRS, |args| {
        let operation = Operation::SetManyAbsent(pairs(args)?);
        Ok(Command::Write(operation, Conversion::Flag))
    }),
    spec("multi", 1, FAST, NONE, |_| {
        Ok(Command::Transaction(TransactionCommand::Begin))
    }),
    spec("object", -2, READ, AFTER_SUBCOMMAND, object),
    spec("persist", 2, WRITE, ONE, |args| {
        write(Operation::Persist(args.at(0)))
    }),
    spec("pexpire", -3, WRITE, ONE, |args| {
        expire(args, Expiry::In(args.duration(1, Milliseconds)?))
    }),
    spec("pexpireat", -3, WRITE, ONE, |args| {
        expire(args, Expiry::At(args.time(1, Milliseconds)?))
    }),
    spec("pexpiretime", 2, READ, ONE, |args| {
        view(args, View::Expiry, Conversion::Time(Milliseconds))
    }),
    spec("ping", -1, FAST, NONE, |args| match args.len() {
        0 | 1 => Ok(Command::Control(ControlCommand::Ping(args.get(0)))),
        _ => Err(args.wrong_number()),
    }),
    spec("psetex", 4, WRITE, ONE, |args| {
        let expiry = Expiry::In(args.time_to_live(1, Milliseconds)?);
        write(plain_set(args, 2, expiry, OnlyIf::Always))
    }),
    spec("pttl", 2, READ, ONE, |args| {
        view(args, View::TimeToLive, Conversion::Time(Milliseconds))
    }),
    spec("quit", -1, BEFORE_AUTH, NONE, |_| {
        Ok(Command::Control(ControlCommand::Quit))
    }),
    spec("raftaddpeer", 2, ADMIN, NONE, |args| {
        Ok(Command::Cluster(ClusterCommand::Add(args.at(0))))
    }),
    spec("raftleader", 1, READ, NONE, |_| {
        Ok(Command::Cluster(ClusterCommand::Leader))
    }),
    spec("raftpeers", 1, READ, NONE, |_| {
        Ok(Command::Cluster(ClusterCommand::Peers))
    }),
    spec("raftremovepeer", 2, ADMIN, NONE, |args| {
        Ok(Command::Cluster(ClusterCommand::Remove(args.at(0))))
    }),
    spec("raftsnapshot", 1, ADMIN, NONE, |_| {
        Ok(Command::Cluster(ClusterCommand::Snapshot))
    }),
    spec("raftstate", 1, READ, NONE, |_| {
        Ok(Command::Cluster(ClusterCommand::State))
    }),
    spec("raftstats", 1, READ, NONE, |_| {
        Ok(Command::Cluster(ClusterCommand::Stats))
    }),
    spec("rafttransfer", 2, ADMIN, NONE, |args| {
        Ok(Command::Cluster(ClusterCommand::Transfer(args.at(0))))
    }),
    spec("randomkey", 1, READ, NONE, |_| {
        Ok(Command::Read(ReadCommand::RandomKey))
    }),
    // READONLY and READWRITE have no effect, because every node accepts all commands.
    spec("readonly", 1, FAST, NONE, |_| {
        Ok(Command::Control(ControlCommand::ReadFromReplica))
    }),
    spec("readwrite", 1, FAST, NONE, |_| {
        Ok(Command::Control(ControlCommand::ReadFromReplica))
    }),
    spec("rename", 3, WRITE, TWO, rename),
    spec("renamenx", 3, WRITE, TWO, rename_if_absent),
    spec("reset", 1, BEFORE_AUTH, NONE, |_| {
        Ok(Command::Control(ControlCommand::Reset))
    }),
    spec("role", 1, FAST, NONE, |_| {
        Ok(Command::Cluster(ClusterCommand::Role))
    }),
    spec("scan", -2, READ, NONE, scan),
    spec("select", 2, FAST, NONE, |args| {
        Ok(Command::Control(ControlCommand::Select(args.at(0))))
    }),
    spec("set", -3, WRITE, ONE, set),
    spec("setbit", 4, WRITE, ONE, set_bit),
    spec("setex", 4, WRITE, ONE, |args| {
        let expiry = Expiry::In(args.time_to_live(1, Seconds)?);
        write(plain_set(args, 2, expiry, OnlyIf::Always))
    }),
    spec("setnx", 3, WRITE, ONE, |args| {
        let set = plain_set(args, 1, Expiry::Never, OnlyIf::Absent);
        Ok(Command::Write(set, Conversion::Flag))
    }),
    spec("setrange", 4, WRITE, ONE, set_range),
    spec("strlen", 2, READ, ONE, |args| {
        view(args, View::Length, Conversion::Plain)
    }),
    spec("substr", 4, READ, ONE, range),
    spec("time", 1, FAST, NONE, |_| {
        Ok(Command::Control(ControlCommand::Time))
    }),
    spec("touch", -2, READ, ALL, |args| {
        Ok(Command::Read(ReadCommand::Exists(args.starting_at(0))))
    }),
    spec("ttl", 2, READ, ONE, |args| {
        view(args, View::TimeToLive, Conversion::Time(Seconds))
    }),
    spec("type", 2, READ, ONE, |args| {
        view(args, View::Exists, Conversion::Type)
    }),
    spec("unlink", -2, WRITE, ALL, |args| {
        write(Operation::Delete(args.starting_at(0)))
    }),
    spec("unwatch", 1, FAST, NONE, |_| {
        Ok(Command::Transaction(TransactionCommand::Unwatch))
    }),
    spec("wait", 3, FAST, NONE, |args| {
        // The numbers change nothing, but must be valid.
        args.integer(0)?;
        args.integer(1)?;
        Ok(Command::Cluster(ClusterCommand::Wait))
    }),
    spec("watch", -2, FAST, ALL, |args| {
        Ok(Command::Transaction(TransactionCommand::Watch(
            args.starting_at(0),
        )))
    }),
];

/// Returns the command with this name, ignoring case.
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    TABLE
        .iter()
        .find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// Returns the keys in the words of a command, as COMMAND GETKEYS does.
///
/// # Errors
/// The error reply.
pub fn keys_of(words: &[Bytes]) -> Result<Vec<Bytes>, Reply> {
    let spec = words.first().and_then(|name| find(name));
    let spec = spec.ok_or_else(|| Reply::error("Invalid command specified"))?;
    if !spec.accepts(words.len()) {
        let error = "Invalid number of arguments specified for command";
        return Err(Reply::error(error));
    }

    let KeyPositions { first, last, step } = spec.keys;
    let end = match usize::try_from(last) {
        Ok(last) => last + 1,
        Err(_) => words.len(),
    };
    match (usize::try_from(first), usize::try_from(step)) {
        (Ok(first @ 1..), Ok(step @ 1..)) => {
            let keys = words.get(first..end).unwrap_or_default();
            Ok(keys.iter().step_by(step).cloned().collect())
        }
        _ => Err(Reply::error("The command has no key arguments")),
    }
}

/// Returns whether these words are a valid command. Fuzzing uses it to parse without a node.
pub fn is_command(words: Vec<Bytes>) -> bool {
    let (_name, parsed) = parse(words, &Login::new(None));
    matches!(parsed, Ok(Ok(_)))
}

/// Parses a request that has at least one word, and refuses what the client may not do. Returns the
/// name of the command, too. As in Redis, a refusal (the outer error) aborts a transaction; an
/// invalid argument after a key fails only its own command.
pub fn parse(words: Vec<Bytes>, login: &Login) -> (&'static str, Result<Parsed, Reply>) {
    let mut words = words.into_iter();
    let name = words.next().unwrap_or_default();
    let arguments: Vec<Bytes> = words.collect();
    let Some(spec) = find(&name) else {
        return ("NULL", Err(unknown_command(&name, &arguments)));
    };

    let arguments = Arguments::new(spec.name, arguments);
    if !spec.accepts(arguments.len() + 1) {
        return (spec.name, Err(arguments.wrong_number()));
    }

    if let Err(refusal) = access::check(spec.name, spec.rights, &arguments, login) {
        return (spec.name, Err(refusal));
    }

    let begins_with_key = spec.keys.first == 1;
    let parsed = match (spec.parse)(&arguments) {
        Err(error) if !begins_with_key => Err(error),
        parsed => Ok(parsed),
    };
    (spec.name, parsed)
}

fn unknown_command(name: &[u8], arguments: &[Bytes]) -> Reply {
    let mut problem = format!(
        "unknown command '{}', with args beginning with: ",
        escape(name)
    );
    for argument in arguments.iter().take(QUOTED_ARGUMENTS_MAX) {
        problem.push_str(&format!("'{}' ", escape(argument)));
    }
    Reply::error(problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Parsed {
        let words = line.split(' ').map(|word| Bytes::from(word.to_owned()));
        parse(words.collect(), &Login::new(None)).1?
    }

    #[test]
    fn table_is_sorted_and_in_lower_case() {
        assert!(TABLE.is_sorted_by(|one, next| one.name < next.name));
        assert!(
            TABLE
                .iter()
                .all(|spec| spec.name.to_lowercase() == spec.name)
        );
    }

    /// Parses each command with its fewest arguments, all of them "1". If the result changes keys
    /// or the cluster, the table must require the matching rights.
    #[test]
    fn commands_with_effects_need_rights() {
        for spec in TABLE {
            let words = usize::try_from(spec.arity.abs()).unwrap();
            let line = [&[spec.name][..], &vec!["1"; words - 1]].concat().join(" ");
            let needed = match parsed(&line) {
                Ok(Command::Write(..)) => Rights::Write,
                Ok(Command::Cluster(
                    ClusterCommand::Add(_)
                    | ClusterCommand::Remove(_)
                    | ClusterCommand::Transfer(_)
                    | ClusterCommand::Snapshot,
                )) => Rights::Admin,
                _ => continue,
            };
            assert_eq!(spec.rights, Some(needed), "{line}");
        }
    }

    #[test]
    fn parse_distinguishes_options_of_set() {
        let set = |expiry, only_if, return_old| {
            write(Operation::Set {
                key: Bytes::from_static(b"k"),
                value: Bytes::from_static(b"v"),
                expiry,
                only_if,
                return_old,
            })
        };
        let plain = set(Expiry::Never, OnlyIf::Always, false);
        assert_eq!(parsed("SeT k v"), plain);
        let seconds = set(Expiry::In(9_000), OnlyIf::Absent, false);
        assert_eq!(parsed("set k v nx Ex 9"), seconds);
        let kept = set(Expiry::Keep, OnlyIf::Present, true);
        assert_eq!(parsed("set k v GET XX keepttl"), kept);
        let at = set(Expiry::At(5), OnlyIf::Always, false);
        assert_eq!(parsed("set k v PXAT 5"), at);
    }

    #[test]
    fn invalid_commands_get_error_replies_of_redis() {
        for (line, error) in [
            ("set k", "ERR wrong number of arguments for 'set' command"),
            ("set k v NX XX", "ERR syntax error"),
            ("set k v EX", "ERR value is not an integer or out of range"),
            ("set k v EX 5 PX 5", "ERR syntax error"),
            ("set k v EX 0", "ERR invalid expire time in 'set' command"),
            (
                "set k v EX 9223372036854775807",
                "ERR invalid expire time in 'set' command",
            ),
            (
                "mset k v k",
                "ERR wrong number of arguments for 'mset' command",
            ),
            (
                "decrby k -9223372036854775808",
                "ERR decrement would overflow",
            ),
            (
                "incrby k 1.5",
                "ERR value is not an integer or out of range",
            ),
            ("scan x", "ERR invalid cursor"),
            ("scan 0 COUNT 0", "ERR syntax error"),
            ("scan 0 COUNT", "ERR syntax error"),
            ("get", "ERR wrong number of arguments for 'get' command"),
            (
                "frob a",
                "ERR unknown command 'frob', with args beginning with: 'a' ",
            ),
        ] {
            assert_eq!(parsed(line), Err(Reply::Error(error.to_owned())), "{line}");
        }
    }
}
