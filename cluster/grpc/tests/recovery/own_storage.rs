//! A machine whose data outlives the replacement of its store.

use std::io::{self, Read};

use raft_rocks_driver::recovery::{RecoveryError, Store, supervise};
use raft_rocks_driver::{
    BatchMachine, Command, Consistency, DataLocation, NodeId, NodeOptions, Origin, SnapshotSource,
    StartError, Writes,
};
use raft_rocks_testkit::until;

use crate::hosts::{COMMANDS, Journal, corrupt_database, start_hosts};

/// A journal, and the applied index in its storage at the start.
struct Stored(Journal, u64);

impl BatchMachine for Stored {
    fn apply_batch(
        &mut self,
        batch: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        self.0.apply_batch(batch, writes)
    }

    fn snapshot_source(&self, index: u64) -> io::Result<SnapshotSource> {
        self.0.snapshot_source(index)
    }

    fn restore_from(&mut self, index: u64, source: &mut dyn Read) -> io::Result<()> {
        self.0.restore_from(index, source)
    }

    fn location(&self) -> DataLocation {
        DataLocation::External {
            applied_index: self.1,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn machine_with_its_own_storage_returns_once_it_is_empty() {
    let [_first, _second, mut third] = start_hosts(&[(1, &[1, 2, 3])]).await;
    third.stop().await;
    corrupt_database(third.dir.path());

    let application = async |store: Store| {
        assert_eq!(
            (store.identity(1).await?, store.member_id(1).await?),
            (None, Some(NodeId(3)))
        );
        let start = |machine| store.start(1, machine, NodeOptions::default(), Origin::Existing);
        let refused = start(Stored(Journal(vec![0]), 5)).await;
        assert!(matches!(
            refused,
            Err(RecoveryError::Start(StartError::LeftoverData))
        ));
        start(Stored(Journal(Vec::new()), 0)).await
    };

    let supervised = supervise(&third.host, &third.dir, third.options.clone(), application);
    let node = supervised.await.unwrap();
    let read = || node.query(Consistency::Linearizable, |machine| machine.0.0.clone());
    let commands = until("a read", async || read().await.ok()).await;
    node.halt().await;
    assert_eq!(commands, Vec::from_iter(0..COMMANDS));
}
