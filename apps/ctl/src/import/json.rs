//! The layout of this project's predecessor, in one column family of a RocksDB.
//!
//! | key | value, as JSON |
//! |---|---|
//! | `/raft/first_index`, `/raft/last_index` | a number |
//! | `/raft/hard_state`, `/raft/conf_state` | the bytes of raft's message, as an array of numbers |
//! | `/raft/entry/<index in decimal>` | the same |
//! | `/raft/snapshot` | the same |
//! | `/raft/uncommit_index` | ignored |
//!
//! Entries after `last_index` remain from a replaced tail or a crash and are ignored; those before
//! `first_index` remain from a compaction. The applied index is not stored: committed entries are
//! applied. After a commit the hard state contains the term of the last committed entry instead of
//! the node's term, so a vote may be lost. A snapshot has the term of the hard state, which may be
//! later than that of its entry.

use std::cmp::Ordering;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use clap::Args;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use protobuf::Message as _;
use raft_rocks::Error;
use raft_rocks::internal::Reason;
use raft_rocks::internal::record::{HardState, SnapshotRecord};
use raft_rocks::raft::eraftpb::{Entry, EntryType, Snapshot};
use raft_rocks::rocksdb::{self, DB};
use raft_rocks::tools::ForeignWal;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use super::layout::{
    Base, Group, Layout, Paths, REPLACE, TornTail, base_at, decode_conf_state, decode_hard_state,
    in_use, open_lock,
};
use super::write;
use crate::args::Common;
use crate::exit::Exit;

const FIRST_INDEX: &str = "/raft/first_index";
const LAST_INDEX: &str = "/raft/last_index";
const HARD_STATE: &str = "/raft/hard_state";
const CONF_STATE: &str = "/raft/conf_state";
const SNAPSHOT: &str = "/raft/snapshot";

#[derive(Args)]
pub struct JsonArgs {
    #[command(flatten)]
    paths: Paths,

    /// The column family [default: the one with a hard state]
    #[arg(long, value_name = "NAME")]
    family: Option<String>,

    /// The group id for the log
    #[arg(long, value_name = "ID", default_value_t = 0)]
    group: u64,

    /// The index up to which the state machine's state is durable [default: the commit index]
    #[arg(long, value_name = "INDEX")]
    applied: Option<u64>,

    /// A new term, higher than that of every node of the cluster, without a vote: this layout may
    /// have lost votes
    #[arg(long)]
    term: Option<u64>,

    /// Keep the stored term and vote, because the node is known to have had no later term
    #[arg(long, conflicts_with = "term")]
    keep_term: bool,

    /// Keep the stored configuration, because it is known to be that at the index of --applied
    #[arg(long, requires = "applied")]
    keep_members: bool,

    /// Leave out the stored snapshot
    #[arg(long)]
    skip_snapshot: bool,

    /// The `wal_dir` of the source's RocksDB [default: the source]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,

    #[command(flatten)]
    torn_tail: TornTail,
}

pub fn import(common: &Common, args: &JsonArgs) -> Result<Exit> {
    args.paths.check()?;
    write::import(|| Json::open(args, common), &args.paths.store)
}

/// A database with this layout, opened read-only.
struct Json<'a> {
    db: DB,
    family: String,
    args: &'a JsonArgs,
    _lock: Option<File>,
    /// The directory for RocksDB's info log, which it would otherwise write into the source.
    _scratch: TempDir,
}

/// Returns the options for the open of a source. RocksDB's info log goes to `scratch`.
fn source_options(wal: &ForeignWal, scratch: &Path) -> rocksdb::Options {
    let mut options = wal.options();
    options.set_db_log_dir(scratch);
    options
}

