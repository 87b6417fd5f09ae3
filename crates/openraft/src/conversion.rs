//! Converts entries from postcard, which stores no names, to the codec of the application.

use raft_rocks::RaftMachineStorage;

use crate::codec::{Codec, Postcard};
use crate::encoding::{decode_entry, encode_entry, is_postcard};
use crate::error::Result;
use crate::types::Types;

/// The size of the largest log that is encoded again, in bytes. It must fit one write, because an
/// append deletes all later entries.
const CONVERTED_BYTES_MAX: u64 = 64 << 20;

/// Warns if a log begins or ends with a postcard entry, unless the application has chosen that
/// codec.
pub(crate) fn warn_of_postcard(group: &RaftMachineStorage, codec: &str) {
    let log = group.log_range();
    // Errors are ignored here, because a corrupt entry is reported when openraft needs it.
    let is_postcard_at = |index| {
        // A size limit of 0 reads exactly one entry.
        let read = group.read_entries(index..log.end, 0);
        read.is_ok_and(|entries| entries.iter().any(is_postcard))
    };

    if codec != Postcard::NAME
        && !log.is_empty()
        && (is_postcard_at(log.start) || is_postcard_at(log.end - 1))
    {
        log::warn!(
            "group {} has entries that are encoded with postcard; do not change their types \
             until they are purged, or converted with LogStorage::convert_entries",
            group.group_id()
        );
    }
}

/// Encodes the postcard entries of a log again, and returns whether none remains.
pub(crate) fn convert_entries<T: Types>(
    group: &RaftMachineStorage,
    codec: &dyn Codec<T::Entry>,
) -> Result<bool> {
    let mut rest = group.log_range();
    while !rest.is_empty() {
        let mut entries = group.read_entries(rest.clone(), CONVERTED_BYTES_MAX)?;

        // Skip the entries before the first postcard entry.
        let skipped = entries
            .iter()
            .take_while(|entry| !is_postcard(entry))
            .count();
        if skipped > 0 {
            rest.start += skipped as u64;
            continue;
        }

        // The rest of the log must fit into one write.
        if entries.len() as u64 != rest.end - rest.start {
            return Ok(false);
        }

        // The later entries are encoded again too, so that the last one has the application's
        // codec.
        for entry in &mut entries {
            let decoded = decode_entry::<T>(codec, group.group_id(), entry)?;
            let new = encode_entry::<T>(codec, &decoded)?;
            entry.data = new.data;
            entry.context = new.context;
        }
        group.append(&entries)?;
        return Ok(!entries.iter().any(is_postcard));
    }
    Ok(true)
}
