//! The program: command line, log and shutdown.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::pin::{Pin, pin};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use raft_rocks::tools::describe;
use raft_rocks_grpc::ErrorKind;
use tokio::signal::unix::{SignalKind, signal};

use crate::certs::{self, CertsArgs};
use crate::instance::{Instance, Stopped};
use crate::settings::config::{self, Config, LogFormat, Settings};
use crate::settings::reload;
use crate::{disk_stall, scrub};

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
/// The store is closed when this function returns.
///
/// # Errors
/// Returns why the node cannot start or has stopped by itself, and a remedy.
pub async fn run_until(
    settings: Settings,
    stop: impl Future<Output = Stop> + Send,
) -> anyhow::Result<()> {
    let mut settings = Arc::new(settings);
    let mut stop = pin!(stop);

    while let Err(error) = run_once(&settings, stop.as_mut()).await {
        let stopped = error.downcast::<Stopped>()?;
        if !stopped.is_removal() {
            return Err(stopped.into());
        }

        // A removal is no failure, or a service manager would keep restarting the node.
        if !settings.config.alone_when_removed
            || stopped.cause.kind() == raft_rocks_grpc::ErrorKind::Replaced
        {
            tracing::info!("shutting down");
            break;
        }
        tracing::warn!("this node was removed, and continues as a new single-node cluster");

        let status = stopped.status;
        let config = &mut Arc::make_mut(&mut settings).config;
        config.force_new_cluster = Some(format!("{}/{}", status.cluster, status.id));
        config.id = Some(status.id);
    }
    Ok(())
}

/// Runs a node in one cluster. Returns [`Stopped`] only if `stop` has not completed.
async fn run_once(
    settings: &Arc<Settings>,
    mut stop: Pin<&mut impl Future<Output = Stop>>,
) -> anyhow::Result<()> {
    let mut is_cancelled = false;
    let cancelled = async {
        stop.as_mut().await;
        tracing::info!("shutting down");
        is_cancelled = true;
    };
    let started = Instance::start_until(settings, cancelled).await;
    if is_cancelled {
        return Ok(());
    }

    let instance = started?;
    let node = instance.node();
    let stall_max = Duration::from_millis(settings.config.disk_stall_exit_ms);
    let result = tokio::select! {
        how = stop => return end(instance, how).await,
        stall = disk_stall::reaches(stall_max, node) => disk_stall::end_process(stall),
        corruption = scrub::corruption(node) => {
            scrub::remember_corruption(&settings.config.dir);
            Err(anyhow!(
                "the node has stopped: {corruption}; if the other members have a leader, move the \
                 directory aside and start again; otherwise keep it, and use `raft-rocks-ctl \
                 repair` or --force-new-cluster"
            ))
        }
        end = node.stopped() => {
            if end.as_ref().is_err_and(|cause| cause.kind() == ErrorKind::Corruption) {
                scrub::remember_corruption(&settings.config.dir);
            }
            end.map_err(|cause| Stopped::new(node, cause).into())
        }
    };
    result.and(instance.shutdown().await)
}

async fn end(instance: Instance, how: Stop) -> anyhow::Result<()> {
    tracing::info!("shutting down");
    match how {
        Stop::Shutdown => instance.shutdown().await,
        Stop::Halt => {
            instance.halt().await;
            Ok(())
        }
    }
}
