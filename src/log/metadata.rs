//! The records that the layer above keeps in a group, such as the identity of its node.
//!
//! They are not cached: their users read them once, at the start.

use std::ops::ControlFlow;

use crate::error::{CorruptionKind, Result};
use crate::format::keys;
use crate::format::record;
use crate::format::write_batch::BatchEncoder;
use crate::rocks::db::Db;
use crate::rocks::records::check_len;

/// Adds the change of a record to `changes`; `None` deletes it.
pub(crate) fn stage(
    db: &Db,
    changes: &mut BatchEncoder,
    group: u64,
    name: &[u8],
    value: Option<&[u8]>,
) -> Result<()> {
    let key = keys::metadata(group, name);
    check_len("name", key.len())?;
    match value {
        Some(value) => {
            db.records
                .put_record(changes, &key, &record::encode_metadata(group, name, value))
        }
        None => db.records.delete_record(changes, &key),
    }
}

/// Returns the verified value of a record.
pub(crate) fn get(db: &Db, group: u64, name: &[u8]) -> Result<Option<Vec<u8>>> {
    let bytes = db.records.record(&keys::metadata(group, name))?;
    let value = bytes.map(|bytes| decode(group, name, &bytes).map(<[u8]>::to_vec));
    value.transpose()
}

/// Visits the names that begin with `prefix` in order, with their verified values.
pub(crate) fn scan(
    db: &Db,
    group: u64,
    prefix: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]),
) -> Result<()> {
    let range = keys::metadata_range(group, prefix);
    let name_start = range.start.len() - prefix.len();
    db.records.scan_metadata(&range, |key, bytes| {
        let name = key.get(name_start..).unwrap_or_default();
        visit(name, decode(group, name, bytes)?);
        Ok(ControlFlow::Continue(()))
    })
}

fn decode<'a>(group: u64, name: &[u8], bytes: &'a [u8]) -> Result<&'a [u8]> {
    record::decode_metadata(group, name, bytes).map_err(|corruption| {
        let key = keys::display(&keys::metadata(group, name));
        corruption
            .at(CorruptionKind::Metadata, key)
            .located(group, None)
    })
}
