//! Refuses a durable machine that has kept the default of `has_data` or `history_id`.
//!
//! No answer is safe for every durable machine: `false` lets a join erase its data, and `None` lets
//! a node serve the database of another cluster. The methods still have defaults, because a machine
//! in memory needs neither. For a machine that has to answer, they return the private markers of
//! this file, which also pass through a wrapper that forwards the calls.

use std::error::Error as StdError;

use raft_rocks::RaftMachineStorage;

use super::context::{Context, WriteMode};
#[cfg(doc)]
use crate::error::ErrorKind;
use crate::error::{Error, Result};
use crate::machine::{DataLocation, MachineResult, StateMachine};
use crate::node::DurableNode;

/// The marker of `history_id`. It is arbitrary, so that no machine uses it for a missing id. A
/// group draws it as rarely as it draws the id of another group.
const UNANSWERED_ID: u64 = 0x9c5f_31e8_a7d4_620b;

/// The marker of `has_data`.
#[derive(Debug, thiserror::Error)]
#[error("its data is durable, but it does not implement StateMachine::has_data")]
struct Unanswered;

impl<M: StateMachine> DurableNode<M> {
    /// Checks that the machine implements the methods that its [location](StateMachine::location)
    /// requires. Each start does that too, so call this only to fail earlier, such as before a wait
    /// for the operator.
    ///
    /// # Errors
    /// Nothing was written. [`ErrorKind::InvalidInput`]: a durable machine has kept the default of
    /// [`has_data`](StateMachine::has_data), or one with external data that of
    /// [`history_id`](StateMachine::history_id).
    pub fn check_machine(storage: &RaftMachineStorage, machine: &M) -> Result<()> {
        let reader = storage.store().database();
        let context = Context::new(storage, &reader, WriteMode::Refused, 0);
        check(machine, &context)
    }
}

/// Fails with the names of all methods that the machine still has to implement.
pub(super) fn check(machine: &impl StateMachine, context: &Context<'_>) -> Result<()> {
    let mut missing = Vec::new();

    // Any other error is left to the start that needs the answer. The data may be incomplete here,
    // and only the start can repair it.
    if needs_has_data(machine)
        && let Err(error) = machine.has_data(context)
        && is_unanswered(&*error)
    {
        missing.push("StateMachine::has_data, so that a join cannot erase that data");
    }

    if needs_history_id(machine) && machine.history_id() == Some(UNANSWERED_ID) {
        missing.push(
            "StateMachine::history_id, so that a start can refuse the data of another cluster \
             (return None if the database stores no id)",
        );
    }

    if missing.is_empty() {
        return Ok(());
    }
    let reason = format!("its data is durable; implement {}", missing.join(", and "));
    Err(Error::invalid("machine", reason))
}

pub(super) fn default_has_data(machine: &(impl StateMachine + ?Sized)) -> MachineResult<bool> {
    if needs_has_data(machine) {
        return Err(Unanswered.into());
    }
    Ok(false)
}

pub(super) fn default_history_id(machine: &(impl StateMachine + ?Sized)) -> Option<u64> {
    needs_history_id(machine).then_some(UNANSWERED_ID)
}

fn needs_has_data(machine: &(impl StateMachine + ?Sized)) -> bool {
    match machine.location() {
        DataLocation::Memory => false,
        // The node looks at the rows of a `RowMachine` itself.
        DataLocation::Store => machine.row_families().is_none(),
        DataLocation::External { .. } => true,
    }
}

fn needs_history_id(machine: &(impl StateMachine + ?Sized)) -> bool {
    matches!(machine.location(), DataLocation::External { .. })
}

/// Looks at the sources too, because a wrapper may have added its own context to the error.
fn is_unanswered(error: &(dyn StdError + 'static)) -> bool {
    error.is::<Unanswered>() || error.source().is_some_and(is_unanswered)
}
