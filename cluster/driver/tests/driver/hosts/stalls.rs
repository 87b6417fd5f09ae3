//! Hosts whose disk stalls in a sync or in a read.

use super::*;

/// The host's limit holds for all groups together.
#[tokio::test]
async fn host_with_a_stalled_disk_refuses_proposals_and_keeps_sending_heartbeats() {
    const GROUPS: u64 = 8;
    let mut hosts = Hosts::new(2, |options, store| {
        options.unpersisted_bytes_max = 400_000;
        store.write_queue_bytes = 1 << 20;
        options.request_bytes_max = 2 << 20;
    });
    hosts.options.peer.request_ticks = ENDLESS_TICKS;
    for group in 0..GROUPS {
        hosts.create_group(group, &[1]).await;
        hosts.propose(1, group, "first").await;
        hosts.add_learner(2, group).await;
        hosts.commands(2, group).await;
    }
    hosts.stall_disk(1).await;

    let mut proposals = JoinSet::new();
    for node in (0..GROUPS * 10).map(|at| hosts.node(1, at % GROUPS)) {
        proposals.spawn(async move { node.propose(vec![b'x'; 50_000]).await });
    }
    let refused = within_deadline("a refusal", proposals.join_next()).await;
    let refused = refused.unwrap().unwrap().unwrap_err();
    assert_eq!(refused, RequestError::Busy);
    assert!(refused.is_retryable());
    hosts.heartbeats_of(0..GROUPS).await;
    let status = hosts.hosts[&1].0.status();
    // The last accepted command may exceed the limit.
    assert!(
        (400_000..460_000).contains(&status.unpersisted_bytes),
        "{status:?}"
    );
    // The groups leave a part of the second half for others.
    assert!(
        (1 << 20..=2 << 20).contains(&status.request_bytes),
        "{status:?}"
    );

    hosts.disk.open();
    let results = within_deadline("the accepted proposals", proposals.join_all()).await;
    assert_eq!(
        results.iter().filter(|result| result.is_ok()).count(),
        status.request_bytes / 50_000
    );
}

