//! A staging cluster from copies of the data directories, next to its original.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

use std::path::PathBuf;

use raft_rocks_server::testing::{Server, command, free_address};
use raft_rocks_testkit::{copy_dir, scratch};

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

    fn start(&self, id: usize, flags: &[&str]) -> Server {
        let mut server = command(env!("CARGO_BIN_EXE_raft-rocks-server"), None);
        server.args(["--id", &id.to_string()]);
        server.args(["--join", &self.peers.join(",")]).args(flags);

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

/// The copies wait for an operator, who forms a cluster from one of them.
#[test]
fn copies_and_originals_keep_their_own_writes() {
    let dir = scratch().unwrap();
    let production = Site::new(dir.path().join("production"));
    let staging = Site::new(dir.path().join("staging"));
    std::fs::create_dir(&production.dir).unwrap();
    let mut originals = [1, 2, 3].map(|id| production.start(id, &[]));
    originals[0].init(None);
    write_keys(&originals[0], "common");
    assert_only_keys(&originals, &["common"]);

    originals.iter_mut().for_each(|server| server.kill());
    copy_dir(&production.dir, &staging.dir).unwrap();
    let mut originals = Vec::from([1, 2, 3].map(|id| production.start(id, &[])));

    let mut copies = Vec::new();
    for (id, prefix) in [(2, "a"), (3, "b"), (1, "c")] {
        let copy = staging.start(id, &[]);
        copy.wait_for_line("confirm-move", 1);
        copies.push(copy);
        write_keys(&originals[0], prefix);
    }
    drop(copies);

    let line = originals[0].wait_for_line("is already a member of cluster", 1);
    let survivor = format!("{}/1", line.rsplit(' ').next().unwrap());
    let mut copies = vec![staging.start(1, &["--force-new-cluster", &survivor])];
    for id in [2, 3] {
        std::fs::remove_dir_all(staging.dir.join(id.to_string())).unwrap();
        copies.push(staging.start(id, &[]));
    }

    write_keys(&copies[0], "staging");
    assert_only_keys(&originals, &["common", "a", "b", "c"]);
    assert_only_keys(&copies, &["common", "staging"]);

    // Copy 3 loses its store while its original is down, whose place it must not take.
    copies.iter().for_each(|copy| copy.until_voters(3));
    originals[2].kill();
    copies[2].kill();
    std::fs::remove_dir_all(copies[2].dir.join("store")).unwrap();
    copies[2] = staging.start(3, &[]);
    assert_only_keys(&copies, &["common", "staging"]);
}
