//! `dump`: prints states and entries, and marks the corrupt ones.

use std::fs::File;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result};
use indicatif::ProgressBar;
use raft_rocks::internal::Reason;
use raft_rocks::internal::record::{self, EntryView};
use raft_rocks::keys::{self, Key};
use raft_rocks::{Error, printable};
use serde_json::{Value, json};

use super::inspect::states_json;
use super::read::StoreReader;
use crate::args::{Common, Data, DumpArgs};
use crate::exit::Exit;
use crate::output::{self, hex};
use crate::progress;
use crate::scan::States;

pub fn run(common: &Common, args: &DumpArgs) -> Result<Exit> {
    let reader = StoreReader::open(common, &args.store.dir)?;
    let mut exit = Exit::Sound;
    if let Some(refusal) = reader.view.refusal() {
        eprintln!("raft-rocks-ctl: the store is corrupt: {refusal}");
        exit = Exit::from_store(refusal);
    }

    let mut groups = reader.groups();
    groups.retain(|group| args.group.is_empty() || args.group.contains(group));

    let bar = progress_bar(args, &reader, &groups);
    for group in groups {
        let states = States::read(&reader.view, group)?;
        let document = states_json(&states);
        if common.json {
            outln!("{document}");
        } else {
            output::print_text(&document)?;
        }

        if !args.metadata {
            let entries_exit = print_entries(common, args, &reader, group, &bar)?;
            exit = exit.max(entries_exit);
        }
    }
    Ok(exit)
}

/// Returns a bar for the entries of `groups`. It is hidden unless they go to a file, because it
/// would mix with those on a terminal, also behind a pipe.
fn progress_bar(args: &DumpArgs, reader: &StoreReader, groups: &[u64]) -> ProgressBar {
    if args.metadata || !is_stdout_a_file() {
        return ProgressBar::hidden();
    }

    let mut entries: u64 = 0;
    for group in groups {
        // The dump reports an error when it reaches the group.
        if let Ok(states) = States::read(&reader.view, *group) {
            entries = entries.saturating_add(states.expected_entries_in(args.from..args.to));
        }
    }
    progress::entries(entries)
}

fn is_stdout_a_file() -> bool {
    let stdout = io::stdout().as_fd().try_clone_to_owned().map(File::from);
    let metadata = stdout.and_then(|file| file.metadata());
    metadata.is_ok_and(|metadata| metadata.is_file())
}

/// Prints the entries of a group. Returns [`Exit::Lost`] if one of them is corrupt.
fn print_entries(
    common: &Common,
    args: &DumpArgs,
    reader: &StoreReader,
    group: u64,
    bar: &ProgressBar,
) -> Result<Exit> {
    let low = keys::entry(group, args.from);
    let high = match args.to {
        u64::MAX => keys::entries_end(group),
        to => keys::entry(group, to),
    };

    let mut out = io::BufWriter::new(io::stdout().lock());
    let mut exit = Exit::Sound;
    let mut written = Ok(());
    let scanned = reader.view.scan(&low, &high, |key, value| {
        bar.inc(1);
        let document = entry_json(group, key, value, args.data);
        if is_corrupt(&document) {
            exit = Exit::Lost;
        }

        written = if common.json {
            writeln!(out, "{}", printable(&document.to_string()))
        } else {
            writeln!(out, "{}", entry_line(&document))
        };
        Ok(match written {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        })
    });

    if let Err(e) = written.and_then(|()| out.flush())
        && e.kind() != io::ErrorKind::BrokenPipe
    {
        return Err(e).context("writing to stdout");
    }

    match scanned {
        Ok(()) => Ok(exit),
        Err(e @ Error(Reason::Rocks { .. } | Reason::Corruption { .. })) => {
            eprintln!("raft-rocks-ctl: group {group}: {e}");
            Ok(Exit::Lost)
        }
        Err(e) => Err(e.into()),
    }
}

/// Describes a stored entry. If it cannot be decoded, the field `corrupt` has the reason.
fn entry_json(group: u64, key: &[u8], value: &[u8], data: Data) -> Value {
    let Some(Key::Entry(_, index)) = keys::parse(key) else {
        return json!({"group": group, "key": keys::display(key), "corrupt": "unknown key"});
    };

    match record::view_entry(group, index, value) {
        Ok(view) => sound_entry_json(group, index, &view, data),
        Err(corruption) => {
            let why = format!("{}, expected {}", corruption.found, corruption.expected);
            json!({"group": group, "index": index, "corrupt": why, "bytes": value.len()})
        }
    }
}

fn is_corrupt(entry: &Value) -> bool {
    entry.get("corrupt").is_some()
}

fn sound_entry_json(group: u64, index: u64, view: &EntryView<'_>, data: Data) -> Value {
    let format_bytes = |bytes: &[u8]| match data {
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
        "data": format_bytes(&view.data),
        "context": format_bytes(view.context),
    })
}

/// Formats a result of [`entry_json`] as one line of text.
fn entry_line(entry: &Value) -> String {
    let field = |name: &str| match entry.get(name) {
        Some(Value::String(text)) => text.escape_debug().to_string(),
        Some(other) => other.to_string(),
        None => "?".to_owned(),
    };

    if is_corrupt(entry) {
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
