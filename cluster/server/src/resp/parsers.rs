//! How the arguments of commands are parsed; pure.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::clients::{Silence, Wanted};
use super::command::{
    Arguments, ClusterCommand, Command, ControlCommand, Conversion, Credentials, Parsed,
    ReadCommand, escape, syntax_error, to_keyword,
};
use super::reply::Reply;
use crate::kv::{ExpireIf, Expiry, OnlyIf, Operation, View, parse_decimal};

/// A command that writes, with the usual reply.
pub fn write(operation: Operation) -> Parsed {
    Ok(Command::Write(operation, Conversion::Plain))
}

/// A command that reads the key in the first argument.
pub fn view(args: &Arguments, view: View, conversion: Conversion) -> Parsed {
    let read = ReadCommand::View(args.at(0), view, conversion);
    Ok(Command::Read(read))
}

/// OBJECT, whose key is the second argument.
pub fn object(args: &Arguments) -> Parsed {
    let conversion = match (&args.keyword(0)[..], args.len()) {
        ("ENCODING", 2) => Conversion::Encoding,
        ("REFCOUNT", 2) => Conversion::Existing,
        _ => return Err(args.unknown_subcommand()),
    };
    let read = ReadCommand::View(args.at(1), View::Exists, conversion);
    Ok(Command::Read(read))
}

pub fn memory(args: &Arguments) -> Parsed {
    let has_samples = args.len() == 4 && args.keyword(2) == "SAMPLES";
    if args.keyword(0) != "USAGE" || !(args.len() == 2 || has_samples) {
        return Err(args.unknown_subcommand());
    }
    let read = ReadCommand::View(args.at(1), View::StoredBytes, Conversion::Existing);
    Ok(Command::Read(read))
}

pub fn increment(key: Bytes, by: i64) -> Parsed {
    write(Operation::Increment { key, by })
}

pub fn increment_decimal(args: &Arguments) -> Parsed {
    let (key, by) = (args.at(0), args.at(1));
    let is_infinite = matches!(
        args.keyword(1).trim_start_matches(['+', '-']),
        "INF" | "INFINITY"
    );
    if is_infinite {
        return Err(Reply::error("increment would produce NaN or Infinity"));
    }
    if parse_decimal(&by).is_none() {
        return Err(Reply::error("value is not a valid float"));
    }
    write(Operation::IncrementDecimal { key, by })
}

pub fn expire(args: &Arguments, expiry: Expiry) -> Parsed {
    let key = args.at(0);
    let (mut never, mut expires, mut later, mut earlier) = (false, false, false, false);
    for at in 2..args.len() {
        match &args.keyword(at)[..] {
            "NX" => never = true,
            "XX" => expires = true,
            "GT" => later = true,
            "LT" => earlier = true,
            _ => {
                let option = escape(&args.at(at));
                return Err(Reply::error(format!("Unsupported option {option}")));
            }
        }
    }
    if never && (expires || later || earlier) {
        let error = "NX and XX, GT or LT options at the same time are not compatible";
        return Err(Reply::error(error));
    }
    let only_if = match (expires, later, earlier) {
        (_, true, true) => {
            let error = "GT and LT options at the same time are not compatible";
            return Err(Reply::error(error));
        }
        (false, false, false) if never => ExpireIf::Never,
        (false, false, false) => return write(Operation::Expire { key, expiry }),
        (true, false, false) => ExpireIf::Expires,
        (_, true, false) => ExpireIf::Later,
        (false, false, true) => ExpireIf::Earlier,
        (true, false, true) => ExpireIf::ExpiresAndEarlier,
    };
    write(Operation::ExpireIf {
        key,
        expiry,
        only_if,
    })
}

pub fn flush_all(args: &Arguments) -> Parsed {
    let is_known = matches!(&args.keyword(0)[..], "" | "SYNC" | "ASYNC");
    if args.len() > 1 || !is_known {
        return Err(syntax_error());
    }
    write(Operation::Clear)
}

pub fn pairs(args: &Arguments) -> Result<Vec<(Bytes, Bytes)>, Reply> {
    let words = args.from(0);
    let (pairs, []) = words.as_chunks::<2>() else {
        return Err(args.wrong_number());
    };
    let pairs = pairs.iter().cloned().map(|[key, value]| (key, value));
    Ok(pairs.collect())
}

