//! The operations of one command, each of which sees the changes of the earlier ones.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;

use super::command::{Condition, ExpireIf, Expiry, OnlyIf, Operation};
use super::edit::{self, Edited, TOO_LONG};
use super::entry::{Entry, VALUE_BYTES_MAX, Version};
use super::result::OperationResult;
use super::rows::{
    META, Meta, NO_EXPIRY, RowChanges, Rows, Value, due_row, due_rows, is_live, parse_due_row,
    value_row,
};
use super::view::View;
use super::watch::Watches;

/// Keys that one purge removes; bounds the size of its changes.
const PURGED_MAX: usize = 1_000;

const BAD_EXPIRY: &str = "ERR invalid expire time";
const NO_KEY: &str = "ERR no such key";
const LONG_READS: &str = "the transaction reads more than 67108864 bytes";
const LONG_REPLIES: &str = "the replies of the transaction exceed 4194304 bytes";
const LONG_WRITES: &str = "the transaction writes more than 4194304 bytes";

/// Size of all values that a transaction returns, so that its results fit a packet.
pub(crate) const RESULT_BYTES_MAX: usize = 4 << 20;

/// Bytes that a command may still read, write and return. All nodes spend the time and the memory.
#[derive(Clone, Copy, Debug)]
struct Limits {
    read: usize,
    written: usize,
    returned: usize,
    /// The limit that the command has exceeded.
    exceeded: Option<&'static str>,
}

impl Limits {
    const NONE: Limits = Limits {
        read: usize::MAX,
        written: usize::MAX,
        returned: usize::MAX,
        exceeded: None,
    };
    const TRANSACTION: Limits = Limits {
        read: 64 << 20,
        written: 4 << 20,
        returned: RESULT_BYTES_MAX,
        exceeded: None,
    };
}

/// The new value of a row; `None` deletes it.
type RowChange = Option<Vec<u8>>;

/// The changes of a command.
pub(crate) struct Transaction<'a> {
    rows: &'a dyn Rows,
    changes: RowChanges,
    /// The last row that was read from `rows`: most operations read a key, and read it again to
    /// replace it.
    last_read: Cell<Option<(Vec<u8>, RowChange)>>,
    meta: Meta,
    /// Lower bound of all expiries.
    next_due: u64,
    /// Whether the key that expires at `next_due` may have been removed.
    is_next_due_stale: bool,
    limits: Cell<Limits>,
    watches: &'a Watches,
}

/// The result of a command.
pub(crate) struct Changed {
    pub rows: RowChanges,
    pub meta: Meta,
    pub next_due: u64,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(rows: &'a dyn Rows, meta: Meta, next_due: u64, watches: &'a Watches) -> Self {
        Transaction {
            rows,
            changes: RowChanges::new(),
            last_read: Cell::new(None),
            meta,
            next_due,
            is_next_due_stale: false,
            limits: Cell::new(Limits::NONE),
            watches,
        }
    }

    /// Limits the bytes that the command reads, writes and returns, as for a client's transaction.
    pub(crate) fn set_limits(&mut self) {
        self.limits.set(Limits::TRANSACTION);
    }

