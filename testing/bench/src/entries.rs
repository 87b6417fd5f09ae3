//! The entries to append. Their payloads are random bytes, or text.

use std::fmt::Write as _;

use bytes::Bytes;
use raft_rocks::raft::eraftpb::{Entry, HardState};

/// The noise is longer than the window of every contender's compression, which would otherwise find
/// repeated payloads.
const NOISE_BYTES: usize = 8 << 20;

/// The distance between the first payloads of two neighbouring lanes.
const LANE_DISTANCE_BYTES: usize = 65_537;

/// The values of the fields of an order that are words.
const WORDS: [&str; 8] = [
    "amsterdam",
    "cancelled",
    "lima",
    "new",
    "osaka",
    "packed",
    "paid",
    "returned",
];

/// Random contents for the entries, shared by all clients.
#[derive(Clone)]
pub struct Noise {
    bytes: Bytes,
}

impl Noise {
    /// Creates bytes that cannot be compressed; equal seeds give equal bytes.
    pub fn new(seed: u64) -> Self {
        let mut bytes = vec![0; NOISE_BYTES];
        fastrand::Rng::with_seed(seed).fill(&mut bytes);
        Noise {
            bytes: bytes.into(),
        }
    }

    /// Creates commands in JSON, of about 150 bytes each. LZ4 shrinks many of them to a third.
    pub fn text(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut text = String::new();
        while text.len() < NOISE_BYTES {
            let [state, city] = [(); 2].map(|()| random.choice(WORDS).unwrap_or_default());
            let order = random.u32(..100_000_000);
            let customer = random.u64(..1 << 48);
            let amount = random.u32(..100_000);
            let [minute, second] = [(); 2].map(|()| random.u8(..60));

            // A write to a string cannot fail.
            let _ = write!(
                text,
                "{{\"op\":\"put\",\"key\":\"orders/{order:08}\",\"value\":{{\
                 \"customer\":\"{customer:012x}\",\"state\":\"{state}\",\"city\":\"{city}\",\
                 \"amount\":{amount},\"updated_at\":\"2026-05-04T09:{minute:02}:{second:02}Z\"}}}}"
            );
        }

        text.truncate(NOISE_BYTES);
        Noise { bytes: text.into() }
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
