//! Rule 5: compaction, and postponed reads.

use super::case::{
    Applied, Beyond, Case, SnapshotAt, expect_entries, hard_state, in_term, log, voters,
};
use super::check::Checked;
use super::store::StoreUnderTest;

pub(super) fn rule_05_only_an_asynchronous_read_is_postponed<S: StoreUnderTest>() -> Checked {
    let entries = in_term(1..=5, 1);
    let mut case = Case::<S>::with_log(&entries)?;
    case.now_and_reopened(|case| {
        if let Some(found) = case.entries_unless_postponed(1, 6)? {
            expect_entries(&found, &entries)?;
        }
        // A synchronous read succeeds at once, also during a fetch.
        expect_entries(&case.entries(1, 6, None)?, &entries)
    })
}

pub(super) fn rule_05_compact_makes_to_the_first_index<S: StoreUnderTest>() -> Checked {
    let mut case =
        Case::<S>::with_snapshot(&log(&[(1..=6, 1), (7..=10, 2)]), Applied(9), SnapshotAt(8))?;
    case.compact(5)?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(5..=6, 1), (7..=10, 2)])))?;

    case.compact(7)?;
    case.now_and_reopened(|case| case.expect_log(&in_term(7..=10, 2)))?;

    case.append(&in_term(11..=12, 2))?;
    case.now_and_reopened(|case| case.expect_log(&in_term(7..=12, 2)))
}

pub(super) fn rule_05_compact_at_or_below_first_changes_nothing<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=10, 1), Applied(9), SnapshotAt(9))?;
    case.compact(6)?;
    for to in [6, 5, 1, 0] {
        case.compact(to)?;
        case.now_and_reopened(|case| case.expect_log(&in_term(6..=10, 1)))?;
    }
    Ok(())
}

pub(super) fn rule_05_compact_keeps_states_and_snapshot<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=10, 3), Applied(9), SnapshotAt(8))?;
    let served = case.snapshot()?;
    case.compact(9)?;
    case.now_and_reopened(|case| {
        case.expect_hard_state(&hard_state(3, 1, 9))?;
        case.expect_conf_state(&voters(&[1, 2, 3]))?;
        case.expect_applied(9)?;
        case.expect_snapshot(&served)
    })
}

pub(super) fn rule_05_compact_reaches_the_snapshot_and_no_further<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=10, 1), Applied(9), SnapshotAt(6))?;
    case.expect_refusal("compact(8) with a snapshot at 6", |store| store.compact(8))?;

    case.compact(7)?;
    case.now_and_reopened(|case| case.expect_log(&in_term(7..=10, 1)))
}

pub(super) fn rule_05_compact_without_a_snapshot_is_refused<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=10, 1))?;
    case.set_hard_state(&hard_state(1, 1, 10))?;
    case.set_conf_state(&voters(&[1, 2, 3]), 10)?;
    case.expect_refusal("compact(5) without any snapshot", |store| store.compact(5))
}

pub(super) fn rule_05_compact_beyond_applied_is_refused<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=10, 1), Applied(6), SnapshotAt(6))?;
    case.set_commit(10)?;
    case.expect_refusal("compact(8) with 6 applied", |store| store.compact(8))?;
    case.expect_refusal("compact(11) with 6 applied", |store| store.compact(11))?;

    case.compact(7)?;
    case.now_and_reopened(|case| case.expect_log(&in_term(7..=10, 1)))
}

pub(super) fn rule_05_compact_beyond_last_is_refused<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=6, 1), Applied(6), SnapshotAt(6))?;
    for to in [8, 1_000, u64::MAX] {
        case.expect_refusal(&format!("compact({to}) of a log that ends at 6"), |store| {
            store.compact(to)
        })?;
    }
    Ok(())
}

pub(super) fn rule_05_full_compaction_keeps_first_index<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=6, 2), Applied(6), SnapshotAt(6))?;
    case.compact(7)?;
    case.now_and_reopened(|case| {
        case.expect_bounds(7, 6)?;
        case.expect_no_entries(6, 7, Beyond::Compacted)
    })
}

pub(super) fn rule_05_append_continues_after_full_compaction<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=6, 2), Applied(6), SnapshotAt(6))?;
    case.compact(7)?;

    case.expect_refusal("an append at 6 to a log that was compacted to 7", |store| {
        store.append(&in_term(6..=7, 3))
    })?;
    case.expect_refusal("an append at 8 to a log that was compacted to 7", |store| {
        store.append(&in_term(8..=8, 3))
    })?;

    case.append(&in_term(7..=9, 3))?;
    case.now_and_reopened(|case| {
        case.expect_log(&in_term(7..=9, 3))?;
        case.expect_term(6, 2)
    })
}
