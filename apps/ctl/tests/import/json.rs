//! Imports of RocksDB databases with decimal keys and JSON values.

use std::fs;
use std::path::Path;

use expect_test::expect;
use fastrand::Rng;
use protobuf::Message as _;
use raft_rocks::raft::eraftpb::{Entry, HardState, Snapshot};
use raft_rocks::rocksdb::{self, DB, WriteBatch};

use crate::common::{self, entries, entry, hard_state, members, open};
use crate::model::{self, Change, Model, files};
use crate::{ENTRIES, Places, assert_imported, random_entries};

/// A database as the predecessor of this project writes it.
struct Origin {
    db: DB,
}

const FAMILY: &str = "cluster";

impl Origin {
    fn new(dir: &Path) -> Origin {
        Origin::with_wal_dir(dir, dir)
    }

    fn with_wal_dir(dir: &Path, wal_dir: &Path) -> Origin {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_wal_dir(wal_dir);
        // RocksDB preallocates a log of this size.
        options.set_max_total_wal_size(4 << 20);
        // As the predecessor does.
        options.set_disable_auto_compactions(true);
        Origin {
            db: crate::retry(|| DB::open_cf(&options, dir, ["default", "mqtt", FAMILY])),
        }
    }

    fn put(&self, key: &str, value: impl Into<serde_json::Value>) {
        let family = self.db.cf_handle(FAMILY).unwrap();
        self.db
            .put_cf(&family, key, value.into().to_string())
            .unwrap();
    }

    fn put_entry(&self, key: &str, entry: &Entry) {
        self.put(key, entry.write_to_bytes().unwrap());
    }

    fn put_hard_state(&self, state: &HardState) {
        self.put("/raft/hard_state", state.write_to_bytes().unwrap());
    }

    fn delete(&self, key: &str) {
        let family = self.db.cf_handle(FAMILY).unwrap();
        self.db.delete_cf(&family, key).unwrap();
    }

    fn entries(&self, entries: &[Entry]) {
        let family = self.db.cf_handle(FAMILY).unwrap();
        let mut batch = WriteBatch::default();
        for entry in entries {
            let value = serde_json::to_string(&entry.write_to_bytes().unwrap()).unwrap();
            batch.put_cf(&family, format!("/raft/entry/{}", entry.index), value);
        }
        self.db.write(batch).unwrap();
    }

    /// Creates a database whose commit index is `commit` in `term`.
    fn make(dir: &Path, entries: &[Entry], term: u64, commit: u64) -> Origin {
        let origin = Origin::new(dir);
        origin.entries(entries);
        origin.put("/raft/last_index", entries.last().unwrap().index);
        origin.put(
            "/raft/hard_state",
            hard_state(term, 2, commit).write_to_bytes().unwrap(),
        );
        origin.put("/raft/conf_state", members().write_to_bytes().unwrap());
        origin.put("/raft/uncommit_index", vec![0_u8; 8]);
        origin
    }
}

#[test]
fn import_copies_json_layout() {
    let places = Places::new();
    let expected = random_entries(1..ENTRIES + 1);
    let term = expected.last().unwrap().term;
    drop(Origin::make(&places.source, &expected, term, ENTRIES - 10));

    let output = places.import("json", "--keep-term");
    assert_eq!(output.code, 0, "{output}");
    assert_imported(&places.store, 0, &expected);
    let storage = open(&places.store).group(0).unwrap();
    assert_eq!(storage.hard_state(), hard_state(term, 2, ENTRIES - 10));
    assert_eq!(
        (storage.conf_state(), storage.applied_index()),
        (members(), ENTRIES - 10)
    );
}

#[cfg(target_os = "linux")]
#[test]
fn import_shows_progress_on_a_terminal_from_its_start() {
    let places = Places::new();
    drop(Origin::make(&places.source, &entries(1..11, 1), 1, 10));

    let shown = common::on_terminal(&places.command("json", "--keep-term").join(" "));

    assert!(shown.contains("reading the source"), "{shown}");
    assert!(shown.contains("0/20 entries"), "{shown}");
}

