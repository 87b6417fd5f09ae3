//! Writes the man pages and shell completions of the tool to a directory. The tool does not contain
//! them, because only packages need them.

use std::ffi::OsString;
use std::io;

use clap_complete::{Shell, generate_to};

fn main() -> io::Result<()> {
    let dir: OsString = std::env::args_os().nth(1).unwrap_or_else(|| ".".into());
    std::fs::create_dir_all(&dir)?;

    let mut command = raft_rocks_ctl::command();
    clap_mangen::generate_to(command.clone(), &dir)?;

    let name = command.get_name().to_owned();
    for shell in [Shell::Bash, Shell::Fish, Shell::Zsh] {
        generate_to(shell, &mut command, &name, &dir)?;
    }
    Ok(())
}
