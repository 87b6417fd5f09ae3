//! The format record: a store's format version and id.

use rocksdb::DB;

use super::options::database_error;
use crate::error::{CorruptionKind, Error, Reason, Result, RocksOp};
use crate::files::random::random_id;
use crate::files::sync_marker::slot::{DatabaseId, MarkerRecord};
use crate::format::keys;
use crate::format::record::{self, STORE_VERSION, StoreFormat};

/// Returns the encoded record of a new store, with a random id.
pub(crate) fn generate(owns_database: bool) -> Result<Vec<u8>> {
    Ok(record::encode_format(&StoreFormat {
        version: STORE_VERSION,
        store_id: random_id()?.to_vec(),
        owns_database,
    }))
}

/// Decodes the record.
///
/// # Errors
/// [`Reason::UnsupportedFormat`]; [`Reason::Corruption`]: the record is corrupt.
pub(crate) fn decode(bytes: &[u8]) -> Result<StoreFormat> {
    let format = record::decode_format(bytes)
        .map_err(|corruption| corruption.at(CorruptionKind::FormatRecord, "/format"))?;

    match format.version {
        STORE_VERSION => Ok(format),
        found => Err(Error(Reason::UnsupportedFormat {
            found,
            supported: STORE_VERSION,
        })),
    }
}

/// Returns the store id in an encoded format record. A missing record is corruption.
pub(crate) fn store_id(record: Option<Vec<u8>>) -> Result<[u8; 16]> {
    let Some(record) = record else {
        return Err(corrupt("a format record", "none"));
    };

    let id = decode(&record)?.store_id;
    let wrong_length =
        |id: Vec<u8>| corrupt("a store id of 16 bytes", format!("{} bytes", id.len()));
    id.try_into().map_err(wrong_length)
}

/// Returns the store id in a store's own database.
pub(crate) fn read(rocks: &DB) -> Result<[u8; 16]> {
    let failed = database_error(RocksOp::Read, rocks.path());
    store_id(rocks.get(keys::FORMAT).map_err(failed)?)
}

/// Gives a store's own database a new store id, durably. No other thread may write meanwhile.
pub(crate) fn write_new(rocks: &DB) -> Result<()> {
    let owns_database = true;
    let record = generate(owns_database)?;

    let failed = |op| database_error(op, rocks.path());
    rocks
        .put(keys::FORMAT, record)
        .map_err(failed(RocksOp::Write))?;

    let sync = true;
    rocks.flush_wal(sync).map_err(failed(RocksOp::Sync))
}

/// Returns the first record of a new sync marker for a store's own database. The record declares
/// all writes so far as synced, so the caller must have made them durable.
pub(crate) fn marker_of(rocks: &DB) -> Result<MarkerRecord> {
    let failed = Error::rocks(RocksOp::Read);
    Ok(MarkerRecord {
        store_id: read(rocks)?,
        database_id: DatabaseId::new(&rocks.get_db_identity().map_err(failed)?),
        counter: 1,
        sequence: rocks.latest_sequence_number(),
    })
}

/// Returns the error for a missing or corrupt format record.
pub(crate) fn corrupt(expected: &str, found: impl Into<String>) -> Error {
    Error::corruption(CorruptionKind::FormatRecord, "/format", expected, found)
}
