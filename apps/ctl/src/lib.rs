//! `raft-rocks-ctl`: inspects, checks, repairs and copies closed stores, and manages running
//! clusters.
//!
//! This is the operator's tool for any application that embeds the engine. It is tested on corrupt
//! stores, but has no record of use in production. This library has no stable API.
//!
//! Data goes to stdout, messages to stderr. `--json` makes stdout one JSON document (`dump`,
//! `watch`: one per line). `--help` lists the exit codes.
//!
//! # Cargo features
//!
//! Only `cluster` is on by default. The checks of a closed store are the same in every build.
//!
//! - `cluster` adds the commands for running clusters, `certs`, and `repair --from`.
//! - `raft-engine` adds `import raft-engine`.
//! - `codecs` lets `import json` read a database with any compression.

#![cfg_attr(
    not(feature = "cluster"),
    allow(
        dead_code,
        reason = "only `cluster` uses some arguments and exit codes"
    )
)]

/// Prints one line of [printable](raft_rocks::printable) text to stdout. If the pipe is closed, it
/// returns the error from the calling function, whereas `println!` would panic.
macro_rules! outln {
    () => {
        outln!("")
    };
    ($($arg:tt)*) => {{
        use std::io::Write as _;
        let line = raft_rocks::printable(&format!($($arg)*));
        writeln!(std::io::stdout().lock(), "{line}")?
    }};
}

/// Prints one line of [printable](raft_rocks::printable) text to stderr. It hides the macro of the
/// standard library, so that no message can bypass it.
macro_rules! eprintln {
    ($($arg:tt)*) => {{
        let line = raft_rocks::printable(&format!($($arg)*));
        $crate::progress::suspend(|| std::eprintln!("{line}"))
    }};
}

mod args;
#[cfg_attr(not(feature = "cluster"), path = "certs/absent.rs")]
mod certs;
mod cli;
mod commands;
mod diagnosis;
mod directory;
mod exit;
mod import;
#[cfg_attr(not(feature = "cluster"), path = "online/absent.rs")]
mod online;
mod output;
mod progress;
mod repair_plan;
mod scan;
mod supply;
mod usage;

use std::io::ErrorKind;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};

use crate::cli::{Cli, Command};
use crate::exit::Exit;

/// Returns the definition of the command line.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs the program.
pub fn main() -> ExitCode {
    let mut cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(e) => {
            // clap's own exit code for usage errors, 2, has another meaning here.
            let is_usage_error = e.use_stderr();
            let _ = usage::printable_usage_error(e).print();
            return if is_usage_error {
                Exit::Failed.into()
            } else {
                Exit::Sound.into()
            };
        }
    };

    match run(&mut cli) {
        Ok(exit) => exit.into(),
        Err(e) => {
            // A closed pipe, as in `raft-rocks-ctl .. | head`, needs no message.
            let io_error = e.downcast_ref::<std::io::Error>();
            let is_closed_pipe = io_error.is_some_and(|e| e.kind() == ErrorKind::BrokenPipe);
            if !is_closed_pipe {
                eprintln!("raft-rocks-ctl: {}", raft_rocks::tools::describe(&*e));
            }

            let exit = online::exit_code(&e).unwrap_or_else(|| Exit::from_anyhow(&e));
            exit.into()
        }
    }
}

fn run(cli: &mut Cli) -> anyhow::Result<Exit> {
    if let Some(dir) = cli.command.store_mut() {
        directory::find_store(dir)?;
    }

    let common = &cli.common;
    match &cli.command {
        Command::Inspect(store) => commands::inspect::run(common, store),
        Command::Verify(store) => commands::verify::run(common, store),
        Command::Dump(args) => commands::dump::run(common, args),
        Command::Doctor(store) => commands::doctor::run(common, store),
        Command::Repair(args) => commands::repair::run(common, args),
        Command::Backup(args) => commands::copies::backup(common, args),
        Command::Restore(args) => commands::copies::restore(common, args),
        Command::Import(args) => import::run(common, args),
        Command::Certs(args) => certs::run(common, args),
        Command::Online(command) => online::run(common, command),
    }
}
