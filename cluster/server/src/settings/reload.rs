//! Reads certificates and tokens again when their files change, or at SIGHUP.

use std::sync::Arc;
use std::time::Duration;

use raft_rocks_grpc::Tls;
use tokio::signal::unix::Signal;
use tokio::time::timeout;

use crate::settings::config::Settings;

/// How often the files are checked.
const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// Follows changes of the files until the future is dropped. Logs each problem once, and again at SIGHUP.
pub async fn repeat(settings: Settings, mut hangup: Signal) {
    let settings = Arc::new(settings);
    let mut known = Vec::new();
    loop {
        if timeout(CHECK_PERIOD, hangup.recv()).await.is_ok() {
            known.clear();
        }
        let settings = Arc::clone(&settings);
        // A hanging disk must not block a thread of the runtime.
        let reloaded = tokio::task::spawn_blocking(move || problems(&settings)).await;
        let problems = reloaded.unwrap_or_default();
        for problem in problems.iter().filter(|problem| !known.contains(*problem)) {
            tracing::error!("{problem}");
        }
        known = problems;
    }
}

/// Reads all files and returns why some cannot be used.
fn problems(settings: &Settings) -> Vec<String> {
    let tls = settings.client_tls.as_ref().map(|tls| tls.reload_now());
    let tokens = settings.tokens.as_ref().map(|tokens| tokens.reload_now());
    let results = [tls, tokens, renew_node_certificate(settings)]
        .into_iter()
        .flatten();
    results.filter_map(Result::err).collect()
}

/// Returns `None` if the node has no certificate.
fn renew_node_certificate(settings: &Settings) -> Option<Result<(), String>> {
    let (tls, config) = (settings.tls.as_ref()?, &settings.config);
    let (ca, cert) = (config.tls_ca.as_ref()?, config.tls_cert.as_ref()?);
    let renewed = Tls::read(ca, cert, config.tls_key.as_ref()?).and_then(|new| tls.renew(&new));
    if let Ok(true) = renewed {
        tracing::info!("other nodes get the new certificate");
    }
    let problem =
        |e| format!("--tls-ca, --tls-cert, --tls-key: {e}; the previous files stay in use");
    Some(renewed.map(drop).map_err(problem))
}
