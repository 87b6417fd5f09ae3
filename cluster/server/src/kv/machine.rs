//! The state machine over its rows.

use std::cell::Cell;
use std::io::{self, Read};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use raft_rocks_driver::{
    BatchMachine, Command, DataLocation, Preprocessor, RequestError, SnapshotSource, Writes,
};
use tokio::sync::watch;

use super::clock::ClusterClock;
use super::command::{CommandError, decode, encode_results, stamp};
use super::entry::Entry;
use super::result::OperationResult;
use super::rows::{
    Meta, Rows, RowsView, Value, due_rows, is_live, key_of_value_row, parse_due_row, rows_after,
    rows_before, value_row, value_rows,
};
use super::snapshot;
use super::transaction::{CommandKind, Transaction};
use super::watch::{Watch, WatchedKey, Watches};

/// Obsolete rows that one batch removes.
const SWEPT_MAX: usize = 1_000;

/// The time of the next purge, readable outside of the machine.
#[derive(Clone, Debug)]
pub struct NextPurge(watch::Sender<u64>);

impl NextPurge {
    /// Whether there are expired keys or obsolete rows at `now`, in milliseconds since the epoch.
    pub fn is_due(&self, now: u64) -> bool {
        *self.0.borrow() <= now
    }

    /// Returns once a key has an expiry or a row is obsolete.
    pub async fn wait_until_scheduled(&self) {
        // The wait cannot fail, because `self` keeps a sender alive.
        let _ = self.0.subscribe().wait_for(|at| *at < u64::MAX).await;
    }
}

/// What a query does with keys whose time is over by this node's clock, but not yet in the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DueKeys {
    /// The keys still exist, as they do on every node with this state.
    #[default]
    Shown,
    /// The keys count as expired.
    Hidden,
}

/// The view of the current query.
#[derive(Clone, Copy, Debug, Default)]
struct QueryView {
    /// This node's clock, in milliseconds since the epoch.
    now: u64,
    due_keys: DueKeys,
    has_met_due_key: bool,
}

/// The outcome of [`Machine::query_at`].
pub(crate) struct Queried<R> {
    pub result: R,
    /// Whether the query has read a key whose time is over by this node's clock, but not yet in the
    /// state.
    pub has_met_due_key: bool,
}

/// Keys with values that can expire.
///
/// Invariants:
/// 1. The state depends on the commands alone; time is part of them.
/// 2. Each key with an expiry has exactly one row in the index of expiries, other keys have none.
///    The count is the number of value rows of the generation.
/// 3. The fields equal what the rows contain once the driver has written them.
pub struct Machine {
    rows: Box<dyn Rows>,
    meta: Meta,
    /// The earliest expiry of a key; `u64::MAX` if no key expires.
    next_due: u64,
    /// Ranges with obsolete rows of older generations.
    leftovers: Vec<(Vec<u8>, Vec<u8>)>,
    next_purge: NextPurge,
    /// Checksum of the values that commands have read, equal on all nodes.
    read_checksum: u32,
    watches: Arc<Watches>,
    query_view: Cell<QueryView>,
    clock: Arc<ClusterClock>,
}

impl Machine {
    /// Loads the state from its rows.
    ///
    /// # Errors
    /// The rows cannot be read, or are corrupt.
    pub fn open(rows: impl Rows) -> io::Result<Self> {
        let mut machine = Machine {
            rows: Box::new(rows),
            meta: Meta::default(),
            next_due: u64::MAX,
            leftovers: Vec::new(),
            next_purge: NextPurge(watch::Sender::new(u64::MAX)),
            read_checksum: 0,
            watches: Arc::default(),
            query_view: Cell::default(),
            clock: Arc::default(),
        };
        machine.load()?;
        Ok(machine)
    }

    /// Returns a handle that shows when an [`Operation::Purge`](super::Operation::Purge) is due.
    pub fn next_purge(&self) -> NextPurge {
        self.next_purge.clone()
    }

    /// Returns the clock for the time stamps of commands.
    pub fn clock(&self) -> &Arc<ClusterClock> {
        &self.clock
    }

    /// Returns the latest time stamp of a command, in milliseconds since the epoch.
    pub fn time(&self) -> u64 {
        self.meta.time
    }

    /// Returns the number of keys, including expired ones that are not purged yet.
    pub fn len(&self) -> u64 {
        self.meta.count
    }

