//! `import` of 100,000 entries from each foreign layout, and its refusals.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;

use std::ops::Range;
use std::path::{Path, PathBuf};

use common::{Output, ctl, entry, fingerprint, hard_state, members, on, open};
use expect_test::expect;
use protobuf::Message as _;
use protobuf::well_known_types::Empty;
use raft_engine::{Config, Engine, LogBatch, MessageExt};
use raft_rocks::raft::eraftpb::{Entry, EntryType, Snapshot};
use raft_rocks::rocksdb::{self, DB, WriteBatch};

const ENTRIES: u64 = 100_000;
const SEED: u64 = 7;

/// Returns entries of all types with random data, some with a context.
fn random_entries(range: Range<u64>) -> Vec<Entry> {
    let mut random = fastrand::Rng::with_seed(SEED);
    let mut term = 1;
    range
        .map(|index| {
            term += u64::from(random.u8(..) == 0);
            let len = random.usize(..40);
            let data: Vec<u8> = (0..len).map(|_| random.u8(..)).collect();
            let mut entry = entry(index, term, data);
            if random.u8(..10) == 0 {
                entry.context = b"context".to_vec().into();
                entry.set_entry_type(EntryType::EntryConfChangeV2);
            }
            entry
        })
        .collect()
}

struct Places {
    _dir: tempfile::TempDir,
    source: PathBuf,
    store: PathBuf,
}

impl Places {
    fn new() -> Places {
        let dir = tempfile::tempdir().unwrap();
        Places {
            source: dir.path().join("source"),
            store: dir.path().join("store"),
            _dir: dir,
        }
    }

    fn import(&self, layout: &str, options: &[&str]) -> Output {
        let (source, store) = (self.source.to_str().unwrap(), self.store.to_str().unwrap());
        let all = ["import", layout, source, store]
            .into_iter()
            .chain(options.iter().copied());
        ctl(all)
    }

    /// Runs an import that fails, and returns its first line on stderr.
    fn refusal(&self, layout: &str, options: &[&str]) -> String {
        let output = self.import(layout, options);
        assert_eq!(output.code, 1, "{output}");
        assert!(!self.store.exists(), "{output}");
        assert!(!self.store.with_extension("raft-rocks-partial").exists());
        let dir = self.source.parent().unwrap().to_str().unwrap();
        let text = output.stderr.replace(dir, "DIR");
        text.lines().next().unwrap().to_owned() + "\n"
    }
}

fn assert_imported(store: &Path, group: u64, expected: &[Entry]) {
    assert_eq!(on(store, &["verify"]).code, 0);
    let store = open(store);
    let storage = store.group(group).unwrap();
    let first = expected[0].index;
    assert_eq!(storage.log_range(), first..first + expected.len() as u64);
    assert_eq!(
        storage.read_entries(storage.log_range(), None).unwrap(),
        expected
    );
}

/// A database as the predecessor of this project writes it.
struct Origin {
    db: DB,
}

const FAMILY: &str = "cluster";