impl Json<'_> {
    fn open<'a>(args: &'a JsonArgs, common: &Common) -> Result<Json<'a>> {
        let source = &args.paths.source;
        let scratch = common.create_scratch()?;
        ensure!(
            source.join("CURRENT").exists(),
            "no RocksDB in {}",
            source.display()
        );
        let lock = lock(source)?;

        let wal_dir = args.wal_dir.as_ref().unwrap_or(source);
        let wal = ForeignWal::scan(source, wal_dir).map_err(source_error)?;
        let wal = wal.with_context(|| {
            let dir = wal_dir.display();
            format!("no WAL file in {dir}; name the source's wal_dir with --wal-dir")
        })?;

        let options = source_options(&wal, scratch.path());
        let families = DB::list_cf(&options, source).context("reading the source")?;
        let fail_if_wal_exists = false;
        let db = DB::open_cf_for_read_only(&options, source, &families, fail_if_wal_exists);
        let db = db
            .map_err(explain_missing_codec)
            .with_context(|| format!("opening {}", source.display()))?;
        for tail in wal.check(&db).map_err(source_error)? {
            args.torn_tail.accept(&tail.path, tail.kept, tail.len)?;
        }

        let family = match &args.family {
            Some(family) => family.clone(),
            None => find_family(&db, &families, source)?,
        };
        ensure!(families.contains(&family), "no column family {family:?}");
        Ok(Json {
            db,
            family,
            args,
            _lock: lock,
            _scratch: scratch,
        })
    }

    /// Reads a JSON value. `what` names its type in the error.
    fn get<T: DeserializeOwned>(&self, key: &str, what: &str) -> Result<Option<T>> {
        let family = self.db.cf_handle(&self.family);
        let family = family.context("unknown column family")?;
        let read = self
            .db
            .get_pinned_cf(&family, key)
            .map_err(explain_missing_codec);
        let Some(bytes) = read.with_context(|| format!("reading {key}"))? else {
            return Ok(None);
        };

        let value =
            serde_json::from_slice(&bytes).with_context(|| format!("decoding {key} as {what}"))?;
        Ok(Some(value))
    }

    fn index(&self, key: &str) -> Result<Option<u64>> {
        self.get(key, "an index")
    }

    /// Reads a message of raft.
    fn message<M>(&self, key: &str, decode: impl FnOnce(&[u8]) -> Option<M>) -> Result<Option<M>> {
        let Some(bytes) = self.get::<Vec<u8>>(key, "an array of bytes")? else {
            return Ok(None);
        };
        decode(&bytes)
            .map(Some)
            .with_context(|| format!("{key} contains another message than raft's"))
    }

    fn find_entry(&self, index: u64) -> Result<Option<Entry>> {
        let key = format!("/raft/entry/{index}");
        let Some(entry) = self.message(&key, |bytes| Entry::parse_from_bytes(bytes).ok())? else {
            return Ok(None);
        };
        ensure!(entry.index == index, "{key} contains entry {}", entry.index);
        Ok(Some(entry))
    }

    /// Returns the index before the log, and its term.
    fn base(
        &self,
        first: u64,
        last: u64,
        applied: u64,
        snapshot: Option<&Snapshot>,
    ) -> Result<Base> {
        if first <= 1 {
            return Ok(Base { index: 0, term: 0 });
        }

        // This layout never deletes entries before the first one.
        if let Some(before) = self.find_entry(first - 1)? {
            return Ok(Base {
                index: before.index,
                term: before.term,
            });
        }
        if let Some(snapshot) = snapshot.map(Snapshot::get_metadata)
            && snapshot.index == first - 1
        {
            return Ok(Base {
                index: snapshot.index,
                term: snapshot.term,
            });
        }

        match self.find_entry(first)? {
            Some(entry) if first <= last => base_at(&entry, applied),
            _ => bail!(
                "the log starts at {first}, but entries {first} and {} are missing",
                first - 1
            ),
        }
    }
}

impl Layout for Json<'_> {
    fn groups(&self) -> Result<Vec<Group>> {
        let hard_state = self
            .message(HARD_STATE, decode_hard_state)?
            .with_context(|| {
                format!("{HARD_STATE} is missing; without its vote a node may vote twice in a term")
            })?;
        let conf_state = self
            .message(CONF_STATE, decode_conf_state)?
            .with_context(|| format!("{CONF_STATE} is missing"))?;
        let snapshot = self.message(SNAPSHOT, |bytes| Snapshot::parse_from_bytes(bytes).ok())?;

        let snapshot_index = snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.get_metadata().index);
        let last = self.index(LAST_INDEX)?.unwrap_or(snapshot_index);
        let first = self
            .index(FIRST_INDEX)?
            .unwrap_or(snapshot_index.saturating_add(1));
        let applied = self.args.applied.unwrap_or(hard_state.commit);
        let base = self.base(first, last, applied, snapshot.as_ref())?;

        let mut group = Group {
            id: self.args.group,
            base,
            last: last.max(base.index),
            hard_state: hard_state.clone(),
            conf_state,
            applied,
            snapshot: None,
        };
        group.raise_commit_and_check()?;
        self.check_members_are_applied(&group)?;

        (group.hard_state.term, group.hard_state.vote) = self.term_and_vote(&hard_state)?;
        if let Some(snapshot) = snapshot
            && snapshot_index > 0
            && !self.args.skip_snapshot
        {
            group.snapshot = Some(self.snapshot_record(&group, &snapshot)?);
        }
        Ok(vec![group])
    }

    fn entry(&self, _group: &Group, index: u64) -> Result<Entry> {
        self.find_entry(index)?
            .with_context(|| format!("/raft/entry/{index} is missing"))
    }
}

