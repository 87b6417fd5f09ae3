//! Writes the new store and compares it with the source.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use indicatif::ProgressBar;
use raft_rocks::internal::record::{
    self, AppliedConfState, FirstIndex, LastIndex, MetaRecord, UncommitIndex,
};
use raft_rocks::keys::{self, Meta};
use raft_rocks::tools::{self, Change, Editor};
use raft_rocks::{RaftMachineStorage, RaftStore};

use super::layout::{Group, Layout};
use crate::exit::Exit;
use crate::progress;

/// The number of entries per write and per comparison.
const ENTRIES_PER_WRITE: u64 = 1000;

/// Creates the store under a temporary name, compares it, and moves it to `dir`.
pub fn import<L: Layout>(open_source: impl FnOnce() -> Result<L>, dir: &Path) -> Result<Exit> {
    let reading = progress::activity("reading the source");
    let layout = &open_source()?;
    let groups = layout.groups()?;
    drop(reading);
    ensure!(!groups.is_empty(), "the source has no groups");

    let entries: u64 = groups
        .iter()
        .map(|group| group.last - group.base.index)
        .sum();
    // The progress counts each entry twice: for its copy and for its comparison.
    let bar = progress::entries(2 * entries);
    tools::create(dir, |partial| {
        copy(layout, &groups, partial, &bar)?;
        compare(layout, &groups, partial, &bar)
    })?;
    bar.finish_and_clear();

    for group in &groups {
        outln!(
            "group {}: entries [{}, {}), commit {}, applied {}: copied and compared",
            group.id,
            group.base.index + 1,
            group.last + 1,
            group.hard_state.commit,
            group.applied
        );
    }
    if groups.iter().any(|group| group.base.index == 0) {
        outln!("before you add a node, create a snapshot and compact entry 1 on every member");
    }
    Ok(Exit::Sound)
}

/// Divides a range of indexes into parts of at most [`ENTRIES_PER_WRITE`].
fn batches(indexes: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = indexes.end;
    let starts = indexes.step_by(ENTRIES_PER_WRITE as usize);
    starts.map(move |start| start..end.min(start.saturating_add(ENTRIES_PER_WRITE)))
}

fn copy(layout: &impl Layout, groups: &[Group], dir: &Path, bar: &ProgressBar) -> Result<()> {
    let editor = Editor::create(dir)?;
    for group in groups {
        let mut last_term = group.base.term;
        for batch in batches(group.log_range()) {
            let mut changes = Vec::new();
            for index in batch {
                let entry = layout.entry(group, index)?;
                ensure!(
                    entry.term >= last_term.max(1),
                    "group {}: the term of entry {index} is {}, after term {last_term}",
                    group.id,
                    entry.term
                );
                last_term = entry.term;

                let mut value = Vec::new();
                record::encode_entry(group.id, &entry, &mut value)?;
                changes.push(Change::Put(keys::entry(group.id, index), value));
                bar.inc(1);
            }
            editor.write(&changes)?;
        }

        ensure!(
            group.hard_state.term >= last_term,
            "group {}: the node's term, {}, is below term {last_term} of its last entry, so a vote may be lost; \
             give --term instead of the stored hard state",
            group.id,
            group.hard_state.term
        );
        editor.write(&state_records(group, last_term))?;
    }
    Ok(())
}

/// Returns the writes of all records of a group other than its entries.
fn state_records(group: &Group, last_term: u64) -> Vec<Change> {
    let first = FirstIndex {
        first_index: group.base.index + 1,
        truncated_index: group.base.index,
        truncated_term: group.base.term,
        former_members: Vec::new(),
    };
    let last = LastIndex {
        last_index: group.last,
        last_term,
        commit: group.hard_state.commit,
    };
    let applied = AppliedConfState {
        // The store is new, so no earlier group had its id.
        creation_id: None,
        conf_state: group.conf_state.clone(),
        applied: group.applied,
        ..AppliedConfState::default()
    };
    let uncommit = UncommitIndex {
        uncommit_index: group.hard_state.commit + 1,
    };

    let mut changes = vec![
        put(group.id, &first),
        put(group.id, &last),
        put(group.id, &group.hard_state),
        put(group.id, &applied),
        put(group.id, &uncommit),
    ];
    if let Some(snapshot) = &group.snapshot {
        changes.push(put(group.id, snapshot));
    }
    changes
}

fn put<R: MetaRecord>(group: u64, record: &R) -> Change {
    Change::Put(
        keys::meta(group, R::META),
        record::encode_meta(group, record),
    )
}

/// Opens the store as a node does and compares everything.
fn compare(layout: &impl Layout, groups: &[Group], dir: &Path, bar: &ProgressBar) -> Result<()> {
    let store = RaftStore::open(dir, tools::options(dir)?).context("opening the new store")?;
    let mut expected: Vec<u64> = groups.iter().map(|group| group.id).collect();
    expected.sort_unstable();
    ensure!(
        store.groups()? == expected,
        "the groups differ from the source"
    );

    for group in groups {
        let storage = store.group(group.id).context("opening the new store")?;
        compare_states(group, &storage)?;

        for batch in batches(group.log_range()) {
            for copied in storage.read_entries(batch, None)? {
                let source = layout.entry(group, copied.index)?;
                ensure!(
                    copied == source,
                    "group {}: entry {} differs from the source",
                    group.id,
                    copied.index
                );
                bar.inc(1);
            }
        }
    }
    Ok(store.close()?)
}

fn compare_states(group: &Group, storage: &RaftMachineStorage) -> Result<()> {
    let id = group.id;
    let hard_state = record::HardState::from(&storage.hard_state());
    ensure!(
        hard_state == group.hard_state,
        "group {id}: {} differs from the source",
        keys::display(&keys::meta(id, Meta::HardState))
    );

    let conf_state = record::ConfState::from(&storage.conf_state());
    ensure!(
        conf_state == group.conf_state,
        "group {id}: the configuration differs from the source"
    );

    ensure!(
        storage.log_range() == group.log_range() && storage.applied_index() == group.applied,
        "group {id}: the bounds differ from the source"
    );
    Ok(())
}
