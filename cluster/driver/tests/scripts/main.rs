//! Scripts for the pure `Replica`, without threads or a clock: commands, and after `---` what the
//! nodes do. `commands.rs` lists the commands, and `cluster.rs` the checks that all scripts share.
//!
//! `UPDATE_GOLDENFILES=1 cargo test -p raft-rocks-driver --test scripts` writes the expected
//! results.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a test may stop"
)]

mod cluster;
mod commands;
mod describe;
mod hosts;
mod node;

/// Defines a module for each folder, with a test for each of its scripts.
macro_rules! scripts {
    ($($folder:ident { $($name:ident)* })*) => {$(
        mod $folder {$(
            #[test]
            fn $name() {
                let path = concat!("tests/scripts/", stringify!($folder), "/", stringify!($name));
                goldenscript::run(&mut crate::commands::Script::new(), path).unwrap();
            }
        )*}
    )*};
}

scripts! {
    addresses {
        all_nodes_move_and_meet_through_a_seed
        members_exchange_their_addresses
        moved_follower_publishes_its_address
        repeated_report_causes_no_second_change
        moved_node_finds_a_leader_that_has_joined_meanwhile
        moved_sole_voter_publishes_its_address
        node_that_moves_before_its_first_snapshot_publishes_its_address
    }

    elections {
        candidate_is_elected_by_durable_votes
        followers_elect_a_leader_after_a_timeout
        isolated_follower_does_not_disturb_the_leader
        leader_with_stalled_disk_hands_over
        leadership_is_transferred_on_request
        restarted_node_does_not_vote_for_an_election_timeout
        transfer_to_the_leader_calls_off_another
    }

    forwarding {
        command_is_not_sent_again_after_many_later_requests
        duplicate_request_is_carried_out_once
        follower_forwards_commands_to_the_leader
        forwarded_command_of_another_term_is_refused
        lost_command_is_sent_again_to_a_leader_that_remembers_its_key
        refusal_of_a_repetition_is_not_final
        request_is_redirected_to_the_new_leader
        request_is_started_by_its_sender_as_the_new_leader
        request_refused_by_the_transport_is_dropped
        request_without_response_expires
        response_of_another_node_or_start_is_ignored
        snapshot_ends_the_tracing
        traced_command_is_dropped_by_a_later_term
        traced_command_is_found_after_its_leader_fails
        traced_command_outlasts_an_unknown_outcome
    }

    limits {
        commands_beyond_the_memory_limit_are_refused
        empty_append_does_not_overtake_held_entries
        follower_holds_entries_and_hears_heartbeats_behind_a_stalled_disk
        forwarded_requests_are_limited_in_number
        proposals_wait_for_a_stalled_disk_while_heartbeats_continue
        repeated_probe_has_no_entries
        waiting_proposal_is_released_when_the_leadership_ends
    }

    membership {
        change_that_removes_its_leader_waits_for_the_remaining_voters
        change_waits_for_a_late_voter
        change_without_a_live_majority_is_refused
        change_without_a_second_live_zone_is_refused
        committed_change_survives_a_crash_of_all_nodes
        demoted_node_stays_a_learner
        downgraded_node_stops_and_can_be_upgraded_again
        id_of_removed_node_is_refused
        lagging_member_follows_a_node_that_has_joined_again
        joint_change_needs_both_majorities
        learner_is_promoted_after_its_restore
        level_rises_when_all_members_support_it
        lost_store_is_replaced_under_a_new_id
        new_node_joins_as_learner_and_is_promoted
        node_returns_after_all_others_were_replaced
        older_copy_of_a_replaced_store_stops
        removal_includes_replacement_in_progress
        removed_leader_learns_of_it_by_a_notice
        removed_leader_steps_down
        removed_learner_stops
        removed_node_campaigns_for_a_member_that_cannot_win
        removed_node_is_found_at_its_new_address
        node_that_has_applied_its_removal_is_found_at_its_new_address
        removed_node_with_a_longer_log_passes_on_the_commit
        removed_node_learns_of_it_by_a_notice
        removed_node_votes_for_a_member_that_forgot_the_removal
        repeated_join_gets_the_same_id
    }

    proposals {
        conflicting_entries_are_replaced_and_their_proposals_dropped
        empty_command_is_applied
        overwritten_proposal_may_still_be_applied
        proposal_is_committed_by_the_next_leader
        proposal_without_quorum_expires_with_unknown_outcome
        snapshot_hides_the_outcome_of_a_proposal
        two_proposals_wait_for_one_index
    }

    reads {
        confirmed_read_expires_behind_a_slow_machine
        deposed_leader_serves_no_linearizable_read
        lease_ends_with_an_attempt_to_transfer
        lease_lasts_from_the_begin_of_its_round
        lease_read_waits_for_the_machine
        linearizable_read_asks_a_quorum
        lost_question_is_repeated
        read_during_a_round_waits_for_the_next
        round_of_an_earlier_term_grants_no_lease
    }

    ready {
        commit_is_written_with_the_next_entries
        entries_leave_before_the_sync_and_acknowledgements_after_it
        failed_write_stops_the_node_without_acknowledgement
        follower_collects_entries_unless_a_request_waits
        heartbeat_responses_wait_for_earlier_writes
        sole_voter_sends_nothing_before_its_term_is_durable
    }

    restarts {
        crash_loses_only_entries_that_were_not_acknowledged
        leader_hands_over_before_it_shuts_down
        machine_is_rebuilt_from_snapshot_and_log
        older_copy_of_a_store_stops_at_the_first_heartbeat
        shutdown_ends_after_two_election_timeouts
        shutdown_ends_with_the_last_response
        successor_has_applied_its_log
    }

    snapshots {
        lagging_follower_gets_a_snapshot
        log_is_not_kept_for_a_silent_follower
        lost_snapshot_is_sent_again
        snapshot_that_was_not_synced_is_sent_again
    }

    space {
        follower_that_waits_for_a_snapshot_does_not_replace_a_full_one
        full_disks_refuse_commands_but_elect_and_read
        full_leader_keeps_entries_for_a_follower_for_one_timeout
        full_leader_keeps_entries_unless_a_snapshot_fits
        leader_refuses_commands_unless_a_majority_has_space
        leader_with_a_full_disk_hands_over
        proposal_waits_for_the_compaction_of_a_full_disk
        restart_keeps_entries_unless_a_snapshot_fits
    }
}
