//! Runs a script on a store and on the model.
//!
//! Each step resolves its relative positions in the model, changes the model and the store, and
//! compares their answers. `compare.rs` then compares their data. The first difference ends the run
//! with a [`Divergence`], and so does an unexpected error of the store.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug, Display};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use raft::eraftpb::Snapshot;
use raft_rocks::internal::Reason;
use raft_rocks::{
    Batch, Error, FsyncPolicy, RaftMachineStorage, RaftStore, SnapshotProducer, StagedSnapshot,
    StoreOptions,
};

use super::GROUPS;
use super::database::{APPLICATION_FAMILY, LOG_FAMILY, open_database};
use super::group::{Group, Outcome, Refusal, Write};
use super::kill::Files;
use super::resolve::{
    METADATA_NAMES, conf_state, resolve_position, show_conf_state, show_entries, show_hard_state,
    show_outcome, show_snapshot,
};
use super::script::{Image, Op, Parts, Script, Step};
use super::settings::{Settings, Stop};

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
    history: Vec<String>,
    what: String,
    expected: String,
    found: String,
}

impl Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "store and model differ after the last of these steps:")?;
        for step in &self.history {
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
    let mut harness = Harness {
        dir: dir.to_owned(),
        settings: script.settings.clone(),
        options: script.settings.options(dir),
        store: None,
        groups: (0..GROUPS).map(|id| (id, Group::default())).collect(),
        application: BTreeMap::new(),
        creation_ids: BTreeSet::new(),
        history: Vec::new(),
        is_durable: true,
    };
    if let Some(refusal) = harness.open()? {
        return Ok(refusal);
    }

    for step in &script.steps {
        harness.step(step)?;
        for id in 0..GROUPS {
            harness.learn_creation_id(id)?;
        }
        harness.compare()?;
    }

    harness.reopen(script.settings.end, None)?;
    harness.compare()?;
    Ok(Run::Complete)
}

/// A store and its model.
pub(super) struct Harness {
    dir: PathBuf,
    settings: Settings,
    /// The options of the open store.
    options: StoreOptions,
    store: Option<RaftStore>,
    /// The model of each group.
    pub groups: BTreeMap<u64, Group>,
    /// The model of the application keys.
    pub application: BTreeMap<u8, u8>,
    /// The creation ids of all groups so far, including destroyed ones.
    creation_ids: BTreeSet<[u8; 16]>,
    /// The steps so far, as a [`Divergence`] lists them.
    history: Vec<String>,
    /// Whether all writes are durable after the last step.
    pub is_durable: bool,
}

impl Harness {
    /// Returns the number of lines in the history, which varies payloads and reads between steps.
    pub(super) fn step_number(&self) -> usize {
        self.history.len()
    }

    fn log(&mut self, what: impl Display) {
        self.history
            .push(format!("{:>2}: {what}", self.history.len()));
    }

    /// Fails with a [`Divergence`] in `what`.
    pub(super) fn differ<T>(
        &self,
        what: impl Display,
        expected: impl Display,
        found: impl Display,
    ) -> Checked<T> {
        Err(Divergence {
            history: self.history.clone(),
            what: what.to_string(),
            expected: expected.to_string(),
            found: found.to_string(),
        })
    }

