//! `Host`: its shared writes and rows, the failure and the destruction of a group, and its budgets.

mod service;

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Wake, Waker};

use raft::eraftpb::ConfChangeType::{AddLearnerNode, RemoveNode};
use raft::eraftpb::Message;
use raft::eraftpb::MessageType::MsgAppendResponse;
use raft_rocks::RaftStore;
use raft_rocks_node::ErrorKind::{AlreadyExists, Failed, InvalidInput, NotFound};
use raft_rocks_node::{
    Context, DataLocation, DurableNode, Host, HostConfig, HostEvent, MachineResult, NodeConfig,
    Outcome, StateMachine,
};
use raft_rocks_testkit::{fail_wal_writes, scratch, until_blocking};

use self::service::{FAMILY, Pairs, Service, options};
use crate::harness::setup::CLUSTER;
use crate::harness::{ELECTION_TICKS, assert_refused};

const GROUPS: u64 = 64;

fn count_rows(store: &RaftStore) -> usize {
    store.database().scan(FAMILY, ..).unwrap().count()
}

/// The machine reads before it writes, which must not make the host write early.
#[test]
fn commands_of_all_groups_share_two_writes_and_one_sync_on_each_host() {
    let mut service = Service::new(3, GROUPS);
    let before = [1, 2, 3].map(|number| service.host(number).store().stats());

    for group in 0..GROUPS {
        service.propose(group, &format!("append key {group}"));
    }
    service.settle();

    for (number, before) in (1..).zip(before) {
        let after = service.host(number).store().stats();
        assert_eq!(after.batches - before.batches, 2, "writes of host {number}");
        assert_eq!(after.syncs - before.syncs, 1, "syncs of host {number}");

        // Each node writes its entry, and its row with the commit index. The host waits once.
        assert_eq!(after.writes - before.writes, 2 * GROUPS + 1);
        for group in 0..GROUPS {
            assert_eq!(service.get(number, group, "key"), Some(group.to_string()));
        }
    }
}

/// Each entry is a Ready of its own, so the rows of one are still deferred when the next is applied.
#[test]
fn command_sees_the_deferred_rows_of_the_previous_one() {
    let mut config = HostConfig::new(CLUSTER);
    config.node.raft.max_committed_size_per_ready = 1;
    let mut service = Service::with(1, 1, config);

    for command in ["append a 1", "append a 2", "put b 3"] {
        service.propose(0, command);
    }

    assert_eq!(service.apply(0, "keys"), ["b", "a"]);
    assert_eq!(service.get(1, 0, "a").as_deref(), Some("12"));
}

#[test]
fn creation_election_restart_and_destruction_of_many_groups_take_few_syncs() {
    let syncs = |host: &Host<Pairs>| host.store().stats().syncs;

    let mut service = Service::new(3, 4 * GROUPS);
    assert!(syncs(service.host(1)) <= 4, "{}", syncs(service.host(1)));

    let host = service.open(1).unwrap();
    assert_eq!(host.groups().count() as u64, 4 * GROUPS);
    assert!(syncs(host) <= 2, "{}", syncs(host));

    host.destroy(0..4 * GROUPS, 1).unwrap();
    assert!(syncs(host) <= 3, "{}", syncs(host));
}

#[test]
fn changes_of_the_members_of_many_groups_share_their_syncs() {
    let mut service = Service::new(3, GROUPS);
    let before = service.host(1).store().stats().syncs;

    for group in 0..GROUPS {
        service.begin_change(group, AddLearnerNode, 4);
    }
    service.settle();

    let host = service.host(1);
    assert!((0..GROUPS).all(|group| host.get(group).unwrap().members().learners == [4]));

    // These are the syncs of the entries and of their commits, and the first snapshots for node 4.
    let syncs = host.store().stats().syncs - before;
    assert!(syncs <= 10, "{syncs}");
}

#[derive(Default)]
struct WakeCount(AtomicUsize);

