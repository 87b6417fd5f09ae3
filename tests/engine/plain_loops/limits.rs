//! The limits of `CatchUps` and of `raft_config`, with a follower that is slow, dead or cut off.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use raft::eraftpb::{Message, MessageType};
use raft::storage::MemStorage;
use raft::{Config, RawNode, Storage};
use raft_rocks::{
    CatchUps, ErrorKind, FsyncPolicy, RaftMachineStorage, SnapshotRequest, StateIndex,
    StoreOptions, raft_config,
};
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::common::sole_voter::{Node, start};

const MIB: usize = 1 << 20;
const ELECTION_TICKS: u64 = 4;
const KEPT_ENTRIES: u64 = 4;
/// The most entries in a log that keeps none for a follower.
const USUAL_ENTRIES: u64 = 2 * KEPT_ENTRIES;
/// A number of election timeouts that no test reaches.
const FOREVER: u64 = 1_000_000;

/// The fate of a snapshot. The numbers are election timeouts.
#[derive(Clone, Copy)]
enum Fate {
    Lost,
    AcknowledgementLost,
    /// The follower is silent for this time, and then acknowledges the snapshot.
    Restored(u64),
    /// The follower acknowledges the snapshot, and is then silent for this time.
    RestoredAfterAcknowledgement(u64),
    /// The snapshot takes this time to arrive, while other messages pass it.
    Delayed(u64),
}

/// A sole voter with a snapshot producer, and a learner that needs a snapshot.
struct Group {
    leader: Node,
    catch_ups: CatchUps,
    follower: RawNode<MemStorage>,
    now: u64,

    commands_per_tick: usize,
    command_bytes: usize,
    snapshot_bytes: usize,
    production_elections: u64,
    /// Whether the leader discards each snapshot that it has sent, as the example of shards does.
    discards_snapshots: bool,
    fate: Fate,
    /// The tick before which the follower neither gets nor sends messages.
    silent_until: u64,
    /// The follower gets appends only in every nth tick, and then only the first one.
    append_interval: Option<u64>,

    requests: Receiver<SnapshotRequest>,
    /// The request that the producer works on, with its index and the tick of its end.
    production: Option<(SnapshotRequest, u64, u64)>,
    /// The delayed snapshots, each with the tick of its arrival.
    transfers: VecDeque<(u64, Message)>,
    responses: Vec<Message>,

    sent_snapshots: u64,
    longest_log: u64,
    _dir: TempDir,
}

fn config(id: u64) -> Config {
    Config {
        election_tick: ELECTION_TICKS as usize,
        heartbeat_tick: 1,
        ..raft_config(id)
    }
}

impl Group {
    fn new(fate: Fate) -> Group {
        Group::with_config(fate, &config(1))
    }

    fn with_config(fate: Fate, leader_config: &Config) -> Group {
        let dir = scratch().unwrap();
        let options = StoreOptions::default().with_fsync(FsyncPolicy::Never);
        let storage = RaftMachineStorage::create(&dir, options).unwrap();
        let founding = storage.batch().bootstrap_without_snapshot(([1], [2]));
        founding.write().unwrap();

        let (producer, requests) = channel();
        storage.set_snapshot_producer(Some(Arc::new(move |request| drop(producer.send(request)))));
        storage.set_snapshots_redundant(true);
        let mut leader = start(&storage, leader_config, StateIndex::Store).unwrap();
        leader.campaign().unwrap();

        let logger = slog::Logger::root(slog::Discard, slog::o!());
        Group {
            leader,
            catch_ups: CatchUps::default(),
            follower: RawNode::new(&config(2), MemStorage::new(), &logger).unwrap(),
            now: 0,
            commands_per_tick: 1,
            command_bytes: 1,
            snapshot_bytes: 1,
            production_elections: 0,
            discards_snapshots: false,
            fate,
            silent_until: 0,
            append_interval: None,
            requests,
            production: None,
            transfers: VecDeque::new(),
            responses: Vec::new(),
            sent_snapshots: 0,
            longest_log: 0,
            _dir: dir,
        }
    }

    fn run(&mut self, elections: u64) {
        for _ in 0..elections * ELECTION_TICKS {
            self.tick();
        }
    }

