//! The commands for running clusters, over gRPC. `online/absent.rs` replaces this module in a build
//! without the feature `cluster`.

mod backup;
mod change;
mod checks;
mod connection;
mod supply;
mod view;
mod watch;

use anyhow::Result;
use raft_rocks::printable;
use raft_rocks_grpc::Error;
use serde_json::{Value, json};

use self::connection::{Connection, block_on};
pub use self::supply::fetch_supplies;
use self::view::View;
use crate::args::Common;
use crate::args::online::{OnlineCommand, Target};
use crate::exit::Exit;
use crate::output;

pub fn run(common: &Common, command: &OnlineCommand) -> Result<Exit> {
    block_on(async {
        match command {
            OnlineCommand::Status(target) => status(common, target).await,
            OnlineCommand::Members(target) => members(common, target).await,
            OnlineCommand::Ready(args) => checks::ready(common, args).await,
            OnlineCommand::OkToStop(args) => checks::ok_to_stop(common, args).await,
            OnlineCommand::Init(target) => change::init(common, target).await,
            OnlineCommand::ConfirmMove(target) => change::confirm_move(common, target).await,
            OnlineCommand::Add(args) => change::add(common, args).await,
            OnlineCommand::Remove(args) => change::remove(common, args).await,
            OnlineCommand::Transfer(args) => change::transfer(common, args).await,
            OnlineCommand::Snapshot(target) => change::snapshot(common, target).await,
            OnlineCommand::FetchBackup(args) => backup::run(common, args).await,
            OnlineCommand::Scrub(target) => change::scrub(common, target).await,
            OnlineCommand::Watch(args) => watch::run(common, args).await,
        }
    })?;
    Ok(Exit::Sound)
}

/// Returns the exit code for a failed request to a node, or `None` for any other error.
pub fn exit_code(error: &anyhow::Error) -> Option<Exit> {
    let is_unknown = error.downcast_ref::<Error>()?.is_outcome_unknown();
    Some(if is_unknown {
        Exit::OutcomeUnknown
    } else {
        Exit::Refused
    })
}

async fn status(common: &Common, target: &Target) -> Result<()> {
    let view = Connection::open(target).await?.view().await?;
    output::print(common, &view.json())
}

async fn members(common: &Common, target: &Target) -> Result<()> {
    let view = Connection::open(target).await?.view().await?;
    if !common.json {
        return print_table(&view);
    }

    let document = json!({ "members": view.members_json(), "from_leader": view.is_from_leader() });
    output::print_json(&document)
}

/// The columns of `members`: each title, and its field in the JSON of a member.
const COLUMNS: [(&str, &str); 7] = [
    ("id", "id"),
    ("nodes", "address"),
    ("clients", "client_address"),
    ("role", "role"),
    ("matched", "matched"),
    ("lag", "lag"),
    ("active", "active"),
];

fn print_table(view: &View) -> Result<()> {
    let mut rows = vec![COLUMNS.map(|(title, _)| title.to_owned())];
    for member in &view.status.members {
        let json = view.member_json(member);
        let cell = |name: &str| match json.get(name) {
            // The width of a column includes the escapes.
            Some(Value::String(text)) => printable(text),
            Some(Value::Number(number)) => number.to_string(),
            Some(Value::Bool(true)) => "yes".to_owned(),
            Some(Value::Bool(false)) => "no".to_owned(),
            _ => "-".to_owned(),
        };
        rows.push(COLUMNS.map(|(_, field)| cell(field)));
    }

    let mut widths = [0; COLUMNS.len()];
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.len().max(*width);
        }
    }

    for row in &rows {
        let cells = row.iter().zip(&widths);
        let cells = cells.map(|(cell, width)| format!("{cell:width$}"));
        let line = cells.collect::<Vec<_>>().join("  ");
        outln!("{}", line.trim_end());
    }

    if !view.is_from_leader() {
        eprintln!("the leader does not respond; the lag of the members is unknown");
    }
    Ok(())
}