impl Wake for WakeCount {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn one_wake_serves_all_groups_and_no_command_ends_before_it() {
    let mut service = Service::new(1, GROUPS);
    let wakes = Arc::new(WakeCount::default());
    service.host(1).set_waker(Waker::from(Arc::clone(&wakes)));
    service.host(1).store().hold_syncs();

    for group in 0..GROUPS {
        service.propose(group, "put key value");
    }
    service.settle();
    assert!(service.outcomes.is_empty());
    assert_eq!(wakes.0.load(Ordering::SeqCst), 0);

    service.host(1).store().sync().unwrap();
    assert_eq!(wakes.0.load(Ordering::SeqCst), 1);
    service.settle();
    assert_eq!(service.outcomes.len() as u64, GROUPS);
}

#[test]
fn group_neither_sees_nor_deletes_the_rows_of_its_neighbours() {
    let mut service = Service::new(1, 3);
    for group in 0..3 {
        service.apply(group, &format!("put key-{group} value"));
    }

    assert_eq!(service.apply(1, "keys"), ["key-1"]);
    service.apply(1, "clear");

    let keys = [0, 1, 2].map(|group| service.apply(group, "keys").join(" "));
    assert_eq!(keys, ["key-0", "", "key-2"]);
}

/// The reader of the whole store is the obvious one after a lone node, and would find nothing.
#[test]
fn lookup_without_a_group_is_refused() {
    let mut service = Service::new(1, 1);
    service.apply(0, "put key value");

    let result = service.host(1).store().database().get(FAMILY, "key");

    assert_refused(result, InvalidInput, "node.storage().reader()");
}

#[test]
fn snapshot_replaces_only_the_rows_of_its_group() {
    let mut service = Service::new(1, 3);
    service.open(2).unwrap().join(0..3, 2).unwrap();

    for group in [0, 2, 1] {
        service.apply(group, &format!("put key {group}"));
        service.begin_change(group, AddLearnerNode, 2);
        service.tick_until(|service| service.get(2, group, "key").is_some());
    }

    let values = [0, 1, 2].map(|group| service.get(2, group, "key").unwrap());
    assert_eq!(values, ["0", "1", "2"]);
    assert_eq!(count_rows(service.host(2).store()), 3);
}

/// Exports and digests have no prefix, so a service can move from lone nodes to hosts.
#[test]
fn host_joins_the_group_of_a_lone_node_and_agrees_with_it() {
    const GROUP: u64 = 5;
    let mut service = Service::new(0, 0);
    let storage = service.store(1).group(GROUP).unwrap();
    let config = NodeConfig::new(CLUSTER, 1);
    let mut lone = DurableNode::bootstrap(storage, config, Pairs::default(), &[1]).unwrap();
    let host = service.open(2).unwrap();
    host.join([GROUP], 2).unwrap();

    lone.propose("put key early").unwrap();
    lone.handle_readies(drop).unwrap();
    lone.change_members(&[(AddLearnerNode, 2)]).unwrap();
    until_blocking("a comparison of digests", || {
        lone.propose("append other x").unwrap();
        lone.tick();
        lone.handle_readies(|envelope| host.step(envelope).unwrap())
            .unwrap();
        host.handle_readies(|envelope| lone.step(envelope).unwrap())
            .unwrap();
        (lone.status().compared_intervals > 0).then_some(())
    });

    assert_eq!(lone.status().differences, []);
    assert_eq!(service.get(2, GROUP, "key").as_deref(), Some("early"));
}

#[test]
fn family_is_never_both_shared_and_owned_whole() {
    let mut service = Service::new(1, 1);
    service.apply(0, "put key value");
    let start_lone = |store: RaftStore| {
        let config = NodeConfig::new(CLUSTER, 1);
        DurableNode::bootstrap(store.group(9)?, config, Pairs::default(), &[1])
    };

    assert_refused(
        start_lone(service.store(1)),
        InvalidInput,
        "shared by groups",
    );

    start_lone(service.store(2)).unwrap();
    assert_refused(service.open(2), InvalidInput, "group 9: invalid machine");
}

/// An operator can thus force a new cluster on the store of a host.
#[test]
fn lone_node_keeps_the_prefix_of_a_hosted_group() {
    let mut service = Service::new(3, 2);
    for group in 0..2 {
        service.apply(group, &format!("put key {group}"));
    }

    let store = service.store(2);
    for group in 0..2 {
        let storage = store.group(group).unwrap();
        let config = NodeConfig::new("forced", 2);
        DurableNode::force_new_cluster(storage, config, Pairs::default(), 0).unwrap();
    }
    drop(store);

    service.config = HostConfig::new("forced");
    service.open(2).unwrap();
    assert_eq!(
        [0, 1].map(|group| service.get(2, group, "key").unwrap()),
        ["0", "1"]
    );
}

#[test]
fn failed_machine_stops_only_its_group_until_it_is_restarted() {
    let mut service = Service::new(1, 3);
    let is_mended = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_mended);
    let new_machine = move |_| {
        Ok(Pairs {
            is_mended: flag.load(Ordering::SeqCst),
        })
    };
    let host = Host::open(service.store(1), service.config.clone(), new_machine).unwrap();
    service.hosts.insert(1, host);

