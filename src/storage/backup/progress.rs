//! The progress of a backup or a restore.

/// An observer of a backup or a restore. Each stage lasts until the next one begins. By default, a
/// method does nothing.
pub trait CopyProgress {
    /// Begins the stage that copies or links files of `_bytes` bytes in total.
    fn begin_files(&self, _bytes: u64) {}

    /// Begins the stage that verifies logs with `_entries` entries in total.
    fn begin_logs(&self, _entries: u64) {}

    /// Begins a stage of other checks, whose length is unknown.
    fn begin_checks(&self) {}

    /// Counts further bytes or entries of the present stage.
    fn advance(&self, _count: u64) {}
}

/// The observer of a copy whose caller wants no progress.
pub(crate) struct Unobserved;

impl CopyProgress for Unobserved {}
