//! `backup` and `restore`.

use std::path::Path;

use anyhow::{Context as _, Result};
use raft_rocks::{RaftStore, tools};

use super::incomplete;
use super::read::StoreReader;
use crate::args::{Common, CopyArgs};
use crate::directory::{check_destination, check_owner};
use crate::exit::Exit;
use crate::output::hex;
use crate::progress::{self, CopyStages};

pub fn backup(common: &Common, args: &CopyArgs) -> Result<Exit> {
    // The backup shares files with the store, so both need the same owner.
    check_owner(&args.from)?;

    let snapshots = common.snapshots.as_deref();
    let report =
        tools::backup_with_progress(&args.from, snapshots, &args.to, &CopyStages::default())
            .context("making the backup")?;
    let id = hex(&report.store_id);

    outln!("backup of store {id} in {}", args.to.display());
    report_incomplete(common, &args.to)
}

pub fn restore(common: &Common, args: &CopyArgs) -> Result<Exit> {
    common.check_no_snapshot_dir()?;
    check_destination(&args.to)?;
    tools::restore_with_progress(&args.from, &args.to, &CopyStages::default())
        .context("restoring the backup")?;

    let opening = progress::activity("opening the new store");
    let store =
        RaftStore::open(&args.to, tools::options(&args.to)?).context("opening the new store")?;
    drop(opening);

    outln!("store {} in {}", hex(&store.store_id()?), args.to.display());
    store.close()?;

    eprintln!(
        "The store lacks all votes and entries since the backup. Use it only to create a new cluster; \
         in the old one its node may vote twice in a term."
    );
    report_incomplete(common, &args.to)
}

/// Names the groups whose data the new copy in `dir` lacks, and returns the exit code.
fn report_incomplete(common: &Common, dir: &Path) -> Result<Exit> {
    let reader = StoreReader::open(common, dir)?;
    Ok(incomplete::report(&incomplete::groups(&reader.view)?))
}
