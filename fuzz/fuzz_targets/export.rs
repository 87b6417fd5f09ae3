//! The decoder of exports of rows never panics, and the rows that it accepts survive an export.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    raft_rocks::internal::fuzz_export(bytes);
});
