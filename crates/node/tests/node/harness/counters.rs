//! A state machine of counters, with its data in any location.
//!
//! A snapshot is a line of JSON, followed by *ballast*: padding that simulates a large state. If
//! the data is in the store, a restore writes as many bytes there, as rows of `ROW_BYTES`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use raft_rocks::DatabaseReader;
use raft_rocks_node::{Context, DataLocation, FrozenState, MachineResult, StateMachine};
use raft_rocks_testkit::DEADLINE;

use crate::common::noise;

pub const FAMILY: &str = "counters";
pub const BALLAST_FAMILY: &str = "ballast";
pub const ROW_BYTES: u64 = 16 << 10;
pub const PLACES: [Place; 4] = [
    Place::Memory,
    Place::Store,
    Place::File,
    Place::UnsyncedFile,
];

/// A command is the name of a counter, and adds 1 to it. A space and padding may follow. In the
/// store, the command `large` also adds a row of a MiB.
pub type Counters = BTreeMap<String, u64>;

/// This command first deletes all counters from [`RESET_FROM`] on. A plain node does not know that.
pub const RESET: &str = "reset";
pub const RESET_FROM: &str = "b";

/// The place where a machine keeps its counters.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Place {
    Memory,
    Store,
    /// In the store, with the snapshots of a `RowMachine`, which have no ballast. No other place
    /// can restore these, so all nodes of a cluster must use this one.
    Rows,
    /// A file outside the store. The machine writes it at each `sync`, and otherwise only at the
    /// end of a batch whose index is a multiple of three. A stop thus loses the open batch, and
    /// often earlier ones.
    File,
    /// Like `File`, but the machine cannot sync on request.
    UnsyncedFile,
}

impl Place {
    fn is_in_store(self) -> bool {
        matches!(self, Place::Store | Place::Rows)
    }
}

/// Supplies the snapshots and restores of [`Place::Rows`].
struct CounterRows;

impl raft_rocks_node::RowMachine for CounterRows {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, _: &[u8], _: &mut Context) -> MachineResult<()> {
        unreachable!("`Machine` applies the commands")
    }
}

/// Returns a job that writes the rows once the test ends it. A restore cancels this job and waits
/// for it, so the job keeps asking its stream.
fn delayed(write_rows: FrozenState, ends: Receiver<JobEnd>) -> FrozenState {
    Box::new(move |out| {
        while let Err(RecvTimeoutError::Timeout) = ends.recv_timeout(Duration::from_millis(5)) {
            out.flush()?;
        }
        write_rows(out)
    })
}

/// The last act of a job, after it has written the state.
pub type JobEnd = fn(&mut dyn Write) -> MachineResult<()>;

pub struct Machine {
    place: Place,
    file: PathBuf,
    /// The index of the last command or snapshot.
    pub index: u64,
    /// The id that came with that index.
    pub history_id: Option<u64>,
    /// Whether a restore without an id leaves the former one.
    pub keeps_history_id: bool,
    /// Whether each restore fails before its first change.
    pub fails_restores: bool,
    /// Whether a command awaits the end of its batch.
    pub has_open_batch: bool,
    counters: Counters,
    ballast: fn(u64) -> u64,
    /// The ballast in all snapshots since the start.
    pub snapshot_bytes: Cell<u64>,
    pub restores: u32,
    /// Whether the machine freezes its state. Each job then stays open until the test or the drop
    /// of the machine ends it, so that runs repeat.
    pub can_freeze: bool,
    pub freezes: u32,
    open_job: Cell<Option<Sender<JobEnd>>>,
    /// The location that the machine reports instead of its true one.
    pub wrong_location: Option<DataLocation>,
    /// Runs before and after each change, with its index.
    pub on_change: Box<dyn Fn(u64)>,
    /// Makes further changes at the end of each command.
    pub extra_changes: Cell<fn(&mut Context)>,
}

