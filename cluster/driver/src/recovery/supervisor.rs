//! Runs the application on its store, and the remedies between two runs.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_rocks::internal::has_segments;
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
/// Time for which a host serves with its corrupt store after its remedies have failed. It doubles with each
/// failure, up to 256 times.
const FAILURE_PAUSE: Duration = Duration::from_secs(600);
/// The pause before a store is opened again on a disk that was full.
const SPACE_PAUSE: Duration = Duration::from_secs(1);
/// Corruption at a start within this time after a reread counts as the same.
const REREAD_MEMORY: Duration = Duration::from_secs(3600);

/// Calls `run` with the store in `dir`, and again after each repair or replacement of that store.
///
/// `run` starts its groups by [`Store::start`], and serves. When the store must close, `run` is dropped or
/// [notified](Store::closing), and all nodes are shut down. The application must then drop its other handles of the
/// store within 30 s. The host and its transport keep running.
///
/// If another program fills the disk, a write can fail. The supervisor then closes the store in the same
/// way, and calls `run` about once a second until it no longer fails for lack of space.
///
/// If `run` returns `Ok`, so does this function: the nodes keep running and help corrupt members, but the store gets
/// no more remedies. If the future is dropped, the supervisor drops its handles of the nodes.
///
/// `dir` holds the store in `store`, a record of its groups and their members in `member.toml`, and the last store
/// that was set aside in `store.corrupt`. A host has at most one supervisor.
///
/// # Errors
/// Returns the error of `run`, unless corruption or a full disk caused it. Also fails if a write or sync
/// fails for another reason, if an [obstacle](RecoveryError::obstacle) prevents the replacement of a
/// corrupt store, or if the store cannot be closed or set aside. All nodes have stopped by then.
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
/// The stop drops `run` and abandons a remedy. Unlike a drop of the future, it waits until that remedy and the
/// operations of `run` have released the store. Shut the nodes down before `stop` completes, so that the store is closed at the return.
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
        // A repair would miss the files, and a replacement would delete those of the store that is kept.
        let refusal = StartError::InvalidOption {
            name: "store.snapshot_dir",
            rule: "must not be set in a supervised store; move the files to store/snapshots",
        };
        return Err(RecoveryError::from(refusal).into());
    }
    let (host, dir) = (host.clone(), dir.as_ref());
    // The remedies must find the same directory after a change of the working directory.
    let dir = std::path::absolute(dir).map_err(RecoveryError::io("find", dir))?;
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
                result = &mut running => Err(result),
                due = supervisor.await_close() => {
                    let (cause, was_serving) = due?;
                    if store.notify(&cause) {
                        drop(running.await);
                    }
                    Ok(was_serving)
                }
            }
        };
        let (was_serving, error) = match ended {
            Ok(was_serving) => (was_serving, None),
            Err(Err(error)) => (false, Some(error)),
            Err(Ok(value)) => {
                store.release().await?;
                supervisor.keeps_nodes = true;
                return Ok(value);
            }
        };
        let (finding, failure) = supervisor.close(&store).await?;
        let failure = failure.or(site.take_refusal().filter(|_| error.is_some()));
        // Corruption that stops no node has caused neither of these.
        let has_failed = error.is_some() || failure.is_some();
        let finding = finding.filter(|found| !has_failed || found.corruption != Corruption::Latent);
        // An error may hold a handle of the store, so it is dropped before a remedy.
        match (finding, failure, error) {
            (Some(finding), _, error) => {
                drop(error);
                supervisor.treat(&finding, was_serving).await?;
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

struct Supervisor<'a> {
    site: &'a Arc<Site>,
    reread_at: Option<Instant>,
    /// How often in a row the host has continued with its corrupt store.
    failures: u32,
    /// The store is not closed before this time while a node runs.
    paused_until: Instant,
    /// The last obstacle that was logged, and when.
    logged: Option<(Obstacle, Instant)>,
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

    fn decide(
        &self,
        corruption: Corruption,
        is_serving: bool,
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
            is_serving,
            tried,
            limits,
            groups,
        })
    }

    /// Repairs the corruption that the last run knew. The host is down anyway, and once it runs its groups may not be
    /// able to spare it.
    async fn repair_recorded_corruption(&self) {
        if tools::had_corruption(&self.site.store_dir())
            && self.decide(Corruption::Latent, false, Tried::default(), &[]) == Remedy::Repair
        {
            self.repair().await;
        }
    }

    /// Waits until the store must close. Returns the cause, and whether any node still runs.
    async fn await_close(&mut self) -> Result<(String, bool)> {
        let mut scrubs = None;
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some(failure) = self.site.write_failure() {
                return Ok((failure.to_string(), false));
            }
            let Some(finding) = self.site.examine().await? else {
                scrubs = None;
                continue;
            };
            if !self.site.replicas.is_any_running() {
                if finding.corruption == Corruption::Latent {
                    // The application starts or ends.
                    continue;
                }
                return Ok((finding.cause, false));
            }
            let may_heal = finding.corruption == Corruption::Latent
                && !self.outlasts_new_snapshots(&mut scrubs).await;
            if may_heal || Instant::now() < self.paused_until {
                continue;
            }
            let decide =
                |groups: &[_]| self.decide(finding.corruption, true, Tried::default(), groups);
            let mut decision = decide(&reports::unasked(self.site));
            if matches!(&decision, Remedy::KeepRunning(obstacle) if obstacle.awaited_group().is_some())
            {
                decision = decide(&reports::gather(self.site).await);
            }
            let Remedy::KeepRunning(obstacle) = decision else {
                return Ok((finding.cause, true));
            };
            self.log_obstacle(&finding, obstacle).await;
            sleep(ASK_INTERVAL.saturating_sub(POLL_INTERVAL)).await;
        }
    }

    /// Returns whether corruption has outlasted the new snapshots of the nodes and a scrub after them.
    /// `scrubs` keeps the number of passes before that scrub.
    async fn outlasts_new_snapshots(&self, scrubs: &mut Option<u64>) -> bool {
        let nodes = self.site.replicas.with_suspect_snapshots().await;
        if nodes.iter().any(|node| node.raft.snapshot_failures == 0) {
            *scrubs = None;
            return false;
        }
        let Some(store) = self.site.open_store() else {
            return false;
        };
        let health = store.health();
        let before = *scrubs.get_or_insert_with(|| {
            store.request_scrub();
            health.scrub_passes
        });
        health.scrub_passes > before && health.confirmed_corruption.is_some()
    }

    /// Returns whether only entries are corrupt, which the next start copies or discards. With other
    /// corruption, the host might not start again.
    async fn restart_repairs(&self, corruption: Corruption) -> bool {
        let families = self.site.open_store().map(|store| store.sst_corruption());
        let mut families = families
            .into_iter()
            .flatten()
            .filter_map(|report| report.family);
        self.decide(corruption, false, Tried::default(), &[]) == Remedy::Repair
            && families.all(|family| has_segments(&family))
            && self.site.replicas.with_suspect_snapshots().await.is_empty()
    }

    async fn log_obstacle(&mut self, finding: &Finding, obstacle: Obstacle) {
        let last = self.logged.as_ref();
        if last.is_none_or(|(last, at)| *last != obstacle || at.elapsed() >= LOG_INTERVAL) {
            let is_full = self
                .site
                .open_store()
                .is_some_and(|store| store.health().storage_full.is_some());
            let advice = if is_full {
                "free disk space, which every remedy needs"
            } else if self.restart_repairs(finding.corruption).await {
                // A restart can interrupt a group, so the operator chooses the moment.
                "a restart repairs corrupt entries: restart the corrupt hosts one at a time"
            } else {
                obstacle.advice_while_serving()
            };
            let (cause, reason) = (&finding.cause, obstacle.reason());
            log::error!("the store is corrupt: {cause}; it is not replaced: {reason}; {advice}");
            self.logged = Some((obstacle, Instant::now()));
        }
    }

    /// Stops all nodes, and returns the worst corruption and a failed write; they may have met more meanwhile.
    async fn close(&self, store: &Store) -> Result<(Option<Finding>, Option<WriteFailure>)> {
        store.stop().await;
        let found = (self.site.examine().await?, self.site.write_failure());
        self.site.replicas.clear();
        std::mem::take(&mut *self.site.store.lock());
        self.site.finding.lock().take();
        store.release().await?;
        Ok(found)
    }

    /// Applies remedies to the closed store until it can be opened again.
    async fn treat(&mut self, finding: &Finding, was_serving: bool) -> Result<()> {
        repair::await_closed(self.site).await?;
        match self.apply_remedies(finding).await {
            Ok(()) => self.failures = 0,
            Err(e) if was_serving => {
                // Another member may have failed meanwhile, so that a group needs this host again.
                log::error!(
                    "the node continues with its corrupt store: {}",
                    describe(&e)
                );
                self.paused_until = Instant::now() + FAILURE_PAUSE * (1 << self.failures.min(8));
                self.failures += 1;
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    async fn apply_remedies(&mut self, finding: &Finding) -> Result<()> {
        let Finding { corruption, cause } = finding;
        let mut tried = Tried {
            reread: self
                .reread_at
                .take()
                .is_some_and(|at| at.elapsed() < REREAD_MEMORY),
            repair: false,
            // Each verification counts against the daily limit.
            verify: *corruption == Corruption::Latent && self.failures > 0,
        };
        loop {
            let mut decision = self.decide(*corruption, false, tried, &reports::unasked(self.site));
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
                Remedy::Repair if self.repair().await => return Ok(()),
                Remedy::Repair => tried.repair = true,
                Remedy::Verify if self.verify().await => return Ok(()),
                Remedy::Verify => tried.verify = true,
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
        // The store may know groups that the record lacks, and other corrupt hosts may need its entries.
        let editor = repair::edit(self.site).await.ok();
        let mut deadline = None;
        let is_open = |decision: &Remedy| matches!(decision, Remedy::Refuse(obstacle) if obstacle.awaited_group().is_some());
        let mut decision = self.decide(corruption, false, tried, &reports::unasked(self.site));
        while is_open(&decision) {
            decision = self.decide(corruption, false, tried, &reports::gather(self.site).await);
            // The first round can take longer than the timeout, while the members elect a leader and connect.
            let deadline =
                *deadline.get_or_insert(Instant::now() + self.site.options.members_timeout);
            if !is_open(&decision) || Instant::now() >= deadline {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        if let Some(editor) = editor {
            self.site
                .drop_blocking(repair::release(self.site, editor).await)
                .await?;
        }
        Ok(decision)
    }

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

    /// Returns whether the store was corrupt and is repaired.
    async fn repair(&self) -> bool {
        let repaired = repair::repair(self.site).await;
        let repaired =
            repaired.inspect_err(|e| log::warn!("the store cannot be repaired: {}", describe(e)));
        if !repaired.unwrap_or(false) {
            return false;
        }
        self.site.repairs.fetch_add(1, Ordering::Relaxed);
        self.count_repair().await;
        true
    }

    /// Returns whether the store is intact on the disk.
    async fn verify(&self) -> bool {
        // Before the check, which can take long: an interrupted one counts.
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

    async fn count_repair(&self) {
        self.site
            .record
            .change(|record| add_now(&mut record.repaired_at));
        self.site.record.save_or_warn().await;
    }
}
