//! The check that the fast path of an [`extension`](super::extension) equals the general path.

use super::encode::WriteEncoder;
use super::encoded::Effect;
use super::extension::{ExtensionKeys, LogEnd};
use super::request::Write;
use crate::db::Db;
use crate::format::write_batch::{BatchJoiner, EncodedBatch};
use crate::log::group_state::GroupState;

/// Returns whether both paths give the same result for an extension from `state` to `end`.
pub(crate) fn paths_agree(
    db: &Db,
    keys: &mut ExtensionKeys,
    state: &GroupState,
    write: &Write<'_>,
    end: &LogEnd,
) -> bool {
    let mut fast = WriteEncoder::new(db, 0);
    let mut general = WriteEncoder::new(db, 0);
    let mut fast_effect = match fast.add_extension(keys, write, end) {
        Ok(Some(effect)) => effect,
        // The write takes only the general path.
        Ok(None) => return true,
        Err(_) => return false,
    };
    let Ok(Some(mut general_effect)) = general.add_write(keys.group, state, write, None) else {
        return false;
    };
    let (Some(fast), Some(general)) = (fast.finish().changes, general.finish().changes) else {
        return false;
    };

    // The keys differ if another writer has begun a segment between the two encodings, so this
    // compares the bytes that the writer would pass to RocksDB.
    let segment = db.layout().latest_segment();
    let summary = |changes: &EncodedBatch, effect: &Effect| {
        (
            bytes_in_segment(changes, segment),
            effect.sync,
            effect.unchanged_up_to,
            effect.next_state(state),
        )
    };

    summary(&fast, &fast_effect) == summary(&general, &general_effect)
        && fast.states().eq(general.states())
        && fast.entries() == general.entries()
        && fast_effect.appended() == general_effect.appended()
}

/// Returns the bytes that RocksDB would get for a write if its entries went to `segment`, whose
/// number is a part of their keys. Without a segment, returns the bytes unchanged.
fn bytes_in_segment(changes: &EncodedBatch, segment: Option<u64>) -> Vec<u8> {
    let Some(segment) = segment else {
        return changes.bytes().to_vec();
    };

    let mut buffer = Vec::new();
    let mut joined = BatchJoiner::new(&mut buffer);
    let mut cursor = joined.begin(changes);
    for change in changes.entries() {
        // The callback gets the record of each entry, which is not needed here.
        joined.add_through(&mut cursor, change, segment, |_| {});
    }
    joined.finish(cursor);
    joined.bytes().to_vec()
}
