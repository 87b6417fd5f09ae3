//! The module `online` of a build without the feature `cluster`. It refuses every use of a node.

use anyhow::Result;
use raft_rocks::tools::View;

use crate::args::online::OnlineCommand;
use crate::args::{Common, SupplyArgs};
use crate::exit::{Exit, missing_feature};
use crate::scan::GroupScan;
use crate::supply::Supplies;

pub fn run(_: &Common, _: &OnlineCommand) -> Result<Exit> {
    Err(missing_feature("this command", "cluster"))
}

pub fn exit_code(_: &anyhow::Error) -> Option<Exit> {
    None
}

/// Refuses `--from`. If the repair ignored it, it could delete entries that the nodes still have.
pub fn fetch_supplies(args: &SupplyArgs, _: &View, _: &[GroupScan]) -> Result<Supplies> {
    if !args.from.is_empty() {
        return Err(missing_feature("`repair --from`", "cluster"));
    }
    Ok(Supplies::new())
}
