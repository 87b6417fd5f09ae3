//! Replaces corrupt SST files of the states with the copy in memory.

use super::{Own, fifo};
use crate::config::STATE_COLUMN_FAMILY;
use crate::error::Result;

/// Writes all states again from memory if one of their SST files is corrupt, at most once per
/// open. The next open then need not read that file, and a close deletes it.
///
/// # Errors
/// As a write.
pub(crate) fn replace_corrupt_states(db: &Own) -> Result<()> {
    let subsystems = &db.subsystems;
    let is_corrupt = subsystems
        .health
        .is_compaction_suspended(STATE_COLUMN_FAMILY);
    if is_corrupt && db.replaced_states.old_ssts.get().is_none() {
        let old = fifo::OldSsts::of(&subsystems.families.rocks, STATE_COLUMN_FAMILY)?;
        write_states_again(db)?;
        db.replaced_states.old_ssts.get_or_init(|| old);
    }
    Ok(())
}

/// Durably replaces the contents of the family of the states with the copy in memory.
pub(crate) fn write_states_again(db: &Own) -> Result<()> {
    let subsystems = &db.subsystems;
    let mut writer = subsystems.wal.lock();
    let changes = db.segments.copy_states()?;
    db.writer.write(&mut writer, &[changes.finish()])?;
    drop(writer);

    subsystems.wal.sync()
}
