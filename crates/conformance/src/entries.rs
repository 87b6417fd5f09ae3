//! Rules 4, 11 and 20: reading and writing entries.

use raft::eraftpb::{Entry, EntryType};

use super::case::{
    Applied, Beyond, Case, SnapshotAt, bytes, ensure, entry, expect_entries, hard_state, in_term,
    log, noise, snapshot, voters, within,
};
use super::check::{Checked, Failure};
use super::store::{ReadyWrite, StoreUnderTest};

/// Returns the size of an entry as raft-rs counts it for the limit of
/// [`Storage::entries`](raft::Storage::entries): that of its encoding as a protobuf message.
pub fn entry_size(entry: &Entry) -> u64 {
    // A varint holds 7 bits per byte, and has at least one byte.
    let varint_size = |value: u64| u64::from((value | 1).ilog2() / 7 + 1);

    // A field has a tag of one byte, and is omitted if it has the default value.
    let number_field = |value: u64| match value {
        0 => 0,
        value => 1 + varint_size(value),
    };
    let bytes_field = |len: usize| match len as u64 {
        0 => 0,
        len => 1 + varint_size(len) + len,
    };

    number_field(entry.get_entry_type() as u64)
        + number_field(entry.term)
        + number_field(entry.index)
        + number_field(entry.sync_log.into())
        + bytes_field(entry.data.len())
        + bytes_field(entry.context.len())
}

pub(super) fn rule_04_every_range_is_half_open_and_contiguous<S: StoreUnderTest>() -> Checked {
    let entries = log(&[(1..=4, 1), (5..=12, 3)]);
    let mut case = Case::<S>::with_log(&entries)?;
    case.now_and_reopened(|case| {
        for low in 1..=13 {
            for high in low..=13 {
                let expected = within(&entries, low..high);
                expect_entries(&case.entries(low, high, None)?, &expected)?;
            }
        }
        Ok(())
    })
}

pub(super) fn rule_04_one_entry_comes_whatever_the_limit<S: StoreUnderTest>() -> Checked {
    let entries = in_term(1..=6, 1);
    let mut case = Case::<S>::with_log(&entries)?;
    case.now_and_reopened(|case| {
        for first in &entries {
            let size = entry_size(first);
            for limit in [0, 1, size - 1, size, size + 1] {
                let found = case.entries(first.index, 7, limit)?;
                expect_entries(&found, std::slice::from_ref(first))?;
            }
        }
        Ok(())
    })
}

pub(super) fn rule_04_sizes_count_as_raft_counts_them<S: StoreUnderTest>() -> Checked {
    // The encoding of a length needs another byte at 128 and at 16,384.
    let lengths = [
        0, 1, 2, 113, 125, 126, 127, 128, 129, 300, 16_380, 16_384, 16_390,
    ];
    let mut entries = Vec::new();
    for (index, length) in (1..).zip(lengths) {
        let mut entry = entry(index, index);
        entry.data = bytes(noise(length));
        entry.context = bytes(noise(length / 2));
        entries.push(entry);
    }

    let mut case = Case::<S>::with_log(&entries)?;
    let high = entries.len() as u64 + 1;
    case.now_and_reopened(|case| {
        let mut sum = entry_size(entries.first().unwrap_or(&entry(1, 1)));
        for (count, next) in (1..).zip(entries.iter().skip(1)) {
            // `sum` is the size of the first `count` entries. Exactly these fit each limit from
            // `sum` to one byte less than the next entry needs.
            let expected: Vec<Entry> = entries.iter().take(count).cloned().collect();
            expect_entries(&case.entries(1, high, sum)?, &expected)?;
            expect_entries(
                &case.entries(1, high, sum + entry_size(next) - 1)?,
                &expected,
            )?;
            sum += entry_size(next);
        }
        expect_entries(&case.entries(1, high, sum)?, &entries)
    })
}

