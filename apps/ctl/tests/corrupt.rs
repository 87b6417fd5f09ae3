//! `verify`, `doctor` and `repair` on each store of the corrupt set (`common/corruption.rs`).
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;

use std::path::{Path, PathBuf};

use common::corruption::{self, After, Repair};
use common::{
    CORRUPT, FAILED, LOST, contents, entries, fingerprint, make_store, on, open, write_large_row,
};
use expect_test::expect_file;
use raft_rocks::RaftStore;
use regex::Regex;
use serde_json::Value;

test_each_corruption!(check);

/// Runs all commands on the named corrupt store. Only a repair with the necessary options may
/// change it.
fn check(name: &str) {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let corruption = corruption::make(name, &store);
    assert!(!opens(&store), "the store opens");
    let before = fingerprint(&store);

    let verified = on(&store, &["verify", "--json"]);
    assert_eq!(verified.code, corruption.exit, "{verified}");
    assert!(
        verified.codes().contains(&corruption.code.to_owned()),
        "{verified}"
    );
    let findings = verified.json()["findings"].as_array().unwrap().clone();
    let is_place = |at: &Value| {
        let at = at.as_str().unwrap();
        let unnumbered = at.trim_end_matches(char::is_numeric);
        at.ends_with(corruption.at) || unnumbered.ends_with(corruption.at)
    };
    assert!(
        findings.iter().any(|finding| is_place(&finding["at"])),
        "{verified}"
    );

    assert_eq!(on(&store, &["doctor"]).code, corruption.exit);
    for command in ["inspect", "dump"] {
        let output = on(&store, &[command]);
        assert_ne!(output.code, FAILED, "{command}: {output}");
        assert!(!output.stderr.contains("panicked"), "{output}");
    }
    let dry = on(&store, &["repair", "--json"]);
    assert_eq!(dry.code, corruption.exit, "{dry}");
    assert_unchanged(&store, &before, "without --yes");

    let undo = dir.path().join("undo");
    let repair = |accept: &[&str]| {
        let mut args = vec![
            "repair",
            "--json",
            "--yes",
            "--undo",
            undo.to_str().unwrap(),
        ];
        args.extend(accept);
        on(&store, &args)
    };

    let mut corrupt = contents(&store);
    let (done, after) = match corruption.repair {
        Repair::Lossless(after) => (repair(&[]), after),
        Repair::Lossy(after) => {
            let refused = repair(&[]);
            assert_eq!(refused.code, LOST, "{refused}");
            assert_eq!(refused.json()["outcome"], "not accepted");
            assert_unchanged(&store, &before, "without --accept-loss");

            if name == "snapshot_file_missing" {
                let refused = repair(&["--accept-loss"]);
                assert!(refused.stderr.contains("an empty file"), "{refused}");
                assert_unchanged(&store, &before, "without the file");

                let place = findings[0]["at"].as_str().unwrap();
                let (_, file_name) = place.rsplit_once('/').unwrap();
                std::fs::write(store.join("snapshots").join(file_name), "").unwrap();
                corrupt = contents(&store);
            }
            (repair(&["--accept-loss"]), after)
        }
        Repair::Impossible => {
            let refused = repair(&["--accept-loss"]);
            assert_eq!(refused.code, corruption.exit, "{refused}");
            assert_eq!(refused.json()["outcome"], "impossible", "{refused}");
            assert_unchanged(&store, &before, "by an impossible repair");
            return;
        }
    };

    assert_eq!(done.code, 0, "{done}");
    assert_eq!(done.json()["outcome"], "done");
    assert_eq!(common::undo_contents(&undo), corrupt, "the undo copy");
    assert_repaired(&store, after);
    let again = on(&store, &["repair", "--yes", "--json"]);
    assert_eq!(again.json()["outcome"], "sound", "{again}");
}

/// Returns whether a copy of the store and all its groups open.
fn opens(store: &Path) -> bool {
    let copy = tempfile::tempdir().unwrap();
    common::copy_store(store, copy.path());
    let opened = RaftStore::open_or_create(copy.path(), raft_rocks_testkit::small_files());
    opened.is_ok_and(|store| {
        store
            .groups()
            .unwrap()
            .into_iter()
            .all(|id| store.group(id).is_ok())
    })
}

