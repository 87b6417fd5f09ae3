//! Commands about the connection and this server.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raft_rocks_grpc::Consistency;
use tokio::time::sleep;

use super::clients::{Client, Silence};
use super::cluster::{connected_replicas, host_and_port};
use super::command::{ControlCommand, Credentials, Kill, escape, to_keyword};
use super::glob;
use super::reference;
use super::reply::{Protocol, Reply};
use super::session::{ClientContext, NAME_BYTES_MAX, Session};
use super::table::{Spec, TABLE, find, keys_of};
use crate::service::accept::affordable_connections;
use crate::settings::tokens::DEFAULT_NAME;
use crate::status::NodeStatus;

/// Reported version; clients derive the supported features from it.
const REDIS_VERSION: &str = "7.2.0";

/// Wrong tokens after which a connection is closed, so that it does not delay a shutdown for long.
const WRONG_TOKENS_MAX: u32 = 5;

/// The options that CONFIG GET reports.
const CONFIG: [(&str, &str); 5] = [
    ("appendonly", "yes"),
    ("databases", "1"),
    ("maxmemory", "0"),
    ("proto-max-bulk-len", "1048576"),
    ("save", ""),
];

pub async fn execute(
    context: &ClientContext,
    session: &mut Session,
    command: ControlCommand,
) -> Reply {
    match command {
        ControlCommand::Ping(None) => Reply::Status("PONG"),
        ControlCommand::Ping(Some(text)) | ControlCommand::Echo(text) => Reply::Bulk(text),
        ControlCommand::Quit => {
            session.is_closing = true;
            Reply::OK
        }
        ControlCommand::Hello {
            version,
            credentials,
            name,
        } => hello(context, session, version, credentials, name).await,
        ControlCommand::Auth(credentials) => {
            match authenticate(context, session, &credentials).await {
                Ok(()) => Reply::OK,
                Err(error) => error,
            }
        }
        ControlCommand::WhoAmI => Reply::text(session.login.name()),
        ControlCommand::Select(database) => match &database[..] {
            b"0" => Reply::OK,
            _ => Reply::error("DB index is out of range"),
        },
        ControlCommand::Reset => {
            session.set_protocol(Protocol::default());
            session.login.log_out();
            session.client.set_token(None);
            session.silence = Silence::None;
            session.client.set_name(String::new());
            Reply::Status("RESET")
        }
        ControlCommand::Time => {
            // Report the cluster's time, by which keys expire.
            let now = Duration::from_millis(context.frontend.clock().now());
            let numbers = [now.as_secs().to_string(), now.subsec_micros().to_string()];
            Reply::Array(numbers.map(Reply::text).into())
        }
        ControlCommand::Commands => Reply::Array(TABLE.iter().map(info_of).collect()),
        ControlCommand::CommandCount => Reply::count(TABLE.len()),
        ControlCommand::CommandInfo(names) => {
            let names = names.iter();
            let infos = names.map(|name| find(name).map_or(Reply::Null, info_of));
            Reply::Array(infos.collect())
        }
        ControlCommand::CommandList(pattern) => {
            let is_wanted = |name: &&str| {
                let pattern = pattern.as_deref().unwrap_or(b"*");
                glob::matches(pattern, name.as_bytes())
            };
            let names = TABLE.iter().map(|spec| spec.name).filter(is_wanted);
            Reply::Array(names.map(Reply::text).collect())
        }
        ControlCommand::CommandKeys(words) => match keys_of(&words) {
            Ok(keys) => Reply::Array(keys.into_iter().map(Reply::Bulk).collect()),
            Err(error) => error,
        },
        ControlCommand::CommandDocs(names) => reference::describe(&names),
        ControlCommand::ConfigGet(patterns) => config_get(&patterns),
        ControlCommand::ClientId => Reply::count(session.client.id),
        ControlCommand::ClientInfo => describe(&[Arc::clone(&session.client)]),
        ControlCommand::ClientList(filter) => describe(&context.clients.select(&filter)),
        ControlCommand::ClientKill(kill) => kill_clients(context, session, &kill),
        ControlCommand::ClientReply(silence) => {
            // While replies are off, only CLIENT REPLY ON has an effect.
            if session.silence != Silence::All || silence == Silence::None {
                session.silence = silence;
            }
            Reply::OK
        }
        ControlCommand::ClientGetName => match session.client.name() {
            name if name.is_empty() => Reply::Null,
            name => Reply::text(name),
        },
        ControlCommand::ClientSetName(name) => match set_name(session, &name) {
            Ok(()) => Reply::OK,
            Err(error) => error,
        },
        ControlCommand::ClientSetInfo | ControlCommand::ReadFromReplica => Reply::OK,
        ControlCommand::Info(sections) => info(context, &sections).await,
    }
}

