//! The application's machine, as the node runs it.

use std::io::{self, Read, Write};
use std::time::{Duration, Instant};

use raft_rocks_node::{
    Context, DataLocation, DurableNode, FrozenState, MachineResult, StateMachine,
};
use tokio_util::sync::CancellationToken;

use crate::machine::Applied;
use crate::shared::Shared;

/// The time in `apply` after which earlier commands count half in the average.
const HALF_LIFE: Duration = Duration::from_millis(100);

pub(super) type TimedNode<M> = DurableNode<Timed<M>>;

/// Measures the time of each `apply` and of the end of its batch, and adds the index to its output.
///
/// Once the node has stopped, a restore, a snapshot or a replay fails instead of delaying the end
/// of the thread. The next start repeats that work, as after a crash. No caller sees the failure,
/// because the stop already has its cause.
pub(super) struct Timed<M> {
    pub machine: M,
    stopping: CancellationToken,
    /// The index of external data at the start. The node's applied index can be lower at first.
    initial_index: u64,
    /// The time and the number of the recent commands.
    recent_seconds: f64,
    recent_count: f64,
}

impl<M: StateMachine> Timed<M> {
    pub(super) fn new(machine: M, shared: &Shared) -> Self {
        let initial_index = match machine.location() {
            DataLocation::External { applied_index } => applied_index,
            _ => 0,
        };
        Timed {
            machine,
            stopping: shared.tasks.stopping.clone(),
            initial_index,
            recent_seconds: 0.0,
            recent_count: 0.0,
        }
    }

    /// Returns the index of the machine's state, given the applied index of its node.
    pub(super) fn state_index(&self, applied_index: u64) -> u64 {
        applied_index.max(self.initial_index)
    }

    /// Returns the average time of the recent commands, or zero before the first one.
    pub(super) fn apply_time(&self) -> Duration {
        Duration::from_secs_f64(self.recent_seconds / self.recent_count.max(1.0))
    }

    fn record(&mut self, time: Duration) {
        if self.recent_seconds > 2.0 * HALF_LIFE.as_secs_f64() {
            self.recent_seconds /= 2.0;
            self.recent_count /= 2.0;
        }

        self.recent_seconds += time.as_secs_f64();
        self.recent_count += 1.0;
    }
}

// A default method here would hide that of the application.
#[deny(clippy::missing_trait_methods)]
impl<M: StateMachine> StateMachine for Timed<M> {
    type Output = Applied<M::Output>;

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Self::Output> {
        check_runs(&self.stopping)?;

        let started = Instant::now();
        let output = self.machine.apply(command, context)?;
        self.record(started.elapsed());

        let index = context.index();
        Ok(Applied { index, output })
    }

    fn end_batch(&mut self, context: &Context) -> MachineResult<()> {
        let started = Instant::now();
        self.machine.end_batch(context)?;
        self.recent_seconds += started.elapsed().as_secs_f64();
        Ok(())
    }

    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        self.machine.check_command(command)
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        let mut out = Stoppable {
            stream: out,
            stopping: &self.stopping,
        };
        self.machine.snapshot(&mut out, context)?;

        // The machine may have ignored the error of its stream.
        Ok(check_runs(&self.stopping)?)
    }

    fn freeze(&mut self, context: &Context) -> MachineResult<Option<FrozenState>> {
        self.machine.freeze(context)
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        let mut snapshot = Stoppable {
            stream: snapshot,
            stopping: &self.stopping,
        };
        self.machine.restore(&mut snapshot, context)?;

        // The machine may have ignored the error of its stream.
        Ok(check_runs(&self.stopping)?)
    }

    fn reload(&mut self, context: &Context) -> MachineResult<()> {
        self.machine.reload(context)
    }

    fn location(&self) -> DataLocation {
        self.machine.location()
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        self.machine.has_data(context)
    }

    fn history_id(&self) -> Option<u64> {
        self.machine.history_id()
    }

    fn row_families(&self) -> Option<Vec<&str>> {
        self.machine.row_families()
    }

    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        self.machine.sync(index)
    }
}

/// The stream of a snapshot, which fails once the node has stopped.
struct Stoppable<'a, S> {
    stream: S,
    stopping: &'a CancellationToken,
}

impl<S: Read> Read for Stoppable<'_, S> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        check_runs(self.stopping)?;
        self.stream.read(out)
    }
}

impl<S: Write> Write for Stoppable<'_, S> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        check_runs(self.stopping)?;
        self.stream.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        check_runs(self.stopping)?;
        self.stream.flush()
    }
}

fn check_runs(stopping: &CancellationToken) -> io::Result<()> {
    // Not `Interrupted`, after which the standard library repeats the call.
    if stopping.is_cancelled() {
        return Err(io::Error::other("the node has stopped"));
    }
    Ok(())
}