    let commands = [(0, "put a 0"), (1, "put a 1"), (1, "fail"), (2, "put a 2")];
    let requests = commands.map(|(group, command)| service.propose(group, command));
    service.settle();

    let applied = Outcome::Applied(Vec::new());
    let outcomes = requests.map(|request| service.outcomes[&request].clone());
    assert_eq!(
        outcomes,
        [applied.clone(), Outcome::Unknown, Outcome::Unknown, applied]
    );
    assert_eq!(Vec::from_iter(service.stops.keys()), [&1]);
    assert!(service.stops[&1].machine_error().is_some());
    assert_refused(service.host(1).node(1), Failed, "as commanded");

    is_mended.store(true, Ordering::SeqCst);
    service.host(1).restart(0..3).unwrap();
    assert_eq!(service.apply(1, "keys"), ["a"]);
}

#[test]
fn group_that_cannot_start_is_reported_and_can_be_destroyed() {
    let mut service = Service::new(1, 2);
    service.apply(1, "put key value");
    let new_machine = |group| match group {
        1 => Err("its file is locked".into()),
        _ => Ok(Pairs::default()),
    };
    let host = Host::open(service.store(1), service.config.clone(), new_machine).unwrap();
    service.hosts.insert(1, host);

    service.apply(0, "keys");
    assert!(service.stops[&1].to_string().contains("its file is locked"));

    service.host(1).destroy([1], 1).unwrap();
    assert_eq!(count_rows(service.host(1).store()), 0);
}

#[test]
fn stop_is_not_reported_after_the_group_has_restarted() {
    let mut service = Service::new(1, 1);
    let mut is_locked = true;
    let new_machine = move |_| match std::mem::take(&mut is_locked) {
        true => Err("its file is locked".into()),
        false => Ok(Pairs::default()),
    };
    let mut host = Host::open(service.store(1), service.config.clone(), new_machine).unwrap();

    host.restart([0]).unwrap();

    let events = host.handle_readies(drop).unwrap();
    assert!(events.is_empty(), "{events:?}");
}

/// A machine in memory, whose restore fails while the flag is set.
struct Fragile(Arc<AtomicBool>);

impl StateMachine for Fragile {
    type Output = ();

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn snapshot(&self, _: &mut dyn Write, _: &Context) -> MachineResult<()> {
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        if self.0.load(Ordering::SeqCst) {
            return Err("as intended".into());
        }
        Ok(())
    }
}

fn open_fragile(dir: &Path, config: HostConfig, fails: &Arc<AtomicBool>) -> Host<Fragile> {
    let store = RaftStore::create(dir, options()).unwrap();
    let fails = Arc::clone(fails);
    Host::open(store, config, move |_| Ok(Fragile(Arc::clone(&fails)))).unwrap()
}

