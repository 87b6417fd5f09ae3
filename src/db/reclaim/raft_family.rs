//! The dead bytes of the raft family, which holds the records outside the segments.

use std::time::Instant;

use super::backoff::PAUSE_PER_MEASUREMENT;
use super::plan;
use super::plan::{Candidate, Load, Method, Usage};
use super::rewrite::{Rewriter, scan_usage, shrink_family};
use super::target::{Failures, Target};

/// The measurements of the raft family, each of which reads all its live records.
pub(super) struct RaftFamily {
    /// The last measurement; `None` if it is out of date.
    usage: Option<Usage>,
    /// The earliest time of the next measurement.
    next_measurement: Instant,
}

impl RaftFamily {
    pub(super) fn new() -> Self {
        RaftFamily {
            usage: None,
            next_measurement: Instant::now(),
        }
    }

    /// Discards the last measurement, because records were deleted since.
    pub(super) fn forget_usage(&mut self) {
        self.usage = None;
    }

    /// Allows the next measurement at once.
    pub(super) fn end_pause(&mut self) {
        self.next_measurement = Instant::now();
    }

    /// Measures the family, and returns the target for its rewrite.
    ///
    /// Returns `None` without a scan if a rewrite is unlikely to be worthwhile, if a pause or
    /// back-off has not ended, or if the family is corrupt. Also returns `None` if the scan fails
    /// or is outdated.
    pub(super) fn measure<'a>(
        &mut self,
        db: &'a dyn Rewriter,
        load: Load,
        failures: &Failures,
    ) -> Option<Target<'a>> {
        let subsystems = db.subsystems();
        let stats = subsystems.families.sst_stats();

        // Overwritten records cause no event. While a write waits for space, distrust the last
        // measurement if the size of the SST files has changed since.
        if load == Load::Refused {
            self.usage.take_if(|usage| usage.total() != stats.bytes);
        }
        if !self.is_scan_due(db, load, failures, stats.bytes) {
            return None;
        }

        let start = Instant::now();
        let measurement = scan_usage(subsystems, subsystems.families.raft_family(), stats.bytes);
        let pause_factor = match load {
            Load::Urgent | Load::Refused => 1,
            Load::Quiet | Load::Busy => PAUSE_PER_MEASUREMENT,
        };
        self.next_measurement = Instant::now() + start.elapsed() * pause_factor;
        let usage = measurement
            .inspect_err(|e| log::warn!("cannot measure the deleted records: {e}"))
            .ok()?;

        // The result is useless if a flush or a compaction has changed the files during the scan.
        // If a flush is about to change them, the result serves for this round only.
        self.usage = None;
        if subsystems.families.sst_stats().version != stats.version {
            return None;
        }
        if !stats.is_flushing {
            self.usage = Some(usage);
        }
        Some(target(db, usage))
    }

    /// Returns whether a scan of the family's `sst_bytes` could lead to a rewrite in this round.
    fn is_scan_due(
        &self,
        db: &dyn Rewriter,
        load: Load,
        failures: &Failures,
        sst_bytes: u64,
    ) -> bool {
        // Ask the plan with a guess: the last measurement, or else that all bytes are dead.
        let all_dead = Usage {
            live: 0,
            dead: sst_bytes,
        };
        let guess = target(db, self.usage.unwrap_or(all_dead));
        let may_be_worthwhile =
            plan::next_step(&[guess.candidate], load, db.segment_bytes()).is_some();

        let write_awaits_measurement = load == Load::Refused && self.usage.is_none();
        let is_too_early = Instant::now() < self.next_measurement && !write_awaits_measurement;

        let subsystems = db.subsystems();
        may_be_worthwhile
            && !is_too_early
            && failures.is_ready(&guess)
            && !subsystems
                .health
                .is_compaction_suspended(subsystems.families.raft_family())
    }
}

fn target(db: &dyn Rewriter, usage: Usage) -> Target<'_> {
    let family = db.subsystems().families.raft_family();
    let method = Method::RewriteRecords;
    Target {
        candidate: Candidate { usage, method },
        name: None,
        step: Box::new(move || shrink_family(db, family, usage, usage.live)),
    }
}
