//! The format record: a store's format version and id.

use rocksdb::DB;

use super::options::database_error;
use crate::error::{CorruptionKind, Error, Reason, Result, RocksOp};
use crate::files::random::random_id;
use crate::files::sync_marker::SyncMarker;
use crate::files::sync_marker::slot::{self, DatabaseId, MarkerRecord};
use crate::format::keys;
use crate::format::record::{self, STORE_VERSION, STORE_VERSION_MIN, StoreFormat};

/// Returns the record of a new store, with a random id.
pub(crate) fn generate(owns_database: bool) -> Result<StoreFormat> {
    Ok(StoreFormat {
        version: if owns_database {
            STORE_VERSION
        } else {
            STORE_VERSION_MIN
        },
        store_id: random_id()?.to_vec(),
        owns_database,
        ..StoreFormat::default()
    })
}

/// Decodes the record.
///
/// # Errors
/// [`Reason::UnsupportedFormat`]; [`Reason::Corruption`]: the record is corrupt.
pub(crate) fn decode(bytes: &[u8]) -> Result<StoreFormat> {
    let format = record::decode_format(bytes)
        .map_err(|corruption| corruption.at(CorruptionKind::FormatRecord, "/format"))?;

    match format.version {
        STORE_VERSION_MIN..=STORE_VERSION => Ok(format),
        found => Err(Error(Reason::UnsupportedFormat {
            found,
            supported: STORE_VERSION,
        })),
    }
}

/// Like [`decode`], for a record whose absence is corruption.
pub(crate) fn decode_present(record: Option<Vec<u8>>) -> Result<StoreFormat> {
    decode(&record.ok_or_else(|| corrupt("a format record", "none"))?)
}

/// Returns the store id in an encoded format record. A missing record is corruption.
pub(crate) fn store_id(record: Option<Vec<u8>>) -> Result<[u8; 16]> {
    let id = decode_present(record)?.store_id;
    let wrong_length =
        |id: Vec<u8>| corrupt("a store id of 16 bytes", format!("{} bytes", id.len()));
    id.try_into().map_err(wrong_length)
}

/// Returns the store id in a store's own database.
pub(crate) fn read(rocks: &DB) -> Result<[u8; 16]> {
    store_id(read_encoded(rocks)?)
}

fn read_encoded(rocks: &DB) -> Result<Option<Vec<u8>>> {
    let failed = database_error(RocksOp::Read, rocks.path());
    rocks.get(keys::FORMAT).map_err(failed)
}

/// Gives a store's own database its first store id, durably. No other thread may write meanwhile.
pub(crate) fn write_new(rocks: &DB) -> Result<()> {
    let owns_database = true;
    write(rocks, &generate(owns_database)?)
}

/// Like [`write_new`], for a store that has had another id and may lack its later writes.
pub(crate) fn write_renewed(rocks: &DB) -> Result<()> {
    let owns_database = true;
    let renewed = StoreFormat {
        is_renewed: true,
        ..generate(owns_database)?
    };
    write(rocks, &renewed)
}

/// Durably raises the format version of a store's own database to [`STORE_VERSION`]. The marker
/// comes first, because an older release reads it before it changes any file. If a crash interrupts
/// this, the next open repeats it. No other thread may write meanwhile.
pub(crate) fn upgrade(rocks: &DB, marker: &SyncMarker) -> Result<()> {
    let format = decode_present(read_encoded(rocks)?)?;
    if format.version == STORE_VERSION && marker.last().version == slot::VERSION {
        return Ok(());
    }

    marker.upgrade()?;
    let upgraded = StoreFormat {
        version: STORE_VERSION,
        ..format
    };
    write(rocks, &upgraded)?;

    let path = rocks.path().display();
    log::info!("upgraded {path} to format {STORE_VERSION}, which earlier releases refuse");
    marker.record(rocks.latest_sequence_number())
}

fn write(rocks: &DB, format: &StoreFormat) -> Result<()> {
    let failed = |op| database_error(op, rocks.path());
    rocks
        .put(keys::FORMAT, record::encode_format(format))
        .map_err(failed(RocksOp::Write))?;

    let sync = true;
    rocks.flush_wal(sync).map_err(failed(RocksOp::Sync))
}

/// Returns the first record of a new sync marker for a store's own database. The record declares
/// all writes so far as synced, so the caller must have made them durable.
pub(crate) fn marker_of(rocks: &DB) -> Result<MarkerRecord> {
    let failed = Error::rocks(RocksOp::Read);
    Ok(MarkerRecord {
        version: slot::VERSION,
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
