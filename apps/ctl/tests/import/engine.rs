//! Imports of directories that raft-engine has written.

use std::fs;
use std::path::{Path, PathBuf};

use expect_test::expect;
use fastrand::Rng;
use protobuf::Message as _;
use protobuf::well_known_types::Empty;
use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize, Version};
use raft_rocks::internal::record;
use raft_rocks::raft::eraftpb::{ConfState, Entry, HardState};
use serde_json::{Value, json};

use crate::common::{self, entries, hard_state, members, open};
use crate::model::{self, Change, Model, files};
use crate::{ENTRIES, Places, assert_imported, random_entries, words};

/// Lets raft-engine store any message as an entry.
struct Message;

impl MessageExt for Message {
    type Entry = Empty;

    fn index(entry: &Empty) -> u64 {
        entry.get_unknown_fields().get(INDEX_FIELD).unwrap().varint[0]
    }
}

const LAYOUT: &str = "raft-engine";
const HARD_STATE: &[u8] = b"\x01";
const CONF_STATE: &[u8] = b"\x02";
const KEYS: &str = "--hard-state-key 01 --conf-state-key 02 --applied commit";
/// The options for a log of which nothing is compacted.
const WHOLE: &str = "--hard-state-key 01 --conf-state-key 02 --applied commit --truncated-index 0 --truncated-term 0";

/// The region whose writes fill the files.
const BUSY: u64 = 99;
const FILE_BYTES: u64 = 64 << 10;

// The numbers of two fields of `eraftpb.Entry`.
const TERM_FIELD: u32 = 2;
const INDEX_FIELD: u32 = 3;

fn config(dir: &Path, file_bytes: u64) -> Config {
    Config {
        dir: dir.to_str().unwrap().to_owned(),
        target_file_size: ReadableSize(file_bytes),
        purge_threshold: ReadableSize(4 * file_bytes),
        ..Config::default()
    }
}

fn engine(dir: &Path) -> Engine {
    reopen(&config(dir, FILE_BYTES))
}

/// A child process of another test inherits the lock between its fork and its exec.
fn reopen(config: &Config) -> Engine {
    crate::retry(|| Engine::open(config.clone()))
}

fn write(engine: &Engine, fill: impl FnOnce(&mut LogBatch)) {
    let mut batch = LogBatch::default();
    fill(&mut batch);
    engine.write(&mut batch, false).unwrap();
}

fn add_entries(batch: &mut LogBatch, region: u64, entries: &[Entry]) {
    let message =
        |entry: &Entry| Empty::parse_from_bytes(&entry.write_to_bytes().unwrap()).unwrap();
    let messages: Vec<Empty> = entries.iter().map(message).collect();
    batch.add_entries::<Message>(region, &messages).unwrap();
}

fn add_states(batch: &mut LogBatch, region: u64, hard: &HardState, conf: &ConfState) {
    // Applications with prost pack the lists.
    let conf = match region % 2 {
        0 => prost::Message::encode_to_vec(&record::ConfState::from(conf)),
        _ => conf.write_to_bytes().unwrap(),
    };
    batch
        .put(region, HARD_STATE.to_vec(), hard.write_to_bytes().unwrap())
        .unwrap();
    batch.put(region, CONF_STATE.to_vec(), conf).unwrap();
}

fn vote(engine: &Engine, region: u64, term: u64, commit: u64) {
    write(engine, |batch| {
        add_states(batch, region, &hard_state(term, 2, commit), &members())
    });
}

fn put_region(engine: &Engine, region: u64, entries: &[Entry], commit: u64) {
    for chunk in entries.chunks(5000) {
        write(engine, |batch| add_entries(batch, region, chunk));
    }
    vote(engine, region, entries.last().unwrap().term, commit);
}

/// Fills `count` files with data that is no longer needed.
fn fill_files(engine: &Engine, file_bytes: u64, count: u64) {
    for _ in 0..count {
        let value = vec![7; file_bytes as usize];
        write(engine, |batch| {
            batch.put(BUSY, b"key".to_vec(), value).unwrap()
        });
    }
    write(engine, |batch| batch.delete(BUSY, b"key".to_vec()));
}

