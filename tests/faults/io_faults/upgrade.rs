//! Faults during the first open of a store of format 7, which upgrades it.

use std::path::Path;

use raft_rocks::internal::record::{self, STORE_VERSION};
use raft_rocks::rocksdb::{DB, Options};
use raft_rocks::{RaftStore, keys};
use raft_rocks_testkit::environment::seed;
use raft_rocks_testkit::fixtures::plain_loop::options;
use raft_rocks_testkit::fixtures::{Unpacked, describe, of_release};

use super::child::{Setup, Task};
use super::run::{Left, run};
use super::{points_of, points_wanted, report, sample, shim, try_all};
use crate::common::{database_dir, sync_marker_file};
use crate::io_shim::{Case, Shim, cases};

/// Returns the format versions of the valid slots in the sync marker, by docs/store/format.md.
fn marker_versions(store: &Path) -> Vec<u32> {
    let marker = std::fs::read(sync_marker_file(store)).unwrap();
    let is_valid = |slot: &&[u8]| crc32c::crc32c(&slot[..76]).to_be_bytes() == slot[76..80];
    let valid_slots = marker.chunks(4096).filter(is_valid);
    valid_slots.map(|slot| slot[7].into()).collect()
}

/// Returns the version in the format record, or `None` if RocksDB alone cannot read the database.
fn record_version(store: &Path) -> Option<u32> {
    let is_wal_an_error = false;
    let db = DB::open_for_read_only(&Options::default(), database_dir(store), is_wal_an_error);
    let record = db.ok()?.get(keys::FORMAT).ok()??;
    Some(record::decode_format(&record).unwrap().version)
}

/// Checks a store whose upgrade may have been interrupted.
fn check_store(store: &Path, original: &Unpacked) -> Result<(), String> {
    // The release refuses the store before it changes a file, unless it finds a slot of its own.
    let release_proceeds = marker_versions(store).contains(&7);
    if release_proceeds && record_version(store) == Some(STORE_VERSION) {
        return Err("the database is upgraded before its marker".to_owned());
    }

    let opened = RaftStore::open(store, options()).map_err(|e| e.to_string())?;
    original.assert_contents(&describe(&opened));
    opened.close().map_err(|e| e.to_string())?;

    let versions = (marker_versions(store), record_version(store));
    if versions != (vec![STORE_VERSION; 2], Some(STORE_VERSION)) {
        return Err(format!("the next open has left the versions {versions:?}"));
    }
    Ok(())
}

/// Returns whether the open has reached the point of the fault.
fn try_case(shim: &Shim, setup: &Setup, original: &Unpacked, case: &Case) -> Result<bool, String> {
    let ran = run(shim, setup, Task::Open, Some(original.path()), Some(case));
    let happened = ran.places.happened();
    ran.check_end(Some(case))
        .map_err(|wrong| format!("{case}: {wrong}"))?;

    for left in Left::ALL {
        check_store(&ran.left(left).join("store"), original)
            .map_err(|wrong| format!("{case}, after a {}: {wrong}", left.name()))?;
    }
    Ok(happened)
}

/// The points include all writes and syncs of the marker of a closed store, however few are wanted.
#[test]
fn failure_at_any_io_point_of_an_upgrade_loses_nothing() {
    let Some(shim) = shim() else { return };
    let setup = Setup::plain(seed());
    let mut random = fastrand::Rng::with_seed(setup.seed);
    let originals = of_release("format-7", "many-groups").map(|archive| archive.unpack());

    let mut tries = Vec::new();
    let mut point_count = 0;
    for (original, is_closed) in originals.iter().zip([true, false]) {
        assert_eq!(marker_versions(&original.path().join("store")), [7, 7]);
        let undisturbed = run(&shim, &setup, Task::Open, Some(original.path()), None);
        undisturbed.check_end(None).unwrap();

        let mut others = points_of(&undisturbed.places);
        let of_marker = others.extract_if(.., |point| is_closed && point.kind == "marker");
        let mut points = Vec::from_iter(of_marker);
        let wanted = points_wanted(usize::MAX) / 4;
        points.extend(sample(others, wanted, &mut random));

        point_count += points.len();
        tries.extend(cases(&points).into_iter().map(|case| (original, case)));
    }

    let seen = try_all(&tries, |(original, case)| {
        try_case(&shim, &setup, original, case)
    });
    report("upgrade", point_count, &seen);
}
