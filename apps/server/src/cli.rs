//! The program: command line, log and shutdown.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use raft_rocks::tools::describe;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::certs::{self, CertsArgs};
use crate::departure::{damaged_and_spare, older_copy};
use crate::disk_stall;
use crate::healing::{heal, is_intact};
use crate::instance::Instance;
use crate::replacement::set_store_aside;
use crate::settings::config::{self, Config, LogFormat, Settings};
use crate::settings::reload;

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

/// Time for which a node serves with its damaged store after a failed attempt to replace it. It doubles
/// with each failure, up to 256 times.
const REPLACEMENT_PAUSE: Duration = Duration::from_secs(600);

/// How [`run_until`] ends a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// In good order.
    Shutdown,
    /// At once, like a crash.
    Halt,
}

/// Exit code for invalid options. The systemd unit does not restart the node after it.
const USAGE: u8 = 2;

/// Returns the definition of the command line.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs the program with these arguments, its name first. Tests that need nodes in separate
/// processes call this too.
pub fn main<T: Into<OsString>>(arguments: impl IntoIterator<Item = T>) -> ExitCode {
    main_with(arguments, |_| {})
}

/// Like [`main`], after `configure` has changed settings without flags.
pub fn main_with<T: Into<OsString>>(
    arguments: impl IntoIterator<Item = T>,
    configure: impl FnOnce(&mut Settings),
) -> ExitCode {
    let arguments = arguments.into_iter().map(Into::into).collect();
    let matches = config::parse(command(), arguments);
    let cli = match matches.and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(e) => {
            // Fails when the output is closed.
            let _ = e.print();
            return ExitCode::from(if e.use_stderr() { USAGE } else { 0 });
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
            ExitCode::from(USAGE)
        }
    }
}

fn exit_code(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("error: {}", describe(e.as_ref()));
            ExitCode::FAILURE
        }
    }
}

fn serve(settings: Settings) -> ExitCode {
    let log = tracing_subscriber::fmt()
        .with_max_level(settings.config.log_level)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        // Printing such an error would panic on a full disk.
        .log_internal_errors(false);
    match settings.config.log_format {
        LogFormat::Json => log.json().init(),
        LogFormat::Text => log.init(),
    }
    // The default of a shell is often below the connection limit. Without success, connections
    // beyond the limit of the system are refused and logged.
    let _ = rlimit::increase_nofile_limit(u64::MAX);
    let runtime = tokio::runtime::Runtime::new().context("starting threads");
    exit_code(runtime.and_then(|runtime| runtime.block_on(run(settings))))
}

/// Runs a node until a signal arrives or the node stops by itself.
async fn run(settings: Settings) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // Only a process without files to reload ends with its terminal. A service must survive its reload.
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

/// Runs a node until `stop` completes or the node stops by itself. If its store is damaged, replaces
/// it and runs the node again.
///
/// # Errors
/// Returns why the node cannot start or has stopped by itself, and a remedy.
pub async fn run_until(settings: Settings, stop: impl Future<Output = Stop>) -> anyhow::Result<()> {
    let mut stop = pin!(stop);
    let stall_max = Duration::from_millis(settings.config.disk_stall_exit_ms);
    let (mut next_attempt, mut failures) = (Instant::now(), 0);
    loop {
        let cancel = watch::Sender::new(false);
        let mut cancelled = cancel.subscribe();
        let mut starting = tokio::spawn(Instance::start_until(settings.clone(), async move {
            // An error means that the sender is gone.
            let _ = cancelled.wait_for(|cancelled| *cancelled).await;
        }));
        let instance = tokio::select! {
            started = &mut starting => started??,
            how = &mut stop => {
                // The store must be closed before the process ends, so let the start finish.
                tracing::info!("shutting down once the node has started");
                cancel.send_replace(true);
                return match starting.await? {
                    Ok(instance) => end(instance, how).await,
                    Err(_) => Ok(()),
                };
            }
        };
        let stopped = async { Some(instance.node().stopped().await.to_string().into()) };
        let mut is_older_copy = false;
        let (cause, is_voluntary) = tokio::select! {
            how = &mut stop => {
                tracing::info!("shutting down");
                return end(instance, how).await;
            }
            stall = disk_stall::reaches(stall_max, instance.node()) => disk_stall::end_process(stall),
            damage = damaged_and_spare(&settings, &instance, next_attempt) => (Some(damage), true),
            replaced = older_copy(&settings, &instance) => {
                is_older_copy = true;
                (Some(replaced), true)
            }
            cause = stopped => (cause, false),
        };
        match &cause {
            None => tracing::info!("shutting down"),
            Some(cause) => tracing::error!("the node has stopped: {cause}"),
        }
        let node = instance.node().clone();
        // raft-rs panics if it cannot read an entry, which hides the kind of error.
        let suspects_damage = instance.suspects_damage();
        instance.shutdown().await?;
        // Another thread of the node may have found the damage.
        let error = node.stopped().await;
        let is_damaged = is_voluntary || suspects_damage || error.is_damage();
        let needs_new_store = is_older_copy || error.needs_new_store();
        drop(node);
        let Some(cause) = cause else {
            return Ok(());
        };
        let stopped = anyhow::anyhow!("the node has stopped: {cause}");
        if !is_damaged {
            return Err(stopped);
        }
        // Each check counts against the daily limit of repairs.
        let is_checked = is_voluntary && failures > 0;
        let repaired =
            async { heal(&settings).await || (!is_checked && is_intact(&settings).await) };
        let is_usable = !needs_new_store
            && tokio::select! {
                is_usable = repaired => is_usable,
                _ = &mut stop => return Ok(()),
            };
        if !is_usable && let Err(e) = set_store_aside(&settings, &cause).await {
            if !is_voluntary || needs_new_store {
                return Err(e.context(stopped));
            }
            // Another member may have failed meanwhile, so that the cluster needs this one again.
            tracing::error!(
                "the node continues with its damaged store: {}",
                describe(e.as_ref())
            );
            next_attempt = Instant::now() + REPLACEMENT_PAUSE * (1 << failures.min(8));
            failures += 1;
        } else {
            failures = 0;
        }
    }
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
