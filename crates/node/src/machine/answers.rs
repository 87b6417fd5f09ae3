//! Refuses a durable machine that has kept the default of `has_data` or `history_id`.
//!
//! No answer is safe for every durable machine: `false` lets a join erase its data, and `None` lets
//! a node serve the database of another cluster. The methods still have defaults, because a machine
//! in memory needs neither. For a machine that has to answer, they return private markers,
//! which also pass through a wrapper that forwards the calls.

use std::error::Error as StdError;

use raft_rocks::RaftMachineStorage;

use super::context::{Context, WriteMode};
use crate::error::{Error, Result};
use crate::machine::{StateMachine, UNANSWERED_ID, Unanswered, needs_has_data, needs_history_id};

/// Makes the [`check`] for the start of a node.
pub(crate) fn check_start(storage: &RaftMachineStorage, machine: &impl StateMachine) -> Result<()> {
    let reader = storage.reader();
    let context = Context::new(storage, &reader, WriteMode::Refused, 0);
    check(machine, &context)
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

/// Looks at the sources too, because a wrapper may have added its own context to the error.
fn is_unanswered(error: &(dyn StdError + 'static)) -> bool {
    error.is::<Unanswered>() || error.source().is_some_and(is_unanswered)
}
