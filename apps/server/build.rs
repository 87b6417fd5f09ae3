//! Derives the version of the state machine from its sources: nodes with other ones may have other results,
//! and must not compare them.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

fn main() -> io::Result<()> {
    let mut hasher = DefaultHasher::new();
    // With the exact versions of libraries that the results depend on.
    println!("cargo:rerun-if-changed=Cargo.toml");
    let manifest = fs::read_to_string("Cargo.toml")?;
    let pinned = manifest.lines().filter(|line| line.contains("\"="));
    pinned.for_each(|line| line.hash(&mut hasher));
    for sources in ["src/kv", "../../crates/driver/src"] {
        println!("cargo:rerun-if-changed={sources}");
        add(Path::new(sources), &mut hasher)?;
    }
    println!("cargo:rustc-env=STATE_VERSION={:016x}", hasher.finish());
    Ok(())
}

fn add(dir: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    let entries = fs::read_dir(dir)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<PathBuf>>>()?;
    paths.sort();
    for path in paths {
        if path.is_dir() {
            add(&path, hasher)?;
        } else {
            fs::read(&path)?.hash(hasher);
        }
    }
    Ok(())
}
