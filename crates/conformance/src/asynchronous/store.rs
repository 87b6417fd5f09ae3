//! The asynchronous half of a storage, as the suite drives it.

use std::sync::Arc;
use std::time::Duration;

use raft::{GetEntriesContext, Ready};

use crate::store::{Step, StepError, StoreUnderTest};

/// A callback that the store calls once, with the result of a submitted Ready.
pub type OnDurable = Box<dyn FnOnce(Step) + Send>;

/// A callback that receives the context of a postponed read, once its entries are available.
pub type OnFetched = Arc<dyn Fn(GetEntriesContext) + Send + Sync>;

/// The asynchronous half of a raft-rs storage.
///
/// A real write is pending only for a moment. To observe that state, a check can tell the store to
/// hold its writes back, or to let its disk fail.
///
/// A clone of the storage is another handle of the same store. A check drops its clones before it
/// closes the store ([`reopen`](StoreUnderTest::reopen), [`cool`](Self::cool)), which ends every
/// [`hold`](Self::hold). Callbacks may run on any thread, and before the call that caused them
/// returns. Unless stated otherwise, an error of an operation fails the check.
pub trait AsyncStoreUnderTest: StoreUnderTest<Storage: Clone> {
    /// Submits the content of a `Ready` as one atomic write, without waiting for the disk.
    /// `on_durable` is called once, when the write is as durable as a blocking one or has failed.
    ///
    /// # Errors
    /// The store refuses the `Ready`, stores nothing of it, and does not call `on_durable`.
    fn submit_ready(&mut self, ready: &mut Ready, on_durable: OnDurable) -> Step;

    /// Submits an applied index whose entry may not be durable yet, without waiting for the disk.
    /// Implement it if the store is used with `max_apply_unpersisted_log_limit` of raft-rs after
    /// 0.7.0. The default returns `None`: then the checks of early applies always pass.
    fn submit_applied(&mut self, _applied: u64) -> Option<Step> {
        None
    }

    /// Returns the last index of the log that is certainly durable.
    ///
    /// # Errors
    /// The index could not be read.
    fn persisted_index(&self) -> Result<u64, StepError>;

    /// Returns the number of syncs so far, or `None` if the store does not count them: then the
    /// checks for superfluous syncs always pass.
    fn syncs(&self) -> Option<u64> {
        None
    }

    /// Keeps all later writes from becoming durable until [`release`](Self::release). If possible,
    /// they should not reach the disk at all. The suite calls this only while no write is in
    /// progress.
    ///
    /// # Errors
    /// The store cannot hold writes.
    fn hold(&mut self) -> Step;

    /// Keeps postponed reads from completing until [`release`](Self::release). The suite calls this
    /// only after [`cool`](Self::cool) and [`set_async_fetch`](Self::set_async_fetch).
    ///
    /// # Errors
    /// The store cannot hold reads.
    fn hold_fetches(&mut self) -> Step;

    /// Continues all held operations, without waiting for their end.
    ///
    /// # Errors
    /// The operations cannot continue.
    fn release(&mut self) -> Step;

    /// Lets the disk refuse every write until the store is [reopened](StoreUnderTest::reopen). Held
    /// writes may still become durable.
    ///
    /// # Errors
    /// The fault cannot be injected.
    fn break_disk(&mut self) -> Step;

    /// Removes all entries from memory, so that the next read of one goes to the disk. The store
    /// may be reopened for that.
    ///
    /// # Errors
    /// The entries cannot be removed.
    fn cool(&mut self) -> Step;

    /// Enables asynchronous reads: if the caller may wait and the entries are on disk, the read
    /// returns `LogTemporarilyUnavailable`, and `on_fetched` is called when they are in memory.
    ///
    /// # Errors
    /// Asynchronous reads cannot be enabled.
    fn set_async_fetch(&mut self, on_fetched: OnFetched) -> Step;

    /// Returns the time after which a check considers a callback lost. Default: one minute. Use
    /// zero for a store that makes every call before its own operation returns.
    fn callback_timeout() -> Duration {
        Duration::from_secs(60)
    }
}
