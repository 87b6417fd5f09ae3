//! One table of starts for all drivers.
//!
//! In each case, node 1 runs in all groups of a store and stops. The steps then happen to that
//! store, and a node starts on the result. Each group starts after a separate open.

use std::fs::File;
use std::panic::catch_unwind;

use raft_rocks::Provenance;
use raft_rocks_testkit::fixtures::describe;

use self::Outcome::{Copied, OtherId, Restored, Starts};
use crate::drivers::Role::{Joiner, Member, Sole};
use crate::drivers::{Driver, NEW_ID, Refusal, Role};
use crate::site::Place::{Borrowed, Directory, Overlay, Volume};
use crate::site::Step::{
    Checkpoint, ConfirmByCall, ConfirmByFile, CopyFiles, LosslessRepair, LossyRepair, Mount,
    Rename, Restore, VainCall, VainFile,
};
use crate::site::{Place, Site, Step};

const GROUPS: [u64; 3] = [0, 1, 2];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Starts,
    /// The start is refused as one on an unconfirmed copy.
    Copied,
    /// The start is refused as one under a new store id.
    Restored,
    /// The start is refused as one on the store of another node.
    OtherId,
}

/// The place of the store, the role of node 1, the steps, the id of the starting node, and the
/// outcomes for a plain loop, a `DurableNode` and openraft.
#[derive(Clone, Copy, Debug)]
struct Case(Place, Role, &'static [Step], u64, [Outcome; 3]);

#[rustfmt::skip]
const CASES: &[Case] = &[
    // The store stays the original.
    Case(Directory, Member, &[], 1, [Starts; 3]),
    Case(Directory, Joiner, &[], 1, [Starts; 3]),
    Case(Borrowed,  Member, &[], 1, [Starts; 3]),
    Case(Directory, Member, &[Rename], 1, [Starts; 3]),
    Case(Directory, Member, &[LosslessRepair], 1, [Starts; 3]),
    Case(Volume,    Member, &[Mount], 1, [Starts; 3]),
    Case(Overlay,   Member, &[Mount], 1, [Starts; 3]),

    // It gets a new store id, which no confirmation accepts.
    Case(Directory, Member, &[Restore], 1, [Restored; 3]),
    Case(Directory, Joiner, &[Restore], 1, [Restored; 3]),
    Case(Directory, Member, &[LossyRepair], 1, [Restored; 3]),
    Case(Directory, Member, &[Restore, VainCall], 1, [Restored; 3]),
    Case(Directory, Member, &[Restore, VainFile], 1, [Restored; 3]),
    Case(Directory, Member, &[CopyFiles, ConfirmByCall, Restore], 1, [Restored; 3]),

    // It is copied into a new directory.
    Case(Directory, Member, &[CopyFiles], 1, [Copied; 3]),
    Case(Directory, Joiner, &[CopyFiles], 1, [Copied; 3]),
    Case(Overlay,   Member, &[CopyFiles, Mount], 1, [Copied; 3]),
    Case(Directory, Member, &[CopyFiles, LosslessRepair], 1, [Copied; 3]),
    Case(Borrowed,  Member, &[Checkpoint], 1, [Copied; 3]),

    // A confirmation covers one directory.
    Case(Directory, Member, &[CopyFiles, ConfirmByCall], 1, [Starts; 3]),
    Case(Directory, Member, &[CopyFiles, ConfirmByFile], 1, [Starts; 3]),
    Case(Directory, Member, &[CopyFiles, ConfirmByCall, Rename], 1, [Starts; 3]),
    Case(Borrowed,  Member, &[Checkpoint, ConfirmByCall], 1, [Starts; 3]),
    Case(Directory, Member, &[CopyFiles, ConfirmByCall, CopyFiles], 1, [Copied; 3]),
    Case(Directory, Member, &[CopyFiles, ConfirmByFile, CopyFiles], 1, [Copied; 3]),
    Case(Directory, Member, &[ConfirmByCall, CopyFiles], 1, [Copied; 3]),

    // openraft gives the store neither its id nor its members.
    Case(Directory, Sole,   &[CopyFiles], 1, [Starts, Starts, Copied]),
    Case(Directory, Sole,   &[Restore], 1, [Starts, Restored, Restored]),
    Case(Directory, Member, &[CopyFiles], NEW_ID, [Starts, OtherId, Copied]),
    Case(Directory, Member, &[Restore], NEW_ID, [Starts, Restored, Restored]),
    Case(Directory, Member, &[], 2, [OtherId, OtherId, Starts]),
    Case(Directory, Member, &[CopyFiles, ConfirmByCall], 2, [OtherId, OtherId, Starts]),
];

fn check(driver: Driver, Case(place, role, steps, id, outcomes): Case) {
    let [plain, durable, openraft] = outcomes;
    let outcome = match driver {
        Driver::PlainLoop => plain,
        Driver::DurableNode => durable,
        Driver::Openraft09 | Driver::Openraft010 => openraft,
    };

    let Some(mut site) = Site::new(place) else {
        return;
    };
    let store = site.create();
    for group in GROUPS {
        driver.begin(store.group(group).unwrap(), 1, role);
    }
    store.close().unwrap();
    for &step in steps {
        site.take(step);
    }

    if outcome == Starts {
        return assert_starts(driver, &site, &GROUPS, id);
    }

    let [text, ..] = GROUPS.map(|group| refusal(driver, &site, group, id, outcome));
    match outcome {
        Copied => try_remedies_for_copy(driver, &site, id, &text),
        Restored => try_remedies_for_restore(driver, &site, id, &text),
        OtherId | Starts => try_remedies_for_other_id(driver, &site, id, &text),
    }
}

/// Starts each group twice, because the first start must not lock its own node out.
#[track_caller]
fn assert_starts(driver: Driver, site: &Site, groups: &[u64], id: u64) {
    for &group in groups.iter().chain(groups) {
        driver.start(site.group(group), id).unwrap();
    }
}

/// Asserts that a start is refused without a write, and returns the text of the error.
fn refusal(driver: Driver, site: &Site, group: u64, id: u64, outcome: Outcome) -> String {
    let storage = site.group(group);
    let store = storage.store();
    let contents = || {
        storage.wait_until_durable().unwrap();
        let sequence = store.raw_database().latest_sequence_number();
        (sequence, describe(store))
    };
    let before = contents();

    let Refusal {
        is_invalid_input,
        provenance,
        text,
    } = driver.start(storage.clone(), id).unwrap_err();

    assert!(is_invalid_input, "{text}");
    assert_eq!(contents(), before, "{text}");

    let expected = match outcome {
        Copied => Some(Provenance::Copy),
        Restored => Some(Provenance::Restored),
        OtherId | Starts => None,
    };
    // A `DurableNode` replaces the store's error for a restore by one with its own remedies.
    if (driver, outcome) != (Driver::DurableNode, Restored) {
        assert_eq!(provenance, expected, "{text}");
    }
    if let Some(expected) = expected {
        assert_eq!(storage.provenance(), expected);
    }
    text
}

#[track_caller]
fn assert_names(text: &str, remedy: &str) {
    assert!(text.contains(remedy), "{remedy:?} is not in: {text}");
}

fn assert_new_node_starts(driver: Driver) {
    let site = Site::new(Directory).unwrap();
    driver.begin(site.create().group(0).unwrap(), NEW_ID, Joiner);
    assert_starts(driver, &site, &[0], NEW_ID);
}

/// Asserts that one start with the override suffices, and that it covers no other group.
fn assert_override_works(driver: Driver, site: &Site, id: u64, text: &str) {
    assert_names(text, "with_unchecked_node_id");
    let storage = site.group(0).with_unchecked_node_id();
    driver.start(storage, id).unwrap();

    assert_starts(driver, site, &[0], id);
    driver.start(site.group(1), id).unwrap_err();
}

fn try_remedies_for_copy(driver: Driver, site: &Site, id: u64, text: &str) {
    assert_names(text, "replace its node by one with a new id");
    assert_new_node_starts(driver);
    if matches!(driver, Driver::Openraft09 | Driver::Openraft010) {
        assert_override_works(driver, site, id, text);
    }

    assert_names(text, "confirm_move");
    let (_, rest) = text.split_once("create the empty file ").unwrap();
    let (file, _) = rest.split_once(" and start again").unwrap();
    File::create_new(file).unwrap();
    assert_starts(driver, site, &GROUPS, id);
    assert!(!std::fs::exists(file).unwrap());
}

fn try_remedies_for_restore(driver: Driver, site: &Site, id: u64, text: &str) {
    assert!(!text.contains("confirm"), "{text}");
    match driver {
        Driver::PlainLoop => {
            assert_names(text, "a new node on an empty store");
            assert_new_node_starts(driver);
        }
        Driver::DurableNode => {
            assert_names(text, "DurableNode::join with a new id");
            assert_new_node_starts(driver);

            // This remedy is for the last state of a lost cluster, and a joiner has none.
            assert_names(text, "DurableNode::force_new_cluster");
            if !site.group(0).conf_state().voters.is_empty() {
                crate::drivers::force_new_cluster(site.group(0), id);
                assert_starts(driver, site, &[0], id);
            }
        }
        Driver::Openraft09 | Driver::Openraft010 => assert_override_works(driver, site, id, text),
    }
}

fn try_remedies_for_other_id(driver: Driver, site: &Site, id: u64, text: &str) {
    assert_names(text, "start a new node on an empty store");
    assert_new_node_starts(driver);

    assert_names(text, "belongs to node 1");
    if site.group(0).provenance() == Provenance::Original {
        assert_starts(driver, site, &GROUPS, 1);
    }
    if driver == Driver::PlainLoop {
        assert_override_works(driver, site, id, text);
    }
}

/// Runs all cases, and lists those that fail.
fn check_all(driver: Driver) {
    let fails = |case: &&Case| {
        eprintln!("{case:?}");
        catch_unwind(|| check(driver, **case)).is_err()
    };
    let failed = CASES.iter().filter(fails);
    let failed = Vec::from_iter(failed.map(|case| format!("failed: {case:?}")));
    assert!(failed.is_empty(), "{driver:?}\n{}", failed.join("\n"));
}

#[test]
fn plain_loop_starts_as_the_table_says() {
    check_all(Driver::PlainLoop);
}

#[test]
fn durable_node_starts_as_the_table_says() {
    check_all(Driver::DurableNode);
}

#[test]
fn openraft_0_9_starts_as_the_table_says() {
    check_all(Driver::Openraft09);
}

#[test]
fn openraft_0_10_starts_as_the_table_says() {
    check_all(Driver::Openraft010);
}