    /// Returns the value of a call that must succeed, and turns its error into a [`Divergence`].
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
        let storage = self.must(format!("group({id})"), self.store()?.group(id))?;
        if self.has_references() {
            return Ok(storage.with_snapshot_references());
        }
        Ok(storage)
    }

    /// Returns whether the snapshots that raft-rs sees refer to a file instead of containing the
    /// data.
    pub(super) fn has_references(&self) -> bool {
        self.settings.has_references()
    }

    /// Returns the column family of raft's records.
    pub(super) fn log_family(&self) -> &'static str {
        match self.settings.database {
            Some(_) => LOG_FAMILY,
            None => "default",
        }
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

        let sequence_before = db.latest_sequence_number();
        match RaftStore::open_or_create_with_db(Arc::clone(&db), LOG_FAMILY, options) {
            Err(error @ Error(Reason::InvalidArgument { .. }))
                if db.latest_sequence_number() == sequence_before =>
            {
                return Ok(Some(Run::Refused(error)));
            }
            opened => self.store = Some(self.must("with_db", opened)?),
        }
        Ok(None)
    }

    /// Performs [`Op::Reopen`].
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
        self.is_durable = true;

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
        // Three in four flushes of the store's own database also seal the segment.
        if self.settings.database.is_none() && !self.step_number().is_multiple_of(4) {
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
        self.is_durable = self.options.fsync == FsyncPolicy::Always;

        match &step.op {
            Op::Append(tail) => {
                let entries = tail.resolve(&group, self.step_number());
                let what = format!("append {}", show_entries(&entries));
                let write = Write {
                    entries,
                    ..Write::default()
                };
                self.run_on_both(
                    id,
                    &what,
                    |storage| storage.append(&write.entries),
                    |model| model.write(&write),
                )?;
            }
            Op::SetHardState(ballot) => {
                let state = ballot.resolve(&group);
                let what = format!("set_hard_state {}", show_hard_state(&state));
                self.run_on_both(
                    id,
                    &what,
                    |storage| storage.set_hard_state(&state),
                    |model| model.set_hard_state(&state),
                )?;
            }
            Op::SetCommit { to } => {
                let to = resolve_position(group.commit(), group.last_index(), *to);
                let what = format!("set_commit {to}");
                self.run_on_both(
                    id,
                    &what,
                    |storage| storage.set_commit(to),
                    |model| model.set_commit(to),
                )?;
            }
            Op::SetConfState { conf, applied } => {
                let conf = conf_state(*conf);
                let applied = resolve_position(group.applied, group.last_index(), *applied);
                let what = format!("set_conf_state {} at {applied}", show_conf_state(&conf));
                self.run_on_both(
                    id,
                    &what,
                    |storage| storage.set_applied_and_conf_state(applied, &conf),
                    |model| model.set_conf_state(&conf, applied),
                )?;
            }
            Op::SetApplied { to } => {
                let to = resolve_position(group.applied, group.last_index(), *to);
                let what = format!("set_applied {to}");
                self.run_on_both(
                    id,
                    &what,
                    |storage| storage.set_applied(to),
                    |model| model.set_applied(to),
                )?;
            }
            Op::Compact { to } => {
                let to = resolve_position(group.first_index(), group.applied + 1, *to);
                let what = format!("compact {to}");
                self.run_on_both(
                    id,
                    &what,
                    |storage| storage.compact(to),
                    |model| model.compact(to),
                )?;
            }
            Op::CreateSnapshot(image) => self.create_snapshot(id, &group, image)?,
            Op::ApplySnapshot(image) => {
                let parts = Parts {
                    snapshot: Some(image.clone()),
                    ..Parts::default()
                };
                self.batch(id, &group, &parts)?;
            }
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
                self.run_on_both(
                    id,
                    &what,
                    |storage| storage.initialize_with_conf_state(conf.clone()),
                    |model| model.initialize(&conf),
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
                self.is_durable = true;
            }
            Op::Flush { compact } => self.flush(*compact)?,
            Op::Reopen { stop, change } => self.reopen(*stop, *change)?,
            Op::Destroy { is_closed } => self.destroy(id, *is_closed)?,
        }
        Ok(())
    }

    /// Runs an operation on the model and on the store. Returns `true` if both accept it, and
    /// `false` if both refuse it for the same reason.
    fn run_on_both(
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
        let snapshot = image.created(group, self.step_number());
        let staged = if image.staged {
            Some(self.stage(id, &snapshot)?)
        } else {
            None
        };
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
        self.run_on_both(id, &what, on_store, |model| {
            model.create_snapshot(&snapshot)
        })?;
        Ok(())
    }

    /// Writes the data of a snapshot to a file.
    fn stage(&self, id: u64, snapshot: &Snapshot) -> Checked<StagedSnapshot> {
        let metadata = snapshot.get_metadata();
        let storage = self.storage(id)?;
        let staged =
            storage.stage_snapshot(metadata.index, metadata.term, metadata.get_conf_state());
        let mut writer = self.must("stage_snapshot", staged)?;
        self.must("writing staged data", writer.write_all(&snapshot.data))?;
        self.must("finish", writer.finish())
    }

    /// Writes several parts at once.
    fn batch(&mut self, id: u64, group: &Group, parts: &Parts) -> Checked {
        let (write, staged) = self.resolve_write(id, group, parts)?;
        let on_store = |storage: &RaftMachineStorage| {
            let batch = write.to_batch(storage, staged);
            if parts.submit {
                submit_and_wait(|callback| batch.submit(callback))
            } else {
                batch.write()
            }
        };

        let what = format!("batch{}", write.description);
        if self.run_on_both(id, &what, on_store, |group| write.apply(group))? {
            self.put(parts.put);
        }
        Ok(())
    }

    /// Changes several groups at once. Each part refers to the state after the parts before it.
    fn store_batch(
        &mut self,
        first_group: u64,
        parts: &[(u8, Option<Parts>)],
        submit: bool,
    ) -> Checked {
        let mut batch = self.store()?.batch();
        let mut groups = self.groups.clone();
        let mut destroyed = BTreeSet::new();
        let mut description = String::new();
        // The store finds a file without its reference when it gets the part, and all else at the
        // write.
        let mut refusal_at_push = None;
        let mut refusal_at_write = None;

        for (offset, parts) in parts {
            let id = (first_group + u64::from(*offset)) % GROUPS;
            let group = groups.entry(id).or_default();
            let mut single = self.store()?.batch();

            if let Some(parts) = parts {
                let (write, staged) = self.resolve_write(id, group, parts)?;
                single = single.push(write.to_batch(&self.storage(id)?, staged));
                let outcome = if destroyed.contains(&id) {
                    Err(Refusal::InvalidArgument("batch"))
                } else {
                    group.change(|group| write.apply(group))
                };

                if let Some(refusal) = write.mismatch {
                    refusal_at_push.get_or_insert((id, refusal));
                }
                if let Err(refusal) = outcome {
                    refusal_at_write.get_or_insert((id, refusal));
                }
                description += &format!("; group {id}{}", write.description);
            } else {
                single = single.destroy_group(id);
                *group = Group::default();
                destroyed.insert(id);
                description += &format!("; destroy group {id}");
            }
            batch = batch.merge(single);
        }

        let expected = refusal_at_push.or(refusal_at_write);
        self.log(format!("store batch{description} -> refusal {expected:?}"));
        let found = if submit {
            submit_and_wait(|callback| batch.submit(callback))
        } else {
            batch.write()
        };

        match (expected, found) {
            (None, Ok(())) => {
                self.groups = groups;
                for parts in parts.iter().filter_map(|(_, parts)| parts.as_ref()) {
                    self.put(parts.put);
                }
                Ok(())
            }
            (Some((id, refusal)), Err(Error(Reason::BatchRefused { group, source })))
                if group == id && Refusal::of_reason(&source) == Some(refusal) =>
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
    ) -> Checked<(ResolvedWrite, Option<StagedSnapshot>)> {
        let (write, mut description) = resolve(parts, group, self.step_number());
        let mut sent_snapshot = write.snapshot.clone();
        let mut staged = None;
        let mut mismatch = None;

        if let (Some(image), Some(snapshot)) = (&parts.snapshot, &mut sent_snapshot) {
            if image.staged {
                let file = self.stage(id, snapshot)?;
                if self.has_references() {
                    snapshot.data = file.reference().to_bytes().into();
                }
                staged = Some(file);
                description += " (staged)";
            }

            // Each handle accepts a snapshot with its data, but a file only with its reference.
            if image.staged && !self.has_references() {
                mismatch = Some(Refusal::StagedSnapshotMismatch);
            }
        }

        let resolved = ResolvedWrite {
            write,
            sent_snapshot,
            mismatch,
            put: parts.put,
            must_sync: parts.must_sync,
            description,
        };
        Ok((resolved, staged))
    }

    /// Changes a key of the application in the model.
    fn put(&mut self, put: Option<(u8, u8)>) {
        match put {
            Some((key, value)) if means_deletion(value) => self.application.remove(&key),
            Some((key, value)) => self.application.insert(key, value),
            None => None,
        };
    }

    /// Performs [`Op::Destroy`], and checks that an earlier handle of the group refuses writes.
    fn destroy(&mut self, id: u64, is_closed: bool) -> Checked {
        if is_closed {
            self.reopen(Stop::Drop, None)?;
        }

        self.log(format!("group {id}: destroy_group"));
        let old_handle = if is_closed {
            None
        } else {
            Some(self.storage(id)?)
        };
        self.must("destroy_group", self.store()?.destroy_group(id))?;
        self.groups.insert(id, Group::default());

        let Some(old_handle) = old_handle else {
            return Ok(());
        };
        match old_handle.set_commit(0) {
            Err(error) if Refusal::of(&error) == Some(Refusal::GroupDestroyed) => Ok(()),
            Err(error) => self.differ("a write to the destroyed group", "GroupDestroyed", error),
            Ok(()) => self.differ("a write to the destroyed group", "GroupDestroyed", "ok"),
        }
    }
}

