//! The dependency rules of ARCHITECTURE.md, checked on the sources of the workspace. A violation
//! names the rule, the files and the lines.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

mod hidden;
mod imports;
mod ready;
mod source;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use imports::{Imports, Modules, circles};
use serde_json::Value;

/// The modules of the engine from the lowest to the highest. A file imports only from its own
/// module and from lower ones.
const LEVELS: [&str; 12] = [
    "metrics", "memory", "error", "thread", "config", "format", "files", "rocks", "log", "storage",
    "node", "tools",
];

/// The modules of the gRPC runtime, from the lowest to the highest.
const RUNTIME_LEVELS: &str = "generated status error machine net certs members options query mailbox \
    outgoing_backup shared backup metrics calls worker service client missing_entries lifecycle node testing";

/// The modules of the server, from the lowest to the highest.
const SERVER_LEVELS: &str = "kv config members service port resp http instance cli testing";

/// The paths that only some files of the engine may name: (path prefix, these files, reason).
const RESERVED: [(&str, &[&str], &str); 2] = [
    (
        "rocksdb",
        &["rocks", "error.rs", "memory.rs"],
        "only rocks/, error.rs and memory.rs name rocksdb",
    ),
    (
        "raft::StorageError",
        &["storage/reads.rs"],
        "raft's errors are produced in storage/reads.rs alone",
    ),
];

/// The codecs and indexes, which must use neither I/O nor a clock.
const PURE: [&str; 14] = [
    "rocks/segments/map.rs",
    "rocks/space/plan.rs",
    "rocks/space/rule.rs",
    "format/write_batch.rs",
    "format/keys.rs",
    "format/record.rs",
    "files/sync_marker/slot.rs",
    "log/entry_cache.rs",
    "log/entry_cache/budget.rs",
    "log/group_state.rs",
    "log/term_index.rs",
    "rocks/open/version_edit.rs",
    "rocks/open/wal_scan.rs",
    "rocks/open/plan.rs",
];
/// The paths that the files in [`PURE`] must not name.
const IMPURE: [&str; 11] = [
    "std::fs",
    "std::io",
    "std::time",
    "crate::rocks::db",
    "crate::rocks::families",
    "crate::rocks::health",
    "crate::rocks::records",
    "crate::rocks::segments",
    "crate::rocks::space",
    "crate::rocks::states",
    "crate::rocks::wal",
];

/// The dependencies that a package must not have: (package, prefixes of their names, reason).
const FORBIDDEN: [(&str, &[&str], &str); 2] = [
    (
        "raft-rocks",
        &["raft-rocks-", "tokio", "futures", "tonic"],
        "the engine needs no runtime and no other crate of the workspace",
    ),
    (
        "raft-rocks-grpc",
        &["raft-rocks-"],
        "the runtime needs no other crate of the workspace than the engine",
    ),
];

/// The folders of the libraries and programs that users get in addition to the engine.
const SHIPPED: [&str; 2] = ["apps", "crates"];

/// The folders of the test equipment.
const EQUIPMENT: [&str; 4] = [
    "apps/server/bench",
    "benches",
    "crates/conformance",
    "testing",
];