/// Asserts that no file has changed, modification times included.
fn assert_unchanged(
    store: &Path,
    before: &std::collections::BTreeMap<std::path::PathBuf, (Vec<u8>, std::time::SystemTime)>,
    when: &str,
) {
    let now = fingerprint(store);
    let names = |all: &std::collections::BTreeMap<std::path::PathBuf, _>| {
        all.keys().cloned().collect::<Vec<_>>()
    };
    assert_eq!(names(&now), names(before), "{when}");
    for (name, found) in &now {
        assert!(
            found == &before[name],
            "{} was changed {when}",
            name.display()
        );
    }
}

/// Compares every text of `doctor` with a file. `UPDATE_EXPECT=1` rewrites the file.
#[test]
fn doctor_explains_each_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let mut texts = String::new();
    // Checksums depend on random ids. The name of a snapshot file depends on the number of
    // snapshots that the process has written, and its length changes the size of an SST file.
    let varying = Regex::new(r"(?<before> = | size )\d+|[0-9a-f]+(?<after>\.snap)").unwrap();
    let checksum = Regex::new("0x[0-9a-f]{8}").unwrap();
    for corruption in corruption::ALL {
        let store = dir.path().join(corruption.name);
        corruption::make(corruption.name, &store);
        let output = on(&store, &["doctor"]).stdout;
        let output = output.replace(store.to_str().unwrap(), "STORE");
        let output = varying.replace_all(&output, "${before}N${after}");
        let output = checksum.replace_all(&output, "CRC");
        texts += &format!("## {}\n\n{output}\n", corruption.name);
    }
    expect_file!["golden/doctor.txt"].assert_eq(&texts);
}

fn assert_repaired(store: &Path, after: After) {
    let verified = on(store, &["verify"]);
    assert_eq!(verified.code, 0, "{verified}");
    let store = open(store);
    let storage = store.group(0).unwrap();
    let After { first, last, .. } = after;
    assert_eq!(storage.log_range(), first..last + 1);
    assert_eq!(storage.snapshot_metadata().is_some(), after.has_snapshot);
    let mut expected = entries(1..31, 1);
    expected.extend(entries(31..61, 3));
    assert_eq!(
        storage.read_entries(storage.log_range(), None).unwrap(),
        expected[first as usize - 1..last as usize]
    );
    assert_eq!(storage.term_at(first - 1).unwrap(), 1);

    // The log accepts new entries.
    storage.append(&entries(last + 1..last + 3, 5)).unwrap();
    let other = store.group(7).unwrap();
    assert_eq!(other.read_entries(1..6, None).unwrap(), entries(1..6, 1));
    assert_eq!(other.hard_state(), common::hard_state(1, 3, 5));
}

/// Writes the set for inspection by hand.
#[test]
#[ignore = "writes to the directory that RAFT_ROCKS_CORRUPT_DIR names"]
fn write_corrupt_set() {
    let dir = std::env::var("RAFT_ROCKS_CORRUPT_DIR").unwrap();
    for corruption in corruption::ALL {
        corruption::make(corruption.name, &Path::new(&dir).join(corruption.name));
    }
}

#[test]
fn commands_leave_sound_store_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    let before = fingerprint(dir.path());
    for command in ["inspect", "verify", "dump", "doctor"] {
        for format in ["--json", "--snapshots=snapshots-elsewhere"] {
            let output = on(dir.path(), &[command, format]);
            let misses_snapshots = format != "--json" && ["verify", "doctor"].contains(&command);
            assert_eq!(
                output.code,
                if misses_snapshots { LOST } else { 0 },
                "{command}: {output}"
            );
        }
    }

    let repaired = on(dir.path(), &["repair", "--yes", "--accept-loss", "--json"]);
    assert_eq!(
        (repaired.code, repaired.json()["outcome"].as_str()),
        (0, Some("sound"))
    );
    assert_unchanged(dir.path(), &before, "by commands on a sound store");
}

