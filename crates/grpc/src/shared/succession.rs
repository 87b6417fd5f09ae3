//! The rule that decides between a forced cluster and a former one that has returned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::generated::peer::{Lineage, MemberTable};
use crate::options::Options;

/// A node's part in the decision between a forced cluster and the clusters that it
/// [replaces](Lineage::replaces).
///
/// The rule:
/// 1. A forced cluster is *provisional* while its survivor has the option `force_new_cluster`, and
///    no other node has ever joined. It then *yields*: it refuses commands while a seed, or a
///    former member that calls it, has the leader of another cluster.
/// 2. At all other times, the operator's decision *stands*. A former member that calls the address
///    of a member in its own table, and finds the forced cluster there, stops with
///    `ErrorKind::Replaced`. It records nothing, so it can run again once that cluster is gone.
/// 3. The forced cluster only answers. A copy at other addresses thus stops no node, even if it is
///    a seed of its original. A cluster that a removed member has formed replaces none, and a sole
///    member that moves only keeps the lineage that it had.
/// 4. Both sides never stop: a provisional cluster stops no node, one that stands never yields, and
///    of two provisional ones, the later ignores the earlier while that yields.
///
/// The members pass the lineage on in their probes, and each stores it for itself. It is not in the
/// table, from which a leader of an earlier release would drop it.
#[derive(Default)]
pub(crate) struct Succession {
    lineage: OnceLock<Lineage>,
    /// Whether the node has learned its lineage, and its thread has yet to store it.
    is_unstored: AtomicBool,
    /// The Raft ids that have answered a probe as members since their link has last failed.
    confirmed: Mutex<BTreeSet<u64>>,
    /// The last call of each former member to a provisional cluster, by the caller's address.
    former_callers: Mutex<BTreeMap<String, Instant>>,
}

impl Succession {
    /// Bounds the memory that a faulty peer can take, and the probes that it can cause.
    const FORMER_CALLERS_MAX: usize = 32;

    /// Returns the lineage, or `None` if the cluster replaces none or the node has not learned it.
    pub(crate) fn lineage(&self) -> Option<&Lineage> {
        self.lineage.get()
    }

    /// Sets the lineage that the node's store has.
    pub(crate) fn set_stored(&self, lineage: Lineage) {
        self.lineage.get_or_init(|| lineage);
    }

    /// Adopts the lineage that another member has sent, unless the node has one.
    pub(crate) fn learn(&self, lineage: Option<Lineage>) {
        if let Some(lineage) = lineage
            && self.lineage.set(lineage).is_ok()
        {
            self.is_unstored.store(true, Ordering::SeqCst);

            // The next probes pass it on.
            self.confirmed.lock().clear();
        }
    }

    /// Returns a learned lineage once, so that the caller stores it.
    pub(crate) fn take_unstored(&self) -> Option<&Lineage> {
        if self.is_unstored.swap(false, Ordering::SeqCst) {
            return self.lineage();
        }
        None
    }

    /// Returns whether the node's cluster yields to a rival, instead of stopping its members.
    pub(crate) fn is_provisional(&self, options: &Options, table: &MemberTable) -> bool {
        let has_option = matches!(options.survivor(), Ok(Some(_)));
        let is_alone = table.replicas.len() == 1;

        // The survivor has the Raft id 1. Without a lineage, a cluster can do nothing but yield.
        let has_grown = table.next_id > 2 && self.lineage().is_some();
        has_option && is_alone && !has_grown
    }

    pub(crate) fn is_confirmed(&self, id: u64) -> bool {
        self.confirmed.lock().contains(&id)
    }

    pub(crate) fn confirm(&self, id: u64) {
        self.confirmed.lock().insert(id);
    }

    /// Makes the node probe a member's address again, because another node may run there by now.
    pub(crate) fn doubt(&self, id: u64) {
        self.confirmed.lock().remove(&id);
    }

    pub(crate) fn record_former_caller(&self, address: &str) {
        let mut callers = self.former_callers.lock();
        if callers.len() < Self::FORMER_CALLERS_MAX || callers.contains_key(address) {
            callers.insert(address.to_owned(), Instant::now());
        }
    }

    /// Forgets the former members that have not called within `age`, and returns the others.
    pub(crate) fn retain_former_callers(&self, age: Duration) -> Vec<String> {
        let mut callers = self.former_callers.lock();
        callers.retain(|_, last_call| last_call.elapsed() < age);
        Vec::from_iter(callers.keys().cloned())
    }
}
