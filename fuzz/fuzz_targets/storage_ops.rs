//! Scripts of storage operations on a store and on its model, with reopens.
//!
//! A finding prints the script; `cargo fuzz run -s none storage_ops <file>` repeats it.
#![no_main]

use std::env;
use std::path::Path;

use libfuzzer_sys::{Corpus, fuzz_target};
use raft_rocks_testkit::model::{SETTINGS_BYTES, STEP_BYTES, Script, check};
use tempfile::TempDir;

fuzz_target!(|bytes: &[u8]| -> Corpus {
    if bytes.len() < SETTINGS_BYTES + STEP_BYTES {
        return Corpus::Reject;
    }

    let script = Script::from_bytes(bytes);
    let dir = new_dir();
    let checked = check(&script, dir.path());
    drop(dir);
    if let Err(divergence) = checked {
        panic!("{divergence}\n\nscript: {script:?}");
    }
    Corpus::Keep
});

/// Scripts open and sync stores many times, so they run in memory where possible.
fn new_dir() -> TempDir {
    let shared_memory = Path::new("/dev/shm");
    let parent = if shared_memory.is_dir() {
        shared_memory.to_owned()
    } else {
        env::temp_dir()
    };
    TempDir::with_prefix_in("raft-rocks-fuzz-", parent).expect("a directory for the store")
}
