//! The number of times that the store waits for its disk. On a network volume each request takes a
//! millisecond or more, so these counts decide the speed.

use std::path::Path;

use raft_rocks::{RaftMachineStorage, StoreOptions};

use crate::common::append_mib;
use crate::io_shim::{Places, Point, ShimRun, shim};
use crate::process::{test_name, test_process};

/// Runs `work` on an empty directory, in a child process under the shim, and returns its calls.
/// Returns `None` in that child, and if the test is skipped.
fn calls_of(test: &str, work: impl FnOnce(&Path)) -> Option<Vec<Point>> {
    if let Ok(root) = std::env::var("IO_SHIM_ROOT") {
        work(&Path::new(&root).join("store"));
        return None;
    }

    let shim = shim()?;
    let places = Places::new(raft_rocks_testkit::scratch().unwrap());
    let run = ShimRun {
        places: &places,
        case: None,
    };
    let mut command = test_process(test);
    shim.preload(&mut command, &run);
    // No power cut follows, so the shim need not copy the files at each sync.
    command.env_remove("IO_SHIM_DURABLE");

    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    Some(places.points())
}

/// A close flushes 12 MiB of entries and 12 MiB of the application's rows. Their SST files must
/// reach the disk in parts of about 1 MiB.
///
/// Regression: parts of 32 KiB limited the store to 24 MiB/s on a disk with 1 ms per request.
#[test]
fn flush_waits_for_the_disk_about_once_per_mib() {
    let calls = calls_of(test_name!(), |dir| {
        let options = StoreOptions::default().with_column_families(["rows"]);
        let storage = RaftMachineStorage::create(dir, options.with_reserve_bytes(0)).unwrap();
        append_mib(&storage, 12);

        // Random values keep their size in an SST file.
        let mut random = fastrand::Rng::with_seed(1);
        let mut batch = storage.batch();
        for row in 0..3 * 1024_u32 {
            let mut value = vec![0; 4096];
            random.fill(&mut value);
            batch = batch.put("rows", row.to_be_bytes(), value);
        }
        batch.write().unwrap();
        storage.close().unwrap();
    });
    let Some(calls) = calls else { return };

    let is_wait = |call: &&Point| call.kind == "table" && call.function.contains("sync");
    let waits = calls.iter().filter(is_wait).count();
    assert!((24..48).contains(&waits), "{waits} waits");
}
