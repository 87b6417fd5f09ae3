//! The driver's part of a snapshot, in front of the machine's data: index, configuration,
//! membership and sessions.
//!
//! ```text
//! magic (8) | length (4) | header | length (4) | sessions | data of the state machine
//! ```

use std::io::Read;

use prost::Message;

use crate::model::error::{Error, Result, decode};
use crate::model::membership::Membership;
use crate::model::retention::LogUsage;
use crate::model::sessions::SessionRecord;

/// The name of this data in errors.
const HEADER: &str = "snapshot header";
const MAGIC: &[u8; 8] = b"RRDRIV\0\x01";
/// The maximum size of the header or the sessions. Even the maximum number of sessions with their
/// outputs needs less.
const PART_BYTES_MAX: u32 = 128 << 20;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct SnapshotHeader {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// An encoded `ConfState`.
    #[prost(bytes = "vec", tag = "2")]
    pub conf_state: Vec<u8>,
    #[prost(message, required, tag = "3")]
    pub membership: Membership,
    #[prost(message, required, tag = "4")]
    pub usage: LogUsage,
}

#[derive(Clone, PartialEq, Message)]
struct SessionRecords {
    #[prost(message, repeated, tag = "1")]
    sessions: Vec<SessionRecord>,
}

/// Encodes everything in front of the machine's data.
pub(crate) fn encode(header: &SnapshotHeader, sessions: Vec<SessionRecord>) -> Result<Vec<u8>> {
    let sessions = SessionRecords { sessions };
    let parts = [header.encode_to_vec(), sessions.encode_to_vec()];
    let mut encoded = MAGIC.to_vec();
    for part in parts {
        let len = u32::try_from(part.len()).map_err(|e| Error::format(HEADER, e))?;
        encoded.extend(len.to_be_bytes());
        encoded.extend(part);
    }
    Ok(encoded)
}

/// Reads the header. The sessions follow it.
pub(crate) fn read_header(reader: &mut impl Read) -> Result<SnapshotHeader> {
    let mut magic = [0; 8];
    reader.read_exact(&mut magic).map_err(read_error)?;
    if magic != *MAGIC {
        return Err(Error::format(HEADER, format!("magic {magic:02x?}")));
    }
    read_part(reader)
}

/// Reads the sessions. The machine's data follows them.
pub(crate) fn read_sessions(reader: &mut impl Read) -> Result<Vec<SessionRecord>> {
    Ok(read_part::<SessionRecords>(reader)?.sessions)
}

/// Reads a length, and then a message of that length.
fn read_part<T: Message + Default>(reader: &mut impl Read) -> Result<T> {
    let mut len = [0; 4];
    reader.read_exact(&mut len).map_err(read_error)?;
    let len = u32::from_be_bytes(len);
    if len > PART_BYTES_MAX {
        return Err(Error::format(HEADER, format!("length {len}")));
    }

    let mut part = Vec::new();
    reader
        .take(len.into())
        .read_to_end(&mut part)
        .map_err(read_error)?;
    decode(HEADER, &part)
}

/// Unwraps the store's error from a failed read. Any other failure means an invalid format.
fn read_error(error: std::io::Error) -> Error {
    match error.downcast() {
        Ok(store_error) => Error::Store(store_error),
        Err(other) => Error::format(HEADER, other),
    }
}
