//! The remedies for a closed store: repair, verification and replacement.

use std::collections::BTreeSet;
use std::fs;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft_rocks::internal::{EntryId, Reason, ScrubPosition, SuppliedEntries};
use raft_rocks::tools::{self, CorruptEntries, Editor, HealError, Locked};
use raft_rocks::{RaftStore, VerifyOnOpen};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::error::{RecoveryError, Result};
use super::exchange::{Content, EntriesRequest};
use super::record::{GroupRecord, add_now};
use super::site::{Site, stored_member};
use crate::apply::applier::MEMBERSHIP_KEY;
use crate::model::error::Error;
use crate::model::identity::{IDENTITY_KEY, Identity, parse};
use crate::model::ids::{GroupId, NodeId};
use crate::model::log_store::METADATA_PREFIX;
use crate::options::store_options;

/// The directory of the store that was set aside, next to the current one.
const SET_ASIDE: &str = "store.corrupt";
/// The maximum size of the entries that a repair copies for one group, and keeps in memory. Beyond
/// it, copying the whole store is faster.
const ENTRIES_BYTES_MAX: usize = 256 << 20;
/// The bytes that a verification reads before it checks again whether it is cancelled.
const CHECKED_BYTES: u64 = 16 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const CLOSE_PAUSE: Duration = Duration::from_millis(10);
/// Time for the application and the responder to drop their handles of a store.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The reason why a repair or a verification has not made the store usable.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("no member has supplied entry {index} of group {group}")]
    NotSupplied { group: GroupId, index: u64 },
    #[error("more than {} MiB of entries are corrupt", ENTRIES_BYTES_MAX >> 20)]
    TooLarge,
    #[error("group {0} belongs to no node")]
    NoIdentity(GroupId),
    #[error("cannot write the entries: {0}")]
    Heal(#[from] HealError),
    #[error(transparent)]
    Other(#[from] RecoveryError),
}

/// Waits until this process has closed the store, in whichever way it was open.
pub(super) async fn await_closed(site: &Site) -> Result<()> {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    loop {
        let dir = site.store_dir();
        let try_lock = move || Ok(Locked::take(&dir).map(drop));
        match site.blocking(try_lock).await? {
            Err(raft_rocks::Error(Reason::Locked { .. })) if Instant::now() < deadline => {
                sleep(CLOSE_PAUSE).await
            }
            Err(e @ raft_rocks::Error(Reason::Locked { .. })) => return Err(e.into()),
            // The next open reports other errors.
            _ => return Ok(()),
        }
    }
}

/// Opens the closed store for a repair, and completes the record from it. Other hosts can fetch its
/// entries while the editor exists.
pub(super) async fn edit(site: &Arc<Site>) -> Result<Arc<Editor>> {
    let shared = Arc::clone(site);
    site.blocking(move || {
        let site = shared;
        let editor = Arc::new(Locked::take(&site.store_dir())?.edit(None)?);

        let mut stored = Vec::new();
        for group in editor.groups()? {
            let key = [METADATA_PREFIX, MEMBERSHIP_KEY].concat();
            match identity_in(&editor, GroupId(group)) {
                Ok(Some(identity)) => {
                    let membership = editor.metadata(group, &key).unwrap_or_default();
                    stored.push((GroupId(group), stored_member(&identity, membership)));
                }
                Ok(None) if editor.has_log(group).is_ok_and(|has_log| !has_log) => {}
                // The group may hold data of an unknown node, so the record must list it.
                _ => stored.push((GroupId(group), GroupRecord::default())),
            }
        }

        site.record.complete(stored);
        *site.editor.lock() = Arc::downgrade(&editor);
        Ok(editor)
    })
    .await
}

impl Identity {
    /// Reads the identity of a group's node in a closed store, if there is one. `metadata` returns
    /// a metadata record of the group.
    ///
    /// # Errors
    /// The error of that function, or the record cannot be decoded.
    #[doc(hidden)]
    pub fn read(
        metadata: impl FnOnce(&[u8]) -> raft_rocks::Result<Option<Vec<u8>>>,
    ) -> Result<Option<Identity>, Error> {
        parse(metadata(&[METADATA_PREFIX, IDENTITY_KEY].concat())?)
    }
}

pub(super) fn identity_in(editor: &Editor, group: GroupId) -> Result<Option<Identity>> {
    let metadata = |name: &[u8]| editor.metadata(group.0, name);
    Ok(Identity::read(metadata)?)
}

/// Withdraws the editor from the responder, and returns it once no response reads it any more.
pub(super) async fn release(site: &Site, mut editor: Arc<Editor>) -> Editor {
    *site.editor.lock() = Weak::new();
    loop {
        match Arc::try_unwrap(editor) {
            Ok(editor) => return editor,
            Err(shared) => editor = shared,
        }
        sleep(CLOSE_PAUSE).await;
    }
}

/// Repairs every group and then the SST files. Returns whether anything was corrupt.
pub(super) async fn repair(site: &Arc<Site>) -> Result<bool, Failure> {
    let editor = edit(site).await?;
    let repaired = repair_groups(site, &editor).await;
    let editor = release(site, editor).await;

    // Even after a failure the editor goes to a thread that may block, because its drop closes the
    // store.
    let may_rewrite = repaired.is_ok();
    let has_replaced_files = site
        .blocking(move || Ok(may_rewrite && editor.replace_corrupt_sst_files()?))
        .await?;
    Ok(repaired? || has_replaced_files)
}

/// Repairs all groups, and retries those whose entries a member may still supply. Returns whether
/// any group was corrupt.
async fn repair_groups(site: &Arc<Site>, editor: &Arc<Editor>) -> Result<bool, Failure> {
    let mut pending = with_editor(site, editor, |editor| Ok(editor.groups()?)).await?;
    let mut has_changed = false;
    let mut waiting_since = None;

    loop {
        let mut copier = Copier {
            site,
            editor,
            silent: BTreeSet::new(),
            may_get_more: false,
        };
        let mut incomplete = Vec::new();
        let mut failure = None;
        for group in pending {
            match copier.repair_group(GroupId(group)).await {
                Ok(is_repaired) => has_changed |= is_repaired,
                Err(e @ Failure::NotSupplied { .. }) => {
                    incomplete.push(group);
                    failure.get_or_insert(e);
                }
                Err(e) => return Err(e),
            }
        }

        let Some(failure) = failure else {
            return Ok(has_changed);
        };

        // The other members may start later than this one, or be between two remedies themselves.
        let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
        if !copier.may_get_more || waited >= site.options.members_timeout {
            return Err(failure);
        }
        pending = incomplete;
        sleep(RETRY_PAUSE).await;
    }
}

/// Runs `work` with the editor, on a thread that may block.
async fn with_editor<T: Send + 'static>(
    site: &Site,
    editor: &Arc<Editor>,
    work: impl FnOnce(&Editor) -> Result<T> + Send + 'static,
) -> Result<T> {
    let editor = Arc::clone(editor);
    site.blocking(move || work(&editor)).await
}

