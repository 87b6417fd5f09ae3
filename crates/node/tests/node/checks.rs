//! `MachineTester::check` on machines with one mistake each.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use raft_rocks::PinnedReader;
use raft_rocks_node::ErrorKind::InvalidInput;
use raft_rocks_node::{
    Context, DataLocation, FrozenState, MachineResult, MachineTester, RowMachine, StateMachine,
};

use crate::harness::counters::{FAMILY, Machine, Place};
use crate::harness::{Cluster, assert_refused};

#[derive(Clone, Copy, PartialEq)]
enum Mistake {
    None,
    ReadsClock,
    OmitsCount,
    KeepsOldData,
    SharesFrozenState,
    LacksReload,
}

const COMMANDS: [&str; 5] = ["a", "b", "c", "a", "d"];

/// A command adds its byte to a set, or removes it if it is there. The output counts the commands.
#[derive(Clone)]
struct Toggles {
    set: Arc<Mutex<HashSet<u8>>>,
    count: u8,
    mistake: Mistake,
}

impl Toggles {
    fn write(&self, out: &mut dyn Write) -> MachineResult<()> {
        let count = if self.mistake == Mistake::OmitsCount {
            0
        } else {
            self.count
        };
        Ok(serde_json::to_writer(out, &(count, &*self.set.lock()))?)
    }
}

impl StateMachine for Toggles {
    type Output = usize;

    fn apply(&mut self, command: &[u8], _: &mut Context) -> MachineResult<usize> {
        static CLOCK: AtomicUsize = AtomicUsize::new(0);
        if self.mistake == Mistake::ReadsClock {
            return Ok(CLOCK.fetch_add(1, Ordering::Relaxed));
        }

        let mut set = self.set.lock();
        if !set.remove(&command[0]) {
            set.insert(command[0]);
        }
        self.count += 1;
        Ok(self.count.into())
    }

    fn snapshot(&self, out: &mut dyn Write, _: &Context) -> MachineResult<()> {
        self.write(out)
    }

    fn freeze(&mut self, _: &Context) -> MachineResult<Option<FrozenState>> {
        let mut frozen = self.clone();
        if self.mistake != Mistake::SharesFrozenState {
            frozen.set = Arc::new(Mutex::new(self.set.lock().clone()));
        }
        Ok(Some(Box::new(move |out| frozen.write(out))))
    }

    fn restore(&mut self, snapshot: &mut dyn Read, _: &mut Context) -> MachineResult<()> {
        if self.mistake != Mistake::KeepsOldData {
            self.set.lock().clear();
        }

        let (count, bytes): (u8, Vec<u8>) = serde_json::from_reader(snapshot)?;
        self.count = count;
        self.set.lock().extend(bytes);
        Ok(())
    }
}

/// The correct machine passes, although its snapshots differ in the order of their bytes.
#[test]
fn check_names_the_first_difference_of_a_machine_in_memory() {
    let check = |mistake| {
        let new_machine = || Toggles {
            set: Arc::default(),
            count: 0,
            mistake,
        };
        MachineTester::check(new_machine, &COMMANDS, |machine, _| {
            Ok(machine.set.lock().clone())
        })
    };

    check(Mistake::None).unwrap();
    for (mistake, difference) in [
        (
            Mistake::ReadsClock,
            "a second run, the output of command 1 is 5 instead of 0",
        ),
        (
            Mistake::OmitsCount,
            "over the state of 0, the output of command 2 is 1 instead of 2",
        ),
        (
            Mistake::KeepsOldData,
            "over the state of 2, the view after command 4",
        ),
        (
            Mistake::SharesFrozenState,
            "frozen after command 1, the view",
        ),
    ] {
        assert_refused(check(mistake), InvalidInput, difference);
    }
}

/// Stores each command as a row, and keeps the number of rows in memory.
struct Journal {
    len: usize,
    mistake: Mistake,
}

impl RowMachine for Journal {
    type Output = usize;

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<usize> {
        context.put(FAMILY, context.index().to_be_bytes(), command);
        self.len += 1;
        Ok(self.len)
    }

    fn reload(&mut self, context: &Context) -> MachineResult<()> {
        let rows = context.stored()?.scan(FAMILY, ..)?.count();
        match self.mistake {
            Mistake::LacksReload => {}
            Mistake::KeepsOldData => self.len += rows,
            _ => self.len = rows,
        }
        Ok(())
    }
}

#[test]
fn check_finds_values_in_memory_that_a_row_machine_does_not_rebuild() {
    let check =
        |mistake| MachineTester::check(|| Journal { len: 0, mistake }, &COMMANDS, |_, _| Ok(()));

    check(Mistake::None).unwrap();
    assert_refused(
        check(Mistake::LacksReload),
        InvalidInput,
        "restart after command 1",
    );
    assert_refused(
        check(Mistake::KeepsOldData),
        InvalidInput,
        "discard all former data",
    );
}

