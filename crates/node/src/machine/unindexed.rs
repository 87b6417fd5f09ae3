//! Refuses external data that has rows but no applied index, which a start would replace.
//!
//! Such data is right only on a node that has begun with it, until its first index is durable. An
//! empty metadata record notes that this time is over. Without the record, nothing is refused.

use raft_rocks::RaftMachineStorage;

use super::context::{Context, WriteMode};
use crate::error::{Error, Result};
use crate::machine::{self, StateMachine};

const RECORD: &str = "durable-node/indexed";

/// Checks external data with the applied index 0. Writes nothing.
pub(crate) fn check(storage: &RaftMachineStorage, machine: &impl StateMachine) -> Result<()> {
    if storage.metadata(RECORD)?.is_none() || !has_data(storage, machine)? {
        return Ok(());
    }

    let reason = "it has data without an applied index, which this start would replace by that of \
                  the cluster; correct the paths, or move the data aside and start again";
    Err(Error::invalid("machine", reason))
}

/// Enables the check for later starts, if no crash can leave this external data with rows but
/// without an index. `index` is the one that it has reached. The store must have its identity.
pub(crate) fn enable_check(
    storage: &RaftMachineStorage,
    machine: &mut impl StateMachine,
    index: u64,
) -> Result<()> {
    if storage.metadata(RECORD)?.is_some() {
        return Ok(());
    }

    let is_safe = match index {
        0 => !has_data(storage, machine)?,
        _ => machine::sync(machine, index)?,
    };
    if is_safe {
        storage.batch().put_metadata(RECORD, []).write()?;
    }
    Ok(())
}

fn has_data(storage: &RaftMachineStorage, machine: &impl StateMachine) -> Result<bool> {
    let reader = storage.reader();
    let context = Context::new(storage, &reader, WriteMode::Refused, 0);
    machine::has_data(machine, &context)
}