/// One attempt to repair some groups.
struct Copier<'a> {
    site: &'a Arc<Site>,
    editor: &'a Arc<Editor>,
    /// The addresses that have not responded. Other groups do not wait for them again.
    silent: BTreeSet<String>,
    /// Whether a host was silent, or could not read a group yet.
    may_get_more: bool,
}

impl Copier<'_> {
    /// Repairs a group by copying entries, or else by deleting data that it does not need. Returns
    /// whether the group was corrupt.
    async fn repair_group(&mut self, group: GroupId) -> Result<bool, Failure> {
        let failure = match self.copy_entries(group).await {
            Ok(has_copied) => return Ok(has_copied),
            Err(failure) => failure,
        };

        // Deletion is the second choice, because other members may still need the old entries.
        let is_in_store = self.site.options.machines_in_store;
        let discarded = with_editor(self.site, self.editor, move |editor| {
            Ok(editor.discard_unneeded(group.0, is_in_store)?)
        });
        if !matches!(discarded.await, Ok(true)) {
            return Err(failure);
        }

        log::warn!(
            "the store was corrupt: deleted old entries or an old snapshot that group {group} does not need"
        );
        Ok(true)
    }

    /// Replaces all corrupt entries of a group by those of other members. Returns whether there
    /// were any.
    async fn copy_entries(&mut self, group: GroupId) -> Result<bool, Failure> {
        let corrupt = with_editor(self.site, self.editor, move |editor| {
            Ok(editor.corrupt_entries(group.0)?)
        })
        .await?;
        if corrupt.is_empty() {
            return Ok(false);
        }

        let names: Vec<_> = corrupt.iter().map(ToString::to_string).collect();
        let identity = with_editor(self.site, self.editor, move |editor| {
            identity_in(editor, group)
        })
        .await?;
        let identity = identity.ok_or(Failure::NoIdentity(group))?;

        let mut entries = Vec::new();
        let mut sources = BTreeSet::new();
        let mut bytes = 0;
        for mut range in corrupt {
            while !range.indexes.is_empty() {
                let index = range.indexes.start;
                let fetched = self.fetch(&identity, &mut range).await;
                let (source, supplied) = fetched.ok_or(Failure::NotSupplied { group, index })?;
                bytes += supplied.records.iter().map(Vec::len).sum::<usize>();
                if bytes > ENTRIES_BYTES_MAX {
                    return Err(Failure::TooLarge);
                }
                sources.insert(source);
                entries.push(supplied);
            }
        }

        with_editor(self.site, self.editor, move |editor| {
            Ok(editor.heal(group.0, &entries))
        })
        .await??;

        let names = names.join(", ");
        let sources = Vec::from_iter(sources).join(", ");
        log::warn!(
            "the store was corrupt: copied {names} of group {group} from {sources}; no data is lost"
        );
        Ok(true)
    }

    /// Asks all members for the first entries of `corrupt`. Returns the first acceptable response
    /// with the address of its sender, and removes the supplied indexes from `corrupt`.
    async fn fetch(
        &mut self,
        identity: &Identity,
        corrupt: &mut CorruptEntries,
    ) -> Option<(String, SuppliedEntries)> {
        let own_id = identity.node_id;
        let first = corrupt.indexes.start;
        let anchor = corrupt.anchor.index;
        let request = Content::EntriesRequest(EntriesRequest {
            group: corrupt.group,
            cluster_id: identity.cluster_id.clone(),
            first,
            end: corrupt.indexes.end,
            anchor,
        });

        let peers = self.site.record.group(GroupId(corrupt.group))?.peers;
        let mut responses = JoinSet::new();
        for address in peers.into_iter().filter(|peer| !self.silent.contains(peer)) {
            let site = Arc::clone(self.site);
            let request = request.clone();
            responses.spawn(async move {
                let response = site.exchange.request(own_id, &address, request).await;
                (response, address)
            });
        }

        while let Some(Ok((response, address))) = responses.join_next().await {
            let Some(Content::Entries(entries)) = response else {
                log::warn!("node at {address} has not responded to a request for entries");
                self.silent.insert(address);
                self.may_get_more = true;
                continue;
            };
            if entries.is_pending {
                self.may_get_more = true;
                continue;
            }

            let supplied = SuppliedEntries {
                first,
                records: entries.records,
                anchor: EntryId {
                    index: anchor,
                    term: entries.anchor_term,
                },
                commit: entries.commit,
            };
            match corrupt.accept(&supplied) {
                Ok(()) => return Some((address, supplied)),
                Err(e) => log::warn!(
                    "node at {address}, {corrupt} of group {}: {e}",
                    corrupt.group
                ),
            }
        }
        None
    }
}

