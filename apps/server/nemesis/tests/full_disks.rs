//! Three servers with default options on small or full file systems.
#![cfg(target_os = "linux")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

use std::net::SocketAddr;
use std::sync::Arc;

use raft_rocks_grpc::AdminClient;
use raft_rocks_nemesis::admin;
use raft_rocks_nemesis::history::{Action, Outcome, Recorder};
use raft_rocks_server::service::frontend::FrontendError;
use raft_rocks_server::testing::{Server, command, free_address, until_response};
use raft_rocks_testkit::disk::{Disk, FileSystem};
use raft_rocks_testkit::environment::{seed, skip, var};
use raft_rocks_testkit::{DEADLINE, until_blocking};
use raft_storage_conformance::linearizability;
use redis::AsyncCommands;
use tokio::task::{JoinSet, LocalSet};

raft_rocks_testkit::private_mounts!();

const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = 64 << 10;
/// The fixed part of `docs/guide/sizing.md`, and 256 MiB.
const DISK_MIB: u64 = 648 + 256;
const CLIENTS: u64 = 6;
const KEYS: u64 = 4;

fn three_disks(mib: u64) -> Option<Vec<Disk>> {
    let disks: Result<_, _> = (0..3).map(|_| Disk::tmpfs(mib * MIB)).collect();
    disks
        .map_err(|error| skip("a small disk needs root", error))
        .ok()
}