/// Disconnects the clients that CLIENT KILL selects.
fn kill_clients(context: &ClientContext, session: &mut Session, kill: &Kill) -> Reply {
    let mut killed = context.clients.select(&kill.filter);
    // Clients can still have the name of a token that was removed.
    if let Some(user) = &kill.filter.user
        && killed.is_empty()
        && !has_user(context, user)
    {
        return Reply::error(format!("No such user '{}'", escape(user)));
    }

    if kill.spares_me {
        killed.retain(|client| client.id != session.client.id);
    }
    for client in &killed {
        client.killed.notify_one();
    }
    session.is_closing |= killed.iter().any(|client| client.id == session.client.id);

    if kill.returns_count {
        Reply::count(killed.len())
    } else if killed.is_empty() {
        Reply::error("No such client")
    } else {
        Reply::OK
    }
}

/// Logs the client in. A wrong token is logged and counted, and its error is delayed.
async fn authenticate(
    context: &ClientContext,
    session: &mut Session,
    Credentials { user, token }: &Credentials,
) -> Result<(), Reply> {
    let settings = context.frontend.settings();
    if settings.tokens.is_none() && user.is_none() {
        return Err(Reply::error(
            "AUTH <password> called without any password configured for the default user. Are you \
             sure your configuration is correct?",
        ));
    }

    if session.login.authenticate(user.as_deref(), token) {
        session.client.set_token(session.login.token());
        return Ok(());
    }

    if let Some(tokens) = &settings.tokens {
        tokens.log_refusal(&session.client.peer);
    }
    session.wrong_tokens += 1;
    session.is_closing |= session.wrong_tokens >= WRONG_TOKENS_MAX;
    // The delay slows down guessing, and affects only this connection.
    sleep(settings.limits.wrong_token_delay).await;
    let error = "WRONGPASS invalid username-password pair or user is disabled.";
    Err(Reply::Error(error.to_owned()))
}

fn has_user(context: &ClientContext, name: &[u8]) -> bool {
    let tokens = context.frontend.settings().tokens.as_ref();
    name == DEFAULT_NAME.as_bytes() || tokens.is_some_and(|tokens| tokens.has_name(name))
}

fn set_name(session: &mut Session, name: &[u8]) -> Result<(), Reply> {
    let is_valid = name.len() <= NAME_BYTES_MAX && name.iter().all(u8::is_ascii_graphic);
    match std::str::from_utf8(name) {
        Ok(name) if is_valid => {
            session.client.set_name(name.to_owned());
            Ok(())
        }
        _ => Err(Reply::error(
            "Client names cannot contain spaces, newlines or special characters, and have at most \
             256 bytes.",
        )),
    }
}

/// Executes HELLO: authenticates and names the client, sets its protocol, and describes the server.
async fn hello(
    context: &ClientContext,
    session: &mut Session,
    version: Option<Bytes>,
    credentials: Option<Credentials>,
    name: Option<Bytes>,
) -> Reply {
    let protocol = match version.as_deref() {
        None => session.protocol,
        Some(b"2") => Protocol::Resp2,
        Some(b"3") => Protocol::Resp3,
        Some(_) => return Reply::Error("NOPROTO unsupported protocol version".to_owned()),
    };

    if let Some(credentials) = credentials
        && let Err(error) = authenticate(context, session, &credentials).await
    {
        return error;
    }
    if session.login.rights().is_none() {
        let error = "NOAUTH HELLO must be called with the client already authenticated, otherwise \
                     the HELLO <proto> AUTH <user> <pass> option can be used to authenticate the \
                     client and select the RESP protocol version at the same time";
        return Reply::Error(error.to_owned());
    }

    if let Some(name) = name
        && let Err(error) = set_name(session, &name)
    {
        return error;
    }
    session.set_protocol(protocol);

    let text = Reply::text;
    let is_leader = context.frontend.status().is_leader();
    Reply::Map(vec![
        (text("server"), text("redis")),
        (text("version"), text(REDIS_VERSION)),
        (text("proto"), Reply::Integer(protocol.version().into())),
        (text("id"), Reply::count(session.client.id)),
        (text("mode"), text("standalone")),
        (
            text("role"),
            text(if is_leader { "master" } else { "replica" }),
        ),
        (text("modules"), Reply::Array(Vec::new())),
    ])
}

