//! Plain files with the same bytes and fdatasync, the lower bound for appends.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use raft_rocks::raft::eraftpb::{Entry, HardState};

use super::contender::{Contender, Setup};
use super::message;
use crate::entries::Noise;

/// One file for all groups.
pub struct RawFile {
    state: Mutex<State>,
}

struct State {
    file: File,
    buffer: Vec<u8>,
    position: Position,
}

enum Position {
    /// Each write extends the file, which the file system must journal.
    End,
    /// Each write overwrites existing bytes, from the start again at the end of the file.
    Within { next: u64, len: u64 },
}

impl RawFile {
    /// Creates a file that grows.
    pub fn growing(dir: &Path) -> Result<Self> {
        let file = File::create(dir.join("growing"))?;
        Ok(RawFile::new(file, Position::End))
    }

    /// Creates a preallocated file.
    pub fn allocated(dir: &Path, setup: Setup) -> Result<Self> {
        let mut file = File::create(dir.join("allocated"))?;
        let noise = Noise::new(0);
        let mut len = 0;
        while len < setup.file_bytes {
            file.write_all(noise.bytes())?;
            len += noise.bytes().len() as u64;
        }
        file.sync_all()?;

        Ok(RawFile::new(file, Position::Within { next: 0, len }))
    }

    fn new(file: File, position: Position) -> Self {
        let buffer = Vec::new();
        RawFile {
            state: Mutex::new(State {
                file,
                buffer,
                position,
            }),
        }
    }
}

impl State {
    fn write(&mut self) -> std::io::Result<()> {
        match &mut self.position {
            Position::End => self.file.write_all(&self.buffer)?,
            Position::Within { next, len } => {
                let count = self.buffer.len() as u64;
                if *next + count > *len {
                    *next = 0;
                }
                self.file.write_all_at(&self.buffer, *next)?;
                *next += count;
            }
        }
        self.file.sync_data()
    }
}

impl Contender for RawFile {
    fn append(
        &self,
        _group: u64,
        entries: &mut Vec<Entry>,
        hard_state: Option<&HardState>,
    ) -> Result<()> {
        let mut state = self.state.lock();
        state.buffer.clear();
        for entry in entries.iter() {
            message::encode(entry, &mut state.buffer)?;
        }
        if let Some(hard_state) = hard_state {
            state.buffer.extend(message::encode_hard_state(hard_state)?);
        }

        state.write().context("writing to a plain file")
    }
}