/// The write of one group, for the store and for the model.
struct ResolvedWrite {
    write: Write,
    /// The snapshot that raft would send: with its own data, or with a reference to the staged
    /// file.
    sent_snapshot: Option<Snapshot>,
    /// The refusal of a snapshot that does not fit the options.
    mismatch: Option<Refusal>,
    put: Option<(u8, u8)>,
    must_sync: bool,
    description: String,
}

impl ResolvedWrite {
    fn apply(&self, group: &mut Group) -> Outcome {
        match self.mismatch {
            Some(refusal) => Err(refusal),
            None => group.write(&self.write),
        }
    }

    fn to_batch<'a>(
        &'a self,
        storage: &'a RaftMachineStorage,
        staged: Option<StagedSnapshot>,
    ) -> Batch<'a> {
        let write = &self.write;
        let mut batch = storage.batch();
        if self.must_sync {
            batch = batch.must_sync();
        }

        // The order of these calls must not matter, so it differs from the order of their effect.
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
        if let Some(snapshot) = &self.sent_snapshot {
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
            Some((key, value)) if means_deletion(value) => batch.delete(APPLICATION_FAMILY, [key]),
            Some((key, value)) => batch.put(APPLICATION_FAMILY, [key], [value]),
            None => batch,
        }
    }
}

