use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{self, Path};

pub use raft_rocks::RaftMachineStorage;

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Replaces the content of a file atomically and durably.
pub fn replace_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    File::open(path::absolute(path)?.with_file_name(""))?.sync_all()
}
