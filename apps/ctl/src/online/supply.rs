//! `repair --from`: fetches copies of corrupt entries from running nodes.

use anyhow::Result;
use raft_rocks::tools::View;
use raft_rocks_grpc::Tls;
use raft_rocks_grpc::internal::fetch_entries;
use raft_rocks_node::tools as node_records;

use super::connection::block_on;
use crate::args::SupplyArgs;
use crate::scan::GroupScan;
use crate::supply::{Supplies, Supply};

/// Fetches the corrupt entries of each group in which nothing else is corrupt. Reports to stderr
/// why a node did not supply them.
pub fn fetch_supplies(args: &SupplyArgs, view: &View, scans: &[GroupScan]) -> Result<Supplies> {
    let mut supplies = Supplies::new();
    if args.from.is_empty() || view.refusal().is_some() {
        return Ok(supplies);
    }

    let tls = args.tls.read()?;
    for scan in scans.iter().filter(|scan| scan.refusal.is_some()) {
        let group = scan.states.group;
        if let Some(supply) = fetch_group(args, tls.as_ref(), view, group)? {
            supplies.insert(group, supply);
        }
    }
    Ok(supplies)
}

/// Returns copies of all corrupt entries of a group, or `None` if the nodes cannot repair it.
fn fetch_group(
    args: &SupplyArgs,
    tls: Option<&Tls>,
    view: &View,
    group: u64,
) -> Result<Option<Supply>> {
    let corrupt = match view.corrupt_entries(group) {
        Ok(corrupt) => corrupt,
        Err(e) => {
            eprintln!("group {group}: other nodes cannot supply what is corrupt: {e}");
            return Ok(None);
        }
    };
    if corrupt.is_empty() {
        // An interrupted repair has already written the entries, but not yet the new SST files.
        return Ok(Some(Supply {
            entries: Vec::new(),
            description: "write the log to new SST files".to_owned(),
        }));
    }

    let ranges: Vec<_> = corrupt.iter().map(ToString::to_string).collect();
    let cluster_id = node_records::cluster(view, group)?;
    let fetched = block_on(async {
        let on_error = |error: &_| eprintln!("group {group}: {error}");
        Ok(fetch_entries(&args.from, tls, cluster_id.as_deref(), corrupt, on_error).await)
    })?;
    if let Some(index) = fetched.missing.first() {
        eprintln!("group {group}: no node has supplied entry {index}");
        return Ok(None);
    }

    let nodes: Vec<_> = fetched.nodes.into_iter().collect();
    Ok(Some(Supply {
        entries: fetched.entries,
        description: format!("copy {} from {}", ranges.join(", "), nodes.join(", ")),
    }))
}
