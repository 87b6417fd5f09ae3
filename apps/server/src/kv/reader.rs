//! Reads of the state between two commands.

use std::cell::Cell;
use std::io;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::entry::Entry;
use super::rows::{Meta, Rows, Value, is_live, key_of_value_row, value_row, value_rows};
use super::state::State;
use super::watch::{Watch, WatchedKey};

/// What a query does with keys whose time is over by this node's clock, but not yet in the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DueKeys {
    /// The keys still exist, as they do on every node with this state.
    #[default]
    Shown,
    /// The keys count as expired.
    Hidden,
}

/// The current rows of a backend.
pub(super) trait CurrentRows: Rows {
    /// Returns a view that later commands do not change.
    fn pinned(&self) -> Box<dyn Rows + Send>;
}

/// The view of one query on a [`Machine`](super::Machine).
pub struct Reader<'a> {
    state: &'a State,
    rows: &'a dyn CurrentRows,
    /// This node's clock, in milliseconds since the epoch.
    now: u64,
    due_keys: DueKeys,
    has_met_due_key: Cell<bool>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(state: &'a State, rows: &'a dyn CurrentRows) -> Self {
        Reader {
            state,
            rows,
            now: 0,
            due_keys: DueKeys::Shown,
            has_met_due_key: Cell::new(false),
        }
    }

    /// Lets the query run at `now`, in milliseconds since the epoch.
    pub(crate) fn at(self, now: u64, due_keys: DueKeys) -> Self {
        Reader {
            now,
            due_keys,
            ..self
        }
    }

    /// Returns this node's clock at the start of the query, in milliseconds since the epoch.
    pub(crate) fn now(&self) -> u64 {
        self.now
    }

    /// Returns whether the query has read a key whose time is over by this node's clock, but not
    /// yet in the state.
    pub(crate) fn has_met_due_key(&self) -> bool {
        self.has_met_due_key.get()
    }

    /// Returns the latest time stamp of a command, in milliseconds since the epoch.
    pub fn time(&self) -> u64 {
        self.state.meta.time
    }

    /// Returns the number of keys, including expired ones that are not purged yet.
    pub fn len(&self) -> u64 {
        self.state.meta.count
    }

    /// Returns whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    /// The value cannot be read.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Entry>> {
        let row = self.rows.get(&value_row(self.state.meta.generation, key))?;
        let value = row.map(Value::from_row).transpose()?;
        let live = value.filter(|value| value.is_live(self.state.meta.time));

        // The key may be live in the state, although its time is over by this node's clock.
        if live.as_ref().is_some_and(|value| !value.is_live(self.now)) {
            self.has_met_due_key.set(true);
            if self.due_keys == DueKeys::Hidden {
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
        Ok(self.state.watches.add(watched))
    }

    /// Returns a consistent view of the keys, which can be read on another thread.
    pub fn keys(&self) -> Keys {
        let mut meta = self.state.meta;
        if self.due_keys == DueKeys::Hidden {
            meta.time = meta.time.max(self.now);
        } else if meta.time < self.state.next_due && self.state.next_due <= self.now {
            // The earliest expiry has passed by this node's clock, but not yet in the state.
            self.has_met_due_key.set(true);
        }

        Keys {
            rows: self.rows.pinned(),
            meta,
        }
    }
}

/// A consistent view of the keys.
pub struct Keys {
    rows: Box<dyn Rows + Send>,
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

/// Returns the smallest key after `row`.
fn after(mut row: Vec<u8>) -> Vec<u8> {
    row.push(0);
    row
}
