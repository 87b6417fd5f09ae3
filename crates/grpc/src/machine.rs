//! The machines that a node can run, and their outputs and rows at a log index.

use std::fmt;
use std::ops::Deref;

use raft_rocks::PinnedReader;
use raft_rocks_node::StateMachine;

/// A [`StateMachine`] or `RowMachine` that a node can run: the machine can move to the node's
/// thread, and its outputs can move back. Every such machine implements this trait.
pub trait Machine: StateMachine<Output: Send> + Send + 'static {}

impl<M: StateMachine<Output: Send> + Send + 'static> Machine for M {}

/// The result of [`propose_with_index`](crate::Node::propose_with_index).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applied<T> {
    /// The log index of the command, which is the same on all members.
    pub index: u64,
    /// The output of this node's machine.
    pub output: T,
}

/// The machine's rows at one log index. It dereferences to the reader `R`, which has `get`, `scan`
/// and `scan_reverse`.
pub struct Rows<R = PinnedReader> {
    pub(crate) reader: R,
    pub(crate) index: u64,
}

impl<R> Rows<R> {
    /// Returns the log index of this state: it has all commands up to that index, and no later one.
    ///
    /// A watch that continues after this index thus misses no change. The index in the
    /// [status](crate::Node::status) is no substitute, because it belongs to another moment.
    pub fn index(&self) -> u64 {
        self.index
    }
}

impl<R> Deref for Rows<R> {
    type Target = R;

    fn deref(&self) -> &R {
        &self.reader
    }
}

impl<R> fmt::Debug for Rows<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows")
            .field("index", &self.index)
            .finish_non_exhaustive()
    }
}
