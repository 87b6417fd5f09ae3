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
//! the node's term, so a vote may be lost.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use prost::Message as _;
use protobuf::Message as _;
use raft_rocks::raft::eraftpb::{Entry, Snapshot};
use raft_rocks::record::{ConfState, HardState, SnapshotRecord};
use raft_rocks::rocksdb::{self, DB};
use serde::de::DeserializeOwned;
use tempfile::TempDir;

use super::layout::{Group, Layout, Paths, base_at};
use crate::args::Common;

const FIRST_INDEX: &str = "/raft/first_index";
const LAST_INDEX: &str = "/raft/last_index";
const HARD_STATE: &str = "/raft/hard_state";
const CONF_STATE: &str = "/raft/conf_state";
const SNAPSHOT: &str = "/raft/snapshot";

#[derive(Args)]
pub struct JsonArgs {
    #[command(flatten)]
    pub paths: Paths,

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
}

/// A database with this layout, opened read-only.
pub struct Json {
    db: DB,
    family: String,
    group: u64,
    applied: Option<u64>,
    term: Option<u64>,
    /// For RocksDB's info log, which it would otherwise write into the source.
    _scratch: TempDir,
}

impl Json {
    pub fn open(args: &JsonArgs, common: &Common) -> Result<Json> {
        let source = &args.paths.source;
        let scratch = TempDir::new_in(&common.scratch)?;
        let mut options = rocksdb::Options::default();
        options.set_db_log_dir(scratch.path());
        ensure!(
            source.join("CURRENT").exists(),
            "no RocksDB in {}",
            source.display()
        );
        let families = DB::list_cf(&options, source).context("reading the source")?;
        let db = DB::open_cf_for_read_only(&options, source, &families, false);
        let db = db
            .map_err(explained)
            .with_context(|| format!("opening {}", source.display()))?;
        let family = match &args.family {
            Some(family) => family.clone(),
            None => find_family(&db, &families, source)?,
        };
        ensure!(families.contains(&family), "no column family {family:?}");
        Ok(Json {
            db,
            family,
            group: args.group,
            applied: args.applied,
            term: args.term,
            _scratch: scratch,
        })
    }

    fn get<T: DeserializeOwned>(&self, key: &str, what: &str) -> Result<Option<T>> {
        let family = self.db.cf_handle(&self.family);
        let family = family.context("unknown column family")?;
        let read = self.db.get_pinned_cf(&family, key).map_err(explained);
        let Some(bytes) = read.with_context(|| format!("reading {key}"))? else {
            return Ok(None);
        };
        let value =
            serde_json::from_slice(&bytes).with_context(|| format!("decoding {key} as {what}"))?;
        Ok(Some(value))
    }

    fn number(&self, key: &str) -> Result<Option<u64>> {
        self.get(key, "an index")
    }

    /// Reads a message of raft.
    fn message<M, E: std::error::Error + Send + Sync + 'static>(
        &self,
        key: &str,
        decode: impl FnOnce(&[u8]) -> Result<M, E>,
    ) -> Result<Option<M>> {
        let Some(bytes) = self.get::<Vec<u8>>(key, "an array of bytes")? else {
            return Ok(None);
        };
        decode(&bytes)
            .map(Some)
            .with_context(|| format!("decoding {key} as a message of raft"))
    }

    fn find_entry(&self, index: u64) -> Result<Option<Entry>> {
        let key = format!("/raft/entry/{index}");
        let Some(entry) = self.message(&key, Entry::parse_from_bytes)? else {
            return Ok(None);
        };
        ensure!(entry.index == index, "{key} contains entry {}", entry.index);
        Ok(Some(entry))
    }

    /// Returns the index before the log, and its term.
    fn base(&self, first: u64, last: u64, applied: u64) -> Result<(u64, u64)> {
        if first <= 1 {
            return Ok((0, 0));
        }
        // This layout never deletes entries before the first one.
        if let Some(before) = self.find_entry(first - 1)? {
            return Ok((before.index, before.term));
        }
        let Some(entry) = self.find_entry(first)?.filter(|_| first <= last) else {
            bail!(
                "the log starts at {first}, but entries {first} and {} are missing",
                first - 1
            );
        };
        base_at(&entry, applied)
    }
}

