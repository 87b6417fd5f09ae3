//! Applies committed entries to the state machine. No threads: the host gives it one, the
//! simulator calls it.
//!
//! Invariants:
//! 1. Every committed entry reaches the machine once and in order, also over restarts and
//!    snapshots: entries that its durable state already contains are skipped.
//! 2. The data of a [`Durability::Shared`] machine, the applied index, the configuration, the
//!    membership and the sessions change in one write.
//! 3. A snapshot has the index at which the machine was frozen, with the configuration, the
//!    membership and the sessions of that index.
//! 4. An applied index is recorded only with data that survives a restart: for a machine in memory
//!    only by a snapshot.

pub(crate) mod snapshots;

use std::collections::HashSet;
use std::io;

use prost::Message;
use raft::GetEntriesContext;
use raft::eraftpb::{ConfState, Entry, EntryType};

use crate::apply::digest::{Digest, Digester};
use crate::consensus::peer::{ChangeResult, Committed};
use crate::model::error::{Error, Result};
use crate::model::log_store::{LogStore, METADATA, Writes};
use crate::model::membership::Membership;
use crate::model::request::{RequestKey, Session};
use crate::model::retention::{Checkpoint, LogLimits, LogUsage};
use crate::model::sessions::{
    CommandContext, CommandResult, SESSIONS_MAX, SessionRecord, Sessions,
};
use crate::model::state_machine::{Command, Durability, StateMachine};
use crate::options::NodeOptions;

pub(crate) const MEMBERSHIP_KEY: &[u8] = b"book";
/// The applied index in 8 bytes, followed by the [`LogUsage`].
const MACHINE_KEY: &[u8] = b"machine";
/// Commands that the machine applies at once. Their changes are in memory, and can be much larger than they are.
const COMMANDS_MAX: usize = 64;

const SESSION_PREFIX: &[u8] = b"session/";
/// A larger output is not kept for a repetition.
const OUTPUT_BYTES_MAX: usize = 4 << 10;
/// Bytes of entries read from the log at once.
const READ_BYTES: u64 = 4 << 20;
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
    /// `None` after a restore.
    pub(crate) entries: Option<Vec<AppliedEntry>>,
    pub(crate) digests: Vec<Digest>,
    pub(crate) checkpoint: Option<Checkpoint>,
}

/// The state machine with the driver's records about it. An error of any method stops the node.
pub struct Applier<S, M> {
    store: S,
    machine: M,
    applied: u64,
    /// The index up to which the machine's own durable state contains all entries.
    skip_to: u64,
    conf_state: ConfState,
    membership: Membership,
    sessions: Sessions,
    limits: LogLimits,
    usage: LogUsage,
    /// The store has a newer snapshot; nothing is applied until the machine is restored from it.
    overtaken: bool,
    digester: Digester,
    /// The digests of complete intervals.
    digests: Vec<Digest>,
}

impl<S: LogStore, M: StateMachine> Applier<S, M> {
    /// Brings the machine to the state in the store, from the stored snapshot if necessary.
    pub fn open(store: S, machine: M) -> Result<Self> {
        let mut applier = Applier {
            machine,
            applied: 0,
            skip_to: 0,
            conf_state: store.initial_state()?.conf_state,
            membership: Membership::default(),
            sessions: Sessions::default(),
            limits: LogLimits::default(),
            usage: LogUsage::default(),
            overtaken: false,
            digester: Digester::default(),
            digests: Vec::new(),
            store,
        };
        match applier.machine.durability() {
            Durability::Memory => {}
            Durability::Own => applier.skip_to = applier.machine.applied_index().unwrap_or(0),
            Durability::Shared => {
                applier.store.compact_without_snapshots();
                applier.load_shared()?;
            }
        }
        // A machine behind the snapshot was interrupted before its restore; one ahead of it only
        // needs the driver's part.
        applier.restore()?;
        let (applied, first) = (applier.applied, applier.store.first_index()?);
        if applied + 1 < first {
            return Err(Error::MissingState { applied, first });
        }
        Ok(applier)
    }

