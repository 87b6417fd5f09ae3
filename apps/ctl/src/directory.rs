//! Finds the directory of a store, and checks who may write to it.
//!
//! New files belong to the caller, so the store's owner could not open them. Changing their owner
//! afterwards would not cover an interrupted command, and would change a backup through its hard
//! links.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use nix::unistd::{Uid, User};
use raft_rocks::tools::{Contents, classify};

/// Refuses a directory without a store. If its folder `store` has one, sets `dir` to that folder.
pub fn find_store(dir: &mut PathBuf) -> Result<()> {
    let contents = classify(dir)?;
    let inner_store = dir.join("store");
    if contents != Contents::Store && matches!(classify(&inner_store), Ok(Contents::Store)) {
        eprintln!("raft-rocks-ctl: using the store {}", inner_store.display());
        *dir = inner_store;
        return Ok(());
    }

    ensure!(
        contents.has_store(dir)?,
        "no store in {}; name the directory that contains `db`",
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
    match dir.ancestors().find(|path| path.exists()) {
        Some(existing) => check_caller_owns(existing),
        None => Ok(()),
    }
}

fn check_caller_owns(path: &Path) -> Result<()> {
    let Ok(metadata) = path.metadata() else {
        return Ok(());
    };
    let owner = Uid::from_raw(metadata.uid());
    if owner == Uid::effective() {
        return Ok(());
    }

    let user = match User::from_uid(owner) {
        Ok(Some(user)) => user.name,
        // This is how sudo takes a numeric id.
        _ => format!("'#{owner}'"),
    };
    bail!(
        "{} belongs to user {user}, who could not use the files that this command creates; run it with \
         `sudo -u {user}`",
        path.display()
    )
}
