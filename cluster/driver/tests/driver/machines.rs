//! State machines.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use raft_rocks::RaftMachineStorage;
use raft_rocks_driver::{
    BatchMachine, Command, DataLocation, Preprocessor, RequestError, SnapshotSource, Writes,
};
use raft_rocks_testkit::until_blocking;

/// Keeps every command in order. The output is the position of the command.
#[derive(Clone, Debug, Default)]
pub struct Journal {
    pub commands: Vec<Vec<u8>>,
    /// The duration of a command, in milliseconds.
    pub pause: Arc<AtomicU64>,
    /// Whether commands wait.
    pub held: Arc<AtomicBool>,
    /// The prefix that the leader adds to each command.
    pub stamp: Option<u8>,
    /// Whether snapshots fail.
    pub jammed: Arc<AtomicBool>,
    /// Added to the outputs, as if the state of this node were wrong.
    pub shift: Cell<u64>,
    /// The applied index at the start, if the machine has its own storage.
    pub stored: Option<u64>,
}

/// The command at which the machine panics.
pub const PANIC: &str = "panic";

impl Journal {
    fn apply(&mut self, command: &[u8]) -> Vec<u8> {
        assert_ne!(command, PANIC.as_bytes(), "on purpose");
        pause(Duration::from_millis(self.pause.load(Ordering::SeqCst)));
        until_blocking("the machine is released", || {
            (!self.held.load(Ordering::SeqCst)).then_some(())
        });
        self.commands.push(command.to_vec());
        let position = self.commands.len() as u64 - 1 + self.shift.get();
        position.to_be_bytes().to_vec()
    }

    fn snapshot(&self) -> Vec<u8> {
        let part = |command: &Vec<u8>| {
            let len = u32::try_from(command.len()).unwrap().to_be_bytes();
            [&len[..], command].concat()
        };
        self.commands.iter().flat_map(part).collect()
    }
}

impl BatchMachine for Journal {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        _: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        Ok(commands
            .iter()
            .map(|command| self.apply(command.data))
            .collect())
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        if self.jammed.load(Ordering::SeqCst) {
            return Err(io::Error::other("jammed"));
        }
        let data = self.snapshot();
        Ok(Box::new(move |out| out.write_all(&data)))
    }

    fn restore_from(&mut self, _index: u64, source: &mut dyn io::Read) -> io::Result<()> {
        self.commands.clear();
        let mut snapshot = Vec::new();
        source.read_to_end(&mut snapshot)?;
        let mut rest = &snapshot[..];
        while let Some((len, behind)) = rest.split_first_chunk::<4>() {
            let (command, behind) = behind.split_at(u32::from_be_bytes(*len) as usize);
            self.commands.push(command.to_vec());
            rest = behind;
        }
        Ok(())
    }

    fn location(&self) -> DataLocation {
        match self.stored {
            Some(applied_index) => DataLocation::External { applied_index },
            None => DataLocation::Memory,
        }
    }

    fn preprocessor(&self) -> Option<Preprocessor> {
        let stamp = self.stamp?;
        Some(Arc::new(move |command| {
            if command.is_empty() {
                return Err(RequestError::Rejected("an empty command".to_owned()));
            }
            Ok([&[stamp][..], &command].concat())
        }))
    }
}

/// Waits like a slow disk or machine.
pub fn pause(how_long: Duration) {
    if !how_long.is_zero() {
        let (_never, waits) = std::sync::mpsc::channel::<()>();
        let _ = waits.recv_timeout(how_long);
    }
}

/// The column family of the durable machine.
pub const FAMILY: &str = "application";

/// Counts commands in the store of the log, in one batch with the applied index.
pub struct Durable {
    pub count: u64,
}

impl Durable {
    pub fn load(store: &RaftMachineStorage) -> Self {
        let count = store.store().database().get(FAMILY, b"count").unwrap();
        let count = count.map_or(0, |bytes| u64::from_be_bytes(bytes.try_into().unwrap()));
        Durable { count }
    }
}

impl BatchMachine for Durable {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        self.count += commands.len() as u64;
        writes.put(FAMILY, *b"count", self.count.to_be_bytes());
        Ok(vec![Vec::new(); commands.len()])
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        let count = self.count.to_be_bytes();
        Ok(Box::new(move |out| out.write_all(&count)))
    }

    fn restore_from(&mut self, _index: u64, source: &mut dyn io::Read) -> io::Result<()> {
        let mut count = [0; 8];
        source.read_exact(&mut count)?;
        self.count = u64::from_be_bytes(count);
        Ok(())
    }

    fn location(&self) -> DataLocation {
        DataLocation::Store
    }
}
