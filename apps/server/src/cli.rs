//! The program: log, metrics, signals and exit codes.

use std::process::ExitCode;
use std::time::Duration;

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::instance;

/// The exit code after invalid flags, as in clap. The systemd unit does not restart after it.
const USAGE_EXIT_CODE: u8 = 2;

/// The file descriptors that the connections of all three ports and the store's files may need.
const OPEN_FILES: u64 = 8192;

/// The upper bounds of the buckets of all histograms, in seconds.
const BUCKETS: [f64; 12] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
];
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the program with the arguments and variables of this process.
pub fn main() -> ExitCode {
    let config = Config::from_process();
    if let Err(error) = config.check() {
        eprintln!("error: {error}");
        return ExitCode::from(USAGE_EXIT_CODE);
    }

    env_logger::Builder::new()
        .filter_level(config.log_level)
        .format_timestamp_millis()
        .init();

    if let Err(error) = raise_limit_of_files() {
        log::warn!("cannot raise the limit of open files: {error}");
    }

    match run(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(config: Config) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let result = runtime.block_on(async {
        let metrics = install_recorder()?;
        let signalled = catch_signals()?;
        instance::run(config, metrics, signalled).await
    });

    // Dropping the runtime would wait for a thread that hangs on the disk.
    runtime.shutdown_background();
    result
}

/// Raises the soft limit of open files. Under the usual limit of 1,024, connections could take the
/// last descriptor, and the store stops if it cannot open a file.
fn raise_limit_of_files() -> nix::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let raised = OPEN_FILES.max(soft).min(hard);
    setrlimit(Resource::RLIMIT_NOFILE, raised, hard)
}

/// Collects the metrics of the store, the node and the runtime. The server adds none of its own.
fn install_recorder() -> anyhow::Result<PrometheusHandle> {
    let builder = PrometheusBuilder::new().set_buckets(&BUCKETS)?;
    let metrics = builder.install_recorder()?;

    // Without this, the samples of histograms would pile up while nothing scrapes them.
    let handle = metrics.clone();
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(UPKEEP_INTERVAL).await;
            handle.run_upkeep();
        }
    });
    Ok(metrics)
}

/// Returns a token that SIGTERM and SIGINT cancel.
fn catch_signals() -> anyhow::Result<CancellationToken> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let signalled = CancellationToken::new();

    let token = signalled.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        log::info!("shutting down");
        token.cancel();
    });
    Ok(signalled)
}
