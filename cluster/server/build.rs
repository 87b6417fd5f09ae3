//! Derives the version of the state machine from its sources. Nodes that were built from different
//! sources may have different results, and must not compare them.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::{Path, PathBuf};

fn main() -> io::Result<()> {
    let mut hasher = DefaultHasher::new();

    // The results also depend on the libraries whose exact versions the manifest pins.
    println!("cargo:rerun-if-changed=Cargo.toml");
    let manifest = fs::read_to_string("Cargo.toml")?;
    let pinned = manifest.lines().filter(|line| line.contains("\"="));
    pinned.for_each(|line| line.hash(&mut hasher));

    for sources in [
        "src/kv",
        "../driver/src/apply",
        "../driver/src/model/sessions.rs",
    ] {
        println!("cargo:rerun-if-changed={sources}");
        hash_sources(Path::new(sources), &mut hasher)?;
    }

    println!("cargo:rustc-env=STATE_VERSION={:016x}", hasher.finish());
    Ok(())
}

/// Hashes the code in a file, or in all files below a directory.
fn hash_sources(path: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
    if !path.is_dir() {
        // Comments and indentation have no effect on results.
        let text = fs::read_to_string(path)?;
        let code = text
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with("//"));
        code.for_each(|line| line.hash(hasher));
        return Ok(());
    }

    let entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<io::Result<Vec<PathBuf>>>()?;
    paths.sort();
    paths.iter().try_for_each(|path| hash_sources(path, hasher))
}
