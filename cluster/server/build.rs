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
    for sources in [
        "src/kv",
        "../driver/src/apply",
        "../driver/src/model/sessions.rs",
    ] {
        println!("cargo:rerun-if-changed={sources}");
        add(Path::new(sources), &mut hasher)?;
    }
    println!("cargo:rustc-env=STATE_VERSION={:016x}", hasher.finish());
    Ok(())
}

fn add(path: &Path, hasher: &mut DefaultHasher) -> io::Result<()> {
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
    paths.iter().try_for_each(|path| add(path, hasher))
}
