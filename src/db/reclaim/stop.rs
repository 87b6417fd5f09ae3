//! When the reclaimer gives up its work.

use crate::db::subsystems::Subsystems;
use crate::error::Result;

/// Returns whether a close has to wait until the dead bytes are reclaimed. That is so after a full
/// disk, as long as the reserve file is not restored or RocksDB's compactions are deferred.
pub(crate) fn must_finish(subsystems: &Subsystems) -> bool {
    subsystems.space.lacks_reserve_file() || subsystems.health.defers_compactions()
}

/// Returns whether the store is poisoned, or is closing and need not wait for more space.
pub(crate) fn must_stop(subsystems: &Subsystems) -> bool {
    subsystems.wal.check_poison().is_err()
        || (subsystems.closing.has_begun() && !must_finish(subsystems))
}

/// Runs work that a close may cancel. Returns `Ok` without running it if the thread has to stop
/// already.
pub(crate) fn cancellable(
    subsystems: &Subsystems,
    work: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let unless_stopped = || {
        if must_stop(subsystems) {
            Ok(())
        } else {
            work()
        }
    };
    subsystems.closing.with_long_work(unless_stopped)
}