/// A node that remembers its store id can detect that the store has lost data.
#[test]
fn accepted_loss_renews_store_id() {
    let id = |dir: &Path| on(dir, &["inspect", "--json"]).json()["store_id"].clone();
    for (name, changes) in [("newest_log_deleted", true), ("last_index_too_low", false)] {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.path().join("store");
        corruption::make(name, &store);
        let before = id(&store);
        assert_eq!(on(&store, &["repair", "--yes", "--accept-loss"]).code, 0);
        assert_eq!(id(&store) != before, changes, "{name}");
        let now = on(&store, &["inspect", "--json"]).json();
        if changes {
            assert_eq!(
                now["sync_marker"]["sequence"], now["sequence"],
                "the marker covers the whole log"
            );
        }
    }
}

/// RocksDB's own repair gives the writes new sequence numbers, so the store looks as if it had lost
/// its end.
#[test]
#[expect(clippy::disallowed_methods, reason = "it tests the consequences")]
fn repair_by_rocksdb_is_recognised() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    make_store(&store);
    let entries = |dir: &Path| {
        open(dir)
            .group(0)
            .unwrap()
            .read_entries(11..61, None)
            .unwrap()
    };
    let expected = entries(&store);
    {
        let store = open(&store);
        let db = store.raw_database();
        for &family in raft_rocks::COLUMN_FAMILIES {
            db.compact_range_cf(&db.cf_handle(family).unwrap(), None::<&[u8]>, None::<&[u8]>);
        }
        store.close().unwrap();
    }

    raft_rocks::rocksdb::DB::repair(&Default::default(), store.join("db")).unwrap();
    assert!(!opens(&store), "the store opens");

    let doctor = on(&store, &["doctor"]);
    assert_eq!(doctor.code, LOST, "{doctor}");
    assert!(doctor.stdout.contains("RepairDB"), "{doctor}");
    let repaired = on(&store, &["repair", "--yes", "--accept-loss"]);
    assert_eq!(repaired.code, 0, "{repaired}");
    assert_eq!(entries(&store), expected);
}

#[test]
fn doctor_prints_the_plan_of_the_next_open() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    let orphan = dir.path().join("db/000999.sst");
    std::fs::write(&orphan, "").unwrap();
    let step = format!("delete {}", orphan.display());
    for command in [&["doctor"][..], &["doctor", "--json"]] {
        let doctor = on(dir.path(), command);
        assert!(
            doctor.code == 0 && doctor.stdout.contains(&step),
            "{doctor}"
        );
    }
    assert!(orphan.exists());
    drop(open(dir.path()));
    assert!(!orphan.exists());
}

/// As in `raft-rocks-ctl dump STORE | head`.
#[test]
fn closed_pipe_is_not_reported() {
    let dir = tempfile::tempdir().unwrap();
    make_store(dir.path());
    for command in ["inspect", "verify", "dump", "doctor"] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut tool = std::process::Command::new(env!("CARGO_BIN_EXE_raft-rocks-ctl"));
        let tool = tool.arg(command).arg(dir.path()).stdout(writer);
        let output = tool.output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            !stderr.contains("panicked") && !stderr.contains("pipe"),
            "{command}: {stderr}"
        );
    }
}

#[test]
fn undo_copy_restores_original_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    corruption::make("uncommitted_entry_corrupt", &store);
    let before = on(&store, &["dump", "--json"]);
    let repaired = on(&store, &["repair", "--yes", "--accept-loss", "--json"]);
    let undo = repaired.json()["undo"].as_str().unwrap().to_owned();
    assert_ne!(on(&store, &["dump", "--json"]).stdout, before.stdout);
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::rename(undo, &store).unwrap();
    assert_eq!(on(&store, &["dump", "--json"]).stdout, before.stdout);
    assert_eq!(on(&store, &["verify"]).code, LOST);
}

