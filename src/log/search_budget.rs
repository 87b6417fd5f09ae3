//! The limit on the search for the terms of a log. Does no I/O.
//!
//! A binary search reads about twenty single entries for each term. With many short terms, that
//! costs far more than a scan of the whole log, so the search has to stop early.
//!
//! Costs are in bytes of a scan.

/// The cost of an entry in a scan, in addition to its record.
const SCAN_COST: u64 = 512;

/// The cost of a *probe*, the read of a single entry, in addition to its record.
const PROBE_COST: u64 = 12 * SCAN_COST;

/// Compares the cost of a search with that of a scan.
///
/// The probes may cost as much as a scan of the entries whose terms they have found, plus a third
/// of a scan of all entries. The search and a scan of the rest thus cost at most 4/3 of a whole
/// scan. For example, 100,000 entries of 30 bytes get about 2,900 probes, and one more for every 11
/// entries found.
pub(crate) struct SearchBudget {
    /// The number of entries whose terms are needed.
    entries: u64,
    /// The number of probes that are allowed at any cost.
    probes_min: u64,
    probes: u64,
    probed_bytes: u64,
}

impl SearchBudget {
    pub(crate) fn new(entries: u64, probes_min: u64) -> Self {
        SearchBudget {
            entries,
            probes_min,
            probes: 0,
            probed_bytes: 0,
        }
    }

    /// Counts a probe that has read a record of this length.
    pub(crate) fn count_probe(&mut self, record_len: usize) {
        self.probes += 1;
        self.probed_bytes += record_len as u64;
    }

    /// Returns whether a search may continue that still lacks the terms of `remaining` entries.
    pub(crate) fn allows_probe(&self, remaining: u64) -> bool {
        if self.probes < self.probes_min {
            return true;
        }

        let found = self.entries.saturating_sub(remaining);
        let mean_record_len = self.probed_bytes / self.probes.max(1);
        let cost_max = found
            .saturating_add(self.entries / 3)
            .saturating_mul(SCAN_COST + mean_record_len);
        self.probes * PROBE_COST + self.probed_bytes < cost_max
    }
}
