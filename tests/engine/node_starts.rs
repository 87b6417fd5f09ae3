//! `start_node` continues a state from the index that it really has, or refuses the start.

mod copies;
mod identities;
mod imports;
mod many_changes;
mod slips;

use std::sync::Arc;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeV2, ConfState, Entry, EntryType, Message,
    MessageType, SnapshotMetadata,
};
use raft::{Config, StateRole};
use raft_rocks::StateIndex::{self, External, Memory};
use raft_rocks::{
    ErrorKind, RaftMachineStorage, RaftMessage, SnapshotRequest, StoreOptions, raft_config,
};
use raft_rocks_testkit::{fail_wal_writes, scratch};
use tempfile::TempDir;

use crate::common::sole_voter::{Node, change, drain, members, start};
use crate::common::{assert_refused, conf_state, entries, entry, entry_of_size, hard_state};

/// A state machine that remembers its commands.
#[derive(Clone, Debug, Default, PartialEq)]
struct Commands {
    list: Vec<u8>,
    index: u64,
}

impl Commands {
    /// Returns the state in the stored snapshot.
    fn restore(storage: &RaftMachineStorage) -> Commands {
        let snapshot = storage.open_snapshot().unwrap().unwrap();
        let index = snapshot.index();
        let list = std::io::read_to_string(snapshot).unwrap().into();
        Commands { list, index }
    }

    /// Applies an entry without a check of its index, so a repetition shows.
    fn apply(&mut self, entry: &Entry) {
        if entry.get_entry_type() == EntryType::EntryNormal {
            self.list.extend_from_slice(&entry.data);
        }
        self.index = entry.index;
    }
}

/// The index and the members that a loop records after each entry.
#[derive(Clone, Copy)]
enum Records {
    Nothing,
    AppliedIndex,
}

/// A sole voter with its state in memory.
struct Voter {
    node: Node,
    state: Commands,
    records: Records,
    dir: TempDir,
}

impl Voter {
    fn bootstrap(records: Records) -> Voter {
        let dir = scratch().unwrap();
        let storage = RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap();
        storage.bootstrap(([1], []), b"").unwrap();
        drop(storage);
        Voter::start(dir, records)
    }

    /// Starts from the snapshot, with the `Config` of a program that was written for `MemStorage`.
    fn start(dir: TempDir, records: Records) -> Voter {
        let storage = open(&dir);
        let state = Commands::restore(&storage);
        let node = start(&storage, &Config::new(1), Memory(state.index)).unwrap();

        let mut voter = Voter {
            node,
            state,
            records,
            dir,
        };
        voter.run();
        voter.node.campaign().unwrap();
        voter.run();
        voter
    }

    fn run(&mut self) {
        let storage = self.node.store().clone();
        drain(&mut self.node, |entry, members| {
            self.state.apply(entry);
            if let Records::AppliedIndex = self.records {
                storage
                    .set_applied_and_conf_state(entry.index, members)
                    .unwrap();
            }
        });
    }

    fn write(&mut self, commands: &str) {
        for command in commands.bytes() {
            self.node.propose(vec![], vec![command]).unwrap();
        }
        self.run();
    }

    fn add_learner(&mut self, id: u64) {
        let change = change(AddLearnerNode, id);
        self.node.propose_conf_change(vec![], change).unwrap();
        self.run();
    }

    fn create_snapshot(&self) {
        let storage = self.node.store();
        let state = &self.state;
        storage
            .create_snapshot(state.index, &members(&self.node), &state.list)
            .unwrap();
    }

    fn stop(self) -> TempDir {
        self.dir
    }
}

fn open(dir: &TempDir) -> RaftMachineStorage {
    RaftMachineStorage::open(dir, StoreOptions::default()).unwrap()
}

/// Asserts that a start from `state` is refused with this advice, and writes nothing.
#[track_caller]
fn assert_start_refused(
    storage: &RaftMachineStorage,
    config: &Config,
    state: StateIndex,
    advice: &str,
) {
    let stored = || {
        (
            storage.applied_index(),
            storage.conf_state(),
            storage.store().stats().writes,
        )
    };
    let before = stored();
    assert_refused(
        start(storage, config, state),
        ErrorKind::InvalidInput,
        advice,
    );
    assert_eq!(stored(), before);
}

