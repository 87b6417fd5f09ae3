//! Applies committed entries to the state machine. The applier has no thread of its own: a host
//! calls it from a worker, and the simulator calls it directly.
//!
//! Invariants:
//! 1. Every committed entry reaches the machine once and in order, also over restarts and
//!    snapshots: entries that its durable state already contains are skipped.
//! 2. The data of a [`DataLocation::Store`] machine, the applied index, the configuration, the
//!    membership and the sessions change in one write.
//! 3. A snapshot has the index at which the machine was frozen, with the configuration, the
//!    membership and the sessions of that index.
//! 4. An applied index is recorded only with data that survives a restart: for a machine in memory
//!    only by a snapshot.
//! 5. Results, sessions and digests do not depend on where a batch ends.

pub(crate) mod snapshots;

use std::io;

use prost::Message;
use raft::GetEntriesContext;
use raft::eraftpb::{ConfState, Entry, EntryType};
use raft_rocks::internal::Reason;

use crate::apply::digest::{Digest, Digester};
use crate::consensus::peer::Committed;
use crate::model::request::Session;
use crate::model::{
    BatchMachine, Checkpoint, Command, CommandContext, CommandResult, DataLocation, Error,
    LogLimits, LogStore, LogUsage, METADATA, Membership, RequestKey, Result, SessionRecord,
    Sessions, Writes, call_machine, decode,
};
use crate::options::NodeOptions;

pub(crate) const MEMBERSHIP_KEY: &[u8] = b"book";
/// The key of the record with the applied index in 8 bytes, followed by the [`LogUsage`].
const MACHINE_KEY: &[u8] = b"machine";
const SESSION_PREFIX: &[u8] = b"session/";

/// The most entries in one batch. Their writes are held in memory, and can be much larger than the
/// entries.
const BATCH_ENTRIES: u64 = 64;
/// The most bytes of entries in one batch. A larger entry forms a batch of its own.
const BATCH_BYTES: u64 = 4 << 20;
/// The bytes of applied entries between two checks of the free disk space.
const SPACE_CHECK_BYTES: u64 = 1 << 20;
/// The subject of the errors about inconsistent committed entries.
const COMMITTED: &str = "committed entries";

/// An entry that the state machine has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedEntry {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The key of a command that was forwarded.
    pub(crate) key: Option<RequestKey>,
    pub(crate) result: CommandResult,
}

/// The report of an applier after a batch of entries or a restore.
#[derive(Debug)]
pub struct Progress {
    pub(crate) applied: u64,
    /// The entries of the batch, or `None` after a restore.
    pub(crate) entries: Option<Vec<AppliedEntry>>,
    /// The digest of an interval that ends with this batch, and the configuration at its end.
    pub(crate) digest: Option<(Digest, ConfState)>,
    pub(crate) checkpoint: Option<Checkpoint>,
}

/// The state machine with the driver's records about it. An error of any method stops the node.
pub struct Applier<S, M> {
    store: S,
    machine: M,
    location: DataLocation,
    applied: u64,
    /// The index up to which the machine's own durable state contains all entries.
    skip_to: u64,
    conf_state: ConfState,
    membership: Membership,
    sessions: Sessions,
    limits: LogLimits,
    usage: LogUsage,
    /// The multiple of [`SPACE_CHECK_BYTES`] that the entries since the last checkpoint have
    /// reached.
    space_checks: u64,
    /// Whether the store has a newer snapshot. No entry is applied until the machine has restored
    /// it.
    overtaken: bool,
    digester: Digester,
}

