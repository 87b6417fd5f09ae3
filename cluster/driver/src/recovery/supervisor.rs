//! Runs the application on its store, and the remedies between two runs.
//!
//! While the application's function runs, the supervisor polls the store and the nodes. A run ends
//! when the function returns, when a write fails, or when corruption requires a closed store.
//! Unless the function has succeeded, the supervisor then stops all nodes and closes the store.
//! After corruption it applies remedies, and on a full disk it pauses; another run follows. Any
//! other failure ends the supervision.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_rocks::internal::{WeakStore, has_segments};
use raft_rocks::tools::{self, describe};
use tokio::time::{Instant, sleep};

use super::error::{RecoveryError, Result, blocking};
use super::options::RecoveryOptions;
use super::record::{add_now, count_recent};
use super::remedy::{Corruption, GroupReports, Limits, Obstacle, Remedy, Situation, Tried, remedy};
use super::site::{Finding, Site, WriteFailure};
use super::store::Store;
use super::{repair, reports, responder};
use crate::host::state::Host;
use crate::node::lifecycle::StartError;

/// How often the store and the nodes are examined for corruption.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often a corrupt host that serves asks the other members.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the same obstacle is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// The time for which a host serves with its corrupt store after its remedies have failed. It
/// doubles with each failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);
const FAILURE_PAUSE_DOUBLINGS_MAX: u32 = 8;
/// The pause before a store is opened again on a disk that was full.
const SPACE_PAUSE: Duration = Duration::from_secs(1);
/// If a start finds corruption within this time after a reread, that reread counts as tried.
const REREAD_MEMORY: Duration = Duration::from_secs(3600);

/// Calls `run` with the store in `dir`, and again after each repair or replacement of that store.
///
/// `run` starts its groups by [`Store::start`], and serves. When the store must close, `run` is
/// dropped or [notified](Store::closing), and all nodes are shut down. The application must then
/// drop its other handles of the store within 30 s. The host and its transport keep running.
///
/// If another program fills the disk, a write can fail. The supervisor then closes the store in the
/// same way, and calls `run` about once a second until it no longer fails for lack of space.
///
/// If `run` returns `Ok`, so does this function: the nodes keep running and help corrupt members,
/// but the store gets no more remedies. If the future is dropped, the supervisor drops its handles
/// of the nodes.
///
/// `dir` holds the store in `store`, a record of its groups and their members in `member.toml`, and
/// the last store that was set aside in `store.corrupt`. A host has at most one supervisor.
///
/// # Errors
/// Returns the error of `run`, unless corruption or a full disk caused it. Also fails if a write or
/// sync fails for another reason, if an [obstacle](RecoveryError::obstacle) prevents the
/// replacement of a corrupt store, or if the store cannot be closed or set aside. All nodes have
/// stopped by then.
pub async fn supervise<T, E: From<RecoveryError>, F: Future<Output = Result<T, E>>>(
    host: &Host,
    dir: impl AsRef<Path>,
    options: RecoveryOptions,
    // With `AsyncFnMut` the compiler cannot prove `Send` for a function that borrows.
    run: impl FnMut(Store) -> F,
) -> Result<T, E> {
    supervise_until(host, dir, options, run, std::future::pending()).await
}

