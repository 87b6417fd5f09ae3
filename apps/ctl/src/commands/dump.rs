//! `dump`: prints states and entries, with the corruption of those that have any.

use std::io::{self, Write};
use std::ops::ControlFlow;

use anyhow::{Context as _, Result};
use raft_rocks::Error;
use raft_rocks::internal::Reason;
use raft_rocks::internal::record::{self, EntryView};
use raft_rocks::keys::{self, Key};
use serde_json::{Value, json};

use super::inspect::states_json;
use super::read::Reading;
use crate::args::{Common, Data, DumpArgs};
use crate::exit::Exit;
use crate::output::{self, hex};
use crate::scan::States;

pub fn run(common: &Common, args: &DumpArgs) -> Result<Exit> {
    let reading = Reading::open(common, &args.store.dir)?;
    let mut exit = reading.view.refusal().map_or(Exit::Sound, Exit::from_store);
    if let Some(refusal) = reading.view.refusal() {
        eprintln!("raft-rocks-ctl: the store is corrupt: {refusal}");
    }
    for group in reading.groups() {
        if !args.group.is_empty() && !args.group.contains(&group) {
            continue;
        }
        let states = States::read(&reading.view, group)?;
        let document = states_json(&states);
        if common.json {
            outln!("{document}");
        } else {
            output::print(false, &document)?;
        }
        if !args.metadata && !entries(common, args, &reading, group)? {
            exit = exit.max(Exit::Lost);
        }
    }
    Ok(exit)
}

/// Prints the entries of a group and returns whether all are sound.
fn entries(common: &Common, args: &DumpArgs, reading: &Reading, group: u64) -> Result<bool> {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let mut is_sound = true;
    let high = match args.to {
        u64::MAX => keys::entries_end(group),
        to => keys::entry(group, to),
    };
    let mut written = Ok(());
    let scanned = reading
        .view
        .scan(&keys::entry(group, args.from), &high, |key, value| {
            let (document, is_whole) = entry(group, key, value, args.data);
            is_sound &= is_whole;
            written = if common.json {
                writeln!(out, "{document}")
            } else {
                writeln!(out, "{}", line(&document))
            };
            Ok(match written {
                Ok(()) => ControlFlow::Continue(()),
                // The reader has closed the pipe.
                Err(_) => ControlFlow::Break(()),
            })
        });
    match written.and_then(|()| out.flush()) {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => {
            return Err(e).context("writing to stdout");
        }
        _ => {}
    }
    match scanned {
        Ok(()) => Ok(is_sound),
        Err(e @ Error(Reason::Rocks { .. } | Reason::Corruption { .. })) => {
            eprintln!("raft-rocks-ctl: group {group}: {e}");
            Ok(false)
        }
        Err(e) => Err(e.into()),
    }
}

fn entry(group: u64, key: &[u8], value: &[u8], data: Data) -> (Value, bool) {
    let Some(Key::Entry(_, index)) = keys::parse(key) else {
        let corruption = "unknown key";
        return (
            json!({"group": group, "key": keys::display(key), "corrupt": corruption}),
            false,
        );
    };
    match record::view_entry(group, index, value) {
        Ok(view) => (sound(group, index, &view, data), true),
        Err(corruption) => {
            let why = format!("{}, expected {}", corruption.found, corruption.expected);
            (
                json!({"group": group, "index": index, "corrupt": why, "bytes": value.len()}),
                false,
            )
        }
    }
}

fn sound(group: u64, index: u64, view: &EntryView<'_>, data: Data) -> Value {
    let shown = |bytes: &[u8]| match data {
        Data::Text => {
            String::from_utf8(bytes.to_vec()).unwrap_or_else(|_| bytes.escape_ascii().to_string())
        }
        Data::Hex => hex(bytes),
        Data::None => String::new(),
    };
    json!({
        "group": group,
        "index": index,
        "term": view.term,
        "type": format!("{:?}", view.entry_type),
        "bytes": view.data.len(),
        "data": shown(&view.data),
        "context": shown(view.context),
    })
}

fn line(entry: &Value) -> String {
    let field = |name: &str| match entry.get(name) {
        Some(Value::String(text)) => text.escape_debug().to_string(),
        Some(other) => other.to_string(),
        None => "?".to_owned(),
    };
    if entry.get("corrupt").is_some() {
        return format!(
            "{} {} corrupt: {}",
            field("group"),
            field("index"),
            field("corrupt")
        );
    }
    format!(
        "{} {} term {} {} {} bytes {} {}",
        field("group"),
        field("index"),
        field("term"),
        field("type"),
        field("bytes"),
        field("data"),
        field("context")
    )
}