impl<S: LogStore, M: BatchMachine> Applier<S, M> {
    /// Brings the machine to the durable state in the store, from the stored snapshot if necessary.
    pub fn open(store: S, machine: M) -> Result<Self> {
        store.wait_until_durable()?;

        let mut applier = Applier {
            location: machine.location(),
            machine,
            applied: 0,
            skip_to: 0,
            conf_state: store.initial_state()?.conf_state,
            membership: Membership::default(),
            sessions: Sessions::default(),
            limits: LogLimits::default(),
            usage: LogUsage::default(),
            space_checks: 0,
            overtaken: false,
            digester: Digester::default(),
            store,
        };

        if let DataLocation::External { applied_index } = applier.location {
            applier.skip_to = applied_index;
        } else if applier.is_in_store() {
            applier.store.compact_without_snapshots();
            applier.load_records()?;
        }

        // A machine behind the snapshot was interrupted before its restore; one ahead of it only
        // needs the driver's part.
        applier.load_snapshot()?;
        let applied = applier.applied;
        let first = applier.store.first_index()?;
        if applied + 1 < first {
            return Err(Error::MissingState { applied, first });
        }
        Ok(applier)
    }

    /// Loads the applied index, the log usage, the membership and the sessions of a machine in the
    /// store.
    fn load_records(&mut self) -> Result<()> {
        let Some(record) = self.store.get(METADATA, MACHINE_KEY)? else {
            return Ok(());
        };

        let (index, usage) = record
            .split_first_chunk()
            .ok_or_else(|| Error::format("applied index", format!("{} bytes", record.len())))?;
        self.applied = u64::from_be_bytes(*index);
        self.usage = decode("size of the log", usage)?;

        let membership = self.store.get(METADATA, MEMBERSHIP_KEY)?;
        self.membership = decode("membership", &membership.unwrap_or_default())?;

        for (_, record) in self.store.scan(METADATA, SESSION_PREFIX)? {
            self.sessions.record(decode("client session", &record)?);
        }
        Ok(())
    }

    pub(crate) fn store(&self) -> &S {
        &self.store
    }

    /// Returns the index up to which everything is applied.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Returns the membership at the applied index.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the configuration at the applied index.
    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    /// Returns the machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Returns the machine, to change state that is not replicated.
    #[cfg(feature = "core")]
    pub fn machine_mut(&mut self) -> &mut M {
        &mut self.machine
    }

    /// Adopts the interval of digests and the limits of the log. Returns the last checkpoint, whose
    /// compaction a crash may have prevented.
    pub(crate) fn configure(&mut self, options: &NodeOptions) -> Checkpoint {
        self.digester.len = options.digest_entries;
        self.limits = options.log;
        if self.is_checkpoint_due() {
            self.usage.advance(self.applied, 0);
        }
        self.checkpoint()
    }

    /// Returns the report about a batch or a restore.
    fn progress(&mut self, entries: Option<Vec<AppliedEntry>>) -> Result<Progress> {
        Ok(Progress {
            applied: self.applied,
            entries,
            digest: None,
            checkpoint: self.next_checkpoint()?,
        })
    }

    /// Makes the applied index a checkpoint if enough entries or bytes follow the last one, or if
    /// a later snapshot might not fit on the disk.
    fn next_checkpoint(&mut self) -> Result<Option<Checkpoint>> {
        let bytes = self.usage.new_bytes();
        let earlier_checks = self.space_checks;
        self.space_checks = bytes / SPACE_CHECK_BYTES;
        let is_space_low = self.space_checks > earlier_checks && self.store.may_outgrow_disk(bytes);
        if self.overtaken || !(is_space_low || self.is_checkpoint_due()) {
            return Ok(None);
        }

        let first = self.store.first_index()?;
        self.usage.advance(self.applied, first);

        let mut checkpoint = self.checkpoint();
        if is_space_low {
            // Keep at most half of the applied entries.
            let kept = &mut checkpoint.limits.kept_entries;
            *kept = (*kept).min(self.applied.saturating_sub(first) / 2);
        }
        Ok(Some(checkpoint))
    }

    fn is_checkpoint_due(&self) -> bool {
        let snapshot_bytes = || {
            if self.is_in_store() {
                0
            } else {
                self.store.snapshot_bytes()
            }
        };
        self.usage
            .is_due(self.applied, &self.limits, snapshot_bytes)
    }

    fn checkpoint(&self) -> Checkpoint {
        let needs_snapshot = !self.is_in_store();
        self.usage.checkpoint(self.limits, needs_snapshot)
    }

    /// Returns whether another batch is due to reach the end of these entries.
    pub fn is_behind(&self, committed: &Committed) -> bool {
        self.applied + 1 < committed.indexes.end && !self.overtaken
    }

