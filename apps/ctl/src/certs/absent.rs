//! The module `certs` of a build without the feature `cluster`. It refuses the command.

use anyhow::Result;

use crate::args::Common;
use crate::args::certs::CertsArgs;
use crate::exit::{Exit, missing_feature};

pub fn run(_: &Common, _: &CertsArgs) -> Result<Exit> {
    Err(missing_feature("`certs`", "cluster"))
}
