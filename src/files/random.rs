//! Random ids, from the system's random source.

use crate::error::{Error, Reason, Result};

/// Returns the id of a new store, group or WAL directory.
pub(crate) fn random_id() -> Result<[u8; 16]> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|e| Error(Reason::RandomSource { source: e.into() }))?;
    Ok(id)
}