    /// Runs until the follower gets entries, and lacks only the newest ones.
    fn run_until_caught_up(&mut self, elections_max: u64) {
        for _ in 0..elections_max * ELECTION_TICKS {
            self.tick();

            let lag = self.leader.raft.raft_log.applied - self.follower.raft.raft_log.last_index();
            let has_entries = !self.follower.raft.raft_log.all_entries().is_empty();
            if has_entries && lag <= self.commands_per_tick as u64 {
                return;
            }
        }
        panic!("the follower lags after {} snapshots", self.sent_snapshots);
    }

    fn fall_silent(&mut self, elections: u64) {
        self.silent_until = self.now + elections * ELECTION_TICKS;
    }

    /// Silences the follower until the leader compacts its log. Returns the election timeouts.
    fn elections_until_release(&mut self) -> u64 {
        self.fall_silent(FOREVER);
        let start = self.now;
        while self.now < start + 4 * ELECTION_TICKS || self.log_entries() > USUAL_ENTRIES {
            assert!(self.now < start + 300 * ELECTION_TICKS, "no release");
            self.tick();
        }

        self.silent_until = 0;
        (self.now - start) / ELECTION_TICKS
    }

    fn log_entries(&self) -> u64 {
        let range = self.leader.store().log_range();
        range.end - range.start
    }

    fn tick(&mut self) {
        self.now += 1;
        if self.now >= self.silent_until {
            for response in self.responses.drain(..) {
                self.leader.step(response).unwrap();
            }
        }

        self.leader.tick();
        self.catch_ups.tick(&mut self.leader);
        for _ in 0..self.commands_per_tick {
            let command = vec![0; self.command_bytes];
            self.leader.propose(vec![], command).unwrap();
        }

        let messages = self.handle_leader_readies();
        self.longest_log = self.longest_log.max(self.log_entries());
        if let Some(first_kept) = self.catch_ups.due_compaction(&self.leader, KEPT_ENTRIES) {
            self.leader.store().compact(first_kept).unwrap();
        }

        self.produce_snapshot();
        self.deliver(messages);
    }

    fn handle_leader_readies(&mut self) -> Vec<Message> {
        let storage = self.leader.store().clone();
        let mut messages = Vec::new();
        while self.leader.has_ready() {
            let mut ready = self.leader.ready();
            storage.write_ready(&ready).unwrap();
            messages.extend(ready.take_messages());
            messages.extend(ready.take_persisted_messages());
            messages.extend(self.leader.advance(ready).take_messages());
            self.leader.advance_apply();
        }

        let applied = self.leader.raft.raft_log.applied;
        storage.set_applied(applied).unwrap();
        messages
    }

    fn produce_snapshot(&mut self) {
        let storage = self.leader.store();
        if let Ok(request) = self.requests.try_recv() {
            let end = self.now + self.production_elections * ELECTION_TICKS;
            self.production = Some((request, storage.applied_index(), end));
        }

        if let Some((_, index, _)) = self.production.take_if(|(_, _, end)| *end <= self.now) {
            let data = vec![0; self.snapshot_bytes];
            if let Err(error) = storage.create_snapshot(index, &storage.conf_state(), &data) {
                assert_eq!(error.kind(), ErrorKind::Compacted);
            }
        }
    }

    fn deliver(&mut self, messages: Vec<Message>) {
        let mut has_appended = false;
        for message in messages {
            let kind = message.get_msg_type();
            self.sent_snapshots += u64::from(kind == MessageType::MsgSnapshot);
            if self.now < self.silent_until {
                continue;
            }

            match (kind, self.append_interval) {
                (MessageType::MsgSnapshot, _) => self.deliver_snapshot(message),
                (MessageType::MsgAppend, Some(interval)) => {
                    if self.now.is_multiple_of(interval) && !has_appended {
                        has_appended = true;
                        self.step_follower(message);
                    }
                }
                _ => self.step_follower(message),
            }
        }

        while let Some((arrival, _)) = self.transfers.front()
            && *arrival <= self.now
        {
            let (_, snapshot) = self.transfers.pop_front().unwrap();
            self.step_follower(snapshot);
        }
    }

