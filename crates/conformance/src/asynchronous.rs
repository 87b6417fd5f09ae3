//! The rules of storages that persist or read on other threads than raft's, and their checks.

mod fetches;
mod node;
mod persistence;
pub(crate) mod store;

use self::fetches::*;
use self::persistence::*;
use self::store::AsyncStoreUnderTest;
use super::check::{Check, Rule};
use super::verify::expect_outcome;

/// The rules for storages with asynchronous paths, in order.
pub const ASYNC_RULES: &[Rule] = &[
    Rule {
        number: 6,
        title: "a postponed read is reported when its entries are in memory, and then succeeds",
    },
    Rule {
        number: 7,
        title: "the content of a Ready is readable once submitted, and persisted later",
    },
    Rule {
        number: 8,
        title: "acknowledgements come once, in order, and never after a failure",
    },
    Rule {
        number: 16,
        title: "a Ready is acknowledged when it and every earlier one are durable; a commit alone \
                costs no sync",
    },
    Rule {
        number: 19,
        title: "memory follows disk: a failed write does not count as stored",
    },
];

fn rule(number: u32) -> Rule {
    match ASYNC_RULES.iter().find(|rule| rule.number == number) {
        Some(rule) => *rule,
        None => panic!("the catalogue names rule {number}, which is not in ASYNC_RULES"),
    }
}

/// Returns the checks of the asynchronous rules. Most stores use
/// [`async_conformance_tests!`](crate::async_conformance_tests) instead.
pub fn async_checks<S: AsyncStoreUnderTest>() -> Vec<Check> {
    crate::__async_conformance_catalogue!(@list S)
}

/// Runs the asynchronous check with this name, as the tests of
/// [`async_conformance_tests!`](crate::async_conformance_tests) do.
///
/// # Panics
/// The check fails, or does not exist.
pub fn verify_async<S: AsyncStoreUnderTest>(name: &str) {
    expect_outcome(&async_checks::<S>(), name, &[]);
}

/// Generates a module with one test per check of the [asynchronous rules](crate::ASYNC_RULES).
///
/// The adapter in `async_conformance_tests!(module_name, Adapter)` is an
/// [`AsyncStoreUnderTest`](crate::AsyncStoreUnderTest). Use
/// [`conformance_tests!`](crate::conformance_tests) too, for the rules of all storages.
#[macro_export]
macro_rules! async_conformance_tests {
    ($module:ident, $adapter:ty $(,)?) => {
        mod $module {
            #[allow(unused_imports, reason = "an adapter may be named by its whole path")]
            use super::*;
            $crate::__async_conformance_catalogue!(@async_tests $adapter);
        }
    };
}

/// Lists each asynchronous check with the number of its rule and the consequence of a breach.
#[doc(hidden)]
#[macro_export]
macro_rules! __async_conformance_catalogue {
    ($($mode:tt)+) => {
        $crate::__conformance_rows! { $($mode)+;
            rule_06_cold_read_is_postponed_once, 6,
                "raft-rs repeats the read after the report; postponed again, it would fetch \
                 indefinitely and never send.";
            rule_06_blocking_read_succeeds_at_once, 6,
                "a Ready that cannot get its committed entries stops the node.";
            rule_06_read_from_memory_succeeds_at_once, 6,
                "followers without lag would wait for the disk in vain.";
            rule_06_fetched_entries_are_those_of_the_current_log, 6,
                "entries of a replaced tail would be sent as part of another term's log.";
            rule_06_range_compacted_during_a_fetch_is_compacted, 6,
                "Compacted is what makes a leader send a snapshot instead.";
            rule_06_a_lagging_follower_gets_its_entries, 6,
                "on_entries_fetched() needs the context of the postponed read, which names the \
                 follower.";
            rule_06_two_followers_lag_at_the_same_place, 6,
                "one fetch may serve both, but each follower has its own context; without it the \
                 follower waits for the next heartbeat, repeatedly.";
            rule_07_entries_are_readable_before_they_are_durable, 7,
                "after advance_append_async raft-rs reads entries and terms from the storage.";
            rule_07_many_unpersisted_entries_stay_readable, 7,
                "they exist only in memory; a cache that evicts them loses the end of the log.";
            rule_07_replaced_tail_disappears_before_that_is_durable, 7,
                "raft-rs compares terms when a persist is reported; the old terms would confirm \
                 missing entries.";
            rule_07_a_snapshot_is_in_place_before_it_is_durable, 7,
                "raft-rs reads the new bounds and the term at the snapshot at once.";
            rule_07_entries_follow_a_snapshot_that_is_not_durable, 7,
                "the leader sends on as soon as the snapshot is accepted.";
            rule_07_votes_and_commits_are_readable_before_they_are_durable, 7,
                "the hard state and the log would disagree about one and the same Ready.";
            rule_07_entries_can_be_applied_before_they_are_durable, 7,
                "a leader with a slow disk applies entries that a majority of the others has \
                 stored.";
            rule_08_acknowledgements_come_once_and_in_order, 8,
                "on_persist_ready(n) acknowledges every Ready up to n.";
            rule_08_nothing_is_acknowledged_after_a_failure, 8,
                "the state of the disk is unknown after a failed sync, and a later \
                 acknowledgement would cover it.";
            rule_08_a_failure_is_reported_to_all_pending_writes, 8,
                "a driver without a report waits indefinitely, and remains the leader.";
            rule_16_entries_are_acknowledged_after_they_are_durable, 16,
                "the leader counts a copy that a power failure may still destroy.";
            rule_16_a_vote_is_granted_after_it_is_durable, 16,
                "a node that forgets its vote may vote twice.";
            rule_16_a_duplicate_append_waits_for_the_entries_it_confirms, 16,
                "its Ready needs no sync, but its response acknowledges the entries of an earlier \
                 one.";
            rule_16_a_commit_alone_costs_no_sync, 16,
                "must_sync is false for most Readies of a follower; syncing them halves the \
                 throughput of the disk.";
            rule_19_a_failed_write_changes_nothing_in_memory, 19,
                "raft-rs would respond from a log that is gone after a restart.";
            rule_19_failed_entries_never_count_as_persisted, 19,
                "the persisted index is a promise.";
            rule_19_no_node_starts_with_failed_entries, 19,
                "a new node takes its log for durable, and would acknowledge entries that no \
                 disk has.";
            rule_19_an_applied_index_never_survives_without_its_entries, 19,
                "the node would start with an applied index and a commit beyond its log.";
            rule_19_acknowledged_writes_survive_a_failure, 19,
                "a failure may lose writes in progress, but no acknowledged ones.";
        }
    };
}
