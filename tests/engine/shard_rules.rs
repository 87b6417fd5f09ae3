//! The rules of the example of shards, each in the order of events that needs it.

use std::collections::BTreeMap;

use raft::StateRole;
use raft::eraftpb::{Entry, Message, MessageType};
use raft_rocks_testkit::scratch;
use tempfile::TempDir;

use crate::shards::{Cluster, Command, Envelope, KEPT_ENTRIES, Store, store_of};

const PARENT: u64 = 0;
const CHILD: u64 = 500;
const GRANDCHILD: u64 = 600;
const END: u64 = 1000;
/// A key of the child.
const KEY: u64 = 700;
/// The store that is down during the split.
const LATE: u64 = 3;

/// Returns a cluster with only one group, which the stores 1 to 3 have. `KEY` has the value 1.
fn one_group() -> (Cluster, TempDir) {
    let root = scratch().unwrap();
    let parent = std::slice::from_ref(&(PARENT..END));
    for (id, ranges) in [(1, parent), (2, parent), (3, parent), (4, &[])] {
        Store::create(&root.path().join(id.to_string()), id, ranges, &[1, 2, 3]).unwrap();
    }

    let mut cluster = Cluster::start(root.path()).unwrap();
    cluster.put([100, KEY].into_iter(), 1).unwrap();
    cluster.check().unwrap();
    (cluster, root)
}

/// Lets the store `LATE` miss the value 2 of `KEY`, the split, and the value 3 in the child.
fn miss_split(cluster: &mut Cluster) {
    cluster.stores.remove(&LATE);
    cluster.put([KEY].into_iter(), 2).unwrap();
    cluster
        .run_until(|cluster| cluster.try_split(CHILD))
        .unwrap();
    cluster.put([KEY].into_iter(), 3).unwrap();
}

fn is_for_late_store(envelope: &Envelope, group: u64) -> bool {
    envelope.group == group && store_of(envelope.message.to) == LATE
}

/// Runs rounds in which the late store gets no message of `group`, until `is_done` returns true.
fn run_without(cluster: &mut Cluster, group: u64, mut is_done: impl FnMut(&mut Cluster) -> bool) {
    let round = |cluster: &mut Cluster| {
        let in_transit = &mut cluster.in_transit;
        in_transit.retain(|envelope| !is_for_late_store(envelope, group));
        is_done(cluster)
    };
    cluster.run_until(round).unwrap();
}

fn late_range_end(cluster: &Cluster, group: u64) -> Option<u64> {
    let replica = cluster.stores[&LATE].replicas.get(&group)?;
    Some(replica.keys.end)
}

fn heartbeat(group: u64, to: u64) -> Envelope {
    let mut message = Message::default();
    message.set_msg_type(MessageType::MsgHeartbeat);
    message.from = 2;
    message.to = to;
    message.term = 1;
    Envelope {
        group,
        message,
        snapshot: None,
    }
}

/// Lets the child split again at `GRANDCHILD`, while its snapshot from before that split is on its
/// way to the late store. Returns that snapshot. `KEY` is then in the grandchild, with the value 5.
fn split_during_transfer(cluster: &mut Cluster) -> Envelope {
    miss_split(cluster);
    cluster.put(0..3 * KEPT_ENTRIES, 4).unwrap();
    cluster.start_store(LATE).unwrap();

    let mut snapshot = None;
    let take_snapshot = |cluster: &mut Cluster| {
        let is_wanted = |envelope: &mut Envelope| {
            is_for_late_store(envelope, CHILD) && envelope.snapshot.is_some()
        };
        snapshot = cluster.in_transit.extract_if(.., is_wanted).last();
        snapshot.is_some()
    };
    cluster.run_until(take_snapshot).unwrap();

    cluster.stores.remove(&LATE);
    cluster.put([KEY].into_iter(), 4).unwrap();
    cluster
        .run_until(|cluster| cluster.try_split(GRANDCHILD))
        .unwrap();
    cluster.put([KEY].into_iter(), 5).unwrap();
    cluster.start_store(LATE).unwrap();
    snapshot.unwrap()
}

/// Regression: the child's messages created empty replicas, whose parents then deleted the rows. If
/// the leader of the parent crashed right after the split, it had the only copy.
#[test]
fn message_of_child_that_overtakes_the_split_costs_no_rows() {
    let (mut cluster, _root) = one_group();
    miss_split(&mut cluster);
    cluster.start_store(LATE).unwrap();

    let store = cluster.stores.get_mut(&LATE).unwrap();
    store.receive(heartbeat(CHILD, LATE)).unwrap();
    run_without(&mut cluster, CHILD, |cluster| {
        late_range_end(cluster, PARENT) == Some(CHILD)
    });

    assert_eq!(cluster.stores[&LATE].rows().unwrap().get(&KEY), Some(&2));
}

