//! A caller's function on its way to the node's thread, and its result on the way back.

use std::any::Any;
use std::marker::PhantomData;

use parking_lot::Mutex;
use raft_rocks::RaftStore;

/// The state of a node between two commands.
pub(crate) struct NodeState<'a> {
    /// The type is erased, so that only the thread and the handle are generic.
    pub machine: &'a dyn Any,
    pub store: &'a RaftStore,
    /// The log index of the machine and the rows.
    pub index: u64,
}

/// The work of a read, which all its attempts share.
///
/// The caller owns it, and the thread gets a weak reference. No budget can count the memory that a
/// function has captured, so that memory has to be freed when its caller gives up.
pub(crate) trait Query: Send + Sync {
    fn run(&self, state: &NodeState<'_>);
}

/// A read without work, whose success proves that the node has the required state.
pub(crate) struct Barrier;

impl Query for Barrier {
    fn run(&self, _: &NodeState<'_>) {}
}

/// A function of a machine `M`, which runs at most once and returns a `T`.
pub(crate) struct FunctionQuery<M, F, T> {
    function: Mutex<Option<F>>,
    result: Mutex<Option<T>>,
    machine: PhantomData<fn(&M)>,
}

impl<M, F, T> FunctionQuery<M, F, T> {
    pub(crate) fn new(function: F) -> Self {
        FunctionQuery {
            function: Mutex::new(Some(function)),
            result: Mutex::new(None),
            machine: PhantomData,
        }
    }

    /// Returns the result, or `None` if the function has not returned.
    pub(crate) fn take_result(&self) -> Option<T> {
        self.result.lock().take()
    }
}

impl<M, F, T> Query for FunctionQuery<M, F, T>
where
    M: 'static,
    F: FnOnce(&M, &NodeState<'_>) -> T + Send,
    T: Send,
{
    fn run(&self, state: &NodeState<'_>) {
        let function = self.function.lock().take();

        // The machine of a node's handle and of its thread always have the same type.
        if let Some(function) = function
            && let Some(machine) = state.machine.downcast_ref()
        {
            let result = function(machine, state);
            *self.result.lock() = Some(result);
        }
    }
}