impl Json<'_> {
    /// Refuses a configuration that may be newer than the applied index: this layout stores it
    /// without an index.
    fn check_members_are_applied(&self, group: &Group) -> Result<()> {
        for index in group.applied + 1..=group.hard_state.commit {
            ensure!(
                self.args.keep_members
                    || self.entry(group, index)?.get_entry_type() == EntryType::EntryNormal,
                "the stored configuration may include the change at {index}, which is not applied; add \
                 --keep-members if it is known to be that at {}, or {REPLACE}",
                group.applied
            );
        }
        Ok(())
    }

    /// Returns the stored term and vote if no commit can have lowered the term, or the given term,
    /// in which no node has voted.
    fn term_and_vote(&self, hard_state: &HardState) -> Result<(u64, u64)> {
        let stored = hard_state.term;
        let Some(term) = self.args.term else {
            // A commit would have set the term to that of the committed entry.
            let is_own_term = match self.find_entry(hard_state.commit)? {
                Some(committed) => committed.term < stored,
                None => hard_state.commit == 0,
            };
            ensure!(
                is_own_term || self.args.keep_term,
                "this layout replaces the node's term with that of the last committed entry, so a vote after \
                 term {stored} may be lost; give a --term above that of every node, or --keep-term if this node \
                 is known to have had no later term"
            );
            return Ok((stored, hard_state.vote));
        };

        ensure!(
            term > stored,
            "--term {term} must be higher than the stored term, {stored}"
        );
        Ok((term, 0))
    }

    /// Converts the snapshot, and refuses one that does not fit the log.
    fn snapshot_record(&self, group: &Group, snapshot: &Snapshot) -> Result<SnapshotRecord> {
        let index = snapshot.get_metadata().index;
        let term = snapshot.get_metadata().term;
        let fits = match index.cmp(&group.base.index) {
            // The log has no term to compare with.
            Ordering::Less => true,
            Ordering::Equal => term == group.base.term,
            Ordering::Greater => index <= group.applied && term == self.entry(group, index)?.term,
        };
        ensure!(
            fits,
            "the snapshot at {index}, term {term}, contradicts the log or the applied index; if this node has \
             created it, add --skip-snapshot and create a new one later; if it has received it, {REPLACE}"
        );

        Ok(SnapshotRecord {
            index,
            term,
            conf_state: snapshot.get_metadata().get_conf_state().into(),
            data: snapshot.data.to_vec(),
            file: None,
        })
    }
}

/// Takes the lock that a running RocksDB holds, with `fcntl`. A read-only open does not take it.
/// The process loses the lock when it closes any descriptor of the file.
fn lock(dir: &Path) -> Result<Option<File>> {
    let Some(file) = open_lock(dir)? else {
        return Ok(None);
    };

    let whole_file = libc::flock {
        l_type: libc::F_RDLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    };
    match fcntl(&file, FcntlArg::F_SETLK(&whole_file)) {
        Ok(_) => Ok(Some(file)),
        Err(Errno::EACCES | Errno::EAGAIN) => Err(in_use(dir)),
        Err(e) => Err(e).context(format!("locking {}", dir.display())),
    }
}

/// Rewords the engine's report of corruption, whose remedy does not fit a foreign database.
fn source_error(error: Error) -> anyhow::Error {
    match error {
        Error(Reason::Corruption {
            key,
            expected,
            found,
            ..
        }) => {
            anyhow!("the source is corrupt at {key}: expected {expected}, found {found}; {REPLACE}")
        }
        other => other.into(),
    }
}

/// Adds the remedy if this build lacks the codec of a compressed database.
fn explain_missing_codec(error: rocksdb::Error) -> anyhow::Error {
    let lacks_codec = error.kind() == rocksdb::ErrorKind::NotSupported;
    let error = anyhow::Error::from(error);
    if !lacks_codec {
        return error;
    }
    error.context(
        "the source is compressed with a codec that this raft-rocks-ctl lacks; build it with \
         `--features codecs`",
    )
}

/// Returns the only column family that contains a log.
fn find_family(db: &DB, families: &[String], source: &Path) -> Result<String> {
    let mut found = Vec::new();
    for family in families {
        let Some(handle) = db.cf_handle(family) else {
            continue;
        };
        for key in [HARD_STATE, LAST_INDEX] {
            let value = db.get_cf(&handle, key).map_err(explain_missing_codec)?;
            if value.is_some() {
                found.push(family);
                break;
            }
        }
    }

    match found[..] {
        [family] => Ok(family.clone()),
        [] => bail!(
            "no column family of {} has a {HARD_STATE} or {LAST_INDEX}",
            source.display()
        ),
        _ => bail!(
            "the column families {found:?} each have a log; name the current one with --family"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the import used RocksDB's defaults, with which version 11.8.1 crashed on one
    /// source.
    #[test]
    fn source_is_opened_with_the_precautions_of_the_engine() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path();
        drop(DB::open_default(source).unwrap());
        let wal = ForeignWal::scan(source, source).unwrap().unwrap();

        // Options have no getters, but a writable open records them in a new file.
        drop(DB::open(&source_options(&wal, source), source).unwrap());
        let files = source.read_dir().unwrap().map(|file| file.unwrap().path());
        let newest = files
            .filter(|file| file.to_str().unwrap().contains("OPTIONS-"))
            .max();
        let recorded = std::fs::read_to_string(newest.unwrap()).unwrap();
        let has = |option| recorded.lines().any(|line| line.trim() == option);

        assert!(has("max_file_opening_threads=1"));
        assert!(has("skip_stats_update_on_db_open=true"));
        assert!(has("table_cache_numshardbits=1"));
        assert!(!has("max_open_files=-1"));
        assert!(has("paranoid_checks=true"));
    }
}
