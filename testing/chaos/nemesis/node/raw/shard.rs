//! The registers of one group.

use std::collections::BTreeMap;
use std::io::Read;

use raft_rocks::{Batch, RaftMachineStorage};
use raft_rocks_node::MachineResult;

use crate::node::machines::{FAMILY, decode_pair, decode_row, encode_pair, encode_row};
use crate::protocol::{GROUPS, KEYS, Register};

pub fn group_of(key: u64) -> u64 {
    key % GROUPS
}

/// The registers are always read from memory, because a submitted row may not be readable yet.
#[derive(Clone)]
pub struct Shard {
    registers: BTreeMap<u64, Register>,
    /// The size of a register in a snapshot.
    record_len: usize,
}

impl Shard {
    pub fn new(group: u64) -> Self {
        let keys = (0..KEYS).filter(|key| group_of(*key) == group);
        Shard {
            registers: keys.map(|key| (key, Register::default())).collect(),
            // The snapshots of odd groups exceed 64 KiB, so the store keeps them in files.
            record_len: if group % 2 == 1 { 9 << 10 } else { 1 << 10 },
        }
    }

    pub fn get(&self, key: u64) -> Register {
        self.registers.get(&key).copied().unwrap_or_default()
    }

    /// Stores a value, and returns the old register.
    pub fn swap(&mut self, key: u64, value: u64) -> MachineResult<Register> {
        let register = self
            .registers
            .get_mut(&key)
            .ok_or("a command belongs to another group")?;
        let version = register.version + 1;
        Ok(std::mem::replace(register, Register { value, version }))
    }

    /// Returns the data of a snapshot.
    pub fn encode(&self) -> Vec<u8> {
        let mut data = Vec::new();
        for register in self.registers.values() {
            data.extend(encode_pair(
                register.value,
                register.version,
                self.record_len,
            ));
        }
        data
    }

    pub fn restore(&mut self, mut snapshot: impl Read) -> MachineResult<()> {
        let mut record = vec![0; self.record_len];
        for register in self.registers.values_mut() {
            snapshot.read_exact(&mut record)?;
            let [value, version] = decode_pair(&record, self.record_len)?;
            *register = Register { value, version };
        }
        Ok(())
    }

    pub fn load_rows(&mut self, storage: &RaftMachineStorage) -> MachineResult<()> {
        for (key, register) in &mut self.registers {
            let row = storage.store().database().get(FAMILY, key.to_be_bytes())?;
            *register = decode_row(row.as_deref())?;
        }
        Ok(())
    }

    /// Adds a row for each register that differs from `before`.
    pub fn put_changes<'a>(&self, before: &Shard, mut batch: Batch<'a>) -> Batch<'a> {
        for (&key, &register) in &self.registers {
            if register != before.get(key) {
                batch = batch.put(FAMILY, key.to_be_bytes(), encode_row(register));
            }
        }
        batch
    }
}
