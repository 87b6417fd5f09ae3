//! `raft-rocks-server`: a node of a replicated key-value store for Redis clients.

use std::process::ExitCode;

/// Entries are allocated on one thread and freed on another, which glibc's allocator does slowly.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> ExitCode {
    raft_rocks_server::cli::main(std::env::args_os())
}