/// Reads the whole store from the disk. Returns the description of its corruption, if it has any.
pub(super) async fn verify(site: &Site) -> Result<Option<String>> {
    let dir = site.store_dir();
    let mut options = store_options(site.options.store.clone());
    options.verify = VerifyOnOpen::Full;

    // Dropping this future drops the sender, which cancels the work on the other thread.
    let (_sender, receiver) = tokio::sync::watch::channel(());
    let is_cancelled = move || receiver.has_changed().is_err();

    site.blocking(move || {
        tools::forget_cached_pages(&dir);
        let store = RaftStore::open(&dir, options)?;
        for group in store.groups()? {
            if is_cancelled() {
                return Err(RecoveryError::Closed);
            }
            // Opening a group verifies its log.
            store.group(group)?;
        }

        let mut position = Some(ScrubPosition::default());
        while let Some(from) = position
            && store.sst_corruption().is_empty()
        {
            if is_cancelled() {
                return Err(RecoveryError::Closed);
            }
            position = store.scrub(&from, CHECKED_BYTES)?;
        }

        let corruption = store.sst_corruption().pop();
        Ok(corruption.map(|corruption| corruption.cause))
    })
    .await
}

/// Moves the closed store away, so that each group joins its cluster again with an empty one.
///
/// The last store with data that the others may still need is kept. It is deleted when another one
/// is set aside, after the host has been a voter again in all its groups.
pub(super) async fn set_aside(site: &Site, corruption: &str) -> Result<()> {
    // Without the list of groups, an empty store would look like that of a new host.
    site.record.save().await?;

    let mut groups = site.record.get(|record| record.groups.clone());
    groups.retain(|_, known| known.ending.is_none());
    let is_complete = groups.values().all(GroupRecord::was_voter);

    let store = site.store_dir();
    let kept = site.dir.join(SET_ASIDE);
    let fate = site.blocking(move || {
        if kept.exists() && !is_complete {
            delete_store(&store)?;
            return Ok(format!(
                "was an incomplete copy and is deleted; the one before is kept in {}",
                kept.display()
            ));
        }
        if kept.exists() {
            delete_store(&kept)?;
        }
        fs::rename(&store, &kept).map_err(RecoveryError::io("set aside", &store))?;
        Ok(format!("is kept in {}", kept.display()))
    });
    let fate = fate.await?;

    site.record.change(|record| {
        add_now(&mut record.replaced_at);
        for group in record.groups.values_mut() {
            group.voter_id = NodeId(0);
        }
    });
    site.record.save_or_warn().await;

    let ids: BTreeSet<String> = groups.values().map(|group| group.id.to_string()).collect();
    log::error!(
        "the store was corrupt: {corruption}; the node joins its cluster again as a replacement of node {} and copies \
         the data. No committed write is lost. The corrupt store {fate}",
        Vec::from_iter(ids).join(", ")
    );
    Ok(())
}

/// Deletes a store of this host, or the files that corruption or an interrupted deletion has left
/// of it.
fn delete_store(dir: &std::path::Path) -> Result<(), RecoveryError> {
    match tools::delete(dir) {
        Err(e) if e.kind() == raft_rocks::ErrorKind::NotFound => {
            fs::remove_dir_all(dir).map_err(RecoveryError::io("delete", dir))
        }
        deleted => Ok(deleted?),
    }
}
