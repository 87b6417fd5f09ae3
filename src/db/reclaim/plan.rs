//! Chooses the next SST files to reclaim, among those of all groups. This module does no I/O.
//!
//! Dropping a file without live entries costs almost nothing. Any other file needs a copy of its
//! live data first, so the plan weighs the copied bytes against the freed bytes.

/// Returns the fewest dead bytes that are worth a copy: a quarter of a segment, but between 64 KiB
/// and 4 MiB.
fn dead_bytes_min(segment_bytes: u64) -> u64 {
    (segment_bytes / 4).clamp(64 << 10, 4 << 20)
}

/// The load of a store, which decides how many dead bytes it keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    /// Hardly any writes, so entries will not be deleted soon.
    Quiet,
    /// Writes continue, and there is enough free space.
    Busy,
    /// Busy while space is scarce.
    Urgent,
    /// A write waits for space.
    Refused,
}

/// The bytes of one or more SST files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// The bytes that are still needed.
    pub live: u64,
    /// The bytes of deleted or replaced records.
    pub dead: u64,
}

impl Usage {
    /// Returns the usage of SST files of this size, in which all but `live` bytes are dead.
    pub(crate) fn of(sst_bytes: u64, live: u64) -> Usage {
        Usage {
            live,
            dead: sst_bytes.saturating_sub(live),
        }
    }

    pub(crate) fn total(self) -> u64 {
        self.live + self.dead
    }
}

/// The way in which the space of a [`Candidate`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Method {
    /// Deletes one SST file without live entries.
    Drop,
    /// Writes the live entries of one SST file again, so that a later step can drop it.
    Move,
    /// Compacts the whole log of group 0. A move would not help: the keys of group 0 have no
    /// segment number, so the moved entries would stay in the key range of the old file.
    RewriteGroupZero,
    /// Compacts the snapshot and metadata records, and in a borrowed database also the entries.
    RewriteRecords,
    /// Compacts a family of the application on a disk that is almost full.
    RewriteApplication,
}

/// SST files whose space returns together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub usage: Usage,
    pub method: Method,
}

impl Candidate {
    /// Returns whether the dead bytes justify a copy of the live bytes under this load.
    fn is_worth_copying(&self, load: Load, dead_bytes_min: u64) -> bool {
        // The most bytes to copy for each freed byte, and the fewest bytes to free.
        let (copied_per_freed_max, freed_min) = match (self.method, load) {
            (Method::Drop | Method::Move, Load::Quiet) => (3, 1),
            (Method::Drop | Method::Move, _) => (1, 1),
            (Method::RewriteGroupZero, _) => (1, dead_bytes_min),
            // Accept almost any cost, because replaced snapshot records take the space that the
            // next snapshots need.
            (Method::RewriteRecords, Load::Refused) => (1024, dead_bytes_min / 4),
            // Accept a high cost, because no other step frees the application's space.
            (Method::RewriteApplication, Load::Refused | Load::Quiet) => (16, dead_bytes_min),
            (Method::RewriteRecords, Load::Quiet) | (Method::RewriteApplication, _) => {
                (4, dead_bytes_min)
            }
            (Method::RewriteRecords, _) => (2, dead_bytes_min),
        };

        let Usage { live, dead } = self.usage;
        dead >= freed_min && live <= copied_per_freed_max * dead
    }
}

