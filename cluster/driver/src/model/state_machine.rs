//! The replicated state machine, provided by the application.

use std::io::{self, Read, Write};
use std::sync::Arc;

use crate::model::log_store::Writes;
use crate::model::request::RequestError;

/// Where the state of a machine survives a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
// A simulator must handle every variant.
#[cfg_attr(not(feature = "core"), non_exhaustive)]
pub enum Durability {
    /// The state survives only in snapshots. After a restart the driver restores the stored
    /// snapshot, and applies the later entries again.
    Memory,
    /// The machine stores its state itself, and reports [`StateMachine::applied_index`].
    Own,
    /// In column families of the store that holds the log. Commands write through the [`Writes`]
    /// of [`StateMachine::apply_batch`], in one batch with the applied index. A restore writes
    /// through the machine's own handle, by [`write_unsynced`](raft_rocks::Batch::write_unsynced), which blocks no
    /// task. Snapshots are made only for followers whose next entries are no longer in the log.
    Shared,
}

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
/// [`RequestError::Rejected`] for an invalid command, [`RequestError::Dropped`] if a retry may succeed.
/// It runs in a task and must not block.
pub type Preprocessor = Arc<dyn Fn(Vec<u8>) -> Result<Vec<u8>, RequestError> + Send + Sync>;

/// A deterministic state machine: its state depends only on the commands and their order. Its methods
/// run one at a time, on any thread of the host's pool. [`MemoryMachine`] is a simpler form.
pub trait StateMachine: Send + 'static {
    /// Applies several commands and returns one output each, in order. A machine of
    /// [`Durability::Shared`] adds its changes to `writes`.
    ///
    /// # Errors
    /// The machine's storage failed; the node stops without responding.
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>>;

    /// Freezes the state and returns a function that writes it on another thread.
    ///
    /// # Errors
    /// A snapshot is impossible now; the driver tries again later. If the error of this call or of the function
    /// wraps a [`raft_rocks::Error`] about corruption, the store is scrubbed at once.
    fn snapshot_source(&self) -> io::Result<SnapshotSource>;

    /// Replaces the whole state by the data of a reader. An interrupted restore of a durable
    /// machine is repeated after the restart, so it must leave a state that allows that.
    ///
    /// # Errors
    /// The snapshot is invalid, or the machine's storage failed; the node stops.
    fn restore_from(&mut self, source: &mut dyn Read) -> io::Result<()>;

    /// Returns the applied index of a machine with its own durable storage; entries up to this
    /// index are not applied again.
    fn applied_index(&self) -> Option<u64> {
        None
    }

    /// Returns where the state survives a restart.
    fn durability(&self) -> Durability {
        match self.applied_index() {
            Some(_) => Durability::Own,
            None => Durability::Memory,
        }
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

/// A [`StateMachine`] whose whole state is in memory, and fits there a second time as a snapshot.
///
/// ```
/// use raft_rocks_driver::MemoryMachine;
///
/// #[derive(Default)]
/// struct Sum(u64);
///
/// impl MemoryMachine for Sum {
///     fn apply(&mut self, _index: u64, command: &[u8]) -> Vec<u8> {
///         self.0 += command.len() as u64;
///         self.0.to_be_bytes().to_vec()
///     }
///
///     fn snapshot(&self) -> Vec<u8> {
///         self.0.to_be_bytes().to_vec()
///     }
///
///     fn restore(&mut self, snapshot: &[u8]) -> std::io::Result<()> {
///         let bytes = snapshot.try_into().map_err(std::io::Error::other)?;
///         self.0 = u64::from_be_bytes(bytes);
///         Ok(())
///     }
/// }
/// ```
pub trait MemoryMachine: Send + 'static {
    /// Applies one command and returns its output for the proposer. It cannot fail: an invalid
    /// command gives the same output on every node.
    fn apply(&mut self, index: u64, command: &[u8]) -> Vec<u8>;

    /// Returns the whole state.
    fn snapshot(&self) -> Vec<u8>;

    /// Replaces the whole state.
    ///
    /// # Errors
    /// The snapshot is invalid; the node stops.
    fn restore(&mut self, snapshot: &[u8]) -> io::Result<()>;
}

impl<M: MemoryMachine> StateMachine for M {
    fn apply_batch(&mut self, batch: &[Command<'_>], _: &mut Writes) -> io::Result<Vec<Vec<u8>>> {
        let apply = |command: &Command<'_>| self.apply(command.index, command.data);
        Ok(batch.iter().map(apply).collect())
    }

    fn snapshot_source(&self) -> io::Result<SnapshotSource> {
        let data = self.snapshot();
        Ok(Box::new(move |out| out.write_all(&data)))
    }

    fn restore_from(&mut self, source: &mut dyn Read) -> io::Result<()> {
        let mut data = Vec::new();
        source.read_to_end(&mut data)?;
        self.restore(&data)
    }
}
