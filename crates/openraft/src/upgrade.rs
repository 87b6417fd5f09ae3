//! Converts the groups of earlier versions, which kept vote and purged log id in a column family, and
//! encoded entries with postcard.
//!
//! Invariants:
//! 1. One atomic write moves the records of a group, so they are in exactly one place. It needs no sync,
//!    because no later write survives without it.
//! 2. A purge moves the start of the log. A purged log id of a log that starts at the engine's index 1
//!    therefore belongs to a destroyed group.
//! 3. A vote is always kept: a group that was created again may have cast it, and would vote twice without it.

use parking_lot::Mutex;
use raft_rocks::{Batch, Error, RaftMachineStorage, RaftStore, Result};

use crate::codec::{Codec, Postcard};
use crate::encoding::{PURGED, VOTE, decode_entry, encode_entry, is_postcard, postcard_record};
use crate::types::Types;

/// The column family in which earlier versions kept votes and purged log ids. New stores do not need it.
pub const FAMILY: &str = "openraft";

const OLD_VOTE: &str = "vote";
const OLD_PURGED: &str = "purged";

/// The size of the largest log that is encoded again, in bytes. It must fit one write, because an append
/// deletes all later entries.
const CONVERTED_BYTES_MAX: u64 = 64 << 20;

/// Held while old records are moved: a second, delayed move would replace a newer vote.
static MOVING: Mutex<()> = Mutex::new(());

/// Moves the votes that an earlier version has stored into their groups; does nothing in a new store.
///
/// `LogStorage::new` does this for its group. Call this function before
/// [`RaftStore::groups`] or [`RaftStore::destroy_group`], which do not know the old records.
///
/// # Errors
/// As [`RaftStore::group`] and [`Batch::write`], for the first group that fails; the others are moved.
pub fn upgrade(store: &RaftStore) -> Result<()> {
    let database = store.database();
    let rows = match database.scan(FAMILY, ..) {
        Err(Error::ColumnFamily { .. }) => return Ok(()),
        rows => rows?,
    };
    let mut result = Ok(());
    for row in rows {
        if let Some(id) = row?.0.first_chunk() {
            let group = store.group(u64::from_be_bytes(*id));
            result = result.and(group.and_then(|group| move_records(&group)));
        }
    }
    result
}

/// Deletes the log and the vote of a group in one durable write. Unlike [`RaftStore::destroy_group`], it
/// needs no [`upgrade()`] before it. A damaged group of an earlier version takes two writes: repeat an
/// interrupted call for it.
///
/// # Errors
/// As [`RaftStore::destroy_group`].
pub fn destroy(store: &RaftStore, id: u64) -> Result<()> {
    if old_records(store, id)? != [None, None] {
        match store.group(id) {
            Err(e) if e.is_damage() => {
                store.destroy_group(id)?;
                delete_old_records(&store.group(id)?)
                    .must_sync(true)
                    .write()?;
            }
            group => move_records(&group?)?,
        }
    }
    store.destroy_group(id)
}

/// Moves the old records of a group into its metadata, except the purged log id of a destroyed group.
pub(crate) fn move_records(group: &RaftMachineStorage) -> Result<()> {
    let _moving = MOVING.lock();
    let [vote, purged] = old_records(group.store(), group.group_id())?;
    if vote.is_none() && purged.is_none() {
        return Ok(());
    }
    let was_destroyed = group.log_range().start == 1;
    let mut batch = delete_old_records(group);
    if let Some(vote) = vote {
        batch = batch.put_metadata(VOTE, postcard_record(&vote));
    }
    if let Some(purged) = purged.filter(|_| !was_destroyed) {
        batch = batch.put_metadata(PURGED, postcard_record(&purged));
    }
    batch.write_unsynced()
}

/// Returns the old vote and purged log id of a group.
fn old_records(store: &RaftStore, id: u64) -> Result<[Option<Vec<u8>>; 2]> {
    let get = |name| match store.database().get(FAMILY, old_key(id, name)) {
        Err(Error::ColumnFamily { .. }) => Ok(None),
        found => found,
    };
    Ok([get(OLD_VOTE)?, get(OLD_PURGED)?])
}

fn delete_old_records(group: &RaftMachineStorage) -> Batch<'_> {
    let key = |name| old_key(group.group_id(), name);
    group
        .batch()
        .delete(FAMILY, key(OLD_VOTE))
        .delete(FAMILY, key(OLD_PURGED))
}

fn old_key(id: u64, name: &str) -> Vec<u8> {
    [&id.to_be_bytes()[..], name.as_bytes()].concat()
}

/// Warns if a log begins or ends with an entry without names, unless the application has chosen that.
pub(crate) fn warn_of_postcard(group: &RaftMachineStorage, codec: &str) {
    let log = group.log_range();
    // A damaged entry is reported when openraft needs it.
    let is_old = |index| {
        let read = group.read_entries(index..log.end, 0);
        read.is_ok_and(|entries| entries.iter().any(is_postcard))
    };
    if codec != Postcard::NAME && !log.is_empty() && (is_old(log.start) || is_old(log.end - 1)) {
        log::warn!(
            "group {} has entries that are encoded with postcard; do not change their types until they are \
             purged, or converted with LogStorage::convert_entries",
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
        let converted = entries
            .iter()
            .take_while(|entry| !is_postcard(entry))
            .count();
        if converted > 0 {
            rest.start += converted as u64;
            continue;
        }
        if entries.len() as u64 != rest.end - rest.start {
            return Ok(false);
        }
        // Also the later entries, so that the last one shows the application's codec.
        for entry in &mut entries {
            let decoded = decode_entry::<T>(codec, group.group_id(), entry)?;
            let new = encode_entry::<T>(codec, &decoded)?;
            (entry.data, entry.context) = (new.data, new.context);
        }
        group.append(&entries)?;
        return Ok(!entries.iter().any(is_postcard));
    }
    Ok(true)
}
