//! `fetch-backup`: copies a backup of a running node to this machine.

use std::io::{IsTerminal as _, stderr};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};
use raft_rocks_grpc::BackupProgress;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use super::change::report;
use super::connection::Connection;
use crate::args::Common;
use crate::args::online::FetchBackupArgs;

/// The least time between two lines of progress.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

pub async fn run(common: &Common, args: &FetchBackupArgs) -> Result<()> {
    let node = Connection::open(&args.target).await?;
    let id = node.client.status().await?.number();

    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut display = Display::new()?;
    eprintln!("node {id} prepares a backup");

    // After a signal, the end of the runtime waits until the received files are deleted.
    tokio::select! {
        result = node.client.backup(&args.to, |progress| display.update(progress)) => result?,
        _ = interrupt.recv() => bail!("the backup was interrupted"),
        _ = terminate.recv() => bail!("the backup was interrupted"),
    }

    let bytes = display.bar.position();
    display.bar.finish_and_clear();

    let dir = args.to.display().to_string();
    let line = format!("backup of node {id} in {dir}: {}", HumanBytes(bytes));
    report(
        common,
        &json!({ "id": id, "dir": dir, "bytes": bytes }),
        &line,
    )
}

/// Shows the progress on stderr: as a bar on a terminal, and otherwise in lines.
struct Display {
    bar: ProgressBar,
    is_terminal: bool,
    last_line: Option<Instant>,
}

impl Display {
    fn new() -> Result<Self> {
        let style = ProgressStyle::with_template("{bar:40} {bytes}/{total_bytes}, {eta} left")?;
        Ok(Display {
            bar: ProgressBar::no_length().with_style(style),
            is_terminal: stderr().is_terminal(),
            last_line: None,
        })
    }

    fn update(&mut self, progress: BackupProgress) {
        let Some(total_bytes) = progress.total_bytes else {
            return;
        };
        self.bar.set_length(total_bytes);
        self.bar.set_position(progress.received_bytes);

        let is_line_due = self
            .last_line
            .is_none_or(|last| last.elapsed() >= LINE_INTERVAL);
        if is_line_due && !self.is_terminal {
            self.last_line = Some(Instant::now());
            let received = HumanBytes(progress.received_bytes);
            eprintln!("received {received} of {}", HumanBytes(total_bytes));
        }
    }
}
