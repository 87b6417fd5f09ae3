//! The reader of an SST file's footer and meta blocks never panics.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    raft_rocks::internal::fuzz_sst_end(bytes);
});