    fn load_shared(&mut self) -> Result<()> {
        let Some(record) = self.store.get(METADATA, MACHINE_KEY)? else {
            return Ok(());
        };
        let (index, usage) = record
            .split_first_chunk()
            .ok_or_else(|| Error::format("applied index", format!("{} bytes", record.len())))?;
        self.applied = u64::from_be_bytes(*index);
        self.usage = LogUsage::decode(usage).map_err(|e| Error::format("size of the log", e))?;
        if let Some(membership) = self.store.get(METADATA, MEMBERSHIP_KEY)? {
            self.membership =
                Membership::decode(&membership[..]).map_err(|e| Error::format("membership", e))?;
        }
        let records = self.store.scan(METADATA, SESSION_PREFIX)?;
        let records = records
            .iter()
            .map(|(_, record)| SessionRecord::decode(&record[..]));
        let records: Result<Vec<_>, _> = records.collect();
        self.sessions =
            Sessions::from_records(records.map_err(|e| Error::format("client session", e))?);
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
        (self.digester, self.limits) = (Digester::new(options.digest_entries), options.log);
        if self.usage.is_due(self.applied, &self.limits) {
            self.usage.advance(self.applied, 0);
        }
        self.checkpoint()
    }

    /// Returns the report about the `entries` of [`apply`](Self::apply), or about a restore. The applied
    /// index becomes a checkpoint if enough entries or bytes follow the last one.
    pub fn progress(&mut self, entries: Option<Vec<AppliedEntry>>) -> Result<Progress> {
        let is_due = !self.overtaken && self.usage.is_due(self.applied, &self.limits);
        if is_due {
            self.usage.advance(self.applied, self.store.first_index()?);
        }
        Ok(Progress {
            applied: self.applied,
            entries,
            digests: std::mem::take(&mut self.digests),
            checkpoint: is_due.then(|| self.checkpoint()),
        })
    }

    fn checkpoint(&self) -> Checkpoint {
        let needs_snapshot = self.machine.durability() != Durability::Shared;
        self.usage.checkpoint(self.limits, needs_snapshot)
    }

    /// Reads the first of the entries `[low, high)` from the log. Returns none if a newer snapshot has
    /// replaced them: nothing is applied until the machine is restored from it.
    pub(crate) fn read_log(&mut self, low: u64, high: u64) -> Result<Vec<Entry>> {
        let context = GetEntriesContext::empty(false);
        let entries = self.store.entries(low, high, READ_BYTES, context);
        self.overtaken |= self.store.first_index()? > low;
        match entries {
            _ if self.overtaken => Ok(Vec::new()),
            Ok(none) if none.is_empty() => Err(Error::format("log", format!("no entry {low}"))),
            entries => Ok(entries?),
        }
    }

    /// Applies committed entries and returns their results. Entries that a snapshot contains are
    /// skipped without a result.
    pub fn apply(&mut self, committed: &Committed) -> Result<Vec<AppliedEntry>> {
        let mut step = Step::default();
        for entry in &committed.entries {
            if self.overtaken {
                return Ok(Vec::new());
            }
            if entry.index <= self.applied {
                continue;
            }
            let expected = step.last.unwrap_or(self.applied) + 1;
            if entry.index != expected {
                let found = format!("entry {} instead of {expected}", entry.index);
                return Err(Error::format(COMMITTED, found));
            }
            step.last = Some(entry.index);
            let bytes = (entry.data.len() + entry.context.len()) as u64;
            self.usage.add(entry.index, bytes, &self.limits);
            self.digester.add_entry(entry);
            if entry.get_entry_type() != EntryType::EntryNormal {
                self.apply_change(entry, committed.changes.get(&entry.index), &mut step)?;
            } else if entry.data.is_empty() && entry.context.is_empty() {
                // The first entry of a new leader.
                step.finish(entry, None, Ok(None));
            } else {
                self.stage_command(entry, &mut step)?;
            }
            if self.digester.is_end(entry.index) {
                self.finish_interval(entry.index, &mut step)?;
            }
        }
        self.run_commands(&mut step)?;
        let Some(last) = step.last else {
            return Ok(Vec::new());
        };
        self.record(last, &mut step)?;
        if self.overtaken {
            return Ok(Vec::new());
        }
        step.results.sort_unstable_by_key(|result| result.index);
        Ok(step.results)
    }

