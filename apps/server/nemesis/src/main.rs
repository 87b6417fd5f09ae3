//! `raft-rocks-nemesis`: runs clusters under faults (`make server-nemesis`, `make server-demo`).

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use raft_rocks_nemesis::node::configure;
use raft_rocks_nemesis::{corruption, demo, process, run};

/// Runs clusters of raft-rocks-server on this machine under faults, and checks that no acknowledged
/// write is lost and no read is stale.
#[derive(Parser)]
#[command(name = "raft-rocks-nemesis", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs three nodes under load with kills, a partition and a new member
    Demo(demo::Arguments),
    /// Runs many histories under random faults
    Run(run::Arguments),
    /// Corrupts files of one node at a time, and checks that it returns with all data
    Corruption(corruption::Arguments),
    #[command(hide = true)]
    Server(Server),
}

/// Runs a node in this process.
#[derive(Args)]
struct Server {
    #[arg(long)]
    small_files: bool,
    #[arg(last = true)]
    arguments: Vec<OsString>,
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Demo(arguments) => demo::demo(&arguments),
        Command::Run(arguments) => run::run(&arguments),
        Command::Corruption(arguments) => corruption::run(&arguments),
        Command::Server(server) => return serve(server),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("raft-rocks-nemesis: {e:#}");
            ExitCode::FAILURE
        }
    }
}

fn serve(server: Server) -> ExitCode {
    if let Err(e) = process::die_with_parent() {
        eprintln!("error: {e:#}");
        return ExitCode::FAILURE;
    }
    let arguments = std::iter::once(OsString::from("raft-rocks-server")).chain(server.arguments);
    raft_rocks_server::cli::main_with(arguments, |settings| {
        configure(settings, server.small_files);
    })
}
