//! The replicated state machine, provided by the application.

use std::io::{self, Read, Write};
use std::sync::Arc;

use raft_rocks::internal::call_without_store;
use raft_rocks::node::{Context, DataLocation, MachineResult, StateMachine};

use crate::model::log_store::Writes;
use crate::model::request::RequestError;

/// A command to be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Command<'a> {
    /// Its index in the log.
    pub index: u64,
    /// The proposed bytes.
    pub data: &'a [u8],
}

impl<'a> Command<'a> {
    /// Creates a command, for instance to test a state machine without a node.
    pub fn new(index: u64, data: &'a [u8]) -> Self {
        Command { index, data }
    }
}

/// Writes the data of a snapshot on another thread, while the machine continues.
pub type SnapshotSource = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Called on the leader before a command is proposed, to change or reject it: for instance to
/// add a timestamp on which all nodes then agree. The proposer gets the error:
/// [`RequestError::Rejected`] for an invalid command, [`RequestError::Dropped`] if a retry may
/// succeed. It runs in a task and must not block.
pub type Preprocessor = Arc<dyn Fn(Vec<u8>) -> Result<Vec<u8>, RequestError> + Send + Sync>;

/// A deterministic state machine that applies commands in batches, and writes its snapshots on
/// another thread. Its methods run one at a time, on any thread of the host's pool.
///
/// Implement this trait if the data is durable, or does not fit into memory twice. Otherwise
/// implement the engine's [`StateMachine`] with an output such as `Vec<u8>` or `String`: each such
/// machine is a `BatchMachine`, and also runs on a `DurableNode`.
pub trait BatchMachine: Send + 'static {
    /// Applies several commands and returns one output each, in order. A machine of
    /// [`DataLocation::Store`] adds its changes to `writes`.
    ///
    /// # Errors
    /// The machine's storage failed; the node stops without responding.
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>>;

    /// Freezes the state, which is that of `index`, and returns a function that writes it on
    /// another thread.
    ///
    /// # Errors
    /// A snapshot is impossible now; the driver tries again later. If the error of this call or of
    /// the function wraps a [`raft_rocks::Error`] about corruption, the store is scrubbed at once.
    fn snapshot_source(&self, index: u64) -> io::Result<SnapshotSource>;

    /// Replaces the whole state by the snapshot at `index`. An interrupted restore of a durable
    /// machine is repeated after the restart, so it must leave a state that allows that.
    ///
    /// # Errors
    /// The snapshot is invalid, or the machine's storage failed; the node stops.
    fn restore_from(&mut self, index: u64, source: &mut dyn Read) -> io::Result<()>;

    /// Returns the location of the data. The node asks only at its start.
    ///
    /// - `Memory`: each start restores the stored snapshot, and applies the later entries again.
    /// - `Store`: commands change the data through their [`Writes`], which are stored atomically
    ///   with the applied index. A restore writes through the machine's own handle, by
    ///   [`write_unsynced`](raft_rocks::Batch::write_unsynced). Snapshots are made only for
    ///   followers whose next entries are no longer in the log.
    /// - `External`: the machine stores the index of each command or snapshot atomically with its
    ///   data. The node skips the commands up to that index.
    fn location(&self) -> DataLocation {
        DataLocation::Memory
    }

    /// Returns whether the driver can run this machine. It cannot run a [`StateMachine`] whose data
    /// is not in memory.
    #[doc(hidden)]
    fn supports_location(&self) -> bool {
        true
    }

    /// Returns a checksum of the values that commands have read since the last call, and resets it.
    ///
    /// With [`NodeOptions::digest_entries`](crate::NodeOptions::digest_entries) the nodes compare
    /// these checksums, to find a value that is corrupt on one of them. The checksum must not
    /// depend on how the commands were batched. The default is 0, so the nodes compare only the
    /// outputs.
    fn take_read_checksum(&mut self) -> u32 {
        0
    }

    /// Returns the preprocessor of commands; called once, when the node starts.
    fn preprocessor(&self) -> Option<Preprocessor> {
        None
    }
}

/// Runs a machine whose data is in memory. Its [`Context`] has the index, but no store.
///
/// The machine writes each snapshot into a buffer, and applies no commands meanwhile.
impl<M> BatchMachine for M
where
    M: StateMachine<Output: Into<Vec<u8>>> + Send + 'static,
{
    fn apply_batch(&mut self, batch: &[Command<'_>], _: &mut Writes) -> io::Result<Vec<Vec<u8>>> {
        let mut outputs = Vec::with_capacity(batch.len());
        for command in batch {
            let output = call_at(command.index, |context| self.apply(command.data, context))?;
            outputs.push(output.into());
        }
        Ok(outputs)
    }

    fn snapshot_source(&self, index: u64) -> io::Result<SnapshotSource> {
        let mut data = Vec::new();
        call_at(index, |context| self.snapshot(&mut data, context))?;
        Ok(Box::new(move |out| out.write_all(&data)))
    }

    fn restore_from(&mut self, index: u64, source: &mut dyn Read) -> io::Result<()> {
        // Read all data first, because the source reports corruption only at its end. The machine
        // might fail earlier, or wrap that error, and no recovery would follow.
        let mut data = Vec::new();
        source.read_to_end(&mut data)?;
        call_at(index, |context| self.restore(&mut &data[..], context))?;
        call_at(index, |context| self.reload(context))
    }

    fn supports_location(&self) -> bool {
        StateMachine::location(self) == DataLocation::Memory
    }
}

/// Calls a machine with a context for `index`, and converts its error to an `io::Error`.
fn call_at<T>(
    index: u64,
    call: impl FnOnce(&mut Context<'_>) -> MachineResult<T>,
) -> io::Result<T> {
    call_without_store(index, call).map_err(|error| match error.downcast() {
        Ok(error) => *error,
        Err(other) => io::Error::other(other),
    })
}