/// If the store took the outdated snapshot, its value 3 would replace the value 5.
#[test]
fn snapshot_that_overlaps_another_group_is_dropped() {
    let (mut cluster, _root) = one_group();
    let snapshot = split_during_transfer(&mut cluster);
    run_without(&mut cluster, CHILD, |cluster| {
        late_range_end(cluster, GRANDCHILD) == Some(END)
    });

    let store = cluster.stores.get_mut(&LATE).unwrap();
    store.receive(snapshot).unwrap();
    store.turn().unwrap();

    assert_eq!(store.rows().unwrap()[&KEY], 5);
    cluster.check().unwrap();
}

#[test]
fn late_split_skips_a_child_that_exists() {
    let (mut cluster, _root) = one_group();
    let snapshot = split_during_transfer(&mut cluster);

    let store = cluster.stores.get_mut(&LATE).unwrap();
    store.receive(heartbeat(GRANDCHILD, LATE)).unwrap();
    store.receive(snapshot).unwrap();
    let output = store.turn().unwrap();
    cluster.in_transit.extend(output.envelopes);
    assert_eq!(late_range_end(&cluster, CHILD), Some(END));

    run_without(&mut cluster, GRANDCHILD, |cluster| {
        late_range_end(cluster, CHILD) == Some(GRANDCHILD)
    });
    assert_eq!(late_range_end(&cluster, GRANDCHILD), Some(GRANDCHILD));
    cluster.check().unwrap();
}

#[test]
fn late_split_founds_a_child_that_continues_from_its_log() {
    let (mut cluster, _root) = one_group();
    miss_split(&mut cluster);
    cluster.start_store(LATE).unwrap();

    run_without(&mut cluster, CHILD, |cluster| {
        late_range_end(cluster, CHILD).is_some()
    });
    assert_eq!(cluster.stores[&LATE].rows().unwrap()[&KEY], 2);

    cluster.check().unwrap();
    let child = cluster.stores[&LATE].replicas[&CHILD].raw.store();
    assert_eq!(child.log_range().start, 2);
}

/// The parent's snapshot has only the lower half. The old rows of the upper half must not remain.
#[test]
fn snapshot_of_parent_deletes_the_rows_of_a_missed_split() {
    let (mut cluster, _root) = one_group();
    miss_split(&mut cluster);
    cluster.put(0..3 * KEPT_ENTRIES, 4).unwrap();
    cluster.start_store(LATE).unwrap();

    run_without(&mut cluster, CHILD, |cluster| {
        late_range_end(cluster, PARENT) == Some(CHILD)
    });

    assert_eq!(late_range_end(&cluster, CHILD), None);
    assert!(!cluster.stores[&LATE].rows().unwrap().contains_key(&KEY));
    cluster.check().unwrap();
}

#[test]
fn late_split_skips_a_child_that_has_moved_away() {
    let (mut cluster, _root) = one_group();
    miss_split(&mut cluster);
    cluster.move_group(CHILD, &[1, 2, 4]).unwrap();
    cluster.start_store(LATE).unwrap();
    let late_store = cluster.stores.get_mut(&LATE).unwrap();
    late_store.destroy(CHILD, LATE).unwrap();

    let has_split = |cluster: &mut Cluster| late_range_end(cluster, PARENT) == Some(CHILD);
    cluster.run_until(has_split).unwrap();

    assert_eq!(late_range_end(&cluster, CHILD), None);
    cluster.check().unwrap();
}

#[test]
fn destroyed_replica_stays_away_until_its_group_returns_under_a_new_id() {
    let (mut cluster, _root) = one_group();
    cluster.move_group(PARENT, &[1, 2, 4]).unwrap();
    cluster.stores.remove(&LATE);
    cluster.start_store(LATE).unwrap();

    let store = cluster.stores.get_mut(&LATE).unwrap();
    store.receive(heartbeat(PARENT, LATE)).unwrap();
    assert!(store.replicas.is_empty());
    assert_eq!(store.rows().unwrap(), BTreeMap::new());

    cluster.move_group(PARENT, &[1, 3, 4]).unwrap();
    let store = cluster.stores.get_mut(&LATE).unwrap();
    assert!(store.replicas[&PARENT].id() > LATE);

    // A late repetition of the first destruction must not hit the new replica.
    store.destroy(PARENT, LATE).unwrap();
    cluster.check().unwrap();
}

#[test]
fn put_that_follows_a_split_in_the_log_of_the_parent_is_not_applied() {
    let (mut cluster, _root) = one_group();

    cluster.propose(KEY, Command::Split { key: CHILD });
    cluster.propose(KEY, Command::Put { key: KEY, value: 2 });
    cluster
        .run_until(|cluster| cluster.try_split(CHILD))
        .unwrap();

    cluster.check().unwrap();
}

