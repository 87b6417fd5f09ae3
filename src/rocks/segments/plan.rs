//! The choice of the tables to drop, and of those whose entries move. Pure.

/// Returns the fewest dead bytes that are worth a copy.
fn dead_bytes_min(segment_bytes: u64) -> u64 {
    (segment_bytes / 4).clamp(64 << 10, 4 << 20)
}

/// The load of a store, which decides how many dead bytes it keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    /// Hardly any writes, so entries will not die soon.
    Quiet,
    Busy,
    /// Busy on a nearly full disk.
    Urgent,
}

/// The bytes of one or more tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    pub live: u64,
    pub dead: u64,
}

impl Usage {
    pub(crate) fn of(table_bytes: u64, live: u64) -> Usage {
        Usage {
            live,
            dead: table_bytes.saturating_sub(live),
        }
    }

    /// Returns whether the dead bytes justify a compaction of all these tables.
    pub(crate) fn needs_rewrite(self, load: Load, segment_bytes: u64) -> bool {
        let least = dead_bytes_min(segment_bytes);
        self.dead
            >= match load {
                Load::Quiet => least.max(self.live / 4),
                Load::Urgent => least.max(self.live / 2),
                // RocksDB compacts after four flushes by default.
                Load::Busy => least
                    .max(self.live / 2)
                    .max(segment_bytes.saturating_mul(4)),
            }
    }
}

impl std::iter::Sum for Usage {
    fn sum<I: Iterator<Item = Usage>>(all: I) -> Usage {
        all.fold(Usage::default(), |sum, of| Usage {
            live: sum.live + of.live,
            dead: sum.dead + of.dead,
        })
    }
}

/// A table of entries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub usage: Usage,
    pub can_move: bool,
}

impl Candidate {
    /// Returns whether the table can be dropped after a copy of at most this many bytes for each freed one.
    pub(crate) fn pays(&self, copied_per_freed_max: u64) -> bool {
        self.usage.live <= u64::from(self.can_move) * copied_per_freed_max * self.usage.dead
    }
}

/// The next step, with the position of its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Drop(usize),
    /// Writes the live entries again, so that a later step can drop the table.
    Move(usize),
}

/// Returns the next step. Tables without live entries are dropped first. Entries move only while the dead bytes exceed
/// an allowance, because most would soon die where they are, and then from the table with the least live share.
pub(crate) fn next_step(tables: &[Candidate], load: Load, segment_bytes: u64) -> Option<Step> {
    if let Some(dead) = tables.iter().position(|table| table.usage.live == 0) {
        return Some(Step::Drop(dead));
    }
    let Usage { live, dead } = tables.iter().map(|table| table.usage).sum();
    let least = dead_bytes_min(segment_bytes);
    let (allowance, copied_per_freed_max) = match load {
        Load::Quiet => (least.max(live / 16), 3),
        Load::Urgent => (least.max(live / 16), 1),
        Load::Busy => (segment_bytes.saturating_mul(2).max(live / 6), 1),
    };
    let candidates = tables
        .iter()
        .enumerate()
        .filter(|(_, table)| dead > allowance && table.pays(copied_per_freed_max));
    let best = candidates.min_by_key(|(_, table)| 1024 * table.usage.live / table.usage.dead);
    best.map(|(position, _)| Step::Move(position))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 64 << 20;
    const LOADS: [Load; 3] = [Load::Quiet, Load::Urgent, Load::Busy];

    fn steps(live_mib: &[u64], can_move: bool) -> [Option<Step>; 3] {
        let table = |mib: &u64| Candidate {
            usage: Usage::of(SEGMENT, mib << 20),
            can_move,
        };
        let tables: Vec<_> = live_mib.iter().map(table).collect();
        LOADS.map(|load| next_step(&tables, load, SEGMENT))
    }

    #[test]
    fn dead_table_is_dropped_before_any_entry_moves() {
        assert_eq!(steps(&[1, 1, 0, 1], true), [Some(Step::Drop(2)); 3]);
    }

    #[test]
    fn busy_store_lets_the_start_of_its_logs_die_in_place() {
        let moved = Some(Step::Move(0));
        assert_eq!(steps(&[5, 40, 64, 64], true), [moved, moved, None]);
    }

    #[test]
    fn emptiest_table_moves_if_that_pays() {
        assert_eq!(steps(&[9, 1, 20, 64], true), [Some(Step::Move(1)); 3]);
        assert_eq!(steps(&[9, 1, 20, 64], false), [None; 3]);
        assert_eq!(steps(&[40; 20], true), [Some(Step::Move(0)), None, None]);
        assert_eq!(steps(&[50; 20], true), [None; 3]);
    }

    #[test]
    fn busy_store_leaves_a_sliding_log_to_rocksdb() {
        let due = |live, dead| LOADS.map(|load| Usage { live, dead }.needs_rewrite(load, SEGMENT));
        assert_eq!(due(30 << 20, 120 << 20), [true, true, false]);
        assert_eq!(due(30 << 20, 2 << 30), [true; 3]);
        assert_eq!(due(100 << 30, 120 << 20), [false; 3]);
    }
}
