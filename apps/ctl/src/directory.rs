//! Finds the directory of a store, and checks who may write to it.
//!
//! New files belong to the caller, so the store's owner could not open them. Changing their owner afterwards
//! would not cover an interrupted command, and would change a backup through its hard links.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use nix::unistd::{Uid, User};
use raft_rocks::tools::{Contents, classify};

/// Refuses a directory without a store, and changes the `--dir` of a server to the store in it.
pub fn find_store(dir: &mut PathBuf) -> Result<()> {
    let (contents, inner) = (classify(dir)?, dir.join("store"));
    if contents != Contents::Store && classify(&inner).is_ok_and(|of| of == Contents::Store) {
        eprintln!(
            "raft-rocks-ctl: using the server's store {}",
            inner.display()
        );
        *dir = inner;
        return Ok(());
    }
    ensure!(
        contents.has_store(dir)?,
        "no store in {}; name the directory that contains `db`, or the --dir of a server",
        dir.display()
    );
    Ok(())
}

/// Refuses to write to the store of another user.
pub fn check_owner(store: &Path) -> Result<()> {
    check_caller_owns(&store.join("db"))
}

/// Refuses to create a store as root in the directory of another user.
pub fn check_destination(dir: &Path) -> Result<()> {
    if !Uid::effective().is_root() {
        return Ok(());
    }
    let dir = std::path::absolute(dir)?;
    let existing = dir.ancestors().find(|path| path.exists());
    existing.map_or(Ok(()), check_caller_owns)
}

fn check_caller_owns(path: &Path) -> Result<()> {
    let owner = path.metadata().ok().map(|found| Uid::from_raw(found.uid()));
    let Some(owner) = owner.filter(|owner| *owner != Uid::effective()) else {
        return Ok(());
    };
    let user = User::from_uid(owner).ok().flatten();
    let user = user.map_or_else(|| format!("'#{owner}'"), |user| user.name);
    bail!(
        "{} belongs to user {user}, who could not use the files that this command creates; run it with \
         `sudo -u {user}`",
        path.display()
    )
}