/// Runs [`supervise`] until `stop` completes, and then returns the result of `stop`.
///
/// The stop drops `run` and abandons a remedy. Unlike a drop of the future, it waits until that
/// remedy and the operations of `run` have released the store. Shut the nodes down before `stop`
/// completes, so that the store is closed at the return.
///
/// # Errors
/// The error of `stop`, or as [`supervise`].
pub async fn supervise_until<T, E: From<RecoveryError>, F: Future<Output = Result<T, E>>>(
    host: &Host,
    dir: impl AsRef<Path>,
    options: RecoveryOptions,
    run: impl FnMut(Store) -> F,
    stop: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    if options.store.snapshot_dir.is_some() {
        // A repair would miss the files, and a replacement would delete those of the store that is
        // kept.
        let refusal = StartError::InvalidOption {
            name: "store.snapshot_dir",
            rule: "must not be set in a supervised store; move the files to store/snapshots",
        };
        return Err(RecoveryError::from(refusal).into());
    }

    // The remedies must find the same directory after a change of the working directory.
    let dir = dir.as_ref();
    let dir = std::path::absolute(dir).map_err(RecoveryError::io("find", dir))?;
    let host = host.clone();
    let site = blocking(move || Ok(Arc::new(Site::new(host, &dir, options)))).await?;
    responder::install(&site);

    let result = tokio::select! {
        result = run_with_remedies(&site, run) => result,
        result = stop => result,
    };

    site.abandoned.wait(None).await;
    // A response to another host may still hold the store.
    site.await_threads().await;
    result
}

/// Whether the host serves with its store.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Service {
    /// At least one node runs.
    Serving,
    /// No node runs, or a failure has ended the run.
    Down,
}

/// The supervisor's decision to close the store.
struct Close {
    cause: String,
    /// The state of the host at the time of the decision.
    service: Service,
}

/// The way in which a call of the application's function has ended.
enum RunEnd<T, E> {
    Returned(Result<T, E>),
    /// The supervisor has ended the call, while the host was in this state.
    Interrupted(Service),
}

/// Runs the loop that the module describes.
async fn run_with_remedies<T, E: From<RecoveryError>, F: Future<Output = Result<T, E>>>(
    site: &Arc<Site>,
    mut run: impl FnMut(Store) -> F,
) -> Result<T, E> {
    let mut supervisor = Supervisor::new(site);
    supervisor.repair_recorded_corruption().await;

    loop {
        let store = Store::new(site);
        let ended = {
            let mut running = pin!(run(store.clone()));
            tokio::select! {
                biased;
                result = &mut running => RunEnd::Returned(result),
                close = supervisor.await_close() => {
                    let Close { cause, service } = close?;
                    let has_listener = store.notify(&cause);
                    if has_listener {
                        drop(running.await);
                    }
                    RunEnd::Interrupted(service)
                }
            }
        };

        let (service, error) = match ended {
            RunEnd::Interrupted(service) => (service, None),
            RunEnd::Returned(Err(error)) => (Service::Down, Some(error)),
            RunEnd::Returned(Ok(value)) => {
                store.release().await?;
                supervisor.keeps_nodes = true;
                return Ok(value);
            }
        };

        let (mut finding, mut failure) = supervisor.close(&store).await?;

        // A recent refusal for lack of space explains an error of the application.
        let refusal = site.take_refusal();
        if failure.is_none() && error.is_some() {
            failure = refusal;
        }

        // Latent corruption stops no node, so it explains neither an error nor a failed write.
        if error.is_some() || failure.is_some() {
            finding.take_if(|found| found.corruption == Corruption::Latent);
        }

        // An error may hold a handle of the store, so it is dropped before a remedy.
        match (finding, failure, error) {
            (Some(finding), _, error) => {
                drop(error);
                supervisor.treat(&finding, service).await?;
            }
            (None, Some(WriteFailure::DiskFull(cause)), error) => {
                drop(error);
                log::error!(
                    "the disk is full, and the store opens again when it has space: {cause}"
                );
                repair::await_closed(site).await?;
                sleep(SPACE_PAUSE).await;
            }
            (None, _, Some(error)) => return Err(error),
            (None, Some(WriteFailure::Other(error)), None) => {
                return Err(RecoveryError::from(error).into());
            }
            (None, None, None) => repair::await_closed(site).await?,
        }
    }
}

/// The state of a supervision that lasts from one run to the next.
struct Supervisor<'a> {
    site: &'a Arc<Site>,
    /// The time of the last [`Remedy::Reread`].
    reread_at: Option<Instant>,
    /// How often in a row the host has continued with its corrupt store.
    failures: u32,
    /// The store is not closed before this time while a node runs.
    paused_until: Instant,
    /// The last obstacle that was logged, and when.
    logged: Option<(Obstacle, Instant)>,
    /// Whether the nodes keep running after the supervision has ended.
    keeps_nodes: bool,
}