    /// Returns the limit that the command has exceeded. Its changes must then be discarded.
    pub(crate) fn exceeded_limit(&self) -> Option<&'static str> {
        self.limits.get().exceeded
    }

    /// Returns whether the current command has exceeded a limit.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.limits.get().exceeded.is_some()
    }

    /// Returns whether all conditions hold.
    pub(crate) fn meets(&self, conditions: &[Condition]) -> io::Result<bool> {
        for Condition { key, version } in conditions {
            let value = self.live_value(key)?;
            if self.is_exceeded() {
                return Ok(false);
            }

            let found = value.map(|value| Version::of(value.expiry, &value.data));
            if found != *version {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the changes of the command.
    pub(crate) fn finish(mut self) -> io::Result<Changed> {
        if self.is_next_due_stale {
            let (low, high) = due_rows(self.meta.generation, self.next_due, u64::MAX);
            self.next_due = match self.first_rows(&low, &high, 1)?.first() {
                Some(row) => {
                    let (expiry, _key) = parse_due_row(row)?;
                    expiry
                }
                None => u64::MAX,
            };
        }

        self.changes.insert(META.to_vec(), Some(self.meta.to_row()));
        Ok(Changed {
            rows: self.changes,
            meta: self.meta,
            next_due: self.next_due,
        })
    }

    /// Applies one operation of the current command.
    pub(crate) fn run(&mut self, operation: Operation) -> io::Result<OperationResult> {
        match operation {
            Operation::Set {
                key,
                value,
                expiry,
                only_if,
                return_old,
            } => self.set(&key, &value, expiry, only_if, return_old),
            Operation::Delete(keys) => self.delete(&keys),
            Operation::SetMany(pairs) => self.set_many(&pairs),
            Operation::Increment { key, by } => self.edit(&key, |old| edit::increment(old, by)),
            Operation::Append { key, value } => self.edit(&key, |old| edit::append(old, &value)),
            Operation::Expire { key, expiry } => self.expire(&key, expiry),
            Operation::Persist(key) => self.persist(&key),
            Operation::Clear => {
                self.clear();
                Ok(OperationResult::Done)
            }
            Operation::Purge => self.purge(),
            Operation::Get(keys) => self.values(&keys),
            Operation::Exists(keys) => self.count_existing(&keys),
            Operation::View { key, view } => self.view(&key, view),
            Operation::Take(key) => self.take(&key),
            Operation::GetAndExpire { key, expiry } => self.get_and_expire(&key, expiry),
            Operation::ExpireIf {
                key,
                expiry,
                only_if,
            } => self.expire_if(&key, expiry, only_if),
            Operation::SetManyAbsent(pairs) => self.set_many_absent(&pairs),
            Operation::IncrementDecimal { key, by } => {
                self.edit(&key, |old| edit::increment_decimal(old, &by))
            }
            Operation::SetRange { key, offset, value } => {
                self.edit(&key, |old| edit::set_range(old, offset, &value))
            }
            Operation::SetBit { key, offset, bit } => {
                self.edit(&key, |old| edit::set_bit(old, offset, bit))
            }
            Operation::Rename { from, to, replaces } => self.rename(&from, &to, replaces),
            Operation::Copy { from, to, replaces } => self.copy(&from, &to, replaces),
            Operation::Count => {
                let count = i64::try_from(self.meta.count).unwrap_or(i64::MAX);
                Ok(OperationResult::Integer(count))
            }
        }
    }

    fn set(
        &mut self,
        key: &[u8],
        value: &[u8],
        expiry: Expiry,
        only_if: OnlyIf,
        return_old: bool,
    ) -> io::Result<OperationResult> {
        let old = self.live_value(key)?;
        let Some(expires_at) = self.resolve_expiry(expiry, old.as_ref()) else {
            return Ok(failed(BAD_EXPIRY));
        };
        if value.len() > VALUE_BYTES_MAX {
            return Ok(failed(TOO_LONG));
        }

        let is_set = match only_if {
            OnlyIf::Always => true,
            OnlyIf::Absent => old.is_none(),
            OnlyIf::Present => old.is_some(),
        };
        if return_old {
            self.count_returned(old.as_ref().map_or(0, |old| old.data.len()));
        }
        if is_set {
            self.put(key, value, expires_at)?;
        }

        if return_old {
            Ok(OperationResult::Value(old.map(|old| Bytes::from(old.data))))
        } else if is_set {
            Ok(OperationResult::Done)
        } else {
            Ok(OperationResult::Skipped)
        }
    }

    /// Subtracts `bytes` from the limit that `limit` selects, or records `problem` if fewer are
    /// left.
    fn spend(&self, limit: fn(&mut Limits) -> &mut usize, bytes: usize, problem: &'static str) {
        let mut limits = self.limits.get();
        let left = limit(&mut limits);
        match left.checked_sub(bytes) {
            Some(rest) => *left = rest,
            None => limits.exceeded = Some(problem),
        }
        self.limits.set(limits);
    }

    fn count_returned(&self, bytes: usize) {
        self.spend(|limits| &mut limits.returned, bytes, LONG_REPLIES);
    }

    fn count_existing(&self, keys: &[Bytes]) -> io::Result<OperationResult> {
        let mut existing = 0;
        for key in keys {
            existing += usize::from(self.live_value(key)?.is_some());
            if self.is_exceeded() {
                break;
            }
        }
        Ok(integer(existing))
    }

    fn values(&self, keys: &[Bytes]) -> io::Result<OperationResult> {
        let mut values = Vec::new();
        for key in keys {
            let value = self.live_value(key)?;
            self.count_returned(value.as_ref().map_or(0, |value| value.data.len()));
            if self.is_exceeded() {
                break;
            }
            values.push(value.map(|value| Bytes::from(value.data)));
        }
        Ok(OperationResult::Values(values))
    }

    fn view(&self, key: &[u8], view: View) -> io::Result<OperationResult> {
        let result = view.of(self.live_value(key)?.map(Entry::from), self.meta.time);
        if let OperationResult::Value(Some(part)) = &result {
            self.count_returned(part.len());
        }
        Ok(result)
    }

    fn take(&mut self, key: &Bytes) -> io::Result<OperationResult> {
        let result = self.view(key, View::Value)?;
        if matches!(result, OperationResult::Value(Some(_))) {
            self.delete(std::slice::from_ref(key))?;
        }
        Ok(result)
    }

    fn get_and_expire(&mut self, key: &[u8], expiry: Expiry) -> io::Result<OperationResult> {
        let result = self.view(key, View::Value)?;
        if matches!(result, OperationResult::Value(Some(_)))
            && let OperationResult::Failed(problem) = self.expire(key, expiry)?
        {
            return Ok(OperationResult::Failed(problem));
        }
        Ok(result)
    }

    /// Replaces a value by one that is computed from it, and keeps its expiry.
    fn edit(
        &mut self,
        key: &[u8],
        edit: impl FnOnce(Option<Vec<u8>>) -> Edited,
    ) -> io::Result<OperationResult> {
        let old = self.live_value(key)?;
        let expiry = old.as_ref().map_or(NO_EXPIRY, |old| old.expiry);
        match edit(old.map(|old| old.data)) {
            Ok((Some(value), result)) => {
                self.put(key, &value, expiry)?;
                Ok(result)
            }
            Ok((None, result)) => Ok(result),
            Err(problem) => Ok(failed(problem)),
        }
    }

    fn delete(&mut self, keys: &[Bytes]) -> io::Result<OperationResult> {
        let mut deleted = 0;
        for key in keys {
            // For clients an expired key is already gone, so its removal is neither counted nor
            // reported.
            if self.live_value(key)?.is_some() {
                deleted += 1;
                self.watches.report(key);
            }
            self.remove(key)?;
        }
        Ok(OperationResult::Integer(deleted))
    }

    fn set_many(&mut self, pairs: &[(Bytes, Bytes)]) -> io::Result<OperationResult> {
        if pairs.iter().any(|(_, value)| value.len() > VALUE_BYTES_MAX) {
            return Ok(failed(TOO_LONG));
        }
        for (key, value) in pairs {
            self.put(key, value, NO_EXPIRY)?;
        }
        Ok(OperationResult::Done)
    }

    fn set_many_absent(&mut self, pairs: &[(Bytes, Bytes)]) -> io::Result<OperationResult> {
        for (key, _) in pairs {
            if self.live_value(key)?.is_some() {
                return Ok(OperationResult::Skipped);
            }
        }
        self.set_many(pairs)
    }

    fn rename(&mut self, from: &Bytes, to: &[u8], replaces: bool) -> io::Result<OperationResult> {
        if self.live_value(from)?.is_none() {
            return Ok(failed(NO_KEY));
        }
        if replaces && from == to {
            return Ok(OperationResult::Done);
        }

        let result = self.copy(from, to, replaces)?;
        if result == OperationResult::Done {
            self.delete(std::slice::from_ref(from))?;
        }
        Ok(result)
    }

    fn copy(&mut self, from: &[u8], to: &[u8], replaces: bool) -> io::Result<OperationResult> {
        match self.live_value(from)? {
            Some(value) if replaces || self.live_value(to)?.is_none() => {
                self.put(to, &value.data, value.expiry)?;
                Ok(OperationResult::Done)
            }
            _ => Ok(OperationResult::Skipped),
        }
    }

    fn expire(&mut self, key: &[u8], expiry: Expiry) -> io::Result<OperationResult> {
        let Some(old) = self.live_value(key)? else {
            return Ok(OperationResult::Integer(0));
        };
        let Some(expires_at) = self.resolve_expiry(expiry, Some(&old)) else {
            return Ok(failed(BAD_EXPIRY));
        };
        self.put(key, &old.data, expires_at)?;
        Ok(OperationResult::Integer(1))
    }

    fn expire_if(
        &mut self,
        key: &[u8],
        expiry: Expiry,
        only_if: ExpireIf,
    ) -> io::Result<OperationResult> {
        let Some(old) = self.live_value(key)? else {
            return Ok(OperationResult::Integer(0));
        };
        let Some(new) = self.resolve_expiry(expiry, Some(&old)) else {
            return Ok(failed(BAD_EXPIRY));
        };

        // A key that never expires counts as the latest.
        let comparable = |at: u64| if at == NO_EXPIRY { u64::MAX } else { at };
        let order = comparable(new).cmp(&comparable(old.expiry));
        let expires = old.expiry != NO_EXPIRY;
        let holds = match only_if {
            ExpireIf::Never => !expires,
            ExpireIf::Expires => expires,
            ExpireIf::Later => order.is_gt(),
            ExpireIf::Earlier => order.is_lt(),
            ExpireIf::ExpiresAndEarlier => expires && order.is_lt(),
        };
        if !holds {
            return Ok(OperationResult::Integer(0));
        }

        self.put(key, &old.data, new)?;
        Ok(OperationResult::Integer(1))
    }

    fn persist(&mut self, key: &[u8]) -> io::Result<OperationResult> {
        match self.live_value(key)? {
            Some(old) if old.expiry != NO_EXPIRY => {
                self.put(key, &old.data, NO_EXPIRY)?;
                Ok(OperationResult::Integer(1))
            }
            _ => Ok(OperationResult::Integer(0)),
        }
    }

    /// Deletes all keys by starting a new generation. The machine deletes the old rows.
    fn clear(&mut self) {
        self.watches.report_clear();
        self.meta.generation += 1;
        self.meta.count = 0;
        self.next_due = u64::MAX;
        self.is_next_due_stale = false;
    }

    /// Removes up to [`PURGED_MAX`] expired keys, and returns their number.
    fn purge(&mut self) -> io::Result<OperationResult> {
        let until = self.meta.time.saturating_add(1);
        let (low, high) = due_rows(self.meta.generation, self.next_due, until);
        let due = self.first_rows(&low, &high, PURGED_MAX)?;

        for row in &due {
            let (_, key) = parse_due_row(row)?;
            self.remove(key)?;
        }
        Ok(integer(due.len()))
    }

    /// Returns the first rows in `[low, high)`, including the changes of this command.
    fn first_rows(&self, low: &[u8], high: &[u8], max: usize) -> io::Result<BTreeSet<Vec<u8>>> {
        let mut found = BTreeSet::new();
        if low >= high {
            return Ok(found);
        }

        let bounds = (Bound::Included(low), Bound::Excluded(high));
        let changed = self.changes.range::<[u8], _>(bounds);
        let written = changed.filter(|(_, value)| value.is_some());
        found.extend(written.take(max).map(|(row, _)| row.clone()));

        let mut stored = 0;
        self.rows.scan(low, high, &mut |row, _| {
            if !self.changes.contains_key(row) {
                found.insert(row.to_vec());
                stored += 1;
            }
            Ok(if stored < max {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            })
        })?;

        // The first `max` of the union are among the first `max` of each part.
        Ok(found.into_iter().take(max).collect())
    }

    /// Returns the contents of a row, including the changes of this command.
    fn get(&self, row: Vec<u8>) -> io::Result<Option<Vec<u8>>> {
        if let Some(value) = self.changes.get(&row) {
            return Ok(value.clone());
        }
        if let Some((last_row, value)) = self.last_read.take()
            && last_row == row
        {
            return Ok(value);
        }

        let value = self.rows.get(&row)?;
        self.last_read.set(Some((row, value.clone())));
        Ok(value)
    }

    /// Returns the value of a key even if it has expired.
    fn stored_value(&self, key: &[u8]) -> io::Result<Option<Value>> {
        let row = self.get(value_row(self.meta.generation, key))?;
        row.map(Value::from_row).transpose()
    }

    /// Returns the value of a key unless it has expired, and counts it against the read limit.
    fn live_value(&self, key: &[u8]) -> io::Result<Option<Value>> {
        let value = self.stored_value(key)?;
        let bytes = value.as_ref().map_or(0, |value| value.data.len());
        self.spend(|limits| &mut limits.read, bytes, LONG_READS);
        Ok(value.filter(|value| value.is_live(self.meta.time)))
    }

    /// Returns the new expiry as it is stored, or `None` if the time overflows.
    fn resolve_expiry(&self, expiry: Expiry, old: Option<&Value>) -> Option<u64> {
        let at = match expiry {
            Expiry::Never => return Some(NO_EXPIRY),
            Expiry::Keep => return Some(old.map_or(NO_EXPIRY, |old| old.expiry)),
            Expiry::In(ms) => i64::try_from(self.meta.time).ok()?.checked_add(ms)?,
            Expiry::At(at) => at,
        };
        // A time up to the epoch becomes 1, which has passed as well. 0 would be `NO_EXPIRY`.
        Some(u64::try_from(at).unwrap_or(0).max(1))
    }

    /// Sets a value, or deletes the key if the expiry has passed.
    fn put(&mut self, key: &[u8], data: &[u8], expiry: u64) -> io::Result<()> {
        self.spend(|limits| &mut limits.written, data.len(), LONG_WRITES);
        if self.is_exceeded() {
            return Ok(());
        }

        self.watches.report(key);
        self.remove(key)?;
        if !is_live(expiry, self.meta.time) {
            return Ok(());
        }

        let generation = self.meta.generation;
        if expiry != NO_EXPIRY {
            let row = due_row(generation, expiry, key);
            self.changes.insert(row, Some(Vec::new()));
            self.next_due = self.next_due.min(expiry);
        }

        let row = value_row(generation, key);
        self.changes.insert(row, Some(Value::to_row(expiry, data)));
        self.meta.count += 1;
        Ok(())
    }

    /// Removes the value of a key, and its row in the index of expiries.
    fn remove(&mut self, key: &[u8]) -> io::Result<()> {
        let Some(old) = self.stored_value(key)? else {
            return Ok(());
        };

        let generation = self.meta.generation;
        if old.expiry != NO_EXPIRY {
            self.changes
                .insert(due_row(generation, old.expiry, key), None);
            self.is_next_due_stale |= old.expiry <= self.next_due;
        }
        self.changes.insert(value_row(generation, key), None);
        self.meta.count = self.meta.count.saturating_sub(1);
        Ok(())
    }
}

fn failed(problem: &str) -> OperationResult {
    OperationResult::Failed(problem.to_owned())
}

fn integer(count: usize) -> OperationResult {
    OperationResult::Integer(i64::try_from(count).unwrap_or(i64::MAX))
}
