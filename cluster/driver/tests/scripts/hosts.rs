//! Many groups on three hosts, with default options. Node `n` of each group runs on host `n`.

use raft_rocks_driver::core::{Input, MemoryLimits, Proposal, Request};
use raft_rocks_driver::{MemberChange, NodeId};

use crate::cluster::{Cluster, Part};

/// Starts a group for each of these leaders.
fn groups(leaders: impl IntoIterator<Item = u64>) -> Vec<Cluster> {
    let hosts = [1, 2, 3].map(|n| (n, MemoryLimits::new(&Cluster::new().host)));
    let start = |(leader, number): (u64, u64)| {
        let mut group = Cluster::new();
        group.shared_hosts = hosts.clone().into();
        group.starts = number * 100;
        group.bootstrap(3, Some(leader));
        group
    };
    leaders.into_iter().zip(0..).map(start).collect()
}

fn tick(groups: &mut [Cluster], count: u64) {
    for _ in 0..count {
        groups.iter_mut().for_each(|group| group.tick(&[]));
    }
}

/// Returns the number of leaders on each host.
fn leaders(groups: &[Cluster]) -> [usize; 3] {
    [1, 2, 3].map(|n| {
        let running = groups
            .iter()
            .filter_map(|group| group.nodes[&n].process.as_ref());
        running
            .filter(|node| node.replica.peer().core.is_leader())
            .count()
    })
}

fn propose(group: &mut Cluster, n: u64, name: &str, padding: usize) {
    let command = [name.as_bytes(), &vec![b' '; padding]].concat();
    let request = Request::Propose(Proposal::new(None, command));
    group.request(n, name, |name| Input::Request(request, name));
    group.settle();
}

fn stall_disk(groups: &mut [Cluster], n: u64) {
    for group in groups {
        group.stalled.insert((n, Part::Disk));
    }
}

#[test]
fn quiet_leaders_hand_over_when_a_busy_group_fills_the_limit_of_a_hanging_disk() {
    let mut groups = groups([2].into_iter().chain([1; 10]));
    stall_disk(&mut groups, 1);
    // The machines would only trim the padding, which is slow.
    groups[0].stalled.extend([2, 3].map(|n| (n, Part::Machine)));
    // These 17 MB exceed the host's limit of 16 MiB for entries that are not durable.
    (0..17).for_each(|at| propose(&mut groups[0], 2, &at.to_string(), 1_000_000));
    assert!(groups[0].process(1).memory.unpersisted.used() > 16 << 20);

    propose(&mut groups[1], 1, "waiting", 0);
    tick(&mut groups, 17);
    assert_eq!(leaders(&groups)[0], 0);

    for group in &mut groups[1..] {
        propose(group, 1, "a", 0);
        assert!(group.output.contains("n1 a => applied"), "{}", group.output);
    }
}

#[test]
fn quiet_leaders_stay_when_all_disks_hang() {
    let mut groups = groups([2, 1]);
    (1..=3).for_each(|n| stall_disk(&mut groups, n));
    propose(&mut groups[0], 2, "a", 0);
    tick(&mut groups, 18);
    assert_eq!(leaders(&groups), [1, 1, 0]);
    assert_eq!(groups[1].process(1).replica.status().raft.last_index, 3);
}

/// Such a follower responds to heartbeats, because it has no write of its own.
#[test]
fn quiet_follower_on_a_hanging_disk_is_neither_successor_nor_live_voter() {
    let mut groups = groups([1; 10]);
    stall_disk(&mut groups, 3);
    propose(&mut groups[0], 1, "a", 0);
    tick(&mut groups, 15);

    let removal = Request::ChangeMembership(vec![MemberChange::Remove(NodeId(2))], None);
    groups[1].request(1, "removal", |name| Input::Request(removal, name));
    tick(&mut groups, 20);
    assert_eq!(
        groups[1].output,
        "n1 removal => InvalidChange(NoLiveMajority { silent: [3] })\n"
    );

    for group in &mut groups {
        group.turn(1, [Input::Shutdown]);
        assert!(!group.node(2).inbox.is_empty() && group.node(3).inbox.is_empty());
    }
}

#[test]
fn rolling_restart_spreads_the_leaders() {
    let mut groups = groups((0..150).map(|group| group % 3 + 1));
    tick(&mut groups, 4);

    let mut seen = Vec::new();
    for n in 1..=3 {
        for group in &mut groups {
            group.turn(n, [Input::Shutdown]);
            group.settle();
        }
        groups.iter_mut().for_each(|group| group.start(n));
        tick(&mut groups, 10);
        seen.push(leaders(&groups));
    }

    println!("leaders after each restart: {seen:?}");
    assert!(
        seen.iter()
            .all(|counts| counts.iter().sum::<usize>() == 150)
    );
    assert!(seen.iter().flatten().all(|count| *count <= 100));
}

#[test]
fn restarted_nodes_vote_for_the_successor_of_their_leader() {
    let mut groups = groups([1]);
    for n in [2, 3] {
        groups[0].crash(n);
        groups[0].start(n);
    }
    tick(&mut groups, 2);
    groups[0].turn(1, [Input::Shutdown]);
    groups[0].settle();
    assert!(matches!(leaders(&groups), [0, 1, 0] | [0, 0, 1]));
}