/// A group submits each Ready without waiting for the earlier ones.
#[tokio::test]
async fn several_writes_share_one_sync() {
    const WRITES: u64 = 20;
    let mut hosts = Hosts::new(1, |_, store| store.fsync = raft_rocks::FsyncPolicy::Always);
    hosts.options.peer.request_ticks = ENDLESS_TICKS;
    hosts.create_group(0, &[1]).await;
    hosts.propose(1, 0, "first").await;
    hosts.stall_disk(1).await;

    let store = hosts.hosts[&1].1.clone();
    let storage = store.group(0).unwrap();
    let before = store.stats();
    let mut proposals = JoinSet::new();
    for _ in 0..WRITES {
        let node = hosts.node(1, 0);
        let end = storage.log_range().end;
        proposals.spawn(async move { node.propose("stalled").await });
        until("a write", || async {
            (storage.log_range().end > end).then_some(())
        })
        .await;
    }

    // Counts on the thread that syncs, before any later write can add a sync.
    let (sender, after) = tokio::sync::oneshot::channel();
    let count = move |_| sender.send(store.stats()).unwrap_or_default();
    storage.batch().must_sync().submit(count).unwrap();

    hosts.disk.open();
    let after = within_deadline("the sync", after).await.unwrap();
    assert_eq!(after.syncs - before.syncs, 1);
    let writes = after.writes - before.writes;
    let batches = after.batches - before.batches;
    assert!(writes > WRITES && batches < WRITES, "{before:?} {after:?}");
    let results = within_deadline("the proposals", proposals.join_all()).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

/// The test writes as a machine in the store does during its restore.
///
/// Regression: such writes filled the store's queue and locked their group. The next Ready then
/// blocked the one thread of all groups.
#[tokio::test]
async fn writes_of_the_application_to_a_stalled_disk_delay_no_heartbeat() {
    let mut hosts = Hosts::new(2, |_, _| {});
    hosts.options.peer.request_ticks = ENDLESS_TICKS;
    for group in 0..2 {
        hosts.create_group(group, &[1]).await;
        hosts.add_learner(2, group).await;
        hosts.commands(2, group).await;
    }
    hosts.stall_disk(1).await;
    let store = &hosts.hosts[&1].1;
    let bytes = unsynced().write_queue_bytes;
    let storage = store.group(0).unwrap();
    // A bounded write of this size would wait for any late write of the host.
    let large = storage.batch().put(FAMILY, "large", vec![7; bytes]);
    large.submit_checked(drop).unwrap();
    assert!(store.stats().queued_bytes > bytes);
    let restore = std::thread::spawn(move || storage.batch().put(FAMILY, "key", "value").write());
    until("a stall", || async {
        (store.stats().stalls > 0).then_some(())
    })
    .await;

    let propose = |node: Node<Gated>| async move { node.propose("stalled").await };
    let proposals = JoinSet::from_iter([0, 1].map(|group| propose(hosts.node(1, group))));
    hosts.heartbeats_of(0..2).await;
    hosts.disk.open();
    let results = within_deadline("the proposals", proposals.join_all()).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    restore.join().unwrap().unwrap();
}

/// Regression: raft-rs reads committed entries in `ready`, which ran on the one thread of all
/// groups.
#[tokio::test]
async fn stalled_read_of_committed_entries_does_not_stop_other_groups() {
    let mut hosts = Hosts::new(2, |_, store| store.entry_cache_bytes = Some(0));
    hosts.create_group(0, &[1]).await;
    hosts.add_learner(2, 0).await;
    let node = hosts
        .builder_with_gated_reads(1, 1)
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    hosts.nodes.insert((1, 1), node);
    hosts.propose(1, 1, "first").await;

    hosts.disk.close();
    tokio::join!(hosts.propose(1, 1, "stalled"), async {
        hosts.disk.holds(1).await;
        hosts.heartbeats_of(0..1).await;
        hosts.propose(1, 0, "other").await;
        hosts.disk.open();
    });
    assert_eq!(hosts.commands(1, 1).await, ["first", "stalled"]);
}

/// The store reads a follower's entries in place after a failure in the background, as at a bad
/// sector.
#[tokio::test]
async fn stalled_read_for_a_follower_does_not_stop_other_groups() {
    let mut hosts = Hosts::new(2, |_, store| store.entry_cache_bytes = Some(0));
    hosts.create_group(0, &[1]).await;
    // The learner stays live without responses.
    hosts.options.peer.election_ticks = 100_000;
    let node = hosts
        .builder_with_gated_reads(1, 1)
        .start(Origin::Bootstrap(NodeId(1)))
        .await
        .unwrap();
    node.campaign();
    hosts.nodes.insert((1, 1), node.clone());
    hosts.add_learner(2, 1).await;
    hosts.commands(2, 1).await;

    hosts
        .network
        .cut_lane(&address(1), &address(2), Lane::Messages);
    hosts.propose(1, 1, "missed").await;
    node.host()
        .transport_handle()
        .unreachable(&address(2), None);
    node.status().await.unwrap();

    hosts.disk.close();
    hosts.network.heal();
    hosts.disk.holds(1).await;
    hosts.propose(1, 0, "other").await;
    hosts.disk.open();
    assert_eq!(hosts.commands(2, 1).await, ["missed"]);
}

#[tokio::test]
async fn stalled_read_of_a_received_snapshot_does_not_stop_other_groups() {
    let mut hosts = Hosts::new(2, |_, _| {});
    hosts.create_group(0, &[2]).await;
    hosts.create_group(1, &[1]).await;
    hosts.propose(1, 1, "first").await;
    hosts
        .network
        .cut_lane(&address(1), &address(2), Lane::Snapshots);
    let joining = hosts
        .builder_with_gated_reads(2, 1)
        .start(Origin::Join(vec![address(1)], JoinOptions::default()));
    hosts.nodes.insert((2, 1), joining.await.unwrap());

    hosts.disk.close();
    hosts.network.heal();
    hosts.disk.holds(1).await;
    hosts.propose(2, 0, "other").await;
    hosts.disk.open();
    assert_eq!(hosts.commands(2, 1).await, ["first"]);
}

/// All groups share one thread for their machines, so none of them may wait there for the store.
#[tokio::test]
async fn machines_apply_and_serve_stale_queries_while_the_disk_stalls() {
    const GROUPS: u64 = 4;
    let mut hosts = Hosts::new(1, |options, _| options.apply_threads = 1);
    hosts.options.peer.request_ticks = ENDLESS_TICKS;
    for group in 0..GROUPS {
        hosts.create_group(group, &[1]).await;
        hosts.propose(1, group, "first").await;
    }

    // Each group has a committed entry that waits for the thread.
    hosts.machine.gate.close();
    let mut committed = JoinSet::new();
    for node in (0..GROUPS).map(|group| hosts.node(1, group)) {
        let before = node.status().await.unwrap().raft.commit;
        let proposer = node.clone();
        committed.spawn(async move { proposer.propose("block").await });
        status_when(&node, "the commit", |status| status.raft.commit > before).await;
    }

    hosts.stall_disk(1).await;
    let node = hosts.node(1, 0);
    let proposer = hosts.node(1, 0);
    let stalled = tokio::spawn(async move { proposer.propose("stalled").await });
    status_when(&node, "a stalled write", |status| {
        status.raft.stalled_ticks > 0
    })
    .await;

    hosts.machine.gate.open();
    let results = within_deadline("the committed proposals", committed.join_all()).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    for node in (0..GROUPS).map(|group| hosts.node(1, group)) {
        let query = node.query(Consistency::Stale, |machine| {
            machine.journal.commands.clone()
        });
        let commands = within_deadline("a stale query", query).await.unwrap();
        assert_eq!(commands, [b"first", b"block"]);
    }
    assert!(!stalled.is_finished());
    hosts.disk.open();
    within_deadline("the stalled proposal", stalled)
        .await
        .unwrap()
        .unwrap();
}

/// Regression: the start took the submitted entries of its predecessor for durable.
#[tokio::test]
async fn start_waits_for_submitted_writes_while_other_groups_run() {
    let mut hosts = Hosts::new(2, |_, store| store.fsync = raft_rocks::FsyncPolicy::Always);
    for group in 0..2 {
        hosts.create_group(group, &[1]).await;
    }
    hosts.propose(1, 0, "first").await;
    hosts.propose(1, 1, "first").await;
    hosts.add_learner(2, 1).await;
    hosts.commands(2, 1).await;

    hosts.node(1, 0).halt().await;
    // A halt syncs, but a node that fails leaves such a write behind.
    let log = hosts.hosts[&1].1.group(0).unwrap();
    hosts.stall_disk(1).await;
    let mut entry = raft::eraftpb::Entry::default();
    entry.index = log.log_range().end;
    entry.term = log.hard_state().term;
    let index = entry.index;
    log.batch().append(&[entry]).submit(drop).unwrap();

    let builder = hosts.builder(1, 0).unwrap();
    let start = tokio::spawn(builder.start(Origin::Existing));
    hosts.heartbeats_of(1..2).await;
    assert!(!start.is_finished());
    hosts.disk.open();
    start.await.unwrap().unwrap().halt().await;
    assert!(log.persisted_index() >= index);
}
