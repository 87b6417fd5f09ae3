//! Repairs a store whose log or snapshot is damaged: copies the entries from other members, or deletes
//! what the node no longer needs. The node then continues under its id, and needs neither a leader nor
//! a copy of all data.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use metrics::{counter, describe_counter};
use raft_rocks::tools::{Editor, Locked, describe};
use raft_rocks::{ScrubPosition, VerifyOnOpen};
use raft_rocks_driver::Identity;
use raft_rocks_grpc::fetch_entries;
use tokio::task::spawn_blocking;

use crate::replacement::{Record, check_replaceable, forget_cached_pages, is_damage};
use crate::settings::config::{Backend, OnDamage, Settings};
use crate::store::open_store;

/// The group of the server's log.
const GROUP: u64 = 0;
/// The limit of repairs per day, in relation to that of replacements.
const REPAIRS_PER_REPLACEMENT: usize = 2;
/// Bytes that are read between two looks at whether the node is shut down.
const CHECKED_BYTES: u64 = 16 << 20;
const REPAIRS: &str = "raft_rocks_server_store_repairs_total";

/// Repairs the closed store. Returns whether the node can start again.
pub async fn heal(settings: &Settings) -> bool {
    if settings.config.on_damage != OnDamage::Heal {
        return false;
    }
    match repair_within_limit(settings).await {
        Ok(is_repaired) => {
            describe_counter!(REPAIRS, "Repairs of damaged data in the store.");
            counter!(REPAIRS).increment(is_repaired.into());
            is_repaired
        }
        // Other data is damaged, too.
        Err(e) if is_damage(&e) => false,
        Err(e) => {
            tracing::warn!("the store cannot be repaired: {}", describe(e.as_ref()));
            false
        }
    }
}

/// Reads the whole closed store from the disk, after a read has found damage that [`heal`] does not find.
/// Returns whether the node can start again: the damage was one of the memory or the page cache.
pub async fn is_intact(settings: &Settings) -> bool {
    if settings.config.on_damage != OnDamage::Heal {
        return false;
    }
    let checked = async {
        // Before the check, which can take long: an interrupted one counts.
        record_within_limit(settings)?.add_repair(&settings.config.dir)?;
        forget_cached_pages(&settings.config.dir);
        let (mut opened, awaited) = (settings.clone(), Arc::new(()));
        opened.store.verify = VerifyOnOpen::Full;
        let is_awaited = Arc::downgrade(&awaited);
        let read_all = move || {
            let storage = open_store(&opened)?;
            if let Some(damage) = storage.store().damage().pop() {
                bail!(damage.cause);
            }
            let mut position = Some(ScrubPosition::default());
            while let Some(from) = position {
                ensure!(
                    is_awaited.strong_count() > 0,
                    "shut down before the end of the check"
                );
                position = storage.store().scrub(&from, CHECKED_BYTES)?;
            }
            Ok(())
        };
        let checked = spawn_blocking(read_all).await?;
        drop(awaited);
        checked
    };
    match checked.await {
        Ok(()) => {
            tracing::warn!("the store is intact on the disk; check the memory of this machine");
            true
        }
        Err(e) => {
            tracing::warn!("{}", describe(e.as_ref()));
            false
        }
    }
}

/// Returns the record of the node, unless its store was damaged too often: the disk may be failing.
fn record_within_limit(settings: &Settings) -> anyhow::Result<Record> {
    let mut record = Record::read(&settings.config.dir)?;
    let repairs = record.repairs()?;
    ensure!(
        repairs
            < settings
                .replacements_max
                .saturating_mul(REPAIRS_PER_REPLACEMENT),
        "it was repaired {repairs} times within a day; check the disk"
    );
    Ok(record)
}

async fn repair_within_limit(settings: &Settings) -> anyhow::Result<bool> {
    let record = record_within_limit(settings)?;
    let mut repaired = repair(settings).await;
    if repaired.as_ref().is_err_and(|e| e.is::<NotSupplied>())
        && check_replaceable(settings).await.is_ok()
    {
        // The other members have started later than this one.
        repaired = repair(settings).await;
    }
    if matches!(repaired, Ok(true)) {
        record.add_repair(&settings.config.dir)?;
    }
    repaired
}

/// No member has an entry, or none runs.
#[derive(Debug, thiserror::Error)]
#[error("no member has supplied entry {0}")]
struct NotSupplied(u64);

async fn repair(settings: &Settings) -> anyhow::Result<bool> {
    let dir = settings.config.dir.join("store");
    let editor = spawn_blocking(move || Locked::take(&dir)?.edit(None)).await??;
    let editor = Arc::new(editor);
    let has_changed = match copy_entries(settings, &editor).await {
        Ok(has_copied) => has_copied,
        Err(failure) => {
            // Second choice, because other members may still need old entries.
            let (editor, backend) = (Arc::clone(&editor), settings.config.backend);
            let is_machine_in_store = backend == Backend::Rocksdb;
            let discard = move || editor.discard_unneeded(GROUP, is_machine_in_store);
            if !matches!(spawn_blocking(discard).await?, Ok(true)) {
                return Err(failure);
            }
            tracing::warn!(
                "the store was damaged: deleted old entries or an old snapshot that it does not need"
            );
            true
        }
    };
    let editor = Arc::into_inner(editor).context("the store is in use")?;
    let has_new_tables = spawn_blocking(move || editor.replace_damaged_tables()).await??;
    Ok(has_changed || has_new_tables)
}

/// Replaces all damaged entries by those of other members. Returns whether there were any.
async fn copy_entries(settings: &Settings, editor: &Arc<Editor>) -> anyhow::Result<bool> {
    let peers = Record::read(&settings.config.dir)?.peers;
    let reader = Arc::clone(editor);
    let damaged = spawn_blocking(move || reader.damaged_entries(GROUP)).await??;
    if damaged.is_empty() {
        return Ok(false);
    }
    let names = damaged.iter().map(ToString::to_string);
    let names = names.collect::<Vec<_>>().join(", ");
    let identity = Identity::read(
        GROUP,
        |name| editor.metadata(GROUP, name),
        |family, key| editor.application_value(family, key),
    )?;
    let identity = identity.context("the store has no node")?;
    let cluster_id = Some(&*identity.cluster_id);
    let on_error = |error: &_| tracing::warn!("{error}");
    let fetched = fetch_entries(&peers, settings.tls.as_ref(), cluster_id, damaged, on_error).await;
    if let Some(index) = fetched.missing.first() {
        return Err(NotSupplied(*index).into());
    }
    let writer = Arc::clone(editor);
    let healed = spawn_blocking(move || writer.heal(GROUP, &fetched.entries)).await?;
    healed.context("writing the entries")?;
    let nodes = fetched.nodes.into_iter().collect::<Vec<_>>().join(", ");
    tracing::warn!("the store was damaged: copied {names} from {nodes}; no data is lost");
    Ok(true)
}
