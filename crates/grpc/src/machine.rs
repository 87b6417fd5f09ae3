//! The machines that a node can run.

use raft_rocks::node::StateMachine;

/// A [`StateMachine`] or `RowMachine` that a node can run: the machine can move to the node's
/// thread, and its outputs can move back. Every such machine implements this trait.
pub trait Machine: StateMachine<Output: Send> + Send + 'static {}

impl<M: StateMachine<Output: Send> + Send + 'static> Machine for M {}
