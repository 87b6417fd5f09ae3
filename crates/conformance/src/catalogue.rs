//! The rules, and the catalogue of checks with their reasons.

use super::check::{Check, Rule};
use super::compaction::*;
use super::entries::*;
use super::snapshots::*;
use super::states::*;
use super::store::StoreUnderTest;
use super::terms::*;

/// The rules for all storages, in order. Numbers missing here belong to the asynchronous rules, or
/// to drivers (17).
pub const RULES: &[Rule] = &[
    Rule {
        number: 1,
        title: "first_index and last_index never fail",
    },
    Rule {
        number: 2,
        title: "term covers [first_index - 1, last_index], with Compacted below and Unavailable \
                above",
    },
    Rule {
        number: 3,
        title: "a storage does not share the defects of MemStorage",
    },
    Rule {
        number: 4,
        title: "entries(low, high, max_size) returns the contiguous entries of [low, high), at \
                least one",
    },
    Rule {
        number: 5,
        title: "compaction moves the first index, up to the applied index and the snapshot",
    },
    Rule {
        number: 9,
        title: "an installed snapshot replaces the whole log, its bounds and its states",
    },
    Rule {
        number: 10,
        title: "a Ready's snapshot is stored before its entries, in one write",
    },
    Rule {
        number: 11,
        title: "an append replaces the log from its first entry on, and leaves no gap",
    },
    Rule {
        number: 12,
        title: "the commit index lies in [first_index - 1, last_index] at every start",
    },
    Rule {
        number: 13,
        title: "the applied index is stored for the next start, and never above commit",
    },
    Rule {
        number: 14,
        title: "a configuration belongs to an index: the applied one, or that of its snapshot",
    },
    Rule {
        number: 15,
        title: "a snapshot is not empty, not older than requested, and adjoins the log",
    },
    Rule {
        number: 18,
        title: "the term of every single index can be read",
    },
    Rule {
        number: 20,
        title: "compacted, replaced and foreign entries are never read",
    },
];

fn rule(number: u32) -> Rule {
    match RULES.iter().find(|rule| rule.number == number) {
        Some(rule) => *rule,
        None => panic!("the catalogue names rule {number}, which is not in RULES"),
    }
}

/// Returns the checks of the rules for all storages. Most stores use
/// [`conformance_tests!`](crate::conformance_tests) instead.
pub fn checks<S: StoreUnderTest>() -> Vec<Check> {
    crate::__conformance_catalogue!(@list S)
}

