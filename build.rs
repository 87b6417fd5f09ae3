//! Tells the crate which RocksDB it is built for, and stops the build on an unsupported system with one
//! error.

use std::path::Path;
use std::{env, fs};

/// The directory of the bindings of the fork `rust-rocksdb`. The application's replacement of librocksdb-sys
/// reports it (docs/guide/dependencies.md).
const FORK: &str = "DEP_RUST_ROCKSDB_CARGO_MANIFEST_DIR";

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(rocksdb_10, rust_rocksdb)");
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
    if major == 10 {
        println!("cargo::rustc-cfg=rocksdb_10");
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
