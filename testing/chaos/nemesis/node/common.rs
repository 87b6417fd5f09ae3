//! The pace, the output and the store options of each kind of node.

use std::io::Write;
use std::process::ExitCode;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use raft_rocks::{ErrorKind, FsyncPolicy, StoreOptions, rocksdb};
use raft_rocks_node::{self as node, MachineResult, NodeConfig, RequestId};

use super::machines::FAMILY;
use crate::protocol::{Control, EXIT_STORAGE_FULL, Event, Settings, Setup};

/// Gives elections after 0.5 to 1 s.
pub const TICK: Duration = Duration::from_millis(25);
/// The limit of a message with entries, or with a chunk of a snapshot.
const MESSAGE_BYTES: u64 = 16 << 10;
/// The most inputs that a turn takes for one group.
const INPUTS_PER_READY_MAX: usize = 256;

/// Waits for an input until `deadline`, and returns it with those that are queued behind it.
/// Their limit grows with the member's `groups`. A host that blocks for slow syncs would otherwise
/// take fewer messages than arrive, and never catch up.
pub fn receive_until<T>(queue: &Receiver<T>, deadline: Instant, groups: u64) -> Vec<T> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    let mut inputs = Vec::from_iter(queue.recv_timeout(timeout));
    inputs.extend(
        queue
            .try_iter()
            .take(INPUTS_PER_READY_MAX * groups as usize),
    );
    inputs
}

/// Reports the error that ends the process, and returns the exit code.
pub fn report(error: &(dyn std::error::Error + 'static)) -> ExitCode {
    log::error!("the node stops: {error}");

    // A `DurableNode` has errors of its own, and a plain node those of the store.
    let store_error = match error.downcast_ref::<node::Error>() {
        Some(error) => error.store_error(),
        None => error.downcast_ref(),
    };
    if store_error.is_some_and(may_be_full_disk) {
        return ExitCode::from(EXIT_STORAGE_FULL);
    }

    emit(&Event::Failed(error.to_string()));
    ExitCode::FAILURE
}

/// Returns whether a full disk can explain an error. After a failed write of its WAL, the store
/// reports only RocksDB's I/O error if the space has returned at that moment.
pub fn may_be_full_disk(error: &raft_rocks::Error) -> bool {
    let cause = error.rocksdb_error().map(rocksdb::Error::kind);
    error.is_storage_full()
        || (error.kind() == ErrorKind::Failed && cause == Some(rocksdb::ErrorKind::IOError))
}

/// Returns the id of a request that a node has accepted, or `None` after an expected refusal.
pub fn unless_refused(result: node::Result<RequestId>) -> node::Result<Option<RequestId>> {
    use node::ErrorKind::{Busy, InvalidInput, NotLeader, StorageFull};

    match result {
        Ok(id) => Ok(Some(id)),
        // The repetition of a change is invalid once the change has succeeded.
        Err(error) if matches!(error.kind(), NotLeader | Busy | StorageFull | InvalidInput) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Writes a line with a single system call, which a kill cannot split.
pub fn emit(event: &Event) {
    if let Ok(line) = serde_json::to_string(event) {
        // The write fails only if the nemesis has ended, which also kills this process.
        drop(std::io::stdout().write_all((line + "\n").as_bytes()));
    }
}

pub fn configure(config: &mut NodeConfig, setup: Setup) {
    config.raft.max_size_per_msg = MESSAGE_BYTES;
    config.kept_bytes = setup.kept_bytes;
}

/// Returns whether the control makes this node serve reads from its own state.
pub fn reads_locally(settings: &Settings) -> bool {
    let is_cut_off = settings.unreachable.len() as u64 > settings.setup.voters / 2;
    settings.setup.control == Some(Control::LocalReads) && is_cut_off
}

/// Reports the comparisons of digests beyond `reported_intervals`. The machines are deterministic,
/// so any difference is a failure.
pub fn report_digests(status: &node::Status, reported_intervals: &mut u64) -> MachineResult<()> {
    if !status.differences.is_empty() {
        return Err(format!("the digests differ: {:?}", status.differences).into());
    }

    let intervals = status.compared_intervals - *reported_intervals;
    if intervals > 0 {
        *reported_intervals = status.compared_intervals;
        emit(&Event::Compared { intervals });
    }
    Ok(())
}

pub fn store_options(setup: Setup) -> StoreOptions {
    let mut options = StoreOptions::default();
    if setup.has_data_in_store {
        options = options.with_column_families([FAMILY]);
    }
    if setup.has_small_memtables {
        options = options.with_memtable_bytes(1 << 20);
    }
    if setup.control == Some(Control::NoSync) {
        options.fsync = FsyncPolicy::Never;
    }
    options
}
