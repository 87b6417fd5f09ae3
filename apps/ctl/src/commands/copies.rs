//! `backup` and `restore`.

use anyhow::{Context as _, Result};
use raft_rocks::{RaftStore, tools};

use crate::args::{Common, CopyArgs};
use crate::directory::{check_destination, check_owner};
use crate::exit::Exit;
use crate::output::hex;

pub fn backup(common: &Common, args: &CopyArgs) -> Result<Exit> {
    // Even a backup creates files in the store, because it opens the store.
    check_owner(&args.from)?;

    let mut options = tools::options(&args.from).context("opening the store")?;
    options.snapshot_dir.clone_from(&common.snapshots);
    let store = RaftStore::open(&args.from, options).context("opening the store")?;

    // Opening a group checks it, so a corrupt store is not copied.
    for group in store.groups()? {
        store.group(group).context("checking the store")?;
    }

    store.backup(&args.to)?;
    let id = hex(&store.store_id()?);
    store.close()?;

    outln!("backup of store {id} in {}", args.to.display());
    Ok(Exit::Sound)
}

pub fn restore(common: &Common, args: &CopyArgs) -> Result<Exit> {
    common.check_no_snapshot_dir()?;
    check_destination(&args.to)?;
    RaftStore::restore(&args.from, &args.to).context("restoring the backup")?;

    let store =
        RaftStore::open(&args.to, tools::options(&args.to)?).context("opening the new store")?;
    outln!("store {} in {}", hex(&store.store_id()?), args.to.display());
    store.close()?;

    eprintln!(
        "The store lacks all votes and entries since the backup. Use it only to create a new cluster; \
         in the old one its node may vote twice in a term."
    );
    Ok(Exit::Sound)
}
