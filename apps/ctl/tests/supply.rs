//! `repair --from`: entries of running nodes replace corrupt ones.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "tests may panic"
)]

mod common;
#[path = "common/peer.rs"]
mod peer;

use std::path::Path;

use common::{CORRUPT, LOST, Output, contents, corruption, entries, make_store, on, open};
use peer::{Lie, Peer};
use raft_rocks::keys;

const HONEST: Lie = |_| {};

/// Runs `repair --json` with these nodes.
fn repair(store: &Path, from: &[&str], options: &[&str]) -> Output {
    let mut args = vec!["repair", "--json"];
    args.extend(from.iter().flat_map(|address| ["--from", address]));
    args.extend(options);
    on(store, &args)
}

#[test]
fn corrupt_entries_are_copied_without_loss() {
    let dir = tempfile::tempdir().unwrap();
    let other = dir.path().join("other");
    make_store(&other);
    let node = Peer::start(&other, HONEST);
    let original = [entries(11..31, 1), entries(31..61, 3)].concat();
    for name in [
        "hole_in_committed_entries",
        "committed_entry_corrupt",
        "uncommitted_entry_corrupt",
        "hole_after_commit",
        "hole_covered_by_snapshot",
        "first_entry_missing",
        "last_entry_missing",
    ] {
        let store = dir.path().join(name);
        corruption::make(name, &store);
        let before = contents(&store);
        let dry = repair(&store, &[&node.address], &[]);
        assert_eq!(
            (dry.code, dry.json()["outcome"].as_str()),
            (CORRUPT, Some("dry run")),
            "{dry}"
        );
        let step = &dry.json()["repair"]["steps"][0];
        assert_eq!(step["lossy"], false, "{dry}");
        assert!(
            step["what"].as_str().unwrap().ends_with(&node.address),
            "{dry}"
        );
        assert!(contents(&store) == before, "{name}: changed without --yes");

        let done = repair(&store, &[&node.address], &["--yes"]);
        assert_eq!(
            (done.code, done.json()["outcome"].as_str()),
            (0, Some("done")),
            "{done}"
        );
        let undo = done.json()["undo"].as_str().unwrap().to_owned();
        assert!(
            common::undo_contents(Path::new(&undo)) == before,
            "{name}: the undo copy"
        );
        assert_eq!(on(&store, &["verify"]).code, 0);
        let repaired = open(&store).group(0).unwrap();
        assert_eq!(
            repaired.read_entries(11..61, None).unwrap(),
            original,
            "{name}"
        );
    }
}

#[test]
fn node_with_wrong_entries_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let lies: [(Lie, &str); 6] = [
        (|response| response.anchor_term = 2, "may differ"),
        (|response| response.anchor = 60, "may differ"),
        (|response| response.records.clear(), "no entries"),
        (|response| response.first = 44, "not corrupt"),
        (
            |response| response.records = vec![vec![7; 50].into()],
            "corrupt",
        ),
        (
            |response| response.records.push(response.records[0].clone()),
            "not corrupt",
        ),
    ];

    let start = |name: &str, lie| {
        let store = dir.path().join(name);
        make_store(&store);
        Peer::start(&store, lie)
    };
    let honest = start("honest", HONEST);
    for (number, (lie, reason)) in lies.into_iter().enumerate() {
        let liar = start(&format!("liar-{number}"), lie);
        let store = dir.path().join(format!("store-{number}"));
        // The entry is uncommitted, because otherwise the liar's commit index would prove it.
        corruption::make("uncommitted_entry_corrupt", &store);

        let alone = repair(&store, &[&liar.address], &["--yes"]);
        assert_eq!(
            (alone.code, alone.json()["outcome"].as_str()),
            (LOST, Some("not accepted"))
        );
        assert!(alone.stderr.contains(reason), "{alone}");
        assert!(
            alone.stderr.contains("no node has supplied entry 57"),
            "{alone}"
        );

        let unreachable = "127.0.0.1:1";
        let done = repair(
            &store,
            &[unreachable, &liar.address, &honest.address],
            &["--yes"],
        );
        assert_eq!(done.code, 0, "{done}");
        assert!(
            done.stderr.contains(reason) && done.stderr.contains(unreachable),
            "{done}"
        );
    }
}

/// Each entry is intact on one of the nodes.
#[test]
fn nodes_with_corruption_of_their_own_complete_each_other() {
    let dir = tempfile::tempdir().unwrap();
    let start = |name: &str, corrupt: [u64; 3]| {
        let store = dir.path().join(name);
        make_store(&store);
        let node = Peer::start(&store, HONEST);
        for index in corrupt {
            let key = keys::entry(0, index);
            raft_rocks_testkit::Records(node.store.raw_database())
                .delete(key)
                .unwrap();
        }
        node
    };
    let odd = start("odd", [40, 44, 58]);
    let even = start("even", [41, 45, 57]);
    let store = dir.path().join("store");
    make_store(&store);
    raft_rocks_testkit::tamper(&store, |db| {
        for index in (38..48).chain(55..60) {
            db.delete(keys::entry(0, index)).unwrap();
        }
    });

    let alone = repair(&store, &[&odd.address], &["--yes"]);
    assert!(
        alone.stderr.contains("no node has supplied entry 40"),
        "{alone}"
    );
    let done = repair(&store, &[&odd.address, &even.address], &["--yes"]);
    assert_eq!(done.code, 0, "{done}");
}

#[test]
fn other_corruption_is_not_copied() {
    let dir = tempfile::tempdir().unwrap();
    let other = dir.path().join("other");
    make_store(&other);
    let node = Peer::start(&other, HONEST);
    for name in [
        "hard_state_missing",
        "conf_state_corrupt",
        "newest_log_cut",
        "terms_fall_after_commit",
    ] {
        let store = dir.path().join(name);
        let corruption = corruption::make(name, &store);
        let refused = repair(&store, &[&node.address], &["--yes"]);
        assert_eq!(refused.code, corruption.exit, "{name}: {refused}");
        assert_ne!(refused.json()["outcome"], "done", "{name}");
    }
}

/// The table also contains deleted entries.
#[test]
fn corrupt_table_of_log_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let sound = dir.path().join("sound");
    let store = dir.path().join("store");
    make_store(&sound);
    let next = common::entries_of(61..161, 4, 1000);
    open(&sound).group(0).unwrap().append(&next).unwrap();
    // Writes the entries to a table.
    drop(open(&sound));

    common::copy_store(&sound, &store);
    let table = common::largest_table(&store);
    let len = std::fs::metadata(&table).unwrap().len() as usize;
    common::flip_bit(&table, len / 2);
    let corrupt = on(&store, &["verify", "--json"]);
    assert_eq!(corrupt.codes(), ["sst-corrupt"], "{corrupt}");

    let node = Peer::start(&sound, HONEST);
    let done = repair(&store, &[&node.address], &["--yes"]);
    assert_eq!(done.code, 0, "{done}");
    let found = open(&store).group(0).unwrap().read_entries(61..161, None);
    assert_eq!(found.unwrap(), next);
}
