//! How the arguments of commands are parsed; pure.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::clients::{ClientFilter, Silence};
use super::command::TimeUnit::{Milliseconds, Seconds};
use super::command::{
    Arguments, ClusterCommand, Command, ControlCommand, Conversion, Credentials, Kill, Parsed,
    ReadCommand, escape, syntax_error, to_keyword,
};
use super::reply::Reply;
use crate::kv::{ExpireIf, Expiry, OnlyIf, Operation, View, parse_decimal};

/// Keys that SCAN visits without the option COUNT, as in Redis.
const DEFAULT_SCAN_COUNT: usize = 10;

/// Returns a command that applies an operation and replies with its result.
pub fn write(operation: Operation) -> Parsed {
    Ok(Command::Write(operation, Conversion::Plain))
}

/// Returns a command that reads the key in the first argument.
pub fn view(args: &Arguments, view: View, conversion: Conversion) -> Parsed {
    let read = ReadCommand::View(args.at(0), view, conversion);
    Ok(Command::Read(read))
}

/// Parses `OBJECT ENCODING key` and `OBJECT REFCOUNT key`.
pub fn object(args: &Arguments) -> Parsed {
    let conversion = match (&args.keyword(0)[..], args.len()) {
        ("ENCODING", 2) => Conversion::Encoding,
        ("REFCOUNT", 2) => Conversion::Existing,
        _ => return Err(args.unknown_subcommand()),
    };
    let read = ReadCommand::View(args.at(1), View::Exists, conversion);
    Ok(Command::Read(read))
}

/// Parses `MEMORY USAGE key [SAMPLES count]`, and ignores the count.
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

