//! Runs a script on a store and on the model.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug, Display};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use raft::eraftpb::Snapshot;

use super::GROUPS;
use super::database::{FAMILY, LOG_FAMILY, open_database};
use super::group::{Group, Outcome, Refusal, Write};
use super::kill::Files;
use super::resolve::{
    NAMES, conf_state, place, show_conf_state, show_entries, show_hard_state, show_outcome,
    show_snapshot,
};
use super::script::{Image, Op, Parts, Script, Step};
use super::settings::{Settings, Stop};
use raft_rocks::internal::Reason;
use raft_rocks::{
    Batch, Error, FsyncPolicy, RaftMachineStorage, RaftStore, SnapshotPayload, SnapshotProducer,
    StagedSnapshot, StoreOptions,
};

/// The end of a script without a difference between store and model.
#[derive(Debug)]
pub enum Run {
    /// All steps ran.
    Complete,
    /// The store refused the options of the database, and wrote nothing.
    Refused(Error),
    /// RocksDB refused to create a database with these options.
    Unsupported(std::io::Error),
}

/// The first difference between store and model, with the steps before it.
pub struct Divergence {
    played: Vec<String>,
    what: String,
    expected: String,
    found: String,
}

impl Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "store and model differ after the last of these steps:")?;
        for step in &self.played {
            writeln!(f, "  {step}")?;
        }
        writeln!(f, "in {}", self.what)?;
        writeln!(f, "  expected: {}", self.expected)?;
        write!(f, "  found:    {}", self.found)
    }
}

impl Debug for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Display::fmt(self, f)
    }
}

impl std::error::Error for Divergence {}

pub(super) type Checked<T = ()> = Result<T, Divergence>;

/// Runs `script` on the model and on a new store in the empty directory `dir`.
///
/// # Errors
///
/// [`Divergence`]: the first difference.
pub fn check(script: &Script, dir: &Path) -> Result<Run, Divergence> {
    let mut play = Play {
        dir: dir.to_owned(),
        settings: script.settings.clone(),
        options: script.settings.options(dir),
        store: None,
        groups: (0..GROUPS).map(|id| (id, Group::default())).collect(),
        application: BTreeMap::new(),
        creation_ids: BTreeSet::new(),
        played: Vec::new(),
        durable: true,
    };
    if let Some(refusal) = play.open()? {
        return Ok(refusal);
    }
    for step in &script.steps {
        play.step(step)?;
        (0..GROUPS).try_for_each(|id| play.learn_creation_id(id))?;
        play.compare()?;
    }
    play.reopen(script.settings.end, None)?;
    play.compare()?;
    Ok(Run::Complete)
}

pub(super) struct Play {
    dir: PathBuf,
    settings: Settings,
    /// The options of the open store.
    options: StoreOptions,
    store: Option<RaftStore>,
    /// The model of each group.
    pub groups: BTreeMap<u64, Group>,
    /// The model of the application keys.
    pub application: BTreeMap<u8, u8>,
    /// The ids of all groups, also of destroyed ones.
    creation_ids: BTreeSet<[u8; 16]>,
    played: Vec<String>,
    /// Whether all writes are durable after the last step.
    pub durable: bool,
}

impl Play {
    /// The number of steps so far.
    pub(super) fn number(&self) -> usize {
        self.played.len()
    }

    fn log(&mut self, what: impl Display) {
        self.played
            .push(format!("{:>2}: {what}", self.played.len()));
    }

    pub(super) fn differ<T>(
        &self,
        what: impl Display,
        expected: impl Display,
        found: impl Display,
    ) -> Checked<T> {
        Err(Divergence {
            played: self.played.clone(),
            what: what.to_string(),
            expected: expected.to_string(),
            found: found.to_string(),
        })
    }

    pub(super) fn must<T>(
        &self,
        what: impl Display,
        outcome: Result<T, impl Display>,
    ) -> Checked<T> {
        outcome.or_else(|error| self.differ(what, "success", error))
    }

    pub(super) fn store(&self) -> Checked<&RaftStore> {
        match &self.store {
            Some(store) => Ok(store),
            None => self.differ("the store", "open", "closed"),
        }
    }

