//! The application's state machine, and the way of committed commands to its data.
//!
//! The node passes each command to the machine with a context, which collects the changes of the
//! store and writes them together with the applied index. This file has the trait, and a function
//! for each call to it that converts the machine's error.
//!
//! - [`answers`] refuses a durable machine that lacks a method on which the starts rely.
//! - [`applier`] makes the calls of a node, and keeps the data consistent with the log in a crash.
//! - [`context`] is the machine's access to the store.
//! - [`history`] has the id that ties external data to its group.
//! - [`rows`] writes and restores the snapshots of a machine that consists of column families.
//! - [`ownership`] checks at a start that such a machine may have its families.
//! - [`digests`] hashes the changes, and [`comparison`] finds the members whose hashes differ.
//! - [`tester`] calls a machine without a node, for the application's tests.

pub(crate) mod answers;
pub(crate) mod applier;
pub(crate) mod comparison;
pub(crate) mod context;
pub(crate) mod digests;
pub(crate) mod history;
pub(crate) mod ownership;
pub(crate) mod rows;
pub(crate) mod tester;
pub(crate) mod unindexed;

use std::any::Any;
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use self::context::Context;
use crate::error::{Error, ErrorKind, Reason, Result};

/// The result of a [`StateMachine`]. An error stops the node, unless it is from
/// [`check_command`](StateMachine::check_command).
///
/// Return one for a local failure, and for a kind of command that this version does not know: a
/// later version on another node may have applied it. Refuse such commands in `check_command` too,
/// or one that no version knows stops all nodes. If the state forbids a command, say so in the
/// machine's output.
pub type MachineResult<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A function that writes the state from the time of a [`freeze`](StateMachine::freeze).
pub type FrozenState = Box<dyn FnOnce(&mut dyn Write) -> MachineResult<()> + Send>;

/// The replicated state of an application on a [`DurableNode`](super::DurableNode).
///
/// The three required methods are enough for a machine in memory. If its data is durable, also
/// implement [`location`](Self::location), which avoids most snapshots and restores. The node then
/// requires [`has_data`](Self::has_data), and for external data [`history_id`](Self::history_id).
/// If the state is large, implement [`freeze`](Self::freeze), so that a snapshot does not pause the
/// node.
///
/// If the state is whole column families of the store, implement [`RowMachine`](super::RowMachine)
/// instead. [`MachineTester`](super::MachineTester) calls a machine without a node.
pub trait StateMachine {
    /// The result of a command, for its proposer.
    type Output;

