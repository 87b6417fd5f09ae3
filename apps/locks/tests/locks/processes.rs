//! The program in three processes, through kills of the leader, an upgrade and a restore.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raft_rocks::RaftStore;
use raft_rocks_grpc::AdminClient;
use raft_rocks_grpc::node::MachineResult;
use raft_rocks_locks::client::{Client, Session};
use raft_rocks_locks::proto::locks_client::LocksClient;
use raft_rocks_locks::proto::request::Operation::{Acquire, Add, Release, Reset};
use raft_rocks_locks::proto::{Empty, Item, Outcome};
use raft_rocks_testkit::cluster::Cluster;
use raft_rocks_testkit::{Signal, scratch, until};
use tokio::task::JoinSet;
use tonic::Code;

const KILLS: usize = 10;
const LONG_TTL: Duration = Duration::from_secs(600);

/// The command lines and the calls of the members.
struct Members {
    cluster: Cluster,
}

impl Members {
    fn program(&self) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_locks"));
        command.args(["--members", &self.cluster.addresses().join(",")]);
        command
    }

    fn serve(&self, number: u64, flags: &[&str]) -> Command {
        let mut command = self.program();
        command
            .arg("serve")
            .arg(self.cluster.dir(number))
            .arg(number.to_string());
        command.args(["--tick-ms", "50"]).args(flags);
        command
    }

    fn start(&self, number: u64, flags: &[&str]) {
        let node = self.cluster.node(number);
        node.start(&mut self.serve(number, flags)).unwrap();
    }

    /// Blocks only the thread of the test, while the clients continue on those of the runtime.
    fn stop(&self, number: u64, signal: Signal) {
        let node = self.cluster.node(number);
        node.signal(signal).unwrap();
        assert_eq!(node.wait().success(), signal == Signal::SIGTERM);
    }

    async fn wait_until_ready(&self, number: u64) {
        let url = format!("http://{}", self.cluster.address(number));
        until("a ready member", async || {
            let mut client = LocksClient::connect(url.clone()).await.ok()?;
            client.ready(Empty {}).await.ok()
        })
        .await;
    }

    async fn admin(&self, number: u64) -> AdminClient {
        let address = self.cluster.address(number);
        until("a member", async || {
            AdminClient::connect(address, None).await.ok()
        })
        .await
    }

    async fn leader(&self) -> u64 {
        let admin = self.admin(1).await;
        until("a leader", async || admin.status().await.ok()?.leader).await
    }

    async fn restart_as(&self, number: u64, version: &str) {
        self.stop(number, Signal::SIGTERM);
        self.start(number, &["--as-version", version]);
        self.wait_until_ready(number).await;
    }
}

/// Everything that the clients have seen.
#[derive(Default)]
struct Seen {
    sums: Vec<u64>,
    tokens: Vec<u64>,
    changes: Vec<Item>,
    position: u64,
}

/// Clients that add to a counter, and take turns with a lock.
struct Load {
    tasks: JoinSet<()>,
    is_stopping: Arc<AtomicBool>,
}

impl Load {
    async fn start(members: &Members, seen: &Arc<Mutex<Seen>>) -> Load {
        let is_stopping = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();

        // Each member is the first choice of one session, which several tasks share.
        let mut addresses = members.cluster.addresses().to_vec();
        for _ in 0..addresses.len() {
            addresses.rotate_left(1);
            let client = Client::new(&addresses).unwrap();
            let session = Arc::new(client.open(LONG_TTL).await.unwrap());

            for takes_lock in [true, false, false] {
                let session = Arc::clone(&session);
                let seen = Arc::clone(seen);
                let is_stopping = Arc::clone(&is_stopping);
                tasks.spawn(async move {
                    while !is_stopping.load(Ordering::SeqCst) {
                        if takes_lock {
                            take_turn(&session, &seen).await;
                        } else {
                            let reply = session.execute("counter", Add(1)).await.unwrap();
                            assert_eq!(reply.outcome(), Outcome::Done);
                            seen.lock().sums.push(reply.value);
                        }
                    }
                });
            }
        }
        Load { tasks, is_stopping }
    }

    async fn stop(self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.tasks.join_all().await;
    }
}

async fn take_turn(session: &Session, seen: &Mutex<Seen>) {
    let reply = session.execute("lock", Acquire(Empty {})).await.unwrap();
    if reply.outcome() == Outcome::Done {
        seen.lock().tokens.push(reply.value);
        let released = session.execute("lock", Release(Empty {})).await.unwrap();
        assert_eq!(released.outcome(), Outcome::Done);
    }
}

/// Collects the changes until the history is gone.
async fn watch(client: Client, seen: Arc<Mutex<Seen>>) {
    loop {
        let position = seen.lock().position;
        match client.watch(position).await {
            Ok(changes) => {
                let mut seen = seen.lock();
                seen.changes.extend(changes.items);
                seen.position = changes.index;
            }
            Err(status) => return assert_eq!(status.code(), Code::OutOfRange),
        }
    }
}

/// Waits until the clients have got further sums and tokens.
async fn wait_for_progress(seen: &Mutex<Seen>) {
    let counts = || {
        let seen = seen.lock();
        (seen.sums.len(), seen.tokens.len())
    };
    let (sums, tokens) = counts();

    until("progress", async || {
        let (new_sums, new_tokens) = counts();
        (new_sums >= sums + 50 && new_tokens >= tokens + 2).then_some(())
    })
    .await;
}

async fn counter_of(client: &Client) -> u64 {
    let items = client.list().await.unwrap().items;
    items
        .iter()
        .find(|item| item.name == "counter")
        .unwrap()
        .value
}