/// Regression: with `Config::applied` at 0, raft-rs returned all entries of the log again, also
/// those that the snapshot contains.
#[test]
fn config_without_applied_index_repeats_no_command() {
    let mut voter = Voter::bootstrap(Records::Nothing);
    voter.write("abc");
    voter.create_snapshot();
    voter.write("def");

    let voter = Voter::start(voter.stop(), Records::Nothing);

    assert_eq!(voter.state.list, b"abcdef");
}

/// Regression: the node started at the recorded index, and skipped the commands after the snapshot.
#[test]
fn state_in_memory_loses_nothing_although_its_loop_records_the_applied_index() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    voter.write("abc");
    voter.create_snapshot();

    for commands in ["def", "ghi"] {
        voter.write(commands);
        voter = Voter::start(voter.stop(), Records::AppliedIndex);
    }

    assert_eq!(voter.state.list, b"abcdefghi");
    assert_eq!(voter.node.store().applied_index(), voter.state.index);
}

/// The loop passes the recorded index, as it would for data in the store. Or it has forgotten to
/// restore the snapshot.
#[test]
fn state_in_memory_is_refused_at_any_other_index_than_that_of_the_snapshot() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    voter.create_snapshot();
    voter.write("abc");
    let dir = voter.stop();
    let storage = open(&dir);

    for index in [storage.applied_index(), 0] {
        let advice = "restore the stored snapshot, and pass its index 2";
        assert_start_refused(&storage, &raft_config(1), Memory(index), advice);
    }
}

/// The last change enters a joint configuration. If raft-rs applied the changes to their own
/// result, it would refuse all of them in that configuration.
#[test]
fn replayed_changes_give_the_same_members_at_each_index() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    voter.add_learner(2);
    voter.create_snapshot();
    let snapshot_index = voter.state.index;
    voter.add_learner(3);

    let mut removal = ConfChangeSingle::default();
    removal.set_change_type(RemoveNode);
    removal.node_id = 2;
    let mut joint = ConfChangeV2::default();
    joint.set_transition(ConfChangeTransition::Explicit);
    joint.changes = vec![removal].into();
    voter.node.propose_conf_change(vec![], joint).unwrap();
    voter.run();
    let last_members = members(&voter.node);
    let dir = voter.stop();

    let storage = open(&dir);
    let mut node = start(&storage, &raft_config(1), Memory(snapshot_index)).unwrap();
    assert_eq!(members(&node), ConfState::from(([1], [2])));
    assert_eq!(storage.next_conf_change(0), Some(snapshot_index + 1));

    let mut replayed = Vec::new();
    drain(&mut node, |_, members| replayed.push(members.clone()));
    assert_eq!(replayed, [ConfState::from(([1], [2, 3])), last_members]);
}

#[test]
fn lowered_applied_index_survives_a_restart() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    voter.add_learner(2);
    let dir = voter.stop();

    start(&open(&dir), &raft_config(1), Memory(1)).unwrap();

    let storage = open(&dir);
    assert_eq!(
        (storage.applied_index(), storage.conf_state()),
        (1, conf_state(&[1]))
    );
    assert_eq!(storage.next_conf_change(0), Some(3));
}

/// The data is in another database, which has got further than both the applied and the commit
/// index in the store. A configuration change lies in between.
#[test]
fn external_data_may_be_ahead_up_to_the_end_of_the_log() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap();
    storage.bootstrap(([1], []), b"").unwrap();

    let mut add_learner = entry(3, 1, change(AddLearnerNode, 2).to_bytes().unwrap());
    add_learner.set_entry_type(EntryType::EntryConfChange);
    storage
        .append(&[entry(2, 1, "a"), add_learner, entry(4, 1, "b")])
        .unwrap();
    let mut external = Commands {
        list: b"ab".into(),
        index: 4,
    };

    let mut node = start(&storage, &raft_config(1), External(external.index)).unwrap();
    assert_eq!(node.raft.raft_log.applied, 1);

    // A follower would restore this snapshot, and apply the second command again.
    let too_early = storage.create_snapshot(3, &ConfState::from(([1], [2])), b"ab");
    assert_refused(too_early, ErrorKind::InvalidInput, "reached index 4");

    node.campaign().unwrap();
    node.propose(vec![], b"c".into()).unwrap();
    drain(&mut node, |entry, _| {
        if entry.index > external.index {
            external.apply(entry);
        }
    });

    assert_eq!(external.list, b"abc");
    assert_eq!(members(&node), ConfState::from(([1], [2])));
}

