//! The rules of the table, the plan and the directory.

use std::sync::Arc;

use raft_rocks::raft::eraftpb::ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
use raft_rocks::raft::eraftpb::ConfState;

use super::address_book::AddressBook;
use super::plan::{Change, next_change, spare_voters};
use super::table::Liveness;
use crate::error::{ErrorKind, Result};
use crate::generated::peer::edit::Kind;
use crate::generated::peer::{Contact, DesiredRole, Empty, Join, MemberTable};

const VOTERS: [u64; 2] = [1, 2];

fn contact(id: u64, number: u64, address: &str, address_version: u64) -> Contact {
    Contact {
        id,
        number,
        address: address.into(),
        address_version,
    }
}

fn join_of(store: &str) -> Join {
    Join {
        store_id: store.into(),
        ..Join::default()
    }
}

/// Returns the voters 1 and 2, with the addresses a and b, and the stores A and B.
fn two_voters() -> MemberTable {
    let mut table = MemberTable::default();
    table.push(1, "a", join_of("A"), DesiredRole::Voter);
    table.push(2, "b", join_of("B"), DesiredRole::Voter);
    table
}

/// Returns a table in which the id 3 replaces the id 2, at another address.
fn replacing() -> MemberTable {
    join(&two_voters(), 2, "c", "C").unwrap()
}

fn edit(table: &MemberTable, kind: Kind, sender: &Contact) -> Result<MemberTable> {
    table.edited(kind, sender, &VOTERS, &Liveness::default())
}

fn join(table: &MemberTable, number: u64, address: &str, store: &str) -> Result<MemberTable> {
    edit(
        table,
        Kind::Join(join_of(store)),
        &contact(0, number, address, 0),
    )
}

fn remove(table: &MemberTable, number: u64) -> MemberTable {
    edit(table, Kind::Remove(number), &Contact::default()).unwrap()
}

fn ids(table: &MemberTable) -> Vec<u64> {
    Vec::from_iter(table.members().map(|replica| replica.id))
}

fn liveness(caught_up: &[u64], dead: &[u64]) -> Liveness {
    Liveness {
        live: caught_up.iter().copied().collect(),
        caught_up: caught_up.iter().copied().collect(),
        dead: dead.iter().copied().collect(),
    }
}

/// Returns the next change while the id 3 is a learner.
fn plan(table: &MemberTable, liveness: &Liveness) -> Option<Change> {
    next_change(table, &ConfState::from((VOTERS, [3])), liveness)
}

fn address_book_of(table: MemberTable) -> AddressBook {
    let mut address_book = AddressBook::default();
    address_book.set_table(Arc::new(table));
    address_book
}

#[test]
fn repeated_join_changes_nothing() {
    for number in [0, 2, 7] {
        let table = join(&two_voters(), number, "c", "C").unwrap();
        assert_eq!(join(&table, number, "c", "C").unwrap(), table);
    }
}

#[test]
fn join_refuses_a_members_address_and_the_empty_copy_of_a_voter() {
    for (number, store) in [(0, "C"), (1, "C"), (3, "C"), (2, "B")] {
        let error = join(&two_voters(), number, "b", store).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }
}

#[test]
fn id_and_number_are_not_reused_after_their_replica_is_pruned() {
    let removed = remove(&two_voters(), 2);
    let pruning = next_change(&removed, &ConfState::from(([1], [])), &Liveness::default());
    let table = pruning.unwrap().table;
    assert_eq!(table.replicas.len(), 1);

    assert_eq!(
        join(&table, 2, "b", "C").unwrap_err().kind(),
        ErrorKind::Removed
    );
    assert_eq!(
        join(&table, 0, "b", "C").unwrap().replicas[1].contact(),
        contact(3, 3, "b", 0)
    );
}

#[test]
fn retired_number_joins_only_between_a_readmission_and_the_next_removal() {
    let readmit = |table| edit(table, Kind::Readmit(2), &contact(1, 1, "a", 0)).unwrap();
    let removed = remove(&two_voters(), 2);

    let claim = Join {
        is_invited: true,
        ..join_of("C")
    };
    let claimed = edit(&removed, Kind::Join(claim), &contact(0, 2, "b", 0));
    assert_eq!(claimed.unwrap_err().kind(), ErrorKind::Removed);

    let readmitted = readmit(&removed);
    assert_eq!(readmit(&readmitted), readmitted);
    assert_eq!(remove(&readmitted, 2), removed);

    let joined = join(&readmitted, 2, "b", "C").unwrap();
    assert_eq!(ids(&joined), [1, 3]);
    assert_eq!(ids(&remove(&joined, 2)), [1]);
}

#[test]
fn removal_includes_the_replacement_and_can_be_repeated() {
    let table = remove(&replacing(), 2);
    assert_eq!(ids(&table), [1]);
    assert_eq!(table.retired_numbers, [2]);
    assert_eq!(remove(&table, 2), table);

    // The replicas stay for as long as the configuration has their ids.
    assert_eq!(plan(&table, &Liveness::default()), None);
}

