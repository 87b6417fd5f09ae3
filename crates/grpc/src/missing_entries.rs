//! Fetches entries from running nodes for a closed store whose own copies are corrupt.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_rocks::repair::{EntryId, SuppliedEntries};
use raft_rocks::tools::{CorruptEntries, HealError};
use tokio::time::{Instant, timeout};

use crate::client::AdminClient;
use crate::error::{Error, ErrorKind};
use crate::generated::admin::{EntriesRequest, EntriesResponse};
use crate::net::tls::Tls;

/// Time that each node has for all of its responses.
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size limit of all fetched entries, which stay in memory. Beyond it, a copy of the whole
/// store is faster.
const BYTES_MAX: usize = 256 << 20;

/// Entries of one or more nodes.
#[derive(Debug, Default)]
pub struct FetchedEntries {
    /// The entries, in the order of their indexes.
    pub entries: Vec<SuppliedEntries>,
    /// The addresses of the nodes that have supplied them.
    pub nodes: BTreeSet<String>,
    /// The first index of each range of corrupt entries that no node has supplied.
    pub missing: Vec<u64>,
}

/// Why a node has not supplied entries.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SupplyError {
    /// The request failed.
    #[error("node at {address}: {cause}")]
    Client {
        /// Address of the node.
        address: String,
        /// The reason.
        cause: Error,
    },
    /// The node did not respond in time.
    #[error("node at {0}: timed out")]
    Timeout(String),
    /// The node belongs to another cluster, whose entries can have the same indexes and terms.
    #[error("node at {0} belongs to another cluster")]
    ForeignCluster(String),
    /// The response does not contain the corrupt entries.
    #[error("node at {address}: {cause}")]
    Entries {
        /// Address of the node.
        address: String,
        /// The reason.
        cause: HealError,
    },
    /// The entries of all nodes are too large to be kept in memory.
    #[error("more than {} MiB of entries are corrupt", BYTES_MAX >> 20)]
    TooLarge,
}

impl SupplyError {
    /// Returns whether the node may still supply other entries. That is the case if it only lacks
    /// the requested entries, has corrupt copies of them, or cannot prove that they match our log.
    fn may_have_others(&self) -> bool {
        match self {
            SupplyError::Client { cause, .. } => matches!(
                cause.kind(),
                ErrorKind::InvalidInput | ErrorKind::Corruption
            ),
            SupplyError::Entries { cause, .. } => matches!(cause, HealError::Anchor { .. }),
            _ => false,
        }
    }
}

/// A node that is asked for entries.
struct Supplier<'a> {
    address: &'a str,
    /// The connection, which the first request opens.
    client: Option<AdminClient>,
    time_left: Duration,
}

impl Supplier<'_> {
    /// Fetches the first of the corrupt entries and as many of the following ones as fit in a
    /// response, and removes their indexes from `corrupt`.
    #[expect(clippy::result_large_err, reason = "the call waits for the network")]
    async fn fetch(
        &mut self,
        tls: Option<&Tls>,
        cluster_id: Option<&str>,
        corrupt: &mut CorruptEntries,
    ) -> Result<SuppliedEntries, SupplyError> {
        let request = EntriesRequest {
            first: corrupt.indexes.start,
            end: corrupt.indexes.end,
            anchor: corrupt.anchor.index,
        };

        let address = self.address.to_owned();
        let begun = Instant::now();
        let response = timeout(self.time_left, async {
            let client = match &mut self.client {
                Some(client) => client,
                unconnected => unconnected.insert(AdminClient::connect(&address, tls).await?),
            };
            client.entries(request).await
        });
        let response = response.await;
        self.time_left = self.time_left.saturating_sub(begun.elapsed());

        let Ok(response) = response else {
            return Err(SupplyError::Timeout(address));
        };
        let response = match response {
            Ok(response) => response,
            Err(cause) => return Err(SupplyError::Client { address, cause }),
        };
        if cluster_id.is_some_and(|id| id != response.cluster) {
            return Err(SupplyError::ForeignCluster(address));
        }

        let entries = supplied_entries(response);
        let accepted = corrupt.accept(&entries);
        accepted.map_err(|cause| SupplyError::Entries { address, cause })?;
        Ok(entries)
    }
}

/// Fetches corrupt entries from the nodes at `addresses`, one after the other, and calls `on_error`
/// for each failure. Checks that the entries belong to the log of the store, and the nodes to the
/// cluster `cluster_id` if it is known.
///
/// No quorum and no leader are needed. Each node has 30 s for all of its responses. After more than
/// 256 MiB, the call reports the current range as missing and skips the remaining ranges.
pub async fn fetch_entries(
    addresses: &[String],
    tls: Option<&Tls>,
    cluster_id: Option<&str>,
    corrupt: Vec<CorruptEntries>,
    mut on_error: impl FnMut(&SupplyError),
) -> FetchedEntries {
    let suppliers = addresses.iter().map(|address| Supplier {
        address,
        client: None,
        time_left: NODE_TIMEOUT,
    });
    let mut suppliers: Vec<_> = suppliers.collect();
    let mut fetched = FetchedEntries::default();
    let mut fetched_bytes = 0;

    for mut corrupt in corrupt {
        // Ask the first node until it fails, and then move it to the end, or drop it if it is of no
        // further use. Give up this range once all nodes have failed in a row.
        let mut failures = 0;
        while !corrupt.indexes.is_empty()
            && failures < suppliers.len()
            && fetched_bytes <= BYTES_MAX
        {
            let Some(supplier) = suppliers.first_mut() else {
                break;
            };
            let error = match supplier.fetch(tls, cluster_id, &mut corrupt).await {
                Ok(entries) => {
                    fetched_bytes += entries.records.iter().map(Vec::len).sum::<usize>();
                    fetched.nodes.insert(supplier.address.to_owned());
                    fetched.entries.push(entries);
                    failures = 0;
                    continue;
                }
                Err(error) => error,
            };

            on_error(&error);
            if error.may_have_others() {
                failures += 1;
                suppliers.rotate_left(1);
            } else {
                suppliers.remove(0);
            }
        }

        if fetched_bytes > BYTES_MAX {
            on_error(&SupplyError::TooLarge);
            fetched.missing.push(corrupt.indexes.start);
            break;
        }
        if !corrupt.indexes.is_empty() {
            fetched.missing.push(corrupt.indexes.start);
        }
    }
    fetched
}

fn supplied_entries(response: EntriesResponse) -> SuppliedEntries {
    SuppliedEntries {
        first: response.first,
        records: response.records,
        anchor: EntryId {
            index: response.anchor,
            term: response.anchor_term,
        },
        commit: response.commit,
    }
}