fn purge(engine: &Engine) {
    fill_files(engine, FILE_BYTES, 12);
    engine.purge_expired_files().unwrap();
}

/// Writes a file of states, and returns the option that names it.
fn states(places: &Places, lines: &[Value]) -> String {
    let path = places.store.with_file_name("states.json");
    fs::write(
        &path,
        lines
            .iter()
            .map(|line| format!("{line}\n"))
            .collect::<String>(),
    )
    .unwrap();
    format!("--states {}", path.display())
}

fn stored_hard_state(places: &Places, group: u64) -> HardState {
    open(&places.store).group(group).unwrap().hard_state()
}

#[test]
fn import_copies_raft_engine() {
    let places = Places::new();
    let expected = random_entries(1..ENTRIES + 1);
    let term = expected.last().unwrap().term;
    put_region(&engine(&places.source), 3, &expected, ENTRIES - 10);
    places.imported(LAYOUT, WHOLE);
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
    let entries = entries(1..101, 2);
    let source = engine(&places.source);
    put_region(&source, 3, &entries, 90);
    put_region(&source, 8, &entries[..50], 50);
    source.compact_to(3, 40);
    drop(source);

    let three = json!({"region": 3, "truncated_index": 39, "truncated_term": 2});
    let eight = json!({"region": 8, "group": 1, "truncated_index": 0, "truncated_term": 0});
    let mut refusals = places.refusal(LAYOUT, WHOLE);
    for lines in [
        vec![three.clone()],
        vec![three.clone(), three.clone()],
        vec![three.clone(), json!({"region": 8, "group": 3})],
        vec![three.clone(), json!({"region": 8, "truncated_index": 0})],
        vec![
            json!({"region": 3, "truncated_index": 20, "truncated_term": 2}),
            eight.clone(),
        ],
    ] {
        refusals += &places.refusal(LAYOUT, &format!("{KEYS} {}", states(&places, &lines)));
    }
    let file = states(&places, &[three, eight]);
    refusals += &places.refusal(LAYOUT, &format!("{} {file}", KEYS.replace("commit", "50")));

    expect![[r#"
        raft-rocks-ctl: the source has the regions [3, 8]; give the values of each in a file with --states, or import one with --region
        raft-rocks-ctl: DIR/states.json: region 8 of the source has no line; add its values, or {"region": 8, "skip": true} if it is no group
        raft-rocks-ctl: DIR/states.json: region 3 has two lines
        raft-rocks-ctl: DIR/states.json: two regions become group 3
        raft-rocks-ctl: region 8: the start of the log is unknown, because raft-engine can forget a compaction; give --truncated-index and --truncated-term of the last entry that the application has compacted or applied, or 0 and 0 if it has compacted none
        raft-rocks-ctl: region 3: the entries [21, 40) are missing; if they are applied, give index and term of the last applied entry as --truncated-index and --truncated-term
        raft-rocks-ctl: DIR/states.json: each region has its own applied index; give it in the file instead of --applied
    "#]].assert_eq(&refusals);

    places.imported(LAYOUT, &format!("{KEYS} {file}"));
    assert_imported(&places.store, 1, &entries[..50]);
    assert_imported(&places.store, 3, &entries[39..]);

    places.imported(
        LAYOUT,
        &format!("{KEYS} --region 3 --truncated-index 90 --truncated-term 2"),
    );
    assert_imported(&places.store, 3, &entries[90..]);
}

#[test]
fn file_of_states_is_read_with_a_byte_order_mark_or_its_encoding_is_named() {
    let line = json!({"region": 3, "truncated_index": 0, "truncated_term": 0});
    let marked = format!("\u{feff}{line}\r\n");
    let utf_16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));

    for bytes in [marked.into_bytes(), utf_16] {
        let places = Places::new();
        let expected = random_entries(1..11);
        put_region(&engine(&places.source), 3, &expected, 10);
        let options = format!("{KEYS} {}", states(&places, &[]));
        let file = places.store.with_file_name("states.json");

        fs::write(&file, b"{\"r\xe9gion\": 3}").unwrap();
        let refusal = places.refusal(LAYOUT, &options);
        assert!(refusal.contains("not valid UTF-8"), "{refusal}");

        fs::write(&file, bytes).unwrap();
        places.imported(LAYOUT, &options);
        assert_imported(&places.store, 3, &expected);
    }
}

