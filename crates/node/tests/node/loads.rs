//! Large states, slow links and overload. Each test prints its figures.
//!
//! The comments give the full sizes and rates, of which `scaled` normally takes a sixteenth.
//! `Load::writes` takes the writes per second and the bytes of each command.

use std::time::Duration;

use raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode};
use raft_rocks_node::Envelope;
use raft_rocks_node::ErrorKind::Busy;
use raft_rocks_testkit::{Effort, brief_and_thorough};

use crate::common::deadline::LoopDeadline;
use crate::harness::counters::{PLACES, Place};
use crate::harness::network::Links;
use crate::harness::setup::{KIB, MBIT, MIB, Setup, scaled};
use crate::harness::{Cluster, FIRST_PROPOSAL_INDEX, Load, Node, assert_refused, command};
use crate::heap::peak_bytes;

/// Returns a cluster with scaled limits and a tiny state in memory.
fn small_cluster(voters: u64) -> Cluster {
    Cluster::with(voters, Setup::scaled(Place::Memory, |_| 0))
}

/// The position of node 4 among the leader's followers, which are the nodes 2, 3 and 4.
const LEARNER: usize = 2;

/// Proposes node 4 as a learner. Its snapshot of 32 MiB takes eight seconds at 4 MiB/s.
fn add_learner_on_slow_link(place: Place) -> Cluster {
    let mut cluster = Cluster::with(3, Setup::scaled(place, |_| scaled(32 * MIB)));
    cluster.network().links = Links::of(scaled(4 * MIB));
    cluster.start(4, Node::join).unwrap();
    cluster
        .node(1)
        .change_members(&[(AddLearnerNode, 4)])
        .unwrap();
    cluster
}

/// A learner's snapshot takes eight seconds under constant writes. The learner must need no second
/// snapshot, and can be promoted only after it has caught up.
///
/// Regression: the log was compacted during each transfer.
fn learner_catches_up_under_load_with_one_snapshot(effort: Effort) {
    // The brief variant writes the same bytes in fewer commands.
    let size_factor = effort.choose(10, 1);

    for (place, command_bytes) in effort.first_or_all([(Place::Store, 900), (Place::Memory, 100)]) {
        let mut cluster = add_learner_on_slow_link(place);
        let load = Load::writes(scaled(3000) / size_factor, command_bytes * size_factor);

        // The snapshot has just arrived, but the entries since then have not.
        let transfer_seconds = 8;
        cluster.run(transfer_seconds, load);
        let deadline = LoopDeadline::start("the learner acknowledges its snapshot");
        while cluster.node(1).status().followers[LEARNER].matched_index == 0 {
            deadline.check();
            cluster.step();
        }
        assert_refused(
            cluster.node(1).change_members(&[(AddNode, 4)]),
            Busy,
            "recent entries",
        );

        // The learner has the rest of a minute to catch up under the same load.
        let tally = cluster.run(60 - transfer_seconds, load);

        let learner = cluster.node(1).status().followers[LEARNER].clone();
        let snapshots = cluster.node(4).machine().restores;
        println!(
            "{place:?}: {snapshots} snapshots, a lag of {}, {tally:?}",
            learner.lag
        );
        assert_eq!(snapshots, 1);
        assert!(cluster.take_traffic(4).snapshot_bytes < scaled(32 * MIB) + KIB);
        assert_eq!(tally.busy, 0);
        assert_eq!(tally.unknown, 0);
        cluster.node(1).change_members(&[(AddNode, 4)]).unwrap();
    }
}
brief_and_thorough!(learner_catches_up_under_load_with_one_snapshot);

/// A snapshot of 100 MiB takes 25 seconds at 4 MiB/s, while a leader keeps the entries of a silent
/// follower for only 16. The leader must still postpone its compactions until the learner has
/// caught up, and then resume them.
#[test]
fn log_is_kept_during_a_long_transfer() {
    let mut cluster = Cluster::with(1, Setup::scaled(Place::Store, |_| scaled(100 * MIB)));
    cluster.network().links = Links::of(scaled(4 * MIB));
    cluster.start(2, Node::join).unwrap();
    cluster.change(AddLearnerNode, 2);

    // For a minute, write 2 MiB/s, which is half of the bandwidth.
    cluster.run(60, Load::writes(32, scaled(64 * KIB)));

    let status = cluster.node(1).status();
    assert_eq!(cluster.node(2).machine().restores, 1);
    assert!(cluster.take_traffic(2).snapshot_bytes < scaled(100 * MIB) + KIB);
    assert!(status.followers[0].is_caught_up, "{status:?}");

    // The log is back within twice `kept_bytes`: 32 MiB, or 512 commands of 64 KiB.
    assert!(status.last_index - status.first_index <= 512, "{status:?}");

    // The snapshot is no longer needed, and keeping it would tie up twice its size in disk space.
    for id in [1, 2] {
        assert_eq!(cluster.node(id).storage().snapshot_metadata(), None);
        cluster.start(id, Node::restart).unwrap();
    }
}

