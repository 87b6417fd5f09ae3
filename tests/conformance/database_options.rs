//! The options that `open_with_db` accepts in a database of the application.
//!
//! `src/db/borrowed/options/table.rs` classifies each option of RocksDB. The store refuses a
//! *doubtful* value unless `accepted_db_options` names the option, and always refuses an *unsafe*
//! one. The values that the table calls tested run here against the model of the storage.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use raft_rocks::internal::Reason;
use raft_rocks::rocksdb::statistics::Ticker;
use raft_rocks::rocksdb::{self, CompactionDecision, DB, Env, ErrorKind, Options};
use raft_rocks::{Error, RaftStore};
use raft_rocks_testkit::model::{
    ACCEPTED, DOUBTFUL, LOG_FAMILY, Run, SETTINGS_BYTES, STEP_BYTES, Script, UNSAFE, check,
    open_database,
};
use raft_rocks_testkit::scratch;

use crate::common::unsynced;
use raft_rocks_testkit::environment::{seed, some_of, var};
use table::{Class, classes};

#[path = "../../src/db/borrowed/options/table.rs"]
mod table;

/// The fixed steps that run under each set of options, before the random ones. `script.rs` of the
/// model explains the bytes.
#[rustfmt::skip]
const LIFE_CYCLE: [[u8; STEP_BYTES]; 40] = {
    const APPEND_85: [u8; STEP_BYTES] = [0, 0, 0, 0, 255, 0, 120, 0, 0, 0, 0, 0];
    const APPEND_6: [u8; STEP_BYTES] = [0, 0, 0, 0, 5, 0, 9, 0, 0, 0, 0, 0];
    const REPLACE_68: [u8; STEP_BYTES] = [0, 0, 0, 240, 0, 150, 9, 0, 0, 0, 0, 0];
    const REPLACE_4: [u8; STEP_BYTES] = [0, 0, 0, 155, 0, 150, 9, 0, 0, 0, 0, 0];
    const FILL_MEMTABLE: [u8; STEP_BYTES] = [0, 0, 0, 0, 208, 0, 255, 0, 0, 0, 0, 0];
    const CLOSE: [u8; STEP_BYTES] = [244, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const VOTE: [u8; STEP_BYTES] = [88, 0, 0, 0, 0, 0, 0, 21, 0, 0, 0, 0];
    const SNAPSHOT: [u8; STEP_BYTES] = [180, 0, 0, 0, 0, 0, 0, 0, 0, 15, 0, 240];
    const COMPACT: [u8; STEP_BYTES] = [158, 0, 0, 0, 0, 0, 0, 0, 0, 12, 0, 0];
    const INSTALL: [u8; STEP_BYTES] = [198, 0, 0, 0, 0, 150, 0, 0, 0, 2, 0, 9];
    const FLUSH: [u8; STEP_BYTES] = [76, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const COMPACT_TABLES: [u8; STEP_BYTES] = [76, 0, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const KILL: [u8; STEP_BYTES] = [244, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    const DESTROY: [u8; STEP_BYTES] = [254, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    [
        // The newest WAL is empty at these opens, and may be a recycled one.
        FLUSH, APPEND_6, FLUSH, CLOSE, CLOSE, APPEND_6, FLUSH, APPEND_6, FLUSH, KILL, APPEND_6, KILL, DESTROY,
        FILL_MEMTABLE, FILL_MEMTABLE, FILL_MEMTABLE, DESTROY, VOTE, CLOSE, DESTROY,
        VOTE, APPEND_85, REPLACE_68, APPEND_6, KILL, REPLACE_4, APPEND_6, FLUSH, SNAPSHOT, COMPACT,
        COMPACT_TABLES, INSTALL, APPEND_6, FLUSH, VOTE, KILL, DESTROY, APPEND_6, VOTE, KILL,
    ]
};

fn options_files(path: &Path) -> BTreeSet<PathBuf> {
    let files = fs::read_dir(path).unwrap().map(|file| file.unwrap());
    let options = files.filter(|file| file.file_name().to_str().unwrap().starts_with("OPTIONS-"));
    options.map(|file| file.path()).collect()
}

/// Edits the newest `OPTIONS` file, from which the store learns the options. The running database
/// is not affected.
fn edit_options(path: &Path, edit: impl FnOnce(String) -> String) {
    let file = options_files(path).pop_last().unwrap();
    fs::write(&file, edit(fs::read_to_string(&file).unwrap())).unwrap();
}

/// Returns the options that RocksDB has recorded for the database and the log's family.
fn recorded(path: &Path) -> BTreeMap<String, String> {
    let text = fs::read_to_string(options_files(path).last().unwrap()).unwrap();
    let family = format!("{LOG_FAMILY:?}]");
    let sections = text.split("\n[");
    let sections = sections.filter(|text| text.starts_with("DBOptions") || text.contains(&family));
    let options = sections
        .flat_map(str::lines)
        .filter_map(|line| line.trim().split_once('='));
    options
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

fn classified() -> impl Iterator<Item = (&'static str, Class)> {
    [table::DATABASE, table::FAMILY, table::TABLE]
        .into_iter()
        .flat_map(classes)
}

/// Returns the name of the first option in a text such as `table.name=value;other=value`.
fn first_name(options: &str) -> &str {
    options
        .trim_start_matches("table.")
        .split('=')
        .next()
        .unwrap()
}

/// Opens a store in `db`, and accepts the risk of the options in `accepted`.
fn open(db: &Arc<DB>, accepted: &[&str]) -> raft_rocks::Result<RaftStore> {
    let options = unsynced().with_accepted_db_options(accepted.iter().copied());
    RaftStore::open_or_create_with_db(Arc::clone(db), LOG_FAMILY, options)
}

/// Asserts that the store refuses `name` and writes nothing, and returns the error's field.
fn refusal(db: &Arc<DB>, name: &str, accepted: &[&str]) -> &'static str {
    let before = db.latest_sequence_number();
    let opened = open(db, accepted);
    let Err(Error(Reason::InvalidArgument { field, reason })) = opened else {
        panic!("{name} is not refused: {opened:?}");
    };
    assert!(reason.contains(name), "{name}: {reason}");
    assert_eq!(db.latest_sequence_number(), before, "{name}");
    field
}

/// Asserts that the store opens if the caller accepts the option `name`, but not if the caller
/// accepts only another one.
fn assert_doubtful(db: &Arc<DB>, name: &str) {
    assert_eq!(refusal(db, name, &["another"]), "accepted_db_options");
    open(db, &[name]).unwrap();
}

/// Asserts that the store refuses the option `name` even if the caller accepts it, and that the
/// error does not point to `accepted_db_options`.
fn assert_unsafe(db: &Arc<DB>, name: &str) {
    assert_ne!(refusal(db, name, &[name, "OPTIONS"]), "accepted_db_options");
}

/// Opens a database whose `family` has other options than RocksDB's defaults.
fn database(path: &Path, family: &str, set: impl FnOnce(&mut Options)) -> Arc<DB> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    set(&mut options);
    let families = BTreeMap::from([(LOG_FAMILY, Options::default()), (family, options.clone())]);
    Arc::new(DB::open_cf_with_opts(&options, path, families).unwrap())
}

/// The table must list exactly the options that RocksDB writes to its `OPTIONS` file. If this test
/// fails after an upgrade of RocksDB, read the documentation of each new option and classify it.
#[test]
fn table_classifies_each_option_of_rocksdb_once() {
    let dir = scratch().unwrap();
    let _db = open_database(dir.path(), "").unwrap();
    let mut options: BTreeSet<String> = recorded(dir.path()).into_keys().collect();

    // RocksDB omits empty values.
    let empty = "compression_per_level daily_offpeak_time_utc db_log_dir listeners \
                 table_properties_collectors wal_dir";
    options.extend(empty.split(' ').map(str::to_owned));
    assert!(classes(table::OTHER_FAMILY).all(|(name, _)| options.contains(name)));

    for (name, _) in classified() {
        assert!(
            options.remove(name),
            "{name} is listed twice, or RocksDB has removed it"
        );
    }
    assert!(options.is_empty(), "unclassified: {options:?}");
}

/// Runs the model with `options`, and returns the values that RocksDB has used.
fn run_model(options: &str, random: &mut fastrand::Rng) -> BTreeMap<String, String> {
    let mut bytes = vec![0; SETTINGS_BYTES];
    // Switch the entry cache off, so that RocksDB serves every read.
    bytes[0] = 1;
    // `FsyncPolicy::Always`, because options change how RocksDB syncs.
    bytes[3] = 1;
    bytes.extend(LIFE_CYCLE.as_flattened());
    bytes.extend((0..20 * STEP_BYTES).map(|_| random.u8(..)));

    let mut script = Script::from_bytes(&bytes);
    assert!(format!("{:?}", script.settings).contains("fsync: Always"));
    script.settings.database = Some(options.to_owned());

    // Before Linux 6.6, a file system in memory has no direct I/O.
    let dir = if options.contains("use_direct") {
        tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
    } else {
        scratch().unwrap()
    };
    let run = check(&script, dir.path());
    assert!(matches!(run, Ok(Run::Complete)), "{options}: {run:?}");
    recorded(&dir.path().join("store"))
}

fn has_zstd() -> bool {
    let dir = scratch().unwrap();
    open_database(dir.path(), "compression=kZSTD").is_ok()
}

/// Runs the model under each accepted set of RocksDB options, and checks that these runs cover
/// every value that the table calls tested. Appends alone would not do: in-place updates, for
/// example, lose only replaced entries.
#[test]
fn tested_values_match_the_model() {
    let mut random = fastrand::Rng::with_seed(seed());
    let mut runs = vec![run_model("", &mut random)];
    for _ in 0..var("RAFT_ROCKS_OPTION_ROUNDS").unwrap_or(1) {
        runs.extend(
            ACCEPTED
                .iter()
                .map(|options| run_model(options, &mut random)),
        );
    }

    for (name, class) in classified() {
        let values = runs
            .iter()
            .map(|run| run.get(name).map_or("", String::as_str));
        let values: BTreeSet<&str> = values.collect();
        match class {
            Class::Irrelevant => {}

            // RocksDB ignores the option without zstd. The prebuilt library has zstd, but a
            // compiled one does not.
            _ if name == "wal_compression" && !has_zstd() => {
                assert_eq!(values, ["kNoCompression"].into())
            }
            Class::Tested => assert!(values.len() > 1, "{name} ran only with {values:?}"),
            Class::Doubtful(tested, _) | Class::Unsafe(tested, _) => {
                assert_eq!(values, tested.iter().copied().collect(), "{name}");
            }
        }
    }
}

/// Repeats the model with recycled WALs, which RocksDB's own crash tests exclude, and which have
/// failed in combination with `allow_2pc`.
#[test]
fn tested_values_match_the_model_with_recycled_logs() {
    let mut random = fastrand::Rng::with_seed(seed());
    for options in some_of(ACCEPTED) {
        run_model(&format!("recycle_log_file_num=2;{options}"), &mut random);
    }
}

/// Repeats the model with compressed WALs. These begin with a record that has no WAL number, which
/// made older versions of RocksDB refuse recycled ones.
#[test]
fn tested_values_match_the_model_with_wal_compression() {
    let mut random = fastrand::Rng::with_seed(seed());
    for options in some_of(ACCEPTED) {
        for recycled in [0, 2] {
            let wal = format!("wal_compression=kZSTD;recycle_log_file_num={recycled}");
            run_model(&format!("{wal};{options}"), &mut random);
        }
    }
}

#[test]
fn defaults_and_presets_of_rocksdb_are_accepted() {
    let presets: [fn(&mut Options); 6] = [
        |_| {},
        |options| options.optimize_for_point_lookup(8),
        |options| options.optimize_level_style_compaction(1 << 20),
        |options| options.optimize_universal_style_compaction(1 << 20),
        |options| options.prepare_for_bulk_load(),
        |options| {
            options.enable_statistics();
            options.set_ratelimiter(1 << 30, 100_000, 10);
            options.add_compact_on_deletion_collector_factory(100, 10, 0.5);
            options.set_merge_operator_associative("first", |_, old, _| old.map(<[u8]>::to_vec));
        },
    ];

    for set in presets {
        let dir = tempfile::tempdir().unwrap();
        open(&database(&dir.path().join("db"), LOG_FAMILY, set), &[]).unwrap();
    }

    // The log's column family may also be created after the database was opened.
    let dir = tempfile::tempdir().unwrap();
    #[allow(unused_mut, reason = "not needed with `multi-threaded-cf`")]
    let mut db = DB::open_default(dir.path().join("db")).unwrap();
    db.create_cf(LOG_FAMILY, &Options::default()).unwrap();
    open(&Arc::new(db), &[]).unwrap();
}

/// `accepted_db_options` cannot override an option that is known to lose data. For example,
/// `best_efforts_recovery` lost term, vote and log at each open, `inplace_update_support` lost the
/// entries after a long truncation, and `enable_blob_direct_write` acknowledged entries without a
/// sync.
#[test]
fn unsafe_values_are_refused_even_if_accepted() {
    for options in UNSAFE {
        let dir = scratch().unwrap();
        let db = open_database(&dir.path().join("db"), options).unwrap();
        assert_unsafe(&db, first_name(options));

        // The refused open has created nothing next to the database's directory.
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "{options}");
    }
}

/// Shows with RocksDB alone why `allow_2pc` is unsafe. An empty recycled WAL begins with a stale
/// record, at which recovery stops. The first reopen records that all families have left this WAL,
/// but the second reads it again and reports corruption.
#[test]
fn two_phase_commit_makes_rocksdb_refuse_a_recycled_log() {
    for has_2pc in [false, true] {
        let dir = scratch().unwrap();
        let options = format!("allow_2pc={has_2pc};recycle_log_file_num=2");
        let open = || open_database(&dir.path().join("db"), &options);

        // The first flush frees a WAL, and the second makes RocksDB reuse it.
        let db = open().unwrap();
        for _ in 0..2 {
            let family = db.cf_handle(LOG_FAMILY).unwrap();
            db.put_cf(&family, "key", "value").unwrap();
            db.flush_cf(&family).unwrap();
        }
        drop(db);

        // The first reopen always succeeds. The second fails only with `allow_2pc`.
        drop(open().unwrap());
        let kind = |e: io::Error| e.downcast::<rocksdb::Error>().unwrap().kind();
        let expected = has_2pc.then_some(ErrorKind::Corruption);
        assert_eq!(open().err().map(kind), expected);
    }
}

/// Each option is switched on in the `OPTIONS` file only, which the store reads. RocksDB itself
/// runs with its defaults.
#[test]
fn untested_values_are_refused() {
    let check = |name: &str, assert: fn(&Arc<DB>, &str)| {
        let dir = scratch().unwrap();
        let db = open_database(&dir.path().join("db"), "").unwrap();
        edit_options(db.path(), |text| {
            text.replace(&format!(" {name}=false"), &format!(" {name}=true"))
        });
        assert(&db, name);
    };

    check("allow_mmap_writes", assert_doubtful);
    check("two_write_queues", assert_doubtful);
    check("unordered_write", assert_doubtful);
    check("persist_stats_to_disk", assert_unsafe);
    check("partition_filters", assert_unsafe);
}

/// The open of an existing store must sync the WAL once, according to RocksDB's own statistics.
#[test]
fn existing_store_is_synced_at_open() {
    let dir = tempfile::tempdir().unwrap();

    // A clone of the options shares their statistics, and so gives access to RocksDB's counters.
    let mut statistics = Options::default();
    let db = database(&dir.path().join("db"), LOG_FAMILY, |options| {
        options.enable_statistics();
        statistics = options.clone();
    });
    open(&db, &[]).unwrap();

    let before = statistics.get_ticker_count(Ticker::WalFileSynced);
    let store = open(&db, &[]).unwrap();
    assert_eq!(
        statistics.get_ticker_count(Ticker::WalFileSynced),
        before + 1
    );

    // Other tests rely on the store's own count of syncs, so compare it with RocksDB's. Both must
    // have the sync of the open and this explicit one.
    store
        .group(0)
        .unwrap()
        .append(&crate::common::entries(1..2, 1))
        .unwrap();
    store.sync().unwrap();
    let counted = statistics.get_ticker_count(Ticker::WalFileSynced) - before;
    assert_eq!(store.stats().wal_syncs, 2);
    assert_eq!(counted, 2);
}

/// The store itself sets `disable_auto_compactions` after it finds corruption, so an open must
/// accept this option.
#[test]
fn suspended_compactions_are_accepted() {
    let dir = scratch().unwrap();
    let db = open_database(&dir.path().join("db"), "").unwrap();
    let family = db.cf_handle(LOG_FAMILY).unwrap();

    db.set_options_cf(&family, &[("disable_auto_compactions", "true")])
        .unwrap();
    open(&db, &[]).unwrap();
}

#[test]
fn doubtful_values_are_refused_unless_accepted() {
    for options in DOUBTFUL {
        let dir = scratch().unwrap();
        let db = open_database(&dir.path().join("db"), options).unwrap();
        assert_doubtful(&db, first_name(options));
    }
}

/// A database with an existing store is reopened with an unsafe option. The store must notice,
/// although earlier changes have left an `OPTIONS` file with a high number.
#[test]
fn options_are_checked_at_each_open() {
    for options in [
        "best_efforts_recovery=true",
        "min_tombstones_for_range_conversion=2",
        "row_cache",
    ] {
        let dir = scratch().unwrap();
        let path = dir.path().join("db");
        let db = open_database(&path, "").unwrap();
        open(&db, &[]).unwrap();

        // Each change raises the number of the file, without a record in the MANIFEST.
        for _ in 0..20 {
            db.set_options(&[("max_write_buffer_number", "3")]).unwrap();
        }
        drop(db);

        assert_unsafe(&open_database(&path, options).unwrap(), first_name(options));
    }
}

/// The `OPTIONS` file gets a made-up option, as a later version of RocksDB might write it.
#[test]
fn unknown_options_are_refused_unless_accepted() {
    // These lines are in the sections of the database, of a column family and of its SST files.
    for known in ["  use_fsync=", "  num_levels=", "  block_align="] {
        let dir = scratch().unwrap();
        let db = open_database(&dir.path().join("db"), "").unwrap();
        edit_options(db.path(), |text| {
            text.replace(known, &format!("  novelty=1\n{known}"))
        });
        assert_doubtful(&db, "novelty");
    }
}

/// The store cannot verify an option: its line is missing, the `OPTIONS` file is empty, deleted or
/// only in memory, or a compaction filter has no name.
#[test]
fn unrecorded_options_are_refused_unless_accepted() {
    let dir = scratch().unwrap();
    let db = open_database(&dir.path().join("db"), "").unwrap();

    edit_options(db.path(), |text| {
        text.replace("best_efforts_recovery=false", "")
    });
    assert_doubtful(&db, "best_efforts_recovery");

    edit_options(db.path(), |_| String::new());
    assert_doubtful(&db, "OPTIONS");

    options_files(db.path())
        .iter()
        .try_for_each(fs::remove_file)
        .unwrap();
    assert_doubtful(&db, "OPTIONS");

    let in_memory = |options: &mut Options| options.set_env(&Env::mem_env().unwrap());
    let db = database(&dir.path().join("memory"), LOG_FAMILY, in_memory);
    refusal(&db, "OPTIONS", &[]);

    let unnamed = |options: &mut Options| {
        options.set_compaction_filter(c"", |_, _, _| CompactionDecision::Remove);
    };
    let db = database(&dir.path().join("filter"), LOG_FAMILY, unnamed);
    refusal(&db, "compaction_filter", &[]);
}

/// The prefix `other.` sets an option on the column families that do not hold the log. FIFO
/// compaction is harmless there, but some other options are still doubtful or unsafe.
#[test]
fn other_families_are_refused_only_if_they_affect_the_store() {
    let dir = scratch().unwrap();
    let with = |text: &str| {
        let options = format!("allow_concurrent_memtable_write=false;other.{text}");
        open_database(&dir.path().join(first_name(text)), &options).unwrap()
    };

    open(&with("compaction_style=kCompactionStyleFIFO"), &[]).unwrap();
    for options in [
        "inplace_update_support=true",
        "preclude_last_level_data_seconds=3600",
        "preserve_internal_time_seconds=3600",
        "experimental_mempurge_threshold=1.0",
    ] {
        assert_doubtful(&with(options), first_name(options));
    }

    let conversion = "min_tombstones_for_range_conversion=2";
    let blobs = "enable_blob_direct_write=true;other.enable_blob_files=true";
    for options in [conversion, blobs] {
        assert_unsafe(&with(options), first_name(options));
    }
}

/// With these checks on, RocksDB 11.8.1 skips a memtable that cannot validate its keys, so an
/// acknowledged write reads as absent.
#[test]
fn memory_checks_are_refused_without_a_skip_list() {
    let checks = [
        "paranoid_memory_checks",
        "memtable_verify_per_key_checksum_on_seek",
    ];
    for check in checks {
        // The prefix `other.` selects the other column families, and no prefix that of the log.
        for (family, memtable) in [
            ("other.", "vector"),
            ("other.", "prefix_hash"),
            ("", "vector"),
        ] {
            let dir = scratch().unwrap();
            let open_with = |value: bool| {
                let options = format!(
                    "allow_concurrent_memtable_write=false;{family}prefix_extractor=capped:8;\
                     {family}memtable_factory={memtable};{family}{check}={value}"
                );
                open_database(&dir.path().join("db"), &options).unwrap()
            };

            refusal(&open_with(true), check, &[check, "memtable_factory"]);
            open(&open_with(false), &["memtable_factory"]).unwrap();
        }

        // The default memtable is a skip list, with which the check is allowed.
        let dir = scratch().unwrap();
        let db = open_database(&dir.path().join("db"), &format!("other.{check}=true"));
        open(&db.unwrap(), &[]).unwrap();
    }
}

/// The caller can accept `optimize_manifest_for_recovery` alone, but not together with recycled
/// WALs.
#[test]
fn optimized_recovery_is_refused_with_recycled_wals() {
    let option = "optimize_manifest_for_recovery";
    let dir = scratch().unwrap();
    let open_with = |recycled: u32| {
        let options = format!("{option}=true;recycle_log_file_num={recycled}");
        open_database(&dir.path().join("db"), &options).unwrap()
    };

    refusal(&open_with(2), option, &[option, "recycle_log_file_num"]);
    open(&open_with(0), &[option]).unwrap();
}

/// Shows with RocksDB alone why `preclude_last_level_data_seconds` is doubtful in every family.
#[test]
fn tiered_storage_makes_rocksdb_lose_collected_blobs() {
    let unreadable_rows = |seconds: u32| {
        let dir = scratch().unwrap();
        let options = format!(
            "enable_blob_files=true;enable_blob_garbage_collection=true;\
             disable_auto_compactions=true;preclude_last_level_data_seconds={seconds}"
        );
        let db = open_database(&dir.path().join("db"), &options).unwrap();
        let family = db.cf_handle(LOG_FAMILY).unwrap();

        // The keys of the four SST files overlap, so the compaction has to merge them.
        for file in 0..4 {
            for row in (file..100_u8).step_by(4) {
                db.put_cf(&family, [row], "value").unwrap();
            }
            db.flush_cf(&family).unwrap();
        }
        db.compact_range_cf(&family, None::<&[u8]>, None::<&[u8]>);

        (0..100)
            .filter(|row| db.get_cf(&family, [*row]).is_err())
            .count()
    };

    assert_eq!(unreadable_rows(0), 0);
    assert!(unreadable_rows(3600) > 0);
}

/// Regression: recycled WALs needed no consent. If the application then ingested an SST file, RocksDB
/// 11.8.1 could end a recovery early, and the store opened without a synced vote.
#[test]
fn recycled_wals_need_consent_because_of_ingestion_and_import() {
    let dir = scratch().unwrap();
    let db = open_database(&dir.path().join("db"), "recycle_log_file_num=1").unwrap();

    refusal(&db, "ingestion", &[]);
    refusal(&db, "import", &[]);
    assert_doubtful(&db, "recycle_log_file_num");
}
