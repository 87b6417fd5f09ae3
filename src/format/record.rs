//! Encodes and decodes the values in the database, which are versioned and checksummed records.
//!
//! A group has *entries*, *state records* (one per kind of [`Meta`], such as the hard state) and
//! *metadata records* (named values of the application). The store also has one format record, the
//! extents of the segment map, and *progress records*, which are lists of varints. The payload of
//! an entry is shown below, that of a metadata record is the plain value, and all other payloads
//! are protobuf messages.
//!
//! Every value starts with an envelope of eight bytes. Integers are big-endian.
//!
//! ```text
//!  0        1      2       4          8
//! +--------+------+-------+----------+-----------------------------+
//! | format | kind | flags | CRC-32C  | payload                     |
//! +--------+------+-------+----------+-----------------------------+
//!
//! entry (kind 0x10 + entry type; flag 1: the deprecated `sync_log`; flag 2: compressed data)
//!  0        1      2       4          8      16               20
//! +--------+------+-------+----------+------+----------------+---------+------+
//! | 1      | 0x1t | flags | CRC-32C  | term | context length | context | data |
//! +--------+------+-------+----------+------+----------------+---------+------+
//! ```
//!
//! Invariants:
//! 1. The checksum covers format, kind and flags, the group id, an index and the payload. Group id
//!    and index come from the key, so a record that is stored under the wrong key is refused. In
//!    place of an index, state records use 0, and metadata records the checksum of their name.
//! 2. Every flipped bit is detected: CRC-32C detects all single-bit errors at any length.
//! 3. Decoding never panics, for any input.
//! 4. `decode(encode(x)) == x`. The index of an entry is stored in its key only.

mod codec;
mod encoded_index;
mod entry;
mod envelope;
mod payloads;
mod progress;

pub use self::codec::*;
pub(crate) use self::encoded_index::EncodedIndex;
pub use self::entry::*;
#[cfg(any(test, feature = "tools"))]
pub use self::envelope::*;
pub use self::payloads::*;
pub use self::progress::*;
#[cfg(feature = "tools")]
pub use super::progress::Progress;
#[cfg(doc)]
use crate::format::keys::Meta;

/// The format version of a store with its own database ([Storage format]). An open refuses any
/// higher version.
///
/// [Storage format]: crate::docs::format
pub const STORE_VERSION: u32 = 8;

/// The lowest format version that opens. It lacks only progress records, so it is also the version
/// of a store in a borrowed database.
pub const STORE_VERSION_MIN: u32 = 7;

#[cfg(test)]
mod tests;