/// The other database has lost its unsynced writes, although the store has recorded them. They
/// include configuration changes, of which raft-rs has rejected one.
#[test]
fn external_data_may_be_behind_at_any_index_of_the_log() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    let mut past = vec![(voter.state.clone(), members(&voter.node))];
    voter.write("x");
    for change in [
        change(AddLearnerNode, 2),
        change(RemoveNode, 1),
        change(RemoveNode, 2),
    ] {
        voter.node.propose_conf_change(vec![], change).unwrap();
        voter.write("a");
        past.push((voter.state.clone(), members(&voter.node)));
        voter.write("b");
    }
    voter.add_learner(3);
    let last_state = voter.state.clone();
    let dir = voter.stop();

    for (mut external, members_then) in past {
        let storage = open(&dir);
        let mut node = start(&storage, &raft_config(1), External(external.index)).unwrap();
        assert_eq!(members(&node), members_then);

        drain(&mut node, |entry, members| {
            external.apply(entry);
            storage
                .set_applied_and_conf_state(entry.index, members)
                .unwrap();
        });
        assert_eq!(external, last_state);
        assert_eq!(members(&node), ConfState::from(([1], [3])));
    }
}

/// Returns a group whose log has commands at 2, 4 and 6, and adds the learners 2 and 3 in between.
fn log_with_two_changes(dir: &TempDir, first_members: ConfState) -> RaftMachineStorage {
    let add_learner = |index, id| {
        let mut entry = entry(index, 1, change(AddLearnerNode, id).to_bytes().unwrap());
        entry.set_entry_type(EntryType::EntryConfChange);
        entry
    };
    let log = [
        entry(2, 1, "a"),
        add_learner(3, 2),
        entry(4, 1, "b"),
        add_learner(5, 3),
        entry(6, 1, "c"),
    ];

    let storage = RaftMachineStorage::create(dir, StoreOptions::default()).unwrap();
    storage
        .batch()
        .bootstrap_without_snapshot(first_members)
        .write()
        .unwrap();
    storage.batch().append(&log).set_commit(6).write().unwrap();
    storage
}

/// The store has seen only the members before the first change, so the node starts there.
#[test]
fn external_data_may_be_between_two_changes_that_one_write_has_recorded() {
    let dir = scratch().unwrap();
    let storage = log_with_two_changes(&dir, conf_state(&[1]));
    let last_members = ConfState::from(([1], [2, 3]));
    storage
        .set_applied_and_conf_state(6, &last_members)
        .unwrap();
    drop(storage);

    let mut node = start(&open(&dir), &raft_config(1), External(3)).unwrap();

    assert_eq!(
        (node.raft.raft_log.applied, members(&node)),
        (2, conf_state(&[1]))
    );
    assert_eq!(node.store().next_conf_change(0), Some(3));
    drain(&mut node, |_, _| {});
    assert_eq!(members(&node), last_members);
}

/// One write records both changes, and a compaction then passes only the first.
#[test]
fn former_members_stay_until_the_log_is_compacted_past_their_change() {
    let dir = scratch().unwrap();
    let storage = log_with_two_changes(&dir, conf_state(&[1]));
    let mut node = start(&storage, &raft_config(1), External(1)).unwrap();
    drain(&mut node, |_, _| {});
    storage
        .set_applied_and_conf_state(6, &members(&node))
        .unwrap();
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
    storage.compact(4).unwrap();
    drop((node, storage));

    let node = start(&open(&dir), &raft_config(1), External(3)).unwrap();

    assert_eq!(members(&node), ConfState::from(([1], [2])));
}

