//! The state machine of a node, in each of its places.

use std::io::Read;

use fastrand::Rng;
use raft_rocks::{Batch, OwnedFamilies, RaftMachineStorage, Row, StateIndex};

use super::style::{FAMILY, Place};
use super::values::Command;

/// A state outside the store, with the index of its last entry.
#[derive(Clone, Default)]
struct Version {
    index: u64,
    state: Vec<u8>,
}

pub struct Data {
    place: Place,
    /// The last synced version outside the store, and all later ones.
    versions: Vec<Version>,
    /// The claim of a node with exports, while its store is open.
    claim: Option<OwnedFamilies>,
}

impl Data {
    pub fn new(place: Place) -> Data {
        Data {
            place,
            versions: vec![Version::default()],
            claim: None,
        }
    }

    /// Returns a copy of the data outside the store.
    pub fn copy(&self) -> Data {
        Data {
            versions: vec![self.newest().clone()],
            ..Data::new(self.place)
        }
    }

    pub fn attach(&mut self, storage: &RaftMachineStorage) {
        if let Place::Exports { .. } = self.place {
            self.claim = Some(storage.claim_families(&[FAMILY]).unwrap());
        }
    }

    pub fn detach(&mut self) {
        self.claim = None;
    }

    pub fn is_in_store(&self) -> bool {
        matches!(self.place, Place::Rows | Place::Exports { .. })
    }

    /// Returns the index of the last entry in the state.
    pub fn index(&self, storage: &RaftMachineStorage) -> u64 {
        match self.is_in_store() {
            true => storage.applied_index(),
            false => self.newest().index,
        }
    }

    pub fn state_index(&self) -> StateIndex {
        match self.place {
            Place::Memory => StateIndex::Memory(self.newest().index),
            Place::Rows | Place::Exports { .. } => StateIndex::Store,
            Place::External => StateIndex::External(self.newest().index),
        }
    }

    pub fn state(&self, storage: &RaftMachineStorage) -> Vec<u8> {
        match self.is_in_store() {
            true => rows(storage).into_iter().flat_map(|row| row.1).collect(),
            false => self.newest().state.clone(),
        }
    }

    /// Applies the entry at `index` outside the store, unless the data has it already.
    pub fn apply_outside(&mut self, index: u64, command: Option<Command<'_>>) {
        let Version {
            index: newest,
            mut state,
        } = self.newest().clone();
        if index > newest {
            assert_eq!(index, newest + 1, "the node has skipped entries");
            if let Some(command) = command {
                command.apply_to(&mut state);
            }
            self.versions.push(Version { index, state });
        }
    }

    /// Writes the effect of `command` on the rows together with `batch`.
    pub fn write_rows(
        &self,
        storage: &RaftMachineStorage,
        batch: Batch<'_>,
        command: Option<Command<'_>>,
    ) {
        let batch = match command {
            None => batch,
            Some(Command::Replace(value)) => {
                let emptied = batch.delete_range(FAMILY, ..);
                emptied.put(FAMILY, 0_usize.to_be_bytes(), value)
            }
            Some(Command::Extend(value)) => {
                batch.put(FAMILY, rows(storage).len().to_be_bytes(), value)
            }
        };
        match &self.claim {
            Some(claim) => claim.write(batch).unwrap(),
            None => batch.write().unwrap(),
        }
    }

    pub fn snapshot(&self, storage: &RaftMachineStorage) -> Vec<u8> {
        let Place::Exports { header, trailer } = self.place else {
            return self.state(storage);
        };

        let mut export = Vec::new();
        let reader = storage.store().pinned_reader();
        reader.export(&[FAMILY], &mut export).unwrap();
        [header, &export, trailer].concat()
    }

    /// Replaces the state by that of the stored snapshot, and returns its index.
    pub fn restore(&mut self, storage: &RaftMachineStorage) -> u64 {
        let mut snapshot = storage.open_snapshot().unwrap().unwrap();
        let index = snapshot.index();

        if let Place::Exports { header, trailer } = self.place {
            snapshot.read_exact(&mut header.to_vec()).unwrap();
            let export_bytes = storage.snapshot_bytes() - (header.len() + trailer.len()) as u64;
            let claim = self.claim.as_ref().unwrap();
            claim.import(snapshot.take(export_bytes)).unwrap();
            return index;
        }

        let mut state = Vec::new();
        snapshot.read_to_end(&mut state).unwrap();
        if self.is_in_store() {
            self.write_rows(storage, storage.batch(), Some(Command::Replace(&state)));
        } else {
            self.versions.push(Version { index, state });
        }
        index
    }

    /// Makes the external data durable.
    pub fn sync(&mut self) {
        self.versions.drain(..self.versions.len() - 1);
    }

    /// Forgets a state in memory.
    pub fn stop(&mut self) {
        if self.place == Place::Memory {
            self.versions = vec![Version::default()];
        }
    }

    /// Loses any number of the unsynced versions, whatever the store loses.
    pub fn cut_power(&mut self, rng: &mut Rng) {
        self.versions.truncate(rng.usize(1..=self.versions.len()));
        self.sync();
    }

    fn newest(&self) -> &Version {
        self.versions.last().unwrap()
    }
}

fn rows(storage: &RaftMachineStorage) -> Vec<Row> {
    let database = storage.store().database();
    let rows = database.scan(FAMILY, ..).unwrap();
    rows.map(Result::unwrap).collect()
}