pub(super) fn rule_04_none_and_u64_max_mean_no_limit<S: StoreUnderTest>() -> Checked {
    let mut entries = in_term(1..=5, 1);
    for entry in &mut entries {
        entry.data = bytes(noise(200_000));
    }
    let mut case = Case::<S>::with_log(&entries)?;
    case.now_and_reopened(|case| {
        expect_entries(&case.entries(1, 6, None)?, &entries)?;
        expect_entries(&case.entries(1, 6, u64::MAX)?, &entries)?;
        expect_entries(&case.entries(1, 6, Some(u64::MAX))?, &entries)
    })
}

pub(super) fn rule_04_below_first_is_compacted<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=10, 1), Applied(8), SnapshotAt(8))?;
    case.expect_no_entries(0, 3, Beyond::Compacted)?;
    case.compact(6)?;
    case.now_and_reopened(|case| {
        for (low, high) in [(5, 6), (5, 11), (1, 2), (0, 11)] {
            case.expect_no_entries(low, high, Beyond::Compacted)?;
        }
        case.expect_log(&in_term(6..=10, 1))
    })
}

pub(super) fn rule_04_beyond_last_panics<S: StoreUnderTest>() -> Checked {
    for (low, high) in [(3, 7), (6, 7), (1, u64::MAX)] {
        // Each read gets a new store, because a panic may poison a lock of the store.
        Case::<S>::with_log(&in_term(1..=5, 1))?.expect_entries_panic(low, high)?;

        let mut reopened = Case::<S>::with_log(&in_term(1..=5, 1))?;
        reopened.reopen()?;
        reopened.expect_entries_panic(low, high)?;
    }
    Ok(())
}

pub(super) fn rule_04_every_kind_of_entry_round_trips<S: StoreUnderTest>() -> Checked {
    let mut entries = Vec::new();
    for kind in [
        EntryType::EntryNormal,
        EntryType::EntryConfChange,
        EntryType::EntryConfChangeV2,
    ] {
        for (data_bytes, context_bytes) in
            [(0, 0), (0, 9), (9, 0), (9, 9), (70_000, 1), (1, 70_000)]
        {
            for sync_log in [false, true] {
                let mut entry = entry(entries.len() as u64 + 1, 4);
                entry.set_entry_type(kind);
                entry.data = bytes(noise(data_bytes));
                entry.context = bytes(noise(context_bytes));
                entry.sync_log = sync_log;
                entries.push(entry);
            }
        }
    }

    let mut case = Case::<S>::with_log(&entries)?;
    case.now_and_reopened(|case| case.expect_log(&entries))
}

pub(super) fn rule_04_a_long_log_reads_back_from_anywhere<S: StoreUnderTest>() -> Checked {
    let mut entries = in_term(1..=2_000, 1);
    for entry in &mut entries {
        entry.data = bytes(noise(500));
    }
    let mut case = Case::<S>::new()?;
    for part in entries.chunks(300) {
        case.append(part)?;
    }

    case.now_and_reopened(|case| {
        // With a prime step, the reads begin at varying offsets within the appended parts.
        for low in (1..2_000_u64).step_by(137) {
            for count in [1, 2, 63, 500, 2_000] {
                let high = (low + count).min(2_001);
                let expected = within(&entries, low..high);
                expect_entries(&case.entries(low, high, None)?, &expected)?;
            }
        }
        Ok(())
    })
}

pub(super) fn rule_11_append_extends_the_log<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::new()?;
    case.append(&in_term(1..=1, 1))?;
    case.append(&in_term(2..=5, 1))?;
    case.append(&log(&[(6..=6, 1), (7..=8, 2)]))?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(1..=6, 1), (7..=8, 2)])))
}

pub(super) fn rule_11_empty_append_changes_nothing<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=3, 1))?;
    case.append(&[])?;
    case.now_and_reopened(|case| case.expect_log(&in_term(1..=3, 1)))
}

pub(super) fn rule_11_overlap_deletes_the_old_tail<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=10, 1))?;
    case.append(&in_term(5..=6, 2))?;
    case.now_and_reopened(|case| {
        case.expect_log(&log(&[(1..=4, 1), (5..=6, 2)]))?;
        for index in 7..=11 {
            case.expect_no_term(index, Beyond::Unavailable)?;
        }
        Ok(())
    })
}