#[test]
fn replica_that_fails_after_its_bootstrap_has_stored_it_is_stopped() {
    let dir = scratch().unwrap();
    let fails = Arc::new(AtomicBool::new(true));
    let mut host = open_fragile(dir.path(), HostConfig::new(CLUSTER), &fails);

    assert_refused(host.bootstrap(0..2, 1, &[1]), Failed, "group 0:");
    assert_refused(host.node(1), Failed, "Host::restart");

    fails.store(false, Ordering::SeqCst);
    host.restart([1]).unwrap();
    host.destroy([0], 1).unwrap();
    assert_eq!(Vec::from_iter(host.groups()), [1]);
}

/// All groups want a snapshot in each round, which is four times as many as the host allows.
#[test]
fn groups_get_their_snapshots_in_turns() {
    let dir = scratch().unwrap();
    let mut host = open_fragile(dir.path(), HostConfig::new(CLUSTER), &Arc::default());
    host.bootstrap(0..16, 1, &[1]).unwrap();

    for _round in 0..12 {
        for group in 0..16 {
            let node = host.node(group).unwrap();
            node.propose("command").unwrap();
            node.request_snapshot();
        }
        host.tick();
        host.handle_readies(drop).unwrap();
    }

    for group in 0..16 {
        let status = host.get(group).unwrap().status();
        let age = status.applied_index - status.snapshot_index;
        assert!(age <= 4, "group {group}: {age} rounds");
    }
}

/// Each command names the family in which it puts a row. The snapshot of group 1 panics.
struct Careless {
    group: u64,
}

impl StateMachine for Careless {
    type Output = ();

    fn apply(&mut self, family: &[u8], context: &mut Context) -> MachineResult<()> {
        context.put(str::from_utf8(family)?, self.group.to_be_bytes(), "value");
        Ok(())
    }

    fn snapshot(&self, _: &mut dyn Write, context: &Context) -> MachineResult<()> {
        assert!(self.group != 1 || context.index() == 1, "as intended");
        Ok(())
    }

    fn restore(&mut self, _: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, _: &Context) -> MachineResult<bool> {
        Ok(false)
    }
}

/// Lets groups 0 and 2 apply a command in the round in which `harm` strikes group 1, and returns the
/// text of that group's error.
fn stop_between_two_groups(harm: impl FnOnce(&mut DurableNode<Careless>)) -> String {
    let dir = scratch().unwrap();
    let store = RaftStore::create(&dir, options()).unwrap();
    let new_machine = |group| Ok(Careless { group });
    let mut host = Host::open(store, HostConfig::new(CLUSTER), new_machine).unwrap();
    host.bootstrap(0..3, 1, &[1]).unwrap();
    host.handle_readies(drop).unwrap();

    host.node(0).unwrap().propose(FAMILY).unwrap();
    harm(host.node(1).unwrap());
    host.node(2).unwrap().propose(FAMILY).unwrap();

    let mut applied = Vec::new();
    let mut errors = Vec::new();
    for event in host.handle_readies(drop).unwrap() {
        match event {
            HostEvent::Ended {
                group,
                outcome: Outcome::Applied(()),
                ..
            } => applied.push(group),
            HostEvent::Ended { group, .. } => assert_eq!(group, 1),
            HostEvent::Stopped { group, error } => errors.push(format!("{group}: {error}")),
        }
    }

    assert_eq!(applied, [0, 2]);
    assert_eq!(count_rows(host.store()), 2);
    assert_eq!(errors.len(), 1, "{errors:?}");
    errors.remove(0)
}

#[test]
fn write_that_the_store_refuses_stops_only_its_group() {
    let error = stop_between_two_groups(|node| assert!(node.propose("missing").is_ok()));

    assert!(
        error.starts_with("1: ") && error.contains("\"missing\""),
        "{error}"
    );
}

#[test]
fn panic_of_a_snapshot_stops_only_its_group() {
    let error = stop_between_two_groups(DurableNode::request_snapshot);

    assert!(
        error.starts_with("1: ") && error.contains("as intended"),
        "{error}"
    );
}

