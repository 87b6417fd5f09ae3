//! `certs`: creates a private authority and certificates. `certs/absent.rs` replaces this module in
//! a build without the feature `cluster`.

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use raft_rocks_grpc::Party;
use raft_rocks_grpc::certs::{Authority, Pem};
use serde_json::json;

use crate::args::Common;
use crate::args::certs::CertsArgs;
use crate::exit::Exit;
use crate::output;

/// Creates the requested certificate, and first the authority if the directory has none.
pub fn run(common: &Common, args: &CertsArgs) -> Result<Exit> {
    let (party, name) = match args.party.node {
        Some(number) => (Party::Node(number), format!("node-{number}")),
        None => (Party::Client, "client".to_owned()),
    };
    let party_files = PemFiles::new(&args.dir, &name);
    party_files.check_absent()?;

    let authority_files = PemFiles::new(&args.dir, "ca");
    let mut created = Vec::new();
    let authority = if authority_files.first_existing().is_some() {
        read_authority(args, &authority_files)?
    } else {
        created.extend(authority_files.paths());
        create_authority(args, &authority_files)?
    };

    let pem = authority.issue(party).map_err(local_error)?;
    party_files.write(&pem)?;
    created.extend(party_files.paths());

    report(common, &created)?;
    Ok(Exit::Sound)
}

fn read_authority(args: &CertsArgs, files: &PemFiles) -> Result<Authority> {
    let pem = files.read().map_err(|error| {
        anyhow!("{error:#}; restore the authority's files, or create one in another --dir")
    })?;

    let dir = args.dir.display();
    let authority = Authority::from_pem(&args.cluster, pem)
        .map_err(local_error)
        .with_context(|| format!("cannot use the authority in {dir}"))?;

    if let Some(original) = authority.original_cluster()
        && original != args.cluster
    {
        bail!(
            "the authority in {dir} belongs to cluster {original}, whose nodes would refuse a \
             certificate of cluster {}; give --cluster {original}, or another --dir",
            args.cluster
        );
    }
    Ok(authority)
}

fn create_authority(args: &CertsArgs, files: &PemFiles) -> Result<Authority> {
    let authority = Authority::new(&args.cluster).map_err(local_error)?;

    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&args.dir)
        .with_context(|| format!("cannot create --dir {}", args.dir.display()))?;

    files.write(authority.pem())?;
    Ok(authority)
}

/// Keeps only the text of an error, whose type would count as a refusal by a cluster.
fn local_error(error: raft_rocks_grpc::Error) -> anyhow::Error {
    anyhow!("{error}")
}

fn report(common: &Common, created: &[&Path]) -> Result<()> {
    let names = Vec::from_iter(created.iter().map(|path| path.to_string_lossy()));
    if common.json {
        return output::print_json(&json!({ "created": names }));
    }

    for name in names {
        outln!("created {name}");
    }
    Ok(())
}

/// The files of a certificate and of its private key.
struct PemFiles {
    key: PathBuf,
    certificate: PathBuf,
}

impl PemFiles {
    fn new(dir: &Path, name: &str) -> Self {
        PemFiles {
            key: dir.join(format!("{name}.key")),
            certificate: dir.join(format!("{name}.pem")),
        }
    }

    fn paths(&self) -> [&Path; 2] {
        [&self.key, &self.certificate]
    }

    fn first_existing(&self) -> Option<&Path> {
        self.paths().into_iter().find(|path| path.exists())
    }

    /// Fails if either file exists. Otherwise a new key could end up next to an old certificate.
    fn check_absent(&self) -> Result<()> {
        ensure!(
            self.first_existing().is_none(),
            "{} or its key exists, and may be in use; move both away to replace them",
            self.certificate.display()
        );
        Ok(())
    }

    fn read(&self) -> Result<Pem> {
        let read = |path: &Path| {
            fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
        };

        Ok(Pem {
            certificate: read(&self.certificate)?,
            key: read(&self.key)?,
        })
    }

    /// Writes the key first, because a certificate without its key is useless.
    fn write(&self, pem: &Pem) -> Result<()> {
        for (path, text) in [(&self.key, &pem.key), (&self.certificate, &pem.certificate)] {
            write_private(path, text)
                .with_context(|| format!("cannot write {}", path.display()))?;
        }
        Ok(())
    }
}

/// Creates a file that only this user can read. It never overwrites one.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;

    file.write_all(text.as_bytes())?;
    file.sync_all()
}