/// Describes a command as COMMAND INFO does.
fn info_of(spec: &Spec) -> Reply {
    let flags = spec.flags.iter().map(|flag| Reply::Status(flag));
    Reply::Array(vec![
        Reply::text(spec.name),
        Reply::Integer(spec.arity),
        Reply::Array(flags.collect()),
        Reply::Integer(spec.keys.first),
        Reply::Integer(spec.keys.last),
        Reply::Integer(spec.keys.step),
        // The server reports no ACL categories, tips, key specifications or subcommands.
        Reply::Array(Vec::new()),
        Reply::Array(Vec::new()),
        Reply::Array(Vec::new()),
        Reply::Array(Vec::new()),
    ])
}

fn config_get(patterns: &[Bytes]) -> Reply {
    let is_asked_for = |name: &str| {
        let mut patterns = patterns.iter();
        patterns.any(|pattern| glob::matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
    };
    let found = CONFIG.iter().filter(|(name, _)| is_asked_for(name));
    let pairs = found.map(|(name, value)| (Reply::text(*name), Reply::text(*value)));
    Reply::Map(pairs.collect())
}

/// Returns one line per client.
fn describe(clients: &[Arc<Client>]) -> Reply {
    let mut lines = String::new();
    for client in clients {
        client.describe(&mut lines);
    }
    Reply::text(lines)
}

/// Returns the requested sections of INFO, with the fields that clients use.
async fn info(context: &ClientContext, sections: &[Bytes]) -> Reply {
    let node = context.frontend.node();
    let status = context.frontend.status();
    let keys = node
        .query(Consistency::Local, |machine, _| machine.len())
        .await;

    let is_leader = status.is_leader();
    let role = if is_leader { "master" } else { "slave" };
    let master = match &status.leader {
        _ if is_leader => String::new(),
        Some(leader) => {
            let (host, port) = host_and_port(leader);
            format!("master_host:{host}\r\nmaster_port:{port}\r\nmaster_link_status:up\r\n")
        }
        None => "master_link_status:down\r\n".to_owned(),
    };

    let all = [
        (
            "Server",
            format!(
                "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\n\
                 raft_rocks_version:{}\r\nprocess_id:{}\r\nuptime_in_seconds:{}\r\n",
                env!("CARGO_PKG_VERSION"),
                std::process::id(),
                context.frontend.uptime().as_secs()
            ),
        ),
        (
            "Clients",
            format!(
                "connected_clients:{}\r\nmaxclients:{}\r\n",
                context.connections.load(Ordering::Relaxed),
                affordable_connections(context.frontend.settings().limits.connections_max)
            ),
        ),
        ("Persistence", "loading:0\r\naof_enabled:1\r\n".to_owned()),
        (
            "Stats",
            format!(
                "total_connections_received:{}\r\ntotal_commands_processed:{}\r\n",
                context.accepted.load(Ordering::Relaxed),
                context.commands.load(Ordering::Relaxed)
            ),
        ),
        (
            "Replication",
            format!(
                "role:{role}\r\n{master}{}master_repl_offset:{}\r\n",
                replicas(&status),
                status.applied
            ),
        ),
        (
            "Raft",
            format!(
                "raft_id:{}\r\nraft_leader:{}\r\nraft_term:{}\r\nraft_commit:{}\r\n\
                 raft_applied:{}\r\n",
                status.id,
                status.leader_id().unwrap_or_default(),
                status.term,
                status.commit,
                status.applied
            ),
        ),
        ("Cluster", "cluster_enabled:0\r\n".to_owned()),
        (
            "Keyspace",
            match keys {
                Ok(keys @ 1..) => format!("db0:keys={keys}\r\n"),
                _ => String::new(),
            },
        ),
    ];
    Reply::text(format_sections(&all, sections))
}

/// Returns the lines of INFO about the replicas of a leader.
fn replicas(status: &NodeStatus) -> String {
    let mut lines = format!(
        "connected_slaves:{}\r\n",
        connected_replicas(status).count()
    );
    for (n, (node, matched)) in connected_replicas(status).enumerate() {
        let (host, port) = host_and_port(node);
        lines.push_str(&format!(
            "slave{n}:ip={host},port={port},state=online,offset={matched},lag=0\r\n"
        ));
    }
    lines
}

/// Formats the requested `sections` of INFO, or all of them if the request names none.
fn format_sections(all: &[(&str, String)], sections: &[Bytes]) -> String {
    let wanted: Vec<String> = sections.iter().map(|section| to_keyword(section)).collect();
    let means_all = |name: &String| matches!(&name[..], "ALL" | "EVERYTHING" | "DEFAULT");
    let takes_all = wanted.is_empty() || wanted.iter().any(means_all);

    let mut text = String::new();
    for (name, lines) in all {
        if takes_all || wanted.contains(&name.to_ascii_uppercase()) {
            text.push_str(&format!("# {name}\r\n{lines}\r\n"));
        }
    }
    text
}
