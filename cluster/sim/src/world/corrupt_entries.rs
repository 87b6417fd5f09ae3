//! Nodes whose log entries are corrupt while they are down, and the entries that others supply.
//!
//! The simulation keeps the originals. It only checks that a node accepts no other entries, so that
//! a repair changes nothing.

use raft::GetEntriesContext;
use raft::eraftpb::Entry;
use raft_rocks::internal::record;
use raft_rocks::internal::{EntryId, SuppliedEntries};
use raft_rocks::tools::CorruptEntries;

use super::{Step, World, io};
use crate::node::Node;
use crate::store::SimStore;

const GROUP: u64 = 0;

impl<S: SimStore> World<S> {
    /// Corrupts entries of a node that is about to start, in half of the cases, and offers it those
    /// of all running nodes.
    pub(super) fn check_supplied_entries(&mut self, id: u64) -> Step {
        // A generator of its own keeps this check from changing the rest of the run.
        let mut rng = fastrand::Rng::with_seed(self.options.seed ^ self.now.rotate_left(32) ^ id);
        let store = self.group.nodes.get(&id).filter(|node| !node.is_lost);
        let Some(store) = store.and_then(|node| node.store.as_ref()) else {
            return Ok(());
        };
        let (first, last) = first_and_last_index(store);
        if first > last || rng.bool() {
            return Ok(());
        }

        let start = rng.u64(first..=last);
        let indexes = start..rng.u64(start..=last) + 1;
        let originals = encoded(&entries(store, indexes.clone())).map_err(io(id))?;
        let term = |index| store.term(index).unwrap_or(0);
        let commit = store.durable_hard_state().commit;
        let corrupt = CorruptEntries::new(GROUP, indexes.clone(), last, commit, term);

        let mut supplied = 0;
        for node in self
            .group
            .nodes
            .values()
            .filter(|node| node.running.is_some())
        {
            let mut corrupt = corrupt.clone();
            let entries = supply(node, &corrupt, &mut rng).map_err(io(id))?;
            if corrupt.accept(&entries).is_err() {
                continue;
            }
            supplied += 1;
            if !originals.starts_with(&entries.records) {
                let from = node.id;
                return Err((
                    "a node accepts only the entries that it has lost",
                    format!("{id} accepts others from {from} for {corrupt:?}: {entries:?}"),
                ));
            }
        }

        self.count("entries corrupt");
        if supplied > 0 {
            self.count("entries supplied by another node");
        }
        Ok(())
    }
}

fn first_and_last_index<S: SimStore>(store: &S) -> (u64, u64) {
    let first = store.first_index().unwrap_or(1);
    (first, store.last_index().unwrap_or(0))
}

fn entries<S: SimStore>(store: &S, indexes: std::ops::Range<u64>) -> Vec<Entry> {
    let context = GetEntriesContext::empty(false);
    let entries = store.entries(indexes.start, indexes.end, None, context);
    entries.unwrap_or_default()
}

fn encoded(entries: &[Entry]) -> std::io::Result<Vec<Vec<u8>>> {
    let encode = |entry| {
        let mut bytes = Vec::new();
        record::encode_entry(GROUP, entry, &mut bytes).map_err(std::io::Error::other)?;
        Ok(bytes)
    };
    entries.iter().map(encode).collect()
}

/// Returns entries of a running node, as [`EntrySupplier`](raft_rocks::tools::EntrySupplier) reads
/// them.
fn supply<S: SimStore>(
    node: &Node<S>,
    corrupt: &CorruptEntries,
    rng: &mut fastrand::Rng,
) -> std::io::Result<SuppliedEntries> {
    let mut supplied = SuppliedEntries::default();
    let Some(store) = node.log() else {
        return Ok(supplied);
    };
    let (first, last) = first_and_last_index(store);
    let indexes = corrupt.indexes.clone();
    let end = indexes.end.min(last + 1);
    if indexes.start < first || indexes.start >= end {
        return Ok(supplied);
    }

    let end = rng.u64(indexes.start..end) + 1;
    let index = corrupt.anchor.index;
    supplied.first = indexes.start;
    supplied.records = encoded(&entries(store, indexes.start..end))?;
    supplied.anchor = EntryId {
        index,
        term: store.term(index).unwrap_or(0),
    };
    supplied.commit = store.hard_state().commit;
    Ok(supplied)
}
