//! Three processes of the example under load, with kills, a wipe and a backup.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use parking_lot::Mutex;
use raft_rocks::RaftStore;
use raft_rocks_grpc::AdminClient;
use raft_rocks_grpc::proto::StatusResponse;
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::{
    Effort, OutputLines, Process, brief_and_thorough, free_addresses, scratch, until_blocking,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::tables;

const NUMBERS: [usize; 3] = [1, 2, 3];
/// So few entries make each node compact several times between two faults.
const KEPT_ENTRIES: u64 = 20;

/// The pipes of a running program. A kill ends both.
struct Terminal {
    process: Mutex<Process>,
    output: Mutex<OutputLines>,
}

impl Terminal {
    fn open(command: &mut Command) -> Terminal {
        let (process, output) = Process::with_lines(command).unwrap();
        Terminal {
            process: Mutex::new(process),
            output: Mutex::new(output),
        }
    }

    /// Returns the text of a successful response.
    fn ask(&self, request: &str) -> Option<String> {
        let mut output = self.output.lock();
        self.process.lock().send(request).ok()?;

        let response = output.next()?.ok()?;
        let text = response.strip_prefix("Ok(\"")?.strip_suffix("\")")?;
        Some(text.to_owned())
    }

    fn kill(&self) {
        let mut process = self.process.lock();
        process.kill().unwrap();
        process.wait().unwrap();
    }

    /// Returns all notes, and asserts that none is there twice.
    fn notes(&self) -> BTreeSet<u64> {
        let text = until_blocking("a read", || self.ask("notes ada"));
        let list = Vec::from_iter(text.split(", ").map(|note| note.parse().unwrap()));

        let notes = BTreeSet::from_iter(list.iter().copied());
        assert_eq!(notes.len(), list.len(), "a note was inserted twice");
        notes
    }
}

struct Cluster {
    terminals: Mutex<Vec<Arc<Terminal>>>,
    addresses: Vec<String>,
    next_note: AtomicU64,
    acknowledged: Mutex<BTreeSet<u64>>,
    runtime: Runtime,
    root: TempDir,
}

impl Cluster {
    fn form() -> Cluster {
        let cluster = Cluster {
            terminals: Mutex::default(),
            addresses: free_addresses(4).unwrap(),
            next_note: AtomicU64::new(0),
            acknowledged: Mutex::default(),
            runtime: Runtime::new().unwrap(),
            root: scratch().unwrap(),
        };
        for number in NUMBERS {
            let terminal = Terminal::open(&mut cluster.command(number));
            cluster.terminals.lock().push(terminal.into());
        }

        until_blocking("init", || cluster.terminal(1).ask("init"));
        until_blocking("the user", || cluster.terminal(1).ask("user ada"));
        for number in NUMBERS {
            cluster.wait_until_ready(number);
        }
        cluster
    }

    fn dir(&self, number: usize) -> PathBuf {
        self.root.path().join(number.to_string())
    }

    fn command(&self, number: usize) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sqlite"));
        command.env("KEPT_ENTRIES", KEPT_ENTRIES.to_string());
        command.env("RUST_LOG", "error");
        command.arg(self.dir(number)).arg(number.to_string());
        command.arg(&self.addresses[number - 1]);
        if NUMBERS.contains(&number) {
            command.args(&self.addresses[..NUMBERS.len()]);
        }
        command
    }

    fn terminal(&self, number: usize) -> Arc<Terminal> {
        self.terminals.lock()[number - 1].clone()
    }

    fn start(&self, number: usize) {
        let terminal = Terminal::open(&mut self.command(number));
        self.terminals.lock()[number - 1] = terminal.into();
        self.wait_until_ready(number);
    }

    fn client(&self, number: usize) -> AdminClient {
        let connect = || AdminClient::connect(&self.addresses[number - 1], None);
        until_blocking("the port", || self.runtime.block_on(connect()).ok())
    }

    fn status(&self, number: usize) -> StatusResponse {
        self.runtime.block_on(self.client(number).status()).unwrap()
    }

    fn wait_until_ready(&self, number: usize) {
        let client = self.client(number);
        until_blocking("a ready node", || {
            self.runtime.block_on(client.check_ready()).ok()
        });
    }

    /// Adds notes at one node, and repeats none.
    fn write(&self, number: usize, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            until_blocking("an acknowledged note", || {
                let note = self.next_note.fetch_add(1, Ordering::Relaxed);
                let response = self.terminal(number).ask(&format!("note ada {note}"));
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
    fn fetch_backup(&self, number: usize) -> (PathBuf, BTreeSet<u64>) {
        let client = self.client(number);
        let first_index = || self.status(number).raft.unwrap().first_index;
        let mut attempts = 0;

        until_blocking("a compaction during a backup", || {
            attempts += 1;
            let dir = self.root.path().join(format!("backup-{attempts}"));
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

/// Ends the writers also after a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn each_acknowledged_insert_survives_kills_a_wipe_and_a_restore(effort: Effort) {
    let kills = if effort == Effort::Brief { 3 } else { 20 };
    let mut random = fastrand::Rng::with_seed(seed());
    let cluster = &Cluster::form();
    let stop = &AtomicBool::new(false);

    let (backup, before_backup) = thread::scope(|scope| {
        let _stop = Stop(stop);
        for number in NUMBERS {
            scope.spawn(move || cluster.write(number, stop));
        }

        for _ in 0..kills {
            let number = random.choice(NUMBERS).unwrap();
            cluster.wait_for_writes(random.usize(1..200));
            cluster.terminal(number).kill();
            cluster.wait_for_writes(random.usize(..100));
            cluster.start(number);
        }

        let number = random.choice(NUMBERS).unwrap();
        cluster.terminal(number).kill();
        std::fs::remove_dir_all(cluster.dir(number)).unwrap();
        cluster.start(number);

        cluster.wait_for_writes(200);
        cluster.fetch_backup(random.choice(NUMBERS).unwrap())
    });

    // This command follows all that a killed node may have left in the log.
    until_blocking("the last command", || cluster.terminal(1).ask("user bob"));
    let acknowledged = cluster.acknowledged.lock();
    for number in NUMBERS {
        assert!(cluster.terminal(number).notes().is_superset(&acknowledged));
        assert!(tables(&cluster.dir(number)) == tables(&cluster.dir(1)));
    }

    let survivor = format!("{}/4", cluster.status(1).cluster());
    RaftStore::restore(backup, cluster.dir(4)).unwrap();
    let restored = Terminal::open(cluster.command(4).env("FORCE_NEW_CLUSTER", survivor));
    assert!(restored.notes().is_superset(&before_backup));

    println!(
        "{kills} kills and a wipe: each of {} notes is there once, and the backup has all {} from \
         before its call",
        acknowledged.len(),
        before_backup.len()
    );
}
brief_and_thorough!(each_acknowledged_insert_survives_kills_a_wipe_and_a_restore);
