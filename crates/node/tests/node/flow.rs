//! Replication over links that reorder or lose entries.

use std::time::Duration;

use raft_rocks_node::Envelope;
use raft_rocks_testkit::{Effort, brief_and_thorough};

use crate::common::logging::warnings;
use crate::harness::counters::Place;
use crate::harness::link::{LINK_KINDS, LinkKind};
use crate::harness::network::Links;
use crate::harness::setup::{KIB, MBIT, MIB, Setup, scaled};
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, ELECTION_TICKS, HEARTBEAT_TICKS, Load, command};

fn has_entries(envelope: &Envelope) -> bool {
    !envelope.entries().is_empty()
}

#[derive(Debug)]
struct Cost {
    bytes: u64,
    time: Duration,
}

/// Lets node 3 miss 8 MiB of commands, whose sizes cycle through `sizes`, and then catch up over
/// `links`. All sizes are [`scaled`].
fn catch_up(links: Links, sizes: &[u64]) -> Cost {
    let mut cluster = Cluster::with(3, Setup::scaled(Place::Memory, |_| 0));
    cluster.cut_off(&[3]);
    for _ in 0..(8 * MIB).div_ceil(sizes.iter().sum()) {
        for bytes in sizes {
            cluster.node(1).propose(command(scaled(*bytes))).unwrap();
        }
        cluster.settle();
    }

    cluster.cut_off(&[]);
    cluster.network().links = links;
    cluster.take_traffic(3);
    let time = cluster.wait_until(|cluster| cluster.count(3) == cluster.count(1));
    Cost {
        bytes: cluster.take_traffic(3).bytes,
        time,
    }
}

/// Regression: each probe overtook the entries, and its rejection released another window. A lag of
/// 8 MiB caused over 860 MiB of messages.
fn catch_up_on_reordering_links_costs_at_most_three_times_as_much(effort: Effort) {
    let mixed = [250 * KIB, 200 * KIB, 170 * KIB, 140 * KIB, KIB];
    for (mbit, latency_ms, sizes) in effort.first_or_all([
        (100, 0, &[64 * KIB][..]),
        (100, 0, &[3 * MIB]),
        (10, 0, &[MIB]),
        (10, 40, &mixed),
        (1000, 20, &mixed),
    ]) {
        let latency = Duration::from_millis(latency_ms);
        let links = Links {
            latency,
            ..Links::of(scaled(mbit * MBIT))
        };

        let [ordered, others @ ..] =
            LINK_KINDS.map(|kind| catch_up(Links { kind, ..links }, sizes));

        println!("{mbit} Mbit/s, {sizes:?}: {ordered:?}, {others:?}");
        for cost in others {
            assert!(cost.bytes <= 3 * ordered.bytes);
            assert!(cost.time <= 3 * ordered.time);
        }
    }
}
brief_and_thorough!(catch_up_on_reordering_links_costs_at_most_three_times_as_much);

/// Commands of 256 KiB take two thirds of the bandwidth. The notices of their commits overtake
/// them.
#[test]
fn steady_load_on_streams_is_sent_once() {
    let mut cluster = Cluster::with(3, Setup::scaled(Place::Memory, |_| 0));
    cluster.network().links = Links {
        kind: LinkKind::Streams,
        ..Links::of(scaled(100 * MBIT))
    };

    let tally = cluster.run(5, Load::writes(32, scaled(256 * KIB)));

    assert_eq!(tally.busy, 0);
    assert!(cluster.take_traffic(3).bytes < scaled(44 * MIB));
}

/// Returns two nodes between which enough messages have passed to open the window.
fn pair_with_open_window() -> Cluster {
    let mut cluster = Cluster::new(2, Place::Memory);
    for _ in 0..20 {
        cluster.propose(1);
    }
    cluster.take_traffic(2);
    cluster
}

/// Proposes commands that need a message each, and returns the messages that the leader sends.
fn propose_large(cluster: &mut Cluster, count: usize) -> Vec<Envelope> {
    for _ in 0..count {
        cluster.node(1).propose(command(200 * KIB)).unwrap();
    }
    cluster.output(1)
}

#[test]
fn appends_in_reverse_order_are_not_sent_again() {
    let mut cluster = pair_with_open_window();

    for append in propose_large(&mut cluster, 5).into_iter().rev() {
        cluster.node(2).step(append).unwrap();
        cluster.settle();
    }

    assert_eq!(cluster.count(2), 25);
    assert_eq!(cluster.take_traffic(2).with_entries, 0);
}

/// A batch of two entries arrives after the follower has learned of the commit of the first.
///
/// Regression: raft-rs dropped both, and the catch-up stalled until the next probe.
#[test]
fn append_that_begins_before_the_commit_index_is_not_lost() {
    let mut cluster = pair_with_open_window();
    cluster.node(1).propose("x").unwrap();
    cluster.node(1).propose("x").unwrap();
    let both = cluster.output(1).remove(0);

    let first = both.altered(|wire| {
        wire.message.entries.pop();
        wire.message.commit = wire.message.index + 1;
    });
    cluster.node(2).step(first.unwrap()).unwrap();
    cluster.node(2).step(both).unwrap();
    cluster.settle();

    assert_eq!(cluster.count(2), 22);
}

