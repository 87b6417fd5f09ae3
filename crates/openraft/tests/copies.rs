//! `copy_from` after random valid operations, compared with a model, and from corrupt and running
//! sources.
#![allow(clippy::unwrap_used, reason = "a test may stop")]

use std::fmt::Debug;
use std::ops::RangeBounds;

use fastrand::Rng;
use machine::{Put, TypeConfig};
use openraft::storage::{LogFlushed, RaftLogStorage, RaftLogStorageExt};
use openraft::{
    CommittedLeaderId, Entry, EntryPayload, LogId, LogState, RaftLogReader, StorageError, Vote,
};
use raft_rocks_openraft::LogStorage;
use raft_rocks_openraft::raft_rocks::RaftStore;
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::{scratch, small_files};

#[path = "../examples/three_nodes/machine.rs"]
#[expect(dead_code, reason = "these tests need no state machine")]
mod machine;

type Log = LogStorage<TypeConfig>;
type Result<T> = std::result::Result<T, StorageError<u64>>;

#[derive(Default)]
struct Model {
    /// The entries after the purged ones.
    entries: Vec<Entry<TypeConfig>>,
    purged: Option<LogId<u64>>,
    committed: Option<LogId<u64>>,
    vote: Vote<u64>,
}

impl Model {
    fn last(&self) -> Option<LogId<u64>> {
        self.entries
            .last()
            .map(|entry| entry.log_id)
            .or(self.purged)
    }

    fn next_id(&self, skipped: u64) -> LogId<u64> {
        let leader = CommittedLeaderId::new(self.vote.leader_id.term, self.vote.leader_id.node_id);
        LogId::new(
            leader,
            self.last().map_or(0, |last| last.index + 1) + skipped,
        )
    }

    async fn elect(&mut self, log: &mut Log, random: &mut Rng) {
        let leader = self.vote.leader_id;
        // One term can have several leaders.
        self.vote = Vote::new_committed(leader.term + random.u64(..2), leader.node_id + 1);
        log.save_vote(&self.vote).await.unwrap();
    }

    async fn step(&mut self, log: &mut Log, random: &mut Rng) {
        let random_id = random.choice(&self.entries).map(|entry| entry.log_id);
        match (random.u8(..12), random_id) {
            (0, _) => self.elect(log, random).await,
            (1 | 2, Some(id)) if Some(id) > self.committed => {
                self.elect(log, random).await;
                self.entries.retain(|entry| entry.log_id < id);
                log.truncate(id).await.unwrap();
            }
            (3 | 4, Some(id)) if Some(id) > self.committed => {
                self.committed = Some(id);
                log.save_committed(self.committed).await.unwrap();
            }
            (5 | 6, Some(id)) if Some(id) <= self.committed => self.purge(log, id).await,
            // The state machine installs a snapshot.
            (7, _) => self.purge(log, self.next_id(random.u64(..5))).await,
            _ => {
                for _ in 0..random.u8(1..6) {
                    let key = random.u64(..).to_string();
                    let value = String::new();
                    let log_id = self.next_id(0);
                    let payload = EntryPayload::Normal(Put { key, value });
                    let entry = Entry { log_id, payload };
                    self.entries.push(entry.clone());
                    log.blocking_append([entry]).await.unwrap();
                }
            }
        }
    }

    async fn purge(&mut self, log: &mut Log, id: LogId<u64>) {
        self.entries.retain(|entry| entry.log_id > id);
        self.purged = Some(id);
        log.purge(id).await.unwrap();
    }

