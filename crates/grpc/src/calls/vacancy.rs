//! The evidence that a node needs before it creates a cluster.
//!
//! A forced cluster needs only that no seed runs in a cluster, because its operator has named the
//! lost cluster, and the lost nodes cannot answer. The lack of a leader would not be enough: a
//! supervisor repeats a refused start until one falls into the restart of another member. Nodes
//! that were only down can return later, so all nodes keep looking for [rivals](super::rivals).
//!
//! `init` needs more. A node that has lost its volume looks the same as a new one, and so may its
//! seeds. The evidence that no cluster exists therefore has three parts:
//! 1. Each address of each seed has answered that it has no cluster.
//! 2. Each answer comes from the node that belongs at that address. A load balancer could send all
//!    probes to empty nodes, or to the prober itself.
//! 3. No member of any cluster has [called](crate::members::callers) this node or one of its seeds
//!    for [`QUIET_TICKS`].

use std::sync::Arc;
use std::time::Duration;

use super::probe::{Probed, Target, probe_seeds, resolve};
use crate::error::{Error, ErrorKind, Result};
use crate::generated::peer::{ProbeResponse, Quiet};
use crate::net::resolver::check_is_known;
use crate::options::Options;
use crate::shared::{Shared, already_in_cluster};

/// Gives a member time to give up its connection to the lost store, and to open another one.
const QUIET_TICKS: u32 = 40;

const RESOLVER_REMEDY: &str = "start again once names resolve";

/// Fails if the node at one of `addresses` runs in a cluster, or may do so unnoticed.
pub(crate) async fn check_none_runs(shared: &Arc<Shared>, addresses: &[String]) -> Result<()> {
    let answers = probe_seeds(shared, addresses).await;
    let mut silence = Vec::new();

    for probed in answers {
        match probed.response {
            Ok(response) if response.cluster.is_empty() => {}
            Ok(response) => {
                let text = format!(
                    "cannot force a new cluster: the node at {} runs in cluster {:.32}; if that \
                     cluster has a majority or can regain one, remove the option \
                     force_new_cluster; otherwise give up the writes that this store lacks, and stop \
                     its nodes",
                    response.address, response.cluster
                );
                return Err(Error::new(ErrorKind::AlreadyExists, text));
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                return Err(cannot_ask(
                    &error,
                    "correct the certificates, or stop that node",
                ));
            }
            Err(error) if probed.target == Target::Unresolved => {
                return Err(cannot_ask(&error, RESOLVER_REMEDY));
            }
            Err(error) => silence.push(error.to_string()),
        }
    }

    if !silence.is_empty() {
        check_can_ask(&shared.options).await?;
        log::warn!("these nodes count as lost: {}", silence.join("; "));
    }
    Ok(())
}

/// Fails if the silence of other nodes may be this node's own fault.
async fn check_can_ask(options: &Options) -> Result<()> {
    if let Some(tls) = &options.tls
        && let Err(error) = tls.check_own_certificate()
    {
        return Err(cannot_ask(&error, "correct this node's certificate"));
    }

    // The names of lost nodes may be gone, but a working resolver knows the node's own name.
    resolve(options, &options.address)
        .await
        .and_then(|sockets| check_is_known(&options.address, &sockets))
        .map_err(|error| cannot_ask(&error, RESOLVER_REMEDY))
}

fn cannot_ask(cause: &Error, remedy: &str) -> Error {
    Error::unavailable(format!(
        "cannot force a new cluster, because the former one may still run: {cause}; {remedy}"
    ))
}

/// Fails unless the answers of the seeds show that no cluster exists.
///
/// The error is `AlreadyExists` if a seed has a cluster, or if a member has called within the last
/// `waited`, which is the age of the caller's request. Otherwise the caller may try again.
pub(super) async fn check(shared: &Shared, answers: &[Probed], waited: Duration) -> Result<()> {
    let options = &shared.options;
    if let Some(survivor) = options.survivor()? {
        return Err(Error::invalid(format!(
            "the option force_new_cluster says that node {} has the data of cluster {}, so init \
             would abandon that data; start that node with its directory or a restored backup, or \
             correct the option",
            survivor.number, survivor.former_cluster
        )));
    }

    let own_quiet = shared.first_start.callers.lock().quiet();
    let mut results = vec![check_quiet(options, &options.address, &own_quiet, waited)];
    for probed in answers {
        results.push(check_seed(options, probed, waited).await);
    }

    // Proof of a cluster takes precedence over a lack of evidence.
    let errors = results.into_iter().filter_map(Result::err);
    match errors.max_by_key(|error| !error.is_retryable()) {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

async fn check_seed(options: &Options, probed: &Probed, waited: Duration) -> Result<()> {
    let response = probed.response.as_ref().map_err(|error| {
        Error::unavailable(format!(
            "a seed may have a cluster: {error}; start all seeds before init, and check that \
             each is the peer port of a node"
        ))
    })?;
    if !response.cluster.is_empty() {
        return Err(already_in_cluster(&probed.address).with_advice("this node joins it by itself"));
    }

    check_is_direct(options, probed, response).await?;

    let quiet = response.quiet.clone().unwrap_or_default();
    check_quiet(options, &response.address, &quiet, waited)
}

/// Fails unless the node that has answered announces the address at which it was asked.
async fn check_is_direct(
    options: &Options,
    probed: &Probed,
    response: &ProbeResponse,
) -> Result<()> {
    let seed = &probed.address;
    let announced = &response.address;
    if announced == seed {
        return Ok(());
    }

    let sockets = resolve(options, announced).await?;
    check_is_known(announced, &sockets)?;
    if let Target::Socket(socket) = probed.target
        && sockets.contains(&socket)
    {
        return Ok(());
    }
    Err(Error::unavailable(format!(
        "the seed {seed} leads to the node at {announced}, as a load balancer would, and may hide \
         a cluster; for init, list the address that each node announces"
    )))
}

/// Fails unless the empty node at `address` has listened for long enough without a member's call.
fn check_quiet(options: &Options, address: &str, quiet: &Quiet, waited: Duration) -> Result<()> {
    let required = QUIET_TICKS * options.tick;
    let elapsed = Duration::from_millis(quiet.millis);
    if elapsed >= required {
        return Ok(());
    }

    let Some(call) = &quiet.last_call else {
        let remedy = if options.listen.is_some() {
            "init has to wait as long"
        } else {
            "serve its port, and try again"
        };
        return Err(Error::unavailable(format!(
            "the node at {address} has listened for only {elapsed:?}, and waits for {required:?} \
             in case a cluster calls it; {remedy}"
        )));
    };

    let caller = call.sender.clone().unwrap_or_default();
    let text = format!(
        "node {} at {} calls the empty node at {address} for cluster {:.32}, in which that \
         node may have lost its store; add the caller to its seeds, or let a member invite it with \
         add; if that cluster is obsolete, stop its nodes",
        caller.number, caller.address, call.cluster
    );

    // An earlier call may stem from a node that the operator has stopped for this request.
    if elapsed < waited {
        return Err(Error::new(ErrorKind::AlreadyExists, text));
    }
    Err(Error::unavailable(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: behind a proxy that kept dead connections open, the first call came too late.
    #[test]
    fn member_replaces_a_silent_connection_well_before_init_is_accepted() {
        let options = Options::new("127.0.0.1:1");
        let first_call = options.silence_timeout() + 2 * options.tick;
        assert!(first_call <= QUIET_TICKS * options.tick * 4 / 5);
    }
}