/// A migration stores the final members before the log, so the store cannot know the former ones.
#[test]
fn external_data_behind_a_migrated_change_is_refused() {
    let dir = scratch().unwrap();
    let last_members = ConfState::from(([1], [2, 3]));
    let storage = log_with_two_changes(&dir, last_members.clone());
    storage
        .set_applied_and_conf_state(6, &last_members)
        .unwrap();

    let advice = "change at 3; start with the data that has reached index 6";
    assert_start_refused(&storage, &raft_config(1), External(1), advice);
}

/// The database may keep something of a configuration change, such as an address.
///
/// Regression: the start skipped the changes and the empty entries after the index.
#[test]
fn external_data_gets_every_entry_after_its_index() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    voter.write("a");
    let last_command = voter.state.index;
    voter.add_learner(2);
    let voter = Voter::start(voter.stop(), Records::AppliedIndex);
    let last_index = voter.state.index;
    let dir = voter.stop();

    let mut node = start(&open(&dir), &raft_config(1), External(last_command)).unwrap();

    assert_eq!(members(&node), conf_state(&[1]));
    let mut returned = Vec::new();
    drain(&mut node, |entry, _| returned.push(entry.index));
    assert_eq!(returned, [last_command + 1, last_index]);
    assert_eq!(members(&node), ConfState::from(([1], [2])));
}

/// The database records only its commands, and the snapshot is at a later configuration change.
#[test]
fn external_data_behind_the_snapshot_starts_after_its_restore() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    voter.write("a");
    voter.add_learner(2);
    voter.create_snapshot();
    let dir = voter.stop();
    let storage = open(&dir);

    let advice = "restore the stored snapshot, and pass its index 4";
    assert_start_refused(&storage, &raft_config(1), External(3), advice);
    start(&storage, &raft_config(1), External(4)).unwrap();
}

/// A producer lets only a durable state do without a stored snapshot. The second round has no
/// started node, and thus only the group's record.
///
/// Regression: these calls lost all commands at the next restart.
#[test]
fn state_in_memory_keeps_a_snapshot_for_its_deleted_entries() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    voter.write("abc");
    let assert_all_refused = |storage: &RaftMachineStorage| {
        let applied = storage.applied_index();
        let mut skipped = SnapshotMetadata::default();
        skipped.index = applied;
        skipped.term = storage.term_at(applied).unwrap();
        skipped.set_conf_state(conf_state(&[1]));

        let without_producer = storage.compact(applied + 1);
        storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
        for result in [
            without_producer,
            storage.compact(applied + 1),
            storage.discard_snapshot(1),
            storage.batch().skip_to(&skipped).write(),
        ] {
            assert_refused(
                result,
                ErrorKind::InvalidInput,
                "call create_snapshot first",
            );
        }
    };

    assert_all_refused(voter.node.store());
    let dir = voter.stop();
    assert_all_refused(&open(&dir));

    let voter = Voter::start(dir, Records::AppliedIndex);
    voter.create_snapshot();
    voter.node.store().compact(voter.state.index + 1).unwrap();
    assert_eq!(
        Voter::start(voter.stop(), Records::Nothing).state.list,
        b"abc"
    );
}

#[test]
fn start_refuses_an_index_from_which_the_log_cannot_continue() {
    let dir = scratch().unwrap();
    let storage = RaftMachineStorage::create(&dir, StoreOptions::default()).unwrap();
    let config = raft_config(1);
    assert_start_refused(&storage, &config, External(1), "the log ends at 0");
    start(&storage, &config, Memory(0)).unwrap();

    storage.bootstrap(([1], []), b"").unwrap();
    assert_start_refused(&storage, &config, External(0), "pass its index 1");

    storage.append(&entries(2..10, 1)).unwrap();
    assert_start_refused(&storage, &config, External(10), "the log ends at 9");
    assert_start_refused(&storage, &config, External(u64::MAX), "the log ends at 9");

    // The log still has the entries before the snapshot.
    storage.create_snapshot(5, &conf_state(&[1]), b"").unwrap();
    assert_start_refused(&storage, &config, External(4), "pass its index 5");

    // The snapshot is of no use once the log of a durable state is compacted beyond it.
    start(&storage, &config, External(5)).unwrap();
    storage.set_snapshot_producer(Some(Arc::new(|_: SnapshotRequest| {})));
    storage.batch().set_applied(8).compact(8).write().unwrap();
    let advice = "continues only from 7; start with the data that has reached index 8";
    assert_start_refused(&storage, &config, External(5), advice);
    assert_start_refused(&storage, &config, Memory(5), advice);
    assert_eq!(
        start(&storage, &config, StateIndex::Store)
            .unwrap()
            .raft
            .raft_log
            .applied,
        8
    );
    start(&storage, &config, External(7)).unwrap();
}

