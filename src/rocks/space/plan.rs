//! The choice of the next SST files to reclaim, among those of all groups. Pure.

/// Returns the fewest dead bytes that are worth a copy.
fn dead_bytes_min(segment_bytes: u64) -> u64 {
    (segment_bytes / 4).clamp(64 << 10, 4 << 20)
}

/// The load of a store, which decides how many dead bytes it keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Load {
    /// Hardly any writes, so entries will not be deleted soon.
    Quiet,
    Busy,
    /// Busy while space is scarce.
    Urgent,
    /// A write waits for space.
    Refused,
}

/// The bytes of one or more SST files.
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
}

/// The way in which the space of a [`Candidate`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Method {
    /// Deletes one SST file without live entries.
    Drop,
    /// Writes the live entries of one SST file again, so that a later step can drop it.
    Move,
    /// Copies the whole log of group 0. Its entries cannot move, because their keys would stay.
    RewriteGroupZero,
    /// Copies the snapshot and metadata records, and in a caller's database also the entries.
    RewriteRecords,
    /// Copies a family of the application on a disk that is almost full.
    RewriteApplication,
}

/// SST files whose space returns together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub usage: Usage,
    pub method: Method,
}

/// Returns the position of the next candidate to reclaim. Drops come first. Live data is copied
/// only while the dead bytes exceed an allowance, because most entries would soon be deleted
/// anyway, and then from the candidate with the least live share.
pub(crate) fn next_step(candidates: &[Candidate], load: Load, segment_bytes: u64) -> Option<usize> {
    if let Some(dead) = candidates.iter().position(|of| of.method == Method::Drop) {
        return Some(dead);
    }
    let live: u64 = candidates.iter().map(|of| of.usage.live).sum();
    let dead: u64 = candidates.iter().map(|of| of.usage.dead).sum();
    let least = dead_bytes_min(segment_bytes);
    let allowance = match load {
        Load::Quiet | Load::Urgent => least.max(live / 16),
        Load::Refused => least / 4,
        Load::Busy => segment_bytes.saturating_mul(2).max(live / 6),
    };
    let pays = |Candidate { usage, method }: &Candidate| {
        let (copied_per_freed_max, dead_min) = match (method, load) {
            (Method::Drop | Method::Move, Load::Quiet) => (3, 1),
            (Method::Drop | Method::Move, _) => (1, 1),
            (Method::RewriteGroupZero, _) => (1, least),
            // Replaced snapshot records take the space that the next ones need.
            (Method::RewriteRecords, Load::Refused) => (1024, least / 4),
            // No other step frees the space that the application has taken.
            (Method::RewriteApplication, Load::Refused | Load::Quiet) => (16, least),
            (Method::RewriteRecords, Load::Quiet) | (Method::RewriteApplication, _) => (4, least),
            (Method::RewriteRecords, _) => (2, least),
        };
        usage.dead >= dead_min && usage.live <= copied_per_freed_max * usage.dead
    };
    let paying = candidates
        .iter()
        .enumerate()
        .filter(|(_, of)| dead > allowance && pays(of));
    let best = paying.min_by_key(|(_, of)| 1024 * of.usage.live / of.usage.dead);
    best.map(|(position, _)| position)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 64 << 20;
    const LOADS: [Load; 3] = [Load::Quiet, Load::Urgent, Load::Busy];

    fn steps(live_mib: &[u64], method: Method) -> [Option<usize>; 3] {
        let table = |mib: &u64| Candidate {
            usage: Usage::of(SEGMENT, mib << 20),
            method: if *mib == 0 { Method::Drop } else { method },
        };
        let tables: Vec<_> = live_mib.iter().map(table).collect();
        LOADS.map(|load| next_step(&tables, load, SEGMENT))
    }

    #[test]
    fn dead_table_is_dropped_before_any_entry_moves() {
        assert_eq!(steps(&[1, 1, 0, 1], Method::Move), [Some(2); 3]);
    }

    #[test]
    fn busy_store_lets_the_start_of_its_logs_die_in_place() {
        let moved = Some(0);
        assert_eq!(steps(&[5, 40, 64, 64], Method::Move), [moved, moved, None]);
    }

    #[test]
    fn emptiest_table_moves_if_that_pays() {
        assert_eq!(steps(&[9, 1, 20, 64], Method::Move), [Some(1); 3]);
        assert_eq!(steps(&[40; 20], Method::Move), [Some(0), None, None]);
        assert_eq!(steps(&[50; 20], Method::Move), [None; 3]);
    }

    #[test]
    fn group_zero_is_copied_only_if_half_of_it_is_dead() {
        assert_eq!(
            steps(&[32], Method::RewriteGroupZero),
            [Some(0), Some(0), None]
        );
        assert_eq!(steps(&[33], Method::RewriteGroupZero), [None; 3]);
    }

    #[test]
    fn busy_store_leaves_a_sliding_log_to_rocksdb() {
        let due = |live, dead| {
            let (usage, method) = (Usage { live, dead }, Method::RewriteRecords);
            LOADS.map(|load| next_step(&[Candidate { usage, method }], load, SEGMENT).is_some())
        };
        assert_eq!(due(30 << 20, 120 << 20), [true, true, false]);
        assert_eq!(due(30 << 20, 2 << 30), [true; 3]);
        assert_eq!(due(100 << 30, 120 << 20), [false; 3]);
    }
}