    /// Ends an interval of digests. Its commands are applied without later ones, so that all nodes have the
    /// same state and configuration at its end.
    fn finish_interval(&mut self, last: u64, step: &mut Step<'_>) -> Result<()> {
        self.run_commands(step)?;
        self.record(last, step)?;
        let reads = self.machine.take_read_checksum();
        if !self.overtaken {
            let digest = self.digester.finish(last, reads, &self.conf_state);
            self.digests.extend(digest);
        }
        Ok(())
    }

    fn apply_change(
        &mut self,
        entry: &Entry,
        change: Option<&ChangeResult>,
        step: &mut Step<'_>,
    ) -> Result<()> {
        let result = match change {
            Some(Ok(changed)) => {
                step.changed = Some(changed.clone());
                Ok(None)
            }
            Some(Err(error)) => Err(error.clone().into()),
            None => {
                let found = format!("no result of the membership change at {}", entry.index);
                return Err(Error::format(COMMITTED, found));
            }
        };
        step.finish(entry, None, result);
        Ok(())
    }

    fn stage_command<'a>(&mut self, entry: &'a Entry, step: &mut Step<'a>) -> Result<()> {
        let context = CommandContext::decode(&entry.context[..]);
        let CommandContext { session, key, .. } =
            context.map_err(|e| Error::format("context of a command", e))?;
        if let Some(session) = &session {
            // The session's last command may be staged, and so may one for which the session is
            // forgotten. The end of a batch must make no difference to either.
            let staged = step.clients.len();
            let may_forget = self.sessions.len() + staged >= SESSIONS_MAX
                && self.sessions.is_among_oldest(session.client, staged);
            let may_expire = self.sessions.may_expire(session, staged);
            if step.clients.contains(&session.client) || may_forget || may_expire {
                self.run_commands(step)?;
                // The machine must read its own writes.
                self.record(entry.index - 1, step)?;
            }
            if let Some(result) = self.sessions.earlier_result(session) {
                step.finish(entry, key, result);
                return Ok(());
            }
        }
        if entry.index <= self.skip_to {
            self.digester.skip_interval();
            if let Some(session) = session {
                self.record_session(session, entry.index, None, step);
            }
            step.finish(entry, key, Ok(None));
            return Ok(());
        }
        step.clients.extend(session.map(|session| session.client));
        step.commands.push(StagedCommand {
            entry,
            session,
            key,
        });
        if step.commands.len() >= COMMANDS_MAX {
            self.run_commands(step)?;
            // The machine must read its own writes.
            self.record(entry.index, step)?;
        }
        Ok(())
    }

    /// Passes the staged commands to the machine.
    fn run_commands<'a>(&mut self, step: &mut Step<'a>) -> Result<()> {
        let staged = std::mem::take(&mut step.commands);
        step.clients.clear();
        if staged.is_empty() {
            return Ok(());
        }
        let command = |staged: &StagedCommand<'a>| Command {
            index: staged.entry.index,
            data: &staged.entry.data,
        };
        let commands: Vec<_> = staged.iter().map(command).collect();
        let outputs = self.machine.apply_batch(&commands, &mut step.writes);
        let outputs = outputs.map_err(Error::machine("apply commands"))?;
        if outputs.len() != commands.len() {
            let found = format!("{} outputs for {} commands", outputs.len(), commands.len());
            return Err(Error::machine("apply commands")(io::Error::other(found)));
        }
        for (staged, output) in staged.into_iter().zip(outputs) {
            let (entry, key) = (staged.entry, staged.key);
            self.digester.add_output(&output);
            if let Some(session) = staged.session {
                let kept = (output.len() <= OUTPUT_BYTES_MAX).then(|| output.clone());
                self.record_session(session, entry.index, kept, step);
            }
            step.finish(entry, key, Ok(Some(output)));
        }
        Ok(())
    }

    fn record_session(
        &mut self,
        session: Session,
        index: u64,
        output: Option<Vec<u8>>,
        step: &mut Step<'_>,
    ) {
        let record = SessionRecord {
            client: session.client,
            sequence: session.sequence,
            index,
            output,
        };
        let is_shared = self.machine.durability() == Durability::Shared;
        if is_shared {
            put_session(&record, &mut step.writes);
        }
        if let Some(forgotten) = self.sessions.record(record)
            && is_shared
        {
            step.writes.delete(METADATA, session_key(forgotten));
        }
    }

    /// Records that everything up to `last` is applied.
    fn record(&mut self, last: u64, step: &mut Step<'_>) -> Result<()> {
        if last <= self.applied {
            return Ok(());
        }
        let changed = step.changed.take();
        if self.machine.durability() == Durability::Shared {
            let writes = std::mem::take(&mut step.writes);
            self.overtaken = !self.write_applied(last, changed.as_ref(), writes)?;
        }
        if !self.overtaken {
            self.applied = last;
            if let Some(changed) = changed {
                (self.conf_state, self.membership) = changed;
            }
        }
        Ok(())
    }

    /// Adds the records of a shared machine at `applied`, and the membership if it has changed.
    fn put_records(&self, applied: u64, membership: Option<&Membership>, writes: &mut Writes) {
        let record = [&applied.to_be_bytes()[..], &self.usage.encode_to_vec()].concat();
        writes.put(METADATA, MACHINE_KEY, record);
        if let Some(membership) = membership {
            writes.put(METADATA, MEMBERSHIP_KEY, membership.encode_to_vec());
        }
    }

    /// Writes the records of a shared machine at `applied`. Returns `false`, with nothing written,
    /// if a newer snapshot was stored meanwhile; the machine is about to be restored from it.
    fn write_applied(
        &self,
        applied: u64,
        changed: Option<&(ConfState, Membership)>,
        mut writes: Writes,
    ) -> Result<bool> {
        self.put_records(applied, changed.map(|changed| &changed.1), &mut writes);
        let conf_state = changed.map(|changed| &changed.0);
        match self.store.record_applied(applied, conf_state, &writes) {
            Ok(()) => Ok(true),
            Err(raft_rocks::Error::AppliedOutOfDate { .. }) => Ok(false),
            Err(e) => Err(e.into()),
        }
    }
}