impl Machine {
    pub fn open(place: Place, file: PathBuf, ballast: fn(u64) -> u64) -> Self {
        let saved = fs::read(&file).map(|bytes| serde_json::from_slice(&bytes).unwrap());
        let (index, counters, history_id) = saved.unwrap_or_default();
        Machine {
            place,
            file,
            index,
            history_id,
            keeps_history_id: false,
            fails_restores: false,
            has_open_batch: false,
            counters,
            ballast,
            snapshot_bytes: Cell::new(0),
            restores: 0,
            can_freeze: false,
            freezes: 0,
            open_job: Cell::new(None),
            wrong_location: None,
            on_change: Box::new(drop),
            extra_changes: Cell::new(|_| ()),
        }
    }

    /// Lets the open job end, and returns whether there was one.
    pub fn end_job(&self, end: JobEnd) -> bool {
        self.open_job
            .take()
            .is_some_and(|job| job.send(end).is_ok())
    }

    pub fn read(&self, database: &DatabaseReader<'_>) -> Counters {
        if !self.place.is_in_store() {
            return self.counters.clone();
        }
        let rows = database.scan(FAMILY, ..).unwrap().map(Result::unwrap);
        rows.map(|(name, count)| (String::from_utf8(name.into()).unwrap(), decode(&count)))
            .collect()
    }

    /// Writes the counters last, so that an incomplete restore lacks them.
    fn restore_rows(
        &mut self,
        ballast: &mut impl Read,
        context: &mut Context,
    ) -> MachineResult<()> {
        for name in self.read(context.stored()?).into_keys() {
            context.delete(FAMILY, name);
        }

        let noise = noise(ROW_BYTES as usize);
        let mut row = noise.clone();
        for key in (0_u64..).take_while(|_| ballast.read_exact(&mut row).is_ok()) {
            context.put(BALLAST_FAMILY, key.to_be_bytes(), noise.clone());
            (self.on_change)(context.index());
        }

        for (name, count) in std::mem::take(&mut self.counters) {
            context.put(FAMILY, name, count.to_be_bytes());
        }
        Ok(())
    }

    /// Records that the data has reached `index`, and writes the file if that is due.
    fn changed(&mut self, index: u64, syncs: bool) {
        (self.on_change)(index);
        self.index = index;
        if matches!(self.place, Place::File | Place::UnsyncedFile)
            && !self.has_open_batch
            && (syncs || index.is_multiple_of(3))
        {
            fs::write(
                &self.file,
                serde_json::to_vec(&(index, &self.counters, self.history_id)).unwrap(),
            )
            .unwrap();
        }
        (self.on_change)(index);
    }
}

fn write_state(out: &mut dyn Write, counters: &Counters, ballast: u64) -> MachineResult<()> {
    writeln!(out, "{}", serde_json::to_string(counters)?)?;

    // The ballast consists of spaces, so that a plain node can parse the snapshot as JSON.
    for _ in 0..ballast / ROW_BYTES {
        out.write_all(&[b' '; ROW_BYTES as usize])?;
    }
    Ok(())
}

fn decode(count: &[u8]) -> u64 {
    u64::from_be_bytes(count.try_into().unwrap())
}

impl StateMachine for Machine {
    /// The index of the command, and the new count.
    type Output = (u64, u64);