/// The network loses all snapshots, which are so small that they travel whole. The pauses between
/// attempts must double from 2 to 16 seconds.
///
/// Regression: the leader sent the snapshot again with each round of heartbeats.
#[test]
fn lost_snapshot_is_repeated_after_growing_pauses() {
    let mut cluster = Cluster::new(1, Place::Memory);
    cluster.start(2, Node::join).unwrap();
    cluster.lose(Envelope::is_snapshot);
    cluster
        .node(1)
        .change_members(&[(AddLearnerNode, 2)])
        .unwrap();

    let mut pauses = Vec::new();
    for _ in 0..6 {
        let pause = cluster.wait_until(|cluster| cluster.take_traffic(2).snapshots > 0);
        pauses.push(pause.as_secs_f64().round() as u64);
    }
    assert_eq!(pauses, [0, 2, 4, 8, 16, 16]);

    // Once the network works, the learner gets its snapshot within the longest pause.
    cluster.lose(|_| false);
    cluster.wait_seconds(16);
    assert_eq!(cluster.node(2).members().learners, [2]);
}

/// A node with a tiny state gets 50 commands of 64 KiB per second, and restarts every three
/// seconds. Its log must grow to about twice `kept_bytes`, and no further.
///
/// Regression: the limit counted entries, so 1,000 MiB of commands stayed in the log.
fn log_is_bounded_in_bytes_across_restarts(effort: Effort) {
    for place in effort.first_or_all(PLACES) {
        let mut cluster = Cluster::with(1, Setup::scaled(place, |_| 0));
        let mut longest = 0;
        for second in 0..scaled(320) {
            cluster.run(1, Load::writes(50, scaled(64 * KIB)));
            longest = longest.max(cluster.node(1).storage().log_range().count());
            if second % 3 == 0 {
                cluster.start(1, Node::restart).unwrap();
            }
        }

        // Twice `kept_bytes` are 512 commands, and each start adds an empty entry. The log is
        // measured only every 50 commands, so the result can be that much below the peak.
        println!("{place:?}: at most {longest} entries");
        assert!((450..520).contains(&longest));
        assert_eq!(cluster.count(1), scaled(320) * 50);
    }
}
brief_and_thorough!(log_is_bounded_in_bytes_across_restarts);

/// A node replays a log that was never compacted. It must read the entries in parts, so that its
/// heap stays far below the size of the log.
///
/// Regression: a start read all unapplied entries at once, for its campaign and again for its first
/// Ready.
#[test]
fn restart_on_a_long_log_needs_little_memory() {
    let mut setup = Setup::scaled(Place::Memory, |_| 0);
    setup.config.kept_bytes = u64::MAX;
    let mut cluster = Cluster::with(1, setup);

    // Ten seconds write 16,000 commands. They have 1,000 MiB, or 62 MiB if scaled.
    cluster.run(10, Load::writes(scaled(1600), 64 * KIB));

    // The first start finds the entries committed. The second one also has to commit their copies.
    for copies in 1..=2 {
        if copies == 2 {
            append_copy_of_log(cluster.node(1).storage());
        }
        cluster.stop(1);
        let peak = peak_bytes(|| {
            cluster.start(1, Node::restart).unwrap();
            cluster.settle();
        });

        println!("{} MiB of heap", peak / MIB);
        assert!(peak < 24 * MIB);
        assert_eq!(cluster.count(1), copies * scaled(16_000));
    }
}

fn append_copy_of_log(storage: &raft_rocks::RaftMachineStorage) {
    use raft::{GetEntriesContext, Storage};

    let log = storage.log_range();
    let term = storage.term(log.end - 1).unwrap();
    let context = GetEntriesContext::empty(false);
    let mut entries = storage.entries(log.start, log.end, None, context).unwrap();
    for (index, entry) in (log.end..).zip(&mut entries) {
        entry.index = index;
        entry.term = term;
    }

    for part in entries.chunks(100) {
        storage.append(part).unwrap();
    }
}

