//! The state machine of the simulation: registers, and a hash of its history, which reveals
//! repeated, missing and reordered commands.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use parking_lot::Mutex;

use raft_rocks_driver::{BatchMachine, Command, DataLocation, SnapshotSource, Writes};

/// The column family of a machine in the shared store.
pub(crate) const MACHINE_FAMILY: &str = "sim-machine";
const IMAGE_KEY: &[u8] = b"image";

/// The state of a machine: its registers, and the hash of its history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Image {
    registers: BTreeMap<u64, u64>,
    pub history: u64,
    pub applied: u64,
}

/// The disk of a machine with its own storage.
pub(crate) type OwnDisk = Arc<Mutex<Image>>;

/// Writes the restored state of a machine in the shared store.
pub(crate) type WriteShared = Box<dyn Fn(&Writes) -> raft_rocks::Result<()> + Send>;

pub(crate) struct Registers {
    image: Image,
    location: DataLocation,
    disk: OwnDisk,
    write_shared: WriteShared,
    /// The index of each command since the last call of `take_trail`, with the history after it.
    trail: Vec<(u64, u64)>,
    /// The hash of the values read since the last call of `take_read_checksum`.
    reads: u64,
}

/// Encodes the command to swap a register.
pub(crate) fn swap(key: u64, new: u64) -> Vec<u8> {
    [key.to_be_bytes(), new.to_be_bytes()].concat()
}

pub(crate) fn decode_u64(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_be_bytes)
}

impl Registers {
    /// Opens a machine with the state that has survived at `location`. `shared` is the encoded
    /// state in the shared store.
    pub(crate) fn open(
        location: DataLocation,
        disk: &OwnDisk,
        shared: Option<Vec<u8>>,
        write_shared: WriteShared,
    ) -> Self {
        let image = match location {
            DataLocation::External { .. } => disk.lock().clone(),
            DataLocation::Store => shared
                .and_then(|bytes| Image::decode(&bytes).ok())
                .unwrap_or_default(),
            _ => Image::default(),
        };
        Registers {
            image,
            location,
            disk: Arc::clone(disk),
            write_shared,
            trail: Vec::new(),
            reads: 0,
        }
    }

    /// Returns the column family and key of a shared machine's state.
    pub(crate) fn place() -> (&'static str, &'static [u8]) {
        (MACHINE_FAMILY, IMAGE_KEY)
    }

    pub(crate) fn get(&self, key: u64) -> u64 {
        self.image.registers.get(&key).copied().unwrap_or_default()
    }

    pub(crate) fn take_trail(&mut self) -> Vec<(u64, u64)> {
        std::mem::take(&mut self.trail)
    }

    /// Pretends that a command has read another value than on other nodes.
    pub(crate) fn misread(&mut self) {
        self.reads = !self.reads;
    }

    /// Writes the state to the machine's own disk.
    pub(crate) fn persist(&self) {
        *self.disk.lock() = self.image.clone();
    }
}

impl Image {
    fn encode(&self) -> Vec<u8> {
        let registers = self
            .registers
            .iter()
            .flat_map(|(key, value)| [*key, *value]);
        let words = [self.history, self.applied].into_iter().chain(registers);
        words.flat_map(u64::to_be_bytes).collect()
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let mut words = Vec::new();
        for word in bytes.chunks(8) {
            words.push(decode_u64(word).ok_or(io::ErrorKind::InvalidData)?);
        }
        let (&[history, applied], rest) = words
            .split_first_chunk()
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        let pairs = rest.chunks_exact(2);
        let registers = pairs.filter_map(|pair| Some((*pair.first()?, *pair.last()?)));
        Ok(Image {
            registers: registers.collect(),
            history,
            applied,
        })
    }
}

/// Extends `hash` by `bytes`, with FNV-1a.
fn hashed(hash: u64, bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(hash ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
            (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
        })
}

impl Registers {
    fn apply(&mut self, index: u64, command: &[u8]) -> Vec<u8> {
        let image = &mut self.image;
        image.applied = index;
        image.history = hashed(image.history, &index.to_be_bytes());
        image.history = hashed(image.history, command);
        self.trail.push((index, image.history));

        let (Some(key), Some(new)) = (
            command.get(..8).and_then(decode_u64),
            command.get(8..).and_then(decode_u64),
        ) else {
            return Vec::new();
        };

        let old = image.registers.insert(key, new).unwrap_or_default();
        self.reads = hashed(self.reads, &old.to_be_bytes());
        old.to_be_bytes().to_vec()
    }
}

impl BatchMachine for Registers {
    fn apply_batch(
        &mut self,
        commands: &[Command<'_>],
        writes: &mut Writes,
    ) -> io::Result<Vec<Vec<u8>>> {
        let apply = |command: &Command<'_>| self.apply(command.index, command.data);
        let answers = commands.iter().map(apply).collect();
        if self.location == DataLocation::Store {
            writes.put(MACHINE_FAMILY, IMAGE_KEY, self.image.encode());
        }
        Ok(answers)
    }

    fn snapshot_source(&self, _index: u64) -> io::Result<SnapshotSource> {
        let data = self.image.encode();
        Ok(Box::new(move |out| out.write_all(&data)))
    }

    fn restore_from(&mut self, _index: u64, source: &mut dyn Read) -> io::Result<()> {
        let mut data = Vec::new();
        source.read_to_end(&mut data)?;
        self.image = Image::decode(&data)?;
        match self.location {
            DataLocation::External { .. } => self.persist(),
            DataLocation::Store => {
                let mut writes = Writes::default();
                writes.put(MACHINE_FAMILY, IMAGE_KEY, self.image.encode());
                (self.write_shared)(&writes).map_err(io::Error::other)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn take_read_checksum(&mut self) -> u32 {
        (std::mem::take(&mut self.reads) >> 32) as u32
    }

    fn location(&self) -> DataLocation {
        match self.location {
            DataLocation::External { .. } => DataLocation::External {
                applied_index: self.image.applied,
            },
            other => other,
        }
    }
}
