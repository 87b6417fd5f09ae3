//! The program: command line, log and shutdown.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use raft_rocks::tools::describe;
use raft_rocks_driver::Error;
use raft_rocks_driver::recovery::Store;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, watch};

use crate::certs::{self, CertsArgs};
use crate::disk_stall;
use crate::instance::{Endpoint, Instance};
use crate::settings::config::{self, Config, LogFormat, Settings};
use crate::settings::reload;
use crate::store::supervised;

/// Node of a replicated key-value store for Redis clients. Without options it starts a single-node
/// cluster.
#[derive(Debug, Parser)]
// As usual, a repeated flag overrides the earlier one.
#[command(name = "raft-rocks-server", version, args_override_self = true, after_help = HELP)]
struct Cli {
    #[command(subcommand)]
    command: Option<Subcommands>,
    #[command(flatten)]
    config: Config,
}

const HELP: &str = "Every option can also be set by a variable, such as RAFT_ROCKS_PEER_LISTEN for \
                    --peer-listen, or in the file of --config. Flags override variables, and \
                    variables override the file.";

#[derive(Debug, Subcommand)]
enum Subcommands {
    Certs(CertsArgs),
}

/// How [`run_until`] ends a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// The node completes the requests in progress, and transfers its leadership.
    Shutdown,
    /// The node stops at once, as in a crash.
    Halt,
}

/// Exit code for invalid options. The systemd unit does not restart the node after it.
const USAGE_EXIT_CODE: u8 = 2;

/// Returns the definition of the command line.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs the program with these arguments, its name first. Tests that need nodes in separate
/// processes call this too.
pub fn main<T: Into<OsString>>(arguments: impl IntoIterator<Item = T>) -> ExitCode {
    main_with(arguments, |_| {})
}

/// Runs the program like [`main`], but lets `configure` change the settings that have no flags.
pub fn main_with<T: Into<OsString>>(
    arguments: impl IntoIterator<Item = T>,
    configure: impl FnOnce(&mut Settings),
) -> ExitCode {
    let arguments = arguments.into_iter().map(Into::into).collect();
    let matches = config::parse(command(), arguments);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(e) => {
            // Printing fails if the output is closed.
            let _ = e.print();
            return ExitCode::from(if e.use_stderr() { USAGE_EXIT_CODE } else { 0 });
        }
    };

    if let Some(Subcommands::Certs(args)) = cli.command {
        return exit_code(certs::run(&args));
    }

    match Settings::load(cli.config) {
        Ok(mut settings) => {
            configure(&mut settings);
            serve(settings)
        }
        Err(e) => {
            eprintln!("error: {e}");
            ExitCode::from(USAGE_EXIT_CODE)
        }
    }
}

/// Returns the exit code for a result, and prints its error.
fn exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("error: {}", describe(e.as_ref()));
            ExitCode::FAILURE
        }
    }
}

/// Sets up logging and the runtime, and runs a node.
fn serve(settings: Settings) -> ExitCode {
    let log = tracing_subscriber::fmt()
        .with_max_level(settings.config.log_level)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        // On a full disk, the report of a failed write to the log would panic.
        .log_internal_errors(false);
    match settings.config.log_format {
        LogFormat::Json => log.json().init(),
        LogFormat::Text => log.init(),
    }

    // A shell's default limit of open files is often below the connection limit. If it cannot be
    // raised, the servers accept fewer connections and log that.
    let _ = rlimit::increase_nofile_limit(u64::MAX);

    let runtime = tokio::runtime::Runtime::new().context("starting threads");
    exit_code(runtime.and_then(|runtime| runtime.block_on(run(settings))))
}

