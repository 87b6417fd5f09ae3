//! The program `raft-rocks-ctl`.

use std::process::ExitCode;

fn main() -> ExitCode {
    raft_rocks_ctl::main()
}