/// Returns the position of the next candidate to reclaim, or `None` if no step is worthwhile.
///
/// Drops come first. Live data is copied only while the dead bytes of all candidates exceed an
/// allowance, because most live entries will soon be deleted anyway. The candidate with the
/// smallest share of live bytes is copied first.
pub(crate) fn next_step(candidates: &[Candidate], load: Load, segment_bytes: u64) -> Option<usize> {
    let is_drop = |candidate: &Candidate| candidate.method == Method::Drop;
    if let Some(position) = candidates.iter().position(is_drop) {
        return Some(position);
    }

    let mut sum = Usage::default();
    for candidate in candidates {
        sum.live += candidate.usage.live;
        sum.dead += candidate.usage.dead;
    }

    let dead_bytes_min = dead_bytes_min(segment_bytes);
    // A busy store tolerates the most dead bytes, because its next deletions will probably free
    // whole files without a copy. A store that refuses writes tolerates the fewest.
    let allowance = match load {
        Load::Quiet | Load::Urgent => dead_bytes_min.max(sum.live / 16),
        Load::Refused => dead_bytes_min / 4,
        Load::Busy => segment_bytes.saturating_mul(2).max(sum.live / 6),
    };
    if sum.dead <= allowance {
        return None;
    }

    // The factor keeps the integer division from rounding small ratios to 0. A candidate that is
    // worth copying has dead bytes, so the divisor is not 0.
    let (position, _) = candidates
        .iter()
        .enumerate()
        .filter(|(_, candidate)| candidate.is_worth_copying(load, dead_bytes_min))
        .min_by_key(|(_, candidate)| 1024 * candidate.usage.live / candidate.usage.dead)?;
    Some(position)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 64 << 20;
    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;

    /// The tests expect one result for each of these loads, in this order.
    const LOADS: [Load; 3] = [Load::Quiet, Load::Urgent, Load::Busy];

    /// Returns the position that the plan chooses under each of the `LOADS`, among SST files of 64
    /// MiB with these live sizes.
    fn steps(live_mib: &[u64], method: Method) -> [Option<usize>; 3] {
        let sst = |mib: &u64| Candidate {
            usage: Usage::of(SEGMENT, mib << 20),
            method: if *mib == 0 { Method::Drop } else { method },
        };
        let ssts: Vec<_> = live_mib.iter().map(sst).collect();
        LOADS.map(|load| next_step(&ssts, load, SEGMENT))
    }

    /// Under every load, the plan chooses the file at position 2, which has no live entry.
    #[test]
    fn dead_table_is_dropped_before_any_entry_moves() {
        let live_mib = [1, 1, 0, 1];
        assert_eq!(steps(&live_mib, Method::Move), [Some(2); 3]);
    }

    /// The two oldest files have 59 + 24 dead MiB. A quiet or urgent store moves the entries of the
    /// first file. A busy store waits, because it tolerates two segments (128 MiB) of dead bytes.
    #[test]
    fn busy_store_lets_the_start_of_its_logs_die_in_place() {
        let moved = Some(0);
        assert_eq!(steps(&[5, 40, 64, 64], Method::Move), [moved, moved, None]);
    }

    #[test]
    fn emptiest_table_moves_if_that_pays() {
        // The file at position 1 has the fewest live bytes.
        assert_eq!(steps(&[9, 1, 20, 64], Method::Move), [Some(1); 3]);

        // Only a quiet store copies more than it frees: here 40 MiB to free 24.
        assert_eq!(steps(&[40; 20], Method::Move), [Some(0), None, None]);

        // Copying 50 MiB to free 14 exceeds even the limit of a quiet store, which is 3 to 1.
        assert_eq!(steps(&[50; 20], Method::Move), [None; 3]);
    }

    /// A file of 64 MiB is rewritten with 32 live MiB, but not with 33. A busy store leaves it
    /// alone in both cases, because it tolerates two segments of dead bytes.
    #[test]
    fn group_zero_is_copied_only_if_half_of_it_is_dead() {
        assert_eq!(
            steps(&[32], Method::RewriteGroupZero),
            [Some(0), Some(0), None]
        );
        assert_eq!(steps(&[33], Method::RewriteGroupZero), [None; 3]);
    }

    /// A log that is appended and compacted steadily always has some dead bytes. A busy store
    /// rewrites it only if they exceed two segments (128 MiB), and no store copies 100 GiB to free
    /// 120 MiB.
    #[test]
    fn busy_store_leaves_a_sliding_log_to_rocksdb() {
        let is_rewritten = |usage: Usage| {
            let method = Method::RewriteRecords;
            LOADS.map(|load| next_step(&[Candidate { usage, method }], load, SEGMENT).is_some())
        };

        let steady_log = Usage {
            live: 30 * MIB,
            dead: 120 * MIB,
        };
        assert_eq!(is_rewritten(steady_log), [true, true, false]);

        let mostly_dead_log = Usage {
            live: 30 * MIB,
            dead: 2 * GIB,
        };
        assert_eq!(is_rewritten(mostly_dead_log), [true; 3]);

        let huge_log = Usage {
            live: 100 * GIB,
            dead: 120 * MIB,
        };
        assert_eq!(is_rewritten(huge_log), [false; 3]);
    }
}
