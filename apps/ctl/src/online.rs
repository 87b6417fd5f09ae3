//! The commands for running clusters, over gRPC.

pub mod args;
mod change;
mod view;
mod watch;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use self::args::{AddArgs, MemberArgs, Target, WatchArgs};
use self::view::{Connection, View};
use crate::args::Common;
use crate::exit::Exit;
use crate::output;

fn run(command: impl Future<Output = Result<()>>) -> Result<Exit> {
    block_on(command).map(|()| Exit::Sound)
}

/// Runs a command that connects to nodes.
pub fn block_on<T>(command: impl Future<Output = Result<T>>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    runtime.block_on(command)
}

pub fn status(common: &Common, target: &Target) -> Result<Exit> {
    run(async {
        let view = Connection::open(target).await?.view().await?;
        output::print(common.json, &view.json())
    })
}

pub fn members(common: &Common, target: &Target) -> Result<Exit> {
    run(async {
        let view = Connection::open(target).await?.view().await?;
        if !common.json {
            return print_table(&view);
        }
        let (members, from_leader) = (view.members_json(), view.is_from_leader());
        output::print(
            true,
            &json!({ "members": members, "from_leader": from_leader }),
        )
    })
}

fn print_table(view: &View) -> Result<()> {
    let titles = ["id", "nodes", "clients", "role", "matched", "lag", "active"];
    let mut rows = vec![titles.map(str::to_owned)];
    for member in &view.status.members {
        let json = view.member_json(member);
        let cell = |name: &str| match json.get(name) {
            Some(Value::String(text)) => text.clone(),
            Some(Value::Number(number)) => number.to_string(),
            Some(Value::Bool(is_true)) => if *is_true { "yes" } else { "no" }.to_owned(),
            _ => "-".to_owned(),
        };
        let names = [
            "id",
            "address",
            "client_address",
            "role",
            "matched",
            "lag",
            "active",
        ];
        rows.push(names.map(cell));
    }
    let mut widths = [0; 7];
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

pub fn add(common: &Common, args: &AddArgs) -> Result<Exit> {
    run(change::add(common, args))
}

pub fn remove(common: &Common, args: &MemberArgs) -> Result<Exit> {
    run(change::remove(common, args))
}

pub fn transfer(common: &Common, args: &MemberArgs) -> Result<Exit> {
    run(change::transfer(common, args))
}

pub fn snapshot(common: &Common, target: &Target) -> Result<Exit> {
    run(change::snapshot(common, target))
}

pub fn scrub(common: &Common, target: &Target) -> Result<Exit> {
    run(change::scrub(common, target))
}

pub fn watch(common: &Common, args: &WatchArgs) -> Result<Exit> {
    run(watch::run(common, args))
}
