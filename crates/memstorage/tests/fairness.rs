//! Reads next to a loop of writes.

use std::thread;
use std::time::Duration;

use raft::Storage;
use raft_rocks_memstorage::MemStorage;
use raft_rocks_testkit::assert_not_starved;

#[test]
#[expect(clippy::disallowed_methods, reason = "the sleep stands for slow I/O")]
fn loop_of_writes_does_not_starve_a_read() {
    let storage = MemStorage::new();
    let slow_write = || {
        let _core = storage.wl();
        thread::sleep(Duration::from_millis(5));
    };

    assert_not_starved(slow_write, || assert_eq!(storage.last_index(), Ok(0)));
}
