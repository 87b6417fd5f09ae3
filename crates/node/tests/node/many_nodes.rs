//! The costs that add up if many `DurableNode`s share a store, also without a host.

use std::path::{Path, PathBuf};
use std::task::Waker;

use raft::eraftpb::ConfChangeType::AddLearnerNode;
use raft::eraftpb::MessageType::{MsgRequestPreVote, MsgRequestVote, MsgRequestVoteResponse};
use raft_rocks::RaftStore;
use raft_rocks_node::{Envelope, NodeConfig};
use raft_rocks_testkit::{scratch, small_files};

use crate::harness::counters::{Machine, Place};
use crate::harness::setup::{CLUSTER, with_families};
use crate::harness::wire::Inspect;
use crate::harness::{Cluster, ELECTION_TICKS, Node};

const GROUPS: u64 = 256;

fn open(dir: &Path) -> RaftStore {
    RaftStore::open_or_create(dir, with_families(small_files())).unwrap()
}

fn machine(place: Place) -> Machine {
    Machine::open(place, PathBuf::new(), |_| 0)
}

/// Returns the node `id` of each group, whose voters are 1 and 2.
fn bootstrap(store: &RaftStore, id: u64, groups: u64, place: Place) -> Vec<Node> {
    let start = |group| {
        let storage = store.group(group).unwrap();
        Node::bootstrap(
            storage,
            NodeConfig::new(CLUSTER, id),
            machine(place),
            &[1, 2],
        )
        .unwrap()
    };
    (0..groups).map(start).collect()
}

/// Passes messages to the nodes of their groups, and returns what all nodes send then.
fn pass(nodes: &mut [Node], received: Vec<Envelope>) -> Vec<Envelope> {
    for envelope in received {
        nodes[envelope.group() as usize].step(envelope).unwrap();
    }

    let mut sent = Vec::new();
    for node in nodes {
        node.handle_readies(|envelope| sent.push(envelope)).unwrap();
    }
    sent
}

/// Two stores whose syncs are held, and the nodes 1 and 2 of their groups, with wakers.
struct Election {
    candidates: Vec<Node>,
    voters: Vec<Node>,
    stores: [RaftStore; 2],
    _dirs: [tempfile::TempDir; 2],
}

impl Election {
    /// Returns an election in which each candidate has won its pre-vote, and has written its vote.
    fn begin(groups: u64) -> Self {
        let dirs = [scratch().unwrap(), scratch().unwrap()];
        let stores = [0, 1].map(|at| open(dirs[at].path()));
        let mut candidates = bootstrap(&stores[0], 1, groups, Place::Memory);
        let mut voters = bootstrap(&stores[1], 2, groups, Place::Memory);
        for node in candidates.iter_mut().chain(&mut voters) {
            node.set_waker(Waker::noop().clone());
        }
        stores.iter().for_each(RaftStore::hold_syncs);

        candidates.iter_mut().for_each(Node::campaign);
        let pre_votes = pass(&mut voters, pass(&mut candidates, Vec::new()));
        let early = pass(&mut candidates, pre_votes);
        assert_eq!(early, [], "a request has left before the vote was durable");

        Election {
            candidates,
            voters,
            stores,
            _dirs: dirs,
        }
    }
}

/// Regression: each vote blocked the thread for a sync of its own.
#[test]
fn votes_of_all_groups_share_a_sync_and_leave_only_after_it() {
    let mut election = Election::begin(GROUPS);
    let syncs_before = election.stores[1].stats().syncs;

    election.stores[0].sync().unwrap();
    let requests = pass(&mut election.candidates, Vec::new());
    assert!(
        requests
            .iter()
            .all(|request| request.kind() == Some(MsgRequestVote))
    );
    assert_eq!(pass(&mut election.voters, requests), []);

    election.stores[1].sync().unwrap();
    let votes = pass(&mut election.voters, Vec::new());
    assert!(
        votes
            .iter()
            .all(|vote| vote.kind() == Some(MsgRequestVoteResponse))
    );
    assert_eq!(votes.len() as u64, GROUPS);

    let syncs = election.stores[1].stats().syncs - syncs_before;
    assert!(syncs <= 2, "{syncs} syncs");
}

/// Otherwise a candidate with a slow disk would give up before its voters, whose disks are as slow,
/// could answer.
#[test]
fn sync_of_a_vote_does_not_count_towards_the_election_timeout() {
    let mut election = Election::begin(1);
    election.candidates[0]
        .set_election_timeout(ELECTION_TICKS)
        .unwrap();
    let mut sent = Vec::new();

    for _own_sync_and_that_of_the_voter in 0..2 {
        for _ in 1..ELECTION_TICKS {
            election.candidates[0].tick();
            sent.extend(pass(&mut election.candidates, Vec::new()));
        }
        election.stores[0].sync().unwrap();
        sent.extend(pass(&mut election.candidates, Vec::new()));
    }

    assert!(
        sent.iter()
            .any(|envelope| envelope.kind() == Some(MsgRequestVote))
    );
    assert!(
        sent.iter()
            .all(|envelope| envelope.kind() != Some(MsgRequestPreVote))
    );
}

/// Regression: each restart synced a record that had not changed.
#[test]
fn restart_of_unchanged_groups_takes_no_sync_for_each() {
    for place in [Place::Memory, Place::Store] {
        let dir = scratch().unwrap();
        bootstrap(&open(dir.path()), 1, GROUPS, place);

        let store = open(dir.path());
        for group in 0..GROUPS {
            let storage = store.group(group).unwrap();
            Node::restart(storage, NodeConfig::new(CLUSTER, 1), machine(place)).unwrap();
        }

        let syncs = store.stats().wal_syncs;
        assert!(syncs <= 10, "{syncs} syncs with {place:?}");
    }
}

/// Regression: only a compaction deleted these snapshots, and an idle group never compacts.
#[test]
fn snapshots_of_rows_are_deleted_soon_after_their_transfer() {
    for place in [Place::Store, Place::Rows] {
        let mut cluster = Cluster::new(1, place);
        cluster.propose(1);
        cluster.start(2, Node::join).unwrap();
        let snapshot_indexes =
            |cluster: &mut Cluster| [1, 2].map(|id| cluster.node(id).status().snapshot_index);

        cluster.change(AddLearnerNode, 2);
        assert!(
            snapshot_indexes(&mut cluster)
                .iter()
                .all(|index| *index > 1),
            "{place:?}"
        );

        cluster.tick(&[1, 2], 3 * ELECTION_TICKS);
        assert_eq!(snapshot_indexes(&mut cluster), [0, 0], "{place:?}");

        cluster.start(2, Node::restart).unwrap();
        assert_eq!(cluster.count(2), 1);
    }
}
