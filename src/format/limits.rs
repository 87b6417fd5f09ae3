//! The limits of the size of a write and of its parts. docs/store/limits.md lists them for users.

use crate::error::{Error, Reason, Result};

/// The most bytes of an entry's data and context, of a key and its value, or of the two bounds of a
/// deleted range: 4,095 MiB. It holds for every write.
// RocksDB sums up the lengths of a record in 32 bits without a check (`MemTable::Add`), and so it
// does for a block of an SST file. The last MiB is for headers and for the rest of that block.
pub const RECORD_BYTES_MAX: u64 = 4095 << 20;

/// The most bytes of the key of a put, or of the name of a metadata record: 8 MiB. It does not hold
/// for [replicated](crate::Batch::replicated) data.
// RocksDB keeps many copies of a key, in its indexes and in its list of files.
pub const KEY_BYTES_MAX: u64 = 8 << 20;

/// The most bytes of one atomic write: 4 GiB. It does not hold for
/// [replicated](crate::Batch::replicated) data.
pub const WRITE_BYTES_MAX: u64 = 4 << 30;

/// The most voters and learners of a new group: 4,096. It does not hold for
/// [replicated](crate::Batch::replicated) data, so check your proposals against it.
// raft-rs 0.7 needs quadratic time to restore or change a configuration.
pub const MEMBERS_MAX: usize = 4096;

/// Refuses a new record whose two fields together exceed [`RECORD_BYTES_MAX`].
#[inline]
pub(crate) fn check_record(what: &'static str, first: &[u8], second: &[u8]) -> Result<()> {
    let len = first.len() + second.len();
    if len as u64 > RECORD_BYTES_MAX {
        return Err(Error(Reason::TooLong { what, len }));
    }
    Ok(())
}

/// Refuses an encoded value of about 4 GiB or more, which RocksDB's C interface would silently drop
/// from a batch. Unlike [`check_record`], it accepts all that is stored already.
#[inline]
pub(crate) fn check_len(what: &'static str, len: usize) -> Result<()> {
    // RocksDB stores lengths in 32 bits, and appends 8 bytes with a sequence number to each key.
    if u32::try_from(len).is_ok_and(|len| len <= u32::MAX - 8) {
        return Ok(());
    }
    Err(Error(Reason::TooLong { what, len }))
}