#[test]
fn start_refuses_an_unsafe_or_invalid_config_before_it_lowers_the_applied_index() {
    let mut voter = Voter::bootstrap(Records::AppliedIndex);
    voter.write("a");
    let dir = voter.stop();
    let storage = open(&dir);

    let batching = Config {
        batch_append: true,
        ..raft_config(1)
    };
    assert_start_refused(&storage, &batching, External(1), "batch_append");
    // `RawNode::new` panics at this one.
    assert_start_refused(&storage, &raft_config(0), External(1), "invalid node id");
}

#[test]
fn start_on_a_poisoned_store_is_a_fatal_error() {
    let voter = Voter::bootstrap(Records::Nothing);
    let storage = voter.node.store();
    fail_wal_writes(storage.store()).unwrap();
    storage.set_hard_state(&hard_state(9, 0, 0)).unwrap_err();

    let error = start(storage, &raft_config(1), Memory(1))
        .map(drop)
        .unwrap_err();

    assert!(error.is_fatal(), "{error}");
}

/// Returns a group whose log has this many committed entries of 64 KiB.
fn committed_log(dir: &TempDir, voters: &[u64], count: u64) -> RaftMachineStorage {
    let storage = RaftMachineStorage::create(dir, StoreOptions::default()).unwrap();
    storage.bootstrap(conf_state(voters), b"").unwrap();

    let log = Vec::from_iter((2..count + 2).map(|index| entry_of_size(index, 1, 64 << 10)));
    storage
        .batch()
        .append(&log)
        .set_commit(count + 1)
        .write()
        .unwrap();
    storage
}

/// Regression: the first Ready after a restart had all committed entries.
#[test]
fn restart_reads_the_log_in_parts_with_the_default_config_of_either_crate() {
    let dir = scratch().unwrap();
    let storage = committed_log(&dir, &[1], 200);

    for config in [raft_config(1), Config::new(1)] {
        let mut node = start(&storage, &config, Memory(1)).unwrap();
        assert_eq!(node.ready().committed_entries().len(), 63);
    }
}

/// The follower acknowledges the first probe, and then nothing. The leader can commit nothing new.
#[test]
fn safe_config_limits_the_bytes_in_flight_and_the_uncommitted_ones() {
    let dir = scratch().unwrap();
    let storage = committed_log(&dir, &[1, 2], 200);
    let mut node = start(&storage, &raft_config(1), Memory(1)).unwrap();
    drain(&mut node, |_, _| {});
    node.raft.become_candidate();
    node.raft.become_leader();

    let mut response = Message::default();
    response.set_msg_type(MessageType::MsgAppendResponse);
    response.from = 2;
    response.term = node.raft.term;
    response.index = 1;
    node.raft.mut_prs().get_mut(2).unwrap().next_idx = 2;
    node.step(response).unwrap();

    let sent = node.raft.msgs.iter().flat_map(|message| &message.entries);
    let sent_bytes: usize = sent.map(|entry| entry.data.len()).sum();
    assert!((4 << 20..=8 << 20).contains(&sent_bytes), "{sent_bytes}");

    let is_accepted = |_: &u32| node.propose(vec![], vec![7; 1 << 20]).is_ok();
    assert_eq!((0..20).take_while(is_accepted).count(), 16);
}

#[test]
fn safe_config_keeps_a_node_without_a_majority_from_leading_and_from_raising_its_term() {
    let dir = scratch().unwrap();
    let storage = committed_log(&dir, &[1, 2], 0);
    let mut node = start(&storage, &raft_config(1), Memory(1)).unwrap();
    node.raft.become_candidate();
    node.raft.become_leader();
    let term = node.raft.term;

    for _ in 0..200 {
        node.tick();
    }

    assert_ne!(node.raft.state, StateRole::Leader);
    assert_eq!(node.raft.term, term);
}
