//! Storage of the state as ordered rows, and the encoding of their keys.
//!
//! ```text
//! m                                       format: u8 | time | generation | count, u64 each
//! k | generation: u64 | key               expiry: u64, 0 for never | value
//! d | generation: u64 | expiry: u64 | key   empty: index of expiries
//! ```
//! Numbers are big-endian, so that rows sort by them. Only rows of the generation in `m` belong to
//! the state: a command that clears it starts a new generation, and deletes the older ones.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;

/// Name of the column family.
pub const FAMILY: &str = "kv";

pub(crate) const META: &[u8] = b"m";
const VALUES: u8 = b'k';
const DUE: u8 = b'd';
const FORMAT: u8 = 1;

/// The stored expiry of a value that never expires.
pub(crate) const NO_EXPIRY: u64 = 0;

const NUMBER_BYTES: usize = size_of::<u64>();
/// Length of the kind and the generation, with which the rows of values and expiries begin.
const PREFIX_BYTES: usize = 1 + NUMBER_BYTES;
/// Length of the metadata: the format and three numbers.
const META_BYTES: usize = 1 + 3 * NUMBER_BYTES;

/// New values of rows; `None` deletes a row.
pub type RowChanges = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Callback for one row; decides whether to continue.
pub type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> io::Result<ControlFlow<()>>;

/// Read access to the rows of a machine.
pub(crate) trait Rows {
    /// Returns the value of a row.
    fn get(&self, row: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Visits the rows with keys in `[low, high)` in order.
    ///
    /// # Errors
    /// The rows cannot be read, or `visit` failed.
    fn scan(&self, low: &[u8], high: &[u8], visit: Visit<'_>) -> io::Result<()>;
}

/// Metadata of the state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meta {
    /// The latest time stamp, in milliseconds since the epoch.
    pub time: u64,
    pub generation: u64,
    /// Number of keys, including expired ones that are not purged yet.
    pub count: u64,
}

impl Meta {
    pub(crate) fn load(rows: &dyn Rows) -> io::Result<Self> {
        match rows.get(META)? {
            None => Ok(Meta::default()),
            Some(row) => Meta::from_row(&row),
        }
    }

    fn from_row(row: &[u8]) -> io::Result<Self> {
        let row: &[u8; META_BYTES] = row.try_into().map_err(|_| corrupt("metadata row"))?;
        if row.first() != Some(&FORMAT) {
            return Err(corrupt("metadata row"));
        }
        Ok(Meta {
            time: number_at(row, 1)?,
            generation: number_at(row, 1 + NUMBER_BYTES)?,
            count: number_at(row, 1 + 2 * NUMBER_BYTES)?,
        })
    }

    pub(crate) fn to_row(self) -> Vec<u8> {
        let numbers = [self.time, self.generation, self.count].map(u64::to_be_bytes);
        [&[FORMAT], numbers.as_flattened()].concat()
    }
}

/// The value of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Value {
    /// Milliseconds since the epoch, or [`NO_EXPIRY`].
    pub expiry: u64,
    pub data: Vec<u8>,
}

impl Value {
    pub(crate) fn from_row(mut row: Vec<u8>) -> io::Result<Self> {
        let expiry = number_at(&row, 0)?;
        row.drain(..NUMBER_BYTES);
        Ok(Value { expiry, data: row })
    }

    pub(crate) fn to_row(expiry: u64, data: &[u8]) -> Vec<u8> {
        [&expiry.to_be_bytes()[..], data].concat()
    }

    pub(crate) fn is_live(&self, time: u64) -> bool {
        is_live(self.expiry, time)
    }
}

/// Returns whether a value with this expiry still exists at `time`.
pub(crate) fn is_live(expiry: u64, time: u64) -> bool {
    expiry == NO_EXPIRY || expiry > time
}

/// Returns the row that holds the value of `key`.
pub(crate) fn value_row(generation: u64, key: &[u8]) -> Vec<u8> {
    [&[VALUES][..], &generation.to_be_bytes(), key].concat()
}

/// Returns the range of all values of a generation.
pub(crate) fn value_rows(generation: u64) -> (Vec<u8>, Vec<u8>) {
    (value_row(generation, b""), value_row(generation + 1, b""))
}

/// Returns the key in a value's row.
pub(crate) fn key_of_value_row(row: &[u8]) -> io::Result<&[u8]> {
    row.get(PREFIX_BYTES..).ok_or_else(|| corrupt("value row"))
}

/// Returns the row of `key` in the index of expiries.
pub(crate) fn due_row(generation: u64, expiry: u64, key: &[u8]) -> Vec<u8> {
    let generation = generation.to_be_bytes();
    let expiry = expiry.to_be_bytes();
    [&[DUE][..], &generation, &expiry, key].concat()
}

/// Returns the range of a generation's expiries in `[from, until)`.
pub(crate) fn due_rows(generation: u64, from: u64, until: u64) -> (Vec<u8>, Vec<u8>) {
    (
        due_row(generation, from, b""),
        due_row(generation, until, b""),
    )
}

/// Returns the expiry and the key.
pub(crate) fn parse_due_row(row: &[u8]) -> io::Result<(u64, &[u8])> {
    let key = row.get(PREFIX_BYTES + NUMBER_BYTES..);
    let key = key.ok_or_else(|| corrupt("expiry row"))?;
    Ok((number_at(row, PREFIX_BYTES)?, key))
}

/// Returns the ranges of older generations.
pub(crate) fn rows_before(generation: u64) -> [(Vec<u8>, Vec<u8>); 2] {
    [VALUES, DUE].map(|kind| {
        let high = [&[kind][..], &generation.to_be_bytes()].concat();
        (vec![kind], high)
    })
}

fn number_at(bytes: &[u8], at: usize) -> io::Result<u64> {
    let number = bytes.get(at..).and_then(<[u8]>::first_chunk);
    let number = number.ok_or_else(|| corrupt("row"))?;
    Ok(u64::from_be_bytes(*number))
}

pub(crate) fn corrupt(what: &str) -> io::Error {
    let problem = format!(
        "corrupt {what}; restore the node from a backup, or add it again with an empty directory"
    );
    io::Error::new(io::ErrorKind::InvalidData, problem)
}
