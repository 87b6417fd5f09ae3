//! The files of the runtime's certificates.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use raft_rocks_grpc::certs::Authority;
use raft_rocks_grpc::{Party, Tls};

const AUTHORITY: &str = "ca.pem";

/// Creates `dir` with a new authority, and the certificates of the nodes from 1 to `last_id`.
pub fn issue(dir: &Path, last_id: u64) -> Result<()> {
    let authority = Authority::new("nemesis")?;
    fs::create_dir(dir)?;
    fs::write(dir.join(AUTHORITY), &authority.pem().certificate)?;

    for id in 1..=last_id {
        let pem = authority.issue(Party::Node(id))?;
        fs::write(path_of(dir, id, "pem"), pem.certificate)?;
        fs::write(path_of(dir, id, "key"), pem.key)?;
    }
    Ok(())
}

pub fn read(dir: &Path, id: u64) -> raft_rocks_grpc::Result<Tls> {
    let certificate = path_of(dir, id, "pem");
    Tls::read(dir.join(AUTHORITY), certificate, path_of(dir, id, "key"))
}

fn path_of(dir: &Path, id: u64, extension: &str) -> PathBuf {
    dir.join(format!("node-{id}.{extension}"))
}
