//! Reads the certificate for clients and the tokens again when their files change, or at SIGHUP.

use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::Signal;
use tokio::time::timeout;

use crate::settings::config::Settings;

/// How often the files are checked.
const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// Follows changes of the files until the future is dropped. Logs each problem once, and again at
/// SIGHUP.
pub async fn repeat(settings: Settings, mut hangup: Signal) {
    let settings = Arc::new(settings);
    let mut logged = Vec::new();
    loop {
        let has_hangup = timeout(CHECK_PERIOD, hangup.recv()).await.is_ok();
        if has_hangup {
            logged.clear();
        }

        let settings = Arc::clone(&settings);
        // A hanging disk must not block a thread of the runtime.
        let reloaded = tokio::task::spawn_blocking(move || reload_files(&settings)).await;
        let problems = reloaded.unwrap_or_default();

        for problem in problems.iter().filter(|problem| !logged.contains(*problem)) {
            tracing::error!("{problem}");
        }
        logged = problems;
    }
}

/// Reads all files and returns why some cannot be used.
fn reload_files(settings: &Settings) -> Vec<String> {
    let tls = settings.client_tls.as_ref().map(|tls| tls.reload_now());
    let tokens = settings.tokens.as_ref().map(|tokens| tokens.reload_now());
    [tls, tokens]
        .into_iter()
        .flatten()
        .filter_map(Result::err)
        .collect()
}