    pub(super) fn storage(&self, id: u64) -> Checked<RaftMachineStorage> {
        self.must(format!("group({id})"), self.store()?.group(id))
    }

    /// Returns whether raft's snapshots carry references.
    pub(super) fn has_references(&self) -> bool {
        self.options.snapshot_payload == SnapshotPayload::Reference
    }

    /// Returns the column family of raft's records.
    pub(super) fn log_family(&self) -> &'static str {
        self.settings
            .database
            .as_ref()
            .map_or("default", |_| LOG_FAMILY)
    }

    /// Opens the store, or returns why its options are refused.
    fn open(&mut self) -> Checked<Option<Run>> {
        let path = self.dir.join("store");
        let mut options = self.options.clone();
        let Some(database) = &self.settings.database else {
            self.store = Some(self.must("open", RaftStore::open_or_create(path, options))?);
            return Ok(None);
        };
        let db = match open_database(&path, database) {
            Ok(db) => db,
            Err(error) => return Ok(Some(Run::Unsupported(error))),
        };

        // The store refuses these options in a borrowed database, which would end most scripts.
        options.sync_marker = Default::default();
        options.wal_dir = None;
        options.memory = None;
        options.reserve_bytes = None;
        options
            .column_families
            .retain(|name| db.cf_handle(name).is_some());

        let before = db.latest_sequence_number();
        match RaftStore::open_or_create_with_db(Arc::clone(&db), LOG_FAMILY, options) {
            Err(error @ Error(Reason::InvalidArgument { .. }))
                if db.latest_sequence_number() == before =>
            {
                return Ok(Some(Run::Refused(error)));
            }
            opened => self.store = Some(self.must("with_db", opened)?),
        }
        Ok(None)
    }

    fn reopen(&mut self, stop: Stop, change: Option<(u8, u8)>) -> Checked {
        self.log(format!("{stop:?} and open"));
        match (stop, self.store.take()) {
            (Stop::Close, Some(store)) => self.must("close", store.close())?,
            (Stop::Kill, store) => {
                let paused = store.as_ref().map(RaftStore::pause_reclaiming);
                let files = self.must("reading the files", Files::read(&self.dir))?;
                drop(paused);
                drop(store);
                self.must("restoring the files", files.restore(&self.dir))?;
            }
            (_, store) => drop(store),
        }
        if let Some((number, byte)) = change {
            self.options = self.settings.change(number, byte, &self.dir, &self.options);
            self.log(format!("with {:?}", self.options));
        }
        for group in self.groups.values_mut() {
            group.has_producer = false;
        }
        self.durable = true;
        match self.open()? {
            None => Ok(()),
            Some(refusal) => self.differ("open", "success", format!("{refusal:?}")),
        }
    }

    /// Records the id of a group that the last step has created. No earlier group may have had it.
    fn learn_creation_id(&mut self, id: u64) -> Checked {
        let found = self.storage(id)?.creation_id();
        let group = self.groups.entry(id).or_default();
        if group.exists && group.creation_id.is_none() {
            group.creation_id = found;
            if !found.is_some_and(|found| self.creation_ids.insert(found)) {
                return self.differ("creation_id", "a new one", format!("{found:?}"));
            }
        }
        Ok(())
    }

    fn flush(&mut self, compact: bool) -> Checked {
        self.log(format!("flush, compact {compact}"));
        let db = self.store()?.raw_database();
        if self.settings.database.is_none() && !self.number().is_multiple_of(4) {
            self.must("seal", self.store()?.seal_segment())?;
        }
        // The application's family is not flushed, so the write-ahead log stays.
        let Some(family) = db.cf_handle(self.log_family()) else {
            return self.differ("the log's family", "open", "missing");
        };
        self.must("flush", db.flush_cf(&family))?;
        if compact {
            db.compact_range_cf(&family, None::<&[u8]>, None::<&[u8]>);
        }
        Ok(())
    }

    fn step(&mut self, step: &Step) -> Checked {
        let id = step.group;
        let group = self.groups.get(&id).cloned().unwrap_or_default();
        self.durable = self.options.fsync == FsyncPolicy::Always;
        match &step.op {
            Op::Append(tail) => {
                let entries = tail.resolve(&group, self.number());
                let what = format!("append {}", show_entries(&entries));
                let write = Write {
                    entries,
                    ..Write::default()
                };
                self.change(id, &what, |s| s.append(&write.entries), |g| g.write(&write))?;
            }
            Op::SetHardState(ballot) => {
                let state = ballot.resolve(&group);
                let what = format!("set_hard_state {}", show_hard_state(&state));
                self.change(
                    id,
                    &what,
                    |s| s.set_hard_state(&state),
                    |g| g.set_hard_state(&state),
                )?;
            }
            Op::SetCommit { to } => {
                let to = place(group.commit(), group.last_index(), *to);
                let what = format!("set_commit {to}");
                self.change(id, &what, |s| s.set_commit(to), |g| g.set_commit(to))?;
            }
            Op::SetConfState { conf, applied } => {
                let conf = conf_state(*conf);
                let applied = place(group.applied, group.last_index(), *applied);
                let what = format!("set_conf_state {} at {applied}", show_conf_state(&conf));
                self.change(
                    id,
                    &what,
                    |s| s.set_applied_and_conf_state(applied, &conf),
                    |g| g.set_conf_state(&conf, applied),
                )?;
            }
            Op::SetApplied { to } => {
                let to = place(group.applied, group.last_index(), *to);
                let what = format!("set_applied {to}");
                self.change(id, &what, |s| s.set_applied(to), |g| g.set_applied(to))?;
            }
            Op::Compact { to } => {
                let to = place(group.first_index(), group.applied + 1, *to);
                let what = format!("compact {to}");
                self.change(id, &what, |s| s.compact(to), |g| g.compact(to))?;
            }
            Op::CreateSnapshot(image) => self.create_snapshot(id, &group, image)?,
            Op::ApplySnapshot(image) => self.batch(
                id,
                &group,
                &Parts {
                    snapshot: Some(image.clone()),
                    ..Parts::default()
                },
            )?,
            Op::Batch(parts) => self.batch(id, &group, parts)?,
            Op::StoreBatch { parts, submit } => self.store_batch(id, parts, *submit)?,
            Op::Metadata { name, value } => {
                let parts = Parts {
                    metadata: Some((*name, *value)),
                    ..Parts::default()
                };
                self.batch(id, &group, &parts)?;
            }
            Op::Initialize { conf } => {
                let conf = conf_state(*conf);
                let what = format!("initialize {}", show_conf_state(&conf));
                self.change(
                    id,
                    &what,
                    |s| s.initialize_with_conf_state(conf.clone()),
                    |g| g.initialize(&conf),
                )?;
            }
            Op::SetProducer { present } => {
                self.log(format!("group {id}: set_snapshot_producer {present}"));
                let producer = present.then(|| Arc::new(drop) as Arc<dyn SnapshotProducer>);
                self.storage(id)?.set_snapshot_producer(producer);
                self.groups.entry(id).or_default().has_producer = *present;
            }
            Op::Sync => {
                self.log("sync");
                self.must("sync", self.store()?.sync())?;
                self.durable = true;
            }
            Op::Flush { compact } => self.flush(*compact)?,
            Op::Reopen { stop, change } => self.reopen(*stop, *change)?,
            Op::Destroy { is_closed } => self.destroy(id, *is_closed)?,
        }
        Ok(())
    }

    /// Runs an operation on both sides, and returns whether both accepted it.
    fn change(
        &mut self,
        id: u64,
        what: &str,
        on_store: impl FnOnce(&RaftMachineStorage) -> raft_rocks::Result<()>,
        on_model: impl FnOnce(&mut Group) -> Outcome,
    ) -> Checked<bool> {
        let expected = self.groups.entry(id).or_default().change(on_model);
        self.log(format!("group {id}: {what} -> {}", show_outcome(expected)));
        let found = on_store(&self.storage(id)?);
        match (expected, found) {
            (Ok(()), Ok(())) => Ok(true),
            (Err(refusal), Err(error)) if Refusal::of(&error) == Some(refusal) => Ok(false),
            (_, Ok(())) => self.differ("its answer", show_outcome(expected), "ok"),
            (_, Err(error)) => self.differ("its answer", show_outcome(expected), error),
        }
    }

    fn create_snapshot(&mut self, id: u64, group: &Group, image: &Image) -> Checked {
        let snapshot = image.created(group, self.number());
        let staged = image
            .staged
            .then(|| self.stage(id, &snapshot))
            .transpose()?;
        let how = if staged.is_some() { " (staged)" } else { "" };
        let what = format!("create_snapshot{how} {}", show_snapshot(&snapshot));
        let metadata = snapshot.get_metadata();
        let on_store = |storage: &RaftMachineStorage| match staged {
            Some(staged) => storage.create_snapshot_from(staged),
            None => {
                let conf_state = metadata.get_conf_state();
                storage.create_snapshot(metadata.index, conf_state, &snapshot.data)
            }
        };
        self.change(id, &what, on_store, |g| g.create_snapshot(&snapshot))?;
        Ok(())
    }

    /// Writes the data of a snapshot to a file.
    fn stage(&self, id: u64, snapshot: &Snapshot) -> Checked<StagedSnapshot> {
        let metadata = snapshot.get_metadata();
        let storage = self.storage(id)?;
        let staged =
            storage.stage_snapshot(metadata.index, metadata.term, metadata.get_conf_state());
        let mut writer = self.must("stage_snapshot", staged)?;
        if let Err(error) = writer.write_all(&snapshot.data) {
            return self.differ("writing staged data", "success", error);
        }
        self.must("finish", writer.finish())
    }

    /// Writes several parts at once.
    fn batch(&mut self, id: u64, group: &Group, parts: &Parts) -> Checked {
        let (write, staged) = self.resolve_write(id, group, parts)?;
        let on_store = |storage: &RaftMachineStorage| {
            let batch = write.to_batch(storage, staged);
            if parts.submit {
                wait(|callback| batch.submit(callback))
            } else {
                batch.write()
            }
        };
        let what = format!("batch{}", write.shown);
        if self.change(id, &what, on_store, |group| write.apply(group))? {
            self.put(parts.put);
        }
        Ok(())
    }

    /// Changes several groups at once. Each part refers to the state after the parts before it.
    fn store_batch(&mut self, first: u64, parts: &[(u8, Option<Parts>)], submit: bool) -> Checked {
        let (mut batch, mut groups) = (self.store()?.batch(), self.groups.clone());
        let (mut destroyed, mut shown) = (BTreeSet::new(), String::new());
        // The store finds a wrong snapshot payload when it gets the part, and all else at the write.
        let (mut at_push, mut at_write) = (None, None);
        for (offset, parts) in parts {
            let id = (first + u64::from(*offset)) % GROUPS;
            let (group, mut single) = (groups.entry(id).or_default(), self.store()?.batch());
            if let Some(parts) = parts {
                let (write, staged) = self.resolve_write(id, group, parts)?;
                single = single.push(write.to_batch(&self.storage(id)?, staged));
                let outcome = if destroyed.contains(&id) {
                    Err(Refusal::InvalidArgument("batch"))
                } else {
                    group.change(|group| write.apply(group))
                };
                at_push = at_push.or(write.mismatch.map(|refusal| (id, refusal)));
                at_write = at_write.or(outcome.err().map(|refusal| (id, refusal)));
                shown += &format!("; group {id}{}", write.shown);
            } else {
                single = single.destroy_group(id);
                *group = Group::default();
                destroyed.insert(id);
                shown += &format!("; destroy group {id}");
            }
            batch = batch.merge(single);
        }
        let expected = at_push.or(at_write);
        self.log(format!("store batch{shown} -> refusal {expected:?}"));
        let found = if submit {
            wait(|callback| batch.submit(callback))
        } else {
            batch.write()
        };
        match (expected, found) {
            (None, Ok(())) => {
                self.groups = groups;
                let puts = parts.iter().filter_map(|(_, parts)| parts.as_ref());
                puts.for_each(|parts| self.put(parts.put));
                Ok(())
            }
            (Some((id, refusal)), Err(Error(Reason::BatchRefused { group, source })))
                if (group, Refusal::of(&source)) == (id, Some(refusal)) =>
            {
                Ok(())
            }
            (_, found) => self.differ("its answer", format!("{expected:?}"), format!("{found:?}")),
        }
    }

    /// Resolves the parts of a write, and stages the file of its snapshot if it has one.
    fn resolve_write(
        &self,
        id: u64,
        group: &Group,
        parts: &Parts,
    ) -> Checked<(Resolved, Option<StagedSnapshot>)> {
        let (write, mut shown) = resolve(parts, group, self.number());
        let (mut carried, mut staged, mut mismatch) = (write.snapshot.clone(), None, None);
        if let (Some(image), Some(snapshot)) = (&parts.snapshot, &mut carried) {
            if image.staged {
                let file = self.stage(id, snapshot)?;
                if self.has_references() {
                    snapshot.data = file.reference().to_bytes().into();
                }
                staged = Some(file);
                shown += " (staged)";
            }
            // With references, only an empty snapshot needs no file.
            let fits = if self.has_references() {
                image.staged || snapshot.data.is_empty()
            } else {
                !image.staged
            };
            mismatch = (!fits).then_some(Refusal::SnapshotPayloadMismatch);
        }
        let resolved = Resolved {
            write,
            carried,
            mismatch,
            put: parts.put,
            must_sync: parts.must_sync,
            shown,
        };
        Ok((resolved, staged))
    }

    /// Changes a key of the application in the model.
    fn put(&mut self, put: Option<(u8, u8)>) {
        match put {
            Some((key, value)) if removes(value) => self.application.remove(&key),
            Some((key, value)) => self.application.insert(key, value),
            None => None,
        };
    }

    fn destroy(&mut self, id: u64, is_closed: bool) -> Checked {
        if is_closed {
            self.reopen(Stop::Drop, None)?;
        }
        self.log(format!("group {id}: destroy_group"));
        let held = (!is_closed).then(|| self.storage(id)).transpose()?;
        self.must("destroy_group", self.store()?.destroy_group(id))?;
        self.groups.insert(id, Group::default());
        let Some(held) = held else { return Ok(()) };
        match held.set_commit(0) {
            Err(error) if Refusal::of(&error) == Some(Refusal::GroupDestroyed) => Ok(()),
            Err(error) => self.differ("a write to the destroyed group", "GroupDestroyed", error),
            Ok(()) => self.differ("a write to the destroyed group", "GroupDestroyed", "ok"),
        }
    }
}