/// Returns the operation that sets the value in the argument at `value`.
pub fn plain_set(args: &Arguments, value: usize, expiry: Expiry, only_if: OnlyIf) -> Operation {
    Operation::Set {
        key: args.at(0),
        value: args.at(value),
        expiry,
        only_if,
        return_old: false,
    }
}

pub fn set_range(args: &Arguments) -> Parsed {
    let offset = u64::try_from(args.integer(1)?);
    write(Operation::SetRange {
        key: args.at(0),
        offset: offset.map_err(|_| Reply::error("offset is out of range"))?,
        value: args.at(2),
    })
}

pub fn range(args: &Arguments) -> Parsed {
    let (start, end) = (args.integer(1)?, args.integer(2)?);
    view(args, View::Range { start, end }, Conversion::Plain)
}

/// Parses the position of a bit, which Redis limits to 32 bits.
pub fn bit_offset(args: &Arguments) -> Result<u64, Reply> {
    let offset = args.integer(1).ok().and_then(|at| u32::try_from(at).ok());
    let error = || Reply::error("bit offset is not an integer or out of range");
    offset.map(u64::from).ok_or_else(error)
}

pub fn set_bit(args: &Arguments) -> Parsed {
    let bit = match &args.at(2)[..] {
        b"0" => false,
        b"1" => true,
        _ => return Err(Reply::error("bit is not an integer or out of range")),
    };
    write(Operation::SetBit {
        key: args.at(0),
        offset: bit_offset(args)?,
        bit,
    })
}

pub fn rename(args: &Arguments, replaces: bool) -> Operation {
    Operation::Rename {
        from: args.at(0),
        to: args.at(1),
        replaces,
    }
}

pub fn copy(args: &Arguments) -> Parsed {
    let (from, to) = (args.at(0), args.at(1));
    let (mut replaces, mut at) = (false, 2);
    while at < args.len() {
        match &args.keyword(at)[..] {
            "REPLACE" => replaces = true,
            "DB" if at + 1 < args.len() => {
                at += 1;
                if args.integer(at)? != 0 {
                    return Err(Reply::error("DB index is out of range"));
                }
            }
            _ => return Err(syntax_error()),
        }
        at += 1;
    }
    if from == to {
        return Err(Reply::error("source and destination objects are the same"));
    }
    let copy = Operation::Copy { from, to, replaces };
    Ok(Command::Write(copy, Conversion::Flag))
}

/// Parses an option with a time to live, and returns `None` if it is another one.
fn expiry_at(args: &Arguments, at: usize) -> Result<Option<Expiry>, Reply> {
    Ok(Some(match &args.keyword(at)[..] {
        "EX" => Expiry::In(args.time_to_live(at + 1, 1_000)?),
        "PX" => Expiry::In(args.time_to_live(at + 1, 1)?),
        "EXAT" => Expiry::At(args.positive_time(at + 1, 1_000)?),
        "PXAT" => Expiry::At(args.positive_time(at + 1, 1)?),
        _ => return Ok(None),
    }))
}

pub fn get_and_expire(args: &Arguments) -> Parsed {
    let key = args.at(0);
    let expiry = match (args.len(), &args.keyword(1)[..]) {
        (1, _) => return view(args, View::Value, Conversion::Plain),
        (2, "PERSIST") => Expiry::Never,
        (3, _) => expiry_at(args, 1)?.ok_or_else(syntax_error)?,
        _ => return Err(syntax_error()),
    };
    write(Operation::GetAndExpire { key, expiry })
}