impl Layout for Json {
    fn groups(&self) -> Result<Vec<Group>> {
        let hard_state: HardState = self
            .message(HARD_STATE, |bytes| HardState::decode(bytes))?
            .with_context(|| {
                format!("{HARD_STATE} is missing; without its vote a node may vote twice in a term")
            })?;
        let conf_state: ConfState = self
            .message(CONF_STATE, |bytes| ConfState::decode(bytes))?
            .with_context(|| format!("{CONF_STATE} is missing"))?;
        let snapshot = self.message(SNAPSHOT, Snapshot::parse_from_bytes)?;
        let snapshot_index = snapshot
            .as_ref()
            .map_or(0, |snapshot| snapshot.get_metadata().index);
        let last = self.number(LAST_INDEX)?.unwrap_or(snapshot_index);
        let first = self
            .number(FIRST_INDEX)?
            .unwrap_or(snapshot_index.saturating_add(1));
        let applied = self.applied.unwrap_or(hard_state.commit);
        let hard_state = self.with_new_term(hard_state)?;
        let base = self.base(first, last, applied)?;
        let mut group = Group {
            id: self.group,
            base,
            last: last.max(base.0),
            hard_state,
            conf_state,
            applied,
            snapshot: None,
        };
        group.check()?;
        group.snapshot = self.snapshot(&group, snapshot)?;
        Ok(vec![group])
    }

    fn entry(&self, _group: &Group, index: u64) -> Result<Entry> {
        self.find_entry(index)?
            .with_context(|| format!("/raft/entry/{index} is missing"))
    }
}

impl Json {
    /// Replaces the term by the given one, in which no node has voted.
    fn with_new_term(&self, hard_state: HardState) -> Result<HardState> {
        let Some(term) = self.term else {
            return Ok(hard_state);
        };
        let stored = hard_state.term;
        ensure!(
            term > stored,
            "--term {term} must be higher than the stored term, {stored}"
        );
        Ok(HardState {
            term,
            vote: 0,
            commit: hard_state.commit,
        })
    }

    /// Returns the snapshot if it fits the log.
    fn snapshot(
        &self,
        group: &Group,
        snapshot: Option<Snapshot>,
    ) -> Result<Option<SnapshotRecord>> {
        let Some(snapshot) = snapshot else {
            return Ok(None);
        };
        let (index, term) = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        let known = match index {
            0 => None,
            index if index == group.base.0 => Some(group.base.1),
            index if index > group.base.0 && index <= group.applied => {
                Some(self.entry(group, index)?.term)
            }
            index if index < group.base.0 => Some(term),
            _ => None,
        };
        if known != Some(term) {
            eprintln!(
                "raft-rocks-ctl: skipped the snapshot at {index}, term {term}, which contradicts \
                 the log; create a new one"
            );
            return Ok(None);
        }
        Ok(Some(SnapshotRecord {
            index,
            term,
            conf_state: snapshot.get_metadata().get_conf_state().into(),
            data: snapshot.data.to_vec(),
            file: None,
        }))
    }
}

/// Adds the remedy if this build lacks the codec of a compressed database.
fn explained(error: rocksdb::Error) -> anyhow::Error {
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

fn find_family(db: &DB, families: &[String], source: &Path) -> Result<String> {
    for family in families {
        let Some(handle) = db.cf_handle(family) else {
            continue;
        };
        for key in [HARD_STATE, LAST_INDEX] {
            if db.get_cf(&handle, key).map_err(explained)?.is_some() {
                return Ok(family.clone());
            }
        }
    }
    bail!(
        "no column family of {} has a {HARD_STATE} or {LAST_INDEX}",
        source.display()
    )
}
