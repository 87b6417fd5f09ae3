//! Checks the order of modules and the ban on circles of imports, in the sources of the workspace.
//! A violation names the files and the lines.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

mod imports;
mod source;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use imports::{Imports, Modules, circles};
use serde_json::Value;

/// The `src` of each layered crate, and its modules from the lowest to the highest. A file imports
/// only from its own module and from lower ones.
const LEVELS: [(&str, &str); 3] = [
    (
        "src",
        "printable attempts metrics memory error fork thread config format files snapshots rocksdb_files \
         rows db commit log storage catch_ups tools",
    ),
    (
        "crates/grpc/src",
        "generated status error machine net certs members options query mailbox \
         outgoing_backup shared backup metrics calls worker service client missing_entries \
         lifecycle handle testing",
    ),
    (
        "apps/server/src",
        "address kv config members service port resp http instance cli testing",
    ),
];

/// The modules of the store's `db`, from the lowest to the highest. The two kinds of databases are
/// listed in both orders, so neither may import the other.
const DB_LEVELS: [&str; 2] = [
    "rocks incarnation signals health wal flushes records space subsystems reclaim own borrowed \
     handle open",
    "rocks incarnation signals health wal flushes records space subsystems reclaim borrowed own \
     handle open",
];

/// A compiled unit of the workspace: a library, a program, a test.
struct Target {
    package: String,
    root: PathBuf,
}

fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn metadata() -> Value {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--no-deps", "--offline", "--format-version=1"]);
    let output = cargo.current_dir(workspace()).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

fn targets() -> Vec<Target> {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().unwrap().iter();
    let targets = packages.flat_map(|package| {
        let targets = package["targets"].as_array().unwrap().iter();
        targets.map(|target| Target {
            package: package["name"].as_str().unwrap().to_owned(),
            root: target["src_path"].as_str().unwrap().into(),
        })
    });
    // Build scripts are not checked.
    targets
        .filter(|target| !target.root.ends_with("build.rs"))
        .collect()
}

/// Returns the text of a file, or an empty one if it does not exist.
fn text_of(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// Describes each circle with its files and the importing lines.
fn describe_circles(imports: &Imports) -> Vec<String> {
    let name = |file: &Path| {
        let file = file.strip_prefix(workspace()).unwrap_or(file);
        file.display().to_string()
    };
    let describe = |files: Vec<&Path>| {
        let mut text = format!("{} files import each other in a circle:\n", files.len());
        for ((from, to), lines) in imports {
            if files.contains(&from.as_path()) && files.contains(&to.as_path()) {
                text += &format!("    {}:{} imports {}\n", name(from), lines[0], name(to));
            }
        }
        text
    };
    circles(imports).into_iter().map(describe).collect()
}

/// Returns the level of a file: `files/reserve.rs` belongs to `files`.
fn level(levels: &str, file: &Path) -> Option<usize> {
    let top = file.components().next()?.as_os_str().to_str()?;
    let name = top.strip_suffix(".rs").unwrap_or(top);
    levels.split(' ').position(|known| known == name)
}

/// Describes each import from a higher level within `folder`, and each of its files that belongs to
/// no level. The `root` of the crate, lib.rs, may import everything.
fn upward_imports(
    root: &Path,
    folder: &Path,
    levels: &str,
    text_of: &dyn Fn(&Path) -> String,
) -> Vec<String> {
    let modules = Modules::read(root, text_of);
    let mut found = Vec::new();
    for ((from, to), lines) in modules.imports() {
        if from != root
            && let Ok(from) = from.strip_prefix(folder)
            && let Ok(to) = to.strip_prefix(folder)
            && level(levels, from) < level(levels, to)
        {
            let from = from.display();
            let line = lines[0];
            let to = to.display();
            found.push(format!("{from}:{line}: imports {to}, which lies above it"));
        }
    }

    for module in modules.iter().filter(|module| module.file != root) {
        if let Ok(file) = module.file.strip_prefix(folder)
            && level(levels, file).is_none()
        {
            found.push(format!("{}: unknown module", file.display()));
        }
    }
    found
}

#[test]
fn modules_import_downwards() {
    for (source, levels) in LEVELS {
        let root = workspace().join(source).join("lib.rs");
        assert!(root.is_file(), "{source} has no lib.rs");

        let found = upward_imports(&root, &workspace().join(source), levels, &text_of);
        assert!(found.is_empty(), "in {source}:\n{}", found.join("\n"));
    }
}

#[test]
fn folders_of_the_database_import_downwards() {
    let root = workspace().join("src/lib.rs");
    let folder = workspace().join("src/db");
    assert!(folder.is_dir());

    for levels in DB_LEVELS {
        let found = upward_imports(&root, &folder, levels, &text_of);
        assert!(found.is_empty(), "in src/db:\n{}", found.join("\n"));
    }
}

#[test]
fn no_files_import_each_other_in_a_circle() {
    let mut found = BTreeSet::new();
    for target in targets() {
        let imports = Modules::read(&target.root, &text_of).imports();
        let circles = describe_circles(&imports).into_iter();
        found.extend(circles.map(|circle| format!("{}: {circle}", target.package)));
    }

    let found: Vec<String> = found.into_iter().collect();
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// Returns a replacement for [`text_of`] that reads from these pairs of a path and a text.
fn in_memory(files: &'static [(&str, &str)]) -> impl Fn(&Path) -> String {
    |path| {
        let mut files = files.iter();
        let found = files.find(|(name, _)| Path::new(name) == path);
        found.map_or_else(String::new, |(_, text)| (*text).to_owned())
    }
}

/// Tests the checker itself, on two made-up crates with an import cycle each.
#[test]
fn circles_of_several_crates_are_named() {
    // one.rs and two.rs import each other through the re-exports of lib.rs.
    let reexported = in_memory(&[
        (
            "a/lib.rs",
            "mod one; mod two; pub use one::One; pub use two::*;",
        ),
        ("a/one.rs", "use crate::Two;\npub struct One(Two);"),
        (
            "a/two.rs",
            "use super::{One as First};\npub struct Two(Box<First>);",
        ),
    ]);

    // parent.rs names its child only within a macro call. lone.rs is not a part of the circle.
    let called = in_memory(&[
        ("b/main.rs", "mod parent; mod lone;"),
        (
            "b/parent.rs",
            "mod child;\npub fn up() { print!(\"{}\", child::down()); }",
        ),
        (
            "b/parent/child.rs",
            "pub fn down() {}\npub fn call() { super::up() }",
        ),
        ("b/lone.rs", "use crate::parent;\nfn f() { parent::up() }"),
    ]);

    let named = |root: &str, text_of: &dyn Fn(&Path) -> String| {
        describe_circles(&Modules::read(Path::new(root), text_of).imports())
    };
    assert_eq!(
        named("a/lib.rs", &reexported),
        ["2 files import each other in a circle:\n    \
          a/one.rs:1 imports a/two.rs\n    a/two.rs:1 imports a/one.rs\n"]
    );
    assert_eq!(
        named("b/main.rs", &called),
        ["2 files import each other in a circle:\n    \
          b/parent/child.rs:2 imports b/parent.rs\n    b/parent.rs:2 imports b/parent/child.rs\n"]
    );
}

/// Tests the checker itself. options.rs imports the module `members`, but calls only a function of
/// its child, which imports nothing.
#[test]
fn import_of_whole_module_closes_circle() {
    let files = in_memory(&[
        ("lib.rs", "mod members; mod options;"),
        (
            "options.rs",
            "use super::members;\npub fn check() { members::data::check() }",
        ),
        ("members.rs", "pub mod data;\nuse crate::options::check;"),
        ("members/data.rs", "pub fn check() {}"),
    ]);

    let imports = Modules::read(Path::new("lib.rs"), &files).imports();
    assert_eq!(circles(&imports), [["members.rs", "options.rs"]]);
}

/// Tests the checker itself. high.rs imports low.rs, and only the unit tests of low.rs import
/// high.rs, which must not count as a circle.
#[test]
fn unit_tests_and_declarations_are_no_imports() {
    let files = in_memory(&[
        ("lib.rs", "mod low; mod high; pub fn own() {}"),
        ("high.rs", "use crate::low::Low;\npub struct High(Low);"),
        (
            "low.rs",
            "pub struct Low;\n#[cfg(test)]\nmod tests { use crate::high::High; }",
        ),
    ]);

    let imports = Modules::read(Path::new("lib.rs"), &files).imports();
    assert_eq!(circles(&imports), [[""; 0]; 0]);
}

/// Tests the checker itself, on a made-up crate with two breaches and one allowed import.
#[test]
fn upward_import_and_unknown_module_are_found() {
    let files = in_memory(&[
        ("lib.rs", "mod error; mod format; mod log; mod strange;"),
        ("error.rs", "pub struct Error;"),
        ("format.rs", "mod keys;"),
        (
            "format/keys.rs",
            "use crate::error::Error;\nuse crate::log::Batch;",
        ),
        ("log.rs", "pub struct Batch;"),
        ("strange.rs", "// Empty."),
    ]);

    assert_eq!(
        upward_imports(
            Path::new("lib.rs"),
            Path::new(""),
            "error format log",
            &files
        ),
        [
            "format/keys.rs:2: imports log.rs, which lies above it",
            "strange.rs: unknown module",
        ]
    );
}
