//! Keeps the child of a `fork` away from the stores.
//!
//! A child has only the thread that has forked. It lacks the threads of each open store, and
//! RocksDB's thread pools, which outlive every database. RocksDB never starts those again, so the
//! child's first flush would wait forever, even in a new store. The child also shares the open
//! files and their locks with its parent, so it must not close an inherited store either.

use std::sync::OnceLock;

use forkguard::atfork::Guard;

use crate::error::{Error, Reason, Result};

/// Set once this process or an ancestor has threads that a store needs.
static SINCE_FIRST_THREAD: OnceLock<Guard> = OnceLock::new();

/// Records that such threads are about to start, which bars the children of later forks.
pub(crate) fn watch() {
    // The registration fails only without memory. The next open tries again.
    if let Ok(guard) = Guard::try_new() {
        SINCE_FIRST_THREAD.get_or_init(|| guard);
    }
}

/// Returns whether this process was forked after [`watch`]. This makes no system call.
#[inline]
pub(crate) fn is_child() -> bool {
    // A guard reports each fork only once, so ask a copy, which is one integer.
    SINCE_FIRST_THREAD
        .get()
        .is_some_and(|guard| guard.clone().detected_fork())
}

/// Fails with [`Reason::Forked`] in such a [child](is_child).
#[inline]
pub(crate) fn check() -> Result<()> {
    if is_child() {
        return Err(Error(Reason::Forked));
    }
    Ok(())
}
