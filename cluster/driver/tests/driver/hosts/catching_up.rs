//! Hosts on which many groups catch up at once.

use std::collections::VecDeque;

use super::*;

#[tokio::test]
async fn restores_leave_threads_for_the_entries_and_snapshots_of_other_groups() {
    let mut hosts = Hosts::new(2, |_, _| {});
    let threads = hosts.hosts[&2].0.options().apply_threads;
    let restored = 1..=2 * threads as u64;
    hosts.create_group(0, &[2]).await;
    for group in restored.clone() {
        hosts.create_group(group, &[1]).await;
    }

    hosts.machine.gate.close();
    for group in restored.clone() {
        hosts.propose(1, group, "slow").await;
        hosts.add_learner(2, group).await;
    }
    hosts.machine.gate.holds(threads).await;

    hosts.propose(2, 0, "other").await;
    let joining = hosts
        .builder(1, 0)
        .unwrap()
        .start(Origin::Join(vec![address(2)], JoinOptions::default()));
    hosts.nodes.insert((1, 0), joining.await.unwrap());
    assert_eq!(hosts.commands(1, 0).await, ["other"]);

    hosts.machine.gate.open();
    for group in restored {
        assert_eq!(hosts.commands(2, group).await, ["slow"]);
    }
}

const ENTRY_BYTES: usize = 1 << 20;
const QUEUED_MAX: usize = 6 * ENTRY_BYTES;

/// A link that carries one large entry per heartbeat of group 0, whatever the speed of the machine.
/// As in the gRPC transport, its queue is bounded, and urgent packets overtake it.
struct SlowLink {
    inner: Arc<dyn Transport>,
    queue: Mutex<VecDeque<Packet>>,
    /// Bytes of entries that it has accepted.
    accepted: AtomicU64,
}

fn entry_bytes(packet: &Packet) -> usize {
    let entries = packet
        .raft_messages()
        .iter()
        .flat_map(|message| message.get_entries());
    entries.map(|entry| entry.data.len()).sum()
}

impl Transport for SlowLink {
    fn send(&self, address: &str, packet: Packet) -> Result<(), SendError> {
        let mut queue = self.queue.lock();
        if packet.is_urgent() || packet.raft_messages().is_empty() {
            let mut carried = 0;
            while packet.group == 0
                && carried < ENTRY_BYTES
                && let Some(next) = queue.pop_front()
            {
                carried += entry_bytes(&next);
                let _ = self.inner.send(address, next);
            }
            return self.inner.send(address, packet);
        }
        if queue
            .iter()
            .chain([&packet])
            .map(entry_bytes)
            .sum::<usize>()
            > QUEUED_MAX
        {
            return Err(SendError::Full);
        }
        self.accepted
            .fetch_add(entry_bytes(&packet) as u64, Ordering::SeqCst);
        queue.push_back(packet);
        Ok(())
    }
}

#[tokio::test]
async fn groups_that_catch_up_over_a_slow_link_get_their_entries_once() {
    const GROUPS: u64 = 4;
    const ENTRIES: u64 = 7;
    let mut hosts = Hosts::new(2, |_, _| {});
    let link = Arc::new(SlowLink {
        inner: hosts.network.endpoint(address(1)),
        queue: Mutex::default(),
        accepted: AtomicU64::new(0),
    });
    let (host, _) = hosts.hosts.get_mut(&1).unwrap();
    *host = Host::new(link.clone(), host.options().clone()).unwrap();
    let handle = host.transport_handle();
    hosts.network.listen(address(1), handle.clone());

    // A repeated proposal would be one more entry.
    hosts.options.peer.request_ticks = ENDLESS_TICKS;
    for group in 0..=GROUPS {
        hosts.create_group(group, &[1]).await;
    }
    for group in 0..=GROUPS {
        hosts.add_learner(2, group).await;
        hosts.commands(2, group).await;
    }

    for group in 1..=GROUPS {
        hosts.nodes.remove(&(2, group)).unwrap().halt().await;
        handle.unreachable(&address(2), None);
        for _ in 0..ENTRIES {
            hosts.propose(1, group, &"x".repeat(ENTRY_BYTES)).await;
        }
    }

    link.queue.lock().clear();
    link.accepted.store(0, Ordering::SeqCst);
    handle.unreachable(&address(2), None);
    for group in 1..=GROUPS {
        let node = hosts
            .builder(2, group)
            .unwrap()
            .start(Origin::Existing)
            .await
            .unwrap();
        hosts.nodes.insert((2, group), node);
    }
    for group in 1..=GROUPS {
        let last = hosts.node(1, group).status().await.unwrap().raft.last_index;
        status_when(&hosts.node(2, group), "all entries", |status| {
            status.raft.last_index == last
        })
        .await;
    }

    let sent = link.accepted.load(Ordering::SeqCst) / ENTRY_BYTES as u64;
    let needed = GROUPS * ENTRIES;
    println!("{sent} MiB were sent for {needed} MiB");
    // The repeated entries add at most 20%.
    assert!(sent * 10 <= needed * 12);
}