pub fn set(args: &Arguments) -> Parsed {
    let mut expiry = None;
    let mut only_if = None;
    let mut return_old = false;
    let mut at = 2;
    while at < args.len() {
        let (is_new, words) = match &args.keyword(at)[..] {
            "EX" | "PX" | "EXAT" | "PXAT" => match expiry_at(args, at)? {
                Some(at) => (put(&mut expiry, at), 2),
                None => return Err(syntax_error()),
            },
            "KEEPTTL" => (put(&mut expiry, Expiry::Keep), 1),
            "NX" => (put(&mut only_if, OnlyIf::Absent), 1),
            "XX" => (put(&mut only_if, OnlyIf::Present), 1),
            "GET" => (!std::mem::replace(&mut return_old, true), 1),
            _ => return Err(syntax_error()),
        };
        at += words;
        if !is_new || at > args.len() {
            return Err(syntax_error());
        }
    }
    write(Operation::Set {
        key: args.at(0),
        value: args.at(1),
        expiry: expiry.unwrap_or(Expiry::Never),
        only_if: only_if.unwrap_or(OnlyIf::Always),
        return_old,
    })
}

/// Sets an option; returns whether it was unset.
fn put<T>(place: &mut Option<T>, value: T) -> bool {
    place.replace(value).is_none()
}

pub fn scan(args: &Arguments) -> Parsed {
    let cursor = std::str::from_utf8(&args.at(0))
        .ok()
        .and_then(|text| text.parse().ok());
    let cursor = cursor.ok_or_else(|| Reply::error("invalid cursor"))?;
    let (mut pattern, mut count, mut includes_strings) = (None, 10, true);
    let mut at = 1;
    while at < args.len() {
        let value = args.get(at + 1).ok_or_else(syntax_error)?;
        match &args.keyword(at)[..] {
            "MATCH" => pattern = Some(value),
            "COUNT" => {
                let asked = args.integer(at + 1)?;
                count = usize::try_from(asked)
                    .ok()
                    .filter(|asked| *asked > 0)
                    .ok_or_else(syntax_error)?;
            }
            "TYPE" => includes_strings = to_keyword(&value) == "STRING",
            _ => return Err(syntax_error()),
        }
        at += 2;
    }
    Ok(Command::Read(ReadCommand::Scan {
        cursor,
        pattern,
        count,
        includes_strings,
    }))
}

pub fn acl(args: &Arguments) -> Parsed {
    match (&args.keyword(0)[..], args.len()) {
        ("WHOAMI", 1) => Ok(Command::Control(ControlCommand::WhoAmI)),
        _ => Err(Reply::error(
            "ACL supports only WHOAMI; the file of --auth-token-file has the users and their rights",
        )),
    }
}

pub fn auth(args: &Arguments) -> Parsed {
    let (user, token) = match args.len() {
        1 => (None, args.at(0)),
        2 => (args.get(0), args.at(1)),
        _ => return Err(syntax_error()),
    };
    let credentials = Credentials { user, token };
    Ok(Command::Control(ControlCommand::Auth(credentials)))
}

pub fn hello(args: &Arguments) -> Parsed {
    let (mut credentials, mut name) = (None, None);
    let mut at = 1;
    while at < args.len() {
        match &args.keyword(at)[..] {
            "AUTH" if at + 2 < args.len() => {
                credentials = Some(Credentials {
                    user: args.get(at + 1),
                    token: args.at(at + 2),
                });
                at += 3;
            }
            "SETNAME" if at + 1 < args.len() => {
                name = args.get(at + 1);
                at += 2;
            }
            _ => return Err(syntax_error()),
        }
    }
    let version = args.get(0);
    Ok(Command::Control(ControlCommand::Hello {
        version,
        credentials,
        name,
    }))
}

