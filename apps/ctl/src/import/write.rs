//! Writes the new store and compares it with the source.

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
use crate::output::progress_bar;

/// Entries per write and per comparison.
const ENTRIES_PER_WRITE: u64 = 1000;

/// Creates the store under a temporary name, compares it, and moves it to `dir`.
pub fn import(layout: &impl Layout, dir: &Path) -> Result<Exit> {
    let groups = layout.groups()?;
    ensure!(!groups.is_empty(), "the source has no groups");
    let entries: u64 = groups.iter().map(|group| group.last - group.base.0).sum();
    let bar = progress_bar(2 * entries)?;
    tools::create(dir, |partial| {
        copy(layout, &groups, partial, &bar)?;
        compare(layout, &groups, partial, &bar)
    })?;
    bar.finish_and_clear();
    for group in &groups {
        outln!(
            "group {}: entries [{}, {}), commit {}, applied {}: copied and compared",
            group.id,
            group.base.0 + 1,
            group.last + 1,
            group.hard_state.commit,
            group.applied
        );
    }
    if groups.iter().any(|group| group.base.0 == 0) {
        outln!("before you add a node, create a snapshot and compact entry 1 on every member");
    }
    Ok(Exit::Sound)
}

fn copy(layout: &impl Layout, groups: &[Group], dir: &Path, bar: &ProgressBar) -> Result<()> {
    let editor = Editor::create(dir)?;
    for group in groups {
        let mut last_term = group.base.1;
        let mut next = group.base.0 + 1;
        while next <= group.last {
            let high = group.last.min(next.saturating_add(ENTRIES_PER_WRITE - 1));
            let mut changes = Vec::new();
            for index in next..=high {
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
            }
            editor.write(&changes)?;
            bar.inc(high - next + 1);
            next = high + 1;
        }
        ensure!(
            group.hard_state.term >= last_term,
            "group {}: the node's term, {}, is below term {last_term} of its last entry, so a vote may be lost; \
             give --term instead of the stored hard state",
            group.id,
            group.hard_state.term
        );
        editor.write(&states(group, last_term))?;
    }
    Ok(())
}

fn states(group: &Group, last_term: u64) -> Vec<Change> {
    let (base, base_term) = group.base;
    let first = FirstIndex {
        first_index: base + 1,
        truncated_index: base,
        truncated_term: base_term,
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
    changes.extend(
        group
            .snapshot
            .as_ref()
            .map(|snapshot| put(group.id, snapshot)),
    );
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
    let store =
        RaftStore::open(dir, raft_rocks::tools::options(dir)?).context("opening the new store")?;
    let mut expected: Vec<u64> = groups.iter().map(|group| group.id).collect();
    expected.sort_unstable();
    ensure!(
        store.groups()? == expected,
        "the groups differ from the source"
    );
    for group in groups {
        let storage = store.group(group.id).context("opening the new store")?;
        compare_states(group, &storage)?;
        let mut next = group.base.0 + 1;
        while next <= group.last {
            let high = group.last.min(next.saturating_add(ENTRIES_PER_WRITE - 1));
            for copied in storage.read_entries(next..high + 1, None)? {
                let source = layout.entry(group, copied.index)?;
                ensure!(
                    copied == source,
                    "group {}: entry {} differs from the source",
                    group.id,
                    copied.index
                );
            }
            bar.inc(high - next + 1);
            next = high + 1;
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
    let bounds = (storage.log_range(), storage.applied_index());
    ensure!(
        bounds == (group.base.0 + 1..group.last + 1, group.applied),
        "group {id}: the bounds differ from the source"
    );
    Ok(())
}
