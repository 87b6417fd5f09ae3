//! The entries to append. Their payloads cannot be compressed.

use bytes::Bytes;
use raft_rocks::raft::eraftpb::{Entry, HardState};

/// The noise is longer than the window of every contender's compression, which would otherwise find
/// repeated payloads.
const NOISE_BYTES: usize = 8 << 20;

/// The distance between the first payloads of two neighbouring lanes.
const LANE_DISTANCE_BYTES: usize = 65_537;

/// Random bytes, shared by all clients.
#[derive(Clone)]
pub struct Noise {
    bytes: Bytes,
}

impl Noise {
    /// Creates the bytes; equal seeds give equal bytes.
    pub fn new(seed: u64) -> Self {
        let mut bytes = vec![0; NOISE_BYTES];
        fastrand::Rng::with_seed(seed).fill(&mut bytes);
        Noise {
            bytes: bytes.into(),
        }
    }

    /// Returns all bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

/// Generates the entries of one log.
pub struct Source {
    noise: Noise,
    noise_offset: usize,
    next_index: u64,
}

impl Source {
    /// Creates a log of one term that starts at index 1. Logs with different `lane` have different
    /// payloads.
    pub fn new(noise: Noise, lane: u64) -> Self {
        let noise_offset = (lane as usize).wrapping_mul(LANE_DISTANCE_BYTES) % NOISE_BYTES;
        Source {
            noise,
            noise_offset,
            next_index: 1,
        }
    }

    /// Continues a log that ends at `last`.
    pub fn after(mut self, last: u64) -> Self {
        self.next_index = last + 1;
        self
    }

    /// Returns the index of the last generated entry.
    pub fn last_index(&self) -> u64 {
        self.next_index - 1
    }

    /// Generates the next entries. Payloads are slices of the noise, because generation is part of
    /// the measured time.
    pub fn fill(&mut self, entries: &mut Vec<Entry>, count: usize, bytes: usize) {
        entries.resize_with(count, Entry::default);
        for entry in entries {
            entry.index = self.next_index;
            entry.term = 1;
            let from = self.noise_offset.min(NOISE_BYTES - bytes);
            entry.data = self.noise.bytes.slice(from..from + bytes);

            self.next_index += 1;
            self.noise_offset = (self.noise_offset + bytes) % (NOISE_BYTES - bytes);
        }
    }

    /// Returns the hard state of a Ready with the next entries: all earlier ones are committed.
    pub fn hard_state(&self) -> HardState {
        let mut hard_state = HardState::default();
        hard_state.term = 1;
        hard_state.vote = 1;
        hard_state.commit = self.last_index();
        hard_state
    }
}