/// Returns bytes that do not compress.
fn noise(seed: u64) -> Vec<u8> {
    let mut bytes = vec![0; VALUE_BYTES as usize];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

/// Starts a server on each disk, and returns it with its address for HTTP.
fn start(disks: &[Disk]) -> Vec<(Server, SocketAddr)> {
    let address = || free_address().unwrap();
    let peers = [address(), address(), address()];
    let members = format!("{},{},{}", peers[0], peers[1], peers[2]);
    let mut servers = Vec::new();
    for (at, disk) in disks.iter().enumerate() {
        let mut command = command(env!("CARGO_BIN_EXE_raft-rocks-nemesis"), None);
        let http = address();
        command.args([
            "server",
            "--",
            "--id",
            &(at + 1).to_string(),
            "--join",
            &members,
        ]);
        command.args(["--http-listen", &http.to_string()]);

        // The output of the process must not share its disk.
        let dir = disk.outside("data");
        std::fs::create_dir(disk.store()).unwrap();
        std::os::unix::fs::symlink(disk.store(), &dir).unwrap();
        servers.push((
            Server::start_at(
                &mut command,
                &dir,
                &address().to_string(),
                &peers[at].to_string(),
            ),
            http,
        ));
    }

    servers[0].0.init(None);
    for (server, _) in &servers {
        server.until_voters(3);
        server.until_reply("SET first 1", "+OK\r\n");
    }
    servers
}

/// Writes `writes` values, with one read per four writes on average. The history has the number of
/// each value.
async fn overwrite(recorder: Arc<Recorder>, node: SocketAddr, seed: u64, mut writes: u64) {
    let mut connection = admin::connect(node, DEADLINE).await.unwrap();
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut failures = 0;
    let value = |number: u64| [&number.to_be_bytes(), &noise(number)[8..]].concat();

    while writes > 0 {
        let number = recorder.start();
        let key = rng.u64(..KEYS);
        let invoked = recorder.now();
        let (action, result) = if rng.u8(..5) == 0 {
            let read = connection.get::<_, Option<Vec<u8>>>(key).await;
            let seen = read.as_ref().ok().and_then(Option::as_ref).map(|bytes| {
                let number = u64::from_be_bytes(*bytes.first_chunk().unwrap());
                assert!(*bytes == value(number), "value {number} has changed");
                number.to_string().into()
            });
            (Action::Get(seen), read.map(drop))
        } else {
            let written = connection.set(key, value(number)).await;
            if written.is_ok() {
                writes -= 1;
                failures = 0;
            }
            (Action::Set(number.to_string().into()), written)
        };

        let outcome = match result {
            Ok(()) => Outcome::Done(action),
            Err(error) => {
                recorder.record_error(error.to_string());
                if error.detail() == Some(&FrontendError::StorageFull.to_string()) {
                    // A busy machine can take longer for a compaction than a command waits.
                    let probe =
                        || async move { admin::execute(node, &["SET", "first", "1"]).await.ok() };
                    raft_rocks_testkit::until("space", probe).await;
                    continue;
                }
                failures += 1;
                assert!(failures < 10, "{error}");
                Outcome::Unknown(action)
            }
        };
        recorder.record(key, invoked, outcome);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_overwrite_keys_with_more_than_the_disk_holds() {
    let Some(disks) = three_disks(DISK_MIB) else {
        return;
    };
    let mut servers = tokio::task::block_in_place(|| start(&disks));
    let seed = seed();
    let mib = var("RAFT_ROCKS_OVERWRITE_MIB").unwrap_or(1200);

    let recorder = Arc::new(Recorder::default());
    let mut clients = JoinSet::new();
    let local = LocalSet::new();
    let entered = local.enter();
    for (client, (server, _)) in (0..CLIENTS).zip(servers.iter().cycle()) {
        let node = server.clients.parse().unwrap();
        let writes = mib * MIB / VALUE_BYTES / CLIENTS;
        clients.spawn_local(overwrite(
            Arc::clone(&recorder),
            node,
            seed + client,
            writes,
        ));
    }
    drop(entered);
    local.run_until(clients.join_all()).await;

    for (server, _) in &mut servers {
        assert_eq!(server.exit_status(), None);
        assert!(!server.log().contains("the node has stopped"));
    }
    let checked = linearizability::check(&recorder.operations());
    assert_eq!(checked.map_err(|(key, _)| key), Ok(()));
    let counts = recorder.counts();
    let gap = recorder.longest_gap_ms();
    eprintln!("{mib} MiB, no exit, linearizable; longest pause {gap} ms; {counts:?}");
}

#[test]
fn servers_report_full_disks_and_continue_when_space_returns() {
    let Some(disks) = three_disks(256) else {
        return;
    };
    let servers = start(&disks);

    for disk in &disks {
        disk.resize_to_leave(4 * MIB).unwrap();
    }
    for (server, http) in &servers {
        until_response(*http, "GET /readyz", "503", "disk is full");
        until_response(
            *http,
            "GET /metrics",
            "200",
            "raft_rocks_server_disk_full 1",
        );
        until_response(*http, "PUT /kv/key", "507", "disk full");
        server.until_reply(
            "SET key 1",
            &format!("-ERR {}\r\n", FrontendError::StorageFull),
        );
        server.until_reply("GET first", "$1\r\n1\r\n");
    }

    for disk in &disks {
        disk.resize_to_leave(240 * MIB).unwrap();
    }
    for (server, http) in &servers {
        until_response(*http, "GET /readyz", "200", "ok");
        server.until_reply("SET key 2", "+OK\r\n");
    }
}

/// Regression: the snapshot for a returning follower stayed on the disk, and with it the margin for
/// another one.
#[test]
fn server_deletes_its_spare_snapshot_and_restarts_without_it() {
    let Some(disks) = three_disks(256) else {
        return;
    };
    let mut others = start(&disks);
    let (mut server, _) = others.remove(0);
    let snapshots = || {
        let files = std::fs::read_dir(disks[0].store().join("store/snapshots")).unwrap();
        files
            .flatten()
            .filter(|file| file.path().extension() == Some("snap".as_ref()))
            .count()
    };
    // A small snapshot would not be a file.
    for key in 0..20 {
        assert_eq!(set_large_value(&server, key), "+OK\r\n");
    }
    drop(others);
    server.until_reply("RAFTSNAPSHOT", "+OK\r\n");
    until_blocking("the snapshot", || (snapshots() == 1).then_some(()));

    disks[0].resize_to_leave(4 * MIB).unwrap();
    until_blocking("the deletion", || (snapshots() == 0).then_some(()));

    server.kill();
    let mut again = command(env!("CARGO_BIN_EXE_raft-rocks-nemesis"), None);
    again.args(["server", "--", "--consistency", "low"]);
    let server = Server::start_at(&mut again, &server.dir, &server.clients, &server.peers);
    server.until_reply("GET first", "$1\r\n1\r\n");
    assert!(!server.log().contains("corrupt"));
}

fn restart_all(servers: &mut [Server], flags: &[&str]) {
    for server in servers {
        server.kill();
        let mut again = command(env!("CARGO_BIN_EXE_raft-rocks-nemesis"), None);
        again.args(["server", "--"]).args(flags);
        *server = Server::start_at(&mut again, &server.dir, &server.clients, &server.peers);
        until_blocking("its start", || server.ask("PING"));
    }
}

fn set_large_value(server: &Server, key: u64) -> String {
    let mut rng = fastrand::Rng::with_seed(key);
    let value: String = (0..4 * VALUE_BYTES).map(|_| rng.alphanumeric()).collect();
    server.ask(&format!("SET {key} {value}")).unwrap()
}

/// Sets distinct keys until a write is refused and most nodes report a full disk. Returns the
/// number of keys.
fn fill_with_keys(servers: &[Server]) -> u64 {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let is_full = |server: &Server| {
        let status = async {
            AdminClient::connect(&server.peers, None)
                .await?
                .status()
                .await
        };
        runtime.block_on(status).unwrap().raft.unwrap().is_disk_full
    };
    let refusal = format!("-ERR {}\r\n", FrontendError::StorageFull);
    let mut keys = 0;
    loop {
        let is_written = until_blocking("a write, or full disks", || {
            let reply = set_large_value(&servers[0], keys);
            if reply == "+OK\r\n" {
                return Some(true);
            }
            let are_full =
                reply == refusal && servers.iter().filter(|server| is_full(server)).count() >= 2;
            are_full.then_some(false)
        });
        if !is_written {
            return keys;
        }
        keys += 1;
    }
}

/// Follows the steps of "Full disks" in apps/server/docs/operations.md on ext4.
fn check_recovery_by_deletion(delete: impl Fn(&Server, u64)) {
    let mib = var("RAFT_ROCKS_DISK_MIB").unwrap_or(448);
    let disks: Result<Vec<_>, _> = (0..3)
        .map(|_| Disk::new(FileSystem::Ext4, mib * MIB))
        .collect();
    let disks = match disks {
        Ok(disks) => disks,
        Err(error) => {
            return skip("a small disk needs root", error);
        }
    };
    let mut servers: Vec<_> = start(&disks)
        .into_iter()
        .map(|(server, _)| server)
        .collect();
    let keys = fill_with_keys(&servers);
    eprintln!(
        "{} MiB of values fill {mib} MiB",
        keys * 4 * VALUE_BYTES / MIB
    );
    let has_reserve = |disk: &Disk| disk.store().join("store/reserve").exists();

    restart_all(&mut servers, &["--reserve-mib", "0"]);
    assert!(!disks.iter().any(has_reserve));
    delete(&servers[0], keys);
    for (round, server) in servers.iter().cycle().take(30).enumerate() {
        server.until_reply(&format!("SET round {round}"), "+OK\r\n");
        server.until_reply("EXISTS round", ":1\r\n");
    }
    restart_all(&mut servers, &[]);

    until_blocking("the reserves", || {
        disks.iter().all(has_reserve).then_some(())
    });
    for key in keys..keys + keys / 4 {
        until_blocking("a write", || {
            (set_large_value(&servers[0], key) == "+OK\r\n").then_some(())
        });
    }
    for server in &servers {
        server.until_reply(&format!("EXISTS {} {keys}", keys - 1), ":1\r\n");
    }
}

#[test]
fn deletion_of_most_keys_frees_full_disks() {
    check_recovery_by_deletion(|server, key_count| {
        // Each deletion is repeated until it finds no key.
        for key in key_count / 10..key_count {
            server.until_reply(&format!("DEL {key}"), ":0\r\n");
        }
    });
}

#[test]
fn deletion_of_all_keys_frees_full_disks() {
    check_recovery_by_deletion(|server, _| server.until_reply("FLUSHALL", "+OK\r\n"));
}