/// The write of one group, for the store and for the model.
struct Resolved {
    write: Write,
    /// The snapshot that raft would send: with its own data, or with a reference to the staged file.
    carried: Option<Snapshot>,
    /// The refusal of a snapshot that does not fit the options.
    mismatch: Option<Refusal>,
    put: Option<(u8, u8)>,
    must_sync: bool,
    shown: String,
}

impl Resolved {
    fn apply(&self, group: &mut Group) -> Outcome {
        self.mismatch.map_or_else(|| group.write(&self.write), Err)
    }

    fn to_batch<'a>(
        &'a self,
        storage: &'a RaftMachineStorage,
        staged: Option<StagedSnapshot>,
    ) -> Batch<'a> {
        let (write, mut batch) = (&self.write, storage.batch());
        if self.must_sync {
            batch = batch.must_sync();
        }
        // Another order than that of their effect.
        if let Some(applied) = write.applied {
            batch = batch.set_applied(applied);
        }
        if let Some(hard_state) = &write.hard_state {
            batch = batch.set_hard_state(hard_state);
        }
        batch = batch.append(&write.entries);
        if let Some(from) = write.truncate {
            batch = batch.truncate(from);
        }
        if let Some(snapshot) = &self.carried {
            batch = batch.apply_snapshot(snapshot);
        }
        if let Some(staged) = staged {
            batch = batch.staged_snapshot(staged);
        }
        if let Some((conf_state, applied)) = &write.conf_state {
            batch = batch.set_applied_and_conf_state(*applied, conf_state);
        }
        if let Some(commit) = write.commit {
            batch = batch.set_commit(commit);
        }
        batch = match write.metadata.clone() {
            Some((name, Some(value))) => batch.put_metadata(name, value),
            Some((name, None)) => batch.delete_metadata(name),
            None => batch,
        };
        match self.put {
            Some((key, value)) if removes(value) => batch.delete(FAMILY, [key]),
            Some((key, value)) => batch.put(FAMILY, [key], [value]),
            None => batch,
        }
    }
}