/// In this layout the first index is that of the snapshot. Entries before it, and those of a
/// replaced tail after the last index, are never deleted.
#[test]
fn import_drops_stale_entries_of_compacted_json_layout() {
    let places = Places::new();
    let entries = random_entries(1..101);
    let origin = Origin::make(&places.source, &entries, 9, 80);
    origin.put("/raft/first_index", 60);
    origin.put("/raft/last_index", 95);
    let mut snapshot = Snapshot::default();
    snapshot.data = b"state at 60".to_vec().into();
    snapshot.mut_metadata().index = 60;
    snapshot.mut_metadata().term = entries[59].term;
    snapshot.mut_metadata().set_conf_state(members());
    origin.put("/raft/snapshot", snapshot.write_to_bytes().unwrap());
    drop(origin);

    let output = places.import("json", "--group 4 --applied 70 --keep-members");
    assert_eq!(output.code, 0, "{output}");
    assert_imported(&places.store, 4, &entries[59..95]);
    let storage = open(&places.store).group(4).unwrap();
    assert_eq!(storage.term_at(59).unwrap(), entries[58].term);
    assert_eq!(
        (storage.applied_index(), storage.hard_state().commit),
        (70, 80)
    );
    assert_eq!(storage.snapshot_metadata().unwrap().index, 60);
}

#[test]
fn import_refuses_members_that_may_be_ahead_and_a_store_in_the_source() {
    let mut places = Places::new();
    drop(Origin::make(&places.source, &random_entries(1..101), 9, 80));
    assert!(
        places
            .refusal("json", "--applied 5")
            .contains("--keep-members")
    );
    places.imported("json", "--applied 5 --keep-members");
    places.store = places.source.join("new");
    assert!(places.refusal("json", "").contains("inside the source"));
}