#[test]
fn import_requires_states_that_raft_engine_lacks() {
    let places = Places::new();
    let entries = random_entries(1..101);
    put_region(&engine(&places.source), 3, &entries, 90);
    let hard = "--term 7 --vote 1 --commit 60";
    let conf = "--voters 1,2,3";
    let start = "--truncated-index 0 --truncated-term 0";

    let refused = [
        format!("{conf} --applied 60 {start}"),
        format!("{hard} --applied 60 {start}"),
        format!("{hard} {conf} {start}"),
        format!("{hard} {conf} --applied 60"),
        format!("{hard} {conf} --applied 200 {start}"),
        format!("{hard} {conf} --applied 60 {start} --last-index 0"),
        format!("{hard} {conf} --learners 3 --applied 60 {start}"),
        format!("--term 1 --vote 1 --commit 60 {conf} --applied 60 {start}"),
        format!("--hard-state-key 0177 {conf} --applied 60 {start}"),
        format!("--hard-state-key 017 {conf} --applied 60 {start}"),
        format!("--region 4 {hard} {conf} --applied 60 {start}"),
        format!("--term 7 {conf} --applied 60 {start}"),
    ];
    let refusals = refused.map(|options| places.refusal(LAYOUT, &options));

    expect![[r#"
        raft-rocks-ctl: region 3: the hard state is unknown; give --hard-state-key, or --term, --vote and --commit (a node without its vote may vote twice in a term)
        raft-rocks-ctl: region 3: the members are unknown; give --conf-state-key or --voters
        raft-rocks-ctl: region 3: the applied index is unknown; give --applied, an index or "commit"
        raft-rocks-ctl: region 3: the start of the log is unknown, because raft-engine can forget a compaction; give --truncated-index and --truncated-term of the last entry that the application has compacted or applied, or 0 and 0 if it has compacted none
        raft-rocks-ctl: region 3: group 3: commit index 200 lies outside the log, 0 to 100
        raft-rocks-ctl: region 3: the log ends at 100, not at 0; correct --last-index, or name the directory with the newest files with --spill-dir
        raft-rocks-ctl: region 3: group 3: the voters [1, 2, 3] and the learners [3] are no configuration
        raft-rocks-ctl: group 3: the node's term, 1, is below term 2 of its last entry, so a vote may be lost; give --term instead of the stored hard state
        raft-rocks-ctl: region 3: no key 0177
        raft-rocks-ctl: region 3: a key must consist of pairs of hexadecimal digits
        raft-rocks-ctl: no region 4; the source has [3]; if the region has no keys and is compacted to its end, confirm that with --last-index
        error: the following required arguments were not provided:
    "#]].assert_eq(&refusals.concat());

    places.imported(
        LAYOUT,
        &format!("{hard} {conf} --applied 50 {start} --region 3 --group 0"),
    );
    assert_imported(&places.store, 0, &entries);
    let storage = open(&places.store).group(0).unwrap();
    assert_eq!(storage.hard_state(), hard_state(7, 1, 60));
    assert_eq!(
        (storage.conf_state(), storage.applied_index()),
        (members(), 50)
    );
}

/// Leaves entries 1 to 10 of term 1 in the rewritten files, although `newer` has replaced them and
/// the log is compacted up to 8.
fn forget_compaction(dir: &Path, newer: &[Entry], commit: u64) {
    let source = engine(dir);
    put_region(&source, 3, &entries(1..11, 1), 4);
    purge(&source);
    put_region(&source, 3, newer, commit);
    source.compact_to(3, 9);
    purge(&source);
    drop(source);
    assert_eq!(engine(dir).first_index(3), Some(1), "the library remembers");
}

/// Regression: the replaced entries 5 to 8 were imported as committed ones, and a follower applied
/// them.
#[test]
fn import_leaves_out_entries_of_a_forgotten_compaction() {
    let places = Places::new();
    forget_compaction(&places.source, &entries(5..13, 2), 12);
    assert!(
        places
            .refusal(LAYOUT, KEYS)
            .contains("--truncated-index and --truncated-term")
    );
    for index in [8, 10] {
        places.imported(
            LAYOUT,
            &format!("{KEYS} --truncated-index {index} --truncated-term 2"),
        );
        assert_imported(&places.store, 3, &entries(index + 1..13, 2));
        assert_eq!(
            open(&places.store)
                .group(3)
                .unwrap()
                .term_at(index)
                .unwrap(),
            2
        );
    }
}

#[test]
fn import_leaves_out_replaced_entries_after_an_empty_log() {
    let places = Places::new();
    forget_compaction(&places.source, &entries(5..9, 2), 8);
    let options = format!("{KEYS} --truncated-index 8 --truncated-term 2");

    expect![[r#"
        raft-rocks-ctl: region 3: entry 8 has term 1 in the source, but the truncated term is 2; if --truncated-term is right, the entries after 8 may be replaced ones: give the application's --last-index, which is 8 if its log is empty
    "#]].assert_eq(&places.refusal(LAYOUT, &options));
    places.imported(LAYOUT, &format!("{options} --last-index 8"));
    assert_eq!(open(&places.store).group(3).unwrap().log_range(), 9..9);
}

#[test]
fn import_accepts_a_region_that_is_compacted_to_its_end() {
    let places = Places::new();
    let source = engine(&places.source);
    put_region(&source, 3, &entries(1..11, 2), 10);
    put_region(&source, 4, &entries(1..11, 2), 10);
    write(&source, |batch| add_entries(batch, 5, &entries(1..11, 2)));
    source.compact_to(3, 11);
    source.compact_to(5, 11);
    drop(source);

    let lines = [
        json!({"region": 3, "truncated_index": 10, "truncated_term": 2}),
        json!({"region": 4, "truncated_index": 0, "truncated_term": 0}),
        json!({"region": 5, "truncated_index": 10, "truncated_term": 2, "last_index": 10,
               "term": 2, "vote": 2, "commit": 10, "voters": [1, 2, 3]}),
    ];
    places.imported(LAYOUT, &format!("{KEYS} {}", states(&places, &lines)));
    assert_imported(&places.store, 4, &entries(1..11, 2));
    for group in [3, 5] {
        let storage = open(&places.store).group(group).unwrap();
        assert_eq!(
            (storage.log_range(), storage.term_at(10).unwrap()),
            (11..11, 2)
        );
        assert_eq!(storage.hard_state(), hard_state(2, 2, 10));
    }
}

/// Writes the votes of terms 1 to 20, and returns the only file.
fn twenty_votes(dir: &Path) -> PathBuf {
    let source = engine(dir);
    put_region(&source, 3, &entries(1..4, 1), 3);
    (2..=20).for_each(|term| vote(&source, 3, term, 3));
    files(dir, ".raftlog").remove(0)
}

/// Regression: the library cut the file at the changed bit, and term 20 became 5.
#[test]
fn import_refuses_corruption_before_valid_writes() {
    let places = Places::new();
    let file = twenty_votes(&places.source);
    let sound = fs::read(&file).unwrap();
    // These offsets cover the header of the file, and more than one whole batch.
    for at in [0, 60, 68, 90].into_iter().chain(400..450) {
        common::flip_bit(&file, at);
        let refusal = places.refusal(LAYOUT, &format!("{WHOLE} --accept-torn-tail"));
        assert!(refusal.contains("is corrupt at byte"), "{at}: {refusal}");
        fs::write(&file, &sound).unwrap();
    }
}

#[test]
fn import_drops_a_torn_write_only_on_request() {
    let places = Places::new();
    let file = twenty_votes(&places.source);
    let bytes = fs::read(&file).unwrap();
    fs::write(&file, &bytes[..bytes.len() - 5]).unwrap();
    let refusal = places.refusal(LAYOUT, WHOLE);
    let report = places.imported(LAYOUT, &format!("{WHOLE} --accept-torn-tail"));

    expect![[r#"
        raft-rocks-ctl: the last 40 of 1065 bytes of DIR/source/0000000000000001.raftlog are no complete write; if the node was killed or lost power, add --accept-torn-tail; otherwise the file is corrupt: replace the node instead of importing it (docs/store/migration.md)
        raft-rocks-ctl: dropped the last 40 of 1065 bytes of DIR/source/0000000000000001.raftlog
    "#]].assert_eq(&(refusal + &report));
    assert_eq!(stored_hard_state(&places, 3).term, 19);
}

/// The compression of a batch has no checksum, and the library panics at offsets beyond the
/// compressed entries.
#[test]
fn import_refuses_a_batch_with_another_compression() {
    let places = Places::new();
    let texts = [1, 2, 3].map(|index| common::entry(index, 1, "text".repeat(2500)));
    put_region(&engine(&places.source), 3, &texts, 3);
    let file = files(&places.source, ".raftlog").remove(0);
    let mut bytes = fs::read(&file).unwrap();
    // The file's header has 69 bytes, and the compression follows 7 bytes of the batch's length.
    bytes[69 + 7] ^= 1;
    fs::write(&file, bytes).unwrap();

    expect![[r#"
        raft-rocks-ctl: region 3: reading entry 1: the files contradict each other; replace the node instead of importing it (docs/store/migration.md)
    "#]].assert_eq(&places.refusal(LAYOUT, WHOLE));
}

#[test]
fn import_refuses_a_running_raft_engine() {
    let places = Places::new();
    let source = engine(&places.source);
    put_region(&source, 3, &entries(1..4, 1), 3);
    places.assert_in_use(LAYOUT, &format!("{WHOLE} --accept-torn-tail"));
    vote(&source, 3, 2, 3);
    drop(source);
    places.imported(LAYOUT, WHOLE);
    assert_eq!(stored_hard_state(&places, 3).term, 2);
}

/// Writes one vote of the terms 1 to 20 to each file, and returns the files.
fn vote_in_each_file(dir: &Path) -> Vec<PathBuf> {
    let source = engine(dir);
    put_region(&source, 3, &entries(1..4, 1), 3);
    for term in 2..=20 {
        fill_files(&source, FILE_BYTES, 1);
        vote(&source, 3, term, 3);
    }
    files(dir, ".raftlog")
}

/// The library uses its second directory when the disk of the first one is full.
#[test]
fn import_reads_the_spill_directory() {
    let places = Places::new();
    let spill = places.source.with_file_name("spill");
    fs::create_dir(&spill).unwrap();
    for file in &vote_in_each_file(&places.source)[12..] {
        fs::rename(file, spill.join(file.file_name().unwrap())).unwrap();
    }
    let mut config = config(&places.source, FILE_BYTES);
    config.spill_dir = Some(spill.to_str().unwrap().to_owned());
    drop(reopen(&config));
    let before = common::fingerprint(&spill);
    places.imported(LAYOUT, &format!("{WHOLE} --spill-dir {}", spill.display()));
    assert_eq!(stored_hard_state(&places, 3).term, 20);
    assert!(common::fingerprint(&spill) == before);
    let help = common::ctl(words("import raft-engine --help")).stdout;
    assert!(help.contains("the node would lose votes"), "{help}");
}

/// The library ignores all files before a gap.
///
/// Regression: the import ignored symbolic links.
#[test]
fn import_refuses_a_gap_in_the_files() {
    let places = Places::new();
    let file = vote_in_each_file(&places.source).remove(7);
    let moved = places.source.with_file_name("moved");
    fs::rename(&file, &moved).unwrap();

    expect![[r#"
        raft-rocks-ctl: 0000000000000008.raftlog is missing; if it is in a spill-dir, name that with --spill-dir; if no file was lost and the node was once killed, raft-engine has purged it and all older files: add --skip-purged-files
    "#]].assert_eq(&places.refusal(LAYOUT, WHOLE));
    std::os::unix::fs::symlink(moved, file).unwrap();
    places.imported(LAYOUT, WHOLE);
    assert_eq!(stored_hard_state(&places, 3).term, 20);
}

/// TiKV wraps the hard state in its `RaftLocalState`, starts logs after index 5 of term 5, and
/// keeps the identity of the store in region 0.
#[test]
fn import_takes_the_states_of_tikv_by_value() {
    let places = Places::new();
    let source = engine(&places.source);
    let hard = hard_state(6, 3, 9).write_to_bytes().unwrap();
    let local_state = [&[0x0a, hard.len() as u8][..], &hard, &[0x10, 10]].concat();
    write(&source, |batch| {
        batch.put(0, vec![2], vec![8, 1]).unwrap();
        batch.put(2, HARD_STATE.to_vec(), local_state).unwrap();
        add_entries(batch, 2, &entries(6..11, 6));
    });
    drop(source);
    let start = "--region 2 --voters 3 --applied 5 --truncated-index 5 --truncated-term 5";

    expect![[r#"
        raft-rocks-ctl: region 2: key 01 contains no eraftpb.HardState; give --term, --vote and --commit instead of the key
    "#]].assert_eq(&places.refusal(LAYOUT, &format!("{start} --hard-state-key 01")));

    let lines = [
        json!({"region": 0, "skip": true}),
        json!({"region": 2, "term": 6, "vote": 3, "commit": 9, "voters": [3], "applied": 5,
               "truncated_index": 5, "truncated_term": 5, "last_index": 10}),
    ];
    for options in [
        format!("{start} --term 6 --vote 3 --commit 9"),
        states(&places, &lines),
    ] {
        places.imported(LAYOUT, &options);
        assert_imported(&places.store, 2, &entries(6..11, 6));
        assert_eq!(stored_hard_state(&places, 2), hard_state(6, 3, 9));
    }
}

/// Regression: the hard state of term 7 decoded as the voters [7].
#[test]
fn import_refuses_the_key_of_another_record() {
    let places = Places::new();
    put_region(&engine(&places.source), 3, &entries(1..4, 7), 3);
    let as_conf = places.refusal(LAYOUT, &WHOLE.replace("02", "01"));
    let as_hard = places.refusal(LAYOUT, &WHOLE.replace("01", "02"));

    expect![[r#"
        raft-rocks-ctl: region 3: key 01 may contain a hard state instead of a configuration; give --voters and --learners instead of the key
        raft-rocks-ctl: region 3: key 02 contains no eraftpb.HardState; give --term, --vote and --commit instead of the key
    "#]].assert_eq(&(as_conf + &as_hard));

    places.imported(
        LAYOUT,
        &WHOLE.replace("--conf-state-key 02", "--voters 1,2,3"),
    );
    assert_eq!(
        open(&places.store).group(3).unwrap().conf_state(),
        members()
    );
}

/// Regression: each of these imports was "copied and compared". The node then voted wrongly, or did
/// not start.
#[test]
fn import_refuses_states_that_the_source_or_raft_contradicts() {
    let places = Places::new();
    let source = engine(&places.source);
    put_region(&source, 3, &entries(1..11, 6), 10);
    let sole_voter = ConfState::from(([6], [])).write_to_bytes().unwrap();
    write(&source, |batch| batch.put(3, vec![3], sole_voter).unwrap());
    drop(source);

    let with = |field: &str, value: Value| {
        let mut line = json!({"region": 3, "truncated_index": 10, "truncated_term": 6, "voters": [1], "learners": [2]});
        line[field] = value;
        format!("{KEYS} {}", states(&places, &[line]))
    };

    for (field, value, evidence) in [
        ("truncated_term", json!(3), "does not confirm"),
        ("truncated_index", json!(1000), "does not confirm"),
        ("auto_leave", json!(true), "contradict"),
        ("learners_next", json!([4]), "contradict"),
        ("voters_outgoing", json!([2]), "contradict"),
    ] {
        let refusal = places.refusal(LAYOUT, &with(field, value));
        assert!(refusal.contains(evidence), "{refusal}");
    }
    let refusal = places.refusal(LAYOUT, &WHOLE.replace("key 01", "key 03"));
    assert!(refusal.contains("may contain a configuration"), "{refusal}");
    places.imported(LAYOUT, &with("voters_outgoing", json!([4])));
}

/// An application of raft-engine.
struct Application {
    config: Config,
    regions: Vec<Region>,
    was_killed: bool,
}

struct Region {
    id: u64,
    model: Model,
    /// Whether only the application's last index tells that the entries after the truncated one are
    /// replaced.
    needs_last_index: bool,
}

impl Application {
    fn new(dir: &Path, random: &mut Rng) -> Application {
        let mut config = config(dir, 1 << random.u8(9..13));
        config.batch_compression_threshold = ReadableSize(random.u64(..400));
        config.format_version = [Version::V1, Version::V2, Version::V2][random.usize(..3)];
        config.enable_log_recycle = config.format_version == Version::V2 && random.u8(..4) > 0;
        config.prefill_for_recycle = config.enable_log_recycle && random.u8(..4) == 0;
        let region = |id| Region {
            id,
            model: Model::new(),
            needs_last_index: false,
        };
        Application {
            config,
            regions: (1..random.u64(2..7)).map(region).collect(),
            was_killed: false,
        }
    }

    /// Starts the application, and runs random operations.
    fn run(&mut self, random: &mut Rng) -> Engine {
        let engine = reopen(&self.config);
        for region in &self.regions {
            region.write(&engine, &Change::None);
        }
        for _ in 0..random.u8(10..100) {
            let at = random.usize(..self.regions.len());
            let region = &mut self.regions[at];
            match random.u8(..100) {
                0..15 => {
                    fill_files(&engine, self.config.target_file_size.0, random.u64(1..14));
                    engine.purge_expired_files().unwrap();
                }
                15 => {
                    write(&engine, |batch| {
                        batch.add_command(region.id, Command::Clean)
                    });
                    region.model = Model::new();
                    region.write(&engine, &Change::None);
                }
                _ => region.step(&engine, random),
            }
        }
        engine
    }

    /// Closes the engine, or leaves its files as a killed process does. Returns whether it was
    /// killed.
    fn stop(&mut self, engine: Engine, random: &mut Rng) -> bool {
        if random.u8(..3) > 0 {
            return false;
        }
        let dir = PathBuf::from(&self.config.dir);
        let newest = || files(&dir, ".raftlog").pop().unwrap();
        let file = newest();
        let before = fs::read(newest()).unwrap();

        // This vote is torn or lost, and so not acknowledged.
        vote(&engine, 1, u64::MAX, 0);
        let torn = newest();
        let mut bytes = fs::read(newest()).unwrap();
        if torn == file {
            let differs = |at: &usize| before.get(*at) != bytes.get(*at);
            let changed: Vec<usize> = (0..bytes.len()).filter(differs).collect();
            let end = changed[random.usize(..changed.len())];
            bytes = [&bytes[..end], before.get(end..).unwrap_or_default()].concat();
        } else {
            bytes.truncate(random.usize(..80));
        }

        crate::kill(&dir, engine);
        fs::write(torn, bytes).unwrap();
        self.was_killed = true;
        true
    }
}

impl Region {
    fn step(&mut self, engine: &Engine, random: &mut Rng) {
        let truncated = self.model.truncated;
        let last = self.model.last();
        let change = self.model.step(random);
        // After a forgotten compaction, the library panics at an append beyond its old entries.
        if engine
            .last_index(self.id)
            .is_some_and(|end| end < truncated)
        {
            engine.compact_to(self.id, truncated + 1);
        }

        match change {
            Change::Append(_) => self.needs_last_index = false,
            Change::Install if random.bool() => {
                write(engine, |batch| batch.add_command(self.id, Command::Clean))
            }
            Change::Install => self.needs_last_index = true,
            Change::Compact => self.needs_last_index |= engine.last_index(self.id) > Some(last),
            Change::None => {}
        }
        self.write(engine, &change);
    }

    fn write(&self, engine: &Engine, change: &Change) {
        let index = self.model.truncated + 1;
        write(engine, |batch| {
            match change {
                Change::None => {}
                Change::Append(entries) => add_entries(batch, self.id, entries),
                Change::Compact | Change::Install => {
                    batch.add_command(self.id, Command::Compact { index })
                }
            }
            add_states(
                batch,
                self.id,
                &self.model.hard_state,
                &self.model.conf_state,
            );
        });
    }
}

#[test]
fn import_of_random_raft_engine_equals_the_model() {
    model::for_each_seed(LAYOUT, 4, random_case);
}

fn random_case(random: &mut Rng) -> Vec<&'static str> {
    let places = Places::in_memory();
    let mut met = Vec::new();
    let mut application = Application::new(&places.source, random);
    let mut is_killed = false;
    for _ in 0..random.u8(1..5) {
        let engine = application.run(random);
        if random.u8(..8) == 0 {
            places.assert_in_use(LAYOUT, WHOLE);
            met.push("running");
        }
        is_killed = application.stop(engine, random);
    }

    let regions = &application.regions;
    // One in four imported logs starts after the applied entry instead of the truncated one.
    let start =
        |region: &Region| [region.model.truncated, region.model.applied][random.usize(..4) / 3];
    let starts: Vec<u64> = regions.iter().map(start).collect();
    let line = |(region, start): (&Region, &u64)| {
        let model = &region.model;
        json!({"region": region.id, "truncated_index": start, "truncated_term": model.term(*start),
               "applied": model.applied, "last_index": region.needs_last_index.then(|| model.last())})
    };
    let mut lines: Vec<Value> = regions.iter().zip(&starts).map(line).collect();
    let mut options = format!("{KEYS} {}", states(&places, &lines));

    let assert_equals_model = || {
        let store = open(&places.store);
        assert_eq!(store.groups().unwrap().len(), regions.len());
        for (region, start) in regions.iter().zip(&starts) {
            region
                .model
                .assert_equals(&store.group(region.id).unwrap(), *start);
        }
    };

    // The user follows each remedy whose condition holds.
    let report = loop {
        let output = places.import(LAYOUT, &options);
        let advises = |flag: &str| output.stderr.contains(flag) && !options.contains(flag);
        let is_named = |line: &&mut Value| {
            let name = format!("region {}: ", line["region"]);
            output.stderr.lines().last().unwrap().contains(&name)
        };

        if output.code == 0 {
            break output.stderr;
        } else if advises("--accept-torn-tail") && is_killed {
            options += " --accept-torn-tail";
            met.push("torn tail");
        } else if advises("--skip-purged-files") && application.was_killed {
            options += " --skip-purged-files";
            met.push("purged files");
        } else {
            let line = lines.iter_mut().find(is_named);
            let line = line.unwrap_or_else(|| panic!("{output}"));
            let model = &regions[line["region"].as_u64().unwrap() as usize - 1].model;

            if advises("--vote") && line["term"].is_null() {
                let HardState {
                    term, vote, commit, ..
                } = model.hard_state;
                line["term"] = term.into();
                line["vote"] = vote.into();
                line["commit"] = commit.into();
                met.push("hard state by value");
            } else {
                assert!(
                    advises("--last-index") && line["last_index"].is_null(),
                    "{output}"
                );
                line["last_index"] = model.last().into();
                met.push("replaced tail");
            }

            states(&places, &lines);
        }
    };

    assert_equals_model();
    met.extend(
        has_replaced_entries(&application).then_some("forgotten compaction of replaced entries"),
    );

    let queues = [".raftlog", ".rewrite"].map(|queue| files(&places.source, queue));
    let inner = queues
        .iter()
        .filter_map(|queue| queue.get(1..queue.len() - 1));
    let deletable: Vec<PathBuf> = inner.flatten().cloned().collect();
    let newest = queues
        .iter()
        .map(|queue| queue.last().unwrap().clone())
        .collect();
    let corruptible = if random.bool() {
        queues.concat()
    } else {
        newest
    };
    model::corrupt(&corruptible, &deletable, random);
    met.push(places.import_corrupt(LAYOUT, &options, &report, assert_equals_model));
    met
}

/// Returns whether the library, on a copy of the directory, returns a compacted entry that a leader
/// has replaced.
fn has_replaced_entries(application: &Application) -> bool {
    let copy = raft_rocks_testkit::scratch().unwrap();
    common::copy_store(Path::new(&application.config.dir), copy.path());
    let engine = reopen(&config(copy.path(), 1 << 10));
    application.regions.iter().any(|Region { id, model, .. }| {
        (1..=model.truncated).any(|index| {
            let entry = engine.get_entry::<Message>(*id, index).unwrap();
            entry.is_some_and(|entry| {
                entry.get_unknown_fields().get(TERM_FIELD).unwrap().varint != [model.term(index)]
            })
        })
    })
}
