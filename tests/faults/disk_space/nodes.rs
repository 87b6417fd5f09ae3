//! `DurableNode`s on small disks.

use raft::eraftpb::Message;
use raft_rocks::{
    BulkWrite, Context, DurableNode, MachineResult, NodeConfig, Outcome, RaftMachineStorage,
    RequestId, StateMachine,
};
use raft_rocks_testkit::until_blocking;

use super::{MIB, fits, options};
use crate::disk::Disk;
use crate::disk_full::run_rounds;

/// A count of commands whose snapshots need a file, and grow with it.
struct Count(usize);

const SNAPSHOT_LEN: usize = 1 << 20;
const GROWTH: usize = 60 << 10;

impl StateMachine for Count {
    type Output = usize;

    fn apply(&mut self, _: &[u8], _: &mut Context<'_>) -> MachineResult<usize> {
        self.0 += 1;
        Ok(self.0)
    }

    fn snapshot(&self, _: &Context<'_>) -> MachineResult<Vec<u8>> {
        let padding = vec![7; SNAPSHOT_LEN + self.0.min(150) * GROWTH];
        Ok([&self.0.to_be_bytes()[..], &padding].concat())
    }

    fn restore(&mut self, snapshot: &[u8], _: &mut Context<'_>) -> MachineResult<()> {
        self.0 = usize::from_be_bytes(*snapshot.first_chunk().unwrap());
        Ok(())
    }
}

struct Cluster<'a> {
    nodes: Vec<DurableNode<Count>>,
    disks: [&'a Disk; 3],
    outcomes: Vec<(RequestId, Outcome<usize>)>,
}

/// Runs a check on three nodes, of which the first leads.
fn on_cluster(check: impl Fn(Cluster<'_>)) {
    let new_disk = || Disk::tmpfs(56 * MIB);
    run_rounds("nodes", new_disk, |first, _| {
        let disks = [first, &new_disk().unwrap(), &new_disk().unwrap()];
        let nodes = (1..).zip(disks).map(|(id, disk)| {
            let storage = RaftMachineStorage::create(disk.store(), options()).unwrap();
            DurableNode::bootstrap(storage, NodeConfig::new("test", id), Count(0), &[1, 2, 3])
                .unwrap()
        });
        let (nodes, outcomes) = (nodes.collect(), Vec::new());
        let mut cluster = Cluster {
            nodes,
            disks,
            outcomes,
        };
        cluster.nodes[0].raw_mut().campaign().unwrap();
        cluster.settle();
        check(cluster);
    });
}

impl Cluster<'_> {
    fn output(&mut self, node: usize) -> Vec<Message> {
        let mut sent = Vec::new();
        self.outcomes.extend(
            self.nodes[node]
                .handle_readies(|message| sent.push(message))
                .unwrap(),
        );
        sent
    }

    fn deliver(&mut self, messages: Vec<Message>) {
        for message in messages {
            self.nodes[message.to as usize - 1].step(message).unwrap();
        }
    }

    fn settle(&mut self) {
        loop {
            let sent = Vec::from_iter((0..3).flat_map(|node| self.output(node)));
            if sent.is_empty() {
                return;
            }
            self.deliver(sent);
        }
    }

    fn tick_until(&mut self, condition: &str, holds: impl Fn(&mut Self) -> bool) {
        until_blocking(condition, || {
            let holds = holds(self);
            self.nodes.iter_mut().for_each(DurableNode::tick);
            self.settle();
            holds.then_some(())
        });
    }

    fn write(&mut self, leader: usize, count: usize) {
        for _ in 0..count {
            self.tick_until("a proposal", |it| {
                fits(it.nodes[leader].propose(vec![7; 256 << 10]))
            });
        }
    }

    fn wait_for_counts(&mut self, counts: [usize; 3]) {
        self.tick_until("the counts", |it| {
            it.nodes.iter().map(|node| node.machine().0).eq(counts)
        });
    }

    /// Leaves space for votes only, and waits until the store has noticed.
    fn fill(&self, node: usize) {
        let store = self.nodes[node].storage().store();
        self.disks[node].make_room(self.disks[node].fill() - 2 * MIB);
        until_blocking("a refusal", || {
            store.check_space(BulkWrite::Entries, 1).err()
        });
    }
}

#[test]
fn nodes_compact_when_their_kept_entries_do_not_fit() {
    on_cluster(|mut cluster| {
        cluster.write(0, 400);
        cluster.wait_for_counts([400; 3]);
    });
}

#[test]
fn full_nodes_refuse_proposals_but_elect_and_read() {
    on_cluster(|mut cluster| {
        cluster.write(0, 1);
        (0..3).for_each(|node| cluster.fill(node));
        assert!(!fits(cluster.nodes[0].propose("command")));
        cluster.nodes[0].raw_mut().transfer_leader(2);
        cluster.settle();
        let read = cluster.nodes[2].read();
        cluster.settle();
        assert!(cluster.outcomes.contains(&(read, Outcome::Readable)));
        assert!(!fits(cluster.nodes[1].propose("command")));

        cluster.disks.iter().for_each(|disk| disk.make_room(0));
        cluster.write(1, 1);
        cluster.wait_for_counts([2; 3]);
    });
}

#[test]
fn full_follower_drops_entries_and_snapshots_but_answers_heartbeats() {
    on_cluster(|mut cluster| {
        cluster.fill(2);
        cluster.write(0, 200);
        cluster.wait_for_counts([200, 200, 0]);
        cluster.nodes[0].raw_mut().ping();
        let heartbeats = cluster.output(0);
        cluster.deliver(heartbeats);
        assert!(!cluster.output(2).is_empty());
        cluster.disks[2].make_room(0);
        cluster.wait_for_counts([200; 3]);
    });
}

#[test]
fn refused_ready_is_kept_and_not_acknowledged() {
    on_cluster(|mut cluster| {
        let request = cluster.nodes[0].propose("command").unwrap();
        let appends = cluster.output(0);
        cluster.deliver(appends);
        cluster.nodes[0].propose("another").unwrap();
        (0..3).for_each(|node| cluster.fill(node));
        cluster.settle();
        assert!(!fits(cluster.nodes[0].propose("a third")));
        cluster.nodes[2].raw_mut().campaign().unwrap();
        for node in (0..3).cycle().take(150) {
            cluster.nodes[node].tick();
            assert_eq!(cluster.output(node), []);
        }
        assert_eq!(cluster.outcomes, []);

        cluster.disks.iter().for_each(|disk| disk.make_room(0));
        cluster.wait_for_counts([2; 3]);
        assert!(cluster.outcomes.contains(&(request, Outcome::Applied(1))));
    });
}