/// The work of one call of [`Applier::apply`].
#[derive(Default)]
struct Step<'a> {
    last: Option<u64>,
    /// Staged for the machine.
    commands: Vec<StagedCommand<'a>>,
    /// The clients of these commands.
    clients: HashSet<u64>,
    results: Vec<AppliedEntry>,
    writes: Writes,
    /// The latest configuration and membership, if they have changed.
    changed: Option<(ConfState, Membership)>,
}

struct StagedCommand<'a> {
    entry: &'a Entry,
    session: Option<Session>,
    key: Option<RequestKey>,
}

impl Step<'_> {
    fn finish(&mut self, entry: &Entry, key: Option<RequestKey>, result: CommandResult) {
        self.results.push(AppliedEntry {
            index: entry.index,
            term: entry.term,
            key,
            result,
        });
    }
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
    use std::collections::BTreeMap;

    use raft_rocks::RaftMachineStorage;

    use super::*;
    use crate::model::request::Proposal;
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
        let context = CommandContext::of(&Proposal::new(session, entry.data.to_vec()));
        entry.context = context.encode_to_vec().into();
        entry
    }

    fn committed(entries: Vec<Entry>) -> Committed {
        let changes = BTreeMap::new();
        Committed { entries, changes }
    }

    /// Counts the commands in the store that holds the log.
    struct SharedCount(RaftMachineStorage);

    impl SharedCount {
        fn read(&self) -> u64 {
            let read = self.0.get(MACHINE_FAMILY, b"count").unwrap();
            read.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().unwrap()))
        }
    }

    impl StateMachine for SharedCount {
        fn apply_batch(
            &mut self,
            commands: &[Command<'_>],
            writes: &mut Writes,
        ) -> io::Result<Vec<Vec<u8>>> {
            let count = self.read() + commands.len() as u64;
            writes.put(MACHINE_FAMILY, *b"count", count.to_be_bytes());
            Ok(vec![Vec::new(); commands.len()])
        }

        fn snapshot_source(&self) -> io::Result<crate::SnapshotSource> {
            Ok(Box::new(|_| Ok(())))
        }

        fn restore_from(&mut self, _source: &mut dyn io::Read) -> io::Result<()> {
            Ok(())
        }

        fn durability(&self) -> Durability {
            Durability::Shared
        }
    }

    /// A client's second command in a batch reached the machine before the first was written: a
    /// machine that reads its own writes lost the first.
    #[test]
    fn shared_machine_reads_its_applied_writes() {
        let scratch = Scratch::new();
        let log = scratch.store.clone();
        let entries = vec![command(1, 7, 1), command(2, 8, 1), command(3, 7, 2)];
        log.batch().entries(&entries).write().unwrap();
        let mut applier = Applier::open(log.clone(), SharedCount(log)).unwrap();
        applier.apply(&committed(entries)).unwrap();
        assert_eq!((applier.machine().read(), applier.applied()), (3, 3));
    }

    /// The log refused their writes, but the commands got results, and reads were served.
    #[test]
    fn commands_overtaken_by_a_snapshot_get_no_result() {
        let scratch = Scratch::new();
        let log = scratch.store.clone();
        let entries = |range: std::ops::Range<u64>| -> Vec<Entry> {
            range.map(|index| command(index, index, 1)).collect()
        };
        log.batch().entries(&entries(1..3)).write().unwrap();
        let mut applier = Applier::open(log.clone(), SharedCount(log.clone())).unwrap();
        let applied = applier.apply(&committed(entries(1..3))).unwrap();
        assert_eq!(applied.len(), 2);
        let snapshot = LogStore::stage_snapshot(&log, 10, 1, &ConfState::default()).unwrap();
        log.begin_with(snapshot.finish().unwrap()).unwrap();
        let mut change = Entry::default();
        change.index = 3;
        change.set_entry_type(EntryType::EntryConfChangeV2);
        let mut late = committed(vec![change]);
        let changed = (ConfState::from((vec![7], vec![])), Membership::default());
        late.changes.insert(3, Ok(changed));
        for late in [late, committed(entries(4..11))] {
            assert_eq!(applier.apply(&late).unwrap(), []);
            assert!(applier.overtaken);
        }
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
            applier.digester = Digester::new(10);
            let mut rest = &entries[..];
            for batch in batches.iter().cycle() {
                let (next, later) = rest.split_at(rest.len().min(*batch));
                applier.apply(&committed(next.to_vec())).unwrap();
                rest = later;
                if rest.is_empty() {
                    break;
                }
            }
            applier.progress(None).unwrap().digests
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
            applier.digester = Digester::new(10);
            applier.apply(&committed(entries)).unwrap();
            applier.progress(None).unwrap().digests.remove(0).checksum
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

    /// With a full table of sessions, a new client's command made room by forgetting the oldest
    /// session. Whether a repetition in that session was recognized depended on the batch, so that
    /// machines diverged.
    #[test]
    fn sessions_do_not_depend_on_batches() {
        let max = SESSIONS_MAX as u64;
        let full: Vec<Entry> = (1..=max).map(|at| command(at, at, 1)).collect();
        let (newcomer, again) = (command(max + 1, max + 1, 1), command(max + 2, 1, 1));
        let applied = |batches: &[&[Entry]]| {
            let scratch = Scratch::new();
            let mut applier = Applier::open(scratch.store.clone(), Count(0)).unwrap();
            for entries in batches {
                applier.apply(&committed(entries.to_vec())).unwrap();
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
