//! The module `engine` of a build without the feature `raft-engine`. It refuses the import.

use std::ffi::OsString;

use anyhow::Result;
use clap::Args;

use crate::args::Common;
use crate::exit::{Exit, missing_feature};

#[derive(Args)]
pub struct EngineArgs {
    /// Not available: this build lacks the feature `raft-engine`
    #[arg(value_name = "ARGUMENTS", allow_hyphen_values = true)]
    _arguments: Vec<OsString>,
}

pub fn import(_: &Common, _: &EngineArgs) -> Result<Exit> {
    Err(missing_feature("this import", "raft-engine"))
}
