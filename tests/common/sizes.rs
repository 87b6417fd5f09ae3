//! The sizes of tests, which `make fullsize` raises to those of real use.

use raft_rocks_testkit::environment::var;

pub fn is_full_size() -> bool {
    var("RAFT_ROCKS_FULL_SIZE").unwrap_or(false)
}

/// Returns a sixteenth of a size or rate, or all of it with `RAFT_ROCKS_FULL_SIZE=true`.
pub fn scaled(full_size: u64) -> u64 {
    if is_full_size() {
        full_size
    } else {
        full_size / 16
    }
}