    async fn assert_equals(&self, log: &mut Log) {
        let state = log.get_log_state().await.unwrap();
        assert_eq!(
            (state.last_purged_log_id, state.last_log_id),
            (self.purged, self.last())
        );
        assert_eq!(log.try_get_log_entries(..).await.unwrap(), self.entries);
        assert_eq!(log.read_vote().await.unwrap(), Some(self.vote));
        let committed = self.committed.filter(|id| Some(*id) > self.purged);
        assert_eq!(log.read_committed().await.unwrap(), committed);
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    MissingEntry(u64),
    LostVote,
    /// The node votes during the copy.
    Running,
}

/// Reads a log with a fault. Like other storages, it returns a committed log id that is purged.
struct Source {
    log: Log,
    last: Option<LogId<u64>>,
    committed: Option<LogId<u64>>,
    fault: Fault,
    votes: u64,
}

impl RaftLogReader<TypeConfig> for Source {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry<TypeConfig>>> {
        let mut entries = self.log.try_get_log_entries(range).await?;
        entries.retain(|entry| self.fault != Fault::MissingEntry(entry.log_id.index));
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for Source {
    type LogReader = Source;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>> {
        let mut state = self.log.get_log_state().await?;
        state.last_log_id = self.last;
        Ok(state)
    }

    async fn get_log_reader(&mut self) -> Source {
        self.votes += u64::from(self.fault == Fault::Running);
        let log = self.log.get_log_reader().await;
        Source { log, ..*self }
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>> {
        let mut vote = self.log.read_vote().await?.unwrap();
        vote.leader_id.term += self.votes;
        Ok((self.fault != Fault::LostVote).then_some(vote))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>> {
        Ok(self.committed)
    }

    async fn save_vote(&mut self, _: &Vote<u64>) -> Result<()> {
        unreachable!("the copy only reads")
    }

    async fn append<I>(&mut self, _: I, _: LogFlushed<TypeConfig>) -> Result<()> {
        unreachable!("the copy only reads")
    }

    async fn truncate(&mut self, _: LogId<u64>) -> Result<()> {
        unreachable!("the copy only reads")
    }

    async fn purge(&mut self, _: LogId<u64>) -> Result<()> {
        unreachable!("the copy only reads")
    }
}

async fn random_case(random: &mut Rng) {
    let dir = scratch().unwrap();
    let copy_dir = scratch().unwrap();
    let mut model = Model::default();
    for _ in 0..random.u8(1..3) {
        let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
        model.elect(&mut log, random).await;
        for _ in 0..random.u8(..20) {
            model.step(&mut log, random).await;
        }
    }

    let mut log = Log::open_or_create(dir.path(), small_files()).unwrap();
    let mut faults = vec![Fault::Running];
    let some = [model.entries.first(), random.choice(&model.entries)];
    faults.extend(
        some.iter()
            .flatten()
            .map(|entry| Fault::MissingEntry(entry.log_id.index)),
    );
    // A log with only entry 0 is valid without a vote.
    if model.last().is_some_and(|last| last.index > 0) {
        faults.push(Fault::LostVote);
    }
    faults.push(Fault::None);

    let store = RaftStore::open_or_create(copy_dir.path(), small_files()).unwrap();
    for fault in faults {
        // Each copy begins with the remedy for a failed one.
        store.destroy_group(0).unwrap();
        let mut source = Source {
            log: log.get_log_reader().await,
            last: model.last(),
            committed: model.committed,
            fault,
            votes: 0,
        };
        let open = || Log::new(store.group(0).unwrap());
        let copied = open().unwrap().copy_from(&mut source).await;
        assert_eq!(
            copied.is_ok(),
            fault == Fault::None,
            "{fault:?}: {copied:?}"
        );
        assert_eq!(open().is_ok(), copied.is_ok(), "{fault:?}");
    }
    drop(store);
    model
        .assert_equals(&mut Log::open_or_create(copy_dir.path(), small_files()).unwrap())
        .await;
}

#[tokio::test]
async fn copy_of_random_log_equals_the_model() {
    let first: u64 = var("RAFT_ROCKS_SEED").unwrap_or(1);
    let seeds = var("RAFT_ROCKS_IMPORT_SEEDS").unwrap_or(10);
    for seed in first..first + seeds {
        eprintln!("RAFT_ROCKS_SEED={seed}");
        random_case(&mut Rng::with_seed(seed)).await;
    }
    println!("openraft: {seeds} seeds from {first}, 0 violations");
}

/// After a snapshot, hiqlite-wal 0.15.1 reports its last stored entry, if it has any.
#[tokio::test]
async fn copy_accepts_last_log_id_before_the_purged_one() {
    let id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
    let dir = scratch().unwrap();
    let store = RaftStore::create(dir.path(), small_files()).unwrap();
    let open = |group| Log::new(store.group(group).unwrap()).unwrap();
    let mut model = Model::default();
    let mut log = open(0);
    model.vote = Vote::new_committed(1, 1);
    log.save_vote(&model.vote).await.unwrap();
    model.purge(&mut log, id(20)).await;
    let source = |last, committed, fault| Source {
        log: log.clone(),
        last,
        committed: Some(id(committed)),
        fault,
        votes: 0,
    };

    for (group, last) in [(1, None), (2, Some(id(7)))] {
        let mut intact = source(last, 20, Fault::None);
        open(group).copy_from(&mut intact).await.unwrap();
        model.assert_equals(&mut open(group)).await;
    }

    let mut lacks_vote = source(None, 20, Fault::LostVote);
    open(3).copy_from(&mut lacks_vote).await.unwrap_err();
    let mut lacks_committed_entry = source(None, 21, Fault::None);
    open(4)
        .copy_from(&mut lacks_committed_entry)
        .await
        .unwrap_err();
}