/// A compiled unit of the workspace: a library, a program, a test.
struct Target {
    package: String,
    /// Cargo's name for the kind, such as `lib` or `test`.
    kind: String,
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
            kind: target["kind"][0].as_str().unwrap().to_owned(),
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
fn level(levels: &[&str], file: &Path) -> Option<usize> {
    let top = file.components().next()?.as_os_str().to_str()?;
    let name = top.strip_suffix(".rs").unwrap_or(top);
    levels.iter().position(|known| *known == name)
}

/// Describes each import from a higher level, and each file that belongs to no level. The `root` of
/// the crate, lib.rs, may import everything.
fn upward_imports(modules: &Modules, root: &Path, levels: &[&str]) -> Vec<String> {
    let source = root.parent().unwrap();
    let mut found = Vec::new();
    for ((from, to), lines) in modules.imports() {
        let from = from.strip_prefix(source);
        let to = to.strip_prefix(source);
        let from = from.unwrap();
        let to = to.unwrap();
        if from != Path::new("lib.rs") && level(levels, from) < level(levels, to) {
            let from = from.display();
            let line = lines[0];
            let to = to.display();
            found.push(format!("{from}:{line}: imports {to}, which lies above it"));
        }
    }

    for module in modules.iter().filter(|module| module.file != root) {
        let file = module.file.strip_prefix(source).unwrap();
        if level(levels, file).is_none() {
            found.push(format!("{}: unknown module", file.display()));
        }
    }
    found
}

/// Describes each breach of the engine's rules: [`LEVELS`], [`RESERVED`], [`PURE`], and the single
/// implementation of `raft::Storage`.
fn breaches(root: &Path, text_of: &dyn Fn(&Path) -> String) -> Vec<String> {
    let modules = Modules::read(root, text_of);
    let source = root.parent().unwrap();
    let mut found = upward_imports(&modules, root, &LEVELS);
    for module in modules.iter().filter(|module| module.file != root) {
        let file = module.file.strip_prefix(source).unwrap();
        let place = |line: usize| format!("{}:{line}", file.display());
        for name in module.source.paths() {
            let path = name.path.join("::");
            let place = place(name.line);
            let is_in = |prefix: &str| format!("{path}::").starts_with(&format!("{prefix}::"));
            for (prefix, allowed, rule) in RESERVED {
                if is_in(prefix) && !allowed.iter().any(|start| file.starts_with(start)) {
                    found.push(format!("{place}: names {path}; {rule}"));
                }
            }
            if PURE.iter().any(|pure| file == Path::new(pure)) && IMPURE.into_iter().any(is_in) {
                found.push(format!(
                    "{place}: names {path}; codecs and indexes are pure"
                ));
            }
        }

        for name in &module.source.traits {
            if name.path.ends_with(&["Storage".to_owned()]) && file != Path::new("storage/reads.rs")
            {
                let place = place(name.line);
                found.push(format!(
                    "{place}: only storage/reads.rs implements raft's trait"
                ));
            }
        }
    }
    found
}

/// Describes each breach of the runtime's rules: [`RUNTIME_LEVELS`], and the use of the node through
/// its public interface alone.
fn runtime_breaches(root: &Path, text_of: &dyn Fn(&Path) -> String) -> Vec<String> {
    let modules = Modules::read(root, text_of);
    let levels = Vec::from_iter(RUNTIME_LEVELS.split(' '));
    let mut found = upward_imports(&modules, root, &levels);

    for module in modules.iter() {
        let file = module.file.strip_prefix(root.parent().unwrap()).unwrap();
        for name in module.source.paths().chain(&module.source.methods) {
            let path = Vec::from_iter(name.path.iter().map(String::as_str));
            let rule = match path.as_slice() {
                [.., "raw"] => "the runtime does not use the RawNode",
                ["raft_rocks", "internal", ..] if file != Path::new("missing_entries.rs") => {
                    "only missing_entries.rs names raft_rocks::internal"
                }
                _ => continue,
            };
            found.push(format!("{}:{}: {rule}", file.display(), name.line));
        }
    }
    found
}

#[test]
fn runtime_imports_downwards_and_uses_only_the_public_node() {
    let found = runtime_breaches(&workspace().join("crates/grpc/src/lib.rs"), &text_of);
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// The nemesis has to prove what an application can build. Other packages of the same build enable
/// the runtime's feature `internal`, so the compiler would not object to a hidden item.
#[test]
fn nemesis_names_no_hidden_items_of_the_runtime() {
    let root = workspace().join("testing/nemesis/src/lib.rs");
    for module in Modules::read(&root, &text_of).iter() {
        let file = module.file.display();
        for name in module.source.paths() {
            let is_hidden = name
                .path
                .join("::")
                .starts_with("raft_rocks_grpc::internal");
            assert!(!is_hidden, "{file}:{}", name.line);
        }
        for method in &module.source.methods {
            assert_ne!(method.path, ["listener"], "{file}:{}", method.line);
        }
    }
}

#[test]
fn engine_modules_import_downwards() {
    let found = breaches(&workspace().join("src/lib.rs"), &text_of);
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// Hidden items are exempt from SemVer, so an application must not be able to name one by accident.
#[test]
fn engine_has_no_hidden_items_by_default() {
    let source = workspace().join("src");
    let found = hidden::ungated(&source.join("lib.rs"), &source, &text_of);
    assert_eq!(found, [""; 0], "these items need the feature `internal`");
}

#[test]
fn server_imports_downwards() {
    let root = workspace().join("apps/server/src/lib.rs");
    let levels = Vec::from_iter(SERVER_LEVELS.split(' '));

    let found = upward_imports(&Modules::read(&root, &text_of), &root, &levels);
    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// Returns the file and line of each call of `RawNode::ready` in a crate.
fn ready_calls(root: &Path, text_of: &dyn Fn(&Path) -> String) -> Vec<String> {
    let mut places = Vec::new();
    for module in Modules::read(root, text_of).iter() {
        let file = module
            .file
            .strip_prefix(workspace())
            .unwrap_or(&module.file);
        for line in &module.source.ready_calls {
            places.push(format!("{}:{line}", file.display()));
        }
    }
    places
}

/// The project has one Ready loop. Only examples, tests and the [`EQUIPMENT`] may have their own.
#[test]
fn only_the_node_calls_raw_node_ready() {
    let mut places = Vec::new();
    for target in targets() {
        let path = target.root.strip_prefix(workspace()).unwrap();
        let is_equipment = EQUIPMENT.iter().any(|folder| path.starts_with(folder));
        if !is_equipment && target.kind != "example" && target.kind != "test" {
            places.extend(ready_calls(&target.root, &text_of));
        }
    }
    assert!(!places.is_empty(), "the node's own call was not found");

    places.retain(|place| !place.starts_with("src/node/"));
    assert_eq!(places, [""; 0], "only src/node calls RawNode::ready");
}

#[test]
fn crates_have_no_forbidden_dependencies() {
    let mut found = Vec::new();
    for package in metadata()["packages"].as_array().unwrap() {
        let Some((name, forbidden, rule)) = FORBIDDEN.iter().find(|rule| package["name"] == rule.0)
        else {
            continue;
        };

        // A normal dependency has no `kind`, unlike those of tests and build scripts.
        let dependencies = package["dependencies"].as_array().unwrap().iter();
        for dependency in dependencies.filter(|dependency| dependency["kind"].is_null()) {
            let dependency = dependency["name"].as_str().unwrap();
            if forbidden
                .iter()
                .any(|prefix| dependency.starts_with(prefix))
            {
                found.push(format!("{name} depends on {dependency}: {rule}"));
            }
        }
    }

    assert!(found.is_empty(), "\n{}", found.join("\n"));
}

/// The server is an example. Its folder also has its benchmark.
#[test]
fn nothing_depends_on_the_server() {
    let server = workspace().join("apps/server");
    let is_in_server = |path: &Value| {
        path.as_str()
            .is_some_and(|path| Path::new(path).starts_with(&server))
    };

    let metadata = metadata();
    let mut dependents = Vec::new();
    for package in metadata["packages"].as_array().unwrap() {
        for dependency in package["dependencies"].as_array().unwrap() {
            if is_in_server(&dependency["path"]) && !is_in_server(&package["manifest_path"]) {
                let kind = dependency["kind"].as_str().unwrap_or("normal");
                dependents.push((package["name"].as_str().unwrap(), kind));
            }
        }
    }

    assert_eq!(dependents, []);
}

/// The builds of the workspace enable hidden items for other crates, so the compiler would not notice.
#[test]
fn server_uses_no_hidden_module() {
    let root = workspace().join("apps/server/src/lib.rs");

    for module in Modules::read(&root, &text_of).iter() {
        let file = &module.file;
        let text = text_of(file);
        let is_public = !text.contains("::internal") && !text.contains("::tools");
        assert!(is_public, "{} uses hidden items", file.display());
    }
}

/// An error of the engine tells its caller whether anything was written, which only the engine can
/// know. Other shipped crates therefore must not construct a `Reason`, the content of such an
/// error. Test doubles of the store may.
#[test]
fn shipped_crates_construct_no_errors_of_the_engine() {
    let is_shipped = |target: &Target| {
        let path = target.root.strip_prefix(workspace()).unwrap();
        SHIPPED.iter().any(|folder| path.starts_with(folder))
            && path.iter().any(|part| part == "src")
    };
    for target in targets().into_iter().filter(is_shipped) {
        for module in Modules::read(&target.root, &text_of).iter() {
            for name in &module.source.constructed {
                let is_reason = name.path.iter().any(|part| part == "Reason");
                assert!(!is_reason, "{}:{}", module.file.display(), name.line);
            }
        }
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

/// Tests the checker itself. A made-up engine, given as pairs of a path and a text, breaks five
/// rules. The checker must report each breach, and none of the allowed imports.
#[test]
fn each_kind_of_breach_is_found() {
    let files = in_memory(&[
        ("lib.rs", "mod error; mod format; mod log; mod strange;"),
        // This file is allowed to name rocksdb.
        ("error.rs", "pub struct Error;\nfn f(e: rocksdb::Error) {}"),
        // Breach: `LEVELS` lacks this module.
        ("strange.rs", "// Empty."),
        ("format.rs", "mod keys;"),
        // Line 1 is allowed. Breaches: `log` is above `format`, and a codec must do no I/O.
        (
            "format/keys.rs",
            "use crate::error::Error;\nuse crate::log::Batch;\nuse std::{fs};",
        ),
        // Breaches: this file may neither implement `Storage` nor name rocksdb.
        (
            "log.rs",
            "pub struct Batch;\nimpl raft::Storage for Batch {}\nuse rocksdb::DB;",
        ),
    ]);

    assert_eq!(
        breaches(Path::new("lib.rs"), &files),
        [
            "format/keys.rs:2: imports log.rs, which lies above it",
            "strange.rs: unknown module",
            "format/keys.rs:3: names std::fs; codecs and indexes are pure",
            "log.rs:3: names rocksdb::DB; only rocks/, error.rs and memory.rs name rocksdb",
            "log.rs:2: only storage/reads.rs implements raft's trait",
        ]
    );
}

/// Tests the checker itself. Of the three hidden items of a made-up crate, only one lacks a gate.
#[test]
fn hidden_item_without_a_gate_is_found() {
    let files = in_memory(&[
        (
            "lib.rs",
            r#"mod open; #[cfg(feature = "tools")] mod tools;"#,
        ),
        ("tools.rs", "#[doc(hidden)] pub fn in_gated_module() {}"),
        (
            "open.rs",
            r#"impl Store {
                #[cfg(feature = "internal")] #[doc(hidden)] pub fn gated() {}
                #[doc(hidden)] pub fn exposed() {}
            }"#,
        ),
    ]);

    let found = hidden::ungated(Path::new("lib.rs"), Path::new(""), &files);
    assert_eq!(found, ["open.rs:3"]);
}

/// Tests the checker itself, on a made-up runtime in which each line of net.rs breaks a rule.
#[test]
fn each_breach_of_the_runtime_is_found() {
    let files = in_memory(&[
        ("lib.rs", "mod missing_entries; mod net;"),
        (
            "missing_entries.rs",
            "pub struct Fetched(raft_rocks::internal::EntryId);",
        ),
        (
            "net.rs",
            "use crate::missing_entries::Fetched;
            use raft_rocks::internal;
            fn in_macro() { dbg!(node.raw()); }
            fn direct() { node.raw(); }",
        ),
    ]);

    assert_eq!(
        runtime_breaches(Path::new("lib.rs"), &files),
        [
            "net.rs:1: imports missing_entries.rs, which lies above it",
            "net.rs:2: only missing_entries.rs names raft_rocks::internal",
            "net.rs:3: the runtime does not use the RawNode",
            "net.rs:4: the runtime does not use the RawNode",
        ]
    );
}

/// Tests the checker itself. Each line of calls.rs has a call, and others.rs has none.
#[test]
fn each_form_of_a_call_of_ready_is_found() {
    let files = in_memory(&[
        ("lib.rs", "mod calls; mod others;"),
        (
            "calls.rs",
            "fn method() { self.raw.ready(); }
            fn path() { raft::RawNode::<S>::ready(&mut raw); }
            fn qualified() { <RawNode<S>>::ready(&mut raw); }
            fn value() { nodes.map(Alias::ready); }
            fn method_in_macro() { select! { _ = tick => { raw.ready() } } }
            fn path_in_macro() { dbg!(RawNode::<S>::ready(&mut raw)); }
            macro_rules! take { ($raw:expr) => { $raw.ready() }; }
            mod inner { fn method() { raw.ready(); } }",
        ),
        (
            "others.rs",
            "fn direct() { batch.ready(ready); std::future::ready(self.ready); }
            fn in_macro() { dbg!(batch.ready(ready), future::ready(self.ready), task::ready!(x)); }
            #[cfg(test)] mod tests { fn method() { raw.ready(); } }",
        ),
    ]);

    let expected = Vec::from_iter((1..=8).map(|line| format!("calls.rs:{line}")));
    assert_eq!(ready_calls(Path::new("lib.rs"), &files), expected);
}
