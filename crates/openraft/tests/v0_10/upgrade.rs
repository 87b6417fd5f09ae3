//! Logs that were written through openraft 0.9. `tests/crashes` also alternates between the
//! versions.

use std::collections::BTreeSet;
use std::io::Cursor;
use std::path::Path;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Membership, Vote};
use raft_rocks_openraft::raft_rocks::RaftMachineStorage;
use raft_rocks_openraft::{Codec, LogStorage, MessagePack, Postcard, v0_10};
use raft_rocks_testkit::{scratch, small_files};

use crate::cluster::{Cluster, NODES, block_on};
use crate::types::{OneLeaderPerTerm, open};

openraft::declare_raft_types!(Old: R = ());

/// Writes the log of a node whose leader has committed one command.
async fn write_old_log(dir: &Path, codec: impl Codec<Entry<Old>>) {
    let group = RaftMachineStorage::open_or_create(dir, small_files()).unwrap();
    let mut log = LogStorage::<Old>::with_codec(group, codec).unwrap();
    let log_id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
    let members = Membership::new(vec![BTreeSet::from(NODES)], None);
    let entries = [
        (LogId::default(), EntryPayload::Membership(members)),
        (log_id(1), EntryPayload::Blank),
        (log_id(2), EntryPayload::Normal("old command".to_owned())),
    ];
    let entries = entries.map(|(log_id, payload)| Entry { log_id, payload });
    log.blocking_append(entries).await.unwrap();
    log.save_committed(Some(log_id(2))).await.unwrap();
    log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
}

#[test]
fn cluster_continues_with_the_logs_of_0_9() {
    let dir = scratch().unwrap();
    let dir_of = |id: u64| dir.path().join(id.to_string());
    block_on(async {
        write_old_log(&dir_of(1), MessagePack).await;
        write_old_log(&dir_of(2), Postcard).await;
        write_old_log(&dir_of(3), Postcard).await;
        assert!(open(&dir_of(3)).convert_entries().unwrap());

        let mut cluster = Cluster::default();
        // The restarted leader campaigns only once, so its voters must already run.
        for id in [2, 3, 1] {
            cluster.start(id, open(&dir_of(id))).await;
        }
        let history = cluster.replicate("new command").await;
        assert!(history[2].ends_with("old command"), "{history:?}");
        cluster.stop().await;
    });
}

#[tokio::test]
async fn open_refuses_log_with_another_type_of_leader_id() {
    let dirs = [scratch().unwrap(), scratch().unwrap()];
    write_old_log(dirs[0].path(), MessagePack).await;
    write_old_log(dirs[1].path(), Postcard).await;

    for dir in dirs {
        let opened =
            v0_10::LogStorage::<OneLeaderPerTerm>::open_or_create(dir.path(), small_files());
        let refused = opened.unwrap_err();
        let is_of_types = refused.to_string().starts_with("invalid types");
        assert!(is_of_types, "{refused}");
        open(dir.path());
    }
}
