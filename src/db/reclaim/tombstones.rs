//! Decides when scans have passed enough tombstones to pay for a compaction.
//!
//! RocksDB compacts by size, so a small family can keep its tombstones forever. Scans therefore
//! add up the tombstones that they pass. Once that work is about as much as a rewrite of the
//! family, the reclaimer runs one. Rewrites thus cost no more than the scans did, even if a pinned
//! reader keeps them from removing anything.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;

use super::backoff::TICK;
use super::rewrite::{Rewrite, Rewriter};
use super::stop::cancellable;
use crate::db::rocks::families::Families;
use crate::db::space::rule::BulkWrite;

/// The cost of the smallest rewrite, in tombstones.
const REWRITE_COST_MIN: u64 = 100_000;

/// The rewritten bytes for which one tombstone pays.
const BYTES_PER_TOMBSTONE: u64 = 32;

/// The number of flushes after which RocksDB compacts level 0 of a family.
const FLUSHES_PER_COMPACTION: u64 = 4;

/// The tombstones that scans have passed in each family since its last rewrite.
#[derive(Default)]
pub(crate) struct TombstoneCosts(Mutex<BTreeMap<String, u64>>);

impl TombstoneCosts {
    /// Records a scan that the passing of `tombstones` has slowed down.
    pub(crate) fn add(&self, family: &str, tombstones: u64) {
        *self.0.lock().entry(family.to_owned()).or_default() += tombstones;
    }

    /// Returns a family in which tombstones have cost the scans at least as much as a rewrite would
    /// cost. Among several, chooses that with the highest cost.
    fn due_family<'a>(&self, families: &'a Families) -> Option<&'a str> {
        let costs = self.0.lock().clone();
        if costs.is_empty() {
            return None;
        }

        // A rewrite flushes all families, and RocksDB compacts them after a few flushes. Charge the
        // rewrite with its share of those compactions.
        let indirect_bytes = families.application_sst_bytes() / FLUSHES_PER_COMPACTION;

        let due = families.of_application().filter_map(|family| {
            let cost = *costs.get(family)?;
            let bytes = families.family_bytes(family);
            let rewrite_cost = REWRITE_COST_MIN + (bytes + indirect_bytes) / BYTES_PER_TOMBSTONE;
            (cost >= rewrite_cost).then_some((cost, family))
        });
        let (_, family) = due.max()?;
        Some(family)
    }
}

/// The rewrites that remove tombstones.
pub(super) struct Purges<'a> {
    costs: &'a TombstoneCosts,
    /// The earliest time for the next rewrite.
    next_purge: Instant,
}

impl<'a> Purges<'a> {
    pub(super) fn new(costs: &'a TombstoneCosts) -> Self {
        let next_purge = Instant::now();
        Purges { costs, next_purge }
    }

    /// Rewrites a family whose tombstones slow its scans down.
    ///
    /// The thread frees no other space meanwhile. The rewrite therefore starts only while
    /// proposals, which need the most free space, are accepted. The next one waits for at least as
    /// long as this one took.
    pub(super) fn purge_if_due(&mut self, db: &dyn Rewriter) {
        let subsystems = db.subsystems();
        let proposal_bytes = 0;
        let accepts_proposals = || {
            subsystems
                .space
                .would_accept(BulkWrite::Proposal, proposal_bytes)
        };
        let start = Instant::now();

        if start >= self.next_purge
            && let Some(family) = self.costs.due_family(&subsystems.families)
            && accepts_proposals()
            && let Some(_no_checkpoint) = subsystems.checkpoint_lock.try_lock()
        {
            let rewrite = Rewrite::of_family(family, subsystems.families.family_bytes(family));
            if let Err(e) = cancellable(subsystems, || db.rewrite(&rewrite)) {
                log::warn!("cannot remove the tombstones of {family:?}: {e}");
            }

            self.costs.0.lock().remove(family);
            self.next_purge = Instant::now() + start.elapsed().max(TICK);
        }
    }
}
