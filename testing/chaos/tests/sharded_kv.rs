//! The sharded service of the guide, in four processes.
//!
//! It has 24 groups, or `RAFT_ROCKS_SHARDS`. Its stores are in the system's temporary directory.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test may stop")]

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;
use std::time::Instant;

use raft_rocks_testkit::cluster::Cluster;
use raft_rocks_testkit::environment::var;
use raft_rocks_testkit::{
    DEADLINE, address_variables, for_each_in_parallel, proc_counter, until_blocking,
};

const KEYS: u64 = 200;

/// The terms of the groups that a process leads.
type Leads = BTreeMap<u64, u64>;

struct Service {
    cluster: Cluster,
    groups: u64,
}

impl Service {
    /// Returns four running processes, of which the first three have all groups.
    fn new() -> Self {
        let service = Service {
            cluster: Cluster::new(tempfile::tempdir().unwrap(), 4).unwrap(),
            groups: var("RAFT_ROCKS_SHARDS").unwrap_or(24),
        };
        for process in 1..=4 {
            service.start(process);
        }
        for process in 1..=3 {
            assert_eq!(service.ask(process, "bootstrap"), "ok done");
        }

        service.wait_for_leaders(&[1, 2, 3]);
        service
    }

    fn start(&self, process: u64) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sharded-kv"));
        command
            .arg(process.to_string())
            .env("SHARDS", self.groups.to_string())
            .envs(address_variables(self.cluster.addresses()))
            .current_dir(self.cluster.root());

        self.cluster.node(process).start(&mut command).unwrap();
        until_blocking("the start", || self.try_ask(process, "leads").ok());
    }

    fn try_ask(&self, process: u64, request: &str) -> io::Result<String> {
        let mut stream = TcpStream::connect(self.cluster.address(process))?;
        stream.set_read_timeout(Some(DEADLINE))?;
        stream.write_all(format!("{request}\n").as_bytes())?;

        let mut response = String::new();
        BufReader::new(stream).read_line(&mut response)?;
        Ok(response.trim_end().to_owned())
    }

    fn ask(&self, process: u64, request: &str) -> String {
        self.try_ask(process, request).unwrap()
    }

    /// Repeats a request on these processes in turn until one succeeds, and returns its result.
    fn ask_any(&self, processes: &[u64], request: &str) -> String {
        until_blocking(request, || {
            let mut responses = processes.iter().map(|process| self.ask(*process, request));
            responses.find_map(|response| Some(response.strip_prefix("ok ")?.to_owned()))
        })
    }

    fn leads(&self, process: u64) -> Leads {
        let response = self.ask(process, "leads");
        let pairs = response.split(' ').filter_map(|pair| pair.split_once(':'));
        pairs
            .map(|(group, term)| (group.parse().unwrap(), term.parse().unwrap()))
            .collect()
    }

    fn wait_for_leaders(&self, processes: &[u64]) {
        until_blocking("a leader for each group", || {
            let leads = Leads::from_iter(processes.iter().flat_map(|process| self.leads(*process)));
            (leads.len() as u64 == self.groups).then_some(())
        });
    }

    fn put_all(&self, processes: &[u64], value: &str) {
        for_each_in_parallel(&Vec::from_iter(0..KEYS), |key| {
            self.ask_any(processes, &format!("put key-{key} {value} {key}"));
        });
    }

    fn assert_has_all(&self, processes: &[u64], value: &str) {
        for key in 0..KEYS {
            let found = self.ask_any(processes, &format!("get key-{key}"));
            assert_eq!(found, format!("{value} {key}"));
        }
    }

    /// Moves the replica `old` of a group to the process of `new`, as the guide does.
    fn move_replica(&self, group: &str, old: u64, new: u64) {
        let all = [1, 2, 3, 4];
        self.ask_any(&[new % 100], &format!("join {group} {new}"));
        self.ask_any(&all, &format!("learner {group} {new}"));
        self.ask_any(&all, &format!("replace {group} {old} {new}"));
        self.ask_any(&[old % 100], &format!("destroy {group} {old}"));
    }
}

#[test]
fn replica_moves_to_a_new_process_and_returns_under_a_new_id() {
    let service = Service::new();
    service.ask_any(&[1], "put colour dark blue");
    let group = service.ask_any(&[1], "group colour");
    let old = until_blocking("a follower", || {
        (1..=3).find(|process| {
            !service
                .leads(*process)
                .contains_key(&group.parse().unwrap())
        })
    });

    service.move_replica(&group, old, 4);

    assert_eq!(service.ask_any(&[4], "get colour"), "dark blue");
    assert!(service.ask(old, "get colour").contains("no replica"));

    // The restart must not forget the destroyed id.
    service.start(old);
    let refusal = service.ask(old, &format!("join {group} {old}"));
    assert!(refusal.contains("was destroyed"), "{refusal}");

    service.move_replica(&group, 4, 100 + old);
    assert_eq!(service.ask_any(&[old], "get colour"), "dark blue");
}

#[test]
fn stray_spaces_do_not_change_a_request() {
    let service = Service::new();

    service.ask_any(&[1], " put  colour  dark blue \r");

    assert_eq!(service.ask_any(&[2], "get  colour "), "dark blue");
    assert!(service.ask(1, "put colour").contains("put KEY VALUE"));
}

/// The survivors elect a leader for a third of the groups at once, and keep serving the others.
#[test]
fn kill_of_a_process_costs_no_write_and_no_leadership_of_a_survivor() {
    let service = Service::new();
    for group in 0..4 {
        let follows = |process: &u64| !service.leads(*process).contains_key(&group);
        let old = [2, 3].into_iter().find(follows).unwrap();
        service.move_replica(&group.to_string(), old, 4);
    }
    service.put_all(&[1, 2, 3, 4], "first");

    let survivors = [2, 3, 4];
    service.wait_for_leaders(&[1, 2, 3, 4]);
    let leads_before = survivors.map(|process| service.leads(process));
    let kill = Instant::now();
    service.cluster.node(1).kill();

    service.wait_for_leaders(&survivors);
    println!(
        "{} groups have leaders {:?} after the kill",
        service.groups,
        kill.elapsed()
    );
    service.assert_has_all(&survivors, "first");
    service.put_all(&survivors, "second");

    let restart = Instant::now();
    service.start(1);
    println!("the restart has taken {:?}", restart.elapsed());
    service.assert_has_all(&[1], "second");

    for (process, before) in survivors.into_iter().zip(leads_before) {
        let after = service.leads(process);
        let lost = Vec::from_iter(
            before
                .iter()
                .filter(|(group, term)| after.get(group) != Some(term)),
        );
        assert_eq!(
            lost,
            [],
            "process {process} has lost these groups and terms"
        );

        let status = format!(
            "/proc/{}/status",
            service.cluster.node(process).pid().unwrap()
        );
        let peak_mib = proc_counter(&status, "VmHWM:").unwrap() >> 10;
        println!(
            "process {process} has kept its {} leads, with {peak_mib} MiB",
            before.len()
        );
    }
}