    /// Returns whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Runs a query at `now`, in milliseconds since the epoch.
    pub(crate) fn query_at<R>(
        &self,
        now: u64,
        due_keys: DueKeys,
        query: impl FnOnce(&Machine) -> R,
    ) -> Queried<R> {
        self.query_view.set(QueryView {
            now,
            due_keys,
            has_met_due_key: false,
        });
        let result = query(self);
        Queried {
            result,
            has_met_due_key: self.query_view.take().has_met_due_key,
        }
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// The value cannot be read.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Entry>> {
        let row = self.rows.get(&value_row(self.meta.generation, key))?;
        let value = row.map(Value::from_row).transpose()?;
        let live = value.filter(|value| value.is_live(self.meta.time));

        // The key may be live in the state, although its time is over by this node's clock.
        let mut view = self.query_view.get();
        if live.as_ref().is_some_and(|value| !value.is_live(view.now)) {
            view.has_met_due_key = true;
            self.query_view.set(view);
            if view.due_keys == DueKeys::Hidden {
                return Ok(None);
            }
        }
        Ok(live.map(Entry::from))
    }

    /// Watches keys from this state on.
    ///
    /// # Errors
    /// A value cannot be read.
    pub fn watch(&self, keys: Vec<Bytes>) -> io::Result<Watch> {
        let mut watched = Vec::new();
        for key in keys {
            let has_existed = self.get(&key)?.is_some();
            watched.push(WatchedKey { key, has_existed });
        }
        Ok(self.watches.add(watched))
    }

    /// Returns a consistent view of the keys, which can be read on another thread.
    pub fn keys(&self) -> Keys {
        let mut meta = self.meta;
        let mut view = self.query_view.get();
        if view.due_keys == DueKeys::Hidden {
            meta.time = meta.time.max(view.now);
        } else if meta.time < self.next_due && self.next_due <= view.now {
            // The earliest expiry has passed by this node's clock, but not yet in the state.
            view.has_met_due_key = true;
            self.query_view.set(view);
        }

        Keys {
            rows: self.rows.view(),
            meta,
        }
    }

    /// Sets the fields from the rows.
    fn load(&mut self) -> io::Result<()> {
        self.meta = Meta::load(&*self.rows)?;

        // An interrupted restore leaves rows of a newer generation.
        for (low, high) in rows_after(self.meta.generation) {
            self.remove_rows(low, &high)?;
        }

        let (low, high) = due_rows(self.meta.generation, 0, u64::MAX);
        let mut next_due = u64::MAX;
        self.rows.scan(&low, &high, &mut |row, _| {
            (next_due, _) = parse_due_row(row)?;
            Ok(ControlFlow::Break(()))
        })?;
        self.next_due = next_due;

        self.leftovers.clear();
        for (low, high) in rows_before(self.meta.generation) {
            if !first_rows(&*self.rows, &low, &high)?.is_empty() {
                self.leftovers.push((low, high));
            }
        }

        self.publish_next_purge();
        Ok(())
    }

    fn publish_next_purge(&self) {
        // Obsolete rows make a purge due at once.
        let next = if self.leftovers.is_empty() {
            self.next_due
        } else {
            0
        };
        self.next_purge
            .0
            .send_if_modified(|at| std::mem::replace(at, next) != next);
    }

    /// Deletes all rows in `[low, high)`, in writes of a bounded size.
    fn remove_rows(&mut self, mut low: Vec<u8>, high: &[u8]) -> io::Result<()> {
        loop {
            let found = first_rows(&*self.rows, &low, high)?;
            let Some(last) = found.last().cloned() else {
                return Ok(());
            };

            let changes = found.into_iter().map(|row| (row, None)).collect();
            self.rows.write(changes)?;
            low = after(last);
        }
    }

    /// Applies a batch of commands, and returns the encoded results of each.
    fn apply_all(
        &mut self,
        commands: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        let watches = Arc::clone(&self.watches);
        let mut transaction = Transaction::new(&*self.rows, self.meta, self.next_due, &watches);
        transaction.read_checksum.set(self.read_checksum);

        let mut outputs = Vec::new();
        for command in commands {
            outputs.push(apply_one(&mut transaction, command)?);
        }

        // Each batch also deletes some obsolete rows.
        let mut leftovers = std::mem::take(&mut self.leftovers);
        if let Some((low, high)) = leftovers.first_mut() {
            let found = first_rows(&*self.rows, low, high)?;
            match found.last() {
                // Continue after the deleted rows: tombstones are slow to read.
                Some(last) => *low = after(last.clone()),
                None => drop(leftovers.remove(0)),
            }
            for row in found {
                transaction.sweep(row);
            }
        }

        self.read_checksum = transaction.read_checksum.get();
        let changed = transaction.finish()?;
        let is_cleared = changed.meta.generation != self.meta.generation;
        self.meta = changed.meta;
        self.next_due = changed.next_due;
        self.leftovers = leftovers;
        self.rows.stage(changed.rows, writes);
        if is_cleared {
            self.leftovers = rows_before(self.meta.generation).into();
        }
        self.publish_next_purge();
        Ok(outputs)
    }
}

