//! The limits of the size of a record.

use crate::error::{Error, Reason, Result};

/// Refuses a key or value of about 4 GiB or more, which RocksDB's C interface would silently drop
/// from a batch.
#[inline]
pub(crate) fn check_len(what: &'static str, len: usize) -> Result<()> {
    // RocksDB stores lengths in 32 bits, and appends 8 bytes with a sequence number to each key.
    if u32::try_from(len).is_ok_and(|len| len <= u32::MAX - 8) {
        return Ok(());
    }
    Err(Error(Reason::TooLong { what, len }))
}
