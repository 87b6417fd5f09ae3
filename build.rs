//! Tells the crate which RocksDB it is built for, and stops the build on an unsupported system with
//! one error. With the feature `docs`, it also converts the first part of the book to a module.

use std::path::Path;
use std::{env, fs, io};

/// The directory of the bindings of the fork `rust-rocksdb`. The application's replacement of librocksdb-sys
/// reports it (docs/store/forks.md).
const FORK: &str = "DEP_RUST_ROCKSDB_CARGO_MANIFEST_DIR";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(rust_rocksdb)");

    if cfg!(feature = "docs") {
        println!("cargo::rerun-if-changed=docs");
        if let Err(error) = write_docs_module() {
            return println!("cargo::error=cannot convert the book in docs/: {error}");
        }
    }

    let system = env::var("CARGO_CFG_TARGET_OS").unwrap_or_default();
    if !["linux", "macos"].contains(&system.as_str()) {
        return println!(
            "cargo::error=raft-rocks supports Linux, and macOS for development, but not {system}; \
             build for Linux, for instance in a container"
        );
    }
    let Some([major, minor, patch]) = rocksdb_version() else {
        return println!("cargo::error=cannot read RocksDB's version.h in librocksdb-sys");
    };
    println!("cargo::rustc-env=RAFT_ROCKS_ROCKSDB_VERSION={major}.{minor}.{patch}");
    if env::var_os(FORK).is_some() {
        println!("cargo::rustc-cfg=rust_rocksdb");
    }
}

/// Returns the version of the headers from which librocksdb-sys makes its bindings.
fn rocksdb_version() -> Option<[u32; 3]> {
    let package = env::var_os("DEP_ROCKSDB_CARGO_MANIFEST_DIR").or_else(|| env::var_os(FORK))?;
    let header = Path::new(&package).join("rocksdb/include/rocksdb/version.h");
    let header = fs::read_to_string(header).ok()?;
    let number = |name: &str| {
        let (_, rest) = header.split_once(&format!("#define ROCKSDB_{name} "))?;
        rest.lines().next()?.trim().parse().ok()
    };
    Some([number("MAJOR")?, number("MINOR")?, number("PATCH")?])
}

/// Writes the module `docs`, with a submodule for each page on the store in the table of contents.
fn write_docs_module() -> io::Result<()> {
    let out = env::var("OUT_DIR").map_err(io::Error::other)?;
    let attribute = |page: &str| {
        let copy = page.replace('/', "-");
        fs::write(Path::new(&out).join(&copy), with_rustdoc_links(page)?)?;
        io::Result::Ok(format!("#[doc = include_str!({copy:?})]\n"))
    };

    // The first paragraph is the module's summary on the first page.
    let mut code =
        String::from("/// The book: guides, operations, reference and internals.\n///\n");
    code += &(attribute("README.md")? + &attribute("SUMMARY.md")? + "pub mod docs {\n");
    for line in fs::read_to_string("docs/SUMMARY.md")?.lines() {
        if let Some((_, page, _)) = split_at_link(line)
            && page.starts_with("store/")
        {
            code += &format!("{}pub mod {} {{}}\n", attribute(page)?, module_name(page));
        }
    }
    fs::write(Path::new(&out).join("docs.rs"), code + "}\n")
}

/// Returns the text of a page in which the links to other files of the book work in rustdoc. A link
/// to a page that the module lacks becomes plain text.
fn with_rustdoc_links(page: &str) -> io::Result<String> {
    let page = Path::new("docs").join(page);
    let text = fs::read_to_string(&page)?;
    let mut converted = String::new();
    let mut rest = text.as_str();
    while let Some((before, target, after)) = split_at_link(rest) {
        if is_left_out(target) {
            let (text, label) = before.rsplit_once('[').unwrap_or(("", before));
            converted += &format!("{text}{label}");
        } else {
            converted += &format!("{before}]({})", rustdoc_target(&page, target)?);
        }
        rest = after;
    }
    Ok(converted + rest)
}

/// Returns the text before the target of the first link, that target, and the text after it.
fn split_at_link(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once("](")?;
    let (target, after) = rest.split_once(')')?;
    Some((before, target, after))
}

/// Returns whether a link leads beyond the book's first part. A heading in the table of contents
/// has an empty target.
fn is_left_out(target: &str) -> bool {
    let target = target.trim_start_matches("../");
    target.is_empty() || target.starts_with("cluster/")
}

fn rustdoc_target(page: &Path, target: &str) -> io::Result<String> {
    let (file, anchor) = target.split_at(target.find('#').unwrap_or(target.len()));
    if file.is_empty() || file.contains("://") {
        return Ok(target.to_owned());
    }
    let path = page.with_file_name(file);
    Ok(match file.rsplit('.').next() {
        Some("md") if file.ends_with("README.md") => format!("crate::docs{anchor}"),
        Some("md") => format!("crate::docs::{}{anchor}", module_name(file)),
        Some("svg") => data_url("image/svg+xml", &path)?,
        _ => {
            let reason = format!("the link to {} names no page or image", path.display());
            return Err(io::Error::other(reason));
        }
    })
}

/// Returns `raw_node` for `store/raw-node.md`.
fn module_name(page: &str) -> String {
    let name = Path::new(page).file_stem().unwrap_or_default();
    name.to_string_lossy().replace('-', "_")
}

/// Returns a URL that contains an image, because rustdoc copies no files to its output.
fn data_url(media_type: &str, image: &Path) -> io::Result<String> {
    let start = format!("data:{media_type},");
    Ok(fs::read(image)?
        .iter()
        .fold(start, |url, byte| url + &format!("%{byte:02X}")))
}