    fn deliver_snapshot(&mut self, message: Message) {
        if self.discards_snapshots {
            let index = message.get_snapshot().get_metadata().index;
            self.leader.store().discard_snapshot(index).unwrap();
        }

        match self.fate {
            Fate::Lost => {}
            Fate::AcknowledgementLost => {
                self.step_follower(message);
                self.responses.clear();
            }
            Fate::Restored(elections) => {
                self.step_follower(message);
                self.fall_silent(elections);
            }
            Fate::RestoredAfterAcknowledgement(elections) => {
                self.step_follower(message);
                for response in self.responses.drain(..) {
                    self.leader.step(response).unwrap();
                }
                self.fall_silent(elections);
            }
            Fate::Delayed(elections) => {
                let arrival = self.now + elections * ELECTION_TICKS;
                self.transfers.push_back((arrival, message));
            }
        }
    }

    fn step_follower(&mut self, message: Message) {
        self.follower.step(message).unwrap();

        let storage = self.follower.store().clone();
        let mut ready = self.follower.ready();
        if !ready.snapshot().is_empty() {
            let snapshot = ready.snapshot().clone();
            storage.wl().apply_snapshot(snapshot).unwrap();
        }
        storage.wl().append(ready.entries()).unwrap();

        self.responses.extend(ready.take_persisted_messages());
        self.follower.advance(ready);
    }
}

#[test]
fn lost_acknowledgement_costs_no_second_snapshot() {
    for commands_per_tick in [0, 1] {
        let mut group = Group::new(Fate::AcknowledgementLost);
        group.commands_per_tick = commands_per_tick;

        group.run(10);

        assert_eq!(group.sent_snapshots, 1);
        let progress = group.leader.raft.prs().get(2).unwrap();
        assert!(progress.matched + 1 >= group.leader.raft.raft_log.applied);
    }
}

#[test]
fn follower_that_dies_before_its_snapshot_is_released_after_a_time_that_doubles() {
    for check_quorum in [true, false] {
        let config = Config {
            check_quorum,
            ..config(1)
        };
        let mut group = Group::with_config(Fate::Lost, &config);
        group.production_elections = FOREVER;

        for expected in [16, 32, 64] {
            group.run(2);
            let elections = group.elections_until_release();
            assert!(elections.abs_diff(expected) <= 1, "{elections}");
        }
    }
}

#[test]
fn follower_that_dies_with_its_snapshot_is_released_after_128_timeouts() {
    for check_quorum in [true, false] {
        let config = Config {
            check_quorum,
            ..config(1)
        };
        let mut group = Group::with_config(Fate::Lost, &config);
        while group.sent_snapshots == 0 {
            group.tick();
        }

        let elections = group.elections_until_release();
        assert!(elections.abs_diff(128) <= 1, "{elections}");

        group.fall_silent(FOREVER);
        group.longest_log = 0;
        group.run(50);
        assert!(group.longest_log <= USUAL_ENTRIES + 1);
        assert_eq!(group.sent_snapshots, 1);
    }
}

/// The restores outlast the limits of 128 and 256 election timeouts, but not that of 512.
#[test]
fn restore_that_outlasts_the_limit_of_silence_ends() {
    for fate in [Fate::Restored(300), Fate::RestoredAfterAcknowledgement(300)] {
        let mut group = Group::new(fate);

        group.run_until_caught_up(1_000);

        assert_eq!(group.sent_snapshots, 3);
    }
}

#[test]
fn entries_for_a_dead_follower_are_limited_by_the_size_of_its_snapshot() {
    for (snapshot_mib, expected_mib) in [(0, 128), (20, 160)] {
        let mut group = Group::new(Fate::Restored(FOREVER));
        group.snapshot_bytes = snapshot_mib * MIB;
        group.discards_snapshots = true;
        while group.sent_snapshots == 0 {
            group.tick();
        }

        // The log has a few small entries too.
        group.command_bytes = MIB;
        group.run(45);

        let expected = expected_mib..=expected_mib + USUAL_ENTRIES;
        assert!(expected.contains(&group.longest_log));
        assert!(group.log_entries() <= USUAL_ENTRIES);
    }
}

/// During each restore, 140 MiB arrive.
#[test]
fn restore_that_outlasts_the_limit_of_bytes_ends() {
    let mut group = Group::new(Fate::Restored(35));
    group.command_bytes = MIB;

    group.run_until_caught_up(90);

    assert_eq!(group.sent_snapshots, 2);
}

