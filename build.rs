//! Stops the build for a system on which the store cannot keep its guarantees, with one error.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let system = std::env::var("CARGO_CFG_TARGET_OS").unwrap_or_default();
    if !["linux", "macos"].contains(&system.as_str()) {
        println!(
            "cargo::error=raft-rocks supports Linux, and macOS for development, but not {system}; \
             build for Linux, for instance in a container"
        );
    }
}
