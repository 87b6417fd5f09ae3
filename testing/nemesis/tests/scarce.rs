//! Servers without enough of what they need.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use raft_rocks_nemesis::admin;
use raft_rocks_nemesis::shim::{Control, Shim};
use raft_rocks_testkit::{free_address, until};
use redis::aio::MultiplexedConnection;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

const TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    _dir: TempDir,
    process: Child,
    client: SocketAddr,
}

impl Server {
    /// Starts a server. `command` runs the program that follows its arguments.
    fn start(dir: TempDir, mut command: Command, flags: &[&str]) -> Self {
        let (client, peer) = (free_address().unwrap(), free_address().unwrap());
        command
            .args(["server", "--", "--http-listen", "off"])
            .args(flags);
        command.args(["--listen", &client.to_string()]);
        command.args(["--peer-listen", &peer.to_string()]);
        command.arg("--dir").arg(dir.path().join("data"));
        Server {
            process: command.kill_on_drop(true).spawn().unwrap(),
            client,
            _dir: dir,
        }
    }

    async fn connect(&self) -> MultiplexedConnection {
        until("it serves clients", || async {
            let mut connection = admin::connect(self.client, TIMEOUT).await.ok()?;
            let set = admin::request::<String>(&mut connection, &["SET", "a", "1"]);
            set.await.is_ok().then_some(connection)
        })
        .await
    }
}

fn scratch() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

#[tokio::test]
async fn process_ends_when_its_disk_hangs() {
    let dir = scratch();
    let control = Control::create(dir.path().join("control")).unwrap();
    let shim = Shim::compile(dir.path()).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft-rocks-nemesis"));
    shim.preload(&mut command, &dir.path().join("data"), &control);
    let mut server = Server::start(dir, command, &["--disk-stall-exit-ms", "500"]);
    let mut connection = server.connect().await;
    control.delay_syncs(Duration::from_secs(86_400)).unwrap();
    // The client notices at once, not after its timeout.
    let set = admin::request::<String>(&mut connection, &["SET", "a", "2"]);
    let error = set.await.unwrap_err();
    assert!(!error.is_timeout(), "{error}");
    // SIGKILL
    assert_eq!(server.process.wait().await.unwrap().signal(), Some(9));
}

/// Idle clients took the file descriptors that the store needed for its next files.
#[tokio::test]
async fn clients_leave_file_descriptors_for_the_store() {
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -n 256 && exec \"$0\" \"$@\""]);
    command.arg(env!("CARGO_BIN_EXE_raft-rocks-nemesis"));
    let server = Server::start(scratch(), command, &["--durability", "low"]);
    let mut connection = server.connect().await;
    let mut idle = Vec::new();
    for _ in 0..300 {
        idle.push(TcpStream::connect(server.client).await);
    }
    let value = "v".repeat(64 << 10);
    for key in 0..1024 {
        let words = ["SET", &key.to_string(), &value];
        let set = admin::request::<String>(&mut connection, &words);
        assert_eq!(set.await.unwrap(), "OK");
    }
}
