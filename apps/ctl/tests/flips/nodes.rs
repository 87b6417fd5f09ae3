//! Corrupt SST files in the log of a `DurableNode`.
//!
//! Regression: the tool gave up on a store with any unreadable entry, even one that was not needed.

use crate::machines::{COMMANDS, List, Machine, Rows, assert_restart, make_members};
use crate::store::Part::{self, Block, Footer, Format, Index, Missing, Properties};

const LAST: u64 = COMMANDS - 1;

/// Makes the flips of each case in a copy of a sole voter's store, then repairs and restarts it.
fn assert_each_is_repaired(machine: &impl Machine, cases: &[(Part, &[u64])]) {
    for group in [0, 7] {
        let [sound] = make_members(group, machine);

        for &(part, commands) in cases {
            let store = sound.copy();
            for &number in commands {
                store.flip(part, group, number);
            }

            store.assert_repairs_without_loss();
            assert_restart(&[store], group, machine);
        }
    }
}

#[test]
fn blocks_that_the_rows_cover_are_dropped() {
    let cases: [(Part, &[u64]); 3] = [(Block, &[300]), (Block, &[LAST]), (Block, &[205, 299, 420])];
    assert_each_is_repaired(&Rows, &cases);
}

#[test]
fn files_that_the_rows_cover_are_dropped() {
    assert_each_is_repaired(
        &Rows,
        &[(Index, &[250]), (Footer, &[LAST]), (Format, &[250])],
    );
}

/// Regression: the tool had no repair for a missing file, although it had one for an empty file.
#[test]
fn missing_files_that_the_rows_or_the_snapshot_cover_are_dropped() {
    assert_each_is_repaired(&Rows, &[(Missing, &[250]), (Missing, &[LAST])]);
    assert_each_is_repaired(&List::IN_FILE, &[(Missing, &[250])]);
}

/// The files are as after a rewrite whose edit the MANIFEST has lost.
///
/// Regression: the repair deleted the output of that rewrite, with the only copy of its entries.
#[test]
fn missing_file_next_to_an_unlisted_one_has_no_repair() {
    let [store] = make_members(0, &Rows);
    store.flip(Missing, 0, 250);
    std::fs::write(store.path.join("db/999999.sst"), "entries").unwrap();

    store.assert_has_no_repair("no other copy");
}

/// A hole is a corrupt record before a valid one. Here both are copies of the first record.
#[test]
fn missing_file_next_to_a_hole_in_the_manifest_has_no_repair() {
    let [store] = make_members(0, &Rows);
    store.flip(Missing, 0, 250);

    let db_dir = store.path.join("db");
    let current = std::fs::read_to_string(db_dir.join("CURRENT")).unwrap();
    let path = db_dir.join(current.trim());
    let mut manifest = std::fs::read(&path).unwrap();

    // The header of a record has a checksum of 4 bytes, a length of 2 bytes, and a type.
    let record_len = 7 + usize::from(u16::from_le_bytes([manifest[4], manifest[5]]));
    let hole = manifest.len();
    manifest.extend_from_within(..record_len);
    manifest.extend_from_within(..record_len);
    manifest[hole] ^= 1;
    std::fs::write(&path, manifest).unwrap();

    store.assert_has_no_repair("no other copy");
}

#[test]
fn blocks_that_the_snapshot_covers_are_dropped() {
    assert_each_is_repaired(&List::INLINE, &[(Block, &[340]), (Block, &[205, 299])]);
}

#[test]
fn file_that_the_snapshot_covers_is_dropped() {
    assert_each_is_repaired(&List::IN_FILE, &[(Properties, &[250])]);
}

/// The snapshot has command 399, but not the next one in its block.
#[test]
fn corruption_that_reaches_past_the_snapshot_has_no_repair() {
    let [sound] = make_members(0, &List::INLINE);

    for (part, number) in [(Block, 399), (Footer, 340), (Missing, 340)] {
        let store = sound.copy();
        store.flip(Block, 0, 250);
        store.flip(part, 0, number);

        store.assert_has_no_repair("is committed and lost");
    }
}

#[test]
fn repaired_members_lead_and_follow_in_their_group() {
    let stores = make_members::<3>(0, &Rows);

    for (store, number) in stores.iter().zip([LAST, 340]) {
        store.flip(Block, 0, number);
        store.assert_repairs_without_loss();
    }

    assert_restart(&stores, 0, &Rows);
}