    /// Checks a command on the leader, before it enters the log. The default accepts all commands.
    ///
    /// Refuse each command that `apply` could not decode, because it would stop every node, also
    /// after each restart. An error or a panic here ends only this command, as
    /// [`ErrorKind::Rejected`]. The check may also change the command, for example to add the time.
    ///
    /// The state can lack earlier commands, so leave the decisions that depend on it to `apply`.
    /// The call must not block. It can be repeated for a command, and does not mean that the group
    /// will apply it.
    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        let _ = command;
        Ok(())
    }

    /// Applies a committed command. Every node must reach the same state with it.
    ///
    /// An error or a panic stops the node with an error that has the command's
    /// [index](crate::Error::index).
    fn apply(&mut self, command: &[u8], context: &mut Context<'_>) -> MachineResult<Self::Output>;

    /// Ends a *batch*, which is one or more commands since the last such call. A machine with
    /// [external](DataLocation::External) data commits their transaction here, with
    /// [`Context::index`], the index of the last one. The default does nothing.
    ///
    /// The node makes this call before it reports an output of the batch or its applied index,
    /// before any other call of the machine, and before a reader can see the machine. Batches
    /// differ between nodes, so neither the state nor an output may depend on where they end.
    ///
    /// An error or a panic stops the node, and no command of the batch is reported as applied. A
    /// batch does not end after a failure of `apply`.
    fn end_batch(&mut self, context: &Context<'_>) -> MachineResult<()> {
        let _ = context;
        Ok(())
    }

    /// Writes the whole state to `out`, which is buffered. Return the errors of `out`: after that
    /// of a full disk, the node continues and asks again later. So it does after any other
    /// [`io::Error`] of a [full disk or quota](raft_rocks::is_out_of_space), such as that of a
    /// temporary file.
    fn snapshot(&self, out: &mut dyn Write, context: &Context<'_>) -> MachineResult<()>;

    /// Returns a function that writes the current state as [`snapshot`](Self::snapshot) would, even
    /// after further commands. After `None`, which is the default, the node calls `snapshot`.
    ///
    /// The node waits for this call, so it should share the data instead of copying it. The
    /// function then runs on another thread while the node continues. At most one runs at a time,
    /// and its error or panic has the same effect as one in `snapshot`.
    ///
    /// If the node is dropped or receives a newer snapshot, the function's writes fail, and its
    /// result is ignored. The drop waits until the function has returned.
    fn freeze(&mut self, context: &Context<'_>) -> MachineResult<Option<FrozenState>> {
        let _ = context;
        Ok(None)
    }

    /// Replaces the whole state by a [`snapshot`](Self::snapshot) of this or another node.
    /// `snapshot` is buffered, and ends with the state.
    ///
    /// Changes of the store are written in parts of about 4 MiB, so other threads and backups can
    /// see an incomplete restore. Each start repeats such a restore, on top of its written parts.
    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context<'_>) -> MachineResult<()>;

    /// Rebuilds whatever the machine derives from its data and keeps in memory, such as an index.
    ///
    /// The node calls this after each start and each restore, before the next command. A start with
    /// durable data applies only the latest commands, so `apply` alone cannot maintain such values.
    fn reload(&mut self, context: &Context<'_>) -> MachineResult<()> {
        let _ = context;
        Ok(())
    }

    /// Returns the location of the data. The node asks only at its start.
    fn location(&self) -> DataLocation {
        DataLocation::Memory
    }

    /// Returns whether the machine has durable data that an empty one lacks. Each start refuses a
    /// durable machine that does not implement this, unless it is a
    /// [`RowMachine`](super::RowMachine). A machine in memory is never asked.
    ///
    /// The node refuses to join a group with such data, because the group's first snapshot would
    /// replace it. A later start likewise refuses external data without an applied index. Any start
    /// may call this, before [`reload`](Self::reload), so look for one row instead of counting all.
    fn has_data(&self, context: &Context<'_>) -> MachineResult<bool> {
        let _ = context;
        default_has_data(self)
    }

    /// Returns the [`Context::history_id`] that [external](DataLocation::External) data has stored
    /// with its index. Each start refuses a machine with such data that does not implement this.
    /// Other machines are never asked.
    ///
    /// The node asks at its start, and refuses the data of another group. Return `None` if the
    /// database has no id; the node then cannot tell whose data it is.
    fn history_id(&self) -> Option<u64> {
        default_history_id(self)
    }

    /// Returns the families of a [`RowMachine`](super::RowMachine). Implement this only in a
    /// wrapper that passes `snapshot`, `freeze` and `restore` on to such a machine.
    fn row_families(&self) -> Option<Vec<&str>> {
        None
    }

    /// Makes [external](DataLocation::External) data durable with `index` as its applied index, and
    /// returns `true`. The node calls this before a compaction, and may do so at a start. After
    /// `false`, which is the default, a compaction stores a snapshot instead.
    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        let _ = index;
        Ok(false)
    }
}

/// The location of a [`StateMachine`]'s data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DataLocation {
    /// The data is in memory. Each start restores the last snapshot, and applies the later commands
    /// again.
    Memory,
    /// All data is in column families of the store, and the machine reads and changes it through
    /// its [`Context`]. A start continues after the last command whose changes have survived.
    Store,
    /// The data is in a database of the application. Each change of it is atomic with a record of
    /// [`Context::index`], and needs no sync. That change is a `restore`, an `apply`, or all
    /// commands of a [batch](StateMachine::end_batch). Record [`Context::history_id`] in it too.
    ///
    /// If the data is behind the store at a start, the node rebuilds it from the stored snapshot
    /// and the log, or refuses it unchanged. A [backup](crate::DurableNode::begin_backup) has both.
    External {
        /// The recorded index, or 0 in a new database. The node skips the commands up to it. Lock
        /// the database before you read it, because a former process may still be running.
        applied_index: u64,
    },
}

/// The [marker](answers) of `history_id`. It is arbitrary, so that no machine uses it for a
/// missing id. A group draws it as rarely as it draws the id of another group.
const UNANSWERED_ID: u64 = 0x9c5f_31e8_a7d4_620b;

/// The [marker](answers) of `has_data`.
#[derive(Debug, thiserror::Error)]
#[error("its data is durable, but it does not implement StateMachine::has_data")]
struct Unanswered;

fn default_has_data(machine: &(impl StateMachine + ?Sized)) -> MachineResult<bool> {
    if needs_has_data(machine) {
        return Err(Unanswered.into());
    }
    Ok(false)
}

