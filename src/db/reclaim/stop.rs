//! When the reclaimer gives up its work.

use crate::db::parts::Parts;
use crate::error::Result;

/// Returns whether a close has to wait until the dead bytes are reclaimed. That is so after a full
/// disk, as long as the reserve file is not restored or RocksDB's compactions are deferred.
pub(crate) fn must_finish(parts: &Parts) -> bool {
    parts.space.lacks_reserve_file() || parts.health.defers_compactions()
}

/// Returns whether the store is poisoned, or is closing and need not wait for more space.
pub(crate) fn must_stop(parts: &Parts) -> bool {
    parts.wal.check_poison().is_err() || (parts.closing.has_begun() && !must_finish(parts))
}

/// Runs work that a close may cancel. Returns `Ok` without running it if the thread has to stop
/// already.
pub(crate) fn cancellable(parts: &Parts, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let unless_stopped = || if must_stop(parts) { Ok(()) } else { work() };
    parts.closing.with_long_work(unless_stopped)
}
