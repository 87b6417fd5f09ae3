//! Scripts, and their encoding as bytes.

use std::fmt;

use super::settings::{SETTINGS_BYTES, Settings, Stop};

/// The number of groups in a script.
pub const GROUPS: u64 = 3;

/// The length of an encoded step.
pub const STEP_BYTES: usize = 12;

/// Further steps are ignored: a long script finds no more than two short ones, but is slower.
const STEPS_MAX: usize = 100;

/// The lowest first byte of an [`Op::Batch`].
const BATCH_KIND: u8 = 208;

/// A sequence of operations on a new store.
#[derive(Clone, PartialEq, Eq)]
pub struct Script {
    /// The options of the store.
    pub settings: Settings,
    /// The operations.
    pub steps: Vec<Step>,
}

/// An operation on a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The group, below [`GROUPS`].
    pub group: u64,
    /// The operation.
    pub op: Op,
}

/// An operation, with positions relative to the state of the store.
///
/// A position between a floor and a ceiling counts upwards from the floor. After the ceiling come
/// the position above it and the one below the floor, then the floor again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Appends entries, which may be refused.
    Append(Tail),
    /// Stores a hard state.
    SetHardState(Ballot),
    /// Raises the commit index.
    SetCommit {
        /// The position between the commit index and the last index.
        to: u8,
    },
    /// Stores a configuration and its applied index.
    SetConfState {
        /// The number of the configuration.
        conf: u8,
        /// The position between the applied index and the last index.
        applied: u8,
    },
    /// Records the applied index.
    SetApplied {
        /// The position between the applied index and the last index.
        to: u8,
    },
    /// Compacts the log.
    Compact {
        /// The position between the first index and the one after the applied index.
        to: u8,
    },
    /// Stores a snapshot of the local state machine, at a position between the stored one and the
    /// last index.
    CreateSnapshot(Image),
    /// Installs a snapshot of another node, at a position between the commit index and eight after
    /// the last.
    ApplySnapshot(Image),
    /// Writes several parts at once.
    Batch(Parts),
    /// Changes several groups at once.
    StoreBatch {
        /// The groups, relative to that of the step, with their parts; `None` destroys the group.
        parts: Vec<(u8, Option<Parts>)>,
        /// Whether to submit the write and wait for its callback.
        submit: bool,
    },
    /// Changes a metadata record alone.
    Metadata {
        /// The number of its name.
        name: u8,
        /// Its new value; an even value deletes it.
        value: u8,
    },
    /// Sets the first configuration.
    Initialize {
        /// The number of the configuration.
        conf: u8,
    },
    /// Registers or removes a snapshot producer, which never delivers.
    SetProducer {
        /// Whether to register one.
        present: bool,
    },
    /// Syncs.
    Sync,
    /// Makes RocksDB write its memtables to tables.
    Flush {
        /// Whether it also compacts all tables.
        compact: bool,
    },
    /// Stops the store and opens it again.
    Reopen {
        /// How the store stops.
        stop: Stop,
        /// The number of an option of the store, and the byte that selects its new value.
        change: Option<(u8, u8)>,
    },
    /// Destroys the group. The next operation on it creates a new one.
    Destroy {
        /// Whether the store is reopened first, so that the group is not open.
        is_closed: bool,
    },
}

/// Entries to append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tail {
    /// The first index, relative to the end of the log.
    pub start: i8,
    /// The number of entries.
    pub count: u8,
    /// The term, relative to that of the entry before them.
    pub term: i8,
    /// The offset of the indexes after the first: 1 leaves a gap, and -1 repeats an index.
    pub slip: i8,
    /// The size of each payload in bytes.
    pub bytes: u16,
}

/// A hard state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ballot {
    /// The term, relative to the stored one.
    pub term: i8,
    /// The vote; `None` repeats the stored one.
    pub vote: Option<u8>,
    /// The position of the commit index, between the stored one and the last index.
    pub commit: u8,
}

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image {
    /// The position of its index; 255 is the index `u64::MAX` of a received one.
    pub at: u8,
    /// The term, relative to the newest known one; for a staged snapshot, relative to the log's.
    pub term: i8,
    /// The number of the configuration.
    pub conf: u8,
    /// The size of its data in bytes.
    pub bytes: u16,
    /// Whether to stage the data in a file first.
    pub staged: bool,
}

/// The parts of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parts {
    /// A received snapshot.
    pub snapshot: Option<Image>,
    /// The position of the first entry to remove, between the one after the commit index and the
    /// end of the log.
    pub truncate: Option<u8>,
    /// Entries.
    pub entries: Option<Tail>,
    /// A hard state.
    pub hard_state: Option<Ballot>,
    /// The position of the commit index.
    pub commit: Option<u8>,
    /// The number of a configuration, and the position of its applied index.
    pub conf_state: Option<(u8, u8)>,
    /// The position of the applied index.
    pub applied: Option<u8>,
    /// An application key and its new value; an even value deletes the key.
    pub put: Option<(u8, u8)>,
    /// The number of a metadata record and its new value; an even value deletes the record.
    pub metadata: Option<(u8, u8)>,
    /// Whether to submit the write and wait for its callback.
    pub submit: bool,
    /// Whether to request a sync.
    pub must_sync: bool,
}

