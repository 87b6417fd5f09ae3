//! The metadata records that a node keeps about itself. They are not replicated.

use prost::Message;
use raft_rocks::RaftMachineStorage;

use crate::error::{Error, ErrorKind, Result};
use crate::shared::Shared;

/// The name of each record begins with this prefix and the cluster's id.
pub(super) const RECORD_PREFIX: &str = "grpc/";

pub(super) fn record_name(cluster: &str) -> String {
    format!("{RECORD_PREFIX}{cluster}")
}

pub(super) fn removal_name(cluster: &str) -> String {
    format!("{RECORD_PREFIX}{cluster}/removed")
}

pub(super) fn lineage_name(cluster: &str) -> String {
    format!("{RECORD_PREFIX}{cluster}/lineage")
}

pub(super) fn read<T: Message + Default>(
    storage: &RaftMachineStorage,
    name: String,
) -> Result<Option<T>> {
    let Some(bytes) = storage.metadata(name)? else {
        return Ok(None);
    };
    let record = T::decode(bytes.as_slice()).map_err(|error| {
        let text = format!("cannot decode the node's record: {error}");
        Error::new(ErrorKind::Corruption, text)
    })?;
    Ok(Some(record))
}

/// Stores the lineage if the node has just learned it. A failure is only logged, so that a full
/// disk cannot stop the node, which learns the lineage again after its next start.
pub(super) fn store_learned_lineage(shared: &Shared, storage: &RaftMachineStorage) {
    let Some(identity) = shared.own.identity.get() else {
        return;
    };
    let Some(lineage) = shared.succession.take_unstored() else {
        return;
    };

    let batch = storage
        .batch()
        .put_metadata(lineage_name(&identity.cluster), lineage.encode_to_vec());
    if let Err(error) = batch.must_sync().write() {
        log::warn!("cannot record the clusters that this one has replaced: {error}");
    }
}