#[test]
fn doctor_names_the_entries_of_a_lost_segment() {
    let corruptions: [fn(&Path); 2] = [
        |table| std::fs::remove_file(table).unwrap(),
        |table| std::fs::write(table, "short").unwrap(),
    ];
    for (group, corruption) in [0, 7]
        .into_iter()
        .flat_map(|group| corruptions.map(|corruption| (group, corruption)))
    {
        let dir = tempfile::tempdir().unwrap();
        let storage = open(dir.path()).group(group).unwrap();
        storage.append(&common::entries_of(1..21, 1, 1000)).unwrap();
        storage.close().unwrap();
        corruption(&common::largest_table(dir.path()));
        let output = on(dir.path(), &["doctor"]);
        assert_eq!(output.code, LOST, "{output}");
        assert!(
            output.stdout.contains(&format!("group {group}"))
                && output.stdout.contains("20 entries up to 20"),
            "{output}"
        );
        assert!(!output.stdout.contains("--from"), "{output}");
    }
}

/// Regression: the unused end of a killed store's WAL counted as its corruption. The repair cut the
/// WAL, and then failed on the missing file.
#[test]
fn lost_table_of_a_killed_store_is_not_blamed_on_the_wal() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let options = raft_rocks_testkit::small_files().with_column_families(["rows"]);
    let opened = RaftStore::open_or_create(&store, options).unwrap();
    write_large_row(&opened);
    opened.close().unwrap();
    open(&store)
        .group(0)
        .unwrap()
        .append(&entries(1..3, 1))
        .unwrap();

    let wal = common::files(&store, ".log").pop().unwrap();
    let mut bytes = std::fs::read(&wal).unwrap();
    bytes.extend(b"the start of an unsynced write");
    std::fs::write(&wal, bytes).unwrap();
    std::fs::remove_file(common::largest_table(&store)).unwrap();
    let before = fingerprint(&store);

    let refused = on(&store, &["repair", "--yes", "--accept-loss", "--json"]);
    assert_eq!(refused.json()["outcome"], "impossible", "{refused}");
    assert_unchanged(&store, &before, "by an impossible repair");
}

#[test]
fn verify_finds_corruption_in_every_table_block() {
    let dir = tempfile::tempdir().unwrap();
    let sound = dir.path().join("sound");
    make_store(&sound);
    let opened = open(&sound);
    for group in [7, 9] {
        let storage = opened.group(group).unwrap();
        let next = storage.log_range().end;
        let entries = common::entries_of(next..next + 60, 4, 1000);
        storage.append(&entries).unwrap();
    }
    drop(opened);
    drop(open(&sound));

    let table = common::largest_table(&sound);
    let len = std::fs::metadata(&table).unwrap().len() as usize;
    assert!(len > 100_000, "several blocks");
    let name = table.file_name().unwrap();

    for place in (500..len - 8000).step_by(8000) {
        let store = dir.path().join(format!("at-{place}"));
        common::copy_store(&sound, &store);
        common::flip_bit(&store.join("db").join(name), place);
        let output = on(&store, &["verify"]);
        assert_eq!(output.code, LOST, "{place}: {output}");
        assert!(!opens(&store));
    }
}

/// `RAFT_ROCKS_SEED` and `RAFT_ROCKS_CTL_CASES` replay or extend the test.
#[test]
fn verify_agrees_with_open_on_random_corruption() {
    let seed = common::from_env("RAFT_ROCKS_SEED", 11);
    let cases = common::from_env("RAFT_ROCKS_CTL_CASES", 20);
    println!("seed {seed}, {cases} cases");
    let mut random = fastrand::Rng::with_seed(seed);
    let mut refused = 0;
    let dir = tempfile::tempdir().unwrap();
    let sound = dir.path().join("sound");
    make_store(&sound);

    // The store gets SST files and a WAL of several blocks each.
    let opened = open(&sound);
    let storage = opened.group(0).unwrap();
    storage
        .append(&common::entries_of(61..161, 4, 1000))
        .unwrap();
    drop((storage, opened));
    let opened = open(&sound);
    opened
        .group(9)
        .unwrap()
        .append(&common::entries_of(1..81, 1, 1000))
        .unwrap();
    drop(opened);

    let files: Vec<_> = contents(&sound)
        .into_iter()
        .filter(|(_, bytes)| !bytes.is_empty())
        .collect();
    for case in 0..cases {
        let store = dir.path().join(format!("case-{case}"));
        common::copy_store(&sound, &store);

        let (name, bytes) = &files[random.usize(..files.len())];
        let place = random.usize(..bytes.len());
        let mut corrupt = bytes.clone();
        let kind = random.u8(..4);
        match kind {
            0 => corrupt[place] ^= 1 << random.u8(..8),
            1 => corrupt.truncate(place),
            2 => corrupt[place..].fill(0),
            _ => {}
        }
        if kind == 3 {
            std::fs::remove_file(store.join(name)).unwrap();
        } else {
            std::fs::write(store.join(name), corrupt).unwrap();
        }

        let output = on(&store, &["verify"]);
        let opens = opens(&store);
        let at = format!(
            "case {case}, {} at {place}, kind {kind}: {output}",
            name.display()
        );
        assert_eq!(output.code == 0, opens, "{at}");
        assert!(
            output.code == 0 || output.code == CORRUPT || output.code == LOST,
            "{at}"
        );
        refused += u64::from(!opens);
        std::fs::remove_dir_all(store).unwrap();
    }

    assert!(
        (cases / 3..cases).contains(&refused),
        "{refused} of {cases} refused"
    );
}