/// Lists each check with the number of its rule and the consequence of a breach.
#[doc(hidden)]
#[macro_export]
macro_rules! __conformance_catalogue {
    ($($mode:tt)+) => {
        $crate::__conformance_rows! { $($mode)+;
            rule_01_fresh_store_is_an_empty_log, 1,
                "raft-rs starts its log at first_index, and unwraps the result.";
            rule_01_bounds_answer_after_every_operation, 1,
                "raft-rs unwraps both bounds on every step; a wrong one shifts the log.";
            rule_02_fresh_store_answers_term_zero, 2,
                "the first append of a group follows index 0 with term 0.";
            rule_02_every_index_of_the_log_has_its_term, 2,
                "a wrong term accepts or rejects the wrong entries, and elects a node with an \
                 older log.";
            rule_02_above_the_log_is_unavailable, 2,
                "raft-rs stops the node on any other error of term().";
            rule_02_below_the_log_is_compacted, 2,
                "without Compacted a leader never sends a snapshot, and an invented term confirms \
                 missing entries.";
            rule_02_term_of_first_minus_one_survives_compaction, 2,
                "the next append may follow that index; without its term every follower needs a \
                 snapshot.";
            rule_02_term_of_first_minus_one_survives_full_compaction, 2,
                "last_term() reads it from an empty log, and raft-rs stops the node if it fails.";
            rule_02_term_of_first_minus_one_survives_install, 2,
                "the leader's next append follows the snapshot.";
            rule_02_terms_follow_an_overwritten_tail, 2,
                "a term of the replaced tail makes two different logs look equal.";
            rule_03_commit_keeps_term_and_vote, 3,
                "MemStorage::commit_to sets the term to that of the entry; with a lower term the \
                 node may vote twice.";
            rule_03_a_snapshot_is_labelled_with_what_was_applied, 3,
                "MemStorage labels its snapshot with the commit index; a follower then skips \
                 entries that the data lack.";
            rule_04_every_range_is_half_open_and_contiguous, 4,
                "raft-rs applies and sends entries without a check for gaps; an empty result makes \
                 has_ready() spin.";
            rule_04_one_entry_comes_whatever_the_limit, 4,
                "otherwise an entry above the size limit would never be sent or applied.";
            rule_04_sizes_count_as_raft_counts_them, 4,
                "raft-rs counts the encoded size of entries; another measure breaks the configured \
                 limit.";
            rule_04_none_and_u64_max_mean_no_limit, 4,
                "raft-rs passes both for no limit.";
            rule_04_below_first_is_compacted, 4,
                "on Compacted a leader sends a snapshot; any other result stops it.";
            rule_04_beyond_last_panics, 4,
                "the trait documents a panic: raft-rs asks only if the store has lost entries, and \
                 a short result would hide that.";
            rule_04_every_kind_of_entry_round_trips, 4,
                "without its type a membership change is applied as data; without payload or \
                 context a client's command is lost.";
            rule_04_a_long_log_reads_back_from_anywhere, 4,
                "a range may be in a cache, on disk, or partly in both.";
            rule_05_only_an_asynchronous_read_is_postponed, 5,
                "only a context with can_async() tolerates LogTemporarilyUnavailable; a Ready \
                 stops the node on it.";
            rule_05_compact_makes_to_the_first_index, 5,
                "with one index more an entry is missing, with one less it is never deleted.";
            rule_05_compact_at_or_below_first_changes_nothing, 5,
                "compaction is repeated after restarts, and must not restore entries.";
            rule_05_compact_keeps_states_and_snapshot, 5,
                "votes, commit and configuration do not depend on the length of the log.";
            rule_05_compact_reaches_the_snapshot_and_no_further, 5,
                "a follower behind the first index needs a snapshot that adjoins the log.";
            rule_05_compact_without_a_snapshot_is_refused, 5,
                "a follower behind the first index could never catch up.";
            rule_05_compact_beyond_applied_is_refused, 5,
                "raft-rs asks for [applied + 1, commit] and stops the node on Compacted.";
            rule_05_compact_beyond_last_is_refused, 5,
                "the log would continue after missing indexes.";
            rule_05_full_compaction_keeps_first_index, 5,
                "first_index would decrease, and raft-rs would read deleted entries.";
            rule_05_append_continues_after_full_compaction, 5,
                "the log continues at last + 1 even if it is empty.";
            rule_09_install_removes_the_entries_above_its_index, 9,
                "remaining entries move last_index past the snapshot, and raft-rs panics in a \
                 later election.";
            rule_09_no_old_entry_returns_after_an_install, 9,
                "an old entry directly behind new ones is read as their successor.";
            rule_09_install_beyond_the_log, 9,
                "this is the common case: a follower behind the leader's first index.";
            rule_09_install_on_an_empty_store, 9,
                "this is how a new node joins.";
            rule_09_install_raises_commit_term_and_applied, 9,
                "at the next start raft-rs requires commit and applied within the new log.";
            rule_09_install_keeps_a_newer_term_and_its_vote, 9,
                "with a lower term or without its vote the node may vote twice.";
            rule_09_a_snapshot_at_the_commit_index_is_installed, 9,
                "after request_snapshot a follower may get one at its own last index.";
            rule_09_a_snapshot_below_the_log_is_refused, 9,
                "it would undo acknowledged writes.";
            rule_09_a_snapshot_below_commit_is_refused, 9,
                "commit would decrease, and committed entries would be lost.";
            rule_10_a_ready_stores_its_snapshot_before_its_entries, 10,
                "in the other order the snapshot removes its own entries.";
            rule_10_a_ready_with_only_a_snapshot, 10,
                "its hard state must fit the log after the snapshot.";
            rule_10_entries_must_follow_their_snapshot, 10,
                "otherwise the log has a gap, or entries that the snapshot replaced.";
            rule_11_append_extends_the_log, 11,
                "every Ready with entries does this.";
            rule_11_empty_append_changes_nothing, 11,
                "a Ready without entries is common.";
            rule_11_overlap_deletes_the_old_tail, 11,
                "the old tail belongs to a former leader, and would be acknowledged.";
            rule_11_overlap_deletes_a_long_tail, 11,
                "a store may delete a long tail in another way, or in several steps.";
            rule_11_no_old_entry_returns_after_an_overlap, 11,
                "an old entry directly behind the new tail is read as its successor.";
            rule_11_overlap_from_the_first_entry, 11,
                "a new leader may replace all of an uncommitted log.";
            rule_11_overlap_from_the_first_entry_after_compaction, 11,
                "a new leader may replace all remaining entries.";
            rule_11_overlap_may_extend_the_log, 11,
                "a new leader often has more entries than it replaces.";
            rule_11_overlap_may_keep_the_length, 11,
                "the records about the last entry change even if its index does not.";
            rule_11_overlap_may_bring_older_terms, 11,
                "a former leader's entries may have a newer term than their replacements.";
            rule_11_a_ready_truncates_as_an_append_does, 11,
                "raft-rs passes conflicting entries in a Ready.";
            rule_11_entries_below_first_are_refused, 11,
                "they would overwrite the content of a snapshot.";
            rule_11_index_zero_is_refused, 11,
                "index 0 is before the log.";
            rule_11_a_gap_before_the_entries_is_refused, 11,
                "a gap in the log can never be applied.";
            rule_11_a_gap_between_the_entries_is_refused, 11,
                "a gap in the log can never be applied, and a repeated index hides an entry.";
            rule_12_hard_state_survives_a_restart, 12,
                "a node that forgets its vote may vote twice.";
            rule_12_entries_and_hard_state_share_one_write, 12,
                "raft-rs panics at the start when commit is above the last index.";
            rule_12_commit_beyond_last_is_refused, 12,
                "raft-rs panics at the start when commit is above the last index.";
            rule_12_a_refused_ready_leaves_nothing_behind, 12,
                "a part of a Ready is a state that raft-rs never had.";
            rule_12_commit_stays_within_the_log, 12,
                "raft-rs panics at the start when commit is below first_index - 1.";
            rule_13_applied_is_offered_after_a_restart, 13,
                "with Config.applied = 0 on a compacted log raft-rs silently skips entries.";
            rule_13_applied_raises_commit, 13,
                "raft-rs stops a node whose applied index is above its stored commit.";
            rule_13_a_lagging_hard_state_does_not_undo_applied, 13,
                "raft-rs stops a node whose applied index is above its commit.";
            rule_13_applied_beyond_last_is_refused, 13,
                "the state machine would have applied missing entries.";
            rule_13_applied_stays_within_the_log, 13,
                "raft-rs stops a node whose applied index is below first_index - 1.";
            rule_14_conf_state_and_applied_are_stored_together, 14,
                "a configuration of another index applies membership changes twice or never.";
            rule_14_later_applies_keep_the_conf_state, 14,
                "most entries do not change the configuration.";
            rule_14_a_joint_conf_state_round_trips, 14,
                "without the outgoing voters a node decides with half of the quorum.";
            rule_14_a_snapshot_carries_the_conf_state_at_its_index, 14,
                "a follower would apply later membership changes twice.";
            rule_14_an_installed_conf_state_becomes_current, 14,
                "after a restart the node reads its configuration from the store.";
            rule_15_a_fresh_store_has_no_snapshot, 15,
                "raft-rs stops a leader with a snapshot of index 0; after \
                 SnapshotTemporarilyUnavailable it tries again.";
            rule_15_no_snapshot_is_made_up_from_the_log, 15,
                "only the state machine has its data at an index.";
            rule_15_a_snapshot_reaches_the_requested_index, 15,
                "the follower ignores an older one, and a relabelled one skips entries.";
            rule_15_the_snapshot_is_served_after_compaction, 15,
                "a snapshot below first_index - 1 leaves a gap before the log.";
            rule_15_data_come_back_as_they_were_given, 15,
                "the follower's state machine is restored from these bytes.";
            rule_15_an_installed_snapshot_is_served, 15,
                "a node restored from a snapshot may become leader, and must send it on.";
            rule_15_an_older_snapshot_replaces_no_newer_one, 15,
                "a delayed background job would open a gap before the log.";
            rule_15_a_snapshot_below_the_log_is_not_taken, 15,
                "its term is unknown, and it would not adjoin the log.";
            rule_15_a_snapshot_beyond_the_log_is_refused, 15,
                "no state machine can have applied a missing index.";
            rule_15_a_snapshot_is_never_ahead_of_applied, 15,
                "after a restart entries would be applied twice, or commit would be below the \
                 snapshot.";
            rule_18_the_walk_finds_every_term, 18,
                "a leader finds the first difference of two logs term by term.";
            rule_18_the_walk_crosses_a_cut_inside_a_run, 18,
                "an index of equal terms must be truncated with the log.";
            rule_18_the_walk_ends_at_a_compaction_inside_a_run, 18,
                "an index of equal terms must start with the log.";
            rule_20_a_compacted_prefix_is_never_visible, 20,
                "a scan from below the log may find deleted entries.";
            rule_20_many_truncations_leave_one_log, 20,
                "every replaced tail leaves deleted entries that a scan must skip.";
            rule_20_indexes_sort_as_numbers, 20,
                "keys in another order end a scan early, or return entries out of order.";
            rule_20_stores_share_nothing, 20,
                "entries must not appear in another group.";
        }
    };
}
