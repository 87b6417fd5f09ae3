//! The thread that owns the `DurableNode`, and makes all its calls.
//!
//! The thread first waits until the node may [`start`], and then runs the [`event_loop`] until the
//! mailbox is closed. After an error of the store or the machine, it stops the node: queued
//! requests end without an effect, and started ones with an unknown outcome. Last, it closes the
//! store.

mod admission;
mod commands;
mod commit_delay;
mod event_loop;
mod membership;
mod peers;
mod queue;
mod records;
mod requests;
pub(crate) mod start;
mod timed;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use raft_rocks::{CorruptionPolicy, RaftMachineStorage, ScrubPolicy, StoreOptions};
use raft_rocks_node::DurableNode;
use tokio_util::sync::CancellationToken;

use self::event_loop::EventLoop;
use self::start::Opened;
use crate::error::{Error, ErrorKind, Result};
use crate::machine::Machine;
use crate::mailbox::Task;
use crate::options::Options;
use crate::outgoing_backup::Backups;
use crate::shared::Shared;

pub(crate) struct Worker<M: Machine> {
    pub shared: Arc<Shared>,
    opened: Opened<M>,
}

impl<M: Machine> Worker<M> {
    /// Opens the store, and restarts its node or forces a new cluster. A node that is empty, or
    /// whose new address needs a confirmation, starts later in `run`. Blocks on the disk.
    ///
    /// `stopping` becomes the node's token, and already interrupts the restore and the replay here.
    pub(crate) fn open(
        dir: &Path,
        machine: M,
        options: Options,
        stopping: CancellationToken,
    ) -> Result<Self> {
        let store_options = store_options(&options, &machine);

        // A missing store can be created safely, because it gets a new Raft id.
        let storage = RaftMachineStorage::open_or_create(dir, store_options)
            .map_err(|error| with_corruption_advice(error.into()))?;

        // An empty or moved node would otherwise report this only after its wait for the operator.
        DurableNode::check_machine(&storage, &machine)?;

        let backups = Backups::new(dir);
        backups.delete_outgoing();
        let shared = Arc::new(Shared::new(options, &storage, backups, stopping)?);

        let opened = start::resume(&shared, machine).map_err(with_corruption_advice)?;
        Ok(Worker { shared, opened })
    }

    /// Runs until the node stops, and returns the result of closing the store.
    pub(crate) fn run(self) -> Result<()> {
        let Worker { shared, opened } = self;
        let exit_result = catch_unwind(AssertUnwindSafe(|| match opened {
            Opened::Running(event_loop) => event_loop.run(),
            Opened::Waiting(machine) => match wait_for_start(&shared, machine)? {
                Some(event_loop) => event_loop.run(),
                None => Ok(()),
            },
        }));

        let exit_result = exit_result.unwrap_or_else(|panic| {
            let text = requests::panic_text(&*panic);
            Err(Error::failed(format!(
                "the node's thread has panicked: {text}"
            )))
        });
        shared.stop(exit_result.map_err(with_restart_advice));

        if let Some(Err(cause)) = shared.mailbox.exit_result()
            && cause.kind() == ErrorKind::Removed
            && let Err(error) = start::record_removal(&shared)
        {
            log::error!("cannot record the removal of this node: {error}");
        }
        close_store(&shared)
    }
}

/// Returns the configured store options with the machine's column families added. If scrubbing is
/// off and corruption stops the store, it also enables scrubs on demand.
fn store_options(options: &Options, machine: &impl Machine) -> StoreOptions {
    let mut store = options.store.clone();
    for family in machine.row_families().unwrap_or_default() {
        if !store.column_families.iter().any(|name| name == family) {
            store.column_families.push(family.to_owned());
        }
    }

    // An application that continues after corruption must choose the scrub policy itself. The store
    // refuses to open if that application leaves it off.
    if store.corruption_policy == CorruptionPolicy::Stop && store.scrub == ScrubPolicy::Off {
        store.scrub = ScrubPolicy::OnDemand;
    }
    store
}

/// Refuses all tasks until one starts the node. Returns `None` if the node is stopped before.
fn wait_for_start<M: Machine>(
    shared: &Arc<Shared>,
    machine: M,
) -> Result<Option<Box<EventLoop<M>>>> {
    while shared
        .mailbox
        .wait(Instant::now() + shared.options.election_timeout())
        .is_some()
    {
        let Some(task) = shared.mailbox.pop_task() else {
            continue;
        };
        let Task::Start {
            start,
            _guard,
            reply,
        } = task
        else {
            task.fail(shared.not_running());
            continue;
        };

        return match start::begin(shared, machine, start) {
            Ok(event_loop) => {
                reply.send(Ok(()));
                Ok(Some(event_loop))
            }
            Err(error) => {
                reply.send(Err(error.clone()));
                Err(error)
            }
        };
    }
    Ok(None)
}

fn close_store(shared: &Shared) -> Result<()> {
    let Some(storage) = shared.store.storage.lock().take() else {
        return Ok(());
    };
    let store = storage.store().clone();
    drop(storage);

    match store.close() {
        // This kind means that other handles of the store exist. The writes are synced, and the
        // store closes when the application drops its last handle or reader.
        Err(error) if error.kind() == raft_rocks::ErrorKind::InvalidInput => Ok(()),
        result => Ok(result?),
    }
}

/// Gives an error that reports corruption its remedy, and returns other errors unchanged.
///
/// A forced cluster is never among these remedies. Only the tool offers it, with its cost.
fn with_corruption_advice(error: Error) -> Error {
    if error.kind() != ErrorKind::Corruption {
        return error;
    }

    let is_divergence = error
        .node_error()
        .is_some_and(|error| error.is_divergence());
    if is_divergence {
        return error.with_remedy(
            "keep the directory under another name, and start again; once the other members have \
             a leader, the node copies their data, without any writes that only this store has",
        );
    }

    error.with_remedy(
        "if the other members have a leader, move the directory aside and start again; otherwise \
         keep it, and run `raft-rocks-ctl doctor` on it",
    )
}

/// Says how a node that has stopped by itself can run again.
fn with_restart_advice(error: Error) -> Error {
    if error.kind() == ErrorKind::Corruption {
        return with_corruption_advice(error);
    }
    error.with_advice("keep the directory, from which the node can restart once the cause is gone")
}
