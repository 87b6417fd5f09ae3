//! Resolves the relative positions of a script, and displays the results.

use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};

use super::group::{Group, Outcome};
use super::script::{Ballot, Image, Tail};

/// Names of metadata records: some are prefixes of others, and some end with the highest byte.
pub(super) const METADATA_NAMES: [&[u8]; 5] = [b"", b"a", b"a\xff", b"b", b"\xff\xff"];

/// Returns the index that a position selects: one in `floor..=ceiling`, the one above that range,
/// or the one below it.
pub(super) fn resolve_position(floor: u64, ceiling: u64, position: u8) -> u64 {
    let choices = ceiling.saturating_sub(floor) + 3;
    let offset = u64::from(position) % choices;
    if offset == choices - 1 {
        floor.saturating_sub(1)
    } else {
        floor + offset
    }
}

/// Returns the configuration with this number. Some are empty, and some are invalid.
pub(super) fn conf_state(number: u8) -> ConfState {
    const HAS_LEARNERS: u8 = 8;
    const LEAVES_AUTOMATICALLY: u8 = 64;
    const IS_JOINT: u8 = 128;

    let mut conf_state = ConfState::default();
    if number % 16 == 15 {
        return conf_state;
    }

    // Each of the three lowest bits omits one of the nodes 1 to 3.
    let voters_without = |bits: u8| {
        (1..=3_u64)
            .filter(|id| bits & (1 << (id - 1)) == 0)
            .collect()
    };
    conf_state.set_voters(voters_without(number));
    if number & HAS_LEARNERS != 0 {
        conf_state.set_learners(vec![9, u64::from(number)]);
    }

    if number & IS_JOINT != 0 {
        let demoted = vec![u64::from(number) + 1];
        conf_state.set_voters_outgoing([voters_without(number >> 4), demoted.clone()].concat());
        conf_state.set_learners_next(demoted);
        conf_state.auto_leave = number & LEAVES_AUTOMATICALLY != 0;
    }
    conf_state
}

/// Returns bytes that depend on step and index. Those of every second step shrink by compression.
fn payload<T: From<Vec<u8>>>(step_number: usize, index: u64, bytes: u16) -> T {
    let seed = index.wrapping_mul(7).wrapping_add(step_number as u64 * 31);
    let mut payload = vec![0; bytes.into()];
    let random_len = match step_number % 2 {
        0 => payload.len().min(8),
        _ => payload.len(),
    };
    let (random_part, _) = payload.split_at_mut(random_len);
    fastrand::Rng::with_seed(seed).fill(random_part);
    payload.into()
}

/// Returns an entry whose type, context and flag vary with step and index. The divisors are
/// arbitrary.
fn entry(step_number: usize, index: u64, term: u64, bytes: u16) -> Entry {
    let seed = step_number as u64 + index;
    let mut entry = Entry::default();
    entry.set_entry_type(match seed % 7 {
        5 => EntryType::EntryConfChange,
        6 => EntryType::EntryConfChangeV2,
        _ => EntryType::EntryNormal,
    });
    entry.index = index;
    entry.term = term;
    entry.data = payload(step_number, index, bytes);
    entry.context = payload(step_number, index, (seed % 5 * (seed % 3)) as u16);
    entry.sync_log = seed.is_multiple_of(11);
    entry
}

impl Tail {
    /// Returns the entries to append to `group`.
    pub(super) fn resolve(&self, group: &Group, step_number: usize) -> Vec<Entry> {
        let end = group.last_index() + 1;
        let start = end.saturating_add_signed(self.start.into());
        let previous_index = start.saturating_sub(1).min(group.last_index());
        let term = group.term(previous_index).unwrap_or(0).max(1);
        let term = term.saturating_add_signed(self.term.into());

        (0..u64::from(self.count))
            .map(|offset| {
                let slip = if offset == 0 { 0 } else { i64::from(self.slip) };
                let index = (start + offset).saturating_add_signed(slip);
                entry(step_number, index, term, self.bytes)
            })
            .collect()
    }
}

impl Ballot {
    pub(super) fn resolve(&self, group: &Group) -> HardState {
        let mut state = group.hard_state.clone();
        state.term = state.term.saturating_add_signed(self.term.into());
        state.vote = self.vote.map_or(state.vote, u64::from);
        state.commit = resolve_position(group.commit(), group.last_index(), self.commit);
        state
    }
}

impl Image {
    /// Returns a snapshot as another node would send it.
    pub(super) fn received(&self, group: &Group, step_number: usize) -> Snapshot {
        let index = match self.at {
            // This index is invalid, because no entry could follow it.
            u8::MAX => u64::MAX,
            at => resolve_position(group.commit(), group.last_index() + 8, at),
        };
        let last_term = group.term(group.last_index()).unwrap_or(0);
        let term = group.hard_state.term.max(last_term).max(1);
        self.snapshot(
            index,
            term.saturating_add_signed(self.term.into()),
            step_number,
        )
    }

    /// Returns a snapshot of the local state machine, with the term of the log. The caller of a
    /// staged one gives the term, which may be wrong.
    pub(super) fn created(&self, group: &Group, step_number: usize) -> Snapshot {
        let floor = group.snapshot_index().max(1);
        let index = resolve_position(floor, group.last_index().max(floor), self.at);
        let term = group.term(index).unwrap_or(1);
        let term_error = if self.staged { self.term.into() } else { 0 };
        self.snapshot(index, term.saturating_add_signed(term_error), step_number)
    }

    fn snapshot(&self, index: u64, term: u64, step_number: usize) -> Snapshot {
        let mut snapshot = Snapshot::default();
        snapshot.data = payload(step_number, index, self.bytes);
        let metadata = snapshot.mut_metadata();
        metadata.index = index;
        metadata.term = term;
        metadata.set_conf_state(conf_state(self.conf));
        snapshot
    }
}

/// Displays entries as `index@term`, and those of one term as a range.
pub(super) fn show_entries(entries: &[Entry]) -> String {
    let runs = entries.chunk_by(|a, b| a.term == b.term && a.index + 1 == b.index);
    let shown: Vec<String> = runs
        .filter_map(|run| run.first().zip(run.last()))
        .map(|(first, last)| match (first.index, last.index) {
            (low, high) if low == high => format!("{low}@{}", first.term),
            (low, high) => format!("{low}..={high}@{}", first.term),
        })
        .collect();
    let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
    format!("[{}] of {bytes} bytes", shown.join(" "))
}

pub(super) fn show_hard_state(state: &HardState) -> String {
    format!(
        "term {} vote {} commit {}",
        state.term, state.vote, state.commit
    )
}

pub(super) fn show_conf_state(state: &ConfState) -> String {
    format!(
        "voters {:?} learners {:?} outgoing {:?} next {:?}{}",
        state.get_voters(),
        state.get_learners(),
        state.get_voters_outgoing(),
        state.get_learners_next(),
        if state.auto_leave { " leaving" } else { "" }
    )
}

pub(super) fn show_snapshot(snapshot: &Snapshot) -> String {
    let metadata = snapshot.get_metadata();
    format!(
        "{}@{} of {} bytes, {}",
        metadata.index,
        metadata.term,
        snapshot.data.len(),
        show_conf_state(metadata.get_conf_state())
    )
}

pub(super) fn show_outcome(outcome: Outcome) -> String {
    match outcome {
        Ok(()) => "ok".to_owned(),
        Err(refusal) => format!("{refusal:?}"),
    }
}