impl Drop for Supervisor<'_> {
    fn drop(&mut self) {
        if !self.keeps_nodes {
            self.site.replicas.clear();
        }
    }
}

impl<'a> Supervisor<'a> {
    fn new(site: &'a Arc<Site>) -> Self {
        Supervisor {
            site,
            reread_at: None,
            failures: 0,
            paused_until: Instant::now(),
            logged: None,
            keeps_nodes: false,
        }
    }

    /// Chooses the next remedy, within the limits for the last 24 hours.
    fn decide(
        &self,
        corruption: Corruption,
        service: Service,
        tried: Tried,
        groups: &[GroupReports],
    ) -> Remedy {
        let options = &self.site.options;
        let limits = self.site.record.get(|record| Limits {
            is_enabled: options.is_enabled,
            repairs_left: options
                .repairs_max
                .saturating_sub(count_recent(&record.repaired_at)),
            replacements_left: options
                .replacements_max
                .saturating_sub(count_recent(&record.replaced_at)),
        });
        remedy(&Situation {
            corruption,
            is_serving: service == Service::Serving,
            tried,
            limits,
            groups,
        })
    }

    /// Returns whether a repair would be the first remedy once the store is closed.
    fn would_repair(&self, corruption: Corruption) -> bool {
        self.decide(corruption, Service::Down, Tried::default(), &[]) == Remedy::Repair
    }

    /// Repairs the corruption that the last run knew. The host is down anyway, and once it runs its
    /// groups may not be able to spare it.
    async fn repair_recorded_corruption(&self) {
        if tools::had_corruption(&self.site.store_dir()) && self.would_repair(Corruption::Latent) {
            self.repair().await;
        }
    }