    /// Does to some commands what their names say.
    fn check_command(&self, command: &mut Vec<u8>) -> MachineResult<()> {
        match command.as_slice() {
            b"refused" => return Err("as commanded".into()),
            b"panicking" => panic!("as commanded"),
            b"emptied" => command.clear(),
            b"inflated" => command.resize(5 << 20, b' '),
            b"renamed" => *command = "new-name".into(),
            _ => {}
        }
        Ok(())
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<(u64, u64)> {
        let name = str::from_utf8(command.split(|byte| *byte == b' ').next().unwrap())?;
        if name == RESET && self.place.is_in_store() {
            context.delete_range(FAMILY, RESET_FROM..);
        } else if name == RESET {
            self.counters.split_off(RESET_FROM);
        }

        let count = if self.place.is_in_store() {
            let count = context.get(FAMILY, name)?.as_deref().map_or(0, decode);
            context.put(FAMILY, name, (count + 1).to_be_bytes());
            if name == "large" {
                context.put(BALLAST_FAMILY, count.to_be_bytes(), noise(1 << 20));
            }
            decode(&context.get(FAMILY, name)?.unwrap())
        } else {
            *self.counters.entry(name.into()).or_default() += 1;
            self.counters[name]
        };
        self.extra_changes.get()(context);
        self.has_open_batch = true;
        self.changed(context.index(), false);
        Ok((self.index, count))
    }

    fn end_batch(&mut self, context: &Context) -> MachineResult<()> {
        assert!(std::mem::take(&mut self.has_open_batch), "an empty batch");
        assert_eq!(context.index(), self.index);
        self.history_id = context.history_id();

        if matches!(self.place, Place::File | Place::UnsyncedFile) {
            self.changed(self.index, false);
        }
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        assert!(!self.has_open_batch);
        if self.place == Place::Rows {
            return CounterRows.snapshot(out, context);
        }

        let counters = self.read(context.stored()?);
        let ballast = (self.ballast)(counters.values().sum());
        write_state(out, &counters, ballast)?;
        self.snapshot_bytes.update(|bytes| bytes + ballast);
        Ok(())
    }

    fn freeze(&mut self, context: &Context) -> MachineResult<Option<FrozenState>> {
        assert!(!self.has_open_batch);
        if !self.can_freeze {
            return Ok(None);
        }

        let (job, ends) = channel();
        assert!(!self.end_job(|_| Ok(())), "two jobs run");
        self.open_job.set(Some(job));
        self.freezes += 1;
        if self.place == Place::Rows {
            return Ok(CounterRows
                .freeze(context)?
                .map(|write_rows| delayed(write_rows, ends)));
        }

        let counters = self.read(context.stored()?);
        let ballast = (self.ballast)(counters.values().sum());
        Ok(Some(Box::new(move |out| {
            let written = write_state(out, &counters, ballast);
            let end = ends.recv_timeout(DEADLINE)?;
            written.and(end(out))
        })))
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        assert!(!self.has_open_batch);
        if self.fails_restores {
            return Err("as commanded".into());
        }
        if self.place == Place::Rows {
            return CounterRows.restore(snapshot, context);
        }

        let mut snapshot = BufReader::new(snapshot);
        let mut line = String::new();
        snapshot.read_line(&mut line)?;
        self.counters = serde_json::from_str(&line)?;

        if self.place == Place::Store {
            self.restore_rows(&mut snapshot, context)?;
        }
        std::io::copy(&mut snapshot, &mut std::io::sink())?;

        self.restores += 1;
        if context.history_id().is_some() || !self.keeps_history_id {
            self.history_id = context.history_id();
        }
        self.changed(context.index(), false);
        Ok(())
    }

    fn location(&self) -> DataLocation {
        if let Some(location) = self.wrong_location {
            return location;
        }

        let applied_index = self.index;
        match self.place {
            Place::Memory => DataLocation::Memory,
            Place::Store | Place::Rows => DataLocation::Store,
            Place::File | Place::UnsyncedFile => DataLocation::External { applied_index },
        }
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        if self.place.is_in_store() {
            let first_row = context.stored()?.scan(FAMILY, ..)?.next().transpose()?;
            return Ok(first_row.is_some());
        }
        Ok(!self.counters.is_empty())
    }

    fn history_id(&self) -> Option<u64> {
        self.history_id
    }

    fn row_families(&self) -> Option<Vec<&str>> {
        (self.place == Place::Rows).then(|| vec![FAMILY])
    }

    fn sync(&mut self, index: u64) -> MachineResult<bool> {
        assert!(!self.has_open_batch);
        self.changed(index, self.place == Place::File);
        Ok(self.place == Place::File)
    }
}