#[test]
fn member_that_leaves_passes_its_number_to_its_replacement() {
    let table = edit(&replacing(), Kind::Leave(Empty {}), &contact(2, 2, "b", 0)).unwrap();
    assert_eq!(ids(&table), [1, 3]);
    assert!(table.retired_numbers.is_empty());
}

#[test]
fn further_store_replaces_only_a_lost_replacement() {
    let further = |lost| {
        let joiner = contact(0, 2, "b", 0);
        replacing().edited(
            Kind::Join(join_of("D")),
            &joiner,
            &VOTERS,
            &liveness(&[], lost),
        )
    };
    assert!(further(&[2]).unwrap_err().is_retryable());
    assert_eq!(ids(&further(&[3]).unwrap()), [1, 2, 4]);
}

#[test]
fn further_store_takes_over_at_once_at_the_address_of_a_replacement() {
    let table = join(&replacing(), 2, "c", "D").unwrap();
    assert_eq!(ids(&table), [1, 2, 4]);
}

#[test]
fn former_address_is_not_published_again() {
    let moved = contact(2, 2, "c", 1);
    let table = edit(&two_voters(), Kind::Publish(vec![1]), &moved).unwrap();
    assert_eq!(table.replicas[1].contact(), moved);
    assert_eq!(
        edit(&table, Kind::Publish(vec![2]), &contact(2, 2, "b", 0)).unwrap(),
        table
    );
}

#[test]
fn joiner_is_a_learner_until_it_has_caught_up() {
    let table = join(&two_voters(), 3, "c", "C").unwrap();
    let addition = Change::to(table.clone(), &ConfState::from((VOTERS, [])));
    assert_eq!(addition.steps, [(AddLearnerNode, 3)]);

    assert_eq!(plan(&table, &liveness(&[], &[2, 3])), None);
    assert_eq!(
        plan(&table, &liveness(&[3], &[])).unwrap().steps,
        [(AddNode, 3)]
    );
}

#[test]
fn swap_is_one_change_and_needs_a_lost_member_and_a_caught_up_replacement() {
    let table = replacing();
    assert_eq!(plan(&table, &liveness(&[3], &[])), None);
    assert_eq!(plan(&table, &liveness(&[], &[2])), None);
    assert_eq!(plan(&table, &liveness(&[], &[2, 3])), None);

    let swap = plan(&table, &liveness(&[3], &[2])).unwrap();
    assert_eq!(swap.steps, [(RemoveNode, 2), (AddNode, 3)]);
}

#[test]
fn swap_at_the_same_address_needs_only_a_caught_up_replacement() {
    let table = join(&two_voters(), 2, "b", "C").unwrap();
    assert_eq!(plan(&table, &liveness(&[], &[])), None);

    let swap = plan(&table, &liveness(&[3], &[])).unwrap();
    assert_eq!(swap.steps, [(RemoveNode, 2), (AddNode, 3)]);
}

#[test]
fn removed_member_is_heard_until_its_replica_is_pruned() {
    let mut table = remove(&two_voters(), 2);
    let sender = contact(2, 2, "b", 0);
    address_book_of(table.clone()).check(&sender).unwrap();

    table.replicas.pop();
    let address_book = address_book_of(table);
    for sender in [sender, contact(2, 7, "b", 0), contact(7, 2, "b", 0)] {
        assert_eq!(
            address_book.check(&sender).unwrap_err().kind(),
            ErrorKind::Removed
        );
    }
}

#[test]
fn announced_contacts_outlast_an_older_table() {
    let mut address_book = address_book_of(two_voters());
    let announced = [contact(2, 2, "c", 1), contact(3, 7, "d", 0)];
    for sender in &announced {
        address_book.accept(sender).unwrap();
    }
    address_book.set_table(Arc::new(two_voters()));

    let original = contact(2, 2, "b", 0);
    let second_copy = contact(2, 2, "e", 1);
    let impostor = contact(2, 1, "a", 2);
    for sender in [original, second_copy, impostor] {
        assert_eq!(
            address_book.accept(&sender).unwrap_err().kind(),
            ErrorKind::PermissionDenied
        );
    }
    assert_eq!(address_book.contacts()[1..], announced);
}

#[test]
fn announced_contacts_are_bounded() {
    let mut address_book = AddressBook::default();
    for id in 1..1_000 {
        address_book.learn(&contact(id, id, "a", 0));
    }
    assert_eq!(address_book.contacts().len(), 256);
}

#[test]
fn joint_configuration_needs_a_majority_in_each_half() {
    let mut joint = ConfState::from(([1, 2, 4], [5]));
    joint.voters_outgoing = vec![1, 2, 3];
    let spare = |fit_ids: &[u64]| spare_voters(&joint, |id| fit_ids.contains(&id));

    assert_eq!(spare(&[1, 2, 3, 4]), Some(1));
    assert_eq!(spare(&[1, 2, 4]), Some(0));
    assert_eq!(spare(&[1, 3, 4]), Some(0));
    assert_eq!(spare(&[1, 4, 5]), None);
    assert_eq!(spare(&[1, 3, 5]), None);
}
