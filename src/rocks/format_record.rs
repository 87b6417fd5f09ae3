//! The format record: a store's format version and id.

use rocksdb::DB;

use crate::error::{CorruptionKind, Error, Reason, Result, RocksOp};
use crate::files::sync_marker::slot::{DatabaseId, Record};
use crate::format::keys;
use crate::format::record::{self, STORE_VERSION, StoreFormat};
use crate::rocks::options::database_error;

/// Returns the id of a new store or group.
pub(crate) fn random_id() -> Result<[u8; 16]> {
    let mut id = [0; 16];
    getrandom::getrandom(&mut id).map_err(|e| Error(Reason::RandomSource { source: e.into() }))?;
    Ok(id)
}

/// Returns the encoded record of a new store, with a random id.
pub(super) fn generate(owns_database: bool) -> Result<Vec<u8>> {
    Ok(record::encode_format(&StoreFormat {
        version: STORE_VERSION,
        store_id: random_id()?.to_vec(),
        owns_database,
    }))
}

/// Decodes the record.
///
/// # Errors
/// [`Reason::UnsupportedFormat`], [`Reason::OutdatedFormat`]; [`Reason::Corruption`]: the record is
/// corrupt.
pub(super) fn decode(bytes: &[u8]) -> Result<StoreFormat> {
    let format = record::decode_format(bytes)
        .map_err(|corruption| corruption.at(CorruptionKind::FormatRecord, "/format"))?;
    let (found, supported) = (format.version, STORE_VERSION);
    match found {
        STORE_VERSION => Ok(format),
        ..STORE_VERSION => Err(Error(Reason::OutdatedFormat)),
        _ => Err(Error(Reason::UnsupportedFormat { found, supported })),
    }
}

/// Returns the store id in a record, which must exist.
pub(super) fn store_id(record: Option<Vec<u8>>) -> Result<[u8; 16]> {
    let id = decode(&record.ok_or_else(|| corrupt("a format record", "none"))?)?.store_id;
    let wrong = |id: Vec<u8>| corrupt("a store id of 16 bytes", format!("{} bytes", id.len()));
    id.try_into().map_err(wrong)
}

/// Returns the store id in a store's own database.
pub(super) fn read(rocks: &DB) -> Result<[u8; 16]> {
    let failed = database_error(RocksOp::Read, rocks.path());
    store_id(rocks.get(keys::FORMAT).map_err(failed)?)
}

/// Writes a record with a new id durably to a store's own database, which has no other writer.
pub(super) fn write_new(rocks: &DB) -> Result<()> {
    let failed = |op| database_error(op, rocks.path());
    let written = rocks.put(keys::FORMAT, generate(true)?);
    written.map_err(failed(RocksOp::Write))?;
    rocks.flush_wal(true).map_err(failed(RocksOp::Sync))
}

/// Returns the sync marker of a store's own database, all of whose writes are durable.
pub(super) fn marker_of(rocks: &DB) -> Result<Record> {
    let failed = Error::rocks(RocksOp::Read);
    Ok(Record {
        store_id: read(rocks)?,
        database_id: DatabaseId::new(&rocks.get_db_identity().map_err(failed)?),
        counter: 1,
        sequence: rocks.latest_sequence_number(),
    })
}

pub(super) fn corrupt(expected: &str, found: impl Into<String>) -> Error {
    Error::corruption(CorruptionKind::FormatRecord, "/format", expected, found)
}
