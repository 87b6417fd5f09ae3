use raft::eraftpb::{ConfState, Snapshot};
use raft::{GetEntriesContext, Storage};
use raft_rocks::{RaftMachineStorage, raft};

pub fn copy(
    old: &impl Storage,
    new: &RaftMachineStorage,
    applied: u64,
    members: &ConfState,
    data: &[u8],
) -> Result<(), Box<dyn std::error::Error>> {
    if new.last_index()? != 0 || new.conf_state() != ConfState::default() {
        return Err("the new store is not empty".into());
    }

    let state = old.initial_state()?.hard_state;
    let first = old.first_index()?;
    let last = old.last_index()?;

    // Some storages, such as MemStorage, forget the term before the first entry. Then the new log
    // begins after that entry, which must be applied.
    let (base, term) = match old.term(first - 1) {
        Ok(term) => (first - 1, term),
        Err(_) => (first, old.term(first)?),
    };
    if applied < base {
        return Err(format!("the entries up to {base} must be applied").into());
    }

    if base == 0 {
        new.set_applied_and_conf_state(0, members)?;
    } else {
        let mut start = Snapshot::default();
        start.mut_metadata().index = base;
        start.mut_metadata().term = term;
        start.mut_metadata().set_conf_state(members.clone());
        new.apply_snapshot(&start)?;
    }

    while new.last_index()? < last {
        let next = new.last_index()? + 1;
        let entries = old.entries(next, last + 1, 1 << 20, GetEntriesContext::empty(false))?;
        if entries.first().map(|entry| entry.index) != Some(next) {
            return Err(format!("entry {next} is missing").into());
        }
        new.append(&entries)?;
    }

    if (old.initial_state()?.hard_state, old.last_index()?) != (state.clone(), last) {
        return Err("the old node is running".into());
    }
    if state.term < new.term(last)? {
        return Err("the old node has lost its vote".into());
    }

    new.set_hard_state(&state)?;
    if applied > 0 {
        new.create_snapshot(applied, members, data)?;
    }
    Ok(())
}