/// During each production, 140 MiB arrive.
#[test]
fn production_that_outlasts_the_limit_of_bytes_ends() {
    let mut group = Group::new(Fate::Restored(0));
    group.command_bytes = MIB;
    group.production_elections = 35;

    group.run_until_caught_up(90);

    assert_eq!(group.sent_snapshots, 1);
}

/// During each restore, more than 100,000 entries arrive. The load pauses after it, until the next
/// snapshot is sent or the follower has caught up.
#[test]
fn restore_that_outlasts_the_default_limit_of_entries_ends() {
    let mut group = Group::new(Fate::Restored(13));
    while group.sent_snapshots == 0 {
        group.tick();
    }

    for commands_per_tick in [2_000, 0, 2_000, 0] {
        group.commands_per_tick = commands_per_tick;
        let snapshots = group.sent_snapshots;
        for _ in 0..13 * ELECTION_TICKS {
            if group.sent_snapshots == snapshots {
                group.tick();
            }
        }
    }

    assert_eq!(group.sent_snapshots, 2);
    let last_index = group.follower.store().last_index().unwrap();
    assert_eq!(last_index, group.leader.raft.raft_log.applied);
}

#[test]
fn limit_of_entries_that_the_application_sets_never_grows() {
    let mut group = Group::new(Fate::Restored(10));
    group.catch_ups = CatchUps::default().with_backlog_entries_max(30);

    group.run(50);

    assert!(group.sent_snapshots >= 4);
    assert!((30..=30 + USUAL_ENTRIES).contains(&group.longest_log));
}

/// The transfer takes longer than the usual longest pause of 64 election timeouts, and each
/// repetition is a newer snapshot.
#[test]
fn transfer_that_outlasts_the_longest_pause_ends() {
    let mut group = Group::new(Fate::Delayed(100));
    group.discards_snapshots = true;

    group.run_until_caught_up(1_000);

    assert!(group.sent_snapshots <= 10, "{}", group.sent_snapshots);
}

/// A follower with a full disk responds, and drops each snapshot.
#[test]
fn limit_of_bytes_does_not_grow_for_a_follower_that_drops_its_snapshots() {
    let mut group = Group::new(Fate::Lost);
    group.catch_ups = CatchUps::default().with_first_pause(26);
    group.command_bytes = MIB;
    group.commands_per_tick = 2;

    group.run(60);

    assert!(group.sent_snapshots >= 2);
    assert!(group.longest_log <= 128 + USUAL_ENTRIES);
}

#[test]
fn limit_of_bytes_does_not_grow_for_a_follower_that_is_slower_than_the_load() {
    let mut group = Group::new(Fate::Restored(2));
    group.command_bytes = MIB;
    group.commands_per_tick = 2;
    group.append_interval = Some(4);

    group.run(50);

    assert!(group.sent_snapshots >= 2);
    assert!((128..=128 + 2 * USUAL_ENTRIES).contains(&group.longest_log));
}

/// raft-rs counts messages, each of which has at least one entry. It also frees a place in a full
/// window for each response to a heartbeat.
#[test]
fn window_of_raft_config_has_32_messages_and_one_more_for_each_heartbeat() {
    let mut group = Group::new(Fate::Restored(0));
    group.run_until_caught_up(10);
    group.commands_per_tick = 0;
    group.run(1);
    group.responses.clear();

    let mib_in = |messages: &[Message]| {
        let entries = messages.iter().flat_map(|message| message.entries.iter());
        entries.map(|entry| entry.data.len()).sum::<usize>() / MIB
    };

    let mut sent = Vec::new();
    for _ in 0..40 {
        group.leader.propose(vec![], vec![0; MIB]).unwrap();
        sent.extend(group.handle_leader_readies());
    }
    assert_eq!(mib_in(&sent), 32);

    for _ in 0..3 {
        group.leader.ping();
        for heartbeat in group.handle_leader_readies() {
            group.step_follower(heartbeat);
        }
        for response in std::mem::take(&mut group.responses) {
            group.leader.step(response).unwrap();
        }
        sent.extend(group.handle_leader_readies());
    }
    assert_eq!(mib_in(&sent), 35);
}
