//! The format record: a store's format version and id.

use crate::error::{CorruptionKind, Error, Reason, Result};
use crate::format::record::{self, StoreFormat};

/// The oldest format that an open upgrades.
const VERSION_MIN: u32 = 5;

/// Returns the id of a new store or group.
pub(crate) fn random_id() -> Result<[u8; 16]> {
    let mut id = [0; 16];
    getrandom::getrandom(&mut id).map_err(|e| Error(Reason::RandomSource { source: e.into() }))?;
    Ok(id)
}

/// Returns the record of a new store, with a random id.
pub(super) fn generate() -> Result<StoreFormat> {
    Ok(StoreFormat {
        version: record::STORE_VERSION,
        store_id: random_id()?.to_vec(),
        has_sync_marker: false,
        has_state_family: false,
        has_segments: false,
    })
}

/// Decodes the record.
///
/// # Errors
/// [`Reason::UnsupportedFormat`], [`Reason::OutdatedFormat`]; [`Reason::Corruption`]: the record is corrupt.
pub(super) fn decode(bytes: &[u8]) -> Result<StoreFormat> {
    let format = record::decode_format(bytes)
        .map_err(|corruption| corruption.at(CorruptionKind::FormatRecord, "/format"))?;
    let supported = record::STORE_VERSION;
    if format.version < VERSION_MIN {
        let found = format.version;
        return Err(Error(Reason::OutdatedFormat { found }));
    }
    if format.version > supported {
        return Err(Error(Reason::UnsupportedFormat {
            found: format.version,
            supported,
        }));
    }
    Ok(format)
}

/// Returns the store id.
pub(super) fn store_id(format: &StoreFormat) -> Result<[u8; 16]> {
    let id = format.store_id.as_slice();
    id.try_into()
        .map_err(|_| corrupt("a store id of 16 bytes", format!("{} bytes", id.len())))
}

pub(super) fn corrupt(expected: &str, found: impl Into<String>) -> Error {
    Error::corruption(CorruptionKind::FormatRecord, "/format", expected, found)
}