/// Copies a backup to this machine, and returns the value of `force_new_cluster` for it.
async fn back_up(member: &AdminClient, dir: &Path) -> MachineResult<String> {
    let cluster = member.status().await?.cluster.ok_or("no cluster")?;
    member
        .backup(dir, |progress| log::debug!("{progress:?}"))
        .await?;
    Ok(format!("{cluster}/1"))
}

/// Upgrades all members to version 2, which opens the operation `Reset`.
async fn upgrade(members: &Members, client: &Client) {
    let session = client.open(LONG_TTL).await.unwrap();
    let reset = async || session.execute("unused", Reset(Empty {})).await;

    // Node 1 is rolled back once.
    for (number, version) in [(1, "2"), (2, "2"), (1, "1"), (3, "2"), (1, "2")] {
        assert_eq!(
            client.enable(2).await.unwrap_err().code(),
            Code::FailedPrecondition
        );
        assert_eq!(reset().await.unwrap_err().code(), Code::InvalidArgument);
        members.restart_as(number, version).await;
    }

    client.enable(2).await.unwrap();
    assert_eq!(reset().await.unwrap().outcome(), Outcome::Done);

    members.wait_until_ready(3).await;
    members.stop(3, Signal::SIGTERM);
    let rollback = members.serve(3, &["--as-version", "1"]).output().unwrap();
    assert!(String::from_utf8_lossy(&rollback.stderr).contains("does not know version 2"));
    members.start(3, &[]);
    members.wait_until_ready(3).await;
}

/// Checks that the sums are exact, and that the watcher has each change once and in order.
async fn check_history(client: &Client, seen: &Mutex<Seen>) {
    let end = client.list().await.unwrap().index;
    let counter = counter_of(client).await;
    until("the watcher", async || {
        (seen.lock().position >= end).then_some(())
    })
    .await;

    let seen = seen.lock();
    let mut sums = seen.sums.clone();
    sums.sort_unstable();
    assert!(sums.iter().copied().eq(1..=counter));

    let values_of = |name: &str| {
        let changes = seen.changes.iter().filter(|item| item.name == name);
        Vec::from_iter(changes.map(|item| item.value))
    };
    assert_eq!(values_of("counter"), sums);

    let grants_and_releases = seen.tokens.iter().flat_map(|token| [*token, 0]);
    assert_eq!(values_of("lock"), Vec::from_iter(grants_and_releases));
    assert!(seen.changes.is_sorted_by(|a, b| a.index < b.index));
}

#[tokio::test(flavor = "multi_thread")]
async fn service_stays_exact_through_kills_an_upgrade_and_a_restore() {
    let cluster = Cluster::new(scratch().unwrap(), 3).unwrap();
    let members = Members { cluster };
    for number in 1..=3 {
        members.start(number, &["--as-version", "1"]);
    }
    let admin = members.admin(1).await;
    until("a cluster", async || admin.init().await.ok()).await;
    for number in 1..=3 {
        members.wait_until_ready(number).await;
    }

    let client = Client::new(members.cluster.addresses()).unwrap();
    let position = client.list().await.unwrap().index;
    let seen = Arc::new(Mutex::new(Seen {
        position,
        ..Seen::default()
    }));
    let watcher = tokio::spawn(watch(client.clone(), Arc::clone(&seen)));
    let load = Load::start(&members, &seen).await;

    for _ in 0..KILLS {
        wait_for_progress(&seen).await;
        let leader = members.leader().await;
        members.stop(leader, Signal::SIGKILL);

        wait_for_progress(&seen).await;
        members.start(leader, &["--as-version", "1"]);
        members.wait_until_ready(leader).await;
    }
    upgrade(&members, &client).await;

    // The backup is taken under load, and the commands after it are lost with the cluster.
    let backup = members.cluster.root().join("backup");
    let sum_before_backup = seen.lock().sums.len() as u64;
    let survivor = back_up(&members.admin(2).await, &backup).await.unwrap();
    let sum_after_backup = counter_of(&client).await;
    wait_for_progress(&seen).await;
    load.stop().await;
    check_history(&client, &seen).await;

    for number in 1..=3 {
        members.stop(number, Signal::SIGKILL);
    }
    for number in 1..=3 {
        members.cluster.wipe(number).unwrap();
    }
    RaftStore::restore(&backup, members.cluster.dir(1)).unwrap();
    for number in 1..=3 {
        members.start(number, &["--force-new-cluster", &survivor]);
        members.wait_until_ready(number).await;
    }

    // The watcher has seen changes that the cluster has lost, so it must not just continue.
    watcher.await.unwrap();
    let restored_sum = counter_of(&client).await;
    assert!((sum_before_backup..=sum_after_backup).contains(&restored_sum));

    // The former holder of a lock may be among the restored sessions, so this takes another one.
    let session = client.open(LONG_TTL).await.unwrap();
    let token = session
        .execute("other lock", Acquire(Empty {}))
        .await
        .unwrap()
        .value;
    let mut adding = members.program();
    let added = adding
        .args(["add", "counter", "1"])
        .stderr(Stdio::inherit())
        .output();
    let sum = String::from_utf8(added.unwrap().stdout).unwrap();
    assert!(
        sum.contains(&format!("value: {}", restored_sum + 1)),
        "{sum}"
    );

    let seen = seen.lock();
    assert_eq!(BTreeSet::from_iter(&seen.tokens).len(), seen.tokens.len());
    assert!(seen.tokens.iter().all(|earlier| *earlier < token));
    println!(
        "{KILLS} kills: {} exact sums, {} distinct tokens, {} changes in order; restored at the sum \
         {restored_sum}, with the token {token}",
        seen.sums.len(),
        seen.tokens.len(),
        seen.changes.len()
    );
}
