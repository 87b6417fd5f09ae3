//! A state machine of counters, with its data in any location.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use raft_rocks::{Context, DataLocation, DatabaseReader, MachineResult, StateMachine};

pub const FAMILY: &str = "counters";
pub const PLACES: [Place; 4] = [
    Place::Memory,
    Place::Store,
    Place::File,
    Place::UnsyncedFile,
];

/// A command is the name of a counter, and adds 1 to it.
pub type Counters = BTreeMap<String, u64>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Place {
    Memory,
    Store,
    /// Without a sync, only every third index reaches the file.
    File,
    /// The same, for a machine that does not implement `sync`.
    UnsyncedFile,
}

pub struct Machine {
    place: Place,
    file: PathBuf,
    /// The index of the last command or snapshot.
    pub index: u64,
    counters: Counters,
    /// Replaces the location that fits the place.
    pub wrong_location: Option<DataLocation>,
    /// Runs before and after each change, with its index.
    pub on_change: Box<dyn Fn(u64)>,
}

impl Machine {
    pub fn open(place: Place, file: PathBuf) -> Self {
        let saved = fs::read(&file).map(|bytes| serde_json::from_slice(&bytes).unwrap());
        let (index, counters) = saved.unwrap_or_default();
        Machine {
            place,
            file,
            index,
            counters,
            wrong_location: None,
            on_change: Box::new(drop),
        }
    }

    pub fn read(&self, database: &DatabaseReader<'_>) -> Counters {
        if self.place != Place::Store {
            return self.counters.clone();
        }
        let rows = database.scan(FAMILY, ..).unwrap().map(Result::unwrap);
        rows.map(|(name, count)| (String::from_utf8(name.into()).unwrap(), decode(&count)))
            .collect()
    }

    fn changed(&mut self, index: u64, syncs: bool) {
        (self.on_change)(index);
        self.index = index;
        if matches!(self.place, Place::File | Place::UnsyncedFile)
            && (syncs || index.is_multiple_of(3))
        {
            fs::write(
                &self.file,
                serde_json::to_vec(&(index, &self.counters)).unwrap(),
            )
            .unwrap();
        }
        (self.on_change)(index);
    }
}

fn decode(count: &[u8]) -> u64 {
    u64::from_be_bytes(count.try_into().unwrap())
}

impl StateMachine for Machine {
    /// The index of the command, and the new count.
    type Output = (u64, u64);

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<(u64, u64)> {
        let name = str::from_utf8(command)?;
        let count = if self.place == Place::Store {
            let count = context.get(FAMILY, name)?.as_deref().map_or(0, decode);
            context.put(FAMILY, name, (count + 1).to_be_bytes());
            decode(&context.get(FAMILY, name)?.unwrap())
        } else {
            *self.counters.entry(name.into()).or_default() += 1;
            self.counters[name]
        };
        self.changed(context.index(), false);
        Ok((self.index, count))
    }

    fn snapshot(&self, context: &Context) -> MachineResult<Vec<u8>> {
        Ok(serde_json::to_vec(&self.read(&context.stored()))?)
    }

    fn restore(&mut self, snapshot: &[u8], context: &mut Context) -> MachineResult<()> {
        self.counters = serde_json::from_slice(snapshot)?;
        if self.place == Place::Store {
            for name in self.read(&context.stored()).into_keys() {
                context.delete(FAMILY, name);
            }
            for (name, count) in std::mem::take(&mut self.counters) {
                context.put(FAMILY, name, count.to_be_bytes());
            }
        }
        self.changed(context.index(), false);
        Ok(())
    }

    fn location(&self) -> DataLocation {
        if let Some(location) = self.wrong_location {
            return location;
        }

        let applied_index = self.index;
        match self.place {
            Place::Memory => DataLocation::Memory,
            Place::Store => DataLocation::Store,
            Place::File | Place::UnsyncedFile => DataLocation::External { applied_index },
        }
    }

    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        self.changed(index, self.place == Place::File);
        Ok(self.place == Place::File)
    }
}
