//! The reader of WALs never panics, and its cut leaves a valid WAL.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    raft_rocks::internal::fuzz_wal(bytes);
});