fn default_history_id(machine: &(impl StateMachine + ?Sized)) -> Option<u64> {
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

/// Lets the machine check or change a command. The check cannot change the machine, so the node may
/// continue after its panic.
pub(super) fn check_command(machine: &impl StateMachine, command: &mut Vec<u8>) -> Result<()> {
    let cause = match catch_unwind(AssertUnwindSafe(|| machine.check_command(command))) {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(panic) => format!("its check has panicked: {}", panic_text(&*panic)),
    };
    Err(Error(Reason::CommandRejected { cause }))
}

/// Applies a command. A failed write of the context takes precedence over the machine's result.
///
/// A command that fails here usually fails on all members, and the operator has to find it. A panic
/// and a refused call of the store therefore also become errors that name its index.
pub(super) fn apply<M: StateMachine>(
    machine: &mut M,
    command: &[u8],
    context: &mut Context<'_>,
) -> Result<M::Output> {
    const OP: &str = "apply the command";

    // The node stops after any error, so it never uses a machine that a panic has left broken.
    let output = catch_unwind(AssertUnwindSafe(|| machine.apply(command, context)))
        .unwrap_or_else(|panic| Err(format!("it has panicked: {}", panic_text(&*panic)).into()));
    context.take_failure()?;

    let index = context.index();
    match into_node_result(output, OP, index) {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Err(Error(Reason::Machine {
            op: OP,
            index,
            cause: error.into(),
        })),
        result => result,
    }
}

pub(super) fn end_batch(machine: &mut impl StateMachine, context: &Context<'_>) -> Result<()> {
    let result = machine.end_batch(context);
    into_node_result(result, "end the batch", context.index())
}

pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    match panic.downcast_ref::<String>() {
        Some(text) => text,
        None => panic.downcast_ref::<&str>().unwrap_or(&"no message"),
    }
}

pub(super) fn snapshot(
    machine: &impl StateMachine,
    out: &mut dyn Write,
    context: &Context<'_>,
) -> Result<()> {
    let result = machine.snapshot(out, context);
    into_snapshot_result(result, context.index())
}

pub(super) fn freeze(
    machine: &mut impl StateMachine,
    context: &Context<'_>,
) -> Result<Option<FrozenState>> {
    into_node_result(machine.freeze(context), "freeze its state", context.index())
}

/// Writes the state that was frozen at `index`.
pub(super) fn write_frozen(state: FrozenState, out: &mut dyn Write, index: u64) -> Result<()> {
    into_snapshot_result(state(out), index)
}

/// Converts the result of a snapshot. A full disk keeps its kind, so that the node continues.
fn into_snapshot_result(result: MachineResult<()>, index: u64) -> Result<()> {
    const OP: &str = "create a snapshot";

    let Err(cause) = result else {
        return Ok(());
    };
    match cause.downcast::<io::Error>() {
        Ok(error) if raft_rocks::is_out_of_space(&error) => Err(Error::io(OP, *error)),
        Ok(error) => into_node_result(Err(error), OP, index),
        Err(cause) => into_node_result(Err(cause), OP, index),
    }
}

/// Restores a snapshot. A failed write of the context takes precedence over the machine's result.
pub(super) fn restore(
    machine: &mut impl StateMachine,
    snapshot: &mut dyn Read,
    context: &mut Context<'_>,
) -> Result<()> {
    let result = machine.restore(snapshot, context);
    context.take_failure()?;
    into_node_result(result, "restore the snapshot", context.index())
}

pub(super) fn reload(machine: &mut impl StateMachine, context: &Context<'_>) -> Result<()> {
    into_node_result(machine.reload(context), "reload", context.index())
}

/// Asks the machine whether it has durable data.
pub(super) fn has_data(machine: &impl StateMachine, context: &Context<'_>) -> Result<bool> {
    into_node_result(machine.has_data(context), "look for data", context.index())
}

pub(super) fn sync(machine: &mut impl StateMachine, index: u64) -> Result<bool> {
    into_node_result(machine.sync(index), "sync", index)
}

/// Converts the error of a machine into an [`Error`] that names the operation and the index.
///
/// A machine may also pass on an error of the store, which it got from its context. Such an error
/// is returned unchanged, so that it keeps its kind.
pub(super) fn into_node_result<T>(
    result: MachineResult<T>,
    op: &'static str,
    index: u64,
) -> Result<T> {
    let cause = match result {
        Ok(value) => return Ok(value),
        Err(cause) => cause,
    };

    // A context returns errors of the node, and its readers those of the store.
    let cause = match cause.downcast::<Error>() {
        Ok(error) => return Err(*error),
        Err(cause) => cause,
    };
    match cause.downcast::<raft_rocks::Error>() {
        Ok(error) => Err(Error::from(*error)),
        Err(cause) => Err(Error(Reason::Machine { op, index, cause })),
    }
}