/// A command of 100 bytes may cause at most 600 bytes of writes, with a small, a large or a growing
/// state.
///
/// Regression: a snapshot of any size followed every 10,000 commands.
fn snapshots_add_a_bounded_number_of_bytes_to_each_command(effort: Effort) {
    let sizes: [fn(u64) -> u64; 3] = [
        |_| scaled(100 * MIB),
        |_| scaled(10 * MIB),
        |count| 100 * count,
    ];
    for ballast in effort.first_or_all(sizes) {
        let mut cluster = Cluster::with(1, Setup::scaled(Place::Memory, ballast));

        // Do not count the snapshot of the bootstrap.
        cluster.node(1).machine().snapshot_bytes.set(0);

        // Four seconds write 256 MB, enough for a compaction even with the state of 100 MiB.
        let commands = cluster.run(4, Load::writes(scaled(640_000), 100)).applied;

        let node = cluster.node(1);
        let snapshots = node.machine().snapshot_bytes.get() / commands;
        let wal = node.storage().store().stats().wal_bytes / commands;
        println!(
            "a state of {} KiB: {snapshots} + {wal} bytes per command",
            ballast(commands) / KIB
        );
        assert!(snapshots > 0);

        // The WAL counts twice, because its entries may be written again to an SST file.
        assert!(snapshots + 2 * wal <= 600);
    }
}
brief_and_thorough!(snapshots_add_a_bounded_number_of_bytes_to_each_command);

/// The state has 256 MiB, or 16 MiB if scaled. A node must stream it to and from its snapshot, so
/// the heap stays below half of even the smaller size.
#[test]
fn snapshot_and_restart_hold_no_copy_of_the_state() {
    let mut setup = Setup::scaled(Place::Memory, |_| scaled(256 * MIB));

    // Without kept entries, a single command causes a compaction, and thus a snapshot.
    setup.config.kept_entries = Some(0);

    let peak = peak_bytes(|| {
        let mut cluster = Cluster::with(1, setup);
        cluster.propose(1);
        cluster.start(1, Node::restart).unwrap();
        assert_eq!(
            cluster.node(1).storage().snapshot_metadata().unwrap().index,
            FIRST_PROPOSAL_INDEX
        );
    });

    println!("{} MiB of heap", peak / MIB);
    assert!(peak < 8 * MIB);
}

/// A follower lacks 5 MB of entries, and may receive only 10 % more, even under 1,000 reads per
/// second.
///
/// Regression: each read began a round of heartbeats, and each response released another message of
/// entries.
#[test]
fn reads_do_not_multiply_the_entries_for_a_lagging_follower() {
    let [without, with] = [0, 1000].map(|reads_per_second| {
        let mut cluster = Cluster::new(3, Place::Memory);

        // Node 3 misses 500 commands of 10,000 bytes.
        cluster.cut_off(&[3]);
        cluster.run(1, Load::writes(500, 10_000));
        cluster.cut_off(&[]);
        cluster.network().links = Links::of(100 * MBIT);

        // Reset the counters, and give node 3 two seconds to catch up during the reads.
        cluster.take_traffic(3);
        cluster.run(
            2,
            Load {
                reads_per_second,
                ..Load::default()
            },
        );

        assert_eq!(cluster.count(3), 500);
        cluster.take_traffic(3).bytes
    });

    println!("{without} bytes without reads, {with} with them");
    assert!(without.max(with) < 5_500_000);
}

/// Clients offer 160 % or 2,000 % of the bandwidth. The leader must refuse the excess as busy, and
/// still use 80 % of the bandwidth.
///
/// Regression: the leader accepted all commands, until each waited for longer than its timeout.
fn overload_is_refused_and_the_rest_is_applied(effort: Effort) {
    for (mbit, percent) in effort.first_or_all([(10, 2000), (10, 160), (100, 160)]) {
        let mut cluster = small_cluster(3);
        cluster.network().links = Links::of(scaled(mbit * MBIT));

        // The commands per second that a link can carry.
        let capacity = mbit * MBIT / (64 * KIB);

        let seconds = 30;
        let tally = cluster.run(
            seconds,
            Load::writes(capacity * percent / 100, scaled(64 * KIB)),
        );

        println!("{percent} % of {mbit} Mbit/s: {tally:?}");
        assert_eq!(tally.unknown, 0);
        assert_eq!(tally.dropped, 0);
        assert_eq!(tally.no_leader, 0);
        assert!(tally.busy > 0);
        assert!(tally.applied > seconds * capacity * 8 / 10);

        // All accepted commands are committed in the end, and soon after a moderate overload.
        cluster.wait_seconds(if percent < 200 { 2 } else { 20 });
        let status = cluster.node(1).status();
        assert_eq!(status.commit_index, status.last_index);
    }
}
brief_and_thorough!(overload_is_refused_and_the_rest_is_applied);