#[test]
fn failed_store_stops_all_groups_and_sends_nothing_more() {
    let mut service = Service::new(3, 2);
    service.propose(0, "put key value");
    let host = service.host(1);
    fail_wal_writes(host.store()).unwrap();

    assert_eq!(host.handle_readies(drop).unwrap_err().kind(), Failed);

    (0..ELECTION_TICKS).for_each(|_| host.tick());
    let result = host.handle_readies(|envelope| panic!("{envelope:?} has left"));
    assert_eq!(result.unwrap_err().kind(), Failed);
}

#[test]
fn destroyed_replica_leaves_no_rows_and_never_returns() {
    let mut service = Service::new(3, 2);
    for group in 0..2 {
        service.apply(group, "put key value");
    }
    service.begin_change(0, RemoveNode, 3);
    service.settle();
    let read = service.host(3).node(0).unwrap().read();

    service.host(3).destroy([0], 3).unwrap();
    service.settle();
    assert_eq!(service.outcomes[&read], Outcome::Dropped);

    let late = Vec::from_iter(
        service
            .sent
            .iter()
            .filter(|envelope| envelope.to() == 3)
            .cloned(),
    );
    let host = service.open(3).unwrap();
    late.iter()
        .for_each(|envelope| host.step(envelope.clone()).unwrap());
    host.handle_readies(drop).unwrap();
    assert_eq!(Vec::from_iter(host.groups()), [1]);
    assert_eq!(count_rows(host.store()), 1);
    assert_refused(host.node(0), NotFound, "no replica of group 0");
    assert_refused(host.join([0], 3), InvalidInput, "was destroyed");
    assert_refused(
        host.bootstrap([0], 3, &[1, 2, 3]),
        InvalidInput,
        "was destroyed",
    );

    // Neither the messages for the old id nor a repetition of its destruction harm the new one.
    host.join([0], 13).unwrap();
    late.into_iter()
        .for_each(|envelope| host.step(envelope).unwrap());
    host.destroy([0], 3).unwrap();
    service.begin_change(0, AddLearnerNode, 13);
    service.tick_until(|service| service.get(3, 0, "key").is_some());
}

#[test]
fn refused_calls_change_no_group() {
    let mut service = Service::new(1, 2);
    let host = service.host(1);
    host.join([2], 11).unwrap();
    host.store()
        .group(8)
        .unwrap()
        .bootstrap(([1], []), b"")
        .unwrap();

    assert_refused(host.bootstrap(1..5, 1, &[1]), AlreadyExists, "group 1:");
    assert_refused(host.join([5, u64::MAX], 1), InvalidInput, "own records");
    assert_refused(
        host.bootstrap(5..7, 1, &[2]),
        InvalidInput,
        "lacks this node",
    );
    assert_refused(host.destroy(0..3, 1), InvalidInput, "is node 11");
    assert_refused(host.destroy([8], 1), InvalidInput, "another driver");
    assert_refused(host.join([5], 0), InvalidInput, "invalid id");
    assert_refused(host.restart([7]), NotFound, "group 7");

    assert_eq!(host.store().groups().unwrap(), [0, 1, 2, 8]);
    assert_eq!(Vec::from_iter(service.open(1).unwrap().groups()), [0, 1, 2]);
}

#[test]
fn host_does_not_destroy_a_node_that_runs_beside_it() {
    let mut service = Service::new(1, 0);
    let host = service.host(1);
    let storage = host.store().group(5).unwrap();
    let config = NodeConfig::new(CLUSTER, 1);
    let mut lone = DurableNode::bootstrap(storage, config, Pairs::default(), &[1]).unwrap();

    assert_refused(host.destroy([5], 1), InvalidInput, "another driver");

    lone.propose("put key value").unwrap();
    assert_eq!(lone.handle_readies(drop).unwrap().len(), 1);
}

#[test]
fn open_refuses_options_that_cannot_work() {
    let mut service = Service::new(1, 1);

    service.config.snapshots_max = 0;
    assert_refused(service.open(1), InvalidInput, "snapshots_max");

    service.config = HostConfig::new("other");
    assert_refused(service.open(1), InvalidInput, "of the cluster \"test\"");
}