pub(super) fn rule_11_overlap_deletes_a_long_tail<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=700, 1))?;
    case.append(&in_term(11..=12, 2))?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(1..=10, 1), (11..=12, 2)])))?;

    // The new log reaches every index at which a deletion in steps could have stopped.
    for (first, last) in [(13, 13), (14, 80), (81, 150), (151, 300)] {
        case.append(&in_term(first..=last, 3))?;
        case.now_and_reopened(|case| {
            case.expect_log(&log(&[(1..=10, 1), (11..=12, 2), (13..=last, 3)]))
        })?;
    }
    Ok(())
}

pub(super) fn rule_11_no_old_entry_returns_after_an_overlap<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=10, 1))?;
    case.append(&in_term(5..=6, 2))?;
    // A remaining old entry would be read as the successor of entry 6.
    case.reopen()?;
    case.append(&in_term(7..=8, 3))?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(1..=4, 1), (5..=6, 2), (7..=8, 3)])))
}

pub(super) fn rule_11_overlap_from_the_first_entry<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=5, 1))?;
    case.append(&in_term(1..=2, 4))?;
    case.now_and_reopened(|case| {
        case.expect_log(&in_term(1..=2, 4))?;
        case.expect_term(0, 0)
    })
}

pub(super) fn rule_11_overlap_from_the_first_entry_after_compaction<S: StoreUnderTest>() -> Checked
{
    let mut case = Case::<S>::with_snapshot(&in_term(1..=10, 1), Applied(5), SnapshotAt(5))?;
    case.compact(6)?;
    case.append(&in_term(6..=7, 2))?;
    case.now_and_reopened(|case| {
        case.expect_log(&in_term(6..=7, 2))?;
        case.expect_no_term(4, Beyond::Compacted)
    })
}

pub(super) fn rule_11_overlap_may_extend_the_log<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=5, 1))?;
    case.append(&in_term(5..=9, 2))?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(1..=4, 1), (5..=9, 2)])))
}

pub(super) fn rule_11_overlap_may_keep_the_length<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=6, 1))?;
    case.append(&in_term(4..=6, 2))?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(1..=3, 1), (4..=6, 2)])))?;

    case.append(&in_term(6..=6, 3))?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(1..=3, 1), (4..=5, 2), (6..=6, 3)])))
}

pub(super) fn rule_11_overlap_may_bring_older_terms<S: StoreUnderTest>() -> Checked {
    // The leader of term 5 reached no follower, and that of term 6 has entries of term 3.
    let mut case = Case::<S>::with_log(&log(&[(1..=4, 1), (5..=9, 5)]))?;
    case.append(&in_term(5..=6, 3))?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(1..=4, 1), (5..=6, 3)])))?;

    case.append(&in_term(7..=7, 6))?;
    case.now_and_reopened(|case| case.expect_log(&log(&[(1..=4, 1), (5..=6, 3), (7..=7, 6)])))
}

pub(super) fn rule_11_a_ready_truncates_as_an_append_does<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=10, 1))?;
    let write = ReadyWrite {
        entries: in_term(3..=4, 2),
        hard_state: Some(hard_state(2, 0, 2)),
        ..ReadyWrite::default()
    };
    case.write(&write)?;

    case.now_and_reopened(|case| {
        case.expect_log(&log(&[(1..=2, 1), (3..=4, 2)]))?;
        case.expect_hard_state(&hard_state(2, 0, 2))
    })
}

pub(super) fn rule_11_entries_below_first_are_refused<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_snapshot(&in_term(1..=10, 1), Applied(8), SnapshotAt(8))?;
    case.compact(6)?;

    case.expect_refusal("an append at 5 to a log that starts at 6", |store| {
        store.append(&in_term(5..=12, 2))
    })?;
    case.expect_refusal("an append at 1 to a log that starts at 6", |store| {
        store.append(&in_term(1..=5, 2))
    })
}

pub(super) fn rule_11_index_zero_is_refused<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::new()?;
    case.expect_refusal("an entry of index 0", |store| {
        store.append(&in_term(0..=1, 1))
    })
}