/// A follower catches up on 300 MiB of entries over a slow link. The leader stops sending at 8 MiB
/// in flight, which its last message can exceed. The link's queue must therefore stay below 9 MiB
/// plus one command.
fn bytes_in_flight_are_bounded_for_commands_of_any_size(effort: Effort) {
    for command_bytes in effort.first_or_all([5 * MIB, 64 * KIB]) {
        // The log may grow to twice the size of this state, so the follower needs no snapshot.
        let mut setup = Setup::scaled(Place::Memory, |_| scaled(200 * MIB));
        setup.config.envelope_bytes_max = 6 * MIB;
        let mut cluster = Cluster::with(3, setup);

        // Node 3 misses ten seconds of 30 MiB each.
        cluster.cut_off(&[3]);
        cluster.run(
            10,
            Load::writes(30 * MIB / command_bytes, scaled(command_bytes)),
        );
        cluster.cut_off(&[]);
        cluster.network().links = Links::of(scaled(100 * MBIT));

        // Reset the counters. The transfer then takes about 25 seconds.
        cluster.take_traffic(3);
        cluster.wait_seconds(30);

        let traffic = cluster.take_traffic(3);
        println!("{traffic:?}");
        assert_eq!(cluster.count(3), cluster.count(1));
        assert_eq!(traffic.snapshots, 0);
        assert!(traffic.peak_queue_bytes < scaled(9 * MIB + command_bytes));
    }
}
brief_and_thorough!(bytes_in_flight_are_bounded_for_commands_of_any_size);

/// The link drops messages once 1 MiB is queued, while the leader keeps up to 8 MiB in flight. A
/// lagging follower must catch up despite these losses.
#[test]
fn follower_catches_up_through_a_queue_that_is_smaller_than_the_window() {
    let mut cluster = small_cluster(3);

    // Node 3 misses four seconds of 100 commands each, or 25 MiB.
    cluster.cut_off(&[3]);
    cluster.run(4, Load::writes(100, scaled(64 * KIB)));
    cluster.cut_off(&[]);
    cluster.network().links = Links {
        queue_bytes: Some(scaled(MIB)),
        ..Links::of(scaled(100 * MBIT))
    };

    // Without losses, the transfer would take about two seconds.
    cluster.wait_seconds(8);

    assert_eq!(cluster.count(3), 400);
}

/// 64 proposals before one Ready cost two messages to each follower, and at most three writes on
/// the leader.
#[test]
fn burst_shares_its_messages_and_writes() {
    let mut cluster = Cluster::new(3, Place::Store);
    cluster.network().traffic.clear();
    let before = cluster.node(1).storage().store().stats().batches;

    for _ in 0..64 {
        cluster.node(1).propose(command(100)).unwrap();
    }
    cluster.settle();

    let writes = cluster.node(1).storage().store().stats().batches - before;
    assert_eq!([1, 2, 3].map(|id| cluster.count(id)), [64; 3]);

    // Each follower receives the entries and then their commit. The leader gets four responses.
    assert_eq!(
        [1, 2, 3].map(|id| cluster.take_traffic(id).messages),
        [4, 2, 2]
    );

    // The leader writes the entries, the commit index, and the machine's changes. With a waker, the
    // last two are one write.
    assert_eq!(writes, if cluster.setup.has_waker { 2 } else { 3 });
}

/// A leader that calls `handle_readies` between incoming messages and new proposals, as the guide's
/// loop does, reports an outcome after one sync instead of two. The latencies assume 10 ms per
/// sync, and a command that arrives halfway through an earlier one.
#[test]
fn outcomes_need_not_wait_for_the_sync_of_later_proposals() {
    const SYNC: Duration = Duration::from_millis(10);
    let latencies = [false, true].map(|handles_messages_first| {
        let mut cluster = Cluster::new(3, Place::Memory);
        let store = cluster.node(1).storage().store().clone();
        let before = store.stats().syncs;

        // The leader syncs and sends the first command, and then receives the acknowledgements.
        let first = cluster.node(1).propose("x").unwrap();
        cluster.exchange();
        cluster.exchange();

        // A second proposal shares its Ready with the commit of the first, and adds a sync to it.
        if !handles_messages_first {
            cluster.node(1).propose("x").unwrap();
        }
        cluster.output(1);

        assert!(cluster.outcome(first).is_some());
        SYNC / 2 + SYNC * (store.stats().syncs - before) as u32
    });

    // Half a sync of waiting, plus two syncs or one.
    assert_eq!(latencies, [25, 15].map(Duration::from_millis));
}
