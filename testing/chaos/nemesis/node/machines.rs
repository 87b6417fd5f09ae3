//! The registers, in memory and in the store.
//!
//! A command is a key and a value, and a row is a value and a version. Both end with noise that
//! follows from their numbers.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use raft_rocks::DatabaseReader;
use raft_rocks_node::{Context, FrozenState, MachineResult, RowMachine, StateMachine};

use crate::protocol::{KEYS, Register};

pub const FAMILY: &str = "registers";

/// Makes the log outgrow the state within a short fault, so that its victim needs a snapshot.
const COMMAND_LEN: usize = 8 << 10;
/// Gives a snapshot 128 KiB, which take several chunks and a file of their own.
const ROW_LEN: usize = 2 << 10;

/// A machine whose commands swap a register, and return its old row.
pub trait Registers: StateMachine<Output = Vec<u8>> + Default + Send + 'static {
    fn get(&self, rows: &DatabaseReader, key: u64) -> MachineResult<Register>;

    /// Returns the number of calls of `reload`, which follows the start and each restore.
    fn reloads(&self) -> u64;
}

pub fn encode_command(key: u64, value: u64) -> Vec<u8> {
    encode_pair(key, value, COMMAND_LEN)
}

/// Returns the key and the value.
pub fn decode_command(command: &[u8]) -> MachineResult<[u64; 2]> {
    decode_pair(command, COMMAND_LEN)
}

/// Returns two numbers, followed by noise up to `len`.
pub fn encode_pair(first: u64, second: u64, len: usize) -> Vec<u8> {
    let mut bytes = [first, second].map(u64::to_be_bytes).concat();
    let mut noise = vec![0; len - bytes.len()];
    fastrand::Rng::with_seed(first ^ second).fill(&mut noise);

    bytes.append(&mut noise);
    bytes
}

/// Reverses [`encode_pair`], and checks each byte.
pub fn decode_pair(bytes: &[u8], len: usize) -> MachineResult<[u64; 2]> {
    let [first, second, ..] = bytes.as_chunks().0 else {
        return Err("a command or row is truncated".into());
    };

    let first = u64::from_be_bytes(*first);
    let second = u64::from_be_bytes(*second);
    if bytes != encode_pair(first, second, len) {
        return Err("a command or row is altered".into());
    }
    Ok([first, second])
}

pub fn encode_row(register: Register) -> Vec<u8> {
    encode_pair(register.value, register.version, ROW_LEN)
}

pub fn decode_row(row: Option<&[u8]>) -> MachineResult<Register> {
    let Some(row) = row else {
        return Ok(Register::default());
    };
    let [value, version] = decode_pair(row, ROW_LEN)?;
    Ok(Register { value, version })
}

#[derive(Clone, Default)]
pub struct InMemory {
    registers: BTreeMap<u64, Register>,
    reloads: u64,
}

impl InMemory {
    fn register(&self, key: u64) -> Register {
        self.registers.get(&key).copied().unwrap_or_default()
    }

    fn write(&self, out: &mut dyn Write) -> MachineResult<()> {
        for key in 0..KEYS {
            out.write_all(&encode_row(self.register(key)))?;
        }
        Ok(())
    }
}

impl StateMachine for InMemory {
    type Output = Vec<u8>;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<Vec<u8>> {
        let [key, value] = decode_command(command)?;
        let old = self.register(key);

        let version = old.version + 1;
        self.registers.insert(key, Register { value, version });
        Ok(encode_row(old))
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        self.write(out)
    }

    fn freeze(&mut self, _: &Context) -> MachineResult<Option<FrozenState>> {
        let frozen = self.clone();
        Ok(Some(Box::new(move |out| frozen.write(out))))
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        let mut row = [0; ROW_LEN];
        for key in 0..KEYS {
            snapshot.read_exact(&mut row)?;
            self.registers.insert(key, decode_row(Some(&row))?);
        }
        Ok(())
    }

    fn reload(&mut self, _: &Context) -> MachineResult<()> {
        self.reloads += 1;
        Ok(())
    }
}

impl Registers for InMemory {
    fn get(&self, _: &DatabaseReader, key: u64) -> MachineResult<Register> {
        Ok(self.register(key))
    }

    fn reloads(&self) -> u64 {
        self.reloads
    }
}

#[derive(Default)]
pub struct InStore {
    reloads: u64,
}

impl RowMachine for InStore {
    type Output = Vec<u8>;

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Vec<u8>> {
        let [key, value] = decode_command(command)?;
        let key = key.to_be_bytes();
        let old = decode_row(context.get(FAMILY, key)?.as_deref())?;

        let version = old.version + 1;
        context.put(FAMILY, key, encode_row(Register { value, version }));
        Ok(encode_row(old))
    }

    fn reload(&mut self, _: &Context) -> MachineResult<()> {
        self.reloads += 1;
        Ok(())
    }
}

impl Registers for InStore {
    fn get(&self, rows: &DatabaseReader, key: u64) -> MachineResult<Register> {
        decode_row(rows.get(FAMILY, key.to_be_bytes())?.as_deref())
    }

    fn reloads(&self) -> u64 {
        self.reloads
    }
}
