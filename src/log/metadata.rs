//! Metadata: named records that a driver keeps in a group, such as the identity of its node.
//!
//! They are not cached: their users read them once, at the start.

use std::ops::ControlFlow;

use crate::db::Db;
use crate::error::{CorruptionKind, Result};
use crate::format::keys;
use crate::format::record;
use crate::format::write_batch::BatchEncoder;

/// Adds a put of the record `name` to `changes`, or its deletion if `value` is `None`.
pub(crate) fn encode(
    db: &Db,
    changes: &mut BatchEncoder,
    group: u64,
    name: &[u8],
    value: Option<&[u8]>,
) -> Result<()> {
    let key = keys::metadata(group, name);
    match value {
        Some(value) => {
            db.records()
                .put_record(changes, &key, &record::encode_metadata(group, name, value))
        }
        None => db.records().delete_record(changes, &key),
    }
}

/// Returns the verified value of a record.
pub(crate) fn get(db: &Db, group: u64, name: &[u8]) -> Result<Option<Vec<u8>>> {
    let Some(bytes) = db.records().record(&keys::metadata(group, name))? else {
        return Ok(None);
    };
    Ok(Some(decode(group, name, &bytes)?.to_vec()))
}

/// Visits the names that begin with `prefix` in order, with their verified values.
pub(crate) fn scan(
    db: &Db,
    group: u64,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<()> {
    let range = keys::metadata_range(group, prefix);

    // The first key of the range ends with `prefix`, so that is where the name begins in each key.
    let name_start = range.start.len() - prefix.len();

    db.records().scan_metadata(&range, |key, bytes| {
        let name = key.get(name_start..).unwrap_or_default();
        visit(name, decode(group, name, bytes)?);
        Ok(ControlFlow::Continue(()))
    })
}

/// Verifies all metadata records of a group.
pub(crate) fn verify(db: &Db, group: u64) -> Result<()> {
    let empty_prefix = b"";
    scan(db, group, empty_prefix, |_name, _value| {})
}

/// Verifies a stored record and returns its value.
fn decode<'a>(group: u64, name: &[u8], bytes: &'a [u8]) -> Result<&'a [u8]> {
    record::decode_metadata(group, name, bytes).map_err(|corruption| {
        let key = keys::display(&keys::metadata(group, name));
        corruption
            .at(CorruptionKind::Metadata, key)
            .located(group, None)
    })
}
