//! The reader of the MANIFEST never panics, and its cuts leave the planned state.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    raft_rocks::internal::fuzz_manifest(bytes);
});
