//! Hands the result of a write to the blocking caller.

use super::sync::{Condvar, Mutex};

/// A slot for one result. The thread that acknowledges a write fills it, and the caller waits.
pub(super) struct Completion<E> {
    result: Mutex<Option<Result<(), E>>>,
    is_set: Condvar,
}

impl<E> Completion<E> {
    pub(super) fn new() -> Self {
        Completion {
            result: Mutex::new(None),
            is_set: Condvar::new(),
        }
    }

    pub(super) fn set(&self, result: Result<(), E>) {
        *self.result.lock() = Some(result);
        self.is_set.notify_one();
    }

    /// Blocks until the result is set, and takes it.
    pub(super) fn wait(&self) -> Result<(), E> {
        let mut result = self.result.lock();
        loop {
            if let Some(result) = result.take() {
                return result;
            }
            self.is_set.wait(&mut result);
        }
    }
}
