//! Three processes of [`application`].

use std::env;
use std::path::PathBuf;

use raft_rocks_cluster_testkit::{Process, command, free_address};
use raft_rocks_testkit::until_blocking;
use tempfile::TempDir;

use crate::application;
use crate::groups::REPLACED;
use crate::hosts::{corrupt_database, corrupt_entry};

/// The directory, the address and the seed, one per line.
const ARGUMENTS: &str = "COUNTER_ARGUMENTS";

/// The `main` of a process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child() {
    let Ok(arguments) = env::var(ARGUMENTS) else {
        return;
    };
    env_logger::builder()
        .filter_level(log::LevelFilter::Warn)
        .init();
    let arguments: Vec<&str> = arguments.lines().collect();
    let seed = arguments.get(2).copied();
    application::run(arguments[0], arguments[1], seed)
        .await
        .unwrap();
}

struct Counter {
    /// The process, which is dropped before its directory.
    process: Option<Process>,
    dir: TempDir,
    address: String,
    seed: String,
}

impl Counter {
    fn new(seed: &str) -> Self {
        let mut counter = Counter {
            process: None,
            dir: tempfile::tempdir().unwrap(),
            address: free_address().unwrap().to_string(),
            seed: seed.to_owned(),
        };
        counter.start();
        counter
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn start(&mut self) {
        let mut child = command(env::current_exe().unwrap(), None);
        child.args(["--exact", "processes::child", "--nocapture"]);
        child.env(
            ARGUMENTS,
            format!("{}\n{}\n{}", self.data().display(), self.address, self.seed),
        );
        self.process = Some(Process::start(&mut child, &self.dir.path().join("log")).unwrap());
    }

    fn log(&self) -> String {
        self.process.as_ref().unwrap().log()
    }

    /// Waits until the process has counted beyond `count`. Returns its id and its count.
    fn counts_beyond(&self, count: u64) -> (u64, u64) {
        let parse = |line: &str| {
            let (id, count) = line.strip_prefix("node ")?.split_once(" counts ")?;
            Some((id.parse().ok()?, count.parse().ok()?))
        };
        until_blocking("a higher count", || {
            self.log()
                .lines()
                .filter_map(parse)
                .rfind(|(_, found)| *found > count)
        })
    }

    /// Waits until the record has this text.
    fn records(&self, text: &str) {
        let read = || std::fs::read_to_string(self.data().join("member.toml")).ok();
        until_blocking(text, || read().filter(|record| record.contains(text)));
    }
}

#[test]
fn application_of_50_lines_heals_replaces_and_moves() {
    assert!(include_str!("application.rs").lines().count() <= 50);
    let mut first = Counter::new("");
    first.counts_beyond(0);
    let mut second = Counter::new(&first.address);
    second.records("voter_id = 2");
    let mut third = Counter::new(&first.address);
    third.records("voter_id = 3");
    first.records(&third.address);
    let (_, count) = second.counts_beyond(first.counts_beyond(0).1 + 20);

    second.process = None;
    corrupt_entry(&second.data(), 0, 5);
    second.start();
    let (id, count) = second.counts_beyond(count);
    assert_eq!(id, 2);
    assert!(second.log().contains("copied entry"), "{}", second.log());

    // The initial member must not bootstrap again.
    first.process = None;
    corrupt_database(&first.data());
    first.start();
    let (id, count) = first.counts_beyond(count);
    assert_eq!(id, REPLACED + 1);
    first.records("voter_id = 1000000001");

    third.process = None;
    third.address = free_address().unwrap().to_string();
    third.start();
    first.records(&third.address);
    // From now on every majority includes the process that has moved.
    let (_, count) = second.counts_beyond(count);
    second.process = None;
    assert_eq!(third.counts_beyond(count + 20).0, 3);
}
