//! The same test code runs on raft-rs's `MemStorage` and on this one.
#![allow(clippy::unwrap_used, reason = "a failed test may panic")]

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{Config, GetEntriesContext, RawNode, Storage};

fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
    let entries = range.map(|index| {
        let mut entry = Entry::default();
        entry.index = index;
        entry.term = term;
        entry.data = vec![7; index as usize].into();
        entry
    });
    entries.collect()
}

/// Defines the tests for one storage type, which they know only as `MemStorage`.
macro_rules! tests {
    ($name:ident, $type:ty) => {
        mod $name {
            use super::*;

            type MemStorage = $type;

            fn all(storage: &MemStorage) -> Vec<Entry> {
                let first = storage.first_index().unwrap();
                let end = storage.last_index().unwrap() + 1;
                let context = GetEntriesContext::empty(false);
                storage.entries(first, end, None, context).unwrap()
            }

            #[test]
            fn log_is_written_and_compacted() {
                let storage = MemStorage::new_with_conf_state((vec![1, 2], vec![3]));
                assert!(storage.initial_state().unwrap().initialized());
                storage.wl().append(&entries(1..8, 1)).unwrap();
                storage.wl().append(&entries(5..7, 2)).unwrap();
                assert_eq!(all(&storage), [entries(1..5, 1), entries(5..7, 2)].concat());
                assert_eq!(storage.term(4).unwrap(), 1);
                storage.term(7).unwrap_err();

                storage.wl().commit_to(6).unwrap();
                assert_eq!(storage.rl().hard_state().commit, 6);
                assert_eq!(storage.rl().hard_state().term, 2);
                storage.wl().mut_hard_state().term = 3;
                storage.wl().mut_hard_state().vote = 2;
                assert_eq!(storage.initial_state().unwrap().hard_state.term, 3);
                assert_eq!(storage.rl().hard_state().vote, 2);

                storage.wl().compact(4).unwrap();
                storage.wl().compact(2).unwrap();
                assert_eq!(storage.first_index().unwrap(), 4);
                assert_eq!(all(&storage), [entries(4..5, 1), entries(5..7, 2)].concat());
                let context = GetEntriesContext::empty(false);
                storage.entries(3, 5, None, context).unwrap_err();
            }

            #[test]
            fn snapshots_have_the_committed_state() {
                let storage = MemStorage::new_with_conf_state((vec![1], vec![]));
                storage.wl().append(&entries(1..4, 1)).unwrap();
                let conf_state = ConfState::from((vec![1, 2], vec![]));
                let set = Some(conf_state.clone());
                storage.wl().commit_to_and_set_conf_states(3, set).unwrap();
                storage.wl().trigger_snap_unavailable();
                storage.snapshot(0, 2).unwrap_err();
                let snapshot = storage.snapshot(0, 2).unwrap();
                assert_eq!(snapshot.get_metadata().index, 3);
                assert_eq!(snapshot.get_metadata().term, 1);
                assert_eq!(snapshot.get_metadata().get_conf_state(), &conf_state);

                let receiver = MemStorage::new();
                receiver.wl().apply_snapshot(snapshot).unwrap();
                assert_eq!(receiver.first_index().unwrap(), 4);
                assert_eq!(receiver.rl().hard_state().commit, 3);
                assert_eq!(receiver.initial_state().unwrap().conf_state, conf_state);
                let old = Snapshot::default();
                receiver.wl().apply_snapshot(old).unwrap_err();
            }

            #[test]
            fn parts_are_set_in_any_order() {
                let storage = MemStorage::new();
                let mut hard_state = HardState::default();
                hard_state.term = 1;
                hard_state.vote = 1;
                hard_state.commit = 2;
                storage.wl().set_hardstate(hard_state.clone());
                storage.wl().append(&entries(1..4, 1)).unwrap();
                storage.initialize_with_conf_state((vec![1, 2], vec![]));
                assert_eq!(storage.initial_state().unwrap().hard_state, hard_state);
                storage.wl().trigger_log_unavailable(true);
                assert_eq!(all(&storage), entries(1..4, 1));

                storage.wl().append(&entries(4..5, 2)).unwrap();
                storage.wl().commit_to(4).unwrap();
                storage.wl().mut_hard_state().vote = 2;
                let snapshot = storage.snapshot(0, 2).unwrap();
                let receiver = MemStorage::new();
                receiver.wl().apply_snapshot(snapshot.clone()).unwrap();
                receiver.wl().apply_snapshot(snapshot).unwrap_err();
            }

            /// Some tests store the hard state of a `Ready` before its snapshot and its entries.
            #[test]
            fn hard_state_can_precede_its_log() {
                let storage = MemStorage::new();
                storage.wl().append(&entries(1..9, 1)).unwrap();
                let mut hard_state = HardState::default();
                hard_state.term = 2;
                hard_state.commit = 7;
                storage.wl().set_hardstate(hard_state.clone());
                storage.wl().append(&entries(5..8, 2)).unwrap();
                assert_eq!(all(&storage), [entries(1..5, 1), entries(5..8, 2)].concat());

                hard_state.term = 3;
                hard_state.commit = 12;
                storage.wl().set_hardstate(hard_state);
                let mut snapshot = Snapshot::default();
                snapshot.mut_metadata().index = 10;
                snapshot.mut_metadata().term = 3;
                storage.wl().apply_snapshot(snapshot).unwrap();
                storage.wl().append(&entries(11..13, 3)).unwrap();
                storage.wl().commit_to(12).unwrap();
                assert_eq!(all(&storage), entries(11..13, 3));
            }

            /// A single node runs the loop of raft-rs's examples.
            #[test]
            fn node_commits_on_it() {
                let storage = MemStorage::new_with_conf_state((vec![1], vec![]));
                let logger = slog::Logger::root(slog::Discard, slog::o!());
                let mut node = RawNode::new(&Config::new(1), storage.clone(), &logger).unwrap();
                node.campaign().unwrap();

                let mut committed = Vec::new();
                while node.has_ready() {
                    let mut ready = node.ready();
                    committed.extend(ready.take_committed_entries());
                    storage.wl().append(ready.entries()).unwrap();
                    if let Some(hard_state) = ready.hs() {
                        storage.wl().set_hardstate(hard_state.clone());
                    }
                    let mut light = node.advance(ready);
                    if let Some(commit) = light.commit_index() {
                        storage.wl().mut_hard_state().commit = commit;
                    }
                    committed.extend(light.take_committed_entries());
                    node.advance_apply();
                    if committed.len() < 4 {
                        node.propose(vec![], vec![committed.len() as u8]).unwrap();
                    }
                }

                let data: Vec<u8> = committed
                    .iter()
                    .flat_map(|entry| entry.data.to_vec())
                    .collect();
                assert_eq!(data, [1, 2, 3]);
                assert_eq!(storage.rl().hard_state().commit, 4);
                assert_eq!(all(&storage), committed);
            }
        }
    };
}

tests!(in_memory, raft::storage::MemStorage);
tests!(on_disk, raft_rocks_memstorage::MemStorage);
