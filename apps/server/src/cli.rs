//! The program: log, metrics, signals and exit codes.

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use raft_rocks::printable;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::instance;

/// The exit code after invalid flags, as in clap. The systemd unit does not restart after it.
const USAGE_EXIT_CODE: u8 = 2;

/// The file descriptors that the connections of all three ports and the store's files may need.
const OPEN_FILES: u64 = 8192;

/// The upper bounds of the buckets, by the unit at the end of a histogram's name. A histogram in
/// another unit becomes a summary, which needs no bounds.
const BUCKETS: [(&str, &[f64]); 3] = [
    (
        "_seconds",
        &[
            0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0,
            5.0,
        ],
    ),
    (
        "_bytes",
        &[
            256.0, 1024.0, 4096.0, 16384.0, 65536.0, 262144.0, 524288.0, 1048576.0, 4194304.0,
        ],
    ),
    (
        "_writes",
        &[1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0],
    ),
];
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the program with the arguments and variables of this process.
pub fn main() -> ExitCode {
    let config = Config::from_process();
    if let Err(error) = config.check() {
        print_error(&error);
        return ExitCode::from(USAGE_EXIT_CODE);
    }

    install_logger(config.log_level);
    if let Err(error) = raise_limit_of_files() {
        log::warn!("cannot raise the limit of open files: {error}");
    }

    match run(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

fn print_error(error: &anyhow::Error) {
    eprintln!("error: {}", printable(&format!("{error:#}")));
}

/// Logs each record as one line, whatever a client or a peer has put into it.
fn install_logger(level: log::LevelFilter) {
    env_logger::Builder::new()
        .filter_level(level)
        .format(|out, record| {
            let (time, level, target) = (out.timestamp_millis(), record.level(), record.target());
            let text = printable(&record.args().to_string());
            writeln!(out, "[{time} {level:<5} {target}] {text}")
        })
        .init();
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
    let mut builder = PrometheusBuilder::new();
    for (unit, bounds) in BUCKETS {
        builder = builder.set_buckets_for_metric(Matcher::Suffix(unit.to_owned()), bounds)?;
    }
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