pub(super) fn rule_11_a_gap_before_the_entries_is_refused<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::new()?;
    case.expect_refusal("an append at 2 to an empty log", |store| {
        store.append(&in_term(2..=3, 1))
    })?;

    case.append(&in_term(1..=5, 1))?;
    case.expect_refusal("an append at 7 to a log that ends at 5", |store| {
        store.append(&in_term(7..=8, 1))
    })
}

pub(super) fn rule_11_a_gap_between_the_entries_is_refused<S: StoreUnderTest>() -> Checked {
    let mut case = Case::<S>::with_log(&in_term(1..=5, 1))?;
    for (what, second) in [("a gap", 8), ("a repeated index", 6), ("a step back", 5)] {
        case.expect_refusal(&format!("an append with {what} inside"), |store| {
            store.append(&[entry(6, 1), entry(second, 1)])
        })?;
    }
    Ok(())
}

pub(super) fn rule_20_a_compacted_prefix_is_never_visible<S: StoreUnderTest>() -> Checked {
    let entries = in_term(1..=1_500, 1);
    let mut case = Case::<S>::with_snapshot(&entries, Applied(1_400), SnapshotAt(1_400))?;

    for to in [2, 3, 500, 501, 1_200, 1_401] {
        case.compact(to)?;
        let kept = within(&entries, to..1_501);
        case.now_and_reopened(|case| {
            case.expect_bounds(to, 1_500)?;
            expect_entries(&case.entries(to, 1_501, None)?, &kept)?;
            expect_entries(&case.entries(to, 1_501, 0)?, &in_term(to..=to, 1))?;
            case.expect_no_entries(to - 1, 1_501, Beyond::Compacted)
        })?;
    }
    Ok(())
}

pub(super) fn rule_20_many_truncations_leave_one_log<S: StoreUnderTest>() -> Checked {
    let mut entries = in_term(1..=60, 1);
    let mut case = Case::<S>::with_log(&entries)?;

    // Each leader cuts the log two entries earlier than the last one, and appends 1 to 7 entries.
    for term in 2..=25 {
        let start = 61 - 2 * term;
        let last = start + term % 7;
        let tail = in_term(start..=last, term);
        entries.retain(|entry| entry.index < start);
        entries.extend(tail.iter().cloned());
        case.append(&tail)?;
        expect_entries(&case.entries(1, last + 1, None)?, &entries)?;
    }
    case.now_and_reopened(|case| case.expect_log(&entries))
}

pub(super) fn rule_20_indexes_sort_as_numbers<S: StoreUnderTest>() -> Checked {
    // Decimal keys sort 10 before 9, and little-endian keys sort 256 before 255.
    for border in [10, 100, 1 << 8, 1 << 16, 1 << 32, 1 << 56] {
        let mut case = Case::<S>::new()?;
        case.install(&snapshot(border - 6, 1, &voters(&[1, 2, 3]), b"state"))?;
        let entries = in_term(border - 5..=border + 5, 2);
        case.append(&entries)?;
        case.now_and_reopened(|case| case.expect_log(&entries))?;

        case.append(&in_term(border..=border + 1, 3))?;
        let entries = log(&[(border - 5..=border - 1, 2), (border..=border + 1, 3)]);
        case.now_and_reopened(|case| case.expect_log(&entries))?;
    }
    Ok(())
}

pub(super) fn rule_20_stores_share_nothing<S: StoreUnderTest>() -> Checked {
    let mut one = Case::<S>::with_log(&in_term(1..=3, 1))?;
    let mut other = Case::<S>::with_log(&in_term(1..=5, 2))?;
    one.append(&in_term(2..=2, 3))?;

    other.now_and_reopened(|other| other.expect_log(&in_term(1..=5, 2)))?;
    one.now_and_reopened(|one| {
        let found = one.last_index()?;
        ensure!(found == 2, "the last index is {found}, expected 2");
        one.expect_log(&log(&[(1..=1, 1), (2..=2, 3)]))
    })
}