/// The store has written a received snapshot, and a crash has prevented its restore.
#[test]
fn start_completes_an_interrupted_restore() {
    let (mut cluster, _root) = one_group();
    let storage = cluster.stores[&LATE].replicas[&PARENT].raw.store();
    let data = [END, 100, 1, KEY, 1].map(u64::to_be_bytes).concat();
    let index = storage.applied_index();
    storage
        .create_snapshot(index, &storage.conf_state(), &data)
        .unwrap();
    storage.batch().delete_range("rows", ..).write().unwrap();

    cluster.stores.remove(&LATE);
    cluster.start_store(LATE).unwrap();

    assert_eq!(cluster.stores[&LATE].rows().unwrap(), cluster.acknowledged);
}

/// Proposes the split, and runs rounds until the leader of the parent has applied it.
fn split_on_leader(cluster: &mut Cluster) {
    cluster.propose(KEY, Command::Split { key: CHILD });
    let has_split = |cluster: &mut Cluster| cluster.leader(PARENT).unwrap().keys.end == CHILD;
    cluster.run_until(has_split).unwrap();
}

fn rounds_until_child_has_leader(cluster: &mut Cluster) -> u64 {
    let mut rounds = 0;
    while cluster.leader(CHILD).is_none() {
        cluster.run_round().unwrap();
        rounds += 1;
    }
    rounds
}

/// One round sends the first request, and the pre-vote and the vote take two each.
#[test]
fn child_of_a_split_elects_the_leader_of_its_parent_without_a_timeout() {
    let (mut cluster, _root) = one_group();
    split_on_leader(&mut cluster);

    assert_eq!(rounds_until_child_has_leader(&mut cluster), 5);

    let parent_leader = cluster.leader(PARENT).unwrap().id();
    assert_eq!(cluster.leader(CHILD).unwrap().id(), parent_leader);
}

#[test]
fn child_repeats_a_campaign_that_has_overtaken_the_split() {
    let (mut cluster, _root) = one_group();
    split_on_leader(&mut cluster);

    let mut delayed = Vec::new();
    for _ in 0..3 {
        let is_of_parent = |envelope: &mut Envelope| envelope.group == PARENT;
        delayed.extend(cluster.in_transit.extract_if(.., is_of_parent));
        cluster.run_round().unwrap();
    }
    cluster.in_transit.extend(delayed);

    assert_eq!(rounds_until_child_has_leader(&mut cluster), 5);
}

fn sole_voter() -> (Store, TempDir) {
    let dir = scratch().unwrap();
    Store::create(dir.path(), 1, std::slice::from_ref(&(PARENT..END)), &[1]).unwrap();
    (Store::start(dir.path(), 1).unwrap(), dir)
}

fn role(store: &Store) -> StateRole {
    store.replicas[&PARENT].raw.raft.state
}

#[test]
fn sole_voter_leads_after_its_first_turn() {
    let (mut store, _dir) = sole_voter();

    store.turn().unwrap();

    assert_eq!(role(&store), StateRole::Leader);
}

/// The log has 20 MiB of committed entries, which take several Readies.
#[test]
fn sole_voter_campaigns_once_it_has_applied_its_log() {
    let (store, dir) = sole_voter();
    let storage = store.replicas[&PARENT].raw.store().clone();
    let first = storage.log_range().end;
    let entries = Vec::from_iter((first..first + 20).map(|index| Entry {
        index,
        term: storage.hard_state().term,
        context: vec![0; 1 << 20].into(),
        ..Entry::default()
    }));
    storage.append(&entries).unwrap();
    storage.set_commit(first + 19).unwrap();
    drop((storage, store));

    let mut store = Store::start(dir.path(), 1).unwrap();
    while store.replicas[&PARENT].raw.raft.raft_log.applied < first + 19 {
        store.turn().unwrap();
        assert_eq!(role(&store), StateRole::Follower);
    }

    store.turn().unwrap();
    assert_eq!(role(&store), StateRole::Leader);
}

#[test]
fn learner_of_a_sole_voter_does_not_campaign() {
    let (mut cluster, _root) = one_group();
    cluster.move_group(PARENT, &[1]).unwrap();

    let has_moved = |cluster: &mut Cluster| {
        let learner = cluster.stores[&4].replicas.get(&PARENT);
        assert!(learner.is_none_or(|learner| learner.raw.raft.state == StateRole::Follower));
        let leader = cluster.leader(PARENT);
        leader.is_some_and(|leader| leader.move_to(&[1, 4]))
    };
    cluster.run_until(has_moved).unwrap();
}