/// Parses `INCRBYFLOAT key increment`.
pub fn increment_decimal(args: &Arguments) -> Parsed {
    let key = args.at(0);
    let by = args.at(1);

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

/// Parses `EXPIRE key time [NX | XX | GT | LT]` and its variants, whose time is `expiry`.
pub fn expire(args: &Arguments, expiry: Expiry) -> Parsed {
    let key = args.at(0);
    let mut never = false;
    let mut expires = false;
    let mut later = false;
    let mut earlier = false;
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
    if later && earlier {
        let error = "GT and LT options at the same time are not compatible";
        return Err(Reply::error(error));
    }

    let only_if = if never {
        ExpireIf::Never
    } else if later {
        ExpireIf::Later
    } else if earlier && expires {
        ExpireIf::ExpiresAndEarlier
    } else if earlier {
        ExpireIf::Earlier
    } else if expires {
        ExpireIf::Expires
    } else {
        return write(Operation::Expire { key, expiry });
    };

    write(Operation::ExpireIf {
        key,
        expiry,
        only_if,
    })
}

/// Parses `FLUSHALL [SYNC | ASYNC]`. Both modes do the same.
pub fn flush_all(args: &Arguments) -> Parsed {
    let is_known = matches!(&args.keyword(0)[..], "" | "SYNC" | "ASYNC");
    if args.len() > 1 || !is_known {
        return Err(syntax_error());
    }
    write(Operation::Clear)
}

/// Returns the arguments as pairs of a key and a value.
pub fn pairs(args: &Arguments) -> Result<Vec<(Bytes, Bytes)>, Reply> {
    let words = args.starting_at(0);
    let (pairs, []) = words.as_chunks::<2>() else {
        return Err(args.wrong_number());
    };
    let pairs = pairs.iter().cloned().map(|[key, value]| (key, value));
    Ok(pairs.collect())
}

/// Returns the operation that sets the key in the first argument to the argument at `value_at`.
pub fn plain_set(args: &Arguments, value_at: usize, expiry: Expiry, only_if: OnlyIf) -> Operation {
    Operation::Set {
        key: args.at(0),
        value: args.at(value_at),
        expiry,
        only_if,
        return_old: false,
    }
}

/// Parses `SETRANGE key offset value`.
pub fn set_range(args: &Arguments) -> Parsed {
    let offset = u64::try_from(args.integer(1)?);
    write(Operation::SetRange {
        key: args.at(0),
        offset: offset.map_err(|_| Reply::error("offset is out of range"))?,
        value: args.at(2),
    })
}

/// Parses `GETRANGE key start end`.
pub fn range(args: &Arguments) -> Parsed {
    let start = args.integer(1)?;
    let end = args.integer(2)?;
    view(args, View::Range { start, end }, Conversion::Plain)
}

/// Parses the position of a bit, which Redis limits to 32 bits.
pub fn bit_offset(args: &Arguments) -> Result<u64, Reply> {
    let offset = args.integer(1).ok().and_then(|at| u32::try_from(at).ok());
    let error = || Reply::error("bit offset is not an integer or out of range");
    offset.map(u64::from).ok_or_else(error)
}

/// Parses `SETBIT key offset bit`.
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

/// Parses `RENAME from to`.
pub fn rename(args: &Arguments) -> Parsed {
    write(Operation::Rename {
        from: args.at(0),
        to: args.at(1),
        replaces: true,
    })
}

/// Parses `RENAMENX from to`.
pub fn rename_if_absent(args: &Arguments) -> Parsed {
    let rename = Operation::Rename {
        from: args.at(0),
        to: args.at(1),
        replaces: false,
    };
    Ok(Command::Write(rename, Conversion::Flag))
}

/// Parses `COPY from to [DB 0] [REPLACE]`.
pub fn copy(args: &Arguments) -> Parsed {
    let from = args.at(0);
    let to = args.at(1);

    let mut replaces = false;
    let mut at = 2;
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

/// Parses the option EX, PX, EXAT or PXAT at this position, and the time after it.
fn expiry_at(args: &Arguments, at: usize) -> Result<Expiry, Reply> {
    Ok(match &args.keyword(at)[..] {
        "EX" => Expiry::In(args.time_to_live(at + 1, Seconds)?),
        "PX" => Expiry::In(args.time_to_live(at + 1, Milliseconds)?),
        "EXAT" => Expiry::At(args.positive_time(at + 1, Seconds)?),
        "PXAT" => Expiry::At(args.positive_time(at + 1, Milliseconds)?),
        _ => return Err(syntax_error()),
    })
}

/// Parses `GETEX key [PERSIST | EX time | PX time | EXAT time | PXAT time]`.
pub fn get_and_expire(args: &Arguments) -> Parsed {
    let key = args.at(0);
    let expiry = match (args.len(), &args.keyword(1)[..]) {
        (1, _) => return view(args, View::Value, Conversion::Plain),
        (2, "PERSIST") => Expiry::Never,
        (3, _) => expiry_at(args, 1)?,
        _ => return Err(syntax_error()),
    };
    write(Operation::GetAndExpire { key, expiry })
}

/// Parses `SET key value` with its options: an expiry or KEEPTTL, NX or XX, and GET.
pub fn set(args: &Arguments) -> Parsed {
    let mut expiry = None;
    let mut only_if = None;
    let mut return_old = false;
    let mut at = 2;
    while at < args.len() {
        match &args.keyword(at)[..] {
            "EX" | "PX" | "EXAT" | "PXAT" => {
                set_once(&mut expiry, expiry_at(args, at)?)?;
                at += 1;
            }
            "KEEPTTL" => set_once(&mut expiry, Expiry::Keep)?,
            "NX" => set_once(&mut only_if, OnlyIf::Absent)?,
            "XX" => set_once(&mut only_if, OnlyIf::Present)?,
            "GET" if !return_old => return_old = true,
            _ => return Err(syntax_error()),
        }
        at += 1;
    }

    write(Operation::Set {
        key: args.at(0),
        value: args.at(1),
        expiry: expiry.unwrap_or(Expiry::Never),
        only_if: only_if.unwrap_or(OnlyIf::Always),
        return_old,
    })
}

/// Sets an option, and returns a syntax error if it was set before.
fn set_once<T>(option: &mut Option<T>, value: T) -> Result<(), Reply> {
    match option.replace(value) {
        None => Ok(()),
        Some(_) => Err(syntax_error()),
    }
}

/// Parses `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
pub fn scan(args: &Arguments) -> Parsed {
    let cursor = std::str::from_utf8(&args.at(0))
        .ok()
        .and_then(|text| text.parse().ok());
    let cursor = cursor.ok_or_else(|| Reply::error("invalid cursor"))?;

    let mut pattern = None;
    let mut count = DEFAULT_SCAN_COUNT;
    let mut includes_strings = true;
    let mut at = 1;
    while at < args.len() {
        let value = args.get(at + 1).ok_or_else(syntax_error)?;
        match &args.keyword(at)[..] {
            "MATCH" => pattern = Some(value),
            "COUNT" => match usize::try_from(args.integer(at + 1)?) {
                Ok(asked @ 1..) => count = asked,
                _ => return Err(syntax_error()),
            },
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

/// Parses `AUTH [user] token`.
pub fn auth(args: &Arguments) -> Parsed {
    let (user, token) = match args.len() {
        1 => (None, args.at(0)),
        2 => (args.get(0), args.at(1)),
        _ => return Err(syntax_error()),
    };
    let credentials = Credentials { user, token };
    Ok(Command::Control(ControlCommand::Auth(credentials)))
}

/// Parses `HELLO [version [AUTH user token] [SETNAME name]]`.
pub fn hello(args: &Arguments) -> Parsed {
    let mut credentials = None;
    let mut name = None;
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

/// Parses COMMAND and its subcommands.
pub fn command(args: &Arguments) -> Parsed {
    let subcommand = match (&args.keyword(0)[..], args.len()) {
        (_, 0) => ControlCommand::Commands,
        ("COUNT", 1) => ControlCommand::CommandCount,
        ("DOCS", _) => ControlCommand::CommandDocs(args.starting_at(1)),
        ("INFO", 1) => ControlCommand::Commands,
        ("INFO", _) => ControlCommand::CommandInfo(args.starting_at(1)),
        ("LIST", 1) => ControlCommand::CommandList(None),
        ("LIST", 4) if args.keyword(1) == "FILTERBY" && args.keyword(2) == "PATTERN" => {
            ControlCommand::CommandList(args.get(3))
        }
        ("GETKEYS", 2..) => ControlCommand::CommandKeys(args.starting_at(1)),
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(Command::Control(subcommand))
}

pub fn config(args: &Arguments) -> Parsed {
    match (&args.keyword(0)[..], args.len()) {
        ("GET", 2..) => Ok(Command::Control(ControlCommand::ConfigGet(
            args.starting_at(1),
        ))),
        _ => Err(args.unknown_subcommand()),
    }
}

pub fn client(args: &Arguments) -> Parsed {
    let subcommand = match (&args.keyword(0)[..], args.len()) {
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
            // Neither this command nor the next one gets a reply.
            "SKIP" => Silence::Next(2),
            _ => return Err(syntax_error()),
        }),
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(Command::Control(subcommand))
}

pub fn cluster(args: &Arguments) -> Parsed {
    let subcommand = match (&args.keyword(0)[..], args.len()) {
        ("SLOTS", 1) => ClusterCommand::Slots,
        ("NODES", 1) => ClusterCommand::Nodes,
        ("SHARDS", 1) => ClusterCommand::Shards,
        ("INFO", 1) => ClusterCommand::Info,
        ("MYID", 1) => ClusterCommand::MyId,
        _ => return Err(args.unknown_subcommand()),
    };
    Ok(Command::Cluster(subcommand))
}

/// Parses `CLIENT LIST [ID id.. | TYPE type]`.
fn client_list(args: &Arguments) -> Result<ControlCommand, Reply> {
    let filter = match (&args.keyword(1)[..], args.len()) {
        (_, 1) => ClientFilter::default(),
        ("ID", 3..) => ClientFilter {
            ids: Some(ids(&args.starting_at(2))?),
            ..ClientFilter::default()
        },
        ("TYPE", 3) => ClientFilter {
            is_normal: is_normal(&args.at(2))?,
            ..ClientFilter::default()
        },
        _ => return Err(syntax_error()),
    };
    Ok(ControlCommand::ClientList(filter))
}

/// Parses CLIENT KILL. Its old form has only an address, and its new form has options with values.
fn client_kill(args: &Arguments) -> Result<ControlCommand, Reply> {
    let mut filter = ClientFilter::default();
    if args.len() == 2 {
        filter.address = Some(args.at(1));
        return Ok(ControlCommand::ClientKill(Kill {
            filter,
            spares_me: false,
            returns_count: false,
        }));
    }

    let mut spares_me = true;
    let mut at = 1;
    while at < args.len() {
        let value = args.get(at + 1).ok_or_else(syntax_error)?;
        match &args.keyword(at)[..] {
            "ID" => filter.ids = Some(ids(&[value])?),
            "ADDR" => filter.address = Some(value),
            "TYPE" => filter.is_normal = is_normal(&value)?,
            "USER" => filter.user = Some(value),
            "SKIPME" => match &to_keyword(&value)[..] {
                "YES" => spares_me = true,
                "NO" => spares_me = false,
                _ => return Err(syntax_error()),
            },
            _ => return Err(syntax_error()),
        }
        at += 2;
    }

    Ok(ControlCommand::ClientKill(Kill {
        filter,
        spares_me,
        returns_count: true,
    }))
}

fn ids(words: &[Bytes]) -> Result<BTreeSet<u64>, Reply> {
    let id = |word: &Bytes| std::str::from_utf8(word).ok()?.parse().ok();
    let ids = words.iter().map(|word| id(word).filter(|id| *id > 0));
    let ids: Option<BTreeSet<u64>> = ids.collect();
    ids.ok_or_else(|| Reply::error("client-id should be greater than 0"))
}

/// Parses a type of client, and returns whether it is `normal`. The server has no other clients.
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
