use std::collections::BTreeMap;

use raft_rocks::raft::eraftpb::{ConfState, Entry, EntryType};

use super::support::{RaftMachineStorage, Result};

/// The application's data. A command is the name of a counter, and adds 1 to it.
pub type Counters = BTreeMap<String, u64>;

/// A state machine. The implementations differ in the place of their data.
pub trait Machine {
    /// Restores the stored snapshot if the data lacks it. The node calls this after it has received
    /// a snapshot, and at each start, because a crash may have prevented that call.
    fn restore(&mut self, storage: &RaftMachineStorage) -> Result<()>;

    /// Applies committed entries. `members` is the configuration after the last one.
    fn apply(
        &mut self,
        storage: &RaftMachineStorage,
        entries: &[Entry],
        members: &ConfState,
    ) -> Result<()>;

    /// Returns the data and the index of the last entry that it contains.
    fn read(&self, storage: &RaftMachineStorage) -> Result<(u64, Counters)>;
}

/// Returns the counter that an entry changes. Configuration changes, the empty entry of a new
/// leader and invalid commands change none.
pub fn counter_of(entry: &Entry) -> Option<String> {
    let name = String::from_utf8(entry.data.to_vec()).ok()?;
    let is_valid = !name.is_empty() && !name.contains('\n');
    (entry.get_entry_type() == EntryType::EntryNormal && is_valid).then_some(name)
}

/// Returns one line per counter.
pub fn encode(counters: &Counters) -> String {
    let line = |(name, count)| format!("{name} {count}\n");
    counters.iter().map(line).collect()
}

/// Reads the lines of [`encode`].
pub fn decode(text: &str) -> Result<Counters> {
    let counter = |line: &str| {
        let (name, count) = line.rsplit_once(' ').ok_or("a counter has no value")?;
        Ok((name.to_owned(), count.parse()?))
    };
    text.lines().map(counter).collect()
}

/// Returns index and data of the stored snapshot, unless its index is below `index_min`.
pub fn stored_snapshot(
    storage: &RaftMachineStorage,
    index_min: u64,
) -> Result<Option<(u64, Counters)>> {
    let index = storage.snapshot_metadata().map_or(0, |stored| stored.index);
    if index >= index_min
        && let Some(reader) = storage.open_snapshot()?
    {
        return Ok(Some((index, decode(&std::io::read_to_string(reader)?)?)));
    }
    Ok(None)
}