/// Runs a node until a signal arrives or the node stops by itself.
async fn run(settings: Settings) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;

    // SIGHUP ends only a process that runs in a terminal and has no files to reload. A service must
    // survive the signal, which its manager sends for a reload.
    let has_files =
        settings.tls.is_some() || settings.client_tls.is_some() || settings.tokens.is_some();
    if has_files || !std::io::stdin().is_terminal() {
        let hangup = signal(SignalKind::hangup())?;
        tokio::spawn(reload::repeat(settings.clone(), hangup));
    }

    let signalled = async {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        Stop::Shutdown
    };
    run_until(settings, signalled).await
}

/// Runs a node until `stop` completes or the node stops by itself.
///
/// If the store is corrupt, this function repairs or replaces it and runs the node again. When it
/// returns after `stop`, the store is closed, even if a repair was in progress.
///
/// # Errors
/// Returns why the node cannot start or has stopped by itself, and a remedy.
pub async fn run_until(
    settings: Settings,
    stop: impl Future<Output = Stop> + Send,
) -> anyhow::Result<()> {
    let settings = Arc::new(settings);
    let endpoint = Endpoint::start(&settings).await?;

    let stop_request = &watch::Sender::new(None);
    // This mutex receives the result of a node that was stopped on request. It is locked while a
    // node starts or runs.
    let outcome = &Mutex::new(Ok(()));
    let run = |store| {
        let settings = &settings;
        let endpoint = &endpoint;
        async move {
            let mut outcome = outcome.lock().await;
            let result = run_once(settings, endpoint, &store, stop_request).await;
            if stop_request.borrow().is_none() {
                return result;
            }

            // Pass the result to `stopped` instead of the supervisor, which might begin a repair.
            *outcome = result;
            drop(outcome);
            std::future::pending().await
        }
    };

    let stopped = async {
        let how = stop.await;
        tracing::info!("shutting down");
        stop_request.send_replace(Some(how));
        // The store must be closed before the process ends, so wait for a node that is starting or
        // running. A repair does not hold the lock.
        std::mem::replace(&mut *outcome.lock().await, Ok(()))
    };

    let result = supervised(&settings, endpoint.host(), run, stopped).await;
    let how = stop_request.borrow().unwrap_or(Stop::Shutdown);
    match how {
        Stop::Shutdown => result.and(endpoint.stop().await),
        Stop::Halt => {
            endpoint.abort().await;
            result
        }
    }
}

/// Runs a node until it stops, its store must close, or `stop_request` says how to end it.
async fn run_once(
    settings: &Arc<Settings>,
    endpoint: &Endpoint,
    store: &Store,
    stop_request: &watch::Sender<Option<Stop>>,
) -> anyhow::Result<()> {
    let requested = || async {
        let how = stop_request
            .subscribe()
            .wait_for(Option::is_some)
            .await
            .map(|how| *how);
        how.ok().flatten().unwrap_or(Stop::Halt)
    };
    let cancelled = async {
        requested().await;
    };

    let instance = match Instance::start_on(settings, endpoint, store, cancelled).await {
        Err(_) if stop_request.borrow().is_some() => return Ok(()),
        started => started?,
    };

    let stall_max = Duration::from_millis(settings.config.disk_stall_exit_ms);
    let cause = tokio::select! {
        how = requested() => return end(instance, how).await,
        stall = disk_stall::reaches(stall_max, instance.node()) => disk_stall::end_process(stall),
        corruption = store.closing() => corruption,
        cause = instance.node().stopped() => {
            // A removal is no failure, or a service manager would keep restarting a removed
            // learner.
            if matches!(*cause, Error::ShutDown | Error::Removed) {
                tracing::info!("shutting down");
                return instance.shutdown().await;
            }
            describe(&*cause)
        }
    };

    tracing::error!("the node has stopped: {cause}");
    instance.shutdown().await?;
    bail!("the node has stopped: {cause}")
}

async fn end(instance: Instance, how: Stop) -> anyhow::Result<()> {
    match how {
        Stop::Shutdown => instance.shutdown().await,
        Stop::Halt => {
            instance.halt().await;
            Ok(())
        }
    }
}