/// Returns a store whose only table of 100 KB has a corrupt block in the middle.
fn with_corrupt_table(dir: &Path, write: impl Fn(&RaftStore)) -> PathBuf {
    let store = dir.join("store");
    let options = raft_rocks_testkit::small_files().with_column_families(["rows"]);
    write(&RaftStore::open_or_create(&store, options).unwrap());
    drop(open(&store));
    let mut tables = common::files(&store, ".sst").into_iter();
    let table = tables.find(|table| table.metadata().unwrap().len() > 100_000);
    common::flip_bit(&table.unwrap(), 50_000);
    store
}

/// Regression: the store was called sound, although the engine never compacted its logs again.
#[test]
fn repair_replaces_a_table_whose_deleted_entries_are_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let store = with_corrupt_table(dir.path(), |store| {
        let storage = store.group(0).unwrap();
        storage
            .append(&common::entries_of(1..101, 1, 1000))
            .unwrap();
        // Keeps the deleted entries in the table that the flush writes.
        let _pinned = store.database().pinned();
        storage
            .set_hard_state(&common::hard_state(1, 1, 100))
            .unwrap();
        storage
            .create_snapshot(100, &common::members(), b"")
            .unwrap();
        storage.compact(100).unwrap();
        // Without the last write, RocksDB would compact the table when the reader is dropped.
        storage.batch().put_metadata("last", "").write().unwrap();
        store.seal_segment().unwrap();
    });

    let found = on(&store, &["verify", "--json"]);
    assert_eq!(
        (found.code, found.codes()),
        (CORRUPT, vec!["sst-corrupt".into()])
    );
    assert!(
        on(&store, &["doctor"])
            .stdout
            .starts_with("The store opens")
    );
    assert_eq!(on(&store, &["repair", "--yes"]).code, 0);
    let opened = open(&store);
    assert_eq!(opened.scrub(&Default::default(), u64::MAX).unwrap(), None);
    assert_eq!(opened.group(0).unwrap().log_range(), 100..101);
}

#[test]
fn verify_finds_a_corrupt_table_of_the_application() {
    let dir = tempfile::tempdir().unwrap();
    let store = with_corrupt_table(dir.path(), write_large_row);

    let found = on(&store, &["verify", "--json"]);
    assert_eq!(
        (found.code, found.codes()),
        (LOST, vec!["sst-corrupt".into()])
    );
}

/// The tables of the application are checked only once the store opens, so the repair of `CURRENT`
/// reveals a second corruption.
#[test]
fn repair_reports_the_corruption_that_it_reveals() {
    let dir = tempfile::tempdir().unwrap();
    let store = with_corrupt_table(dir.path(), write_large_row);
    std::fs::remove_file(store.join("db/CURRENT")).unwrap();

    let repaired = on(&store, &["repair", "--yes"]);

    assert_eq!(repaired.code, LOST, "{repaired}");
    assert!(repaired.stderr.contains("further corruption"), "{repaired}");
}