type Callback = Box<dyn FnOnce(raft_rocks::Result<()>) + Send>;

/// Submits a write, and waits for its result.
fn submit_and_wait(
    submit: impl FnOnce(Callback) -> raft_rocks::Result<()>,
) -> raft_rocks::Result<()> {
    let (sender, result) = mpsc::channel();
    submit(Box::new(move |result| drop(sender.send(result))))?;
    let cause = "the store has dropped the callback".into();
    result
        .recv()
        .unwrap_or(Err(Error(Reason::Poisoned { cause })))
}

/// Resolves every part in the state after the parts before it. Returns the write and its
/// description.
fn resolve(parts: &Parts, group: &Group, step_number: usize) -> (Write, String) {
    let mut draft = group.clone();
    let mut write = Write::default();
    let mut description = String::new();

    // A refused part leaves the draft unchanged, because the whole write is refused.
    if let Some(image) = &parts.snapshot {
        let snapshot = image.received(&draft, step_number);
        description += &format!(", snapshot {}", show_snapshot(&snapshot));
        let _refused = draft.change(|draft| draft.install(&snapshot));
        write.snapshot = Some(snapshot);
    }

    if let Some(at) = parts.truncate {
        let from = resolve_position(draft.commit() + 1, draft.last_index() + 1, at);
        description += &format!(", truncate from {from}");
        let _refused = draft.change(|draft| draft.truncate(from));
        write.truncate = Some(from);
    }

    if let Some(tail) = &parts.entries {
        write.entries = tail.resolve(&draft, step_number);
        description += &format!(", entries {}", show_entries(&write.entries));
        let _refused = draft.change(|draft| draft.append(&write.entries));
    }

    if let Some(ballot) = &parts.hard_state {
        let state = ballot.resolve(&draft);
        description += &format!(", hard state {}", show_hard_state(&state));
        let _refused = draft.change(|draft| draft.set_hard_state(&state));
        write.hard_state = Some(state);
    }

    if let Some(at) = parts.commit {
        let commit = resolve_position(draft.commit(), draft.last_index(), at);
        description += &format!(", commit {commit}");
        let _refused = draft.change(|draft| draft.set_commit(commit));
        write.commit = Some(commit);
    }

    if let Some((conf, at)) = parts.conf_state {
        let conf = conf_state(conf);
        let applied = resolve_position(draft.applied, draft.last_index(), at);
        description += &format!(", {} at {applied}", show_conf_state(&conf));
        let _refused = draft.change(|draft| draft.set_conf_state(&conf, applied));
        write.conf_state = Some((conf, applied));
    }

    if let Some(at) = parts.applied {
        let applied = resolve_position(draft.applied, draft.last_index(), at);
        description += &format!(", applied {applied}");
        write.applied = Some(applied);
    }

    if let Some((key, value)) = parts.put {
        let change = if means_deletion(value) {
            "delete"
        } else {
            "put"
        };
        description += &format!(", {change} {key}={value}");
    }

    if let Some((name, value)) = parts.metadata
        && let Some(name) = METADATA_NAMES.get(usize::from(name) % METADATA_NAMES.len())
    {
        let value = if means_deletion(value) {
            None
        } else {
            Some(vec![value; usize::from(value % 3)])
        };
        description += &format!(", metadata {name:?}={value:?}");
        write.metadata = Some((name.to_vec(), value));
    }
    (write, description)
}

fn means_deletion(value: u8) -> bool {
    value.is_multiple_of(2)
}