/// Applies one command and encodes its results.
fn apply_one(transaction: &mut Transaction<'_>, command: &Command<'_>) -> io::Result<Vec<u8>> {
    let decoded = match decode(command.data) {
        Ok(decoded) => decoded,
        // Nodes of a later version apply it, so this one must stop.
        Err(e @ CommandError::Version(_)) => {
            let problem = format!("entry {}: {e}", command.index);
            return Err(io::Error::new(io::ErrorKind::Unsupported, problem));
        }
        // No leader proposes such a command; it has no effect on any node.
        Err(e) => {
            let result = OperationResult::Failed(format!("ERR {e}"));
            return Ok(encode_results(&[result]));
        }
    };

    let kind = match decoded.conditions {
        Some(_) => CommandKind::Transaction,
        None => CommandKind::Plain,
    };
    transaction.start_command(decoded.stamp, kind);

    let mut results = Vec::new();
    let mut operations = decoded.operations;
    if let Some(conditions) = decoded.conditions {
        if transaction.meets(&conditions)? {
            results.push(OperationResult::Done);
        } else {
            results.push(OperationResult::Skipped);
            operations = decoded.otherwise;
        }
    }

    for operation in operations {
        if transaction.is_exceeded() {
            break;
        }
        results.push(transaction.run(operation)?);
    }
    if let Some(problem) = transaction.undo_if_exceeded() {
        results = vec![OperationResult::Failed(problem.to_owned())];
    }
    Ok(encode_results(&results))
}

/// Returns the keys of the first [`SWEPT_MAX`] rows in `[low, high)`.
fn first_rows(rows: &dyn Rows, low: &[u8], high: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let mut found = Vec::new();
    rows.scan(low, high, &mut |row, _| {
        found.push(row.to_vec());
        Ok(if found.len() < SWEPT_MAX {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        })
    })?;
    Ok(found)
}

/// Returns the smallest key after `row`.
fn after(mut row: Vec<u8>) -> Vec<u8> {
    row.push(0);
    row
}

impl BatchMachine for Machine {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        self.apply_all(commands, writes)
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        let meta = self.meta;
        let rows = self.rows.view();
        Ok(Box::new(move |out| snapshot::write(meta, &*rows, out)))
    }

    /// Writes a snapshot as a new generation of rows, and then switches to it in one write.
    /// An interruption leaves the old state, and rows that the next call or open removes.
    fn restore_from(&mut self, _index: u64, source: &mut dyn Read) -> io::Result<()> {
        self.watches.report_all();
        self.load()?;

        let generation = self.meta.generation + 1;
        snapshot::read(source, generation, &mut *self.rows)?;
        self.load()?;

        for (low, high) in rows_before(generation) {
            self.remove_rows(low, &high)?;
        }
        self.leftovers.clear();
        self.publish_next_purge();
        Ok(())
    }

    fn location(&self) -> DataLocation {
        self.rows.location()
    }

    fn take_read_checksum(&mut self) -> u32 {
        std::mem::take(&mut self.read_checksum)
    }

    /// Returns the function with which the leader stamps each command with the cluster's time.
    fn preprocessor(&self) -> Option<Preprocessor> {
        let clock = Arc::clone(&self.clock);
        Some(Arc::new(move |command| {
            let is_usable = clock.is_usable();
            let command = stamp(command, clock.now());
            let command = command.map_err(|e| RequestError::Rejected(e.to_string()))?;
            if !is_usable {
                return Err(RequestError::Dropped);
            }
            Ok(command)
        }))
    }
}

/// A consistent view of the keys.
pub struct Keys {
    rows: Box<dyn RowsView>,
    meta: Meta,
}

impl Keys {
    /// Visits the keys after `last` in order, until `visit` returns `Break`.
    ///
    /// # Errors
    /// The keys cannot be read.
    pub fn scan(
        &self,
        last: Option<&[u8]>,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> io::Result<()> {
        let (mut low, high) = value_rows(self.meta.generation);
        if let Some(last) = last {
            low = after(value_row(self.meta.generation, last));
        }

        self.rows.scan(&low, &high, &mut |row, value| {
            let expiry = value
                .first_chunk()
                .map(|expiry| u64::from_be_bytes(*expiry));
            if expiry.is_some_and(|expiry| is_live(expiry, self.meta.time)) {
                Ok(visit(key_of_value_row(row)?))
            } else {
                Ok(ControlFlow::Continue(()))
            }
        })
    }
}