impl Origin {
    fn new(dir: &Path) -> Origin {
        let mut options = rocksdb::Options::default();
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        Origin {
            db: DB::open_cf(&options, dir, ["default", "mqtt", FAMILY]).unwrap(),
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
    let before = fingerprint(&places.source);
    let output = places.import("json", &[]);
    assert_eq!(output.code, 0, "{output}");
    assert!(
        fingerprint(&places.source) == before,
        "the import has changed the source"
    );
    assert_imported(&places.store, 0, &expected);
    let storage = open(&places.store).group(0).unwrap();
    assert_eq!(storage.hard_state(), hard_state(term, 2, ENTRIES - 10));
    assert_eq!(
        (storage.conf_state(), storage.applied_index()),
        (members(), ENTRIES - 10)
    );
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
    let output = places.import("json", &["--group", "4", "--applied", "70"]);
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
fn import_refuses_damaged_json_layout() {
    let damages: [fn(&Origin); 8] = [
        |origin| origin.delete("/raft/entry/50"),
        |origin| origin.delete("/raft/hard_state"),
        |origin| origin.delete("/raft/conf_state"),
        |origin| origin.put("/raft/entry/50", "text"),
        |origin| origin.put("/raft/entry/50", vec![255_u8; 9]),
        |origin| origin.put_entry("/raft/entry/50", &entry(51, 1, "x")),
        |origin| origin.put_entry("/raft/entry/50", &entry(50, 40, "x")),
        |origin| origin.put("/raft/last_index", 70),
    ];
    let mut refusals = Places::new().refusal("json", &[]);
    for damage in damages {
        let places = Places::new();
        let origin = Origin::make(&places.source, &random_entries(1..101), 9, 80);
        damage(&origin);
        drop(origin);
        refusals += &places.refusal("json", &[]);
    }
    expect![[r#"
        raft-rocks-ctl: no RocksDB in DIR/source
        raft-rocks-ctl: /raft/entry/50 is missing
        raft-rocks-ctl: /raft/hard_state is missing; without its vote a node may vote twice in a term
        raft-rocks-ctl: /raft/conf_state is missing
        raft-rocks-ctl: decoding /raft/entry/50 as an array of bytes: invalid type: string "text", expected a sequence at line 1 column 6
        raft-rocks-ctl: decoding /raft/entry/50 as a message of raft: unexpected EOF
        raft-rocks-ctl: /raft/entry/50 contains entry 51
        raft-rocks-ctl: group 0: the term of entry 51 is 2, after term 40
        raft-rocks-ctl: group 0: commit index 80 lies outside the log, 0 to 70
    "#]].assert_eq(&refusals);
}

/// RocksDB compresses with Snappy if a build has it, as those of Debian, conda-forge and PyPI. The fixture is
/// from the Python package rocksdict 0.3.29.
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
        "#]].assert_eq(&places.refusal("json", &[]));
        return;
    }
    let output = places.import("json", &[]);
    assert_eq!(output.code, 0, "{output}");
    let expected =
        (1..41).map(|index| entry(index, 1, format!("entry {index} of a compressed log")));
    assert_imported(&places.store, 0, &expected.collect::<Vec<_>>());
}

/// Lets raft-engine store any message as an entry.
struct Message;

impl MessageExt for Message {
    type Entry = Empty;

    fn index(entry: &Empty) -> u64 {
        entry.get_unknown_fields().get(3).unwrap().varint[0]
    }
}

const HARD_STATE: &[u8] = b"\x01hard_state";
const CONF_STATE: &[u8] = b"\x02";
const KEYS: [&str; 6] = [
    "--hard-state-key",
    "01686172645f7374617465",
    "--conf-state-key",
    "02",
    "--applied",
    "commit",
];

fn engine(dir: &Path) -> Engine {
    let config = Config {
        dir: dir.to_str().unwrap().to_owned(),
        ..Config::default()
    };
    Engine::open(config).unwrap()
}

fn put_region(engine: &Engine, region: u64, entries: &[Entry], commit: u64) {
    for chunk in entries.chunks(5000) {
        let message =
            |entry: &Entry| Empty::parse_from_bytes(&entry.write_to_bytes().unwrap()).unwrap();
        let messages: Vec<Empty> = chunk.iter().map(message).collect();
        let mut batch = LogBatch::default();
        batch.add_entries::<Message>(region, &messages).unwrap();
        engine.write(&mut batch, false).unwrap();
    }
    let term = entries.last().unwrap().term;
    let mut batch = LogBatch::default();
    let state = hard_state(term, 2, commit).write_to_bytes().unwrap();
    batch.put(region, HARD_STATE.to_vec(), state).unwrap();
    batch
        .put(
            region,
            CONF_STATE.to_vec(),
            members().write_to_bytes().unwrap(),
        )
        .unwrap();
    engine.write(&mut batch, true).unwrap();
}

#[test]
fn import_copies_raft_engine() {
    let places = Places::new();
    let expected = random_entries(1..ENTRIES + 1);
    let term = expected.last().unwrap().term;
    put_region(&engine(&places.source), 3, &expected, ENTRIES - 10);
    let before = fingerprint(&places.source);
    let output = places.import("raft-engine", &KEYS);
    assert_eq!(output.code, 0, "{output}");
    assert!(
        fingerprint(&places.source) == before,
        "the import has changed the source"
    );
    assert_imported(&places.store, 3, &expected);
    let storage = open(&places.store).group(3).unwrap();
    assert_eq!(storage.hard_state(), hard_state(term, 2, ENTRIES - 10));
    assert_eq!(
        (storage.conf_state(), storage.applied_index()),
        (members(), ENTRIES - 10)
    );
}

#[test]
fn import_turns_each_region_into_a_group() {
    let places = Places::new();
    let entries = random_entries(1..101);
    let source = engine(&places.source);
    put_region(&source, 3, &entries, 90);
    put_region(&source, 8, &entries[..50], 50);
    source.compact_to(3, 40);
    drop(source);
    let output = places.import("raft-engine", &KEYS);
    assert_eq!(output.code, 0, "{output}");
    assert_imported(&places.store, 8, &entries[..50]);
    assert_imported(&places.store, 3, &entries[40..]);
    let storage = open(&places.store).group(3).unwrap();
    assert_eq!(storage.term_at(40).unwrap(), entries[39].term);
}

#[test]
fn import_requires_states_that_raft_engine_lacks() {
    let places = Places::new();
    let entries = random_entries(1..101);
    put_region(&engine(&places.source), 3, &entries, 90);
    let states = [
        "--region", "3", "--term", "7", "--vote", "1", "--commit", "60",
    ];
    let conf = ["--voters", "1,2,3"];
    let applied = ["--applied", "60"];
    let refused: [&[&[&str]]; 8] = [
        &[&conf, &applied],
        &[&states, &applied],
        &[&states, &conf],
        &[&states, &conf, &["--applied", "200"]],
        &[&["--hard-state-key", "0177"], &conf, &applied],
        &[&["--hard-state-key", "017"], &conf, &applied],
        &[&["--region", "4"], &states[2..], &conf, &applied],
        &[&["--term", "7"], &conf, &applied],
    ];
    let refusals = refused.map(|options| places.refusal("raft-engine", &options.concat()));
    expect![[r#"
        raft-rocks-ctl: the hard state is unknown; give --hard-state-key, or --region, --term, --vote and --commit (a node without its vote may vote twice in a term)
        raft-rocks-ctl: the members are unknown; give --conf-state-key or --voters
        raft-rocks-ctl: the applied index is unknown; give --applied, an index or "commit"
        raft-rocks-ctl: region 3: group 3: commit index 200 lies outside the log, 0 to 100
        raft-rocks-ctl: region 3 does not have the given key
        raft-rocks-ctl: a key must consist of pairs of hexadecimal digits
        raft-rocks-ctl: no region 4; the source has [3]
        error: the following required arguments were not provided:
    "#]].assert_eq(&refusals.concat());
    let given = [&states[..], &conf, &["--applied", "50", "--group", "0"]].concat();
    let output = places.import("raft-engine", &given);
    assert_eq!(output.code, 0, "{output}");
    assert_imported(&places.store, 0, &entries);
    let storage = open(&places.store).group(0).unwrap();
    assert_eq!(storage.hard_state(), hard_state(7, 1, 60));
    assert_eq!(
        (storage.conf_state(), storage.applied_index()),
        (members(), 50)
    );
}