/// Returns the entries in the log of each group of host 1, after these numbers of commands of 1 KiB
/// with a budget for about 200 of them.
fn entries_after(commands: &[u64]) -> Vec<u64> {
    let mut config = HostConfig::new(CLUSTER);
    config.kept_bytes = 200 * 1100;
    let mut service = Service::with(1, commands.len() as u64, config);

    let command = format!("put key {}", "x".repeat(1012));
    for round in 0..*commands.iter().max().unwrap() {
        for (group, _) in (0..).zip(commands).filter(|(_, count)| round < **count) {
            service.propose(group, &command);
        }
        service.settle();
        service.tick();
    }

    let host = service.host(1);
    let entries = |group| host.get(group).unwrap().storage().log_range().count() as u64;
    host.groups().map(entries).collect()
}

#[test]
fn logs_of_all_groups_stay_within_the_budget() {
    let entries = entries_after(&[100; 10]);

    assert!(
        (100..=200).contains(&entries.iter().sum::<u64>()),
        "{entries:?}"
    );
}

#[test]
fn follower_that_gets_only_messages_compacts_at_its_next_tick() {
    let mut config = HostConfig::new(CLUSTER);
    config.node.kept_entries = Some(2);
    let mut service = Service::with(2, 1, config);
    let log_of_follower =
        |service: &Service| service.hosts[&2].get(0).unwrap().storage().log_range();
    for _ in 0..20 {
        service.apply(0, "put key value");
    }
    assert_eq!(log_of_follower(&service), 2..23);

    service.tick();

    assert_eq!(log_of_follower(&service), 21..23);
}

#[test]
fn busy_group_uses_the_share_of_idle_ones() {
    let entries = entries_after(&[400, 3, 3, 3, 3, 3, 3, 3, 3, 3]);

    assert!((80..=200).contains(&entries[0]), "{entries:?}");
    assert!(entries[1..].iter().all(|count| *count == 4), "{entries:?}");
}

/// Each snapshot has several chunks. A transfer lasts from its offer to its acknowledgement.
#[test]
fn new_host_gets_a_few_snapshots_at_a_time() {
    let mut config = HostConfig::new(CLUSTER);
    config.node.raft.max_size_per_msg = 1 << 10;
    let mut service = Service::with(1, 24, config);
    service.open(2).unwrap().join(0..24, 2).unwrap();
    for group in 0..24 {
        service.apply(group, "fill key 4000");
        service.begin_change(group, AddLearnerNode, 2);
    }

    service.tick_until(|service| (0..24).all(|group| service.get(2, group, "key").is_some()));

    let mut transfers = BTreeSet::new();
    let mut peak = 0;
    for envelope in &service.sent {
        let is_acknowledgement =
            |message: &Message| message.get_msg_type() == MsgAppendResponse && !message.reject;
        if envelope.is_snapshot() {
            transfers.insert(envelope.group());
        } else if envelope.message().is_some_and(is_acknowledgement) {
            transfers.remove(&envelope.group());
        }
        peak = peak.max(transfers.len());
    }
    assert!((2..=service.config.snapshots_max).contains(&peak), "{peak}");
}

/// The learner of group 0 answers heartbeats, but its snapshot never arrives.
#[test]
fn stalled_transfer_does_not_hold_up_the_other_groups() {
    let mut config = HostConfig::new(CLUSTER);
    config.snapshots_max = 1;
    let mut service = Service::with(1, 2, config);
    service.open(2).unwrap().join(0..2, 2).unwrap();
    service.loses = |envelope| envelope.group() == 0 && envelope.is_snapshot();

    service.begin_change(0, AddLearnerNode, 2);
    service.tick_until(|service| service.sent.iter().any(|envelope| envelope.is_snapshot()));
    service.apply(1, "put key value");
    service.begin_change(1, AddLearnerNode, 2);

    service.tick_until(|service| service.get(2, 1, "key").is_some());
}
