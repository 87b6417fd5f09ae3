//! The arguments of `certs`. A build without the feature `cluster` accepts them too, so that it can
//! name that feature.

use std::path::PathBuf;

use clap::Args;

#[derive(Args)]
pub struct CertsArgs {
    /// Name of the cluster: lower-case letters, digits and hyphens
    #[arg(long, value_name = "NAME")]
    pub cluster: String,

    /// Directory of the authority and the certificates. Do not copy `ca.key` to a node
    #[arg(long)]
    pub dir: PathBuf,

    #[command(flatten)]
    pub party: PartyArgs,
}

/// The owner of the new certificate.
#[derive(Args)]
#[group(required = true, multiple = false)]
pub struct PartyArgs {
    /// For the node with this number
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..))]
    pub node: Option<u64>,

    /// For this tool, and for applications that use the peer address
    #[arg(long)]
    client: bool,
}
