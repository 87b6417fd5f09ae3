//! Backups of a running node.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use raft::Storage;
use raft_rocks::node::MachineTester;
use raft_rocks::{RaftMachineStorage, StoreOptions};
use raft_rocks_server::kv::{FAMILY, Machine};
use raft_rocks_server::settings::config::Backend;
use reqwest::StatusCode;
use tokio_stream::StreamExt;

use crate::common::{Cluster, Connect, until};
use crate::refused;

/// Restores a backup and opens the store.
fn restored(archive: &[u8], scratch: &Path) -> RaftMachineStorage {
    let unpacked = scratch.join("unpacked");
    tar::Archive::new(archive).unpack(&unpacked).unwrap();
    let store = scratch.join("store");
    raft_rocks::RaftStore::restore(unpacked.join("raft-rocks-backup"), &store).unwrap();
    let mut options = StoreOptions::default();
    options.column_families = vec![FAMILY.to_owned()];
    RaftMachineStorage::open_or_create(&store, options).unwrap()
}

/// The backup has every write that was acknowledged before the request, and of concurrent writes a
/// prefix without gaps.
#[tokio::test(flavor = "multi_thread")]
async fn backup_under_load_is_consistent() {
    let cluster = Cluster::of(1).await;
    let mut client = cluster.client(1).await;
    client.run::<()>("SET first 1").await;

    let acknowledged = Arc::new(AtomicU64::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let count = Arc::clone(&acknowledged);
    let must_stop = Arc::clone(&stop);
    let writer = tokio::spawn(async move {
        for n in 1.. {
            client.run::<()>(&format!("SET n {n}")).await;
            client.run::<()>(&format!("SET key{n} {n}")).await;
            count.store(n, Ordering::SeqCst);
            if must_stop.load(Ordering::SeqCst) {
                return;
            }
        }
    });
    until("concurrent writes", || async {
        (acknowledged.load(Ordering::SeqCst) >= 20).then_some(())
    })
    .await;

    let before = acknowledged.load(Ordering::SeqCst);
    let answer = reqwest::get(cluster.url(1, "/backup")).await.unwrap();
    assert_eq!(answer.status(), StatusCode::OK);
    assert_eq!(answer.headers()["content-type"], "application/x-tar");
    let archive = answer.bytes().await.unwrap();

    until("further writes", || async {
        (acknowledged.load(Ordering::SeqCst) > before + 20).then_some(())
    })
    .await;
    stop.store(true, Ordering::SeqCst);
    writer.await.unwrap();

    let scratch = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let storage = restored(&archive, scratch.path());
    let mut tester = MachineTester::with_storage(Machine::in_store(), storage.clone());
    // The first call loads the state.
    tester.snapshot().unwrap();
    let machine = tester.machine().reader(storage.store());
    let get = |key: &str| machine.get(key.as_bytes()).unwrap().map(|entry| entry.data);
    assert_eq!(get("first").as_deref(), Some(&b"1"[..]));
    let last = String::from_utf8(get("n").unwrap().to_vec()).unwrap();
    let last: u64 = last.parse().unwrap();
    assert!(last >= before, "{last} of {before}");
    for n in 1..last {
        let value = get(&format!("key{n}"));
        assert_eq!(value.as_deref(), Some(n.to_string().as_bytes()), "{n}");
    }
    let has_last = u64::from(get(&format!("key{last}")).is_some());
    // The keys are `first`, `n`, the numbered ones below `last`, and perhaps the last one.
    assert_eq!(machine.len(), 2 + last - 1 + has_last);
    assert!(storage.applied_index() <= storage.last_index().unwrap());

    let scratch = cluster.settings(1).config.dir.join(".backup-under-way");
    until("the removal of the copy", || async {
        (!scratch.exists()).then_some(())
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_backup_is_refused_until_first_is_dropped() {
    let mut cluster = Cluster::default();
    cluster.configure = Box::new(|settings| settings.config.backend = Backend::Memory);
    cluster.start(1).await;
    let mut client = cluster.client(1).await;
    // The backup is larger than the buffers of a connection, so it waits for its reader.
    let value = "x".repeat(1_000_000);
    for n in 0..30 {
        client.run::<()>(&format!("SET k{n} {value}")).await;
    }

    let url = cluster.url(1, "/backup");
    let first = reqwest::get(&url).await.unwrap();
    assert_eq!(first.status(), StatusCode::OK);
    let mut first = Box::pin(first.bytes_stream());
    assert!(first.next().await.unwrap().is_ok());
    let second = reqwest::get(&url).await.unwrap();
    refused(second, StatusCode::CONFLICT).await;

    drop(first);
    let third = until("the end of the dropped backup", || async {
        let third = reqwest::get(&url).await.unwrap();
        (third.status() == StatusCode::OK).then_some(third)
    })
    .await;
    assert!(third.bytes().await.unwrap().len() > 30_000_000);
    drop(client);
    cluster.shutdown().await;
}