    /// Reads the next batch from the log. It is empty if a newer snapshot has replaced the entries.
    pub fn read(&mut self, committed: &Committed) -> Result<Vec<Entry>> {
        if !self.is_behind(committed) {
            return Ok(Vec::new());
        }

        let low = self.applied + 1;
        let context = GetEntriesContext::empty(false);
        let high = committed.indexes.end.min(low + BATCH_ENTRIES);
        let entries = self.store.entries(low, high, BATCH_BYTES, context);
        self.overtaken = self.store.first_index()? > low;

        if self.overtaken {
            return Ok(Vec::new());
        }

        let entries = entries?;
        if entries.is_empty() {
            return Err(Error::format("log", format!("no entry {low}")));
        }
        Ok(entries)
    }

    /// Applies the entries of [`read`](Self::read), or a prefix of them, with one write.
    pub fn apply(&mut self, entries: &[Entry], committed: &Committed) -> Result<Progress> {
        let mut batch = Batch::default();
        for entry in entries {
            let is_staged = self.stage(entry, committed, &mut batch)?;
            if !is_staged || self.digester.is_end(entry.index) {
                break;
            }
        }
        self.run_commands(&mut batch)?;

        let last = self.applied + batch.results.len() as u64;
        if last > self.applied && self.is_in_store() {
            let is_written = self.write_applied(last, batch.changed, batch.writes)?;
            self.overtaken = !is_written;
        }
        if last == self.applied || self.overtaken {
            return self.progress(Some(Vec::new()));
        }

        self.applied = last;
        if let Some(changed) = batch.changed {
            (self.conf_state, self.membership) = changed.clone();
        }

        let mut progress = self.progress(Some(batch.results))?;
        if self.digester.is_end(last) {
            let reads = self.machine.take_read_checksum();
            let digest = self.digester.finish(last, reads);
            progress.digest = digest.map(|digest| (digest, self.conf_state.clone()));
        }
        Ok(progress)
    }