impl Script {
    /// Decodes any bytes: [`SETTINGS_BYTES`] for the settings, then [`STEP_BYTES`] for each step.
    /// Incomplete settings and an incomplete step at the end are ignored.
    ///
    /// Zeros select the simplest values, so tools that shrink bytes also shrink the script.
    pub fn from_bytes(bytes: &[u8]) -> Script {
        let (settings, steps) = bytes
            .split_first_chunk()
            .unwrap_or((&[0; SETTINGS_BYTES], &[]));
        let settings = Settings::from_bytes(*settings);

        let (encoded_steps, _incomplete) = steps.as_chunks();
        let mut steps: Vec<Step> = encoded_steps
            .iter()
            .take(STEPS_MAX)
            .map(|bytes| Step::from_bytes_omitting(settings.omitted, *bytes))
            .collect();

        if settings.has_one_group
            && let [first, rest @ ..] = &mut *steps
        {
            for step in rest {
                step.group = first.group;
            }
        }
        Script { steps, settings }
    }
}

impl fmt::Debug for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.settings)?;
        for (number, step) in self.steps.iter().enumerate() {
            write!(f, "\n  {number:>2}: group {} {:?}", step.group, step.op)?;
        }
        Ok(())
    }
}

impl Op {
    /// Returns the bit that omits this kind of operation from a script. Appends have none.
    fn omission_bit(&self) -> u16 {
        1 << match self {
            Op::Append(_) => return 0,
            Op::SetHardState(_) => 0,
            Op::SetCommit { .. } => 1,
            Op::SetConfState { .. } => 2,
            Op::SetApplied { .. } => 3,
            Op::Compact { .. } => 4,
            Op::CreateSnapshot(_) => 5,
            Op::ApplySnapshot(_) => 6,
            Op::Batch(_) => 7,
            Op::Initialize { .. } => 8,
            Op::SetProducer { .. } => 9,
            Op::Sync => 10,
            Op::Flush { .. } => 11,
            Op::Reopen { .. } => 12,
            Op::Destroy { .. } => 13,
            Op::Metadata { .. } => 14,
            Op::StoreBatch { .. } => 15,
        }
    }
}

impl Step {
    /// Decodes a step, and replaces an omitted kind of operation by another.
    fn from_bytes_omitting(omitted: u16, mut bytes: [u8; STEP_BYTES]) -> Step {
        loop {
            let step = Step::from_bytes(&bytes);
            if step.op.omission_bit() & omitted == 0 {
                return step;
            }
            // This sequence visits all 256 values, and appends are never omitted, so the loop ends.
            bytes[0] = bytes[0].wrapping_mul(37).wrapping_add(1);
        }
    }

    /// Decodes a step. The first byte selects the operation, so the width of its range below is its
    /// frequency. The other bytes are arguments, and their low bits also select optional parts.
    fn from_bytes(bytes: &[u8; STEP_BYTES]) -> Step {
        let [
            kind,
            group,
            flags,
            start,
            count,
            term,
            size,
            ballot,
            commit,
            at,
            conf,
            extra,
        ] = *bytes;

        let tail = Tail {
            start: tail_start(start),
            count: entry_count(count),
            term: term_change(term),
            slip: index_slip(flags),
            bytes: payload_bytes(size),
        };
        let ballot = Ballot {
            term: match ballot % 8 {
                0..=4 => 0,
                5 | 6 => 1,
                _ => -1,
            },
            vote: (ballot / 8 % 4).checked_sub(1),
            commit,
        };
        let image = Image {
            at,
            term: term_change(term),
            conf,
            bytes: payload_bytes(extra),
            staged: flags % 4 == 3,
        };

        let op = match kind {
            0..=49 => Op::Append(tail),
            50..=65 => Op::StoreBatch {
                parts: (0..=kind % 4)
                    .map(|number| store_batch_part(*bytes, number))
                    .collect(),
                submit: flags & 128 != 0,
            },
            66..=75 => Op::Metadata {
                name: at,
                value: size,
            },
            76..=83 => Op::Flush {
                compact: flags % 4 == 3,
            },
            88..=109 => Op::SetHardState(ballot),
            110..=123 => Op::SetCommit { to: commit },
            124..=135 => Op::SetConfState { conf, applied: at },
            136..=157 => Op::SetApplied { to: at },
            158..=179 => Op::Compact { to: at },
            180..=197 => Op::CreateSnapshot(image),
            198..=207 => Op::ApplySnapshot(image),
            BATCH_KIND..=231 => Op::Batch(Parts {
                snapshot: (flags % 4 == 3).then_some(Image {
                    staged: flags & 4 != 0,
                    ..image
                }),
                truncate: (flags & 32 != 0).then_some(extra),
                entries: (flags & 8 == 0).then_some(tail),
                hard_state: ballot.commit.is_multiple_of(2).then_some(ballot),
                commit: (commit % 8 == 7).then_some(commit / 8),
                conf_state: (conf % 4 == 3).then_some((conf / 4, at)),
                applied: (at % 4 == 3).then_some(at / 4),
                put: (extra % 2 == 1).then_some((extra / 2 % 4, size)),
                metadata: (flags & 64 != 0).then_some((conf, count)),
                submit: flags & 128 != 0,
                must_sync: flags & 16 != 0,
            }),
            232..=235 => Op::Initialize { conf },
            236..=239 => Op::SetProducer {
                present: flags % 2 == 1,
            },
            240..=243 => Op::Sync,
            244..=253 => Op::Reopen {
                stop: match flags % 4 {
                    0 => Stop::Drop,
                    1 => Stop::Close,
                    _ => Stop::Kill,
                },
                change: (flags & 4 != 0).then_some((at, extra)),
            },
            84..=87 | 254..=255 => Op::Destroy {
                is_closed: flags % 4 == 3,
            },
        };

        Step {
            group: u64::from(group) % GROUPS,
            op,
        }
    }
}

