//! Measures the free disk space.

use std::path::Path;

/// The highest result of [`free_bytes`]. It is far below `u64::MAX`, so that sums of the disk space
/// that the store reserves for its writes cannot overflow.
const FREE_BYTES_MAX: u64 = 1 << 56;

/// Returns the disk space that is free for users other than root, in bytes. A file system that
/// cannot be queried or that reports no size, such as ramfs, counts as never full.
#[allow(
    clippy::useless_conversion,
    reason = "the types differ between systems"
)]
pub(crate) fn free_bytes(dir: &Path) -> u64 {
    match nix::sys::statvfs::statvfs(dir) {
        Ok(stat) if stat.blocks() > 0 => {
            let free_blocks = u64::from(stat.blocks_available());
            let block_len = u64::from(stat.fragment_size());
            free_blocks.saturating_mul(block_len).min(FREE_BYTES_MAX)
        }
        _ => FREE_BYTES_MAX,
    }
}