    /// Waits until the store must close.
    async fn await_close(&mut self) -> Result<Close> {
        let mut earlier_scrubs = None;
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some(failure) = self.site.write_failure() {
                return Ok(Close {
                    cause: failure.to_string(),
                    service: Service::Down,
                });
            }

            let Some(finding) = self.site.examine().await? else {
                earlier_scrubs = None;
                continue;
            };
            if !self.site.replicas.is_any_running() {
                if finding.corruption == Corruption::Latent {
                    // Latent corruption stops no node, so the application is just starting or
                    // ending.
                    continue;
                }
                return Ok(Close {
                    cause: finding.cause,
                    service: Service::Down,
                });
            }

            let may_heal = finding.corruption == Corruption::Latent
                && !self.outlasts_new_snapshots(&mut earlier_scrubs).await;
            if may_heal || Instant::now() < self.paused_until {
                continue;
            }

            // Ask the other members only if their reports can change the decision.
            let decide = |groups: &[_]| {
                self.decide(
                    finding.corruption,
                    Service::Serving,
                    Tried::default(),
                    groups,
                )
            };
            let mut decision = decide(&reports::without_reports(self.site));
            if awaits_reports(&decision) {
                decision = decide(&reports::gather(self.site).await);
            }
            let Remedy::KeepRunning(obstacle) = decision else {
                return Ok(Close {
                    cause: finding.cause,
                    service: Service::Serving,
                });
            };

            self.log_obstacle(&finding, obstacle).await;
            sleep(ASK_INTERVAL.saturating_sub(POLL_INTERVAL)).await;
        }
    }

    /// Returns whether corruption has outlasted the new snapshots of the nodes and a scrub after
    /// them. The call requests that scrub, and keeps the number of passes before it in
    /// `earlier_scrubs`.
    async fn outlasts_new_snapshots(&self, earlier_scrubs: &mut Option<u64>) -> bool {
        // Wait for each node that is still replacing its snapshot, unless an attempt has failed.
        let nodes = self.site.replicas.with_suspect_snapshots().await;
        if nodes.iter().any(|node| node.raft.snapshot_failures == 0) {
            *earlier_scrubs = None;
            return false;
        }

        let Some(store) = self.site.store_if_open() else {
            return false;
        };
        let health = store.health();
        let before = *earlier_scrubs.get_or_insert_with(|| {
            store.request_scrub();
            health.scrub_passes
        });
        health.scrub_passes > before && health.confirmed_corruption.is_some()
    }

    /// Returns whether only entries are corrupt, which the next start copies or discards. With
    /// other corruption, the host might not start again.
    async fn is_repaired_by_restart(&self, corruption: Corruption) -> bool {
        let sst_reports = self
            .site
            .store_if_open()
            .map(|store| store.sst_corruption());
        let affects_only_entries = sst_reports
            .into_iter()
            .flatten()
            .filter_map(|report| report.family)
            .all(|family| has_segments(&family));

        self.would_repair(corruption)
            && affects_only_entries
            && self.site.replicas.with_suspect_snapshots().await.is_empty()
    }

    /// Logs why the host keeps its corrupt store, unless it has recently logged the same obstacle.
    async fn log_obstacle(&mut self, finding: &Finding, obstacle: Obstacle) {
        if let Some((last, logged_at)) = &self.logged
            && *last == obstacle
            && logged_at.elapsed() < LOG_INTERVAL
        {
            return;
        }

        let is_full = self
            .site
            .store_if_open()
            .is_some_and(|store| store.health().storage_full.is_some());
        let advice = if is_full {
            "free disk space, which every remedy needs"
        } else if self.is_repaired_by_restart(finding.corruption).await {
            // A restart can interrupt a group, so the operator chooses the moment.
            "a restart repairs corrupt entries: restart the corrupt hosts one at a time"
        } else {
            obstacle.advice_while_serving()
        };

        let cause = &finding.cause;
        let reason = obstacle.reason();
        log::error!("the store is corrupt: {cause}; it is not replaced: {reason}; {advice}");
        self.logged = Some((obstacle, Instant::now()));
    }

    /// Stops all nodes and releases the store. Returns the worst corruption and a failed write,
    /// including those that the nodes met while they stopped.
    async fn close(&self, store: &Store) -> Result<(Option<Finding>, Option<WriteFailure>)> {
        store.stop().await;
        let finding = self.site.examine().await?;
        let failure = self.site.write_failure();

        self.site.replicas.clear();
        *self.site.store.lock() = WeakStore::default();
        *self.site.finding.lock() = None;
        store.release().await?;
        Ok((finding, failure))
    }

    /// Applies remedies to the closed store. If they fail, a host that was serving continues with
    /// the corrupt store.
    async fn treat(&mut self, finding: &Finding, before_close: Service) -> Result<()> {
        repair::await_closed(self.site).await?;
        match self.apply_remedies(finding).await {
            Ok(()) => self.failures = 0,
            Err(e) if before_close == Service::Serving => {
                // Another member may have failed meanwhile, so that a group needs this host again.
                log::error!(
                    "the node continues with its corrupt store: {}",
                    describe(&e)
                );
                let doublings = self.failures.min(FAILURE_PAUSE_DOUBLINGS_MAX);
                self.paused_until = Instant::now() + FAILURE_PAUSE * (1 << doublings);
                self.failures += 1;
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Tries one remedy after another, until the store can be opened again or none is left.
    async fn apply_remedies(&mut self, finding: &Finding) -> Result<()> {
        let Finding { corruption, cause } = finding;
        let mut tried = Tried {
            reread: self
                .reread_at
                .take()
                .is_some_and(|at| at.elapsed() < REREAD_MEMORY),
            repair: false,
            // Do not verify again after failed remedies, because each verification counts against
            // the daily limit.
            verify: *corruption == Corruption::Latent && self.failures > 0,
        };

        loop {
            let groups = reports::without_reports(self.site);
            let mut decision = self.decide(*corruption, Service::Down, tried, &groups);
            if matches!(&decision, Remedy::Refuse(obstacle) if *obstacle != Obstacle::Disabled) {
                decision = self.await_majority(*corruption, tried).await?;
            }

            match decision {
                Remedy::Reread => {
                    log::warn!("{cause}; reading the store again");
                    self.reread_at = Some(Instant::now());
                    let dir = self.site.store_dir();
                    return blocking(move || {
                        tools::forget_cached_pages(&dir);
                        Ok(())
                    })
                    .await;
                }
                Remedy::Repair => {
                    let is_repaired = self.repair().await;
                    if is_repaired {
                        return Ok(());
                    }
                    tried.repair = true;
                }
                Remedy::Verify => {
                    let is_intact = self.verify().await;
                    if is_intact {
                        return Ok(());
                    }
                    tried.verify = true;
                }
                Remedy::Replace => return repair::set_aside(self.site, cause).await,
                Remedy::Refuse(obstacle) | Remedy::KeepRunning(obstacle) => {
                    return Err(self.refusal(cause, obstacle));
                }
                Remedy::Close => return Err(RecoveryError::Closed),
            }
        }
    }

    /// Asks the members until their reports decide, or the time is over.
    async fn await_majority(&self, corruption: Corruption, tried: Tried) -> Result<Remedy> {
        // The store may know groups that the record lacks, and other corrupt hosts may need its
        // entries.
        let editor = repair::edit(self.site).await.ok();

        let decide = |groups: &[_]| self.decide(corruption, Service::Down, tried, groups);
        let mut decision = decide(&reports::without_reports(self.site));
        let mut waiting_since = None;
        while awaits_reports(&decision) {
            decision = decide(&reports::gather(self.site).await);

            // The timeout starts after the first round, which can take long while the members elect
            // a leader and connect.
            let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
            if !awaits_reports(&decision) || waited >= self.site.options.members_timeout {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }

        if let Some(editor) = editor {
            let editor = repair::release(self.site, editor).await;
            self.site.drop_blocking(editor).await?;
        }
        Ok(decision)
    }

    /// Returns the error for a corrupt store that is not replaced.
    fn refusal(&self, corruption: &str, obstacle: Obstacle) -> RecoveryError {
        let awaited = obstacle
            .awaited_group()
            .and_then(|group| self.site.record.group(group));
        RecoveryError::NotReplaced {
            corruption: corruption.to_owned(),
            cluster: awaited.map(|known| known.cluster),
            obstacle,
        }
    }

    /// Tries to repair the store. Returns whether it was corrupt and is repaired now.
    async fn repair(&self) -> bool {
        let is_repaired = repair::repair(self.site).await.unwrap_or_else(|e| {
            log::warn!("the store cannot be repaired: {}", describe(&e));
            false
        });
        if !is_repaired {
            return false;
        }

        self.site.repairs.fetch_add(1, Ordering::Relaxed);
        self.count_repair().await;
        true
    }

    /// Reads the whole store, and returns whether it is intact on the disk.
    async fn verify(&self) -> bool {
        // Count the verification first, because it can take long, and an interrupted one must count
        // too.
        self.count_repair().await;
        match repair::verify(self.site).await {
            Ok(None) => {
                log::warn!("the store is intact on the disk; check the memory of this machine");
                return true;
            }
            Ok(Some(corruption)) => log::warn!("{corruption}"),
            Err(e) => log::warn!("{}", describe(&e)),
        }
        false
    }

    /// Counts a repair or a verification against the daily limit.
    async fn count_repair(&self) {
        self.site
            .record
            .change(|record| add_now(&mut record.repaired_at));
        self.site.record.save_or_warn().await;
    }
}

/// Returns whether later reports of the other members can change a decision.
fn awaits_reports(decision: &Remedy) -> bool {
    match decision {
        Remedy::KeepRunning(obstacle) | Remedy::Refuse(obstacle) => {
            obstacle.awaited_group().is_some()
        }
        _ => false,
    }
}
