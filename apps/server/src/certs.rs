//! `raft-rocks-server certs`: creates a private authority and certificates.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use raft_rocks_grpc::Party;
use raft_rocks_grpc::certs::{Authority, Pem};

/// Create a certificate, and first the cluster's authority if it does not exist
#[derive(Clone, Debug, Args)]
pub struct CertsArgs {
    /// Name of the cluster: lower-case letters, digits and hyphens
    #[arg(long)]
    cluster: String,
    /// Directory of the authority and the certificates. Do not copy `ca.key` to a node
    #[arg(long)]
    dir: PathBuf,
    #[command(flatten)]
    party: PartyArgs,
}

#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
struct PartyArgs {
    /// For the node with this id
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u64).range(1..))]
    node: Option<u64>,
    /// For operators, and applications that use the peer address
    #[arg(long)]
    client: bool,
    /// For --client-tls-cert: the host names and IP addresses under which Redis and HTTP clients reach a node
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    host: Vec<String>,
}

/// Creates the requested certificate and prints the names of the new files.
///
/// # Errors
/// The certificate exists already, or a file cannot be read or written.
pub fn run(args: &CertsArgs) -> anyhow::Result<()> {
    let dir = &args.dir;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .with_context(|| format!("--dir {}: cannot create it", dir.display()))?;

    let authority = open_authority(args)?;
    let (name, pem) = match (args.party.node, args.party.host.first()) {
        (Some(id), _) => (format!("node-{id}"), authority.issue(Party::Node(id))?),
        (None, Some(host)) => {
            let issued = authority.issue_to_host(args.party.host.clone());
            (format!("host-{host}"), issued?)
        }
        (None, None) => ("client".to_owned(), authority.issue(Party::Client)?),
    };
    write(dir, &name, &pem)
}

/// Reads the authority from the directory, or creates it if neither of its files exists.
fn open_authority(args: &CertsArgs) -> anyhow::Result<Authority> {
    let certificate = args.dir.join("ca.pem");
    let key = args.dir.join("ca.key");
    if !certificate.exists() && !key.exists() {
        let authority = Authority::new(&args.cluster)?;
        write(&args.dir, "ca", authority.pem())?;
        return Ok(authority);
    }

    let pem = Pem {
        certificate: read(&certificate)?,
        key: read(&key)?,
    };
    let authority = Authority::from_pem(&args.cluster, pem);
    authority.with_context(|| format!("the authority in {}", args.dir.display()))
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Writes the key first, because a certificate without its key is useless.
fn write(dir: &Path, name: &str, pem: &Pem) -> anyhow::Result<()> {
    for (extension, text) in [("key", &pem.key), ("pem", &pem.certificate)] {
        let path = dir.join(format!("{name}.{extension}"));
        let mut file = create(&path)?;
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_all())
            .with_context(|| format!("cannot write {}", path.display()))?;
        println!("created {}", path.display());
    }
    Ok(())
}

/// Creates a file and never overwrites one, which may be in use.
fn create(path: &Path) -> anyhow::Result<File> {
    let mut options = OpenOptions::new();
    match options.write(true).create_new(true).mode(0o600).open(path) {
        Ok(file) => Ok(file),
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists => {
            bail!("{} exists; remove it to replace it", path.display())
        }
        Err(e) => Err(e).with_context(|| format!("cannot create {}", path.display())),
    }
}