    /// Adds the next entry to a batch. Returns `false` if the entry has to wait for the next batch.
    fn stage<'a>(
        &mut self,
        entry: &'a Entry,
        committed: &'a Committed,
        batch: &mut Batch<'a>,
    ) -> Result<bool> {
        let index = entry.index;
        let data = &entry.data[..];
        let expected = self.applied + 1 + batch.results.len() as u64;
        if index != expected {
            let found = format!("entry {index} instead of {expected}");
            return Err(Error::format(COMMITTED, found));
        }

        let mut key = None;
        let mut result = Ok(None);
        if entry.get_entry_type() != EntryType::EntryNormal {
            let missing = || Error::format(COMMITTED, format!("no result of the change {index}"));
            match committed.changes.get(&index).ok_or_else(missing)? {
                Ok(changed) => batch.changed = Some(changed),
                Err(error) => result = Err(error.clone().into()),
            }
        } else if !data.is_empty() || !entry.context.is_empty() {
            // This is a command: the first entry of a new leader has neither data nor context.
            let context: CommandContext = decode("context of a command", &entry.context)?;
            let session = context.session.as_ref();
            key = context.key;
            match session.and_then(|session| self.sessions.earlier_result(session)) {
                // The command is a repetition, and this batch may still produce its first output.
                Some(Ok(None)) if !batch.commands.is_empty() => return Ok(false),
                Some(earlier) => result = earlier,
                None => {
                    if let Some(session) = session {
                        self.stage_session(session, index, &mut batch.writes);
                    }
                    if index > self.skip_to {
                        batch.commands.push(Command { index, data });
                    }
                }
            }
        }

        let bytes = (data.len() + entry.context.len()) as u64;
        self.usage.add(index, bytes, &self.limits);
        self.digester.add_entry(entry);
        if index <= self.skip_to {
            self.digester.skip_interval();
        }

        batch.results.push(AppliedEntry {
            index,
            term: entry.term,
            key,
            result,
        });
        Ok(true)
    }

    /// Records the command at `index` as the latest one of its session, which may evict another
    /// session.
    fn stage_session(&mut self, session: &Session, index: u64, writes: &mut Writes) {
        let evicted = self.sessions.record(SessionRecord {
            client: session.client,
            sequence: session.sequence,
            index,
            output: None,
        });
        if let Some(client) = evicted
            && self.is_in_store()
        {
            writes.delete(METADATA, session_key(client));
        }
    }

    /// Passes the commands of a batch to the machine, and completes their results.
    fn run_commands(&mut self, batch: &mut Batch<'_>) -> Result<()> {
        let (Some(first), Some(last)) = (batch.commands.first(), batch.commands.last()) else {
            return Ok(());
        };

        let group = self.store.group_id();
        let count = batch.commands.len();
        let operation = || {
            format!(
                "apply the entries {} to {} of group {group}",
                first.index, last.index
            )
        };
        let outputs = call_machine(operation, || {
            let outputs = self
                .machine
                .apply_batch(&batch.commands, &mut batch.writes)?;
            if outputs.len() != count {
                let found = format!("{} outputs for {count} commands", outputs.len());
                return Err(io::Error::other(found));
            }
            Ok(outputs)
        })?;

        let is_in_store = self.is_in_store();
        let mut results = batch.results.iter_mut();
        for (Command { index, .. }, output) in batch.commands.iter().zip(outputs) {
            self.digester.add_output(&output);
            let record = self.sessions.complete(*index, &output);
            if let Some(record) = record
                && is_in_store
            {
                put_session(record, &mut batch.writes);
            }
            if let Some(entry) = results.find(|entry| entry.index == *index) {
                entry.result = Ok(Some(output));
            }
        }
        Ok(())
    }

    pub(crate) fn is_in_store(&self) -> bool {
        self.location == DataLocation::Store
    }

    /// Adds the records of a machine in the store at `applied`, and the membership if it has
    /// changed.
    fn put_records(&self, applied: u64, membership: Option<&Membership>, writes: &mut Writes) {
        let record = [&applied.to_be_bytes()[..], &self.usage.encode_to_vec()].concat();
        writes.put(METADATA, MACHINE_KEY, record);
        if let Some(membership) = membership {
            writes.put(METADATA, MEMBERSHIP_KEY, membership.encode_to_vec());
        }
    }

    /// Writes the records of a machine in the store at `applied`. Returns `false`, with nothing
    /// written, if a newer snapshot was stored meanwhile; the machine is about to be restored from
    /// it.
    fn write_applied(
        &self,
        applied: u64,
        changed: Option<&(ConfState, Membership)>,
        mut writes: Writes,
    ) -> Result<bool> {
        let membership = changed.map(|(_, membership)| membership);
        self.put_records(applied, membership, &mut writes);

        // The store also needs the configuration after a refused change.
        let conf_state = changed.map_or(&self.conf_state, |(conf_state, _)| conf_state);
        match self.store.record_applied(applied, conf_state, &writes) {
            Ok(()) => Ok(true),
            Err(raft_rocks::Error(Reason::AppliedOutOfDate { .. })) => Ok(false),
            Err(e) => Err(e.into()),
        }
    }
}

/// The work of one call of [`Applier::apply`].
#[derive(Default)]
struct Batch<'a> {
    /// The result of each entry. A command lacks its output until the machine has run.
    results: Vec<AppliedEntry>,
    commands: Vec<Command<'a>>,
    writes: Writes,
    /// The latest configuration and membership, if they have changed.
    changed: Option<&'a (ConfState, Membership)>,
}

fn session_key(client: u64) -> Vec<u8> {
    [SESSION_PREFIX, &client.to_be_bytes()].concat()
}

fn put_session(record: &SessionRecord, writes: &mut Writes) {
    let key = session_key(record.client);
    writes.put(METADATA, key, record.encode_to_vec());
}

#[cfg(test)]
mod tests {
    use raft_rocks::RaftMachineStorage;

    use super::*;
    use crate::model::sessions::SESSIONS_MAX;
    use crate::scratch::{Count, MACHINE_FAMILY, Scratch};

