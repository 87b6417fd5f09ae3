//! Runs the node's store under the driver's recovery.

use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use parking_lot::Mutex;
use raft_rocks::internal::LOG_MEMTABLE_BYTES;
use raft_rocks_driver::Host;
use raft_rocks_driver::recovery::{RecoveryError, RecoveryOptions, Store, supervise_until};

use crate::kv::FAMILY;
use crate::settings::config::{Backend, OnCorruption, Settings};

/// The group of the server's log.
pub const GROUP: u64 = 0;
/// The limit of repairs per day, in relation to that of replacements.
const REPAIRS_PER_REPLACEMENT: usize = 2;
/// Time for the other nodes to start and elect a leader.
const LEADER_TICKS: u64 = 100;

/// Calls `run` with the store of the data directory, and again after each remedy for its
/// corruption. Returns the result of `stop` if that completes first, once no remedy uses the store.
///
/// # Errors
/// The last error of `run`, with the reason why no remedy is left.
pub fn supervised<T: Send, F, R, S>(
    settings: &Settings,
    host: &Host,
    run: R,
    stop: S,
) -> impl Future<Output = anyhow::Result<T>> + Send + use<T, F, R, S>
where
    F: Future<Output = anyhow::Result<T>> + Send,
    R: Fn(Store) -> F + Send,
    S: Future<Output = anyhow::Result<T>> + Send,
{
    // The supervisor may replace the error of `run` by its own refusal, and the user needs both. So
    // this variable keeps the error, and the supervisor gets `None` in its place.
    let last_error = Arc::new(Mutex::new(None));
    let shared_error = Arc::clone(&last_error);
    let run = move |store: Store| {
        // After this call the supervisor waits for `run` instead of cancelling it, so that `run`
        // can close its listeners in good order.
        drop(store.closing());
        shared_error.lock().take();

        let running = run(store.clone());
        let last_error = Arc::clone(&shared_error);
        async move {
            running.await.map_err(|error| {
                store.report(error.as_ref());
                *last_error.lock() = Some(error);
                None::<RecoveryError>
            })
        }
    };

    let host = host.clone();
    let dir = settings.config.dir.clone();
    let options = recovery_options(settings);

    async move {
        let stop = async {
            stop.await.map_err(|error| {
                *last_error.lock() = Some(error);
                None
            })
        };
        let result = supervise_until(&host, dir, options, run, stop).await;
        conclude(result, last_error.lock().take())
    }
}

/// Combines the result of the supervisor with the last error of the node.
fn conclude<T>(
    result: Result<T, Option<RecoveryError>>,
    last_error: Option<anyhow::Error>,
) -> anyhow::Result<T> {
    match (result, last_error) {
        (Ok(value), _) => Ok(value),
        (
            Err(Some(RecoveryError::NotReplaced {
                obstacle, cluster, ..
            })),
            Some(error),
        ) => {
            let refusal = format!("the corrupt store is not replaced: {obstacle}");
            let Some(cluster) = cluster else {
                tracing::error!("{refusal}");
                return Err(error);
            };
            Err(error.context(format!(
                "{refusal}. If a majority of the stores are lost, keep copies of all directories, start the most \
                 recent intact member once with `--force-new-cluster {cluster}`, and every other node with an \
                 empty directory, a new `--id` and `--join`; writes that it lacks are lost"
            )))
        }
        (Err(Some(failure)), Some(error)) => Err(error.context(failure)),
        (Err(Some(failure)), None) => Err(flatten_error(failure)),
        (Err(None), Some(error)) => Err(error),
        (Err(None), None) => Err(anyhow!("the node has stopped")),
    }
}

/// Unwraps the errors of the store and of a start, so that callers can downcast to their types.
pub fn flatten_error(error: RecoveryError) -> anyhow::Error {
    match error {
        RecoveryError::Store(error) => error.into(),
        RecoveryError::Start(error) => error.into(),
        error => error.into(),
    }
}

fn recovery_options(settings: &Settings) -> RecoveryOptions {
    let config = &settings.config;

    let mut store = settings.store.clone();
    store.fsync = config.fsync_policy();
    store.wal_dir.clone_from(&config.wal_dir);
    store.compress_bytes_min = Some(config.compress_bytes_min).filter(|min| *min > 0);
    store.scrub_bytes_per_second = Some(config.scrub_kib.saturating_mul(1 << 10));
    if let Some(mib) = config.reserve_mib {
        store.reserve_bytes = Some(mib << 20);
    }

    store.column_families = vec![FAMILY.to_owned()];
    if config.backend != Backend::Rocksdb {
        // The keys are in memory, so only the log needs a memtable.
        store.memtable_bytes.get_or_insert(LOG_MEMTABLE_BYTES);
    }

    let mut options = RecoveryOptions::default();
    options.store = store;
    options.is_enabled = config.on_corruption == OnCorruption::Heal;
    options.machines_in_store = config.backend == Backend::Rocksdb;
    options.replacements_max = settings.replacements_max;
    options.repairs_max = settings
        .replacements_max
        .saturating_mul(REPAIRS_PER_REPLACEMENT);
    options.members_timeout = Duration::from_millis(LEADER_TICKS * config.tick_ms);
    options
}
