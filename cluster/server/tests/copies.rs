//! A staging cluster from copies of the data directories, next to its original.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

use std::path::PathBuf;
use std::process::Command;

use raft_rocks_cluster_testkit::{Server, command, free_address};
use raft_rocks_testkit::scratch;

/// The directories and peer addresses of three servers.
struct Site {
    dir: PathBuf,
    peers: [String; 3],
}

impl Site {
    fn new(dir: PathBuf) -> Self {
        let peers = [(); 3].map(|()| free_address().unwrap().to_string());
        Site { dir, peers }
    }

    fn start(&self, id: usize) -> Server {
        let [first, second, third] = &self.peers;
        let mut server = command(env!("CARGO_BIN_EXE_raft-rocks-server"), None);
        server.args(["--id", &id.to_string()]);
        server.args(["--members", &format!("1={first},2={second},3={third}")]);

        let clients = free_address().unwrap().to_string();
        let dir = self.dir.join(id.to_string());
        Server::start_at(&mut server, &dir, &clients, &self.peers[id - 1])
    }
}

fn write_keys(server: &Server, prefix: &str) {
    for key in 0..50 {
        server.until_reply(&format!("SET {prefix}{key} 1"), "+OK\r\n");
    }
}

fn assert_only_keys(servers: &[Server], prefixes: &[&str]) {
    for server in servers {
        server.until_reply("DBSIZE", &format!(":{}\r\n", 50 * prefixes.len()));
        for prefix in prefixes {
            let keys: String = (0..50).map(|key| format!(" {prefix}{key}")).collect();
            server.until_reply(&format!("EXISTS{keys}"), ":50\r\n");
        }
    }
}

/// At the end, copy 3 has no store, and a record with the addresses of the originals. Its own
/// original is down, so they would accept it as a replacement.
#[test]
fn copies_and_originals_keep_their_own_writes() {
    let dir = scratch().unwrap();
    let production = Site::new(dir.path().join("production"));
    let staging = Site::new(dir.path().join("staging"));
    std::fs::create_dir(&production.dir).unwrap();
    let mut originals = [1, 2, 3].map(|id| production.start(id));
    write_keys(&originals[0], "common");
    assert_only_keys(&originals, &["common"]);

    originals.iter_mut().for_each(|server| server.kill());
    let copied = Command::new("cp")
        .arg("-R")
        .args([&production.dir, &staging.dir])
        .status();
    assert!(copied.unwrap().success());
    let mut originals = Vec::from([1, 2, 3].map(|id| production.start(id)));

    let mut copies = Vec::new();
    for (id, prefix) in [(2, "a"), (3, "b"), (1, "c")] {
        copies.push(staging.start(id));
        write_keys(&originals[0], prefix);
    }
    write_keys(&copies[0], "staging");
    assert_only_keys(&originals, &["common", "a", "b", "c"]);
    assert_only_keys(&copies, &["common", "staging"]);

    originals[2].kill();
    copies[1].kill();
    std::fs::remove_dir_all(copies[1].dir.join("store")).unwrap();
    let [record, copy] = [&originals[2], &copies[1]].map(|server| server.dir.join("member.toml"));
    std::fs::copy(record, copy).unwrap();
    copies[1] = staging.start(3);
    assert_only_keys(&copies, &["common", "staging"]);
}