    fn command(index: u64, client: u64, sequence: u64) -> Entry {
        let mut entry = Entry::default();
        entry.index = index;
        entry.term = 1;
        entry.data = vec![1].into();
        let session = Some(Session {
            client,
            sequence,
            since: 1,
        });
        let context = CommandContext {
            session,
            ..CommandContext::default()
        };
        entry.context = context.encode_to_vec().into();
        entry
    }

    /// Applies the next entries, in as many batches as they need.
    fn apply_all<M: BatchMachine>(
        applier: &mut Applier<RaftMachineStorage, M>,
        mut entries: &[Entry],
    ) -> Vec<Progress> {
        let mut reports = Vec::new();
        while !entries.is_empty() {
            let progress = applier.apply(entries, &Committed::default()).unwrap();
            entries = &entries[progress.entries.as_ref().unwrap().len()..];
            reports.push(progress);
        }
        reports
    }

    /// Counts the commands in the store that holds the log.
    struct SharedCount(RaftMachineStorage);

    impl SharedCount {
        fn read(&self) -> u64 {
            let read = self.0.get(MACHINE_FAMILY, b"count").unwrap();
            read.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().unwrap()))
        }
    }

    impl BatchMachine for SharedCount {
        fn apply_batch(
            &mut self,
            commands: &[Command<'_>],
            writes: &mut Writes,
        ) -> io::Result<Vec<Vec<u8>>> {
            let count = self.read() + commands.len() as u64;
            writes.put(MACHINE_FAMILY, *b"count", count.to_be_bytes());
            Ok(commands
                .iter()
                .map(|command| vec![command.index as u8])
                .collect())
        }

        fn snapshot_source(&self, _index: u64) -> io::Result<crate::SnapshotSource> {
            Ok(Box::new(|_| Ok(())))
        }

        fn restore_from(&mut self, _index: u64, _source: &mut dyn io::Read) -> io::Result<()> {
            Ok(())
        }

        fn location(&self) -> DataLocation {
            DataLocation::Store
        }
    }

    /// Regression: a repetition reached the machine before the first command was written: a machine
    /// that reads its own writes lost the first.
    #[test]
    fn repetition_within_a_batch_gets_the_first_output() {
        let scratch = Scratch::new();
        let log = scratch.store.clone();
        // Entry 4 repeats entry 3. The output of a command is its index.
        let entries = [(1, 7, 1), (2, 8, 1), (3, 7, 2), (4, 7, 2), (5, 8, 2)]
            .map(|(index, client, sequence)| command(index, client, sequence));
        log.batch().append(&entries).write().unwrap();
        let mut applier = Applier::open(log.clone(), SharedCount(log.clone())).unwrap();

        let results = apply_all(&mut applier, &entries)
            .into_iter()
            .flat_map(|progress| progress.entries.unwrap());
        let outputs = Vec::from_iter(results.map(|entry| entry.result.unwrap().unwrap()[0]));
        assert_eq!(outputs, [1, 2, 3, 3, 5]);
        assert_eq!((applier.machine().read(), applier.applied()), (4, 5));

        let reopened = Applier::open(log.clone(), SharedCount(log)).unwrap();
        assert_eq!(reopened.sessions, applier.sessions);
    }

    /// Regression: the store refused the writes of such commands, but the commands got results, and
    /// reads were served.
    #[test]
    fn commands_overtaken_by_a_snapshot_get_no_result() {
        let scratch = Scratch::new();
        let log = scratch.store.clone();
        let entries = |range: std::ops::Range<u64>| -> Vec<Entry> {
            range.map(|index| command(index, index, 1)).collect()
        };
        let mut change = Entry::default();
        change.index = 4;
        change.term = 1;
        change.set_entry_type(EntryType::EntryConfChangeV2);
        log.batch()
            .append(&entries(1..4))
            .append(&[change])
            .write()
            .unwrap();
        let mut applier = Applier::open(log.clone(), SharedCount(log.clone())).unwrap();
        apply_all(&mut applier, &entries(1..3));

        let changed = (ConfState::from((vec![7], vec![])), Membership::default());
        let indexes = 3..5;
        let changes = [(4, Ok(changed))].into();
        let late = Committed { indexes, changes };
        let read = applier.read(&late).unwrap();

        // A snapshot is stored after the entries were read, and before they are applied.
        let snapshot = LogStore::stage_snapshot(&log, 10, 1, &ConfState::default()).unwrap();
        log.begin_with(snapshot.finish().unwrap()).unwrap();

        assert_eq!(
            applier.apply(&read, &late).unwrap().entries,
            Some(Vec::new())
        );
        assert!(!applier.is_behind(&late));

        // A read detects the snapshot too.
        applier.overtaken = false;
        assert!(applier.read(&late).unwrap().is_empty() && !applier.is_behind(&late));
        assert_eq!((applier.applied(), applier.machine().read()), (2, 2));
        assert_eq!(*applier.conf_state(), ConfState::default());
    }

    #[test]
    fn digests_do_not_depend_on_batches() {
        let entries: Vec<Entry> = (1..=35)
            .map(|index| command(index, index % 4, index))
            .collect();
        let digests = |batches: &[usize]| {
            let scratch = Scratch::new();
            let mut applier = Applier::open(scratch.store.clone(), Count(0)).unwrap();
            applier.digester.len = 10;
            let mut rest = &entries[..];
            let mut reports = Vec::new();
            for batch in batches.iter().cycle() {
                let (next, later) = rest.split_at(rest.len().min(*batch));
                reports.extend(apply_all(&mut applier, next));
                rest = later;
                if rest.is_empty() {
                    break;
                }
            }
            Vec::from_iter(
                reports
                    .into_iter()
                    .filter_map(|progress| Some(progress.digest?.0)),
            )
        };

        let together = digests(&[35]);
        let intervals = together.iter().map(|digest| (digest.first, digest.last));
        assert!(intervals.eq([(1, 10), (11, 20), (21, 30)]));
        for batches in [&[1][..], &[10], &[3, 9, 4]] {
            assert_eq!(digests(batches), together);
        }
    }

    #[test]
    fn digest_covers_entries_and_outputs() {
        let digest = |change: &dyn Fn(&mut Vec<Entry>), count: u64| {
            let mut entries = (1..=10).map(|index| command(index, index, 1)).collect();
            change(&mut entries);
            let scratch = Scratch::new();
            let mut applier = Applier::open(scratch.store.clone(), Count(count)).unwrap();
            applier.digester.len = 10;
            apply_all(&mut applier, &entries)
                .remove(0)
                .digest
                .unwrap()
                .0
                .checksum
        };

        let right = digest(&|_| {}, 0);
        assert_eq!(digest(&|_| {}, 0), right);
        assert_ne!(digest(&|_| {}, 1), right, "another state");
        assert_ne!(digest(&|entries| entries[9].term = 2, 0), right);
        assert_ne!(
            digest(&|entries| entries[0].data = vec![2].into(), 0),
            right
        );
        let change = |entries: &mut Vec<Entry>| entries[4] = command(5, 77, 1);
        assert_ne!(digest(&change, 0), right, "another context");
    }

    /// Regression: with a full table of sessions, a new client's command evicted the oldest
    /// session. Whether a repetition in that session was recognized depended on the batch, so that
    /// machines diverged.
    #[test]
    fn sessions_do_not_depend_on_batches() {
        let max = SESSIONS_MAX as u64;
        let full: Vec<Entry> = (1..=max).map(|at| command(at, at, 1)).collect();
        let newcomer = command(max + 1, max + 1, 1);
        let again = command(max + 2, 1, 1);
        let applied = |batches: &[&[Entry]]| {
            let scratch = Scratch::new();
            let mut applier = Applier::open(scratch.store.clone(), Count(0)).unwrap();
            for entries in batches {
                apply_all(&mut applier, entries);
            }
            applier.machine().0
        };

        let together = applied(&[&full, &[newcomer.clone(), again.clone()]]);
        let apart = applied(&[&full, &[newcomer], &[again]]);
        assert_eq!(together, apart);

        let late = (1..5).map(|n| command(max + n, max + n, 1));
        assert_eq!(applied(&[&full, &late.collect::<Vec<_>>()]), max + 2);
    }
}