pub fn command(args: &Arguments) -> Parsed {
    let about = match (&args.keyword(0)[..], args.len()) {
        (_, 0) => ControlCommand::Commands,
        ("COUNT", 1) => ControlCommand::CommandCount,
        ("DOCS", _) => ControlCommand::CommandDocs(args.from(1)),
        ("INFO", 1) => ControlCommand::Commands,
        ("INFO", _) => ControlCommand::CommandInfo(args.from(1)),
        ("LIST", 1) => ControlCommand::CommandList(None),
        ("LIST", 4) if args.keyword(1) == "FILTERBY" && args.keyword(2) == "PATTERN" => {
            ControlCommand::CommandList(args.get(3))
        }
        ("GETKEYS", 2..) => ControlCommand::CommandKeys(args.from(1)),
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(Command::Control(about))
}

pub fn config(args: &Arguments) -> Parsed {
    match (&args.keyword(0)[..], args.len()) {
        ("GET", 2..) => Ok(Command::Control(ControlCommand::ConfigGet(args.from(1)))),
        _ => Err(args.unknown_subcommand()),
    }
}

pub fn client(args: &Arguments) -> Parsed {
    let about = match (&args.keyword(0)[..], args.len()) {
        ("ID", 1) => ControlCommand::ClientId,
        ("INFO", 1) => ControlCommand::ClientInfo,
        ("GETNAME", 1) => ControlCommand::ClientGetName,
        ("SETNAME", 2) => ControlCommand::ClientSetName(args.at(1)),
        ("SETINFO", 3) => ControlCommand::ClientSetInfo,
        ("LIST", _) => client_list(args)?,
        ("KILL", 1) => {
            return Err(Reply::error(
                "wrong number of arguments for 'client|kill' command",
            ));
        }
        ("KILL", _) => client_kill(args)?,
        ("REPLY", 2) => ControlCommand::ClientReply(match &args.keyword(1)[..] {
            "ON" => Silence::None,
            "OFF" => Silence::All,
            // This command and the next one.
            "SKIP" => Silence::Next(2),
            _ => return Err(syntax_error()),
        }),
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(Command::Control(about))
}

pub fn cluster(args: &Arguments) -> Parsed {
    let member = match (&args.keyword(0)[..], args.len()) {
        ("SLOTS", 1) => ClusterCommand::Slots,
        ("NODES", 1) => ClusterCommand::Nodes,
        ("SHARDS", 1) => ClusterCommand::Shards,
        ("INFO", 1) => ClusterCommand::Info,
        ("MYID", 1) => ClusterCommand::MyId,
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(Command::Cluster(member))
}

fn client_list(args: &Arguments) -> Result<ControlCommand, Reply> {
    let wanted = match (&args.keyword(1)[..], args.len()) {
        (_, 1) => Wanted::default(),
        ("ID", 3..) => Wanted {
            ids: Some(ids(&args.from(2))?),
            ..Wanted::default()
        },
        ("TYPE", 3) => Wanted {
            is_normal: is_normal(&args.at(2))?,
            ..Wanted::default()
        },
        _ => return Err(syntax_error()),
    };
    Ok(ControlCommand::ClientList(wanted))
}

/// The old form names an address, the new one has options.
fn client_kill(args: &Arguments) -> Result<ControlCommand, Reply> {
    let mut wanted = Wanted::default();
    if args.len() == 2 {
        wanted.address = Some(args.at(1));
        return Ok(ControlCommand::ClientKill {
            wanted,
            spares_me: false,
            counts: false,
        });
    }
    let (mut spares_me, mut at) = (true, 1);
    while at < args.len() {
        let value = args.get(at + 1).ok_or_else(syntax_error)?;
        match &args.keyword(at)[..] {
            "ID" => wanted.ids = Some(ids(&[value])?),
            "ADDR" => wanted.address = Some(value),
            "TYPE" => wanted.is_normal = is_normal(&value)?,
            "USER" => wanted.user = Some(value),
            "SKIPME" => match &to_keyword(&value)[..] {
                "YES" => spares_me = true,
                "NO" => spares_me = false,
                _ => return Err(syntax_error()),
            },
            _ => return Err(syntax_error()),
        }
        at += 2;
    }
    Ok(ControlCommand::ClientKill {
        wanted,
        spares_me,
        counts: true,
    })
}

fn ids(words: &[Bytes]) -> Result<BTreeSet<u64>, Reply> {
    let id = |word: &Bytes| std::str::from_utf8(word).ok()?.parse().ok();
    let ids = words.iter().map(|word| id(word).filter(|id| *id > 0));
    let ids: Option<BTreeSet<u64>> = ids.collect();
    ids.ok_or_else(|| Reply::error("client-id should be greater than 0"))
}

/// Whether these are normal clients; there are no others.
fn is_normal(kind: &[u8]) -> Result<bool, Reply> {
    match &to_keyword(kind)[..] {
        "NORMAL" => Ok(true),
        "MASTER" | "REPLICA" | "SLAVE" | "PUBSUB" => Ok(false),
        _ => {
            let kind = escape(kind);
            Err(Reply::error(format!("Unknown client type '{kind}'")))
        }
    }
}