#[test]
fn check_of_a_machine_with_its_own_snapshots_needs_its_families() {
    let new_machine = || Machine::open(Place::Store, Default::default(), |_| 0);
    let view = |machine: &Machine, context: &Context| Ok(machine.read(context.stored()?));

    assert_refused(
        MachineTester::check(new_machine, &COMMANDS, view),
        InvalidInput,
        "check_with_families",
    );
    MachineTester::check_with_families(&[FAMILY], new_machine, &COMMANDS.repeat(7), view).unwrap();
}

/// Passes the number of earlier commands in all runs to a function that changes rows.
struct Stamps<'a>(&'a AtomicUsize, fn(usize, &mut Context));

impl RowMachine for Stamps<'_> {
    type Output = ();

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, _: &[u8], context: &mut Context) -> MachineResult<()> {
        let Stamps(clock, change) = self;
        change(clock.fetch_add(1, Ordering::Relaxed), context);
        Ok(())
    }
}

#[test]
fn check_finds_different_rows_that_the_view_does_not_read() {
    let assert_finds = |change, difference| {
        let clock = AtomicUsize::new(0);
        let result = MachineTester::check(|| Stamps(&clock, change), &COMMANDS, |_, _| Ok(()));
        assert_refused(result, InvalidInput, difference);
    };

    assert_finds(
        |time, context| context.put(FAMILY, "a", time.to_string()),
        r#"after command 1, the row "a" of the column family "counters" is "5" instead of "0""#,
    );
    assert_finds(
        |time, context| context.put(FAMILY, time.to_string(), "a"),
        r#"is absent instead of "a""#,
    );
    assert_finds(
        |time, context| context.put(FAMILY, (!time).to_string(), "a"),
        r#"is "a" instead of absent"#,
    );
}

/// The queue of the guide. A command is `pop`, or a job to push.
struct Queue;

impl RowMachine for Queue {
    type Output = Option<Vec<u8>>;

    fn families(&self) -> Vec<&str> {
        vec![FAMILY]
    }

    fn apply(&mut self, command: &[u8], context: &mut Context) -> MachineResult<Self::Output> {
        if command != b"pop" {
            context.put(FAMILY, context.index().to_be_bytes(), command);
            return Ok(None);
        }

        let Some(oldest) = context.stored()?.scan(FAMILY, ..)?.next() else {
            return Ok(None);
        };
        let (key, job) = oldest?;
        context.delete(FAMILY, key);
        Ok(Some(job.into()))
    }
}

const QUEUE_COMMANDS: [&str; 7] = ["a", "b", "pop", "pop", "pop", "c", "pop"];

/// Regression: the scan stored an applied index, although the tester has no log.
#[test]
fn check_accepts_a_machine_that_scans_within_a_batch() {
    MachineTester::check(|| Queue, &QUEUE_COMMANDS, |_, _| Ok(())).unwrap();
}

#[test]
fn scan_sees_the_earlier_commands_of_its_batch() {
    let mut cluster = Cluster::<Queue>::with_families(&[FAMILY]);
    let mut tester = MachineTester::with_storage(Queue, cluster.open(1).0);

    let outputs = tester.apply_batch(&QUEUE_COMMANDS).unwrap();

    let jobs = Vec::from_iter(outputs.into_iter().flatten());
    assert_eq!(jobs, [b"a", b"b", b"c"]);
}

/// A node writes the changes of a batch as soon as they have 4 MiB.
#[test]
fn check_accepts_a_batch_that_a_node_writes_in_parts() {
    let jobs = [vec![1; 3 << 20], vec![2; 2 << 20], vec![3]];

    MachineTester::check(|| Queue, &jobs, |_, _| Ok(())).unwrap();
}

/// Keeps its commands as rows, and writes its own snapshots, in which each has one byte.
struct PinnedLetters;

fn write_letters(rows: &PinnedReader, out: &mut dyn Write) -> MachineResult<()> {
    for row in rows.scan(FAMILY, ..)? {
        out.write_all(&row?.0)?;
    }
    Ok(())
}

impl StateMachine for PinnedLetters {
    type Output = ();

    fn apply(&mut self, letter: &[u8], context: &mut Context) -> MachineResult<()> {
        context.put(FAMILY, letter, "");
        Ok(())
    }

    fn snapshot(&self, out: &mut dyn Write, context: &Context) -> MachineResult<()> {
        write_letters(&context.pinned_reader()?, out)
    }

    fn freeze(&mut self, context: &Context) -> MachineResult<Option<FrozenState>> {
        let rows = context.pinned_reader()?;
        Ok(Some(Box::new(move |out| write_letters(&rows, out))))
    }

    fn restore(&mut self, snapshot: &mut dyn Read, context: &mut Context) -> MachineResult<()> {
        context.delete_range(FAMILY, ..);
        for letter in std::io::read_to_string(snapshot)?.bytes() {
            context.put(FAMILY, [letter], "");
        }
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }

    fn has_data(&self, context: &Context) -> MachineResult<bool> {
        Ok(context.stored()?.scan(FAMILY, ..)?.next().is_some())
    }
}

/// Regression: the machine could pin only a store of its own, which was not that of the tester.
#[test]
fn machine_whose_freeze_pins_its_rows_passes() {
    MachineTester::check_with_families(&[FAMILY], || PinnedLetters, &COMMANDS, |_, _| Ok(()))
        .unwrap();
}
