//! The end of a process whose disk hangs.

use std::future::pending;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::sys::signal::{Signal, raise};
use nix::sys::socket::{
    AddressFamily, Shutdown, SockaddrLike as _, SockaddrStorage, getsockname, shutdown,
};
use raft_rocks_grpc::Node;
use tokio::time::sleep;

use crate::kv::Machine;

/// Time between two checks for a stall.
const INTERVAL: Duration = Duration::from_millis(100);
/// Time for the last line of the log, which may be on the same disk.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);

/// Waits until a write has been waiting for the disk for `limit`, and returns the length of the
/// stall. Never returns if `limit` is zero.
pub async fn reaches(limit: Duration, node: &Node<Machine>) -> Duration {
    while !limit.is_zero() {
        let stall = node.status().disk_wait;
        if stall >= limit {
            return stall;
        }
        sleep(INTERVAL).await;
    }
    pending().await
}

/// Ends the process without waiting for its threads.
pub fn end_process(stall: Duration) -> ! {
    // A thread that waits in the kernel would keep the sockets open, and clients would wait too.
    shut_down_sockets();

    // Another thread writes the last line, because the log may hang as well.
    let (sender, logged) = mpsc::channel();
    thread::spawn(move || {
        tracing::error!("a write has been waiting for the disk for {stall:?}; the process ends");
        let _ = sender.send(());
    });
    let _ = logged.recv_timeout(LOG_TIMEOUT);

    // Exit handlers would wait for the store.
    let _ = raise(Signal::SIGKILL);
    // The first process of a container ignores that signal.
    std::process::abort();
}

/// Shuts down all network sockets of the process.
fn shut_down_sockets() {
    let Ok(files) = std::fs::read_dir("/proc/self/fd") else {
        return;
    };
    for file in files.flatten() {
        let name = file.file_name();
        let Some(descriptor) = name.to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };

        // Keep the Unix sockets, which the process uses internally. `getsockname` fails for files.
        let address = getsockname::<SockaddrStorage>(descriptor);
        if address.is_ok_and(|address| address.family() != Some(AddressFamily::Unix)) {
            let _ = shutdown(descriptor, Shutdown::Both);
        }
    }
}
