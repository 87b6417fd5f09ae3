//! The Ready loops of the documents, in a cluster of three nodes with snapshots and kills.
//!
//! The folder `text` has each loop as its document shows it, and [`loops`] compiles these files.
//! Change a file and its documents together. `RAFT_ROCKS_SEED` sets the kills, but not the
//! election timeouts, which raft-rs chooses.

mod cluster;
mod kill;
mod loops;

use std::fs;
use std::path::Path;

use cluster::{run_join, run_with_kills};
use kill::with_recorder;

use crate::process::test_name;

/// Each document with a loop, and the file in `text` that has this loop.
const DOCUMENTS: [(&str, &str); 6] = [
    ("README.md", "readme.rs"),
    ("src/lib.rs", "first_page.rs"),
    ("docs/store/raw-node.md", "first_page.rs"),
    ("docs/store/shards.md", "shards.rs"),
    ("docs/store/state.md", "state.rs"),
    ("src/storage/async_io.rs", "submit_ready.rs"),
];

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Returns the code blocks of a page or of a file's doc comments, without rustdoc's hidden lines.
fn code_blocks(document: &str) -> Vec<String> {
    let mut markdown = String::new();
    for mut line in read(document).lines() {
        if document.ends_with(".rs") {
            let code = line.trim_start();
            let Some(comment) = code.strip_prefix("//!").or(code.strip_prefix("///")) else {
                continue;
            };
            line = comment.strip_prefix(' ').unwrap_or(comment);
        }
        if !line.starts_with("# ") {
            markdown.extend([line, "\n"]);
        }
    }

    let blocks = markdown.split("```").skip(1).step_by(2);
    let without_language = |block: &str| block.split_once('\n').unwrap().1.to_owned();
    blocks.map(without_language).collect()
}

#[test]
fn documents_show_the_tested_text() {
    for (document, file) in DOCUMENTS {
        let text = read(&format!("tests/engine/documented_loops/text/{file}"));
        let is_shown = code_blocks(document).contains(&text);
        assert!(is_shown, "{document} differs from text/{file}");
    }
}

#[test]
fn programs_run_on_a_sole_voter() {
    loops::readme::run_main();
    loops::first_page::run_main();
    loops::first_page::shards::run_main();
    loops::state::run_main();
}

/// This loop never compacts its log, so only a joining node receives a snapshot.
#[test]
fn readme_loop_restores_received_snapshot_at_join() {
    run_join::<loops::readme::Running>();
}

#[test]
fn readme_loop_applies_each_command_once_despite_kills() {
    with_recorder(test_name!(), run_with_kills::<loops::readme::Running>);
}

#[test]
fn first_page_loop_applies_each_command_once_despite_kills() {
    with_recorder(test_name!(), run_with_kills::<loops::first_page::Running>);
}

#[test]
fn asynchronous_loop_applies_each_command_once_despite_kills() {
    with_recorder(
        test_name!(),
        run_with_kills::<loops::first_page::submit_ready::Running>,
    );
}

#[test]
fn loop_of_many_groups_applies_each_command_once_despite_kills() {
    with_recorder(
        test_name!(),
        run_with_kills::<loops::first_page::shards::Running>,
    );
}

#[test]
fn loop_with_rows_applies_each_command_once_despite_kills() {
    with_recorder(test_name!(), run_with_kills::<loops::state::Running>);
}

/// "Your own loop" has excerpts of this example, which `scripts/doc-tests` compares with it.
#[test]
fn example_loop_applies_each_command_once_despite_kills() {
    with_recorder(test_name!(), run_with_kills::<loops::Example>);
}
