//! The function of `docs/store/migration.md` that copies any `raft::Storage`.

use fastrand::Rng;
use raft_rocks::raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft_rocks::raft::storage::MemStorage;
use raft_rocks::raft::{GetEntriesContext, RaftState, Result, Storage};
use raft_rocks::{RaftMachineStorage, StoreOptions};

use crate::common::open;
use crate::model::{self, Change, Model};
use crate::recipe::copy;

#[test]
fn migration_page_shows_the_tested_copy() {
    let page = include_str!("../../../../docs/store/migration.md");
    assert!(page.contains(include_str!("recipe.rs")));
}

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    MissingEntry(u64),
    LostVote,
    /// The node votes during the copy.
    Running,
}

struct Source(MemStorage, Fault);

impl Storage for Source {
    fn initial_state(&self) -> Result<RaftState> {
        let mut state = self.0.initial_state()?;
        match self.1 {
            Fault::LostVote => state.hard_state = HardState::default(),
            Fault::Running => self.0.wl().mut_hard_state().term += 1,
            Fault::None | Fault::MissingEntry(_) => {}
        }
        Ok(state)
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        _: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> Result<Vec<Entry>> {
        let mut entries = self.0.entries(low, high, 200, context)?;
        entries.retain(|entry| self.1 != Fault::MissingEntry(entry.index));
        Ok(entries)
    }

    fn term(&self, index: u64) -> Result<u64> {
        self.0.term(index)
    }

    fn first_index(&self) -> Result<u64> {
        self.0.first_index()
    }

    fn last_index(&self) -> Result<u64> {
        self.0.last_index()
    }

    fn snapshot(&self, index: u64, to: u64) -> Result<Snapshot> {
        self.0.snapshot(index, to)
    }
}

#[test]
fn copy_of_random_storage_equals_the_model() {
    model::for_each_seed("raft::Storage", 20, random_case);
}

fn random_case(random: &mut Rng) -> Vec<&'static str> {
    let old = MemStorage::new();
    let mut model = Model::new();
    for _ in 0..random.u8(1..60) {
        match model.step(random) {
            Change::None => {}
            Change::Append(entries) => old.wl().append(&entries).unwrap(),
            // MemStorage has to keep one entry.
            Change::Compact => old.wl().compact(model.truncated).unwrap(),
            Change::Install => old.wl().apply_snapshot(model.snapshot()).unwrap(),
        }
        old.wl().set_hardstate(model.hard_state.clone());
    }

    let before = old.first_index().unwrap() - 1;
    let base = old.term(before).map_or(model.truncated, |_| before);
    let dir = raft_rocks_testkit::scratch().unwrap();
    let store = open(dir.path());
    let copy = |group, fault| {
        let source = Source(old.clone(), fault);
        let new = store.group(group).unwrap();
        copy(&source, &new, model.applied, &model.conf_state, b"state").map(|()| new)
    };

    let new = copy(0, Fault::None).unwrap();
    model.assert_equals(&new, base);
    assert!(model.applied == 0 || new.snapshot(0, 0).unwrap().data == b"state"[..]);

    assert!(model.last() == 0 || copy(1, Fault::LostVote).is_err());
    if model.last() > base {
        assert!(copy(2, Fault::MissingEntry(random.u64(base + 1..=model.last()))).is_err());
    }
    assert!(copy(3, Fault::Running).is_err());

    vec![if model.last() > base {
        "entries"
    } else {
        "empty log"
    }]
}

#[test]
fn copy_keeps_the_states_of_a_mem_storage() -> std::result::Result<(), Box<dyn std::error::Error>> {
    for (compacted, first, applied) in [(1, 1, 0), (1, 1, 12), (7, 8, 7), (7, 8, 12)] {
        let dir = tempfile::tempdir()?;
        let old = MemStorage::new_with_conf_state((vec![1, 2, 3, 4], vec![]));
        let entry = |index| Entry {
            index,
            term: 2,
            ..Entry::default()
        };
        old.wl().append(&(1..20).map(entry).collect::<Vec<_>>())?;
        old.wl().set_hardstate(HardState {
            term: 3,
            vote: 2,
            commit: 15,
            ..HardState::default()
        });
        old.wl().compact(compacted)?;

        let members = ConfState::from((vec![1, 2, 3], vec![]));
        let data = b"state";
        let new = RaftMachineStorage::open_or_create(dir.path(), StoreOptions::default())?;
        copy(&old, &new, applied, &members, data)?;
        assert_eq!((new.first_index()?, new.last_index()?), (first, 19));
        assert_eq!((new.hard_state().vote, new.applied_index()), (2, applied));
        assert!(applied == 0 || new.snapshot(0, 0)?.data[..] == data[..]);
        assert_eq!(new.conf_state().voters, [1, 2, 3]);

        let second_copy = copy(&old, &new, applied, &members, data).unwrap_err();
        assert_eq!(second_copy.to_string(), "the new store is not empty");
    }
    Ok(())
}
