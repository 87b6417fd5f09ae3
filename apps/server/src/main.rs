//! `raft-rocks-server`: a node of a replicated key-value store.

use std::process::ExitCode;

fn main() -> ExitCode {
    raft_rocks_server::cli::main()
}
