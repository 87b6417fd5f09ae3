//! A machine without rows, whose commands choose their outputs and failures.

use std::io::{Read, Write};

use raft_rocks_node::{Context, MachineResult, StateMachine};

/// Returns each command twice, so that an output can exceed the largest message.
#[derive(Default)]
pub struct Echo;

impl StateMachine for Echo {
    type Output = Vec<u8>;

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        match command.as_slice() {
            b"reject" => return Err("not today".into()),
            b"reject at length" => return Err("🦀\n".repeat(50_000).into()),
            b"panic in the check" => panic!("as commanded"),
            b"empty" => command.clear(),
            b"inflate" => command.resize(4 << 20, 0),
            b"stamp" => command.extend(b" 12:00;"),
            _ => {}
        }
        Ok(())
    }

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        match command {
            b"fail" => Err("as commanded".into()),
            b"panic" => panic!("as commanded"),
            b"silence" => Ok(Vec::new()),
            _ => Ok(command.repeat(2)),
        }
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }
}

/// Returns a command in which swapped chunks would show.
pub fn patterned(len: usize) -> Vec<u8> {
    let mut command = Vec::from_iter(0..251).repeat(len.div_ceil(251));
    command.truncate(len);
    command
}