#[test]
fn import_refuses_corrupt_json_layout() {
    let corruptions: [fn(&Origin); 9] = [
        |origin| origin.delete("/raft/entry/50"),
        |origin| origin.delete("/raft/hard_state"),
        |origin| origin.delete("/raft/conf_state"),
        |origin| origin.put("/raft/entry/50", "text"),
        |origin| origin.put("/raft/entry/50", vec![255_u8; 9]),
        |origin| origin.put_entry("/raft/entry/50", &entry(51, 1, "x")),
        |origin| origin.put_entry("/raft/entry/50", &entry(50, 40, "x")),
        |origin| origin.put("/raft/last_index", 70),
        |origin| origin.put("/raft/hard_state", members().write_to_bytes().unwrap()),
    ];

    let mut refusals = Places::new().refusal("json", "--keep-term");
    for corruption in corruptions {
        let places = Places::new();
        let origin = Origin::make(&places.source, &random_entries(1..101), 9, 80);
        corruption(&origin);
        drop(origin);
        refusals += &places.refusal("json", "--keep-term");
    }
    expect![[r#"
        raft-rocks-ctl: no RocksDB in DIR/source
        raft-rocks-ctl: /raft/entry/50 is missing
        raft-rocks-ctl: /raft/hard_state is missing; without its vote a node may vote twice in a term
        raft-rocks-ctl: /raft/conf_state is missing
        raft-rocks-ctl: decoding /raft/entry/50 as an array of bytes: invalid type: string "text", expected a sequence at line 1 column 6
        raft-rocks-ctl: /raft/entry/50 contains another message than raft's
        raft-rocks-ctl: /raft/entry/50 contains entry 51
        raft-rocks-ctl: group 0: the term of entry 51 is 2, after term 40
        raft-rocks-ctl: group 0: commit index 80 lies outside the log, 0 to 70
        raft-rocks-ctl: /raft/hard_state contains another message than raft's
    "#]].assert_eq(&refusals);
}

/// RocksDB compresses with Snappy if a build has it, as those of Debian, conda-forge and PyPI. The
/// fixture is from the Python package rocksdict 0.3.29.
#[test]
fn import_reads_compressed_database_or_names_the_missing_feature() {
    let places = Places::new();
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/snappy");
    common::copy_store(&fixture, &places.source);
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.set_compression_type(rocksdb::DBCompressionType::Snappy);
    let has_snappy = DB::open(&options, places.store.with_extension("probe")).is_ok();
    if !has_snappy {
        expect![[r#"
            raft-rocks-ctl: the source is compressed with a codec that this raft-rocks-ctl lacks; build it with `--features codecs`: Not implemented: Snappy not supported in this build
        "#]].assert_eq(&places.refusal("json", "--keep-term"));
        return;
    }

    let output = places.import("json", "--keep-term");
    assert_eq!(output.code, 0, "{output}");
    let expected =
        (1..41).map(|index| entry(index, 1, format!("entry {index} of a compressed log")));
    assert_imported(&places.store, 0, &expected.collect::<Vec<_>>());
}

fn stored_hard_state(places: &Places) -> HardState {
    open(&places.store).group(0).unwrap().hard_state()
}

fn vote_up_to_term_20(origin: &Origin) {
    (3..=20).for_each(|term| origin.put_hard_state(&hard_state(term, 2, 3)));
}

/// Regression: RocksDB stopped at the changed bit, and the import took an earlier vote for the last
/// one.
#[test]
fn import_refuses_a_corrupt_wal() {
    let places = Places::new();
    vote_up_to_term_20(&Origin::make(&places.source, &entries(1..4, 1), 2, 3));
    let wal = files(&places.source, ".log").pop().unwrap();
    let sound = fs::read(&wal).unwrap();
    for at in (sound.len() - 400..sound.len() - 340).step_by(3) {
        common::flip_bit(&wal, at);
        let refusal = places.refusal("json", "--accept-torn-tail");
        assert!(refusal.contains("the source is corrupt"), "{refusal}");
        fs::write(&wal, &sound).unwrap();
    }

    fs::write(&wal, &sound[..sound.len() - 5]).unwrap();
    assert!(
        places
            .refusal("json", "")
            .contains("add --accept-torn-tail")
    );
    assert!(
        places
            .imported("json", "--accept-torn-tail")
            .contains("dropped the last")
    );
    assert_eq!(stored_hard_state(&places).term, 19);
}

#[test]
fn import_refuses_a_running_rocksdb() {
    let places = Places::new();
    let origin = Origin::make(&places.source, &entries(1..4, 1), 2, 3);
    places.assert_in_use("json", "");
    vote_up_to_term_20(&origin);
    drop(origin);
    places.imported("json", "");
    assert_eq!(stored_hard_state(&places).term, 20);
}

#[test]
fn import_reads_the_wal_directory() {
    let places = Places::new();
    let wal_dir = places.source.with_file_name("wal");
    let origin = Origin::with_wal_dir(&places.source, &wal_dir);
    origin.put("/raft/conf_state", members().write_to_bytes().unwrap());
    origin.put_hard_state(&hard_state(12, 2, 0));
    origin
        .db
        .flush_cf(&origin.db.cf_handle(FAMILY).unwrap())
        .unwrap();
    origin.put_hard_state(&hard_state(20, 2, 0));
    drop(origin);
    assert!(places.refusal("json", "").contains("with --wal-dir"));
    places.imported("json", &format!("--wal-dir {}", wal_dir.display()));
    assert_eq!(stored_hard_state(&places).term, 20);
}

#[test]
fn import_asks_for_a_term_that_a_commit_may_have_lowered() {
    let places = Places::new();
    drop(Origin::make(&places.source, &entries(1..4, 2), 2, 3));
    expect![[r#"
        raft-rocks-ctl: this layout replaces the node's term with that of the last committed entry, so a vote after term 2 may be lost; give a --term above that of every node, or --keep-term if this node is known to have had no later term
    "#]].assert_eq(&places.refusal("json", ""));
    places.imported("json", "--term 6");
    assert_eq!(stored_hard_state(&places), hard_state(6, 0, 3));
    places.imported("json", "--keep-term");
    assert_eq!(stored_hard_state(&places), hard_state(2, 2, 3));
}

#[test]
fn import_asks_which_of_two_logs_is_current() {
    let places = Places::new();
    let origin = Origin::make(&places.source, &entries(1..4, 1), 2, 3);
    origin.db.put("/raft/last_index", "1").unwrap();
    drop(origin);
    expect![[r#"
        raft-rocks-ctl: the column families ["default", "cluster"] each have a log; name the current one with --family
    "#]].assert_eq(&places.refusal("json", ""));
    places.imported("json", "--family cluster");
    assert_imported(&places.store, 0, &entries(1..4, 1));
}

impl Origin {
    /// Writes a change as the predecessor does. Returns the stored term.
    fn write(&self, model: &Model, change: &Change, random: &mut Rng) -> u64 {
        let mut state = model.hard_state.clone();
        if state.commit > 0 && random.bool() {
            state.term = model.term(state.commit);
        }
        match change {
            Change::Append(entries) => self.entries(entries),
            // A snapshot contains all keys of the leader.
            Change::Install => self.entries(&model.entries),
            Change::None | Change::Compact => {}
        }
        if matches!(change, Change::Compact | Change::Install) && model.truncated > 0 {
            let mut snapshot = model.snapshot();
            if random.bool() {
                snapshot.mut_metadata().term = state.term;
            }
            self.put("/raft/first_index", model.truncated);
            self.put("/raft/snapshot", snapshot.write_to_bytes().unwrap());
        }
        self.put("/raft/last_index", model.last());
        self.put(
            "/raft/conf_state",
            model.conf_state.write_to_bytes().unwrap(),
        );
        self.put_hard_state(&state);
        state.term
    }

    /// Runs random operations, and returns the stored term.
    fn run(&self, model: &mut Model, random: &mut Rng) -> u64 {
        let mut term = self.write(model, &Change::None, random);
        for _ in 0..random.u8(..60) {
            let family = self
                .db
                .cf_handle(["mqtt", FAMILY][random.usize(..2)])
                .unwrap();
            match random.u8(..30) {
                0 | 1 => self.db.flush_cf(&family).unwrap(),
                2 => self
                    .db
                    .compact_range_cf(&family, None::<&[u8]>, None::<&[u8]>),
                3..7 => self
                    .db
                    .put_cf(&family, [random.u8(..)], vec![7; random.usize(..20_000)])
                    .unwrap(),
                _ => {
                    let change = model.step(random);
                    term = self.write(model, &change, random);
                }
            }
        }
        term
    }
}

/// Appends a part of a vote to the WAL, as a killed process leaves it.
fn tear_a_vote(dir: &Path, origin: Origin, random: &mut Rng) {
    let wal = files(dir, ".log").pop().unwrap();
    let before = wal.metadata().unwrap().len() as usize;
    origin.put_hard_state(&hard_state(u64::MAX, 1, 0));
    drop(origin);
    let bytes = fs::read(&wal).unwrap();
    fs::write(&wal, &bytes[..random.usize(before..bytes.len())]).unwrap();
}

#[test]
fn import_of_random_json_layout_equals_the_model() {
    model::for_each_seed("json", 4, random_case);
}

fn random_case(random: &mut Rng) -> Vec<&'static str> {
    let places = Places::in_memory();
    let mut model = Model::new();
    let mut met = Vec::new();
    let mut stored_term = 0;
    let mut is_killed = false;
    for _ in 0..random.u8(1..4) {
        let origin = Origin::new(&places.source);
        stored_term = origin.run(&mut model, random);
        if random.u8(..8) == 0 {
            places.assert_in_use("json", "");
            met.push("running");
        }
        is_killed = random.u8(..3) == 0;
        if is_killed {
            tear_a_vote(&places.source, origin, random);
        }
    }

    // The user follows each remedy whose condition holds.
    let mut options = format!("--applied {}", model.applied);
    let report = loop {
        let output = places.import("json", &options);
        let advises = |flag: &str| output.stderr.contains(flag) && !options.contains(flag);
        if output.code == 0 {
            break output.stderr;
        } else if advises("--accept-torn-tail") && is_killed {
            options += " --accept-torn-tail";
            met.push("torn tail");
        } else if advises("--keep-members") {
            options += " --keep-members";
            met.push("unapplied change");
        } else if advises("--skip-snapshot") {
            options += " --skip-snapshot";
            met.push("snapshot of a later term");
        } else if advises("--keep-term") && stored_term == model.hard_state.term {
            options += " --keep-term";
        } else {
            assert!(advises("--term"), "{output}");
            model.hard_state.term += 1;
            model.hard_state.vote = 0;
            options += &format!(" --term {}", model.hard_state.term);
            met.push("lowered term");
        }
    };

    let assert_equals_model = || {
        let storage = open(&places.store).group(0).unwrap();
        model.assert_equals(&storage, model.truncated.saturating_sub(1));
        let has_snapshot = model.truncated > 0 && !options.contains("--skip-snapshot");
        let snapshot = storage
            .snapshot_metadata()
            .map(|found| (found.index, found.term));
        assert_eq!(
            snapshot,
            has_snapshot.then(|| (model.truncated, model.term(model.truncated)))
        );
    };
    assert_equals_model();

    let mut deletable = files(&places.source, "");
    deletable.retain(|file| {
        let name = file.file_name().unwrap().to_str().unwrap();
        name.ends_with(".sst") || name.starts_with("MANIFEST") || name == "CURRENT"
    });
    let wals = files(&places.source, ".log");
    let corruptible = [&deletable[..], &wals, &wals].concat();
    model::corrupt(&corruptible, &deletable, random);
    met.push(places.import_corrupt("json", &options, &report, assert_equals_model));
    met
}
