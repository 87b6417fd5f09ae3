//! Directories as operators have them: mount points, those of other users, the parent of a store.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod common;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use common::{FAILED, contents, fingerprint, make_store, on};
use raft_engine::{Config, Engine, LogBatch};
use raft_rocks::internal::Reason;
use raft_rocks::rocksdb::DB;
use raft_rocks::{Error, RaftStore, StoreOptions};
use raft_rocks_testkit::environment::skip;

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// The destination may be a mount point, which a rename cannot replace. On ext4 it contains
/// `lost+found`.
#[test]
fn copies_keep_an_existing_directory() {
    let dir = tempfile::tempdir().unwrap();
    let mut from = dir.path().join("store");
    make_store(&from);
    let expected = on(&from, &["dump"]).stdout;
    let cases = [
        ("restore", false),
        ("restore", true),
        ("backup", true),
        ("restore", false),
    ];

    for (case, (command, is_ext4)) in cases.into_iter().enumerate() {
        let to = dir.path().join(case.to_string());
        fs::create_dir(&to).unwrap();
        if is_ext4 {
            fs::create_dir(to.join("lost+found")).unwrap();
        }

        let inode = to.metadata().unwrap().ino();
        let copied = on(&from, &[command, text(&to)]);
        assert_eq!(copied.code, 0, "{copied}");
        assert_eq!(to.metadata().unwrap().ino(), inode);
        assert_eq!(to.join("lost+found").exists(), is_ext4);
        assert_eq!(on(&to, &["dump"]).stdout, expected);
        from = to;
    }
}

#[test]
fn restore_accepts_a_trailing_slash() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("store");
    make_store(&from);
    let restored = on(&from, &["restore", text(&dir.path().join("new/"))]);
    assert_eq!(restored.code, 0, "{restored}");
}

#[test]
fn interrupted_restore_does_not_open_and_can_be_repeated() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("store");
    let to = dir.path().join("new");
    fs::create_dir_all(to.join(".raft-rocks-partial/db")).unwrap();
    let opened = RaftStore::open_or_create(&to, StoreOptions::default());
    assert!(
        matches!(opened, Err(Error(Reason::InvalidArgument { .. }))),
        "{opened:?}"
    );
    assert_eq!(on(&from, &["restore", text(&to)]).code, FAILED);

    // A copy that fails deletes the remains of the interrupted one, and its own.
    let corrupt = dir.path().join("corrupt");
    make_store(&corrupt);
    fs::write(corrupt.join("db/CURRENT"), "nonsense").unwrap();
    assert_ne!(on(&corrupt, &["restore", text(&to)]).code, 0);
    assert_eq!(fs::read_dir(&to).unwrap().count(), 0);

    make_store(&from);
    assert_eq!(on(&from, &["restore", text(&to)]).code, 0);
}

/// Regression: after a repair by root, the service could not open its files.
#[test]
fn commands_create_no_files_for_another_user() {
    let dir = tempfile::tempdir().unwrap();
    if dir.path().metadata().unwrap().uid() != 0 {
        return skip("giving files to another user needs root", "not root");
    }
    let sound = dir.path().join("sound");
    let corrupt = dir.path().join("corrupt");
    make_store(&sound);
    make_store(&corrupt);
    fs::remove_file(corrupt.join("db/CURRENT")).unwrap();
    let changed = Command::new("chown")
        .args(["-R", "4321", text(dir.path())])
        .status();
    assert!(changed.unwrap().success());
    let before = contents(dir.path());
    let new = dir.path().join("new/store");

    for refused in [
        on(&corrupt, &["repair", "--yes"]),
        on(&sound, &["backup", text(&new)]),
        on(&sound, &["restore", text(&new)]),
        common::ctl(["import", "json", text(&sound), text(&new)]),
    ] {
        assert_eq!(refused.code, FAILED, "{refused}");
        assert!(refused.stderr.contains("sudo -u '#4321'"), "{refused}");
    }
    for command in ["doctor", "verify", "inspect", "dump"] {
        assert_eq!(on(&sound, &[command]).code, 0);
    }
    assert_eq!(contents(dir.path()), before);
}

#[test]
fn commands_find_the_store_in_the_folder_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.path().join("store");
    let backup = dir.path().join("backup");
    make_store(&store);
    let commands = ["doctor", "verify", "inspect", "dump", "repair"].map(|name| vec![name]);
    for args in commands.into_iter().chain([vec!["backup", text(&backup)]]) {
        let output = on(dir.path(), &args);
        assert_eq!(output.code, 0, "{output}");
        assert!(output.stderr.contains(text(&store)), "{output}");
    }
}

#[test]
fn errors_name_their_cause_once() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    let new = dir.path().join("new");
    fs::write(&file, "").unwrap();
    let failed = on(&file, &["restore", text(&new)]);
    assert_eq!(failed.stderr.matches("os error").count(), 1, "{failed}");
    let failed = on(dir.path(), &["doctor"]);
    assert!(failed.stderr.contains("no store in"), "{failed}");
}

/// Creates a directory of raft-engine with a vote.
fn make_engine(dir: &Path) {
    let config = Config {
        dir: text(dir).to_owned(),
        ..Config::default()
    };
    let engine = Engine::open(config).unwrap();
    let mut batch = LogBatch::default();
    batch.put(1, b"vote".to_vec(), b"2".to_vec()).unwrap();
    engine.write(&mut batch, true).unwrap();
}

fn make_database(dir: &Path) {
    DB::open_default(dir).unwrap().put("vote", "2").unwrap();
}

/// Regression: `doctor` called a database of the application sound, `backup` rewrote it, and an
/// open started without the vote.
#[test]
fn foreign_directories_are_named_and_stay_unchanged() {
    type Make = fn(&Path);
    let cases: [(Make, _, _); 4] = [
        (make_engine, "", "raft-engine"),
        (make_engine, "engine", "raft-engine"),
        (make_database, "", "another RocksDB"),
        (make_database, "db", "another RocksDB"),
    ];
    let other = tempfile::tempdir().unwrap();
    let store = other.path().join("store");
    let new = other.path().join("new");
    make_store(&store);

    for (make, place, name) in cases {
        let dir = tempfile::tempdir().unwrap();
        make(&dir.path().join(place));
        let before = fingerprint(dir.path());

        let opened = RaftStore::open_or_create(&dir, StoreOptions::default());
        let error = opened.unwrap_err().to_string();
        for part in [name, "raft-rocks-ctl import", "with_db"] {
            assert!(error.contains(part), "{error}");
        }

        let reads =
            ["doctor", "verify", "inspect", "dump"].map(|command| on(dir.path(), &[command]));
        for refused in reads.into_iter().chain([
            on(dir.path(), &["repair", "--yes", "--accept-loss"]),
            on(dir.path(), &["backup", text(&new)]),
            on(dir.path(), &["restore", text(&new)]),
            on(&store, &["backup", text(dir.path())]),
            on(&store, &["restore", text(dir.path())]),
        ]) {
            assert_eq!(refused.code, FAILED, "{refused}");
            assert!(refused.stderr.contains(name), "{refused}");
        }
        assert!(fingerprint(dir.path()) == before && !new.exists(), "{name}");
    }
}
