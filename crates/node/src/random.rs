//! Random ids.

use crate::error::{Error, Result};

/// Returns 16 random bytes from the operating system.
pub(crate) fn random_id() -> Result<[u8; 16]> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|error| Error::io("read random bytes", error.into()))?;
    Ok(id)
}

/// Returns a random number from the operating system.
pub(crate) fn random_number() -> Result<u64> {
    Ok(u128::from_be_bytes(random_id()?) as u64)
}
