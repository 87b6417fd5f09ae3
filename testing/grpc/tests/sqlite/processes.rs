//! Three processes of the example under load, with kills, a wipe and a backup.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use parking_lot::Mutex;
use raft_rocks::RaftStore;
use raft_rocks_grpc::AdminClient;
use raft_rocks_grpc::proto::StatusResponse;
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::{
    Effort, StopOnDrop, brief_and_thorough, cluster, scratch, until_blocking,
};
use tokio::runtime::Runtime;

use crate::tables;

const NUMBERS: [u64; 3] = [1, 2, 3];
/// So few entries make each node compact several times between two faults.
const KEPT_ENTRIES: u64 = 20;

struct Cluster {
    processes: cluster::Cluster,
    next_note: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    runtime: Runtime,
}

impl Cluster {
    fn form() -> Cluster {
        let cluster = Cluster {
            processes: cluster::Cluster::new(scratch().unwrap(), 4).unwrap(),
            next_note: AtomicU64::new(0),
            acknowledged: Mutex::default(),
            runtime: Runtime::new().unwrap(),
        };
        for number in NUMBERS {
            cluster.start(number, &mut cluster.command(number));
        }

        until_blocking("init", || cluster.ask(1, "init"));
        until_blocking("the user", || cluster.ask(1, "user ada"));
        for number in NUMBERS {
            cluster.wait_until_ready(number);
        }
        cluster
    }

    fn command(&self, number: u64) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sqlite"));
        command.env("KEPT_ENTRIES", KEPT_ENTRIES.to_string());
        command.env("RUST_LOG", "error");
        command
            .arg(self.processes.dir(number))
            .arg(number.to_string());
        command.arg(self.processes.address(number));
        if NUMBERS.contains(&number) {
            command.args(&self.processes.addresses()[..NUMBERS.len()]);
        }
        command
    }

    fn start(&self, number: u64, command: &mut Command) {
        self.processes.node(number).start_terminal(command).unwrap();
    }

    fn restart(&self, number: u64) {
        self.start(number, &mut self.command(number));
        self.wait_until_ready(number);
    }

    /// Returns the text of a successful response.
    fn ask(&self, number: u64, request: &str) -> Option<String> {
        let response = self.processes.node(number).ask(request)?;
        let text = response.strip_prefix("Ok(\"")?.strip_suffix("\")")?;
        Some(text.to_owned())
    }

    /// Returns all notes of a node, and asserts that none is there twice.
    fn notes(&self, number: u64) -> BTreeSet<u64> {
        let text = until_blocking("a read", || self.ask(number, "notes ada"));
        let list = Vec::from_iter(text.split(", ").map(|note| note.parse().unwrap()));

        let notes = BTreeSet::from_iter(list.iter().copied());
        assert_eq!(notes.len(), list.len(), "a note was inserted twice");
        notes
    }

    fn client(&self, number: u64) -> AdminClient {
        let connect = || AdminClient::connect(self.processes.address(number), None);
        until_blocking("the port", || self.runtime.block_on(connect()).ok())
    }

    fn status(&self, number: u64) -> StatusResponse {
        self.runtime.block_on(self.client(number).status()).unwrap()
    }

    fn wait_until_ready(&self, number: u64) {
        let client = self.client(number);
        let probe = || self.runtime.block_on(client.check_ready()).ok();
        let node = self.processes.node(number);
        node.wait_for("a ready node", probe).unwrap();
    }

    /// Adds notes at one node, and repeats none.
    fn write(&self, number: u64, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            until_blocking("an acknowledged note", || {
                let note = self.next_note.fetch_add(1, Ordering::Relaxed);
                let response = self.ask(number, &format!("note ada {note}"));
                if let Some(response) = &response {
                    assert_eq!(response, "changed rows: 1");
                    self.acknowledged.lock().insert(note);
                }
                (response.is_some() || stop.load(Ordering::Relaxed)).then_some(())
            });
        }
    }

    fn wait_for_writes(&self, count: usize) {
        let goal = self.acknowledged.lock().len() + count;
        until_blocking("writes", || {
            (self.acknowledged.lock().len() >= goal).then_some(())
        });
    }

    /// Fetches backups until a compaction has run during one. Returns it, and the notes that were
    /// acknowledged before its call.
    fn fetch_backup(&self, number: u64) -> (PathBuf, BTreeSet<u64>) {
        let client = self.client(number);
        let first_index = || self.status(number).raft.unwrap().first_index;
        let mut attempts = 0;

        until_blocking("a compaction during a backup", || {
            attempts += 1;
            let dir = self.processes.root().join(format!("backup-{attempts}"));
            let acknowledged = self.acknowledged.lock().clone();

            // The first part arrives after the begin of the backup.
            let mut first_indexes = BTreeSet::new();
            let backup = client.backup(&dir, |_| {
                thread::scope(|scope| {
                    first_indexes.insert(scope.spawn(first_index).join().unwrap())
                });
            });
            self.runtime.block_on(backup).unwrap();
            (first_indexes.len() > 1).then_some((dir, acknowledged))
        })
    }
}

fn each_acknowledged_insert_survives_kills_a_wipe_and_a_restore(effort: Effort) {
    let kills = if effort == Effort::Brief { 3 } else { 20 };
    let mut random = fastrand::Rng::with_seed(seed());
    let cluster = &Cluster::form();
    let stop = &AtomicBool::new(false);

    let (backup, before_backup) = thread::scope(|scope| {
        let _stop = StopOnDrop(stop);
        for number in NUMBERS {
            scope.spawn(move || cluster.write(number, stop));
        }

        for _ in 0..kills {
            let number = random.choice(NUMBERS).unwrap();
            cluster.wait_for_writes(random.usize(1..200));
            cluster.processes.node(number).kill();
            cluster.wait_for_writes(random.usize(..100));
            cluster.restart(number);
        }

        let number = random.choice(NUMBERS).unwrap();
        cluster.processes.wipe(number).unwrap();
        cluster.restart(number);

        cluster.wait_for_writes(200);
        cluster.fetch_backup(random.choice(NUMBERS).unwrap())
    });

    // This command follows all that a killed node may have left in the log.
    until_blocking("the last command", || cluster.ask(1, "user bob"));
    let acknowledged = cluster.acknowledged.lock();
    for number in NUMBERS {
        assert!(cluster.notes(number).is_superset(&acknowledged));
        assert!(tables(&cluster.processes.dir(number)) == tables(&cluster.processes.dir(1)));
    }

    let survivor = format!("{}/4", cluster.status(1).cluster());
    RaftStore::restore(backup, cluster.processes.dir(4)).unwrap();
    cluster.start(4, cluster.command(4).env("FORCE_NEW_CLUSTER", survivor));
    assert!(cluster.notes(4).is_superset(&before_backup));

    println!(
        "{kills} kills and a wipe: each of {} notes is there once, and the backup has all {} from \
         before its call",
        acknowledged.len(),
        before_backup.len()
    );
}
brief_and_thorough!(each_acknowledged_insert_survives_kills_a_wipe_and_a_restore);