#[test]
fn rejection_closes_the_window_and_only_acknowledgements_open_it() {
    let mut cluster = pair_with_open_window();

    // The follower gets only the last of four appends, and rejects it.
    let last = propose_large(&mut cluster, 4).remove(3);
    cluster.node(2).step(last).unwrap();
    cluster.settle();
    assert_eq!(propose_large(&mut cluster, 12), []);

    // The probe after the next heartbeat confirms the loss. Each round trip then doubles the
    // window.
    (0..HEARTBEAT_TICKS).for_each(|_| cluster.node(1).tick());
    let mut bursts = Vec::new();
    while cluster.exchange() {
        bursts.push(cluster.take_traffic(2).with_entries);
    }
    bursts.retain(|messages| *messages > 0);

    assert_eq!(bursts[..2], [1, 2]);
    assert_eq!(cluster.count(2), 36);
}

/// The network loses all entries, but no heartbeat or probe.
///
/// Regression: the whole window was sent again after every second heartbeat.
#[test]
fn lost_entries_are_repeated_singly_after_doubling_pauses() {
    let mut cluster = pair_with_open_window();
    cluster.lose(has_entries);
    propose_large(&mut cluster, 8);

    let mut pauses = Vec::new();
    let mut last_repetition = 0;
    for tick in 1..=15 * ELECTION_TICKS {
        cluster.tick(&[1, 2], 1);
        for _ in 0..cluster.take_traffic(2).with_entries {
            pauses.push(tick - last_repetition);
            last_repetition = tick;
        }
    }

    assert_eq!(pauses, [2, 4, 8, 16, 32, 64, 80, 80]);
}

/// One in five messages is lost, including probes and their responses.
///
/// Regression: each lost probe doubled the pause, and nine of ten commands were refused.
#[test]
fn light_load_continues_on_a_lossy_link() {
    let mut cluster = pair_with_open_window();
    let mut rng = fastrand::Rng::with_seed(1);
    cluster.lose(move |_| rng.u8(..5) == 0);

    let tally = cluster.run(20, Load::writes(50, 200));

    assert!(tally.applied > 700, "{tally:?}");
}

/// The command takes 13 ticks, after small ones that took none.
#[test]
fn large_command_on_a_stream_is_sent_once() {
    let mut cluster = pair_with_open_window();
    cluster.network().links = Links {
        kind: LinkKind::Streams,
        ..Links::of(50 * MBIT)
    };

    cluster.node(1).propose(command(4_000_000)).unwrap();
    cluster.wait_until(|cluster| cluster.count(2) == 21);

    assert_eq!(cluster.take_traffic(2).with_entries, 1);
}

/// No later append reveals the loss.
#[test]
fn lost_last_message_is_repeated_after_a_heartbeat() {
    let mut cluster = pair_with_open_window();
    propose_large(&mut cluster, 1);

    cluster.tick(&[1], HEARTBEAT_TICKS);

    assert_eq!(cluster.count(2), 21);
}

/// The transport has a lower limit than the nodes, and drops the only uncommitted entry.
///
/// Regression: nothing was logged, and all followers counted as caught up.
#[test]
fn leader_reports_a_stall_and_keeps_the_lead() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.wait_seconds(4);
    assert!(!cluster.node(1).status().is_stalled);

    cluster.network().links.message_bytes_max = Some(KIB);
    cluster.node(1).propose(command(2 * KIB)).unwrap();
    cluster.wait_seconds(1);
    assert!(cluster.follower(2).is_live);
    assert!(!cluster.follower(2).is_caught_up);

    let lines = warnings(|| cluster.wait_seconds(10));
    assert!(
        matches!(&lines[..], [line] if line.contains("no majority")),
        "{lines:?}"
    );
    assert!(cluster.node(1).status().is_stalled);

    cluster.network().links.message_bytes_max = None;
    cluster.wait_seconds(5);
    assert!(!cluster.node(1).status().is_stalled);
    assert!(cluster.follower(2).is_caught_up);
    assert_eq!(cluster.node(1).status().term, 2);
}

/// Node 3 has missed 1,000 commands. It acknowledges them before it applies them, and its slow
/// machine then keeps it silent.
///
/// Regression: it counted as caught up, so a rolling restart stopped the next node too early.
#[test]
fn follower_is_caught_up_only_after_it_has_applied_the_entries() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[3]);
    cluster.run(1, Load::writes(1000, 10));
    cluster.cut_off(&[]);

    (0..HEARTBEAT_TICKS).for_each(|_| cluster.node(1).tick());
    while cluster.follower(3).lag > 0 {
        assert!(cluster.exchange());
    }

    cluster.cut_off(&[3]);
    for _ in 0..ELECTION_TICKS {
        assert!(!cluster.follower(3).is_caught_up);
        cluster.tick(&[1], 1);
    }

    cluster.cut_off(&[]);
    cluster.tick(&[1], HEARTBEAT_TICKS);
    assert!(cluster.follower(3).is_caught_up);
}

#[test]
fn distant_follower_stays_caught_up_under_load() {
    let mut cluster = pair_with_open_window();
    cluster.network().links.latency = Duration::from_millis(150);

    for _ in 0..10 {
        cluster.run(1, Load::writes(50, 10));
        assert!(cluster.follower(2).is_caught_up);
    }
}

#[test]
fn unreachable_follower_gets_no_entries_until_it_responds() {
    let mut cluster = Cluster::new(3, Place::Memory);
    cluster.cut_off(&[3]);
    cluster.node(1).report_unreachable(3);
    cluster.propose(1);
    cluster.take_traffic(3);

    // Only the first probe may have had an entry.
    cluster.propose(1);
    cluster.wait_seconds(1);
    assert_eq!(cluster.take_traffic(3).with_entries, 0);

    cluster.cut_off(&[]);
    cluster.wait_until(|cluster| cluster.count(3) == 2);
}
