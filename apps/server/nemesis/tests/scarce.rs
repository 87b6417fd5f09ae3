//! Servers with a hanging disk, or with few file descriptors.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use raft_rocks_nemesis::admin;
use raft_rocks_nemesis::shim::{Control, Shim};
use raft_rocks_server::testing::{Server, Signal, command};
use raft_rocks_testkit::DEADLINE;
use tempfile::TempDir;

const PROGRAM: &str = env!("CARGO_BIN_EXE_raft-rocks-nemesis");

fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

#[test]
fn process_ends_when_its_disk_hangs() {
    let dir = scratch();
    let control = Control::create(dir.path().join("control")).unwrap();
    let mut command = command(PROGRAM, None);
    let data = dir.path().join("data");
    let shim = Shim::compile(dir.path()).unwrap();
    shim.preload(&mut command, &data, &control);
    command.args(["server", "--", "--disk-stall-exit-ms", "500"]);
    let mut server = Server::start(&mut command, &data);
    server.until_reply("SET a 1", "+OK\r\n");

    control.delay_syncs(Duration::from_secs(86_400)).unwrap();
    // The client notices at once: `ask` panics after a timeout.
    assert_eq!(server.ask("SET a 2"), None);
    assert_eq!(server.wait().signal(), Some(Signal::SIGKILL as i32));
}

/// Regression: idle clients took the file descriptors that the store needed for its next files.
#[tokio::test]
async fn clients_leave_file_descriptors_for_the_store() {
    let dir = scratch();
    let mut command = command(PROGRAM, Some(256));
    command.args(["server", "--", "--durability", "low"]);
    let server = Server::start(&mut command, &dir.path().join("data"));
    server.until_reply("SET a 1", "+OK\r\n");

    let connecting = admin::connect(server.clients.parse().unwrap(), DEADLINE);
    let mut connection = connecting.await.unwrap();
    let connect = |_| TcpStream::connect(&server.clients);
    let _idle: Vec<_> = (0..300).map(connect).collect();

    let value = "v".repeat(64 << 10);
    for key in 0..1024 {
        let words = ["SET", &key.to_string(), &value];
        let set = admin::request::<String>(&mut connection, &words);
        assert_eq!(set.await.unwrap(), "OK");
    }
}