/// Derives a part of a batch of several groups. Three in four are plain appends, or most batches
/// would be refused.
fn store_batch_part(mut bytes: [u8; STEP_BYTES], number: u8) -> (u8, Option<Parts>) {
    // The rotation gives each part other arguments.
    bytes.rotate_left(usize::from(number) * 2 + 1);
    let [choice, group, ..] = bytes;
    bytes[0] = BATCH_KIND;
    let Op::Batch(parts) = Step::from_bytes(&bytes).op else {
        return (group, None);
    };

    let parts = match choice % 16 {
        15 => None,
        12.. => Some(parts),
        _ => Some(Parts {
            entries: parts.entries,
            put: parts.put,
            ..Parts::default()
        }),
    };
    (group, parts)
}

/// Selects [`Tail::start`]: mostly the end of the log, and often an index before it. Rarely the
/// start is after the end, or so early that the store deletes the old tail as a range.
fn tail_start(byte: u8) -> i8 {
    match byte {
        0..=149 => 0,
        150..=227 => -((byte % 8) as i8) - 1,
        228..=239 => -((byte - 218) as i8),
        240..=247 => -((byte - 172) as i8),
        248..=255 => (byte - 247) as i8,
    }
}

/// Selects [`Tail::count`]: mostly a few entries, and rarely none or enough for a range deletion.
fn entry_count(byte: u8) -> u8 {
    match byte {
        0..=199 => byte % 6 + 1,
        200..=239 => byte - 200,
        240..=255 => byte - 170,
    }
}

/// Selects a relative term: mostly the same one, often a higher one, and rarely a lower one.
fn term_change(byte: u8) -> i8 {
    match byte {
        0..=149 => 0,
        150..=209 => 1,
        210..=245 => (byte % 5) as i8,
        246..=255 => -((byte % 3) as i8),
    }
}

/// Selects [`Tail::slip`], which is rarely other than 0.
fn index_slip(flags: u8) -> i8 {
    match flags {
        0..=239 => 0,
        240..=247 => 1,
        248..=255 => -1,
    }
}

/// Selects a size: mostly a small one, sometimes more than an inline snapshot or a small cache
/// holds.
fn payload_bytes(byte: u8) -> u16 {
    match byte {
        0..=119 => u16::from(byte % 16),
        120..=239 => u16::from(byte),
        240..=252 => 700,
        253..=255 => 9_000,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_bytes_are_the_simplest_script() {
        let script = Script::from_bytes(&[0; SETTINGS_BYTES + 2 * STEP_BYTES]);
        let simplest = Tail {
            start: 0,
            count: 1,
            term: 0,
            slip: 0,
            bytes: 0,
        };
        let append = Step {
            group: 0,
            op: Op::Append(simplest),
        };
        assert_eq!(script.steps, [append.clone(), append]);
    }

    #[test]
    fn bytes_of_any_length_are_a_script() {
        for length in 0..200 {
            let script = Script::from_bytes(&vec![0xa5; length]);
            assert_eq!(
                script.steps.len(),
                length.saturating_sub(SETTINGS_BYTES) / STEP_BYTES
            );
        }

        let long = vec![7; 1 + 500 * STEP_BYTES];
        assert_eq!(Script::from_bytes(&long).steps.len(), STEPS_MAX);
    }

    #[test]
    fn random_bytes_yield_every_operation() {
        const OP_VARIANTS: usize = 17;

        let mut drawn = std::collections::HashSet::new();
        for kind in 0..=255 {
            let mut bytes = [0; STEP_BYTES];
            bytes[0] = kind;
            drawn.insert(std::mem::discriminant(&Step::from_bytes(&bytes).op));
        }
        assert_eq!(drawn.len(), OP_VARIANTS);
    }
}
