use std::path::PathBuf;

use raft_rocks::raft::eraftpb::{ConfState, Entry};

use super::machine::{Counters, Machine, counter_of, decode, encode, stored_snapshot};
use super::support::{RaftMachineStorage, Result, replace_file};

/// Data outside the store; a file stands for the application's database here. The data is synced
/// together with its own index first, and the store follows. After a crash between the two writes,
/// the data is ahead, and the node passes these entries again.
pub struct Elsewhere {
    file: PathBuf,
    index: u64,
    counters: Counters,
}

impl Elsewhere {
    /// Reads the data. It must not pass its index to the store or to `Config::applied`: the node
    /// would skip the configuration changes up to there.
    pub fn open(file: PathBuf) -> Result<Self> {
        let (mut index, mut counters) = (0, Counters::new());
        if file.try_exists()? {
            let text = std::fs::read_to_string(&file)?;
            let (first, rest) = text.split_once('\n').ok_or("the data has no index")?;
            (index, counters) = (first.parse()?, decode(rest)?);
        }
        Ok(Elsewhere {
            file,
            index,
            counters,
        })
    }

    fn save(&self) -> Result<()> {
        let text = format!("{}\n{}", self.index, encode(&self.counters));
        Ok(replace_file(&self.file, text.as_bytes())?)
    }
}

impl Machine for Elsewhere {
    fn restore(&mut self, storage: &RaftMachineStorage) -> Result<()> {
        if let Some(snapshot) = stored_snapshot(storage, self.index + 1)? {
            (self.index, self.counters) = snapshot;
            self.save()?;
        }
        if self.index < storage.applied_index() {
            return Err("the data lacks applied entries; replace the node under a new id".into());
        }
        Ok(())
    }

    fn apply(
        &mut self,
        storage: &RaftMachineStorage,
        entries: &[Entry],
        members: &ConfState,
    ) -> Result<()> {
        let Some(last) = entries.last() else {
            return Ok(());
        };
        if last.index > self.index {
            let new = entries.iter().filter(|entry| entry.index > self.index);
            for name in new.filter_map(counter_of) {
                *self.counters.entry(name).or_default() += 1;
            }
            self.index = last.index;
            self.save()?;
        }
        let batch = storage
            .batch()
            .set_applied_and_conf_state(last.index, members);
        Ok(batch.write_unsynced()?)
    }

    fn read(&self, _: &RaftMachineStorage) -> Result<(u64, Counters)> {
        Ok((self.index, self.counters.clone()))
    }
}