type Callback = Box<dyn FnOnce(raft_rocks::Result<()>) + Send>;

/// Submits a write, and waits for its result.
fn wait(submit: impl FnOnce(Callback) -> raft_rocks::Result<()>) -> raft_rocks::Result<()> {
    let (sender, result) = mpsc::channel();
    submit(Box::new(move |result| drop(sender.send(result))))?;
    let cause = "the store has dropped the callback".into();
    result
        .recv()
        .unwrap_or(Err(Error(Reason::Poisoned { cause })))
}

/// Resolves every part in the state after the parts before it.
fn resolve(parts: &Parts, group: &Group, number: usize) -> (Write, String) {
    let mut draft = group.clone();
    let mut write = Write::default();
    let mut shown = String::new();
    // A refused part leaves the draft unchanged, because the whole write is refused.
    if let Some(image) = &parts.snapshot {
        let snapshot = image.received(&draft, number);
        shown += &format!(", snapshot {}", show_snapshot(&snapshot));
        let _refused = draft.change(|draft| draft.install(&snapshot));
        write.snapshot = Some(snapshot);
    }
    if let Some(at) = parts.truncate {
        let from = place(draft.commit() + 1, draft.last_index() + 1, at);
        shown += &format!(", truncate from {from}");
        let _refused = draft.change(|draft| draft.truncate(from));
        write.truncate = Some(from);
    }
    if let Some(tail) = &parts.entries {
        write.entries = tail.resolve(&draft, number);
        shown += &format!(", entries {}", show_entries(&write.entries));
        let _refused = draft.change(|draft| draft.append(&write.entries));
    }
    if let Some(ballot) = &parts.hard_state {
        let state = ballot.resolve(&draft);
        shown += &format!(", hard state {}", show_hard_state(&state));
        let _refused = draft.change(|draft| draft.set_hard_state(&state));
        write.hard_state = Some(state);
    }
    if let Some(at) = parts.commit {
        let commit = place(draft.commit(), draft.last_index(), at);
        shown += &format!(", commit {commit}");
        let _refused = draft.change(|draft| draft.set_commit(commit));
        write.commit = Some(commit);
    }
    if let Some((conf, at)) = parts.conf_state {
        let conf = conf_state(conf);
        let applied = place(draft.applied, draft.last_index(), at);
        shown += &format!(", {} at {applied}", show_conf_state(&conf));
        let _refused = draft.change(|draft| draft.set_conf_state(&conf, applied));
        write.conf_state = Some((conf, applied));
    }
    if let Some(at) = parts.applied {
        let applied = place(draft.applied, draft.last_index(), at);
        shown += &format!(", applied {applied}");
        write.applied = Some(applied);
    }
    if let Some((key, value)) = parts.put {
        let change = if removes(value) { "delete" } else { "put" };
        shown += &format!(", {change} {key}={value}");
    }
    if let Some((name, value)) = parts.metadata
        && let Some(name) = NAMES.get(usize::from(name) % NAMES.len())
    {
        let value = (!removes(value)).then(|| vec![value; usize::from(value % 3)]);
        shown += &format!(", metadata {name:?}={value:?}");
        write.metadata = Some((name.to_vec(), value));
    }
    (write, shown)
}

fn removes(value: u8) -> bool {
    value.is_multiple_of(2)
}
